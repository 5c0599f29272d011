"""Polling helpers for tests and their training scripts."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
WAIT_S = 30.0
POLL_S = 0.01
LAST_STEP_PAUSE_S = 15.0
ENDLESS = 1_000_000
"""A step count so large that the job runs until the test stops it. See `is_last_step`."""


def wait_at_most(timeout_s: float, condition: Callable[[], T]) -> T:
    """Return the value of the condition as soon as it is true, or its value after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        is_last = time.monotonic() > deadline_s
        value = condition()
        if value or is_last:
            return value
        time.sleep(POLL_S)


def wait_until(
    condition: Callable[[], T],
    what: str,
    seen: Callable[[], object] = lambda: "",
    timeout_s: float = WAIT_S,
) -> T:
    """Return the value of the condition as soon as it is true.

    Args:
        what: the condition in words, for the error message.
        seen: returns additional details for the error message.
    Raises:
        AssertionError: the condition is still false after the timeout.
    """
    value = wait_at_most(timeout_s, condition)
    assert value, f"timed out after {timeout_s:g} s while waiting for: {what}; seen: {seen()}"
    return value


async def wait_until_async(
    condition: Callable[[], object], what: str, timeout_s: float = WAIT_S
) -> None:
    """Do the same as `wait_until`, while the event loop runs."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        is_last = time.monotonic() > deadline_s
        if condition():
            return
        assert not is_last, f"timed out after {timeout_s:g} s while waiting for: {what}"
        await asyncio.sleep(POLL_S)


def pause(out: Path, seconds: float, steps_left: int) -> None:
    """Make a step longer, until the test creates the file `hurry` in `out`.

    The last steps are the longest, which gives a test on a slow machine more time.
    """
    until_s = time.monotonic() + max(seconds, LAST_STEP_PAUSE_S / (1 + steps_left))
    while time.monotonic() < until_s and not (out / "hurry").exists():
        time.sleep(min(seconds, 0.1))


def is_last_step(out: Path, step: int) -> bool:
    """Return whether a job without a fixed number of steps should end after this step.

    It ends a few steps after the test has created the file `hurry` in `out`. The first rank that
    asks decides for all ranks: only one of them can create the link, whose content never changes.
    """
    if step % 10 != 9:
        return False
    decision = out / f"after-{step}"
    try:
        decision.symlink_to("end" if (out / "hurry").exists() else "continue")
    except FileExistsError:
        pass
    return os.readlink(decision) == "end"
