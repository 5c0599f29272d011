"""The small values that a script writes into the objects of a framework are restored."""

import types
import weakref

import torch
from torch.utils.data import TensorDataset

from resilient.adapter import Internals
from resilient.core.protocol.model import Version
from tests.components.state.objects.test_scope import Call
from tests.components.state.test_rank_state import Meter, commit, committed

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


def test_the_other_values_of_a_framework_are_not_watched():
    old = Call(set_up)
    old.data.validation, old.data.metric = TensorDataset(old.data.samples), max
    assert Call(set_up, old).data.metric is len


def test_small_values_return_and_a_late_set_up_stays():
    old, new = Call(set_up), Call(set_up)
    old.data._limit, old.data.size, old.data.inner.level, new.data.length = 2, 3, 4, 5
    new.state.restore(committed(old.state), old.state.records.find(Version(5)))
    commit(new.state, 6)
    new.state.fields.detach(resets=False)
    assert (new.data._limit, new.data.size, new.data.inner.level, new.data.length) == (2, 3, 4, 5)


def test_the_script_can_free_what_it_replaces():
    call = Call(set_up)
    samples, call.data.samples = weakref.ref(call.data.samples), None
    is_freed = samples() is None
    call.state.fields.detach(resets=False)
    assert is_freed
