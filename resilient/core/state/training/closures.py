"""Finds the moment in `optimizer.step()` at which the gradients are there and the update begins.

Without a closure, this is the pre-hook. A closure computes the gradients, and only the optimizer
knows when and how often to call it: Adam does so first, SAM after it has moved the weights, and
LBFGS many times. So the job never calls a closure, but acts each time that it has returned. To the
job, what an optimizer has changed before then is like any other write of the script.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer


def closure_in(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Callable[..., Any] | None:
    """Return the closure among the arguments of `optimizer.step`, which may also take a loss or a
    model in its place."""
    found = kwargs.get("closure", args[0] if args else None)
    return found if callable(found) and not isinstance(found, nn.Module) else None


def before_update(hook: Callable[[Optimizer], None]) -> Callable[..., Any]:
    """Return a pre-hook of `optimizer.step` that calls `hook` at once, or after each call of the
    closure. Several such hooks keep their order."""

    def pre_hook(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if (closure := closure_in(args[1:], kwargs)) is None:
            hook(optimizer)
            return None
        followed = _FollowedClosure(closure, lambda: hook(optimizer))
        if "closure" in kwargs:
            return args, {**kwargs, "closure": followed}
        return (args[0], followed, *args[2:]), kwargs

    return pre_hook


class _FollowedClosure:
    """Has the signature, the result and the attributes of a closure, and reports each return."""

    def __init__(self, closure: Callable[..., Any], report: Callable[[], None]) -> None:
        vars(self).update(__wrapped__=closure, _report_return=report)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        result = self.__wrapped__(*args, **kwargs)
        self._report_return()
        return result

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("__wrapped__"), name)  # a new copy has no attributes yet

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.__wrapped__, name, value)
