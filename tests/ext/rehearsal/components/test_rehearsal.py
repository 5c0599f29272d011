"""A worker that gets another place than it has rehearsed gives up what does not fit there."""

import torch

from resilient.core.protocol import wire
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.ext.rehearsal.messages import Rehearsal
from resilient.ext.rehearsal.rehearsal import Rehearsed

MESH = (2, 2, 1)
ORDER = Rehearsal(1, 3, 1, 4, 2, {}, MESH)


def start_of(rank: int) -> wire.Start:
    return wire.Start(1, rank, rank % 2, 4, "", 0, ResumePoint(ResumeKind.MEMORY, 5), {}, mesh=MESH)


def test_only_the_gpu_of_another_local_rank_needs_a_new_process():
    on_gpu, on_cpu = (Rehearsed(ORDER, torch.device(its)) for its in ("cuda:1", "cpu"))
    assert on_gpu.has_other_device(start_of(2))
    assert not on_gpu.has_other_device(start_of(1)) and not on_cpu.has_other_device(start_of(2))


def test_only_another_stage_drops_the_compiled_code(monkeypatch):
    dropped = []
    for rank in range(4):
        monkeypatch.setattr(torch.compiler, "reset", lambda rank=rank: dropped.append(rank))
        Rehearsed(ORDER, torch.device("cpu")).forget_other_stage(start_of(rank))
    assert dropped == [0, 1]
