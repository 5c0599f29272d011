"""Checksums of tensors, which depend only on their bits, and not on the device or the strides."""

from __future__ import annotations

import ctypes
import hashlib
import io
from collections.abc import Sequence
from typing import Any

import numpy
import torch
from torch import Tensor

from resilient.state.encoding import Node, pack
from resilient.state.snapshot import Tensors, local_of

NUM_SUMS = 251
"""The number of sums in the checksum of a tensor. It is a prime, because memory faults often repeat
at a distance that is a power of two."""

NUM_SAMPLES = 1024
"""The number of elements in the sample of a large tensor, approximately."""

_FEW_ROWS = 8


def checksums_of(tensors: Tensors, widths: Sequence[int] = (NUM_SUMS,)) -> dict[str, int]:
    """Return a checksum of each tensor. The device of the tensor does most of the work.

    The 64-bit words of a tensor are read as a matrix, and each column is added up. So two changes
    can cancel each other only if they are in the same column.

    Args:
        widths: the numbers of columns. The tensor is read once for each of them.
    """
    by_device: dict[torch.device, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        data = local_of(tensor).to_dense().contiguous().view(-1)
        # A tensor with one element can have any stride, but `view(dtype)` needs a stride of 1.
        data = data.as_strided(data.shape, (1,)).view(torch.uint8)
        if data.numel() % 8 or data.storage_offset() % 8:
            data = torch.cat([data, data.new_zeros(-data.numel() % 8)])
        words = data.view(torch.int64)
        if len(words) > sum(widths):  # else the words are their own sums
            words = torch.cat([column_sums(words, its) for its in widths])
        by_device.setdefault(data.device, {})[name] = words
    found: dict[str, int] = {}
    for by_name in by_device.values():  # wait for each device only once
        sums = io.BytesIO(torch.cat(list(by_name.values())).cpu().numpy().tobytes())
        found |= {name: digest_of(sums.read(its.nbytes)) for name, its in by_name.items()}
    return found


def column_sums(words: Tensor, width: int) -> Tensor:
    """Return the sums of the columns if the 64-bit words are read as a matrix with this width."""
    num_rows, num_left = divmod(len(words), width)
    rows = (words[num_left:] if num_left else words).view(num_rows, width)
    is_large = words.is_cpu and type(words) is Tensor and num_rows > _FEW_ROWS**2
    sums = _sum_with_numpy(rows) if is_large else rows.sum(0)
    if num_left:
        sums[:num_left].add_(words[:num_left])
    return sums


def _sum_with_numpy(rows: Tensor) -> Tensor:
    """Return `rows.sum(0)`. On one core, NumPy is three times as fast if the rows are long."""
    # After `rows.numpy()`, the storage could neither be marked nor enter an arena.
    address = rows.const_data_ptr()  # type: ignore[attr-defined]
    data: Any = (ctypes.c_int64 * rows.numel()).from_address(address)
    matrix, width = numpy.frombuffer(data, numpy.int64).reshape(rows.shape), rows.size(1)
    rest, most = numpy.split(matrix, [len(matrix) % _FEW_ROWS])
    few = most.reshape(-1, _FEW_ROWS * width).sum(0).reshape(-1, width)
    return torch.from_numpy(few.sum(0) + rest.sum(0))


def checksum(tensor: Tensor) -> int:
    """Return the checksum of one tensor; see `checksums_of`."""
    return checksums_of({"": tensor})[""]


def with_checksums(value: Any, path: str = "state") -> Node:
    """Return a value as a node, with checksums in place of its tensors."""
    return pack(value, path, lambda _, tensor: str(checksum(tensor)))


def sample_of(tensor: Tensor) -> Tensor:
    """Return some elements of a tensor. An odd stride does not stay in one column of a matrix."""
    flat = local_of(tensor).to_dense().reshape(-1)
    return flat[:: flat.numel() // NUM_SAMPLES | 1].clone()


def digest_of(data: bytes) -> int:
    """Return a hash of the bytes that fits into a signed 64-bit integer."""
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little", signed=True)


def id_of(data: bytes) -> int:
    """Return a `digest_of` the bytes that is greater than 0, so that 0 can stand for none."""
    return digest_of(data) % (2**63 - 1) + 1
