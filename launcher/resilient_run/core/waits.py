"""Tells the user what `resilient-run` waits for, and finds a helper process that is stuck.

A long wait is no fault: an import from a cold network file system or a large download may take any
time. So each long wait gets lines, and a helper process is given up only if it does nothing at all.

Both count their polls instead of reading a clock, because the whole job may have been suspended.
"""

import asyncio
import itertools
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from resilient_run.core.workers import diagnostics

POLL_S = 1.0
PATIENCE_S = 30.0
"""A wait gets its first line after this time."""
GROWTH = 4
"""Each further line comes when the wait has lasted this many times as long."""
WAITING = "still waiting after {time} for {what}"
IMPORTING = "still importing {what} after {time}"
STOPPED_S = 10.0
"""A helper process is stuck if a signal has stopped it for this time."""


class Reminder:
    """Prints what this process waits for, if the wait is long.

    A thread prints the lines, so they also come while the main thread is blocked in a file system.

    Args:
        what: the first wait. It completes the sentence "still waiting for ...".
        say: prints one line for the user.
    """

    def __init__(self, what: str, say: Callable[[str], None]) -> None:
        self.begin(what)
        self._say, self._is_closed = say, threading.Event()
        self._thread = threading.Thread(target=self._remind, daemon=True)
        self._thread.start()

    def begin(self, what: str, line: str = WAITING) -> None:
        """Begin a new wait, which ends the last one."""
        self._wait = what, line, itertools.count(1)  # one attribute, so the thread needs no lock

    def continue_with(self, what: str) -> None:
        """Begin a new wait, unless this is the current one."""
        if what != self._wait[0]:
            self.begin(what)

    def close(self) -> None:
        """End the thread. Afterwards, this process can be forked."""
        self._is_closed.set()
        self._thread.join()

    def _remind(self) -> None:
        due_s = PATIENCE_S
        while not self._is_closed.wait(POLL_S):
            what, line, polls = self._wait
            num_polls = next(polls)
            if num_polls == 1:
                due_s = PATIENCE_S
            if num_polls * POLL_S >= due_s:
                self._say(line.format(time=f"{due_s:g} s", what=what))
                due_s *= GROWTH


async def wait_until_stuck(pid: int, timeout_s: float) -> str:
    """Wait until a process stays stopped, or has done nothing for `timeout_s` (`--start-timeout`).

    Returns:
        The end of a sentence that begins with the name of the process.
    """
    before, still_s = None, 0.0
    while True:
        await asyncio.sleep(POLL_S)
        is_stopped = diagnostics.is_stopped(pid)
        is_running = diagnostics.process_state(pid) == "R"  # or it waits for a processor
        now = is_stopped, _work_of(pid)
        before, still_s = now, still_s + POLL_S if now == before and not is_running else 0.0
        if is_stopped and still_s >= STOPPED_S:
            return f"has been {diagnostics.describe_state(pid) or 'stopped'} for {STOPPED_S:g} s"
        if still_s >= timeout_s:
            return f"has done nothing for {timeout_s:g} s (--start-timeout)"


def _work_of(pid: int) -> list[bytes]:
    """Return the page faults and the processor times of a process and of its reaped children."""
    with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()[7:15]
    return []


async def within[Result](bound_s: float, work: Coroutine[Any, Any, Result]) -> Result:
    """Return the result of `work`, or raise TimeoutError after `bound_s` seconds.

    asyncio.wait_for would drop a result that is ready together with the timeout, as it is after
    this process has been stalled.
    """
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task], timeout=bound_s)
        if not task.done():
            raise TimeoutError
        return task.result()
    finally:
        if not task.done():
            task.cancel()
            await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # mark the exception as retrieved, so that asyncio does not log it
