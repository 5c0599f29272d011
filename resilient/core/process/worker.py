"""The training thread of a process that has an agent. It carries out the agent's orders.

A worker process lives longer than a generation, and keeps its imports, its data and its state. Only
the call of the train function and the process groups end with the generation. `WorkerLoop._enter`
runs one generation.
"""

import functools
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, NoReturn

import torch

from resilient.core import imports, on_demand
from resilient.core.devices import groups, timeouts
from resilient.core.devices.device import harm_of
from resilient.core.process import exits, failure, idle_rank_transfer, new_process
from resilient.core.process.caller import Admission, Caller
from resilient.core.process.extension import WorkerExtension
from resilient.core.process.generation import RankGeneration, connect_to_store, leave_groups
from resilient.core.process.process import Process
from resilient.core.process.rank_device import RankDevice
from resilient.core.process.script import warm_start
from resilient.core.process.training import TrainingSpec, new_context
from resilient.core.process.watcher import Watcher
from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import Harm
from resilient.core.stderr import say, say_directly
from resilient.core.torch_private import gloo, late_sigterm
from resilient.errors import ConfigError, DeviceFault, Interrupted, ResilientError

if TYPE_CHECKING:
    from resilient.core.process import disk_orders
else:
    disk_orders = on_demand.module("resilient.core.process.disk_orders")


class WorkerLoop:
    """One training in a process that has an agent.

    Args:
        admission: takes the place of the `Caller`'s, in a process that cannot call the function.

    Attributes:
        generation: the newest one that this worker has entered.
        rank: the rank in that generation, or -1.
    """

    def __init__(
        self, process: Process, training: TrainingSpec, admission: Admission | None = None
    ) -> None:
        self.process, self._client, self.training = process, process.client, training
        self.caller = Caller(process, training)
        self._admission = admission or self.caller
        self.generation: RankGeneration | None = None
        self.rank = -1
        # The error that the train function has raised in the newest generation, unless an abort or
        # a failed collective has caused it.
        self._error: BaseException | None = None
        self.create_state()

    def create_state(self) -> None:
        """Begin with an empty training state, and with new extensions."""
        self.context = new_context(self.training, self._client)
        self.extensions = self.context.extensions.all(WorkerExtension)
        has_disk = self.context.protected.disk is not None
        self._disk = disk_orders.DiskOrders(self.context) if has_disk else None
        self.device = RankDevice(self.process, self.context)

    # ------------------------------------------------------------ the orders

    def run(self) -> None:
        """Carry out the orders of the agent until the job ends.

        Raises:
            SystemExit: the job has failed, or it was drained.
            BaseException: the error of the train function that has ended the job.
        """
        global _running
        client, process, taken_over = self._client, self.process, None
        is_ready, process.is_ready, _running = process.is_ready, False, self
        try:
            if process.watcher is None:  # this is the first training of the process
                taken_over = new_process.continue_order(client.handover.continuation, self.context)
                gloo.keep_back_ends(False)  # `groups.leave` destroys them in another thread
                gloo.freeze_gc_in_forked_children()
                late_sigterm.delay_in_data_workers()
                process.watcher = Watcher(client.page)
            timeouts.note_default_group()
            self.open(reports=taken_over is None and not is_ready)
            if taken_over is not None:
                self._enter(taken_over)
            order = self.serve()
            try:
                groups.leave()
            except DeviceFault as error:
                say_directly(str(error))  # the job is over, so this process need not be replaced
            self.close(has_finished=isinstance(order, wire.ReturnFromMain))
            if isinstance(order, wire.EndScript):
                self._stop(order)
        finally:
            client.restore_signals()
        _running = None

    def open(self, *, reports: bool) -> None:
        """Begin to take orders. reports: tell the agent that this worker is ready."""
        client = self._client
        new_process.restore_handlers()
        client.open()
        client.page.act(Activity.WAITING)
        for extension in self.extensions:
            extension.open()
        if self._disk is not None:
            self._disk.open()
        if variables := imports.variables_of_script(wire.NETWORK_PREFIXES):
            client.send(wire.NetworkVariables(variables))
        if variables := imports.variables_of_script(wire.CACHE_VARIABLES):
            client.send(wire.CacheVariables(variables))
        if reports:
            report = ev.WorkerReady(
                wire.SELF,
                durable_step=None if self._disk is None else self._disk.durable_step(),
                parallel=self.context.parallel,
                timeout_s=timeouts.longest_s(),
            )
            for extension in self.extensions:
                report = extension.describe_worker(report)
            client.send(report)

    def serve(self) -> wire.ReturnFromMain | wire.EndScript:
        """Carry out orders, and return the one that ends the job."""
        while True:
            order = self._next_order()
            if isinstance(order, wire.Start):
                self._enter(order)
            elif isinstance(order, wire.Import):
                warm_start.import_ahead(order.modules)
                imports.import_all(_safe_to_import(order.modules), stop=self._client.has_order)
                for extension in self.extensions:
                    extension.carry_out(order)
            else:
                self._client.page.act(Activity.STARTING)  # the rest of the script may take any time
                return order

    def wait_for_start(self) -> wire.Start:
        """Carry out orders up to the next `Start`. End this process if the job ends before."""
        while True:
            order = self._next_order()
            if isinstance(order, wire.Start):
                return order
            # Modules are not imported ahead, because the preamble may still set their options.
            if not isinstance(order, wire.Import):
                exits.end_at_once(order.exit_code if isinstance(order, wire.EndScript) else 0)

    def _next_order(self) -> wire.Start | wire.Import | wire.ReturnFromMain | wire.EndScript:
        """Carry out the orders that need nothing of the script, and return the next other one."""
        while True:
            order = self._client.next_order()
            if isinstance(order, wire.Start | wire.Import | wire.ReturnFromMain | wire.EndScript):
                return order
            if isinstance(order, wire.Donate):
                self._donate(order)
            elif isinstance(order, ev.GiveState | ev.KeepState):
                self._pass_on(order)
            else:
                for extension in self.extensions:
                    extension.carry_out(order)
                if self._disk is not None:
                    self._disk.carry_out(order)

    def _enter(self, start: wire.Start) -> None:
        """Run one generation, and answer its order with exactly one report."""
        context = self.context
        self._take_rank(start.rank)
        self._error = None  # its traceback may keep the objects of the last call
        self._admission.renew_if_needed(context, start)
        leave_groups()  # they still exist if the last call has returned
        # The script may go on to another job within its call, which replaces this attribute.
        self.generation = RankGeneration(self.process, context, start)
        self.generation.enter()
        try:
            self._admission.check(start)
            init_process_group = self.training.init_process_group
            call = self.generation.join(self.device, init_process_group=init_process_group)
            call.seed_generators(self.device.unseeded, start.seed)
            for extension in self.extensions:
                extension.begin_call(call)
            self.caller.call(call, self.extensions)
            self.generation.finish()
        except BaseException as error:
            if self.process.has_left:
                raise
            if self.generation.leave_after(error, self.caller):
                self._error = error
        else:
            self.caller.has_entered = True
            self.generation.leave()
        finally:
            self.generation.call = None  # the call must not keep its objects alive
        for extension in self.extensions:
            extension.reached("waiting")

    def _take_rank(self, rank: int) -> None:
        if self.context.parallel is not None and self.rank not in (-1, rank):
            torch.compiler.reset()  # code for the old rank would be used if its mesh returned
        self.rank = rank

    def _donate(self, order: wire.Donate) -> None:
        """Send this worker's part of the state to a rank.

        The worker keeps its part, so it reports nothing to the agent, even if the transfer fails.
        But its device may be broken. If the part is lost, the process ends, or else the leader
        would count on this part again.
        """
        client = self._client
        client.enter(order.generation, (order.store_host, order.store_port), 2)
        client.page.act(Activity.RESTORING)
        check = functools.partial(self.context.check, order.generation)
        try:
            check()
            if self.context.protected.sources.finds_damage():
                exits.give_up_rank("the state has changed since the end of its step")
            store = connect_to_store(client, order, check)
            idle_rank_transfer.give(store, order.donor, order.resume_point, self.context.protected)
        except (RuntimeError, Interrupted, ResilientError) as error:
            if harm_of(error, self.context.device) in (Harm.CONTEXT, Harm.HARDWARE):
                exits.give_up_rank(f"the state cannot be read from the device ({error})")
            if not client.is_aborted(order.generation):
                say(f"this idle process could not send its part of the state to a rank: {error}")
        finally:
            client.leave()
            client.page.act(Activity.WAITING)

    def _pass_on(self, order: ev.GiveState | ev.KeepState) -> None:
        """Give or receive the state of a node that leaves. After a failure, the job has the same
        copies as before."""
        client, state = self._client, self.context.protected
        try:
            if isinstance(order, ev.GiveState):
                idle_rank_transfer.hand_over_state(order, state, client.has_order)
            else:
                idle_rank_transfer.keep_state(order, state, client.has_order)
        except (RuntimeError, Interrupted, ResilientError) as error:
            if not client.has_order():
                say(f"the state of a node that leaves was not handed over: {error}")
        if isinstance(order, ev.KeepState):
            copies, _ = state.sources.describe()
            client.send(ev.StateKept(wire.SELF, order.hand_over.generation, copies))

    # ------------------------------------------------------------ the end of the job

    def close(self, *, has_finished: bool) -> None:
        """Release the data of the training, and its state if it has finished."""
        self.context.streams.close()
        if has_finished:
            with suppress(RuntimeError):  # a lost device does not undo the success
                self.context.protected.free()
            # The context and its extensions refer to each other, so only a collection frees them.
            self.context.builds.drop()
            self.context.script = None
        if has_finished and self.rank == 0 and self._disk is not None:
            self._disk.finish()
        for extension in reversed(self.extensions):
            extension.close(self.rank, has_finished=has_finished)
        self.process.has_finished = True

    def _stop(self, order: wire.EndScript) -> NoReturn:
        """End the script with the error of the train function, or else with an exit code."""
        error = self._error
        # resilient-run prints the messages of these errors.
        is_known = isinstance(error, ConfigError) or failure.is_of_checkpoint(error)
        if error is not None and not is_known:
            if order.is_error_shown:
                failure.hide_traceback(error)
            raise error
        sys.exit(order.exit_code)


_running: WorkerLoop | None = None


def running() -> WorkerLoop | None:
    """Return the worker of the training in progress. After an exception, that training stays so."""
    return _running


def _safe_to_import(modules: Iterable[str]) -> Iterable[str]:
    """Return the modules that a waiting worker may import. The imports of a program may read the
    rank, which a spare lacks."""
    if not startup.read_settings().adapts:
        return modules
    return [
        name for name in modules if name.partition(".")[0] in ("torch", *imports.IMPORTED_AHEAD)
    ]
