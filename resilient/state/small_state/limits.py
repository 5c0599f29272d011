"""Measures a protected value before it is encoded, and states the limit of its size.

Tensors stay outside of the encoder, so they have no limit. Everything else is encoded at each step,
and a recovery or a checkpoint makes several copies of it. The encoder does not survive a failed
allocation.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from operator import length_hint
from typing import Any

import numpy
from torch import Tensor

from resilient.state.objects.walk import ATOMS

MAX_ENCODED_BYTES = 256 << 20
"""The strings, bytes and items of containers in one value."""

_ITEM_BYTES = 8
_SEQUENCES = frozenset({list, tuple, deque, set, frozenset})
_MAPPINGS = frozenset({dict, OrderedDict, Counter, defaultdict})
_NUMBERS = ATOMS - {str, bytes}


def sizes_of(plain: Any) -> tuple[int, int, int]:
    """Return the sizes of a result of `Converter.to_plain`. This copies nothing.

    Returns:
        The bytes of its tensors and arrays, the length of its strings and bytes, and the number of
        items in its containers.
    """
    array_bytes = num_characters = num_items = 0
    waiting = [plain]
    for value in waiting:
        kind = type(value)
        if kind in ATOMS:
            num_characters += 0 if kind in _NUMBERS else len(value)
        elif kind in _SEQUENCES or kind in _MAPPINGS:
            if kind is defaultdict and not isinstance(value.default_factory, type | None):
                continue  # it was not converted, so it may have a cycle; `pack` refuses it
            parts = value.values() if kind in _MAPPINGS else value
            num_items += len(parts)
            if kind in _MAPPINGS:
                num_characters += sum(map(length_hint, value))
            if _NUMBERS.issuperset(map(type, parts)):
                continue
            if ATOMS.issuperset(map(type, parts)):
                num_characters += sum(map(length_hint, parts))
            else:
                waiting += parts
        elif isinstance(value, (Tensor, numpy.ndarray)):
            array_bytes += value.nbytes
    return array_bytes, num_characters, num_items


def why_too_large(plain: Any, path: str) -> str:
    """Return the refusal of a result of `Converter.to_plain`, or "" if it is within the limit."""
    _, num_characters, num_items = sizes_of(plain)
    num_bytes = num_characters + _ITEM_BYTES * num_items
    if num_bytes <= MAX_ENCODED_BYTES:
        return ""
    return (
        f"{path} has {num_bytes / 2**20:,.0f} MiB of strings, bytes and Python numbers, and the "
        f"limit for one protected value is {MAX_ENCODED_BYTES >> 20} MiB: keep this data in a "
        "tensor, or in a file"
    )
