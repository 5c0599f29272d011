"""Chooses the device of a rank, and keeps track of the memory that a process on it needs."""

from typing import TYPE_CHECKING

import torch

from resilient.core import on_demand
from resilient.core.devices import groups, heap, nccl
from resilient.core.devices.device import needed_bytes, wait_for_memory
from resilient.core.devices.streams import side_streams
from resilient.core.host_memory import private_bytes
from resilient.core.loop.context import ProcessContext
from resilient.core.process.process import Process
from resilient.core.process.script import preamble, unseeded
from resilient.core.protocol import wire
from resilient.core.state.training.live import FIRST_STEPS
from resilient.core.torch_private import gloo

if TYPE_CHECKING:
    from resilient.core.devices import nccl_hooks
else:
    nccl_hooks = on_demand.module("resilient.core.devices.nccl_hooks")


class RankDevice:
    """The device of this process, and its generators, for the length of one training.

    Attributes:
        unseeded: the generators that the preamble has not seeded.
    """

    def __init__(self, process: Process, context: ProcessContext) -> None:
        self._process, self._client, self._context = process, process.client, context
        self._keeps_heap = False
        self.unseeded = unseeded.find()

    def take(self, start: wire.Start) -> torch.device:
        """Choose the device, which this process then keeps, and prepare its kind of collectives."""
        if self._context.device is not None:
            return self._context.device
        preamble.check_nccl(nccl.READ_ONCE)
        is_first = self._process.device is None
        if is_first:
            self._wait_for_gpu(start)
        is_aborting = self._client.is_aborting
        device = self._process.device = self._context.device = groups.pick_device(start.local_rank)
        gloo.leave_lost_operations(is_aborting, in_all_waits=device.type == "cpu")
        if device.type == "cpu":
            needed = start.needed_bytes
            self._keeps_heap = heap.has_room(needed or None)
            if self._keeps_heap:
                heap.keep_freed_memory(needed)
        if device.type == "cuda" and is_first:
            nccl.set_up()
            nccl_hooks.take_over_groups(device, is_aborting)
            side_streams.watch(device)
        self.unseeded = unseeded.with_device(self.unseeded)
        return device

    def _wait_for_gpu(self, start: wire.Start) -> None:
        """Wait for the GPU of the last process of this rank, or of this worker."""

        def progress() -> None:
            self._context.check(start.generation)
            self._client.page.progress()

        num_bytes = max(start.needed_bytes, self._client.page.needed_bytes)
        if torch.cuda.is_available() and not groups.shares_device():
            wait_for_memory(lambda: groups.pick_device(start.local_rank), num_bytes, progress)

    def rewind_generators(self) -> None:
        """Give the generators the states of the first call, because the set-up may draw from them.
        That of the device exists only after the device was chosen."""
        context = self._context
        if context.first_random_state is None:
            context.first_random_state = context.random_state.read()
        else:
            context.random_state.write(context.first_random_state)

    def note_needed_memory(self, device: torch.device) -> None:
        """Note for a successor how much memory it will take."""
        state, page = self._context.protected, self._client.page
        if state.live.num_steps > FIRST_STEPS:
            return
        if device.type == "cpu":
            page.set_needed_bytes(private_bytes())
            if not self._keeps_heap and state.live.num_steps == FIRST_STEPS and heap.has_room(0):
                self._keeps_heap = True
                heap.keep_freed_memory()
        elif device.type == "cuda":
            num_bytes = needed_bytes(device, nccl.num_in_use() * nccl.COMMUNICATOR_BYTES)
            page.set_needed_bytes(num_bytes)
