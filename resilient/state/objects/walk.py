"""The one rule for what a value is."""

from __future__ import annotations

import datetime
import math
import numbers
import random
from collections import deque
from enum import Enum
from pathlib import PurePath
from typing import Any

import numpy
import torch
from torch import Tensor

from resilient.state.objects.marks import ATOMS

CONTAINERS = (dict, list, tuple, set, frozenset, deque)
GENERATORS = (random.Random, numpy.random.Generator, numpy.random.RandomState, torch.Generator)

_CONSTANTS = (
    *(type(None), str, bytes, range, numbers.Number, numpy.generic, Enum, PurePath),
    *(datetime.date, datetime.time, datetime.timedelta, numpy.dtype, torch.dtype, torch.device),
)

ELEMENT_BYTES = 8
"""The size with which each element of a container counts."""


def is_constant(value: Any) -> bool:
    """Return whether an object cannot change, such as a number of Python or numpy, or an enum."""
    return type(value) in ATOMS or issubclass(type(value), _CONSTANTS)


def is_value(value: Any, max_bytes: float = math.inf) -> bool:
    """Return whether a copy of an object can take its place.

    A value is a constant, an array, a tensor that needs no gradient, a random number generator, or
    a container of values at any depth. Subclasses count, too.

    Args:
        max_bytes: a larger object is data, and no value. The search ends at this size.
    """
    todo, seen, num_bytes = [value], set(), 0
    while todo and num_bytes <= max_bytes:
        kind = type(part := todo.pop())
        if is_constant(part) or id(part) in seen or issubclass(kind, GENERATORS):
            continue
        seen.add(id(part))
        if issubclass(kind, Tensor) and not part.requires_grad:
            num_bytes += part.numel() * part.element_size()
        elif issubclass(kind, numpy.ndarray) and not part.dtype.hasobject:
            num_bytes += part.nbytes
        elif base := next((base for base in CONTAINERS if issubclass(kind, base)), None):
            num_bytes += ELEMENT_BYTES * base.__len__(part)
            if num_bytes <= max_bytes:
                todo += base.__iter__(part)
                todo += dict.values(part) if base is dict else ()
        else:
            return False
    return num_bytes <= max_bytes
