"""Marks the cases of a parametrized test.

The main case of each promise has no marker, the other cases are `slow`, and the long runs are
`nightly`. Outside of `make test-nightly`, a marked case runs only if a list in tests/gate names it.
"""

import os
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings

NUM_KILLS = int(os.environ.get("RESILIENT_TEST_KILLS", "20"))
"""The number of times that a checkpoint test kills a process at a random moment."""


def _limit(timeout_s: float | None) -> list[pytest.MarkDecorator]:
    return [pytest.mark.timeout(timeout_s)] if timeout_s else []


def slow(*values: Any, timeout_s: float | None = None) -> Any:
    """Return a case of a parametrized test that is not the main one."""
    return pytest.param(*values, marks=[pytest.mark.slow, *_limit(timeout_s)])


def nightly(*values: Any, timeout_s: float | None = None) -> Any:
    """Return a long run of a parametrized test."""
    return pytest.param(*values, marks=[pytest.mark.nightly, *_limit(timeout_s)])


def on_gpus(*values: Any) -> Any:
    """Return a case of a parametrized test that only runs with `--device cuda`."""
    return pytest.param(*values, marks=pytest.mark.gpu)


def both_forms(name: str, short: int, long: int) -> pytest.MarkDecorator:
    """Parametrize a test with `short`, and with `long` as a slow case."""
    return pytest.mark.parametrize(name, [short, slow(long)])


def examples(short: int, long: int, *strategies: Any) -> Callable[[Callable[..., None]], Any]:
    """Run a test with `short` Hypothesis examples, and with `long` ones as a slow case."""

    def decorate(test: Callable[..., None]) -> Any:
        @both_forms("num_examples", short, long)
        def run(num_examples: int) -> None:
            settings(max_examples=num_examples)(given(*strategies)(test))()

        run.__name__, run.__doc__ = test.__name__, test.__doc__
        return run

    return decorate
