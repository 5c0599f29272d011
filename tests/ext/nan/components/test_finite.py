"""A scan finds each NaN and each infinity, and only new ones keep a copy from counting."""

from contextlib import closing

import pytest
import torch
from torch import nn

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.disk.checkpoint_catalog import steps_in
from resilient.core.state.protect import Protected
from resilient.ext.nan import finite
from resilient.ext.nan.finite import FINITE, INFINITE, MINUS_INFINITE, NAN, Scan, grade_of
from resilient.ext.nan.messages import NanSettings, Poison
from resilient.ext.nan.poison import PoisonCheck
from tests.components.state.writing import checkpoint_step, persist, steps_in_memory


@pytest.mark.parametrize(
    "dtype", [torch.float64, torch.float32, torch.bfloat16, torch.float16, torch.complex64]
)
def test_a_scan_sees_every_element_and_does_not_overflow(dtype):
    large = torch.full((3, 23), torch.finfo(dtype).max, dtype=dtype)
    for index in range(large.numel()):
        tensors = {name: large.clone() for name in ("nan", "inf", "-inf")}
        for name, tensor in tensors.items():
            tensor.view(-1)[index] = float(name)
        tensors |= {
            "large": large,
            "half": torch.ones(1).half(),
            "sparse": tensors["nan"].to_sparse(),
        }
        expected = {"nan": NAN, "inf": INFINITE, "-inf": MINUS_INFINITE, "sparse": NAN}
        assert Scan(tensors).grades() == expected
        assert Scan({name: its.t() for name, its in tensors.items()}).grades() == expected


def test_values_without_numbers_count_as_finite():
    freed = torch.ones(3)
    freed.untyped_storage().resize_(0)
    others = torch.empty(0), torch.ones(2, device="meta"), torch.arange(3), None, freed
    others += nn.UninitializedParameter(), torch.ones(2).to(torch.float8_e5m2)
    assert grade_of(*others) == FINITE


class Masked:
    """A training with an infinity in a parameter, in a buffer and in the state of its optimizer."""

    def __init__(self, checkpoints: MemoryCheckpoints | None = None) -> None:
        self.model = nn.ParameterDict({"mask": torch.tensor([0, -torch.inf]), "w": torch.ones(2)})
        self.model.register_buffer("lowest", torch.zeros(()))
        self.optimizer, self.step = torch.optim.SGD(self.model.parameters()), 0
        self.state = Protected(
            memory_checkpoints=checkpoints,
            settings=WorkerSettings(extras=extras(NanSettings(checks_finite=True))),
        )
        objects = {"model": self.model, "optimizer": self.optimizer}
        point = ResumePoint(ResumeKind.INITIAL, 0)
        self.state.protect(objects, resume_point=point, rank=0, world_size=1)
        self.model.lowest.fill_(torch.inf)
        self.optimizer.state[self.model["w"]]["best"] = torch.tensor(torch.inf)
        assert self.state.extensions[PoisonCheck].in_objects(1) is None

    def train(self, num_steps: int, name: str = "w", gradient: float = 1.0) -> None:
        for self.step in range(self.step + 1, self.step + 1 + num_steps):  # noqa: B020
            self.model[name].grad = torch.full((2,), gradient)
            self.optimizer.step()
            checkpoint_step(self.state, self.step)
            self.state.context.wait_for_writer()


@pytest.mark.parametrize(("name", "gradient"), [("mask", torch.nan), ("w", torch.inf)])
def test_only_copies_are_scanned_and_poison_never_displaces_the_newest(monkeypatch, name, gradient):
    with closing(NodeMemory.create()) as memory:
        job = Masked(checkpoints := MemoryCheckpoints(memory, 10, print))
        scans, scan = [], finite._extremes_of
        monkeypatch.setattr(finite, "_extremes_of", lambda its: scans.append(job.step) or scan(its))
        job.train(25)
        assert scans == [1, 10, 20] and job.state.context.refused_copy is None
        job.train(30, name, gradient)
        assert steps_in_memory(checkpoints) == [20]
        assert job.state.context.refused_copy == Poison(30, f"model.{name}")


def test_a_rank_without_memory_for_a_copy_writes_no_poison(tmp_path):
    job = Masked()
    for gradient in 1.0, torch.nan:
        job.train(1, gradient=gradient)
        persist(job.state, tmp_path, keep=1)
    assert steps_in(tmp_path) == [1] and job.state.context.refused_copy == Poison(2, "model.w")
