"""Lets `multiprocessing` send the classes and the functions of the caller's `__main__` module.

Pickle sends only their names. But a rank has got them by value, so no process of the job can look
them up. A data worker that comes from a fork server would then not get its data set.
"""

import functools
import linecache
import marshal
import pickle
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from types import CodeType, FunctionType
from typing import Any

import cloudpickle

from resilient.core.patches import patch


@functools.cache
def begin() -> None:
    """Send these classes and functions by value from now on."""

    def wrap(below: Callable[..., None]) -> Callable[..., None]:
        def create(pickler: Any, *args: Any, **kwargs: Any) -> None:
            below(pickler, *args, **kwargs)
            pickler.reducer_override = _reduce

        return create

    patch(ForkingPickler, "__init__", wrap)


def load_code(data: bytes, lines: list[str]) -> CodeType:
    """Return the code of a function. `lines` are those of its cell, if it has no file."""
    code: CodeType = marshal.loads(data)
    if lines:
        path = code.co_filename  # an entry without a time is never checked against a file
        linecache.cache.setdefault(path, (sum(map(len, lines)), None, lines, path))
    return code


def _reduce(value: Any) -> Any:
    if isinstance(value, (type, FunctionType)) and value.__module__ == "__main__":
        return _load, (cloudpickle.dumps(value),)
    return NotImplemented


def _load(data: bytes) -> Any:
    begin()  # a batch may have such a class, too
    return pickle.loads(data)
