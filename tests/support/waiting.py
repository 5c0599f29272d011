"""Waits for conditions, in tests and in their training scripts. clock.py measures all limits."""

import asyncio
import os
import select
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Protocol

from tests.support.clock import SAMPLE_S, Deadline

WAIT_S = 30.0
POLL_S = 0.01
LONGEST_POLL_S = 0.05
ENDLESS = 1_000_000
"""A step count so large that the job runs until the test stops it. See `is_last_step`."""
ENDLESS_S = 3600
"""A timeout on the wall clock that no test reaches. A limit on clock.py must enclose the wait."""


class Readable(Protocol):
    def fileno(self) -> int: ...


def _pause_s(started_s: float) -> float:
    """Return the pause before the next look at a condition. A long wait looks less often."""
    return min(max(POLL_S, (time.monotonic() - started_s) / 20), LONGEST_POLL_S)


def wait_at_most[T](
    timeout_s: float, condition: Callable[[], T], wakes: Readable | None = None
) -> T:
    """Return the value of the condition as soon as it is true, or its value after the timeout.

    Args:
        wakes: becomes readable when the condition may have changed, so that no polling is needed.
            The condition must read from it.
    """
    deadline, started_s = Deadline(timeout_s), time.monotonic()
    while True:
        is_last = deadline.has_passed()
        value = condition()
        if value or is_last:
            return value
        if wakes is None:
            time.sleep(_pause_s(started_s))
        else:
            select.select([wakes], [], [], SAMPLE_S)


def wait_until[T](
    condition: Callable[[], T],
    what: str,
    seen: Callable[[], object] = lambda: "",
    timeout_s: float = WAIT_S,
    wakes: Readable | None = None,
) -> T:
    """Return the value of the condition as soon as it is true.

    Args:
        what: the condition in words, for the error message.
        seen: returns additional details for the error message.
        wakes: see `wait_at_most`.
    Raises:
        AssertionError: the condition is still false after the timeout.
    """
    value = wait_at_most(timeout_s, condition, wakes)
    assert value, f"timed out after {timeout_s:g} s while waiting for: {what}; seen: {seen()}"
    return value


async def wait_until_async(
    condition: Callable[[], object], what: str, timeout_s: float = WAIT_S
) -> None:
    """Do the same as `wait_until`, while the event loop runs."""
    deadline = Deadline(timeout_s)
    while True:
        is_last = deadline.has_passed()
        if condition():
            return
        assert not is_last, f"timed out after {timeout_s:g} s while waiting for: {what}"
        await asyncio.sleep(POLL_S)


async def wait_for[T](awaitable: Awaitable[T], timeout_s: float = WAIT_S) -> T:
    """Do the same as `asyncio.wait_for`, but raise AssertionError after the timeout."""
    deadline, task = Deadline(timeout_s), asyncio.ensure_future(awaitable)
    try:
        while not task.done():
            assert not deadline.has_passed(), f"timed out after {timeout_s:g} s: {task}"
            await asyncio.wait([task], timeout=SAMPLE_S)
        return task.result()
    finally:
        if task.cancel():
            await asyncio.wait([task])


def wait_at_gate(is_open: Callable[[], object]) -> None:
    """Let a script wait until the test or another rank lets it go on, as with `path.exists`.

    A gate has no limit. A script cannot see who waits for a processor, but the test can.
    """
    started_s = time.monotonic()
    while not is_open():
        time.sleep(_pause_s(started_s))


def must_leave(job: Any) -> bool:
    """Return whether this rank was told to pause or to abort. A gate that stays closed then would
    make the job wait for its time limit."""
    client = job._call.context.client
    return bool(client.paused_generation == job.generation or client.is_aborted(job.generation))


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
