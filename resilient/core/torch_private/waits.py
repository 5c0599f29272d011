"""Tells an observer when torch waits for other ranks.

Torch has no hook for this. But whatever the layout of a model is, its waits go through few places:

* `Work.wait`: collectives of gloo, asynchronous collectives, and the messages of a pipeline.
* The operator `wait_tensor`: DTensor and tensor parallelism. Compiled code calls this operator,
  too, so the compiler neither sees the observer nor removes it.
* The methods of a process group: a synchronous collective of NCCL runs on the current stream, and
  has no `Work`.
* `Stream.wait_event`: on a GPU, FSDP2 communicates on streams of its own.

DDP waits in C++, so gradients/backward.py and ddp.py report its waits. Other waits in C++ and
those in a CUDA graph are not seen.
"""

import functools
import threading
from collections.abc import Callable
from typing import Any, Protocol, cast

import torch
import torch.distributed as dist

from resilient.core.patches import patch

_frames: Any = torch._C._dynamo.eval_frame

COLLECTIVES = (
    *("allgather", "allgather_coalesced", "all_gather_single", "all_gather_single_coalesced"),
    *("allreduce", "allreduce_coalesced", "alltoall", "all_to_all_single", "barrier", "broadcast"),
    *("gather", "reduce", "scatter"),
    *("reduce_scatter", "reduce_scatter_single", "reduce_scatter_single_coalesced"),
)
"""The methods of a process group that can be synchronous."""


class WaitObserver(Protocol):
    """Any thread may call these methods."""

    def begin_wait(self, stream: Any = None) -> bool:
        """Note that this stream begins to wait, or else the current one. Return whether the
        observer wants to know when the wait ends."""

    def end_wait(self) -> None:
        """Note that this wait has ended without an exception."""


_observer: WaitObserver | None = None
_counted_thread = _num_begun = 0

is_reducer_waiting = False
"""The backward pass of a DDP module has nothing left to do but to wait for the gradients."""


def count_in_this_thread() -> None:
    """Let `num_begun` count the waits of the calling thread."""
    global _counted_thread
    _counted_thread = threading.get_ident()


def num_begun() -> int:
    """Return how many reported waits the counted thread has begun, with or without an observer."""
    return _num_begun


def observe(observer: WaitObserver, device: torch.device) -> None:
    """Report the waits of this process to the observer, until `stop_observing`."""
    global _observer
    _take_over(device.type)
    _observer = observer


def stop_observing() -> None:
    global _observer
    _observer = None


def reported[Function: Callable[..., Any]](
    function: Function, *, of_stream: bool = False
) -> Function:
    """Return a function that reports each call of this one as a wait.

    Args:
        of_stream: the first argument is the stream that waits.
    """

    @functools.wraps(function)
    def report_and_call(*args: Any, **kwargs: Any) -> Any:
        global _num_begun
        if torch.compiler.is_compiling():
            return function(*args, **kwargs)
        if threading.get_ident() == _counted_thread:
            _num_begun += 1
        observer = _observer
        if observer is None or not observer.begin_wait(args[0] if of_stream else None):
            return function(*args, **kwargs)
        result = function(*args, **kwargs)
        observer.end_wait()
        return result

    never_compile(report_and_call, with_callees=True)
    return cast(Function, report_and_call)


def never_compile(function: Any, *, with_callees: bool) -> None:
    """Keep the compiler from compiling the code of a function after a graph break.

    `torch.compiler.disable` does this, too, but takes longer than a whole report.
    """
    action = _frames._FrameAction
    strategy = _frames._FrameExecStrategy(
        action.SKIP, action.SKIP if with_callees else action.DEFAULT
    )
    _frames.set_code_exec_strategy(function.__code__, strategy)


@functools.cache  # only the first call has an effect, and the cache keeps the library alive
def _take_over(device_type: str) -> torch.library.Library:
    patch(dist.Work, "wait", reported)
    if device_type != "cpu":
        for name in COLLECTIVES:
            patch(dist.ProcessGroup, name, reported)
        stream = torch.get_device_module(device_type).Stream
        patch(stream, "wait_event", functools.partial(reported, of_stream=True))
    # The kernel of `torch.library.get_kernel` would hold the GIL while it waits.
    operator = torch.ops._c10d_functional.wait_tensor.default
    kernel = functools.partial(operator._op_dk, torch._C.DispatchKey.CompositeExplicitAutograd)
    library = torch.library.Library("_c10d_functional", "IMPL")
    library.impl("wait_tensor", reported(kernel), torch._C._dispatch_key_for_device(device_type))
    return library
