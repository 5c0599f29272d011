"""Checksums of tensors, which depend only on their bits, and not on the device or the strides.

Torch has no hash that depends on the order of the elements. So a device adds them up in rows and in
columns; see `sums_of`. If no device has to compute the same number, the host uses `hash_of`.
"""

import ctypes
import io
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import Any

import numpy
import torch
import xxhash
from torch import Tensor

from resilient.core.state.encoding import Node, pack
from resilient.core.state.snapshot import Tensors, local_of

WIDTH = 1021
"""The number of columns in `sums_of`. It is a prime, because the rows of a weight and the distances
between faults of the memory are often powers of two."""

NUM_SAMPLES = 1024
"""The number of elements in the sample of a large tensor, approximately."""

_FEW_ROWS = 64
_READ_ONLY = 0x100
_view_at = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)


def checksums_of(tensors: Tensors) -> dict[str, int]:
    """Return a checksum of each tensor. The device of the tensor does most of the work."""
    by_device: dict[torch.device, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        data = local_of(tensor).to_dense().contiguous().view(-1)
        # A tensor with one element can have any stride, but `view(dtype)` needs a stride of 1.
        data = data.as_strided(data.shape, (1,)).view(torch.uint8)
        if data.numel() % 8 or data.storage_offset() % 8:
            data = torch.cat([data, data.new_zeros(-data.numel() % 8)])
        sums = sums_of(data.view(torch.int64))
        by_device.setdefault(data.device, {})[name] = torch.cat(sums) if sums[1:] else sums[0]
    found: dict[str, int] = {}
    for by_name in by_device.values():  # wait for each device only once
        stream = io.BytesIO(torch.cat(list(by_name.values())).cpu().numpy().tobytes())
        found |= {name: digest_of(stream.read(words.nbytes)) for name, words in by_name.items()}
    return found


def sums_of(words: Tensor) -> list[Tensor]:
    """Return a few thousand words that change if up to three of these 64-bit words do.

    The words are read as a matrix with `WIDTH` columns. The result has the sum of each column, a
    view of the words after the last whole row, and the same for the sums of the rows. More changes
    escape only if they cancel each other exactly, both in their columns and in their rows. This is
    a product code (Elias, "Error-free coding", 1954). It reads the words twice.
    """
    num_rows, num_left = divmod(len(words), WIDTH)
    if num_rows < 2:
        return [words]
    most, rest = words.split_with_sizes((num_rows * WIDTH, num_left))
    matrix: Any = most.view(num_rows, WIDTH)
    if is_in_host_memory(words) and num_rows > _FEW_ROWS:  # NumPy is three times as fast
        matrix = numpy.frombuffer(_memory_of(most), numpy.int64).reshape(num_rows, WIDTH)
        return [torch.from_numpy(matrix.sum(0)), rest, *sums_of(torch.from_numpy(matrix.sum(1)))]
    return [matrix.sum(0), rest, *sums_of(matrix.sum(1))]


def hash_of(data: Any) -> bytes:
    """Return the 16 bytes of XXH3 for a buffer, or for a contiguous tensor in host memory."""
    state = xxhash.xxh3_128()
    state.update(_memory_of(data) if isinstance(data, Tensor) else data)  # this releases the GIL
    return state.digest()


def views_at(addresses: Sequence[int], sizes: Sequence[int]) -> Iterator[memoryview]:
    """Return views of some ranges of host memory, which the caller must keep alive."""
    return map(_view_at, addresses, sizes, repeat(_READ_ONLY))


def hashes_at(addresses: Sequence[int], sizes: Sequence[int]) -> bytes:
    """Return `hash_of` each of these ranges of host memory in a row, without a loop in Python."""
    states = list(map(xxhash.xxh3_128, repeat(b"", len(sizes))))
    deque(map(xxhash.xxh3_128.update, states, views_at(addresses, sizes)), 0)
    return b"".join(map(xxhash.xxh3_128.digest, states))


def is_in_host_memory(tensor: Tensor) -> bool:
    """Return whether the host can read the elements of a detached tensor at its address."""
    return tensor.is_cpu and type(tensor) is Tensor


def _memory_of(tensor: Tensor) -> Any:
    # After `tensor.numpy()`, the storage could neither be marked nor outlive its process.
    address = tensor.const_data_ptr()  # type: ignore[attr-defined]
    return (ctypes.c_char * tensor.nbytes).from_address(address)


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
    return int.from_bytes(xxhash.xxh3_64_digest(data), "little", signed=True)


def id_of(data: bytes) -> int:
    """Return a `digest_of` the bytes that is greater than 0, so that 0 can stand for none."""
    return digest_of(data) % (2**63 - 1) + 1
