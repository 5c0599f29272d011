"""Keeps in the state that the loop has wrapped a model in DDP again.

DDP averages only the parameters that are trained when it is created. So a script that unfreezes
some of them wraps its model again, usually in one certain epoch. After a fault in a later epoch, it
has the wrapper of its set-up. A restore therefore gives this wrapper the form of the newest one.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from resilient.gradients.averaging import Gradients
from resilient.state.objects.optimizers import KeptGradients
from resilient.torch_private import ddp

_PREFIX = "wrapper "


class GradientState(KeptGradients):
    """The parameters that have gradients, and the form of each wrapper that the loop has made."""

    def __init__(self, optimizers: Sequence[Optimizer], gradients: Gradients) -> None:
        super().__init__(optimizers)
        self._gradients, self._first = gradients, gradients.forms

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        for index, first in enumerate(self._first):
            if self._gradients.forms[index] is not first:
                state[f"{_PREFIX}{index}"] = self._describe(index)
        return state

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
