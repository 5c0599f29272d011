"""An extension takes part in the life of the protected state through a few hooks."""

import pytest
import torch
from torch import nn

from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.extension import StateExtension, StateExtensions
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.protect import Protected
from tests.components.state.writing import (
    checkpoint_step,
    persist,
    steps_in_memory,
    with_disk,
)

BEGINNING = ResumePoint(ResumeKind.INITIAL, 0)


def train(protected: Protected, num_steps: int, point: ResumePoint = BEGINNING) -> None:
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    objects = {"model": model, "optimizer": optimizer}
    first = protected.protect(objects, resume_point=point, rank=0, world_size=1)
    for step in range(first + 1, first + num_steps + 1):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        checkpoint_step(protected, step)


def test_the_order_of_the_hooks():
    calls, extension, protected = [], StateExtension(), Protected()
    for name in "agree", "restored":
        setattr(extension, name, lambda *_, name=name: calls.append(name))
    protected.extensions.add([extension])
    train(protected, 1)
    assert calls == ["agree", "restored"]


class Reporting(StateExtension):
    def __init__(self, own: bytes) -> None:
        self.own = own

    def report(self):
        return self.own

    def agree(self, reports):
        self.of_all = reports


def test_each_extension_gets_the_reports_of_its_own_kind():
    class Other(Reporting):
        pass

    first, second = StateExtensions(), StateExtensions()
    first.add([Reporting(b"a"), Other(b"")])
    second.add([Other(b"c"), Reporting(b"b")])
    first.agree([first.reports(), second.reports(), ()])
    assert [extension.of_all for extension in first.each] == [{b"a", b"b"}, {b"c"}]


class Objecting(StateExtension):
    def check_copy(self, part):
        return self if part.manifest.step % 2 else None

    def read_host(self, copies=None):
        pass

    def objection(self):
        return "it is odd"


@pytest.mark.parametrize(("kind", "newest"), [(StateExtension, 5), (Objecting, 4)])
def test_a_refused_step_becomes_no_checkpoint(kind, newest):
    checkpoints = MemoryCheckpoints(NodeMemory.create(), 1, print)
    protected = Protected(memory_checkpoints=checkpoints)
    protected.extensions.add([kind()])
    train(protected, 5)
    checkpoints.finish()
    assert max(steps_in_memory(checkpoints)) == newest


class Counter(Replicated, StateExtension):
    count = 0

    def own_objects(self):
        return {"job.counter": self}

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


def test_a_checkpoint_opens_whether_the_extension_is_on_or_off(tmp_path):
    point, found = BEGINNING, []
    for step, is_on in enumerate([False, True, True, False], start=1):
        protected, counter = with_disk(tmp_path), Counter()
        counter.count = 10 * step
        protected.extensions.add([counter] if is_on else [])
        train(protected, 1, point)
        persist(protected, tmp_path)
        point = ResumePoint(ResumeKind.DURABLE, step, is_start=True)
        found += [counter.count] if is_on else []
    assert found == [20, 20]
