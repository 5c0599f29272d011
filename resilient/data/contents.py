"""Looks into samples and batches, which can be any nested containers."""

from __future__ import annotations

import copy
import dataclasses
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from resilient.state.objects.values import is_plain_object
from resilient.state.objects.walk import ATOMS, attributes_of
from resilient.torch_private.tensors import local_tensor

_MAX_ELEMENTS = 4096
"""A checksum covers at most this number of evenly spaced elements of an array, so it is cheap."""

_MAX_DEPTH = 3
_MAX_NAMED = 256  # samples in a message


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


class BatchChecksum:
    """The checksum of a batch as it is now. Its creation does not wait for a GPU.

    If the batch has tensors or arrays, only these count. Its other values may rightly differ when
    it is read again, such as a time or the path of a temporary file.
    """

    def __init__(self, batch: Any) -> None:
        leaves = list(_deep_leaves(batch, _MAX_DEPTH))
        arrays = [leaf for leaf in leaves if hasattr(leaf, "tobytes")]
        tensors = [_some_elements(leaf) for leaf in leaves if isinstance(leaf, Tensor)]
        self._of_others = checksum_of(tuple(arrays if arrays or tensors else leaves))
        self._copies = [tensor.to("cpu", non_blocking=True, copy=True) for tensor in tensors]
        devices = {tensor.device for tensor in tensors if not tensor.is_cpu}
        self._events = [torch.accelerator.current_stream(one).record_event() for one in devices]

    def value(self) -> int:
        """Return 32 bits, or 0 if the batch shows nothing. This waits only for the work that a GPU
        had got before the batch."""
        for event in self._events:
            event.synchronize()
        return self._of_others ^ checksum_of(tuple(self._copies))


def _deep_leaves(data: Any, depth: int) -> Iterator[Any]:
    """Yield the leaves, and those of the attributes of plain objects among them."""
    for leaf in leaves_of(data):
        is_array = isinstance(leaf, Tensor) or hasattr(leaf, "tobytes")
        if depth and not is_array and is_plain_object(leaf):
            yield from _deep_leaves(attributes_of(leaf), depth - 1)
        else:
            yield leaf


def _some_elements(tensor: Tensor) -> Tensor:
    """Return evenly spaced elements, in the order of the memory, which usually needs no copy."""
    tensor = local_tensor(tensor.detach())
    if tensor.is_nested or tensor.layout is not torch.strided:
        tensor = (tensor.coalesce() if tensor.is_sparse else tensor).values()
    if not tensor.is_contiguous():
        tensor = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    return tensor.flatten()[:: 1 + tensor.numel() // (_MAX_ELEMENTS - 1) | 1]


def describe_samples(indices: Sequence[Any]) -> str:
    shown, more = ", ".join(map(str, indices[:_MAX_NAMED])), len(indices) - _MAX_NAMED
    return f"the samples {shown}" + (f" and {more} more" if more > 0 else "")


def copy_batch(data: Any) -> Any:
    """Return a deep copy, or the batch itself if it has none. A view leaves its base behind."""
    copies = {
        id(leaf): leaf.detach().clone().requires_grad_(leaf.requires_grad)
        for leaf in _deep_leaves(data, _MAX_DEPTH)
        if isinstance(leaf, Tensor)
    }
    try:
        return copy.deepcopy(data, copies)
    except Exception:
        return data


def copy_containers(data: Any) -> Any:
    """Return a deep copy whose tensors share their memory with the original ones."""
    copies = {
        id(leaf): leaf.detach() if isinstance(leaf, Tensor) else leaf.copy()
        for leaf in leaves_of(data)
        if isinstance(leaf, (Tensor, list))
    }
    return copy.deepcopy(data, copies)
