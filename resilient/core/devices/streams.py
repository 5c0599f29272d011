"""Orders the streams of a script around the reads of a checkpoint.

A checkpoint only queues its reads of the protected values, on the current stream. Another stream,
such as that of a prefetcher, could write a value of the next step before them, or one of this step
after them. So **a checkpoint divides the work of all streams that the training thread selects.**

The streams of other threads never wait for these reads. Their collectives would wait for a vote on
one rank, while the same vote waits for them on another rank.
"""

import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch

from resilient.core import on_demand
from resilient.core.patches import patch
from resilient.core.torch_private import waits
from resilient.notices import warn

if TYPE_CHECKING:
    from resilient.core import cuda_driver
else:
    cuda_driver = on_demand.module("resilient.core.cuda_driver")


def follow_all_streams(event: torch.cuda.Event, device: torch.device) -> None:
    """Let the current stream wait for all queued work. The event must have been recorded once."""
    if torch.version.hip:  # the event for all streams needs the driver of NVIDIA
        torch.accelerator.synchronize(device)
        return
    try:
        cuda_driver.record_all_streams(event.cuda_event)
    except OSError as error:
        _name_fallback(str(error))
        torch.accelerator.synchronize(device)
    else:
        event.wait(torch.cuda.current_stream(device.index))


def _name_fallback(reason: str) -> None:
    advice = "a driver for CUDA 12.5 or newer avoids this"
    warn("old driver", f"each step waits for the GPU ({reason}): {advice}")


class SideStreams:
    """The streams that the training thread selects. Without `watch`, this does nothing."""

    def __init__(self) -> None:
        self._device: torch.device | None = None
        self._thread = 0
        self._reads: Any = None  # the event behind the newest reads
        self._behind: set[int] = set()  # the ids of the streams whose new work follows this event

    def watch(self, device: torch.device) -> None:
        """Begin to order the streams of this GPU. The training thread calls this once."""
        on_demand.load(cuda_driver)
        self._device, self._thread = device, threading.get_native_id()
        patch(torch.cuda, "set_stream", self._selecting)
        patch(torch.accelerator, "set_stream", self._selecting)
        patch(torch.cuda.Stream, "__enter__", self._selecting)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Put the work of the block between the earlier and the later work of these streams."""
        if (device := self._device) is not None and len(self._behind) > 1:
            follow_all_streams(self._reads, device)
        yield
        self.mark()

    def mark(self) -> None:
        """Let these streams wait for the work that the current one has now."""
        if self._device is not None:
            stream = torch.cuda.current_stream(self._device.index)
            self._reads, self._behind = stream.record_event(self._reads), {stream.stream_id}

    def _selecting(self, below: Callable[[Any], Any]) -> Callable[[Any], Any]:
        @functools.wraps(below)
        def select(stream: Any) -> Any:
            result = below(stream)
            if not torch.compiler.is_compiling() and self._must_wait(stream):
                self._reads.wait()
                self._behind.add(stream.stream_id)
            return result

        waits.never_compile(select, with_callees=True)
        return select

    def _must_wait(self, stream: Any) -> bool:
        if self._reads is None or stream is None or stream.stream_id in self._behind:
            return False
        is_own = threading.get_native_id() == self._thread and stream.device == self._device
        return is_own and not torch.cuda.is_current_stream_capturing()


side_streams = SideStreams()
"""The side streams of this process."""
