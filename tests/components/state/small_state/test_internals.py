"""The small values that a script writes into the objects of a framework are restored."""

import types
import weakref

import torch
from torch.utils.data import TensorDataset

from resilient.adapter import Internals
from tests.components.state.test_rank_state import Meter, commit
from tests.ext.script_checks.components.test_unrestored import Call

framework = types.ModuleType("framework")
SOURCE = """
class Part:
    def __init__(self, inner=None):
        self.inner, self.count, self._limit, self.options, self.metric = inner, 0, 1, {}, len

    size = property(lambda self: self.options.get(0), lambda self, n: self.options.update({0: n}))
"""
exec(SOURCE, vars(framework))


def set_up(call):
    call.data = framework.Part(Meter())
    call.data.samples, call.data.reader = torch.zeros(1 << 20), iter([])
    return {"x": Internals(["framework"], restored={"data": call.data})}


def test_the_other_values_of_a_framework_are_not_watched(suspects):
    old, new = Call(set_up), Call(set_up)
    old.data.validation, old.data.metric = TensorDataset(old.data.samples), max
    new.take_over(old, is_survivor=False)
    assert new.data.metric is len and not suspects


def test_small_values_return_and_a_late_set_up_stays(suspects):
    old, new = Call(set_up), Call(set_up)
    old.data._limit, old.data.size, old.data.inner.level, new.data.length = 2, 3, 4, 5
    new.take_over(old)
    commit(new.state, 6)
    new.state.fields.detach(resets=False)
    assert (new.data._limit, new.data.size, new.data.inner.level, new.data.length) == (2, 3, 4, 5)
    assert not suspects


def test_the_script_can_free_what_it_replaces():
    call = Call(set_up)
    samples, call.data.samples = weakref.ref(call.data.samples), None
    is_freed = samples() is None
    call.state.fields.detach(resets=False)
    assert is_freed
