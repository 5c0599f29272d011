"""Keeps the record of the fills from call to call, and passes it to new processes."""

import torch.distributed as dist

from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process.extension import WorkerExtension
from resilient.core.process.process import connect
from resilient.core.protocol import wire
from resilient.ext.deferred_init import fills
from resilient.ext.deferred_init.call import DeferredInitialization
from resilient.ext.deferred_init.torch_private import FILLS


class FillRecord(WorkerExtension):
    """The record of the fills in this process.

    Attributes:
        record: what the last complete set-up has drawn to initialize its tensors.
    """

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.record: fills.Record = {}
        self._is_new = False  # this process has never been in a generation

    def open(self) -> None:
        process = connect()
        assert process is not None
        if process.watcher is not None and process.device is None:
            fills.try_out()

    def prepare(self, start: wire.Start) -> None:
        self._is_new = self.context.device is None and not dist.is_initialized()

    def before_groups(self, store: dist.Store) -> None:
        fills.offer_record(store, self.record)

    def after_groups(self, store: dist.Store, start: wire.Start) -> None:
        if start.resume_point.step and self._is_new:
            self.record = fills.fetch_record(store)

    def begin_call(self, call: TrainCall) -> None:
        if FILLS.is_usable():
            call.extensions[DeferredInitialization].fills.begin()
