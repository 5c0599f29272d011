"""Measures how long this rank works in each step, and how long it waits for the other ranks.

The ranks wait for each other in their collectives. So all steps take equally long, and do not show
which rank is slow. But a slow rank waits less than the others. The clock sets a *mark* at each
commit, and before and after each wait; torch_private/waits.py finds the waits in every layout. The
time outside of the waits is the work.

On a CPU, a mark is a time. A GPU computes later than it is asked to, so there a mark is an event in
the stream of the training. The clock reads these events in a later step, and never waits for them.

The agent reads the times from the progress page of the process, so no message is necessary.
"""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from resilient.core.devices.device import is_capturing
from resilient.core.protocol.page import Page, StepTimes
from resilient.core.torch_private import waits
from resilient.core.torch_private.tensors import current_backward

MAX_EVENTS_PER_S = 200
"""An event takes some microseconds, and a step with tensor parallelism has thousands of waits. So
the clock leaves out as many steps as it must to stay below this mean rate."""
MAX_MARKS = 100_000
"""A step with more marks is left out. It may contain a long evaluation."""


class _MarkedStep(NamedTuple):
    """A step that has ended. Its marks alternate between the beginning and the end of work."""

    marks: list[Any]
    data_ns: int
    num_samples: int


class StepClock:
    """Measures the steps of one generation. A step lasts from one commit to the next."""

    def __init__(self, page: Page, device: torch.device, world_size: int) -> None:
        self._page, self._device, self._is_alone = page, device, world_size == 1
        self._module: Any = None if device.type == "cpu" else torch.get_device_module(device)
        self._marks: list[Any] = []  # of the step in progress; empty if it is not measured
        self._ended: deque[_MarkedStep] = deque()  # the device may still compute them
        self._data_ns = self._num_samples = 0
        self._next_s = 0.0  # no measurement begins before this time
        self._thread, self._stream = 0, None  # of the training

    def _mark(self) -> None:
        if self._module is None:
            self._marks.append(time.perf_counter_ns())
            return
        # The garbage collector may free the event in any thread. There, the destructor of a
        # `torch.Event` would create a context on GPU 0.
        self._marks.append(self._module.Event(enable_timing=True))
        self._marks[-1].record(self._stream)
        self._next_s += 1 / MAX_EVENTS_PER_S

    def add_data(self, began_ns: int, num_samples: int) -> None:
        """Count the time since `began_ns` as time for loading data."""
        self._data_ns += time.perf_counter_ns() - began_ns
        self._num_samples += num_samples

    def begin_wait(self, stream: Any = None) -> bool:
        """Note that this stream waits for other ranks from now on, or else the current one.

        Returns:
            False if this does not count, because the step is not measured, the rank waits already,
            or the training goes on in another thread or stream.
        """
        if len(self._marks) % 2 == 0 or not self._is_training(stream):
            return False
        if len(self._marks) > MAX_MARKS:
            self._marks = []
            return False
        self._mark()
        return True

    def _is_training(self, stream: Any) -> bool:
        # On a GPU, autograd runs the backward pass in a thread of its own.
        if threading.get_ident() != self._thread and current_backward() < 0:
            return False
        if self._module is None:
            return True
        stream = self._module.current_stream(self._device.index) if stream is None else stream
        return stream == self._stream and not is_capturing(self._device)

    def end_wait(self) -> None:
        """Note that this rank works again."""
        if self._marks and len(self._marks) % 2 == 0:
            self._mark()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time of a block as a wait for the other ranks."""
        has_begun = self.begin_wait()
        yield
        if has_begun:
            self.end_wait()

    def commit(self, step: int) -> None:
        """End a step, and write the times of the oldest complete step to the progress page.

        Args:
            step: number of committed steps, with this one.
        """
        if self._marks:
            self.end_wait()  # the script may have caught the error of a collective
            self._mark()
            self._ended.append(_MarkedStep(self._marks, self._data_ns, self._num_samples))
        self._marks, self._data_ns, self._num_samples = [], 0, 0
        if not self._is_alone and len(self._ended) <= 2 and time.monotonic() >= self._next_s:
            self._begin()
        else:
            waits.stop_observing()
        if self._ended and (self._module is None or self._ended[0].marks[-1].query()):
            self._publish(step, self._ended.popleft())

    def _begin(self) -> None:
        waits.observe(self, self._device)
        self._thread, self._next_s = threading.get_ident(), time.monotonic()
        if self._module is not None:
            self._stream = self._module.current_stream(self._device.index)
        self._mark()

    def _publish(self, step: int, ended: _MarkedStep) -> None:
        marks = ended.marks
        work_ns = sum(map(self._between_ns, marks[::2], marks[1::2]))
        wait_ns = max(0, self._between_ns(marks[0], marks[-1]) - work_ns)
        data_ns = min(ended.data_ns, work_ns)
        times = StepTimes(step, data_ns, work_ns - data_ns, wait_ns, ended.num_samples)
        self._page.add_times(times)

    def _between_ns(self, begin: Any, end: Any) -> int:
        return int(end - begin if self._module is None else 1e6 * begin.elapsed_time(end))

    def close(self) -> None:
        """Stop measuring, because the generation has ended."""
        waits.stop_observing()
        self._marks = []
        self._ended.clear()
