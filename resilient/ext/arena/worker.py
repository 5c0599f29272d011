"""Binds the arena to the device of a worker, and shares the record of deferred initialization."""

import torch
import torch.distributed as dist

from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process.extension import WorkerExtension
from resilient.core.process.process import connect
from resilient.core.protocol import wire
from resilient.core.protocol.page import Page
from resilient.ext.arena import fills
from resilient.ext.arena.call import DeferredInitialization
from resilient.ext.arena.state import Sealing, arena_of
from resilient.ext.arena.torch_private import FILLS


class ArenaWorker(WorkerExtension):
    """The arena of this process.

    Attributes:
        fill_record: what the last complete set-up has drawn to initialize its tensors.
    """

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.fill_record: fills.Record = {}
        self._is_new = False  # this process has never been in a generation

    def open(self) -> None:
        process, arena = connect(), arena_of(self.context.protected)
        assert process is not None
        if process.watcher is not None and process.device is None:
            fills.try_out()
        if arena is not None:  # objects of the script may lie in it after the training
            process.leftovers.callback(arena.close)

    def prepare(self, start: wire.Start, predecessor: Page | None) -> None:
        self._is_new = self.context.device is None and not dist.is_initialized()

    def take_device(self, device: torch.device, local_rank: int) -> None:
        if (sealing := self.context.protected.extensions.get(Sealing)) is not None:
            sealing.serve(device, local_rank)

    def before_groups(self, store: dist.Store) -> None:
        fills.offer_record(store, self.fill_record)

    def after_groups(self, store: dist.Store, start: wire.Start) -> None:
        if start.resume_point.step and self._is_new:
            self.fill_record = fills.fetch_record(store)

    def begin_call(self, call: TrainCall) -> None:
        if FILLS.is_usable():
            call.extensions[DeferredInitialization].fills.begin()

    def distrust_device(self) -> None:
        if (arena := arena_of(self.context.protected)) is not None:
            arena.distrust()
