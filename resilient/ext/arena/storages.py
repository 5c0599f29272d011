"""Lets the agent hold the memory of storages, so that a script notices no difference.

**No storage ever gets another address.** Anything may have the address of a tensor: NumPy, DLPack,
a CUDA graph, another thread, or C++ code. Nobody can find all of these users, so the agent gets the
pages on which a storage already lies. These pages are a *block*. host.py and gpu.py say how.

A block lives for as long as a storage uses it. A storage leaves its block when torch gives it other
memory, as in `resize_` or `share_memory_`.
"""

import functools
import os
from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, finalize

import torch
from torch import UntypedStorage

from resilient.core.state.tensor_memory import MemoryManager, managers
from resilient.ext.arena.node_arenas import NodeArenas
from resilient.ext.arena.torch_private import (
    ARENA,
    address_of,
    foreign_storage,
    ordinary_storage,
    swap_memory,
)

_blocks: WeakKeyDictionary[UntypedStorage, Block] = WeakKeyDictionary()
"""The block of each storage. This keeps a block for as long as a tensor uses it."""


class Span(NamedTuple):
    """The position of the bytes of a storage in the arenas of a node, and the size of its pages."""

    start: int
    num_bytes: int
    page_bytes: int
    is_on_gpu: bool

    @property
    def pages(self) -> range:
        """The position of each page that has some of these bytes."""
        first, end = self.start - self.start % self.page_bytes, self.start + self.num_bytes
        return range(first, rounded_up(end, self.page_bytes), self.page_bytes)


class Block:
    """The pages of one storage, mapped into this process. The process only reads them, until `own`.

    Attributes:
        address: of the first byte of the storage.
        is_held: the agent holds the pages. It is False after `leave`.
    """

    def __init__(self, node: NodeArenas, span: Span, device: torch.device, address: int) -> None:
        self._node, self.span, self.device, self.address = node, span, device, address
        self.is_own, self.is_held = False, True

    def own(self) -> None:
        """Let this process train in the block, and free it after its last use."""
        self.is_own = True
        when_freed(self, self._node.free, self.span.pages.start, self.span.pages.stop)

    def unshared(self) -> list[tuple[range, int]]:
        """Return the addresses that each seal must copy for the agent, with their positions."""
        return []

    def leave(self) -> None:
        """Let the storage need the arena no longer. It keeps its address and its values."""
        self.is_held = False

    def storage(self) -> UntypedStorage:
        """Return a new storage with these bytes."""
        create = ordinary_storage if self.is_own else foreign_storage
        return self.bind(create(self.address, self.device, self.span.num_bytes))

    def bind(self, storage: UntypedStorage) -> UntypedStorage:
        """Keep this block for as long as the storage uses it, and return the storage."""
        managers.add(_MANAGER)
        _blocks[storage] = self
        return storage


def block_of(storage: UntypedStorage) -> Block | None:
    """Return the block of this process in which a storage lies, or None."""
    block = _blocks.get(storage)
    if block is not None and address_of(storage) != block.address:
        del _blocks[storage]
        return None
    return block if block and block.is_own and block.span.num_bytes == storage.nbytes() else None


def exchange(one: UntypedStorage, other: UntypedStorage) -> None:
    """Exchange the memory of two storages of the same size, together with their blocks."""
    blocks = _blocks.get(other), _blocks.get(one)
    swap_memory(one, other)
    for storage, block in zip((one, other), blocks, strict=True):
        if block is None:
            _blocks.pop(storage, None)
        else:
            block.bind(storage)


class _BlockMemory(MemoryManager):
    """Lets a restore keep the tensors that lie in a block of this process."""

    def owns(self, storage: UntypedStorage) -> bool:
        return block_of(storage) is not None


_MANAGER = _BlockMemory()


def rounded_up(number: int, unit: int) -> int:
    return number + -number % unit


def after_last_use(value: object, function: Callable[..., object], *arguments: Any) -> None:
    """Call a function after the last use of a value, but not at the exit."""
    call = finalize(value, function, *arguments)
    call.atexit = False


def when_freed(value: object, function: Callable[..., object], *arguments: Any) -> None:
    """Do the same as `after_last_use`, but not in a child."""
    pid = os.getpid()
    after_last_use(value, lambda: pid == os.getpid() and function(*arguments))


@functools.cache
def are_supported() -> bool:
    """Return whether this release of torch can take a block for its own memory."""
    with ARENA.attempt():
        kept = UntypedStorage([1, 2], device="cpu")
        ordinary_storage(kept.data_ptr(), kept.device, kept.nbytes())
    return ARENA.is_usable()
