"""What a script writes into the objects of a framework is restored, or is named in a line."""

from __future__ import annotations

import types
import weakref

import pytest
import torch
from torch.utils.data import TensorDataset

from resilient.adapter import Internals
from tests.components.state.small_state.test_left_out import Call
from tests.components.state.test_rank_state import Meter

framework = types.ModuleType("framework")
SOURCE = """
class Part:
    def __init__(self, inner=None):
        self.inner, self.count, self._limit, self.options, self.metric = inner, 0, 1, {}, len

    def step(self):
        self.count += 1

    size = property(lambda self: self.options.get(0), lambda self, n: self.options.update({0: n}))
"""
exec(SOURCE, vars(framework))


class Forwarding(framework.Part):
    def __setattr__(self, name, value):
        super().__setattr__(name, value)


def set_up(call):
    call.trainer, call.data = Forwarding(framework.Part()), framework.Part(Meter())
    call.data.samples, call.data.reader = torch.zeros(1 << 20), iter([])
    return {"x": Internals(["framework"], {"trainer": call.trainer}, {"data": call.data}, ["stop"])}


@pytest.mark.parametrize(
    ("before", "after", "named"),
    [
        ("trainer.step(); trainer.inner.step(); trainer.stop = True", "", ""),
        ("trainer.inner._limit = 2", "", "trainer.inner._limit"),
        ("trainer.count += 2", "trainer.count += 1", "trainer.count"),
        ("trainer.size = 2", "", "trainer.size"),
        ("trainer.size = 2", "trainer.size = 2", ""),
        ("trainer.metric = max", "", "trainer.metric"),
        ("trainer.metric = max; trainer.metric = len", "", ""),
        ("data.samples = data.samples + 1", "", "data.samples"),
        ("data.reader = iter([]); data.is_open = True", "data.reader = iter([])", "data.is_open"),
        ("data.validation = TensorDataset(data.samples)", "", "data.validation"),
        ("trainer.inner = TensorDataset(data.samples)", "", "trainer.inner"),
        ("def val_dataloader(d): d.val = TensorDataset(d.samples)\nval_dataloader(data)", "", ""),
    ],
)
def test_a_line_names_the_assignments_that_are_lost(before, after, named):
    old, new = Call(set_up), Call(set_up)
    exec(before, {"TensorDataset": TensorDataset}, vars(old))
    new.take_over(old)
    exec(after, {}, vars(new))
    new.state.commit(6)
    new.state.detach(resets=False)
    assert (old.named, new.named) == ([], named.split())


def test_small_values_return_and_a_late_set_up_stays():
    old, new = Call(set_up), Call(set_up)
    old.data._limit, old.data.size, old.data.inner.level, new.data.length = 2, 3, 4, 5
    new.take_over(old)
    new.state.commit(6)
    new.state.detach(resets=False)
    assert (new.data._limit, new.data.size, new.data.inner.level, new.data.length) == (2, 3, 4, 5)
    assert not old.notes and not new.notes


def test_the_script_can_free_what_it_replaces():
    call = Call(set_up)
    samples, call.data.samples = weakref.ref(call.data.samples), None
    is_freed = samples() is None
    call.state.detach(resets=False)
    assert is_freed


def test_an_assignment_breaks_no_compiled_graph():
    call = Call(set_up)
    part = call.trainer.inner
    torch.compile(lambda x: part.step() or x + 1, backend="eager", fullgraph=True)(torch.ones(1))
    call.state.detach(resets=False)
    assert part.count == 1
