"""Marks the cases of a parametrized test for the targets that run them.

`make test` has the main case of each promise. The other cases have the marker `slow`, and run in
`make test-all`. The long runs have the marker `nightly`, and run only in `make test-nightly`.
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
    """Return a case of a parametrized test that only `make test-all` runs."""
    return pytest.param(*values, marks=[pytest.mark.slow, *_limit(timeout_s)])


def nightly(*values: Any, timeout_s: float | None = None) -> Any:
    """Return a case of a parametrized test that only `make test-nightly` runs."""
    return pytest.param(*values, marks=[pytest.mark.nightly, *_limit(timeout_s)])


def gpu_sample(*values: Any) -> Any:
    """Return a slow case of a test with `any_device` that `make test-all` runs on GPUs, too."""
    return pytest.param(*values, marks=[pytest.mark.slow, pytest.mark.gpu_sample])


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
            settings(max_examples=num_examples)(given(*strategies)(test))()

        run.__name__, run.__doc__ = test.__name__, test.__doc__
        return run

    return decorate
