"""Gives storages memory that the agent also holds, so that a script notices no difference.

A *block* is one allocation of such memory; see host.py and gpu.py. An *extent* is the part of a
block that one storage uses. A block returns its memory when its last storage is gone.

* A storage moves into a block only if nothing is known to rely on its address. NumPy, DLPack, a
  CUDA graph and another process do. So may any code outside of torch that has asked for it.
* A storage leaves its block when the script resizes it, or shares it with another process.
"""

from __future__ import annotations

import functools
import gc
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, finalize

import torch
from torch import Tensor, UntypedStorage
from torch.utils import dlpack

from resilient.errors import ConfigError
from resilient.patches import patch
from resilient.protocol.arenas import NodeArenas
from resilient.state.fingerprint import NUM_SUMS, column_sums
from resilient.torch_private.interception import (
    SHARE_CUDA,
    address_of,
    foreign_storage,
    ordinary_storage,
    plain_storage,
    swap_memory,
)
from resilient.torch_private.names import ARENA
from resilient.torch_private.waits import never_compile

ROW_BYTES = 8 * NUM_SUMS
"""The checksum reads whole rows, so the memory of a block is rounded up to them."""

_KEEP_NO_ADDRESS = "torch", "triton", "resilient", "accelerate", "safetensors", "transformers"
"""These packages only compare addresses, or use them at once."""

_extents: WeakKeyDictionary[UntypedStorage, Extent] = WeakKeyDictionary()
"""The storages in blocks. This keeps a block for as long as a tensor uses it."""
_fixed: WeakSet[UntypedStorage] = WeakSet()
"""The storages that must not move."""
_graphs: WeakSet[torch.cuda.CUDAGraph] = WeakSet()


class Block:
    """Memory of an arena, mapped into this process. The process only reads it, until `own`.

    Attributes:
        start, end: its position in the arenas of the node.
        num_bytes: how much of it storages may use.
    """

    device: torch.device
    address: int

    def __init__(self, node: NodeArenas, start: int, num_bytes: int, page_bytes: int) -> None:
        self._node, self.start, self.num_bytes, self.is_own = node, start, num_bytes, False
        self.end = start + rounded_up(rounded_up(num_bytes, ROW_BYTES), page_bytes)

    def own(self) -> None:
        """Let this process train in the block, and free it after its last use."""
        self.is_own = True
        when_freed(self, self._node.free, self.start, self.end)

    def column_sums(self) -> Tensor:
        """Return NUM_SUMS sums of the 64-bit words. This does not wait for a GPU."""
        return column_sums(self._words, NUM_SUMS)

    @functools.cached_property
    def _words(self) -> Tensor:
        storage = foreign_storage(self.address, self.device, rounded_up(self.num_bytes, ROW_BYTES))
        return torch.empty(0, dtype=torch.int64, device=self.device).set_(storage)


class Extent(NamedTuple):
    """The bytes of one storage in a block."""

    block: Block
    offset: int
    num_bytes: int

    @property
    def address(self) -> int:
        return self.block.address + self.offset

    def storage(self) -> UntypedStorage:
        """Return a new storage with these bytes."""
        create = ordinary_storage if self.block.is_own else foreign_storage
        storage = create(self.address, self.block.device, self.num_bytes)
        _extents[storage] = self
        return storage

    def fits(self, storage: UntypedStorage) -> bool:
        return (self.block.device, self.num_bytes) == (storage.device, storage.nbytes())

    def give_to(self, storage: UntypedStorage) -> UntypedStorage:
        """Let a storage and all of its tensors use these bytes, with their present values.

        Returns:
            Another storage, which has the old memory.
        """
        swap_memory(storage, old := self.storage())
        _extents[storage] = _extents.pop(old)
        return old


def extent_of(storage: UntypedStorage) -> Extent | None:
    """Return the place of a storage in a block of this process, or None."""
    extent = _extents.get(storage)
    if extent is not None and address_of(storage) != extent.address:
        del _extents[storage]  # it has left, and would probably do so again
        _fixed.add(storage)
        return None
    return extent if extent is not None and extent.block.is_own else None


def may_move(storage: UntypedStorage) -> bool:
    """Return whether a storage may get another address."""
    is_shared = storage.device.type == "cpu" and storage.is_shared()  # always true on a GPU
    return storage.resizable() and not (is_shared or storage in _fixed or may_be_in_graph(storage))


def may_be_in_graph(storage: UntypedStorage) -> bool:
    """Return whether a CUDA graph may have the address. A graph does not say which ones it has."""
    return bool(_graphs) and storage.device.type == "cuda"


def is_own_memory(tensor: Tensor) -> bool:
    """Return whether this process may train in the memory of a tensor. Other memory belongs to
    something else, such as a checkpoint."""
    storage = tensor.untyped_storage()
    return storage.resizable() or extent_of(storage) is not None


def rounded_up(number: int, unit: int) -> int:
    return number + -number % unit


def when_freed(value: object, function: Callable[..., object], *arguments: Any) -> None:
    """Call a function after the last use of a value, but not in a child, nor at the exit."""
    pid = os.getpid()
    call = finalize(value, lambda: pid == os.getpid() and function(*arguments))
    call.atexit = False


# ---------------------------------------------------------------- who relies on an address


@functools.cache
def watch_addresses() -> None:
    """Keep the storages from moving whose addresses leave torch from now on.

    Torch does so itself for NumPy, by making the storage not resizable.
    """
    patch(UntypedStorage, "__getitem__", _fixing)  # a slice keeps the address
    for owner, name in (Tensor, "__dlpack__"), (torch, "to_dlpack"), (dlpack, "to_dlpack"):
        patch(owner, name, _fixing)
    patch(Tensor, "__cuda_array_interface__", lambda below: property(_fixing(below.fget)))
    for kind in Tensor, UntypedStorage, torch.TypedStorage:
        for name in {"data_ptr", "const_data_ptr"}.intersection(dir(kind)):
            patch(kind, name, functools.partial(_fixing, except_in=_KEEP_NO_ADDRESS))
    patch(UntypedStorage, SHARE_CUDA, _leaving)
    patch(torch.cuda.CUDAGraph, "capture_begin", _noting_graph)
    if torch.cuda.is_initialized():
        _graphs.update(its for its in gc.get_objects() if type(its) is torch.cuda.CUDAGraph)


def _fixing(export: Callable[..., Any], except_in: tuple[str, ...] = ()) -> Callable[..., Any]:
    name = export.__name__

    @functools.wraps(export)
    def fix_and_export(data: Any, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_dynamo_compiling() and name.endswith("data_ptr"):
            return getattr(data, name)(*args, **kwargs)  # the compiler knows a method by its name
        caller = sys._getframe().f_back
        package = caller and str(caller.f_globals.get("__name__")).partition(".")[0]
        if package not in except_in and (storage := _storage_of(data)) is not None:
            _fixed.add(storage)
        return export(data, *args, **kwargs)

    never_compile(fix_and_export, with_callees=True)
    return fix_and_export


def _storage_of(data: Any) -> UntypedStorage | None:
    return data.untyped() if torch.is_storage(data) else plain_storage(data)


def _noting_graph(begin: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(begin)
    def capture_begin(graph: Any, *args: Any, **kwargs: Any) -> Any:
        _graphs.add(graph)
        return begin(graph, *args, **kwargs)

    return capture_begin


def _leaving(share: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the method that shares a storage on a GPU. It needs memory from torch's allocator."""

    @functools.wraps(share)
    def leave_and_share(storage: UntypedStorage) -> Any:
        if extent_of(storage) is not None:
            if not may_move(storage):
                raise ConfigError(
                    "a tensor whose address a CUDA graph or other code may have cannot leave the "
                    "arena for another process: send a clone of it, or use --arena no"
                )
            swap_memory(storage, storage.clone())
        _fixed.add(storage)
        return share(storage)

    return leave_and_share


def try_out() -> None:
    """Turn `ARENA` off unless this release of torch can take our memory for its own."""
    with ARENA.attempt():
        kept = UntypedStorage([1, 2], device="cpu")
        ordinary_storage(kept.data_ptr(), kept.device, kept.nbytes())
