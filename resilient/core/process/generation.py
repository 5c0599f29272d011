"""The part of one rank in one generation: it joins the other ranks, and leaves them again.

After a fault, a rank first reports to its agent. While the leader decides, the rank destroys the
old process groups. This keeps the recovery short.
"""

import functools
import os
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from resilient.core import on_demand
from resilient.core.devices import groups, nccl
from resilient.core.devices.device import free_memory, harm_of
from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import AfterRead
from resilient.core.process import exits, failure, idle_rank_transfer
from resilient.core.process.agent_client import AgentClient
from resilient.core.process.caller import Caller
from resilient.core.process.extension import Failure, Origin, WorkerExtension
from resilient.core.process.process import Process
from resilient.core.process.rank_device import RankDevice
from resilient.core.process.reports import Reporter, is_in_collective
from resilient.core.process.script import preamble
from resilient.core.process_title import set_process_title, title_of_rank
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import Harm, ResumeKind
from resilient.core.torch_private import lazy_gloo
from resilient.errors import ConfigError, DeviceFault, Interrupted

if TYPE_CHECKING:
    from resilient.core.process import disk_orders
    from resilient.core.protocol import record_transfer
else:
    disk_orders = on_demand.module("resilient.core.process.disk_orders")
    record_transfer = on_demand.module("resilient.core.protocol.record_transfer")


class RankGeneration:
    """The steps with which a worker carries out one order to enter a generation."""

    def __init__(self, process: Process, context: ProcessContext, start: wire.Start) -> None:
        self._process, self._client, self._context = process, process.client, context
        self._extensions = context.extensions.all(WorkerExtension)
        self._reporter = Reporter(context, start.generation)
        self.start = start
        self.call: TrainCall | None = None
        self._is_joining = False

    def enter(self) -> None:
        """Let an abort of this generation reach the worker."""
        client, context, start = self._client, self._context, self.start
        client.release()  # there is an order, so every rank has left its generation or is dead
        client.enter(start.generation, (start.store_host, start.store_port), start.world_size)
        client.page.enter(start.generation)
        context.protected.context.node, context.protected.context.rack = start.node, start.rack
        if start.has_next_node:
            connect = functools.partial(client.connect_to_next_node, start.generation)
            context.protected.records.sender = record_transfer.RecordSender(connect)
        for extension in self._extensions:
            extension.enter(start)

    def join(self, rank_device: RankDevice, *, init_process_group: bool) -> TrainCall:
        """Take the rank, create the process groups, and return the call of this generation."""
        client, context, start = self._client, self._context, self.start
        self._is_joining = True
        client.page.act(Activity.JOINING)
        self._take_rank()
        device = rank_device.take(start)
        rank_device.rewind_generators()
        assert self._process.watcher is not None
        self._process.watcher.enter(device)
        for extension in self._extensions:
            extension.reached("joining")
        self._connect(device, init_process_group=init_process_group)
        client.send(ev.WorkerJoined(wire.SELF, start.generation, device.type != "cpu"))
        generation_context = GenerationContext(
            start.generation,
            start.rank,
            start.local_rank,
            start.world_size,
            start.resume_point,
            context.axes_of(start.mesh),
        )
        self.call = call = TrainCall(context, generation_context, device)
        self._is_joining = False
        call.extensions.add(AfterRead(functools.partial(rank_device.note_needed_memory, device)))
        return call

    def _take_rank(self) -> None:
        context, start = self._context, self.start
        os.environ.update(start.environment)
        set_process_title(title_of_rank(start.rank))
        context.first_world_size = start.first_world_size or start.world_size
        if start.resume_point.kind is ResumeKind.INITIAL:  # the old modules must not stay
            context.builds.drop()
            context.step = 0
            context.page.set_step(0)
        for extension in self._extensions:
            extension.prepare(start)
        if context.protected.disk is not None:
            disk_orders.DiskOrders(context).prepare(start)
        if context.parallel is not None and start.mesh is None:
            raise ConfigError("parallel= needs a resilient-run of the same release")

    def _connect(self, device: torch.device, *, init_process_group: bool) -> None:
        context, start = self._context, self.start
        check = functools.partial(context.check, start.generation)
        check()
        store = connect_to_store(self._client, start, check)
        for donor in start.donors:
            idle_rank_transfer.take(store, donor, context.protected, check)
        # What a rank offers before the default group exists is there for all ranks afterwards.
        for extension in self._extensions:
            extension.before_groups(store)
        context.first_call.offer_seed(store)
        lazy_gloo.prepare(start.world_size)
        if init_process_group and not dist.is_initialized():
            groups.join(store, start.rank, start.world_size, device, preamble.pg_options)
            check()
        context.first_call.fetch_seed(store)
        for extension in self._extensions:
            extension.after_groups(store, start)
        context.page.act(Activity.BUILDING)

    # ------------------------------------------------------------ after the function has returned

    def finish(self) -> None:
        """End the call together with the other ranks. A fault may still interrupt this."""
        assert self.call is not None
        with ExitStack() as stack:
            for extension in self._extensions:
                stack.enter_context(extension.finishing(self.call))
            self.call.finish()

    def leave(self) -> None:
        """Report that the call has finished."""
        assert self.call is not None
        # Keep the process groups. Another rank may still be in its last collective, and receive
        # data from this process.
        self._client.leave()
        self.call.close()
        self._reporter.report_return()

    # ------------------------------------------------------------ after an error

    def leave_after(self, error: BaseException, caller: Caller) -> bool:
        """Report the error that has ended the generation, and clean up.

        Returns:
            Whether the error is the script's own, and no result of an abort or of a collective.
        """
        call = self.call
        origins = (extension.origin_of(error) for extension in self._extensions)
        origin = max(origins, default=Origin.PROCESS)
        self._abort_collectives(error, origin)
        # The error of another program may be about its own GPU, so only our device is asked then.
        harm = harm_of(
            Exception() if origin is Origin.OTHER_PROGRAM else error, self._context.device
        )
        is_early = call is None or not call.steps.is_protected
        is_aborted = self._client.is_aborted(self.start.generation)
        is_of_set_up = is_early and not is_aborted and origin is Origin.PROCESS
        # Until the end of its first step, a survivor needs more memory than a new process.
        is_too_full = harm is Harm.MEMORY and (call is None or not call.steps.has_stepped)
        may_retry = (is_of_set_up or is_too_full) and caller.has_entered and caller.can_start_again
        caller.has_entered |= call is not None and not is_of_set_up
        failed = Failure(error, call, harm, origin, self._is_joining)
        is_own = self._reporter.report_failure(failed, may_retry=may_retry)
        self._clean_up(failed, caller, keeps_traceback=is_own)
        return is_own

    def _abort_collectives(self, error: BaseException, origin: Origin) -> None:
        """Free the device after an error, because it may wait for a rank that is dead."""
        call = self.call
        if call is not None and call.steps.votes.verdict is not None:
            is_own = not is_in_collective(error, call, origin)
            if is_own and not isinstance(error, Interrupted):
                call.steps.votes.wait_before_abort()
        nccl.aborts.begin()

    def _clean_up(self, failed: Failure, caller: Caller, *, keeps_traceback: bool) -> None:
        """Destroy everything that belongs to the generation, and free its memory."""
        # This thread must not block below, even if there was no abort.
        self._client.abort_connections()
        failure.clear(failed.error)
        if self.call is not None:
            self.call.close(is_interrupted=True)
        if not keeps_traceback:
            failed.error.__traceback__ = None
        leave_groups()
        if caller.initial_globals is not None:
            caller.initial_globals.thaw()
        device, is_cut = self._context.device, self._context.protected.placement.is_cut
        free_memory(device, all_of_it=failed.harm is Harm.MEMORY, has_cycles=is_cut)
        self._client.leave()


def leave_groups() -> None:
    """Destroy the process groups. End this process if that is not possible."""
    try:
        groups.leave()
    except DeviceFault as error:
        exits.give_up_rank(str(error))


def connect_to_store(
    client: AgentClient, order: wire.Start | wire.Donate, check: Callable[[], None]
) -> dist.Store:
    """Return the store of the generation. `check` raises an exception after an abort."""
    client.is_connecting = True
    try:
        store: dist.Store = groups.connect(order.store_host, order.store_port, check)
    finally:
        client.is_connecting = False
    check()
    return store
