"""Blocks on a GPU. Each is an allocation of the driver, whose file descriptor the agent holds."""

from __future__ import annotations

import os
import threading
from contextlib import suppress

import torch

from resilient import cuda_driver
from resilient.protocol.arenas import NodeArenas
from resilient.state.blocks.storages import Block, when_freed

_unused: list[tuple[torch.device, int, int]] = []
"""The device, the address and the size of each mapping that no tensor uses any more."""


class GpuBlock(Block):
    """A block that a GPU can access. An existing block may lie on another GPU of the node.

    Args:
        is_new: allocate an own block, with any values.

    Raises:
        OSError: the driver refuses, or the agent does not have the block.
    """

    def __init__(
        self, node: NodeArenas, start: int, num_bytes: int, device: torch.device, *, is_new: bool
    ) -> None:
        torch.cuda.synchronize(device)  # this starts the driver in a process without a rank
        super().__init__(node, start, num_bytes, cuda_driver.page_bytes(device.index))
        self.device, size = device, self.end - start
        if is_new:
            torch.cuda.empty_cache()  # torch has kept the memory from which storages have moved
        fd = cuda_driver.allocate(device.index, size) if is_new else node.fetch(start)
        try:
            self.address = cuda_driver.map_memory(fd, device.index, size)
            when_freed(self, _unmap_soon, device, self.address, size)
            if is_new:
                self.own()
                node.keep(start, fd)
        finally:
            os.close(fd)


def _unmap_soon(device: torch.device, address: int, size: int) -> None:
    _unused.append((device, address, size))
    if threading.current_thread() is threading.main_thread():
        unmap_unused()


def unmap_unused() -> None:
    """Return the memory of blocks that are gone. Like `cudaFree`, this waits for the device."""
    with suppress(RuntimeError, OSError):  # the context is lost, so the process is going to end
        while _unused and not torch.cuda.is_current_stream_capturing():
            device, address, size = _unused.pop()
            torch.cuda.synchronize(device)
            cuda_driver.unmap(address, size)
