"""Blocks on a GPU. The agent holds a file descriptor of each of their pages.

With expandable segments, torch's allocator builds its memory from pages that the driver can export.
So a storage stays an ordinary one. A page may have other tensors, too, which nobody reads later.
"""

import os
import threading
from contextlib import ExitStack, suppress

import torch
from torch import UntypedStorage

from resilient.core import cuda_driver
from resilient.ext.arena.node_arenas import NodeArenas
from resilient.ext.arena.storages import Block, Span, rounded_up, when_freed

_unused: list[tuple[torch.device, int, int, int]] = []
"""The device and the arguments of `unmap` for each mapping that no tensor uses any more."""


def block_around(node: NodeArenas, after: int, storage: UntypedStorage) -> Block:
    """Give the pages of a storage to the agent, and return their block.

    Args:
        after: a position from which on the arena is empty.

    Raises:
        OSError: the driver cannot export this memory, or the agent cannot hold it.
    """
    address = storage.data_ptr()
    first, page_bytes = cuda_driver.page_of(address)
    span = Span(rounded_up(after, page_bytes) + address - first, storage.nbytes(), page_bytes, True)
    with ExitStack() as undo:
        undo.callback(node.free, span.pages.start, span.pages.stop)
        for index, position in enumerate(span.pages):
            try:
                fd = cuda_driver.export(first + index * page_bytes, page_bytes)
            except OSError as error:
                raise OSError(f"it is in no expandable segment ({error})") from None
            try:
                node.keep(position, fd)
            finally:
                os.close(fd)
        undo.pop_all()
    block = Block(node, span, storage.device, address)
    block.own()
    block.bind(storage)
    return block


def open_block(node: NodeArenas, span: Span, device: torch.device) -> Block:
    """Map a block of a dead process. It may lie on another GPU of the node.

    Raises:
        OSError: the driver refuses, or the agent does not have the block.
    """
    torch.cuda.synchronize(device)  # this starts the driver in a process without a rank
    sizes = span.page_bytes, len(span.pages)
    first = cuda_driver.map_pages(map(node.fetch, span.pages), device.index, *sizes)
    block = Block(node, span, device, first + span.start % span.page_bytes)
    when_freed(block, _unmap_soon, device, first, *sizes)
    return block


def _unmap_soon(device: torch.device, address: int, page_bytes: int, num_pages: int) -> None:
    _unused.append((device, address, page_bytes, num_pages))
    if threading.current_thread() is threading.main_thread():
        unmap_unused()


def unmap_unused() -> None:
    """Return the memory of blocks that are gone. Like `cudaFree`, this waits for the device."""
    with suppress(RuntimeError, OSError):  # the context is lost, so the process is going to end
        while _unused and not torch.cuda.is_current_stream_capturing():
            device, *mapping = _unused.pop()
            torch.cuda.synchronize(device)
            cuda_driver.unmap(*mapping)
