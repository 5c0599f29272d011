"""Lets Accelerate and Fabric prepare the loader inside a result of `job.loader(loader)`."""

import functools
from collections.abc import Callable
from typing import Any

from resilient.adapter.data import StandIn


def preparing_inside(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method that returns its prepared argument, or a sequence for several arguments."""

    @functools.wraps(method)
    def prepare(owner: Any, *given: Any, **options: Any) -> Any:
        if not any(isinstance(value, StandIn) for value in given):
            return method(owner, *given, **options)
        inner = (value.iterable if isinstance(value, StandIn) else value for value in given)
        prepared = method(owner, *inner, **options)
        if len(given) == 1:
            return put_back(given[0], prepared)
        return type(prepared)(map(put_back, given, prepared))

    return prepare


def put_back(given: Any, prepared: Any) -> Any:
    """Return what the script gets for one of its arguments."""
    if not isinstance(given, StandIn):
        return prepared
    given.stand_for(prepared)
    return given
