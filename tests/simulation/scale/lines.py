"""Counts the lines of Python that run. Unlike a time, this measure of work is always the same."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def counting_lines() -> Iterator[Callable[[], int]]:
    """Yield a function that returns how many lines this thread has run. Each turn of a loop counts.
    The work inside of a call into C does not."""
    count, before = 0, sys.gettrace()

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal count
        count += 1
        return trace

    sys.settrace(trace)
    try:
        yield lambda: count
    finally:
        sys.settrace(before)
