"""Marks test cases that only `make test-all` runs, because `make test` must end within minutes.

`make test` has the main case of each promise. The other cases and the long jobs have the marker
`slow`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings

NUM_KILLS = int(os.environ.get("RESILIENT_TEST_KILLS", "20"))
"""The number of times that a checkpoint test kills a process at a random moment."""


def slow(*values: Any) -> Any:
    """Return a case of a parametrized test that only `make test-all` runs."""
    return pytest.param(*values, marks=pytest.mark.slow)


def on_gpus(*values: Any) -> Any:
    """Return a case of a parametrized test that only runs with `--device cuda`."""
    return pytest.param(*values, marks=pytest.mark.gpu)


def both_forms(name: str, short: int, long: int) -> pytest.MarkDecorator:
    """Parametrize a test with `short`. `make test-all` also runs the test with `long`."""
    return pytest.mark.parametrize(name, [short, slow(long)])


def examples(short: int, long: int, *strategies: Any) -> Callable[[Callable[..., None]], Any]:
    """Run a test with `short` Hypothesis examples, and in `make test-all` also with `long`."""

    def decorate(test: Callable[..., None]) -> Any:
        @both_forms("num_examples", short, long)
        def run(num_examples: int) -> None:
            chosen = settings(max_examples=num_examples, deadline=None)
            chosen(given(*strategies)(test))()

        run.__name__, run.__doc__ = test.__name__, test.__doc__
        return run

    return decorate
