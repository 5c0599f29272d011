"""Looks into samples and batches, which can be any nested containers."""

from __future__ import annotations

import copy
import dataclasses
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from resilient.state.objects.walk import ATOMS

_MAX_ELEMENTS = 4096
"""A checksum covers at most this number of evenly spaced elements of an array, so it is cheap."""


def leaves_of(data: Any) -> Iterator[Any]:
    """Yield the values in nested mappings, lists and tuples. A list of numbers or strings, such as
    tokens, is a single value.

    The pytrees of torch are not used, because they treat a mapping of an unknown class as a leaf,
    for example the `BatchEncoding` of transformers.
    """
    is_flat = type(data) is list and ATOMS.issuperset(map(type, data))
    if isinstance(data, (Mapping, list, tuple)) and not is_flat:
        for item in data.values() if isinstance(data, Mapping) else data:
            yield from leaves_of(item)
    else:
        yield data


def checksum_of(data: Any) -> int:
    """Return the CRC-32 of the tensors, arrays, images, numbers and strings in the data."""
    total = 0
    for leaf in leaves_of(data):
        if isinstance(leaf, Tensor) and leaf.layout is torch.strided and not leaf.is_nested:
            flat = leaf.detach().flatten()[:: 1 + leaf.numel() // _MAX_ELEMENTS]
            flat = flat.cpu().clone(memory_format=torch.contiguous_format)
            total = zlib.crc32(flat.view(torch.uint8).numpy().data, total)
        elif hasattr(leaf, "tobytes") and getattr(leaf, "dtype", None) != "O":  # numpy or PIL
            some = leaf.flat[:: 1 + leaf.size // _MAX_ELEMENTS] if hasattr(leaf, "flat") else leaf
            total = zlib.crc32(some.tobytes(), total)
        elif type(leaf) in ATOMS or type(leaf) is list:
            total = zlib.crc32(repr(leaf).encode(), total)
        elif dataclasses.is_dataclass(leaf):
            values = [getattr(leaf, field.name, None) for field in dataclasses.fields(leaf)]
            total = zlib.crc32(b"%d" % checksum_of(values), total)
    return total


def copy_containers(data: Any) -> Any:
    """Return a deep copy whose tensors share their memory with the original ones."""
    copies = {
        id(leaf): leaf.detach() if isinstance(leaf, Tensor) else leaf.copy()
        for leaf in leaves_of(data)
        if isinstance(leaf, (Tensor, list))
    }
    return copy.deepcopy(data, copies)
