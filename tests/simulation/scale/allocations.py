"""Counts the bytes that Python allocates. Unlike lines of Python, they show a copy inside of C."""

import sys
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def counting_bytes() -> Iterator[Callable[[], int]]:
    """Yield a function that returns how many bytes were allocated, even if they are free again.

    `tracemalloc` knows only the current size of the memory and its peak. So the result is the sum
    of the rises to the peak between two calls of Python functions. A loop without such a call
    counts only its largest turn, and a search that allocates nothing does not count.
    """
    count, last, before = 0, 0, sys.gettrace()

    def add_rise(*_: object) -> None:
        nonlocal count, last
        current, peak = tracemalloc.get_traced_memory()
        count, last = count + peak - last, current
        tracemalloc.reset_peak()

    tracemalloc.start()
    sys.settrace(add_rise)
    try:
        yield lambda: count
    finally:
        sys.settrace(before)
        tracemalloc.stop()
