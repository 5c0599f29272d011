"""A loader notices other data of the same length, and nothing else."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, SubsetRandomSampler, TensorDataset

from resilient.core.data import samples
from resilient.errors import ConfigError
from tests.components.data.loaders import make_loader


class Files(Dataset):
    """Keeps its list in a reader, as libraries do. No sample may be loaded."""

    def __init__(self, order: Any, root: str = "/data", cache: Any = None) -> None:
        self.reader = SimpleNamespace(
            samples=[(Path(root, str(its), "image.png"), 0) for its in order]
        )
        self.cache, self.is_decoded = cache, [root.endswith("2")] * len(order)

    def __len__(self) -> int:
        return len(self.reader.samples)

    def __getitem__(self, index: int) -> Any:
        raise AssertionError("a sample was loaded")


class FirstPart(Files):
    def __init__(self, order: Any) -> None:
        super().__init__(range(800))
        self.order = numpy.array(order)


VALUES = torch.randn(1000, 3, generator=torch.Generator().manual_seed(0))
KINDS = {
    "files": lambda order: {"dataset": Files(order)},
    "a subset": lambda order: {"dataset": Subset(Files(range(1000)), order[:800])},
    "a part of an order": lambda order: {"dataset": FirstPart(order)},
    "joined data": lambda order: {"dataset": ConcatDataset([Files(range(9)), Files(order)])},
    "tensors": lambda order: {"dataset": TensorDataset(VALUES[order])},
    "an array": lambda order: {"dataset": VALUES.numpy()[order]},
    "a list": lambda order: {"dataset": [{"text": f"line {its}"} for its in order]},
    "a sampler": lambda order: {"dataset": VALUES, "sampler": SubsetRandomSampler(order[:800])},
}


@pytest.mark.parametrize("kind", KINDS)
def test_another_order_or_split_is_refused_after_a_fault(kind):
    def loader(seed: int) -> Any:
        order = numpy.random.default_rng(seed).permutation(1000).tolist()
        return make_loader(batch_size=4, **KINDS[kind](order))

    state = loader(0).state_dict()
    loader(0).load_state_dict(state)
    with pytest.raises(ConfigError, match=r"other samples.*sort"):
        loader(1).load_state_dict(state)


def test_what_differs_between_machines_or_changes_with_use_is_no_other_data():
    survivor = Files(range(100), "/scratch/1", numpy.zeros(100))
    state = make_loader(survivor, 4).state_dict()
    make_loader(Files(range(100), "/scratch/2", numpy.ones(100)), 4).load_state_dict(state)
    survivor.reader.samples.reverse()
    samples.begin_generation()
    make_loader(survivor, 4).load_state_dict(state)
    state = make_loader(VALUES, 4).state_dict()
    make_loader(VALUES * (1 + 1e-6), 4).load_state_dict(state)


def test_files_may_move_although_their_entries_have_different_forms():
    def loader(root: str) -> Any:
        entries = [
            (["tag"] * (its % 3), f"{root}/{its}.jpg", f"{root}/{its}.png" if its % 5 else "")
            for its in range(100)
        ]
        return make_loader(entries, 4)

    loader("/scratch/2").load_state_dict(loader("/scratch/1").state_dict())


def test_a_set_up_that_shuffles_a_surviving_data_set_once_more_is_noticed():
    def set_up(data: Files) -> Any:
        samples.begin_generation()
        numpy.random.default_rng(0).shuffle(data.reader.samples)
        return make_loader(Subset(data, range(80)), 4)

    state = set_up(survivor := Files(range(100))).state_dict()
    set_up(Files(range(100))).load_state_dict(state)
    with pytest.raises(ConfigError, match="other samples"):
        set_up(survivor).load_state_dict(state)


@pytest.mark.parametrize("shape", [(5,), (300,), (200, 3), (70, 9, 5), (4, 0)])
def test_a_tensor_has_the_checksum_of_its_rows(shape):
    """Checkpoints have this checksum, so the fast way for tensors must not change it."""
    column = 100 * torch.randn(shape, generator=torch.Generator().manual_seed(0))
    for one in column, column.long(), column.transpose(1 % column.ndim, -1):
        assert samples.checksum_of_samples(one) == samples.checksum_of_samples(list(one))
