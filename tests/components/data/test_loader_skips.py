"""Each kind of loader names a bad batch, and gives a skipped step a substitute for it."""

import itertools
import os
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

from resilient.errors import ConfigError
from tests.components.data.loaders import Hooks, KeptTraining, make_loader
from tests.components.data.test_prefetch import Priming

SKIPPED, BAD = ((0, 1), (4, 5), (7, 7)), (0, 1, 4, 5, 7)
GIVEN = [2, 2, 2, 3, 3, 3, 6, 6]
"""For each step, the step from which its batches come."""


class Damaged:
    """Each sample is the number of its step."""

    def __init__(self, per_step: int, bad: Any = BAD, num_steps: int = 8, *, kills: bool = False):
        self.per_step, self.bad, self.num_steps, self.kills = per_step, bad, num_steps, kills

    def __len__(self) -> int:
        return self.num_steps * self.per_step

    def __getitem__(self, index: int) -> int:
        if (step := index // self.per_step) not in self.bad:
            return step
        if self.kills:
            os._exit(1)
        raise ValueError("damaged")


class Generated(IterableDataset):
    def __init__(self, data: Damaged) -> None:
        self.data = data

    def __iter__(self):
        worker = get_worker_info()
        first, stride = (worker.id, worker.num_workers) if worker else (0, 1)
        return (self.data[index] for index in range(first, len(self.data), stride))


def collate(samples: list[int]) -> torch.Tensor:
    return torch.tensor([Damaged(1)[sample] for sample in samples])


def use(loader: Any, batch: torch.Tensor) -> int:
    step = int(batch[0])
    batch.fill_(-1)
    return step


@pytest.fixture
def deaths(monkeypatch) -> list[Any]:
    found: list[Any] = []
    monkeypatch.setattr("resilient.core.data.workers.warn", lambda *line: found.append(line))
    return found


BUILT = {
    "indexed": (Damaged(4), {}),
    "workers": (Damaged(4, kills=True), {"num_workers": 2}),
    "stream": (Generated(Damaged(4, ())), {"collate_fn": collate}),
    "stream with a worker": (Generated(Damaged(4, ())), {"collate_fn": collate, "num_workers": 1}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BUILT)
def test_a_built_loader_has_the_same_substitutes_after_a_fault(name, deaths):
    (data, options), hooks, state, found = BUILT[name], Hooks(), None, []
    hooks.skipped = SKIPPED
    for num_steps in 1, 4, 3:
        loader = make_loader(data, 2, hooks, accumulate=2, **options)
        if state:
            loader.load_state_dict(state)
        for batch in itertools.islice(loader, 2 * num_steps):
            found.append(use(loader, batch))
            hooks.step += loader.step_due
        state = loader.state_dict()
    assert found[::2] == found[1::2] == GIVEN and not deaths
    hooks.begin_pass = bool  # the script only looks at the first batch
    assert use(loader, next(iter(loader))) == GIVEN[0]


def test_a_stream_raises_an_error_of_collate_fn_in_the_step_of_its_batch():
    (data, options), hooks = BUILT["stream with a worker"], Hooks()
    hooks.skipped = SKIPPED[:1]
    with pytest.raises(ValueError, match="damaged"):
        for _ in make_loader(data, 4, hooks, **options):
            hooks.step += 1
    assert hooks.blamed == ("batch 4 in shard 0", 4)


def test_no_worker_gets_the_batches_of_a_step_that_accumulates_by_hand(deaths):
    hooks, found = Hooks(), []
    hooks.skipped = ((2, 2),)
    for batch in make_loader(Damaged(3, [2], 4, kills=True), 1, hooks, num_workers=1):
        found.append(int(batch))
        hooks.step = len(found) // 3
    assert found == [0] * 3 + [1] * 6 + [3] * 3 and not deaths


@pytest.mark.parametrize("ahead", ["workers", "prefetcher"])
def test_the_step_that_gets_the_blame_is_the_one_to_skip(ahead):
    def read() -> int:
        plain = DataLoader(
            Damaged(2, [3], kills=ahead == "workers"), 2, num_workers=int(ahead == "workers")
        )
        hooks.step = 0
        for _ in make_loader(plain if ahead == "workers" else Priming(plain), None, hooks):
            hooks.step += 1
        return hooks.step

    hooks = Hooks()
    with pytest.raises((RuntimeError, ValueError)):
        read()
    assert hooks.blamed == ("the samples 6, 7", 3)
    hooks.skipped = ((3, 3),)
    assert read() == 8


@pytest.mark.parametrize("faults", [(), range(1, 8)])
@pytest.mark.parametrize("bad", [(), BAD])
def test_a_kept_loader_has_the_same_substitutes_after_a_fault(faults, bad):
    training = KeptTraining(lambda: DataLoader(Damaged(4, bad), 2), use, accumulate=2)
    training.hooks.skipped = SKIPPED
    found = [step for fault in (*faults, None) for step in training.until(1, fault)]
    assert found[::2] == found[1::2] == GIVEN


def test_the_state_of_a_kept_loader_stays_before_the_substitute():
    training = KeptTraining(lambda: StatefulDataLoader(Damaged(1, (), 60)), use, state_every=1)
    training.hooks.skipped = ((20, 57),)
    assert training.until(1, 55) + training.until(1) == [*range(20), *[19] * 38, 58, 59]


@pytest.mark.parametrize("options", [{"num_workers": 1}, {"sampler": range(16)}])
def test_a_kept_loader_names_the_read_that_has_failed(options):
    training = KeptTraining(lambda: DataLoader(Damaged(2, [3]), 2, **options), use)
    with pytest.raises(ValueError, match="damaged"):
        training.until(1)
    assert training.hooks.blamed == ("the samples 6, 7 in batch 3", 3)


@pytest.mark.parametrize(("num_workers", "step"), [(0, 0), (0, 3), (2, 3)])
def test_a_generator_that_an_error_has_ended_is_not_the_end_of_the_epoch(num_workers, step):
    data = Generated(Damaged(1, [step], 40))
    training = KeptTraining(lambda: DataLoader(data, num_workers=num_workers), use)
    training.hooks.skipped = ((step, step),)
    with pytest.raises(ConfigError, match=f"not go on.*batch {step}"):
        training.until(1)
