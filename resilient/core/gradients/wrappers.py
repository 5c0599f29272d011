"""Keeps in the state that the loop has wrapped a model in DDP again.

DDP averages only the parameters that are trained when it is created. So a script that unfreezes
some of them wraps its model again, usually in one certain epoch. After a fault in a later epoch, it
has the wrapper of its set-up. A restore therefore gives this wrapper the form of the newest one.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

from resilient.core.gradients.averaging import Gradients
from resilient.core.state.objects.optimizers import KeptGradients
from resilient.core.torch_private import ddp

_PREFIX, _BUCKETS = "wrapper ", "buckets "
_HOOK_STATES = "PowerSGDState", "PostLocalSGDState"


class GradientState(KeptGradients):
    """The parameters that have gradients, the form of each wrapper that the loop has made, and the
    order in the buckets of each wrapper."""

    def __init__(self, optimizers: Sequence[Optimizer], gradients: Gradients) -> None:
        super().__init__(optimizers)
        self._gradients, self._first = gradients, gradients.forms

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        for index, first in enumerate(self._first):
            if self._gradients.forms[index] is not first:
                state[f"{_PREFIX}{index}"] = self._describe(index)
        orders = enumerate(self._gradients.bucket_orders)
        return state | {f"{_BUCKETS}{index}": order.saved for index, order in orders if order.saved}

    def _describe(self, index: int) -> str:
        num_hooks = len(ddp.comm_hooks_of(self._gradients.wrappers[index]))
        return f"{num_hooks} {self._gradients.forms[index]}"

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        for index, wrapper in enumerate(self._gradients.wrappers):
            saved = state.get(f"{_PREFIX}{index}")
            if saved not in (None, self._describe(index)):
                num_hooks, _, form = saved.partition(" ")
                ddp.wrap_again(wrapper, *json.loads(form), num_hooks=int(num_hooks))
        for index, order in enumerate(self._gradients.bucket_orders):
            order.restore(state.get(f"{_BUCKETS}{index}", ""))


def with_hook_states(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the objects, and the states of torch's own communication hooks, such as PowerSGD."""
    given = set(map(id, objects.values()))
    states = {id(state): state for state in ddp.comm_hook_states() if id(state) not in given}
    known = (state for state in states.values() if type(state).__name__ in _HOOK_STATES)
    return {**objects, **{f"hook-state-{number}": state for number, state in enumerate(known)}}
