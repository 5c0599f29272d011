"""Limits a call that blocks. Its own timeout would run on the wall clock, and not on clock.py."""

from collections.abc import Callable
from concurrent import futures

from resilient_run.core.threads import in_thread
from tests.support.clock import SAMPLE_S, Deadline


def wait_result[T](call: Callable[..., T], *arguments: object, timeout_s: float) -> T:
    """Return the result of the call, or raise its exception. The call runs in another thread.

    Raises:
        AssertionError: the call has not ended within the timeout. It goes on in its thread.
    """
    deadline, future = Deadline(timeout_s), in_thread(call, *arguments)
    while not futures.wait([future], SAMPLE_S).done:
        assert future.done() or not deadline.has_passed(), f"{call} took over {timeout_s:g} s"
    return future.result()
