"""The gate: a bad verdict withholds the update of an optimizer on the device.

The fused optimizers of torch change nothing if their attribute `found_inf` is 1. Torch has made
this for `GradScaler`. If anything else writes to the state, the checksums of the commit before show
it, and the job repeats steps. So a gate that leaks never causes a wrong value.
"""

import inspect
from contextlib import ExitStack
from itertools import chain
from operator import attrgetter
from typing import Any

import torch
from torch.optim import SGD, Adam, Optimizer

from resilient.core.state.verdict import Verdict
from resilient.core.torch_private import waits

_PLAIN_TENSORS = frozenset({"Parameter", "Tensor", "DTensor"})


def has_gate(optimizer: Optimizer) -> bool:
    """Return whether `found_inf` can withhold the next update, and changes nothing if it is 0.

    A subclass with a `step` of its own may do anything. For a parameter in host memory, torch would
    read `found_inf` before it has arrived there.
    """
    step, groups = inspect.unwrap(type(optimizer).step), optimizer.param_groups
    if step is not inspect.unwrap(Adam.step) and step is not inspect.unwrap(SGD.step):
        return False
    params = list(chain.from_iterable([group["params"] for group in groups]))
    return (
        {group.get("fused") for group in groups} == {True}
        and {kind.__name__ for kind in set(map(type, params))} <= _PLAIN_TENSORS
        and all(map(attrgetter("is_cuda"), params))
        and isinstance(getattr(optimizer, "found_inf", None), torch.Tensor | None)
    )


class Gate:
    """Gives a verdict to one step of an optimizer."""

    def __init__(self) -> None:
        self._undo = ExitStack()

    def attach(self, optimizer: Optimizer, verdict: Verdict) -> None:
        """Withhold the next update if the verdict is bad, or if a gradient scaler asks for it."""
        attributes = vars(optimizer)
        of_scaler, found_inf = attributes.get("found_inf"), (verdict.on_device == 0).float()
        if of_scaler is not None:
            found_inf = torch.maximum(of_scaler, found_inf.to(of_scaler.device))
        attributes["found_inf"] = found_inf

        @self._undo.callback
        def undo() -> None:
            if attributes.get("found_inf") is found_inf:  # after an error, it may be a newer one
                attributes["found_inf"] = of_scaler
                if of_scaler is None:
                    del attributes["found_inf"]

    def detach(self, *_: Any) -> None:
        """Give the optimizer its own `found_inf` back. This is a hook after its step."""
        self._undo.close()


waits.never_compile(Gate.detach, with_callees=True)  # a script may compile `optimizer.step`
