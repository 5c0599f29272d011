"""Lifts the default timeouts of the product, which run on the wall clock.

A test that is not about such a timeout must not meet it on a busy machine. A limit on the clock of
the tests encloses the call instead. A call that names its `timeout_s` still has it.
"""

import inspect
from collections.abc import Callable

import pytest

from tests.support.waiting import ENDLESS_S


def lift_timeouts(patch: pytest.MonkeyPatch, *functions: Callable[..., object]) -> None:
    """Make the default of the parameter `timeout_s` of these functions endless."""
    for function in functions:
        parameters = inspect.signature(function).parameters
        if parameters["timeout_s"].kind is inspect.Parameter.KEYWORD_ONLY:
            keywords = {**function.__kwdefaults__, "timeout_s": ENDLESS_S}
            patch.setattr(function, "__kwdefaults__", keywords)
        else:
            defaults = tuple(
                ENDLESS_S if name == "timeout_s" else its.default
                for name, its in parameters.items()
                if its.kind is not its.KEYWORD_ONLY and its.default is not its.empty
            )
            patch.setattr(function, "__defaults__", defaults)
