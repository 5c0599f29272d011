"""Leads the workers of one node through the generations.

`WorkerPool` decides nothing. It carries out effects, such as "enter this generation", and it turns
the messages and the ends of the workers into events. Its parts have the rest of the state:

    table.py       the processes, and the replies of the zygote
    starter.py     the start of a worker
    heartbeats.py  the progress of the ranks
    memory.py      the state that outlives a worker

Some effects take a while. For example, the stacks of the workers must be on the disk before the
next effect aborts the generation. Meanwhile, the pool lets the agent hold back all further effects.
"""

import asyncio
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from resilient.core import on_demand
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE, FaultKind, Member, Worker
from resilient.errors import ConfigError
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.hang_detector import SHORTEST_PAUSE_S
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.exit_codes import exit_code
from resilient_run.core.network.ports import allow_many_files
from resilient_run.core.workers import environment, probe
from resilient_run.core.workers.heartbeats import HeartbeatMonitor
from resilient_run.core.workers.hooks import LastReport, PoolHooks
from resilient_run.core.workers.logs import Logs
from resilient_run.core.workers.memory import Connect, MemoryKeeper
from resilient_run.core.workers.process import WorkerProcess, ZygoteChannel
from resilient_run.core.workers.starter import WorkerStarter
from resilient_run.core.workers.table import ProcessTable, TableCallbacks, exit_event
from resilient_run.core.zygote import zygote as zg

if TYPE_CHECKING:
    from resilient_run.core.zygote import affinity
else:
    affinity = on_demand.module("resilient_run.core.zygote.affinity")

_FAILED_ABORTS = (-signal.SIGSEGV, -signal.SIGABRT, DEVICE_LOST_EXIT_CODE)
"""The statuses of a process whose abort of NCCL has crashed, or has not ended."""


class PoolCallbacks(NamedTuple):
    """The functions of the agent that the pool calls.

    Attributes:
        feed: takes the events for `node.step`.
        polled: is called after each look at the workers.
        hold: takes whether further effects must wait. They go on with the next event.
        connect: see `Connect`.
        lost, fail, say: see `TableCallbacks`.
    """

    feed: Callable[[nm.NodeEvent], None]
    polled: Callable[[], None]
    hold: Callable[[bool], None]
    connect: Connect
    lost: Callable[[], None]
    fail: Callable[[Exception], None]
    say: Callable[[str], None]


class WorkerPool:
    """All workers of this node.

    Attributes:
        plan: the newest plan that the workers were told to enter, or were started with.
        managed: the script is a managed script. It is known when the first worker reaches the
            train function.
        num_entered: the number of generations that this node has entered, without the first one.
        network_variables: the environment variables for the network that the script has set.
        unfit_slots: the local ranks whose devices must not be trusted.
    """

    def __init__(
        self,
        options: AgentOptions,
        zygote: ZygoteChannel,
        logs: Logs,
        hooks: Sequence[PoolHooks],
        callbacks: PoolCallbacks,
    ) -> None:
        self._options, self._zygote, self._logs = options, zygote, logs
        self._hooks, self._callbacks = hooks, callbacks
        see, say = self._see, callbacks.say
        allow_many_files()
        of_table = TableCallbacks(
            on_message=self._on_message,
            on_exit=self._on_exit,
            on_import_error=self._on_import_error,
            has_rank=self._is_member,
            lost=callbacks.lost,
            fail=callbacks.fail,
            say=say,
        )
        self.processes = processes = ProcessTable(options, zygote, of_table)
        self.heartbeats = HeartbeatMonitor(options.limits, processes, see, say)
        self.memory = MemoryKeeper(
            options,
            zygote,
            processes,
            see=see,
            say=say,
            connect=callbacks.connect,
            trains=self.trains,
        )
        self.starter = WorkerStarter(
            options, zygote, processes, logs, hooks, memory_fd=self.memory.shared.fd, see=see
        )
        self.plan: NodePlan | None = None
        self.managed = self.is_closed = False
        self.num_entered = 0
        self.network_variables: Mapping[str, str] = {}
        self.unfit_slots: set[int] = set()
        self.device_description = ""  # see `wire.TrainsOn`
        self._errors: dict[Worker, tuple[str, str]] = {}  # types and lines, in this generation
        self._needed_bytes: dict[int, int] = {}  # by rank
        self._aborted_generation = -1
        self._next_poll: asyncio.TimerHandle | None = None

    def _see(self, event: ev.Event) -> None:
        self._callbacks.feed(nm.Seen(event))

    def _is_member(self, worker: Worker) -> bool:
        """Return whether the worker has a rank in the newest generation."""
        return self.plan is not None and self.plan.rank_of(worker) is not None

    def trains(self, plan: NodePlan) -> bool:
        """Return whether this node has a living rank in this generation, which is not aborted."""
        has_rank = any(member.worker in self.processes for member in plan.members)
        return has_rank and plan.generation > self._aborted_generation

    # ------------------------------------------------------------ life

    def open(self) -> asyncio.Future[None]:
        """Start to watch the zygote and the workers. The future is done when workers can be
        forked."""
        self._poll_after(SHORTEST_PAUSE_S)
        return self.processes.watch_zygote()

    def _poll_after(self, pause_s: float) -> None:
        if self._next_poll is not None:
            self._next_poll.cancel()
        self._next_poll = asyncio.get_running_loop().call_later(pause_s, self._poll)

    def _poll(self) -> None:
        """Do all periodic work of the agent, because each wake-up takes a core from the ranks."""
        if self.is_closed:
            return
        self.heartbeats.poll()
        for hook in self._hooks:
            hook.poll()
        self.memory.writer.poll()
        if self.managed:
            self.memory.budget.poll(self.processes.values())
        if self.plan is not None and not self.trains(self.plan):
            self.memory.report()
        pause_s = self.heartbeats.detector.pause_s(time.monotonic())
        self._poll_after(max(min(pause_s, self.memory.budget.pause_s), SHORTEST_PAUSE_S))
        self._callbacks.polled()

    async def close(self) -> bool:
        """Kill the workers, and stop watching them. Return whether they have ended in time. The
        writer process may still need the zygote."""
        self.starter.cancel_all()
        are_gone = await self.processes.wait_all_gone()
        self.is_closed = True
        self.starter.close()
        self.memory.close()
        return are_gone

    def ends(self, note: str) -> list[ev.WorkerExited]:
        """Return an exit event for each living worker.

        The agent uses these events when it gives up and does not wait for the real ones.
        """
        return [
            self._complete(process, exit_event(process, -signal.SIGKILL, note))
            for _, process in sorted(self.processes.items())
        ]

    def set_fit(self, local_rank: int, *, is_fit: bool) -> None:
        """Note whether the device of a slot can be trusted from now on."""
        if is_fit:
            self.unfit_slots.discard(local_rank)
        else:
            self.unfit_slots.add(local_rank)

    # ------------------------------------------------------------ effects

    def effects(self) -> dict[type[Any], Callable[[Any], None]]:
        """Return the functions for the effects that need only the pool, by their class."""
        return {
            ev.PauseGeneration: self._pause,
            ev.ReportWaits: lambda order: self.heartbeats.detector.note_return(order.generation),
            ev.DumpStacks: self._dump_stacks,
            ev.TerminateWorker: lambda order: self.processes.terminate(order.worker, order.signum),
            ev.KillWorker: self._kill,
            ev.Close: self.close_workers,
            ev.Stop: self._stop_workers,
            ev.GiveState: self._give_state,
            ev.KeepState: lambda order: self.processes.send(order.worker, order),
            nm.NotifyScript: self._notify,
            nm.EndSignalled: self._end_signalled,
        }

    def start_worker(self, order: ev.StartWorker, plan: NodePlan | None) -> None:
        if self.starter.start(order, plan) and plan is not None and not self.managed:
            self.watch_script(plan)

    def watch_script(self, plan: NodePlan) -> None:
        """Watch the members of a plan, which have not reached a train function."""
        self.plan = plan
        self.heartbeats.watch_unmanaged(plan)

    def _kill(self, order: ev.KillWorker) -> None:
        if order.after_s:
            at_once = replace(order, after_s=0.0)
            asyncio.get_running_loop().call_later(order.after_s, self._kill, at_once)
        elif not self.starter.cancel(order.worker):
            self.processes.kill(order.worker)

    def _end_signalled(self, order: nm.EndSignalled) -> None:
        if (process := self.processes.get(order.worker)) is not None and not process.must_end:
            process.is_terminated = True
            self.processes.kill(order.worker)

    def _give_state(self, order: ev.GiveState) -> None:
        self.memory.received_records.flush()
        self.processes.send(order.worker, order)

    def close_workers(self, order: ev.Close) -> None:
        """Let the workers return from the train function."""
        self.memory.free()
        for worker in order.workers:
            self.processes.send(worker, wire.ReturnFromMain())
        self.heartbeats.watch_rest_of_script()

    def _stop_workers(self, order: ev.Stop) -> None:
        code = exit_code(order.outcome, None, None)
        repeating = self._with_repeated_error(order.workers)
        for worker in order.workers:
            self.processes.send(worker, wire.EndScript(code, order.reason, worker in repeating))

    def _with_repeated_error(self, workers: tuple[Worker, ...]) -> set[Worker]:
        """Return the workers whose error an earlier one of them prints to the same stream."""
        first: dict[tuple[str, str], Worker] = {}
        shown = (w for w in self._errors if w in workers and self.processes.logs[w].is_shown)
        return {w for w in shown if first.setdefault(self._errors[w], w) != w}

    def _notify(self, order: nm.NotifyScript) -> None:
        """Tell ranks of a request to stop. A signal would also reach their data workers."""
        for worker in order.workers:
            self.processes.send(worker, wire.StopNotice(order.signum))

    # ------------------------------------------------------------ generations

    def enter(self, plan: NodePlan, in_new_processes: bool) -> None:
        """Tell this node's members of the plan to enter the generation."""
        for process in self.processes.values():
            self._note_needed_bytes(process)
        self.plan, self._errors = plan, {}
        self.memory.enter(plan)
        for member in plan.members:
            self._enter_member(plan, member, in_new_processes)
        for number, donor, _ in plan.hand_overs:
            if donor.node == self._options.node:
                order = wire.Donate(plan.generation, number, *plan.store, plan.resume_point)
                self.processes.send(donor, order)
        self.heartbeats.watch(plan)
        asyncio.get_running_loop().call_soon(self._finish_entering, plan)

    def _note_needed_bytes(self, process: WorkerProcess) -> None:
        """Note for the next worker of a rank how much memory this one has taken."""
        rank = None if self.plan is None else self.plan.rank_of(process.worker)
        if rank is not None and process.page.needed_bytes:
            self._needed_bytes[rank] = process.page.needed_bytes

    def _enter_member(self, plan: NodePlan, member: Member, in_new_process: bool) -> None:
        assert plan.own is not None
        process = self.processes.get(member.worker)
        has_trained = process is not None and process.page.needed_bytes > 0
        start = wire.Start(
            generation=plan.generation,
            rank=member.rank,
            local_rank=member.slot.local_rank,
            world_size=plan.world_size,
            store_host=plan.store[0],
            store_port=plan.store[1],
            resume_point=plan.resume_point,
            first_world_size=plan.first_world_size,
            seed=plan.seed,
            environment=environment.of_member(
                self._options, plan, plan.own, member, self.starter.restart_count
            ),
            mesh=plan.mesh,
            donors=tuple(number for number, _, rank in plan.hand_overs if rank == member.rank),
            in_new_process=in_new_process or member.worker in plan.renewed,
            has_next_node=plan.num_nodes > 1,
            node=plan.position,
            rack=plan.rack,
            needed_bytes=0 if has_trained else self._needed_bytes.get(member.rank, 0),
        )
        for hook in self._hooks:
            start = hook.add_to_start(start)
        if process is not None and process.slot != member.slot:
            # The spare may be stopped. After `Start`, the signal could undo a stop of the rank.
            process.kill(signal.SIGCONT)
            if (cores := self._options.launch.cores) and process.pid is not None:
                affinity.bind(process.pid, cores[member.slot.local_rank])
        self.processes.send(member.worker, start)

    def _finish_entering(self, plan: NodePlan) -> None:
        """Do the rest of `enter` that the workers do not have to wait for."""
        if plan.generation > 0:
            self.num_entered += 1
        for member in plan.members:
            process = self.processes.get(member.worker)
            if process is not None and process.slot != member.slot:
                process.slot, restart_count = member.slot, self.starter.restart_count
                self._logs.take_slot(restart_count, process.logs, member.slot.local_rank)

    def _pause(self, order: ev.PauseGeneration) -> None:
        members = self.plan.members if self.plan else []
        unfit = {member.worker for member in members if member.slot.local_rank in self.unfit_slots}
        for worker in order.workers:
            self.processes.send(worker, wire.Pause(order.generation, worker in unfit))

    def abort(self, generation: int, workers: Sequence[Worker], reason: str) -> None:
        """Tell these workers to leave this generation and all older ones."""
        abort = wire.Abort(generation, reason)
        self._aborted_generation = generation
        for worker in workers:
            self.processes.send(worker, abort)
        self.heartbeats.stop()
        self._poll_after(SHORTEST_PAUSE_S)
        processes = [self.processes[worker] for worker in workers if worker in self.processes]
        if self.plan is None or self.plan.generation <= generation:  # a post names no generation
            for process in processes:
                process.page.post_abort()
        stopped = probe.stopped_inside(generation, processes)
        if stopped is not None:
            self._see(stopped)
        for process in processes:
            if process.ready and process.page.read().activity == Activity.STARTING:
                self._callbacks.feed(nm.Restarting(process.worker, generation))
        self.starter.hurry()

    def _dump_stacks(self, order: ev.DumpStacks) -> None:
        """Read the stacks of these workers. Further effects wait until this is done."""
        workers = [self.processes[worker] for worker in order.workers if worker in self.processes]
        if workers and self.plan is not None:
            self._callbacks.hold(True)
            asyncio.get_running_loop().create_task(self._read_stacks(workers, self.plan))

    async def _read_stacks(self, workers: list[WorkerProcess], plan: NodePlan) -> None:
        # The abort waits for the stacks, but the interrupt timeout is already running. So the
        # flight recorders get only a tenth of this timeout.
        timeout_s = self._options.config.interrupt_timeout_s / 10
        found = await self.heartbeats.read_stacks(workers, plan, timeout_s)
        self._callbacks.hold(False)
        self._see(found)

    # ------------------------------------------------------------ what the table reports

    def _on_import_error(self, error: str) -> None:
        if self.managed:
            self._callbacks.say(error)  # this zygote ends, and the agent starts the next one
        else:
            self._callbacks.fail(ConfigError(error))

    def _complete[Report: LastReport](self, process: WorkerProcess, report: Report) -> Report:
        for hook in self._hooks:
            report = hook.add_to_report(process, report)
        return report

    def _on_exit(self, process: WorkerProcess, event: ev.WorkerExited) -> None:
        in_abort = event.status in _FAILED_ABORTS and self._is_aborting(process)
        event = self._complete(process, replace(event, in_abort=in_abort))
        for hook in self._hooks:
            hook.on_exit(process, event.status)
        self.memory.report()
        self._note_needed_bytes(process)
        process.page.close()
        (process.listener or self._see)(event)

    def _is_aborting(self, process: WorkerProcess) -> bool:
        """Return whether a worker is between the abort of its generation and the next one."""
        reading = process.page.read()
        if reading.generation < 0 or reading.activity == Activity.STARTING:
            return False
        has_left = reading.activity == Activity.WAITING
        return has_left or reading.generation <= self._aborted_generation

    def _on_message(self, process: WorkerProcess, message: wire.FromWorker) -> None:
        if process.listener is not None:
            process.listener(message)
            return
        self._handle(process, message)
        for hook in self._hooks:
            hook.on_message(process, message)

    def _handle(self, process: WorkerProcess, message: wire.FromWorker) -> None:
        """Note what the message means for this node. If it is an event, pass it on."""
        table = self.processes
        match message:
            case ev.WorkerReady():
                self._on_ready(process, message)
            case ev.WorkerJoined(has_device=True):
                self._see(message)
                table.footprint = table.footprint.with_device(True)
            case (
                ev.WorkerJoined()
                | ev.WorkerRestored()
                | ev.SizeFixed()
                | ev.ReturnedEarly()
                | ev.ScriptStepped()
                | ev.StateKept()
            ):
                self._see(message)
            case ev.WorkerStepped():
                self._see(message)
                table.footprint = table.footprint.with_state(message.state_bytes)
            case ev.WorkerInterrupted() | ev.WorkerFailed() | ev.WorkerFinished():
                self._on_left(process, message)
            # If all workers of an unmodified script are restarted, one of them may just have
            # reached a train function. It then reports the signal of this agent.
            case ev.DrainRequested() if not process.must_end:
                # A worker cannot force the end.
                self._see(ev.DrainRequested(message.signum))
            case wire.GotSigterm() if not process.must_end:
                self._callbacks.feed(nm.WorkerSignalled(process.worker))
            case wire.HandlesStop():
                self._callbacks.feed(nm.ScriptHandles(message.signums))
            case wire.TrainsOn():
                self.device_description = message.description
            case wire.CollectiveFound():
                process.collective = message.name
            case wire.NetworkVariables():
                self.network_variables = message.values
            case wire.Imported():
                self.starter.note_imports(message, self._ready_spares())
            case wire.ConnectToNextNode():
                self.memory.connect_rank(process, message.generation, self.plan)

    def _ready_spares(self) -> list[WorkerProcess]:
        ready = (process for process in self.processes.values() if process.ready)
        return [process for process in ready if not self._is_member(process.worker)]

    def _on_ready(self, process: WorkerProcess, ready: ev.WorkerReady) -> None:
        process.ready = True
        if not self.managed:
            self.managed = self.starter.has_begun = True
            self.memory.budget.expect_spares(process)
            self._zygote.send(zg.AlwaysKillGroup())
            if ready.parallel is not None and self._options.rendezvous.has_peers:
                self.memory.writer.start()  # it sends the shards to the next node
        self._see(ready)
        if not self._is_member(process.worker):
            self.starter.warm_up(process)

    def _on_left(
        self,
        process: WorkerProcess,
        left: ev.WorkerInterrupted | ev.WorkerFailed | ev.WorkerFinished,
    ) -> None:
        if isinstance(left, ev.WorkerFailed) and left.kind is FaultKind.RAISED:
            self._errors[left.worker] = left.error.type_name, left.error.frame
        if isinstance(left, ev.WorkerFinished):  # a short job may end before the next poll
            self.memory.budget.poll(self.processes.values())
        self.memory.report()
        self._see(self._complete(process, left))
