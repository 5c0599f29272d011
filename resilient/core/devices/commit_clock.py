"""Measures the time that a commit adds to a step, from which a job chooses how often it commits.

On a GPU, the work of the host is free while the device has enough to do. So two events in the
stream measure the commit there. They include the kernels of the commit, and the time in which the
device waits for the host. The clock reads them at a later commit, and never waits for them.
"""

import time
from collections import deque
from statistics import median_low
from typing import Any

import torch

_NUM_FIRST, _NUM_FIRST_ON_DEVICE = 2, 6
"""The commits that are left out. The first ones do more work, and a host gains its lead only when
the node has a memory checkpoint."""
_NUM_MEASURED = 32


class CommitClock:
    """Measures the first commits of one generation.

    Attributes:
        commit_s: the median of the results so far, or 0.
    """

    def __init__(self, device: torch.device) -> None:
        self.commit_s = 0.0
        self._device = device
        self._module: Any = None if device.type == "cpu" else torch.get_device_module(device)
        self._number = -(_NUM_FIRST if self._module is None else _NUM_FIRST_ON_DEVICE)
        self._began: Any = None
        self._unread: deque[tuple[Any, Any]] = deque()
        self._times_s: list[float] = []

    def begin(self) -> bool:
        """Note that a commit begins. Return whether it is measured, so that `end` must follow."""
        self._number += 1
        if is_measured := 0 < self._number <= _NUM_MEASURED:
            self._began = self._mark()
        return is_measured

    def end(self) -> None:
        self._unread.append((self._began, self._mark()))
        while self._unread and (self._module is None or self._unread[0][1].query()):
            began, ended = self._unread.popleft()
            is_time = self._module is None
            self._times_s.append(ended - began if is_time else began.elapsed_time(ended) / 1e3)
            self.commit_s = median_low(self._times_s)

    def _mark(self) -> Any:
        if self._module is None:
            return time.perf_counter()
        event = self._module.Event(enable_timing=True)  # see `StepClock`
        event.record(self._module.current_stream(self._device.index))
        return event
