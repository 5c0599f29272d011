"""The one clock for all limits of the tests. A busy machine does not advance it.

Linux counts for each thread how long it has run, and how long it has waited for a processor. This
clock leaves out the waiting of the test and of its processes. So a limit means the same on each
machine. A job that stands still uses it up as fast as on the wall clock, and a job that spins uses
it up with its processor time. Waiting for a disk still counts.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from typing import NamedTuple

NUM_CORES = 2
"""The cores of the idle machine for which the limits were chosen."""
MAX_SLOWDOWN = 100
"""The clock never runs slower than this, so that even a test that never gets a processor ends."""
SAMPLE_S = 0.5
"""The clock advances in steps of this length. Whoever waits must read it about this often, because
Linux forgets how long a thread has waited when the thread ends. `now_s` can only estimate it."""
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class _Usage(NamedTuple):
    ran_s: float = 0.0
    waited_s: float = 0.0


class _Sample(NamedTuple):
    wall_s: float
    clock_s: float
    usages: dict[str, _Usage]
    total_s: float  # the processor time, with that of the threads and children that have ended


_followed: dict[int, bool] = {}
_last = _Sample(time.monotonic(), 0.0, {}, 0.0)
_is_stopped = False


def follow(pid: int, *, with_descendants: bool = True) -> None:
    """Count a process that works for the test, although it is no descendant of the test."""
    _followed[pid] = with_descendants


def now_s() -> float:
    """Return the time that would have passed on an idle machine. Only differences have meaning."""
    global _last
    last, wall_s = _last, time.monotonic()
    passed_s = wall_s - last.wall_s
    if passed_s >= SAMPLE_S:
        usages, total_s = _read_usages()
        ran_s = waited_s = 0.0
        for name, usage in usages.items():
            before = last.usages.get(name, _Usage())
            ran_s += max(0.0, usage.ran_s - before.ran_s)
            waited_s += max(0.0, usage.waited_s - before.waited_s)
        # Threads that have ended are taken to have waited as long as any thread does now.
        unseen_s = max(0.0, total_s - last.total_s - ran_s)
        ran_s, waited_s = ran_s + unseen_s, waited_s + unseen_s * _num_waiting_per_core()
        step_s = 0.0 if _is_stopped else counted_s(passed_s, ran_s, waited_s)
        _last = _Sample(wall_s, last.clock_s + step_s, usages, total_s)
    return _last.clock_s


def counted_s(passed_s: float, ran_s: float, waited_s: float) -> float:
    """Return how much of an interval counts, given the sums over all threads of the test."""
    return min(passed_s, max(passed_s - waited_s, ran_s / NUM_CORES, passed_s / MAX_SLOWDOWN))


@contextlib.contextmanager
def stopped() -> Iterator[None]:
    """Stop the clock while the test waits for another test, which has limits of its own."""
    global _is_stopped
    now_s()
    _is_stopped = True
    try:
        yield
    finally:
        now_s()
        _is_stopped = False


class Deadline:
    """The moment at which `timeout_s` seconds from now will have passed on this clock."""

    def __init__(self, timeout_s: float) -> None:
        self._end_s = now_s() + timeout_s
        self._wall_end_s = time.monotonic() + timeout_s

    def has_passed(self) -> bool:
        # The wall clock keeps the next step of this clock from ending a short limit too early.
        return now_s() >= self._end_s and time.monotonic() >= self._wall_end_s


def _num_waiting_per_core() -> float:
    num_runnable = int(_read("/proc/loadavg").split()[3].partition(b"/")[0])
    return max(0.0, num_runnable / len(os.sched_getaffinity(0)) - 1)


def _read_usages() -> tuple[dict[str, _Usage], float]:
    """Return the usage of each thread of this process, its descendants and the followed ones.

    Also return the sum of the processor times of these processes, and of their ended children.
    """
    # The host of a virtual machine can take a processor away, which no thread counts as waiting.
    stolen_s = int(_read("/proc/stat").split(maxsplit=9)[8]) / TICKS_PER_S
    usages = {"stolen": _Usage(waited_s=stolen_s / (os.cpu_count() or 1))}
    pending, ticks = [(os.getpid(), True), *_followed.items()], {}
    while pending:
        pid, with_descendants = pending.pop()
        try:
            threads = os.listdir(f"/proc/{pid}/task")
            times = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()[11:15]
        except OSError:
            _followed.pop(pid, None)
            continue
        ticks[pid] = sum(map(int, times if with_descendants else times[:2]))
        for thread in threads:
            task = f"/proc/{pid}/task/{thread}"
            with contextlib.suppress(OSError, ValueError):  # the thread has ended
                if with_descendants:
                    pending += [(int(child), True) for child in _read(f"{task}/children").split()]
                ran_ns, waited_ns, _ = map(int, _read(f"{task}/schedstat").split())
                usages[task] = _Usage(ran_ns / 1e9, waited_ns / 1e9)
    return usages, sum(ticks.values()) / TICKS_PER_S


def _read(path: str) -> bytes:
    fd = os.open(path, os.O_RDONLY)
    try:
        return os.read(fd, 4096)
    finally:
        os.close(fd)
