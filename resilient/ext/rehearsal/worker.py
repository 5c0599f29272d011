"""Starts a rehearsal in a waiting worker, and drops what does not fit the rank that it gets."""

import functools

import torch.distributed as dist

from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process import worker
from resilient.core.process.agent_client import Order
from resilient.core.process.extension import WorkerExtension
from resilient.core.process.training import new_state
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.ext.rehearsal.messages import Rehearsal, RehearsalOrder
from resilient.ext.rehearsal.rehearsal import Rehearsed, rehearse
from resilient.ext.rehearsal.torch_private import REHEARSAL
from resilient.notices import warn


class RehearsalWorker(WorkerExtension):
    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self._rehearsed: Rehearsed | None = None  # until this process joins a generation

    def carry_out(self, order: Order) -> None:
        if (
            isinstance(order, wire.Import)
            and (rehearsal := RehearsalOrder.of(order).rehearsal) is not None
        ):
            self._rehearse(rehearsal)

    def switch_to(self, start: wire.Start) -> bool:
        return self._rehearsed is None or not self._rehearsed.has_other_device(start)

    def after_groups(self, store: dist.Store, start: wire.Start) -> None:
        if self._rehearsed is not None:
            self._rehearsed.forget_other_stage(start)
            self._rehearsed = None

    def _rehearse(self, order: Rehearsal) -> None:
        """Rehearse, unless this process has had a rank, or has something else to do."""
        context, running = self.context, worker.running()
        assert running is not None
        if not running.training.init_process_group:
            warn("no rehearsal", "--rehearse has no effect with init_process_group=False")
        elif running.rank < 0 and not context.client.has_order() and REHEARSAL.is_usable():
            running.caller.has_entered = True
            context.page.act(Activity.REHEARSING)

            def function(call: TrainCall) -> None:
                running.caller.call(call, running.extensions)

            state = functools.partial(new_state, training=running.training)
            self._rehearsed = rehearse(function, order, context.client.has_order, state, context)
            context.page.act(Activity.WAITING)
