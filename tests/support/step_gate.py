"""A gate that a test moves through the steps of a job, so that the job never runs ahead of it.

The script calls `wait_for_step` in each step. The job then needs no pauses, and a fixed number of
steps is enough on every machine.
"""

import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.clock import Deadline
from tests.support.waiting import wait_at_gate, wait_until

LINK = "first-closed-step"
STRIDE = 3
"""So many further steps bring every rank into a collective with a lost rank, or to a stop."""
FIRST_PAUSE_S = 0.5


def wait_for_step(out: Path, step: int, job: Any = None) -> None:
    """Wait in a script until the test allows this step. A run without a gate does not wait.

    Args:
        job: the wait counts as progress of this job, because a slow test is no hanging rank.
    """

    def is_open() -> bool:
        if job is not None:
            job._call.context.page.progress()
        try:
            return step < int(os.readlink(out / LINK))
        except FileNotFoundError:
            return True

    wait_at_gate(is_open)


class StepGate:
    """The side of the test. At first, no step is allowed.

    Args:
        position: returns the first step that the job has not reached.
        last_closed: this step stays closed until `open`, so that the job cannot end too early.
        longest_pause_s: see `wait_until`.
    """

    def __init__(
        self,
        out: Path,
        position: Callable[[], int],
        last_closed: int,
        longest_pause_s: float = math.inf,
    ) -> None:
        self._link, self._position, self._last_closed = out / LINK, position, last_closed
        self._longest_pause_s = longest_pause_s
        self._link.symlink_to("0")

    @property
    def first_closed(self) -> int:
        """The first step that the job may not make. Do not ask after `open`."""
        return int(os.readlink(self._link))

    def allow(self, num_steps: int) -> None:
        """Let the job reach at least so many further steps."""
        first_closed = min(self._position() + num_steps, self._last_closed)
        if self._link.is_symlink() and first_closed > self.first_closed:
            new = self._link.with_suffix(".new")
            new.symlink_to(str(first_closed))
            new.replace(self._link)

    def open(self) -> None:
        """Let the job run to its end."""
        self._link.unlink(missing_ok=True)

    def wait_until[T](
        self, condition: Callable[[], T], what: str, seen: Callable[[], object], timeout_s: float
    ) -> T:
        """Wait for something that the job may only do while it trains.

        The job gets a few steps at once, and again after pauses that double up to the longest
        one. So even a long wait uses up only few steps.
        """
        next_stride, pause_s = None, FIRST_PAUSE_S

        def holds() -> T:
            nonlocal next_stride, pause_s
            value = condition()
            if not value and (next_stride is None or next_stride.has_passed()):
                self.allow(STRIDE)
                next_stride, pause_s = Deadline(pause_s), min(2 * pause_s, self._longest_pause_s)
            return value

        return wait_until(holds, what, seen, timeout_s)
