"""Who changes the state at another moment than in optimizer.step(), or without leaving a trace.

A cut is put between two steps of each script, late enough that nothing is watched only because the
job is young; what the process then says it holds must be the bits of the commit.
"""

import copy

import pytest
import torch
from torch import nn

from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.protect import Protected
from resilient.core.state.training.live import FIRST_STEPS
from tests.components.state.writing import checkpoint_step
from tests.support.forms import slow

LATE = FIRST_STEPS + 3


class Teacher(nn.Module):
    """A trained net and its average in one module."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Linear(4, 4)
        self.average = nn.Linear(4, 4).requires_grad_(False)
        self.register_buffer("codes", torch.zeros(256, 128))
        self.register_buffer("mask", torch.ones(256, 128))

    def move(self, how: str) -> None:
        for old, new in zip(self.average.parameters(), self.net.parameters(), strict=True):
            if how == "counted":
                with torch.no_grad():
                    old.lerp_(new, 0.1)
            elif how == "data":
                old.data.mul_(0.9).add_(new.data, alpha=0.1)
            else:
                old.data = old.data * 0.9 + new.data * 0.1


class Plain:
    """An optimizer that torch knows nothing of."""

    def __init__(self, model: nn.Module) -> None:
        self.model, self.num = model, 0

    def step(self) -> None:
        self.num += 1
        for param in self.model.parameters():
            if param.grad is not None:
                param.data -= 0.1 * param.grad

    def state_dict(self) -> dict[str, int]:
        return {"num": self.num}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.num = state["num"]


class Script:
    """One rank; `moments` gives the places where a fault may come, in a step of it."""

    def __init__(
        self, protected: Protected, name: str, resume_point: ResumePoint | None = None
    ) -> None:
        torch.manual_seed(2)
        self.name, self.protected = name, protected
        self.model = Teacher()
        kind = torch.optim.Adam if "adam" in name else torch.optim.SGD
        self.optimizer = (
            Plain(self.model)
            if name == "plain"
            else kind([p for p in self.model.parameters() if p.requires_grad], lr=0.1)
        )
        self.objects = {"model": self.model, "optimizer": self.optimizer}
        self.step = protected.protect(
            self.objects,
            resume_point=resume_point or ResumePoint(ResumeKind.INITIAL, 0),
            rank=0,
            world_size=1,
        )

    def moments(self):
        name, model, how = self.name, self.model, self.name.rpartition(" ")[2]
        yield "before forward"
        if name.startswith("forward"):
            model.move(how)
        if name.startswith("clamp"):
            for param in model.net.parameters():
                param.data.mul_(0.99)
        if name == "codes":
            model.codes.data.add_(1.0)
        if name == "code":
            model.codes.data[self.step, 3] += 1.0
        yield "in forward"
        model.net(torch.full((2, 4), 1.0 + self.step)).square().mean().backward()
        if name.startswith("ascent"):  # as SAM does
            grads = [param.grad.clone() for param in model.net.parameters()]
            for param, grad in zip(model.net.parameters(), grads, strict=True):
                param.data.add_(grad, alpha=0.05)
            yield "between two backwards"
            model.net(torch.ones(2, 4)).square().mean().backward()
            for param, grad in zip(model.net.parameters(), grads, strict=True):
                param.data.sub_(grad, alpha=0.05)
        yield "before step"
        self.optimizer.step()
        if name == "twice":
            yield "between two steps"
            self.optimizer.step()
        if name != "plain":
            yield "after step"
        if name.startswith("after"):
            model.move(how)
            yield "after the average"
        for param in model.parameters():
            param.grad = None
        yield "before commit"

    def train(self, num_steps: int) -> Script:
        for _ in range(num_steps):
            for _ in self.moments():
                pass
            self.commit()
        return self

    def commit(self) -> None:
        self.step += 1
        checkpoint_step(self.protected, self.step)

    def state(self):
        return copy.deepcopy({**self.model.state_dict(), "o": self.optimizer.state_dict()})


def same(a, b, path="") -> None:
    if isinstance(a, torch.Tensor):
        assert torch.equal(a, b), path
    elif isinstance(a, dict):
        assert a.keys() == b.keys()
        for key in a:
            same(a[key], b[key], f"{path}.{key}")
    elif isinstance(a, list):
        for i, (x, y) in enumerate(zip(a, b, strict=True)):
            same(x, y, f"{path}.{i}")
    else:
        assert a == b, path


SCRIPTS = [
    "usual", "adam", "plain", "codes", "code", "twice", "clamp", "ascent", "ascent adam",
    *(f"{where} {how}" for where in ("forward", "after") for how in ("counted", "data", "set")),
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("num_before", [slow(0), slow(1), slow(2), LATE])
@pytest.mark.parametrize("name", SCRIPTS)
def test_what_is_held_is_what_was_committed(name, num_before):
    """At every moment, the process offers the bits of a commit. It has lost its own state only if
    the script has written to it, and then offers the memory checkpoint."""
    moments = list(Script(Protected(), name).moments())
    expected = Script(Protected(), name).train(num_before + 3).state()
    assert moments
    for moment in moments:
        memory = NodeMemory.create()
        protected = Protected(memory_checkpoints=MemoryCheckpoints(memory, 1, print))
        script = Script(protected, name)
        committed = [script.train(min(1, step)).state() for step in range(num_before + 1)]
        parameters = copy.deepcopy([*script.model.parameters()])
        for here in script.moments():
            if here == moment:
                break
        is_same = all(map(torch.equal, parameters, script.model.parameters()))
        sources = [its.source for its in protected.state_copies()]
        assert (sources == ["live"]) == is_same, moment
        if not sources:
            assert num_before < 2, "the first checkpoint is that of step 2"
        else:
            again = Script(protected, name, ResumePoint.in_memory(num_before, (0,)))
            same(again.state(), committed[num_before], moment)
            same(again.train(3).state(), expected, moment)
            protected.context.wait_for_writer()
        memory.close()


def test_a_new_process_knows_that_the_script_writes_early():
    old, new = Protected(), Protected()
    Script(old, "clamp").train(LATE)
    old.state_copies()
    resume_point = ResumePoint.in_memory(LATE, (0,))
    new.sources.borrowed = old.sources.parts()
    next(its for its in Script(new, "clamp", resume_point).moments() if its == "in forward")
    assert new.state_copies() == ()


def test_early_writes_that_begin_late_are_found_at_the_next_power_of_two():
    script = Script(protected := Protected(), "usual").train(LATE)
    script.name = "clamp"
    assert script.train(8 - LATE).step == 8 and protected.live.lasts_until_optimizer
    script.train(1)
    assert not protected.live.lasts_until_optimizer
