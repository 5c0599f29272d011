"""Looks into samples and batches, which can be any nested containers."""

from __future__ import annotations

import copy
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

_ATOMS = (bool, int, float, str, bytes)


def leaves_of(data: Any) -> Iterator[Any]:
    """Yield the values in nested mappings, lists and tuples.

    The pytrees of torch are not used, because they treat a mapping of an unknown class as a leaf,
    for example the `BatchEncoding` of transformers.
    """
    if isinstance(data, (Mapping, list, tuple)):
        for item in data.values() if isinstance(data, Mapping) else data:
            yield from leaves_of(item)
    else:
        yield data


def checksum_of(data: Any) -> int:
    """Return the CRC-32 of the tensors, arrays, images, numbers and strings in the data."""
    total = 0
    for leaf in leaves_of(data):
        if isinstance(leaf, Tensor) and leaf.layout is torch.strided and not leaf.is_nested:
            flat = leaf.detach().cpu().flatten().clone(memory_format=torch.contiguous_format)
            total = zlib.crc32(flat.view(torch.uint8).numpy().data, total)
        elif hasattr(leaf, "tobytes"):  # a numpy array or a PIL image
            total = zlib.crc32(leaf.tobytes(), total)
        elif isinstance(leaf, _ATOMS):
            total = zlib.crc32(repr(leaf).encode(), total)
    return total


def copy_without_tensors(data: Any) -> Any:
    """Return a deep copy whose tensors share their memory with the original ones."""
    tensors = (leaf for leaf in leaves_of(data) if isinstance(leaf, Tensor))
    return copy.deepcopy(data, {id(tensor): tensor.detach() for tensor in tensors})
