"""Starts, watches and stops the workers of one node.

`WorkerPool` decides nothing. It carries out effects, such as "start this worker". It turns what it
observes into events, and gives them to the callback `feed`. It observes the messages of the
workers, the end of their processes, and progress pages that do not change any more.

Some effects take a while. For example, the stacks of the workers must be on the disk before the
next effect aborts the generation. During such an effect, `is_holding` is True, and the agent keeps
all further effects until `resume` is called.

A recovery never waits for a timer or for polling: the zygote reports the end of a process, and
messages arrive through sockets. Only the progress pages are polled, because a worker that hangs
sends nothing.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from resilient.errors import ConfigError
from resilient.ext.arena.node_arenas import NodeArenas
from resilient.host_memory import num_oom_kills
from resilient.imports import IMPORTED_AHEAD
from resilient.protocol import events as ev
from resilient.protocol import wire
from resilient.protocol.activity import Activity
from resilient.protocol.footprint import Footprint
from resilient.protocol.model import (
    DEVICE_LOST_EXIT_CODE,
    FaultKind,
    Member,
    ResumeKind,
    StateCopy,
    Worker,
)
from resilient.protocol.node_memory.images import NodeMemory
from resilient.protocol.node_memory.loose import LooseImages
from resilient.protocol.page import Reading
from resilient.protocol.ranks import describe, from_ranks
from resilient.protocol.resume_point import in_runs
from resilient.protocol.startup import CODE_VERSION
from resilient_run.decisions.cluster import node_messages as nm
from resilient_run.decisions.cluster.hang_detector import Detector, LongWork
from resilient_run.decisions.cluster.parts import NodePlan
from resilient_run.decisions.faults import hangs
from resilient_run.exit_codes import exit_code
from resilient_run.ext.arena import gpu_keeper
from resilient_run.ext.machines.slow_ranks import WorkSummary
from resilient_run.ext.rehearsal.rehearsals import Rehearsals
from resilient_run.ext.services.usage import NodeServices
from resilient_run.ext.updates.code_versions import CodeVersions
from resilient_run.network.addresses import allow_many_files
from resilient_run.network.peers import Connection
from resilient_run.options import Options
from resilient_run.report.copies import NodeCopies
from resilient_run.threads import in_thread
from resilient_run.workers import diagnostics, environment, probe, stacks
from resilient_run.workers.inheritance import Inheritance
from resilient_run.workers.logs import Logs, WorkerLogs
from resilient_run.workers.memory_budget import MemoryBudget
from resilient_run.workers.peer_pages import PeerPages
from resilient_run.workers.process import WorkerProcess
from resilient_run.workers.rank_pages import RankPages
from resilient_run.workers.writer import WriterProcess
from resilient_run.zygote import affinity, scratch
from resilient_run.zygote import zygote as zg

POLL_S = 0.1
SPARE_DELAY_S = 0.25
"""Spares start a little later, because their start takes processor time from the first step."""
MIN_MODULES = 100
"""The zygote imports modules ahead only if the script has imported at least this many from large
packages. Otherwise the script starts quickly anyway."""
IMPORT_DELAY_S = 1.0
"""Seconds from the first step until the zygote imports the modules of the script. The imports take
processor time."""
ZYGOTE_TIMEOUT_S = 10.0  # If the zygote needs longer to fork or reap a worker, it counts as lost.
SWEEP_DELAY_S = 1.0
"""Seconds from the end of a worker until its temporary files are removed."""
FAILURES_TO_NAME = 5
"""Number of failed connections to the next node for each rank, after which a line says so. A node
that is lost ends the generation earlier."""
FIRST_TRIAL = 10**9  # the number of the first spare for `try_code`. No leader counts so far.
ENDED = "ended"  # the state of a rank whose process has ended
RANK_STATES = (*(activity.name.lower() for activity in Activity), ENDED)
_FAILED_ABORTS = (-signal.SIGSEGV, -signal.SIGABRT, DEVICE_LOST_EXIT_CODE)
"""The statuses of a process whose abort of NCCL has crashed, or has not ended."""


class WorkerPool:
    """All workers of this node.

    Args:
        feed: takes the events for `node.step`.
        say: prints one line for the user.
        resume: is called when `is_holding` has become False.
        lost: is called when the zygote has ended or does not answer.
        connect: opens a connection to the next node, for the peer page of a rank. With None for
            the rank, it is for a peer checkpoint.
        fail: is called with the error if the job cannot begin.

    Attributes:
        processes: every worker from the request to fork it until it is reaped.
        plan: the newest plan that the workers were told to enter, or were started with.
        managed: the script is a managed script. It is known when the first worker reaches the
            train function.
        restart_count: how often all workers of an unmodified script were restarted.
        num_entered: the number of generations that this node has entered, without the first one.
        is_holding: the last effect is still in progress, so no other effect may be carried out.
        roles: the role of each node. See `RendezvousSession` in agent/session.py.
        worker_logs: the log files of every worker that was ever started on this node.
        network_variables: the environment variables for the network that the script has set.
        cache_variables: the variables that name the caches of the compilers.
    """

    def __init__(
        self,
        options: Options,
        inherited: Inheritance,
        logs: Logs,
        code: CodeVersions,
        *,
        feed: Callable[[nm.NodeEvent], None],
        say: Callable[[str], None],
        resume: Callable[[], None],
        lost: Callable[[], None],
        connect: Callable[[int | None], Awaitable[Connection | None]],
        fail: Callable[[Exception], None],
    ) -> None:
        self.options = options
        self.zygote = zygote = inherited.zygote
        self._inherited = inherited
        self.logs = logs
        self.code = code
        self.processes: dict[Worker, WorkerProcess] = {}
        self.plan: NodePlan | None = None
        self.managed = False
        self.restart_count = 0
        self.num_entered = 0
        self.is_holding = False
        self.worker_logs: dict[Worker, WorkerLogs] = {}
        self.network_variables: Mapping[str, str] = {}
        self.cache_variables: Mapping[str, str] = {}
        self.is_warm: asyncio.Future[None] | None = None
        self.detector = Detector(options.limits)
        self._trains_on: wire.TrainsOn | None = None
        self._connect = connect
        self._connecting: set[asyncio.Task[None]] = set()
        self._num_failed_connections = 0  # in the newest generation
        allow_many_files()
        self._memory = NodeMemory.create(options.num_slots)
        self._arenas = NodeArenas.create(options.num_slots)
        self._arenas.keeper_path = inherited.keeper.path if inherited.keeper else ""
        self.rank_pages, self.peer_pages = RankPages(), PeerPages(LooseImages(self._memory))
        self._budget = MemoryBudget(options, self._memory, zygote, self._see, say)
        self._unfit_gpus: set[int] = set()  # by local rank
        self.writer = WriterProcess(zygote, self._memory, say, lambda: connect(None))
        self.injected = inherited.injected
        self.injected.training = options.config.training.number
        self._reported_checkpoints: tuple[StateCopy, ...] = ()
        self._persisted_by_ended = 0  # the newest step on disk that dead workers have reported
        self._pages_given = -1, -1  # the attempt and the step; see `_persist`
        self.work = WorkSummary()
        self._desk, earlier = inherited.desk, inherited.desk.restarts
        self.services = NodeServices(options.node, lambda: self._desk.restarts - earlier)
        self._steps_read: dict[int, int] = {}  # by rank, in the newest generation
        self._hung_ranks: set[int] = set()  # the ranks that began a hang in the newest generation
        self._errors: dict[Worker, tuple[str, str]] = {}  # their types and lines, in that one
        self._feed, self._say, self._resume = feed, say, resume
        self._lost, self._fail = lost, fail
        self._zygote_timers: dict[Worker, asyncio.TimerHandle] = {}
        self._delayed_spares: dict[Worker, tuple[asyncio.TimerHandle, ev.StartWorker]] = {}
        self._kill_when_forked: set[Worker] = set()
        self._trials: dict[Worker, asyncio.Future[ev.WorkerExited | None]] = {}
        self._may_persist = True
        self._imports: tuple[str, ...] = ()  # modules that the train function needs
        self.rehearsals = Rehearsals(options, say)
        self._stepped_generation = self._aborted_generation = -1
        self._footprint = Footprint()
        self._has_zygote = True
        self._dying: set[Worker] = set()  # their parent is dead, so nobody reports their end
        self._is_closed = self._has_outcome = False
        self._all_gone: asyncio.Future[None] | None = None
        self._num_oom_kills = num_oom_kills()
        self._handlers: dict[type[Any], Callable[[Any], None]] = {
            ev.AbortGeneration: self._abort_generation,
            ev.PauseGeneration: self._pause_generation,
            ev.ExcuseRanks: lambda effect: self.detector.excuse(effect.generation),
            ev.DumpStacks: self._dump_stacks,
            ev.TerminateWorker: self._terminate,
            ev.KillWorker: self._kill,
            ev.Persist: self._persist,
            ev.ScanCheckpoints: lambda effect: self._send(effect.worker, effect),
            ev.Close: self._close_workers,
            ev.Stop: self._stop_workers,
        }

    def _see(self, event: ev.Event) -> None:
        trial = self._trials.get(getattr(event, "worker", wire.SELF))
        if trial is None:
            self._feed(nm.Seen(event))
        elif not trial.done():
            trial.set_result(event if isinstance(event, ev.WorkerExited) else None)

    # ------------------------------------------------------------ life

    def open(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """Start to watch the zygote and the workers. The future is done when workers can be
        forked."""
        self.loop = loop
        loop.call_later(POLL_S, self._poll)
        is_warm = self._watch_zygote()
        if self._inherited.is_warm:
            is_warm.set_result(None)
        while self._inherited.processes:
            self._take_over(self._inherited.processes.pop())
        return is_warm

    def _take_over(self, process: WorkerProcess) -> None:
        """Add a worker of the previous training to this job."""
        assert process.request is not None and process.pidfd is not None
        self.processes[process.worker], self.worker_logs[process.worker] = process, process.logs
        variables = process.request.environment | self._settings
        process.request = replace(process.request, environment=variables)
        process.ready, process.asked = False, None
        process.page.reset()
        self.loop.add_reader(process.socket, self._on_worker, process)
        self.loop.add_reader(process.pidfd, self._on_ended, process.worker, process.pidfd)

    def call_inherited(self) -> None:
        """Tell the workers of the previous training to begin this one."""
        for process in self.processes.values():
            process.send(wire.NextTraining(self._settings))

    def leave_to_next_job(self) -> None:
        """Pass the zygote and the waiting workers on. Call this after `wait_all_gone`."""
        inherited = self._inherited
        self.loop.remove_reader(self.zygote.socket)
        inherited.is_warm = self.is_warm is not None and self.is_warm.done()
        inherited.shelf = self.code.shelf
        for process in [its for its in self.processes.values() if self._stays(its)]:
            assert process.pidfd is not None
            self.loop.remove_reader(process.socket)
            self.loop.remove_reader(process.pidfd)
            inherited.processes.append(self.processes.pop(process.worker))
        while self._zygote_timers:
            self._zygote_timers.popitem()[1].cancel()
        if inherited.keeper is not None:
            inherited.keeper.clear()
        self.rank_pages.close()
        self._memory.close_when_unused()
        self._arenas.close_when_unused()

    def _stays(self, process: WorkerProcess) -> bool:
        return process.asked is not None and process.pidfd is not None and not process.must_end

    def _watch_zygote(self) -> asyncio.Future[None]:
        self.is_warm = self.loop.create_future()
        self.loop.add_reader(self.zygote.socket, self._on_zygote)
        return self.is_warm

    def close(self) -> None:
        """Stop watching the workers. The writer process may still need the zygote."""
        self._is_closed = True
        self.peer_pages.close()

    @property
    def _kill_timeout_s(self) -> float:
        return self._footprint.end_s(self.options.config.kill_timeout_s)

    async def wait_all_gone(self, *, goes_on: bool) -> bool:
        """Kill all workers. Return whether all of them have ended in time.

        Args:
            goes_on: another job follows, so the workers that wait for it are left out.
        """
        for timer, _ in self._delayed_spares.values():
            timer.cancel()
        self._delayed_spares.clear()
        for worker, process in sorted(self.processes.items()):
            if not (goes_on and self._stays(process)):
                self._kill(ev.KillWorker(worker, "this node leaves"))
        if not self._has_zygote:
            # The workers were killed, but without the zygote, nobody reports their end.
            return False
        if not self._are_all_gone():
            self._all_gone = self.loop.create_future()
            await asyncio.wait([self._all_gone], timeout=self._kill_timeout_s)
        return self._are_all_gone()

    def _are_all_gone(self) -> bool:
        return all(map(self._stays, self.processes.values()))

    def kill_without_zygote(self) -> None:
        """Kill what the workers have started, after the zygote has ended or has stopped answering.

        The workers themselves die with the zygote.
        """
        # It may only be stopped. It was not reaped yet, so the pid is still its own.
        os.kill(self.zygote.pid, signal.SIGKILL)
        for process in self.processes.values():
            process.kill_group()
        self._has_zygote = False
        self.loop.remove_reader(self.zygote.socket)
        while self._zygote_timers:
            self._zygote_timers.popitem()[1].cancel()

    def expect_zygote(self) -> asyncio.Future[None]:
        """Go on after `ZygoteChannel.reopen`. The result is the same as that of `open`."""
        self._has_zygote = True
        self.zygote.send(zg.AlwaysKillGroup())
        self._note_dying(self.processes)
        return self._watch_zygote()

    def _note_dying(self, workers: Iterable[Worker]) -> None:
        if not self._dying:
            by_s = time.monotonic() + self._kill_timeout_s
            self.loop.call_soon(self._report_dying, by_s)
        self._dying.update(workers)

    def _report_dying(self, by_s: float) -> None:
        """Report the ends of the workers whose parent has died, together if possible.

        Only then does the first report show all their arenas. The spares come first, or the job
        would give them ranks.
        """
        ended = [worker for worker in sorted(self._dying) if not self.processes[worker].is_running]
        if len(ended) == len(self._dying) or time.monotonic() >= by_s:
            self._dying.difference_update(ended)
            for worker in sorted(ended, key=self._is_member):
                self._on_exited(worker.number, -signal.SIGKILL, "")
        if self._dying:
            self.loop.call_later(POLL_S, self._report_dying, by_s)

    def _expect_reply(self, worker: Worker) -> None:
        """Limit the time for a reply about this worker, unless the zygote still imports."""
        if self.is_warm is not None and self.is_warm.done() and worker not in self._dying:
            self._zygote_timers[worker] = self.loop.call_later(ZYGOTE_TIMEOUT_S, self._lost)

    def ends(self, note: str) -> list[ev.WorkerExited]:
        """Return an exit event for each living worker.

        The agent uses these events when it gives up and does not wait for the real ones.
        """
        processes = sorted(self.processes.items())
        return [_exited(process, -signal.SIGKILL, note) for _, process in processes]

    # ------------------------------------------------------------ effects

    def carry_out(self, effect: ev.Effect) -> None:
        """Carry out an effect, except StartWorker."""
        self._handlers[type(effect)](effect)

    def start_worker(self, effect: ev.StartWorker, plan: NodePlan | None) -> None:
        """Start a worker with the rank that its slot has in the plan, or a spare after
        SPARE_DELAY_S."""
        self.restart_count = max(self.restart_count, effect.restart_count)
        if effect.slot is None:
            timer = self.loop.call_later(SPARE_DELAY_S, self._launch_spare, effect)
            self._delayed_spares[effect.worker] = (timer, effect)
        else:
            self._launch(effect, plan)

    async def try_code(self, digest: str) -> ev.WorkerExited | None:
        """Run a spare with this code version, of which the job hears nothing. Return None if it
        reaches the train function, and else its end. It is killed in any case."""
        worker = Worker(self.options.node, FIRST_TRIAL + len(self._trials))
        trial = self._trials[worker] = self.loop.create_future()
        try:
            self._launch(ev.StartWorker(worker, None, self.restart_count, digest), None)
            return await trial
        finally:
            self._kill(ev.KillWorker(worker, "it has only tried the code"))

    def _launch_spare(self, effect: ev.StartWorker) -> None:
        if self._delayed_spares.pop(effect.worker, None) is not None and not self._is_closed:
            self._launch(effect, None)

    def _launch(self, effect: ev.StartWorker, plan: NodePlan | None) -> None:
        try:
            self._fork(effect, plan)
        except OSError as error:
            # Report this like a fork that has failed: the job may be able to continue without this
            # worker.
            self._see(ev.WorkerExited(effect.worker, 1, note=f"could not be started: {error}"))

    def _fork(self, effect: ev.StartWorker, plan: NodePlan | None) -> None:
        worker, slot = effect.worker, effect.slot
        has_rank = plan is not None and plan.rank_of(worker) is not None
        if has_rank and slot is not None:
            logs = self.logs.of_slot(effect.restart_count, slot.local_rank)
        else:
            logs = self.logs.of_worker(effect.restart_count, worker.number)
            if slot is not None:
                self.logs.take_slot(effect.restart_count, logs, slot.local_rank)
        values = environment.of_process(
            self.options, plan, slot, effect.restart_count, logs.error_file
        )
        values.update(self._settings)
        code = effect.code or self._inherited.code
        values[CODE_VERSION] = code or None
        self.code.prepare(code)
        attach = self.options.launch.kind != "command"
        has_begun = self.managed or bool(plan and plan.first_world_size)
        has_begun |= bool(self.options.config.training.nodes)
        is_late = has_begun or values["RANK"] is None
        process = self.zygote.fork(worker, slot, values, logs, attach=attach, is_late=is_late)
        self.processes[worker] = process
        self.worker_logs[worker] = logs
        self.loop.add_reader(process.socket, self._on_worker, process)
        self._expect_reply(worker)
        if plan is not None and not self.managed:
            self._set_plan(plan)
            workers = [member.worker for member in plan.members]
            self.detector.watch(plan.generation, workers, time.monotonic(), managed=False)

    def _kill(self, effect: ev.KillWorker) -> None:
        if effect.after_s:
            at_once = replace(effect, after_s=0.0)
            self.loop.call_later(effect.after_s, self._kill, at_once)
            return
        to_come = self._delayed_spares.pop(effect.worker, None)
        if to_come is not None:
            to_come[0].cancel()
            self._see(ev.WorkerExited(effect.worker, -signal.SIGKILL, note="was never launched"))
            return
        if (process := self.processes.get(effect.worker)) is None:
            return
        process.must_end = True
        if process.pidfd is None:
            self._kill_when_forked.add(effect.worker)
        else:
            process.kill()

    def _terminate(self, effect: ev.TerminateWorker) -> None:
        if effect.worker in self.processes:
            self.processes[effect.worker].must_end = True
            self.zygote.send(zg.SignalGroup(effect.worker.number, effect.signum))

    def _send(self, worker: Worker, message: wire.Message, fds: tuple[int, ...] = ()) -> None:
        process = self.processes.get(worker)
        if process is not None:
            process.send(message, fds)

    def allow_checkpoints(self, allowed: bool) -> None:
        """Tell the workers whether they may write checkpoints."""
        if allowed is not self._may_persist:
            self._may_persist = allowed
            for worker in self.processes:
                self._send(worker, wire.MayPersist(allowed))

    def _close_workers(self, effect: ev.Close) -> None:
        self._report_services()
        self._memory.end_transfers()
        in_thread(self._memory.free_except, ())  # the rest of the script may need this memory
        for worker in effect.workers:
            if (process := self.processes.get(worker)) is not None and process.asked is not None:
                self._see(process.asked)  # a new leader closes the job again
            else:
                self._send(worker, wire.ReturnFromMain())
        self.detector.close(time.monotonic())

    def _stop_workers(self, effect: ev.Stop) -> None:
        self._report_services()
        code = exit_code(effect.outcome, None, None)
        repeating = self._with_repeated_error(effect.workers)
        for worker in effect.workers:
            self._send(worker, wire.EndScript(code, effect.reason, worker in repeating))

    def _with_repeated_error(self, workers: tuple[Worker, ...]) -> set[Worker]:
        """Return the workers whose error an earlier one of them prints to the same stream."""
        first: dict[tuple[str, str], Worker] = {}
        shown = (w for w in self._errors if w in workers and self.worker_logs[w].is_shown)
        return {w for w in shown if first.setdefault(self._errors[w], w) != w}

    def notify(self, effect: nm.NotifyScript) -> None:
        """Tell ranks of a request to stop. A signal would also reach their data workers."""
        for worker in effect.workers:
            self._send(worker, wire.StopNotice(effect.signum))

    def forward(self, signum: int) -> None:
        """Send SIGUSR1 or SIGUSR2 to every worker."""
        for process in self.processes.values():
            process.kill(signum)

    # ------------------------------------------------------------ generations

    def _set_plan(self, plan: NodePlan) -> None:
        self.plan = plan
        ranks = tuple(member.rank for member in plan.members)
        self.injected.note_ranks(plan.generation, ranks, plan.world_size)

    def enter(self, plan: NodePlan, in_new_processes: bool) -> None:
        """Tell this node's members of the plan to enter the generation."""
        self._set_plan(plan)
        self._memory.enter(plan.generation)
        self.loop.call_soon(self.code.prepare, plan.code)  # ranks may continue in new processes
        members = plan.members
        pages = [process.page for process in self.processes.values()]
        injections = self.injected.of_members(plan.generation, members, pages, time.monotonic())
        self._lend_records(plan, members)
        self._num_failed_connections = 0
        for member, its_injections in zip(members, injections, strict=True):
            assert plan.own is not None
            page = self.rank_pages.predecessor(plan, member.rank, member.worker)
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
                    self.options, plan, plan.own, member, self.restart_count
                ),
                injections=its_injections,
                mesh=plan.mesh,
                donors=tuple(number for number, _, rank in plan.hand_overs if rank == member.rank),
                in_new_process=in_new_processes or member.worker in plan.renewed,
                has_next_node=plan.num_nodes > 1,
                node=plan.position,
                rack=plan.rack,
                code=plan.code,
            )
            process = self.processes.get(member.worker)
            if process is not None and process.slot != member.slot:
                # The spare may be stopped. After `Start`, the signal could undo an injected stop.
                process.kill(signal.SIGCONT)
                if (cores := self.options.launch.cores) and process.pid is not None:
                    affinity.bind(process.pid, cores[member.slot.local_rank])
            self._send(member.worker, start, () if page is None else (page.fd,))
        for number, donor, _ in plan.hand_overs:
            if donor.node == self.options.node:
                self._send(
                    donor, wire.Donate(plan.generation, number, *plan.store, plan.resume_point)
                )
        now_s = time.monotonic()
        suspects = [m.worker for m in members if m.rank in self._hung_ranks]
        turn = members[0].rank / plan.world_size if members and plan.num_nodes > 1 else None
        workers = [member.worker for member in members]
        self.detector.watch(plan.generation, workers, now_s, suspects=suspects, turn=turn)
        self._hung_ranks, self._errors = set(), {}
        self._steps_read = {member.rank: plan.resume_point.step for member in members}
        self.work.begin(self._steps_read)
        self.rank_pages.enter(plan, {w: p.page for w, p in self.processes.items()})
        self.loop.call_soon(self._finish_entering, plan, members)

    def _lend_records(self, plan: NodePlan, members: Sequence[Member]) -> None:
        """Give one worker the small state on this node that no rank has on its own page.

        This also puts the records that have arrived for memory checkpoints into the store.
        """
        donors = [donor for _, donor, _ in plan.hand_overs if donor.node == self.options.node]
        workers, point = [*(member.worker for member in members), *donors], plan.resume_point
        if workers and point.kind is ResumeKind.MEMORY:
            for page in (*self.rank_pages.outside(plan), *self.peer_pages.of_step(point.step)):
                self._send(workers[0], wire.LendRecords(point.step), (page.fd,))

    async def _connect_rank(self, worker: Worker, generation: int) -> None:
        """Give a rank a connection to its peer page."""
        plan, connection = self.plan, None
        rank = plan.rank_of(worker) if plan is not None and plan.generation == generation else None
        if plan is not None and rank is not None:
            connection = await self._connect(rank)
            self._num_failed_connections += connection is None and self._trains(plan)
            limit = FAILURES_TO_NAME * len(plan.members)
            if connection is None and self._num_failed_connections == limit and self._trains(plan):
                self._say(
                    "the agent of the next node cannot be reached, so the per-rank state "
                    "would not survive the loss of this node. Check the firewall between the nodes"
                )
        fds = () if connection is None else (connection.writer.get_extra_info("socket").fileno(),)
        self._send(worker, wire.NextNode(generation), tuple(fd for fd in fds if fd >= 0))
        if connection is not None:
            connection.close()

    def _finish_entering(self, plan: NodePlan, members: Sequence[Member]) -> None:
        """Do the rest of `enter` that the workers do not have to wait for."""
        if plan.generation > 0:
            self.num_entered += 1
        for member in members:
            process = self.processes.get(member.worker)
            if process is not None and process.slot != member.slot:
                process.slot = member.slot
                self.logs.take_slot(self.restart_count, process.logs, member.slot.local_rank)

    def _persist(self, effect: ev.Persist) -> None:
        """Have a worker write a checkpoint.

        A rank may have died, or found the disk full, before it has written its small state. So the
        worker first gets the progress pages of the ranks of this node, and the peer pages. The
        records in the store come last, because a page may have a newer one.
        """
        if (effect.attempt, effect.step) != self._pages_given:  # once for all writers of the node
            self._pages_given = effect.attempt, effect.step
            for page in self.rank_pages.of_step(effect.step):
                self._send(effect.worker, wire.LeaveRandom(effect.step), (page.fd,))
            for page in self.peer_pages.of_step(effect.step):
                self._send(effect.worker, wire.LeaveRandom(effect.step, True), (page.fd,))
            self._send(effect.worker, wire.LeaveRandom(effect.step))
        self._send(effect.worker, effect)

    def stopped_among(self, workers: tuple[Worker, ...]) -> tuple[Worker, ...]:
        """Return those of the workers that a signal has stopped."""
        return probe.stopped_among(workers, self.processes)

    def _pause_generation(self, effect: ev.PauseGeneration) -> None:
        members = self.plan.members if self.plan else []
        unfit = {member.worker for member in members if member.slot.local_rank in self._unfit_gpus}
        for worker in effect.workers:
            self._send(worker, wire.Pause(effect.generation, worker in unfit))

    def _abort_generation(self, effect: ev.AbortGeneration) -> None:
        self._abort(effect.generation, effect.workers, effect.reason)

    def abort_all(self, generation: int, reason: str) -> None:
        """Tell every worker to leave this generation and all older ones."""
        self._abort(generation, tuple(self.processes), reason)

    def _abort(self, generation: int, workers: tuple[Worker, ...], reason: str) -> None:
        abort = wire.Abort(generation, reason)
        self._aborted_generation = generation
        for worker in workers:
            self._send(worker, abort)
        self.detector.stop()
        processes = [self.processes[worker] for worker in workers if worker in self.processes]
        stopped = probe.stopped_inside(generation, processes)
        if stopped is not None:
            self._see(stopped)
        for process in processes:
            if process.ready and process.page.read().activity == Activity.STARTING:
                self._feed(nm.Restarting(process.worker, generation))
        for timer, spare in list(self._delayed_spares.values()):
            timer.cancel()
            self._launch_spare(spare)

    def _dump_stacks(self, effect: ev.DumpStacks) -> None:
        """Read the stacks of these workers. Further effects wait until this is done."""
        workers = [self.processes[w] for w in effect.workers if w in self.processes]
        if workers and self.plan is not None:
            self.is_holding = True
            self.loop.create_task(self._read_stacks(workers, self.plan))

    async def _read_stacks(self, workers: list[WorkerProcess], plan: NodePlan) -> None:
        # The abort waits for the stacks, but the interrupt timeout is already running. So the
        # flight recorders get only a tenth of this timeout.
        found = await stacks.read(workers, plan, self.options.config.interrupt_timeout_s / 10)
        for group in hangs.suspects(found, has_mesh=plan.mesh is not None):
            self._hung_ranks.update(group.ranks)
        self.is_holding = False
        self._see(ev.StacksRead(plan.generation, found))
        self._resume()

    # ------------------------------------------------------------ replies of the zygote

    def _on_zygote(self) -> None:
        try:
            while (received := self.zygote.receive()) is not None:
                reply, fds = received
                if isinstance(reply, zg.ImportsDone):
                    self._on_imports_done(reply)
                elif isinstance(reply, zg.Forked):
                    self._on_forked(reply, fds[0])
                elif self.processes[worker := Worker(self.options.node, reply.number)].is_running:
                    self._note_dying([worker])  # the successor of the zygote has died
                else:
                    self._on_exited(reply.number, reply.status, reply.note)
        except ConnectionError:
            self._lost()
        except OSError as error:
            self._fail(error)

    def _on_imports_done(self, reply: zg.ImportsDone) -> None:
        if reply.error and self.managed:
            self._say(reply.error)  # this zygote ends, and the agent starts the next one
        elif reply.error:
            self._fail(ConfigError(reply.error))
        elif self.is_warm is not None and not self.is_warm.done():
            self.is_warm.set_result(None)
            for worker in self.processes:
                self._expect_reply(worker)

    def _on_forked(self, reply: zg.Forked, pidfd: int) -> None:
        worker = Worker(self.options.node, reply.number)
        process = self.processes[worker]
        process.pid, process.pidfd = reply.pid, pidfd
        if timer := self._zygote_timers.pop(worker, None):
            timer.cancel()
        self.loop.add_reader(pidfd, self._on_ended, worker, pidfd)
        if worker in self._kill_when_forked:
            self._kill_when_forked.discard(worker)
            process.kill()

    def _on_ended(self, worker: Worker, pidfd: int) -> None:
        """Handle the end of a worker that the kernel has reported.

        Only the zygote knows the exit status, so the worker stays in `processes` until the zygote
        reports.
        """
        self.loop.remove_reader(pidfd)
        self._expect_reply(worker)

    def _on_exited(self, number: int, status: int, note: str) -> None:
        worker = Worker(self.options.node, number)
        process = self.processes[worker]
        self._on_worker(process)  # first handle the messages that the worker sent before it ended
        timer = self._zygote_timers.pop(worker, None)
        if timer is not None:
            timer.cancel()
        if process.pidfd is not None:
            self.loop.remove_reader(process.pidfd)
        if self._renew(process):
            return
        del self.processes[worker]
        self.loop.remove_reader(process.socket)
        place = stacks.place_of_crash(process.logs.stacks) if status else ""
        notes = note, place and f"crashed at {place}", self._diagnose(process, status)
        event = replace(_exited(process, status, "\n".join(filter(None, notes))), place=place)
        event = replace(event, persisted_step=self._newest_on_disk(event.persisted_step))
        event = replace(event, in_abort=status in _FAILED_ABORTS and self._is_aborting(process))
        self._persisted_by_ended = max(self._persisted_by_ended, event.persisted_step or 0)
        # The kernel reports a bad page with SIGBUS.
        self._distrust_arenas(process.pid if status == -signal.SIGBUS else None)
        if event.in_rehearsal:
            self.rehearsals.note_death()
        self._count_services(process)
        self.injected.on_exit(process.page)
        self.rank_pages.on_exit(worker, process.page)
        process.close()
        # Remove the temporary files later. This must not delay a recovery, and processes that the
        # worker has started may still need a moment to die.
        path = scratch.of_worker(self.options.launch.scratch, number)
        self.loop.call_later(SWEEP_DELAY_S, scratch.remove_of_worker, path)
        self._see(event)
        if self._all_gone is not None and not self._all_gone.done() and self._are_all_gone():
            self._all_gone.set_result(None)

    def _is_aborting(self, process: WorkerProcess) -> bool:
        """Return whether a worker is between the abort of its generation and the next one."""
        reading = process.page.read()
        if reading.generation < 0 or reading.activity == Activity.STARTING:
            return False
        has_left = reading.activity == Activity.WAITING
        return has_left or reading.generation <= self._aborted_generation

    def _renew(self, process: WorkerProcess) -> bool:
        """Give a worker the new process that it has asked for. Return whether the worker lives on.

        The old process is reaped by now, so its GPU is free, and its arena has no owner.
        """
        if process.renewal is None or process.must_end:
            return False
        try:
            self.zygote.fork_again(process)
        except OSError:  # the job replaces the worker like a dead one
            return False
        self._expect_reply(process.worker)
        return True

    def _diagnose(self, process: WorkerProcess, status: int) -> str:
        """Return notes for the user that help to find out why a worker has failed."""
        if status == 0:
            return ""
        lines = []
        if status == -signal.SIGKILL and self._num_oom_kills is not None:
            now = num_oom_kills()
            if now is not None and now > self._num_oom_kills:
                lines.append(
                    "out of memory: the kernel's OOM killer has killed a process of this cgroup"
                )
                self._num_oom_kills = now
        last = process.logs.last_lines()
        if last:
            lines.append(f"the last lines of {process.logs.stderr}:\n{last}")
        if stacks.size(process.logs.stacks) > 0:
            lines.append(f"stacks: {process.logs.stacks}")
        return "\n".join(lines)

    # ------------------------------------------------------------ messages of the workers

    def _on_worker(self, process: WorkerProcess) -> None:
        try:
            while (message := process.receive()) is not None:
                if process.worker not in self._trials:
                    self._on_message(process, message)
                elif isinstance(message, ev.WorkerReady):
                    self._see(message)
        except wire.WireError as error:
            self._say(f"worker {process.worker.number}: {error}")
        if process.is_silent:  # otherwise the event loop would call this method again and again
            self.loop.remove_reader(process.socket)

    def _on_message(self, process: WorkerProcess, message: wire.FromWorker) -> None:
        """Note what the message means for this node. If it is an event, pass it on."""
        match message:
            case ev.WorkerReady():
                self._on_ready(process, message)
            case ev.WorkerJoined(has_device=True):
                self._see(message)
                self.rehearsals.note_devices()
                self._footprint = self._footprint.with_device(True)
            case ev.WorkerJoined() | ev.SizeFixed() | ev.Persisted():
                self._see(message)
            case ev.TrainingAsked():
                if message.number > self.options.config.training.number:
                    process.asked = message
                self._see(message)
            case ev.WorkerRestored():
                self.rank_pages.restored(process.worker)
                self._see(message)
            case ev.WorkerStepped():
                self._see(message)
                self._stepped_generation = message.generation
                self._footprint = self._footprint.with_state(message.state_bytes)
                self._let_spares_rehearse()
            case ev.WorkerInterrupted() | ev.WorkerFailed() | ev.WorkerFinished():
                self._on_left(message)
            # If all workers of an unmodified script are restarted, one of them may just have
            # reached a train function. It then takes the SIGTERM of this agent for a request to
            # stop the job.
            case ev.DrainRequested() if not process.must_end:
                # A worker cannot force the end.
                self._see(ev.DrainRequested(message.signum))
            case wire.HandlesStop():
                self._feed(nm.ScriptHandles(message.signums))
            case wire.TrainsOn() if message != self._trains_on:
                self._trains_on = message
                self._say(f"training on {message.description}")
            case wire.CollectiveFound():
                process.collective = message.name
            case wire.NetworkVariables():
                self.network_variables = message.values
            case wire.CacheVariables():
                self.cache_variables = message.values
            case wire.Imported():
                self._on_imported(message)
            case wire.ConnectToNextNode():
                task = self.loop.create_task(self._connect_rank(process.worker, message.generation))
                self._connecting.add(task)
                task.add_done_callback(self._connecting.discard)

    def _on_ready(self, process: WorkerProcess, ready: ev.WorkerReady) -> None:
        process.ready = True
        if not self.managed:
            self.managed = True
            self._budget.expect_spares(process)
            self.zygote.send(zg.AlwaysKillGroup())
            may_send = ready.parallel is not None and self.options.rendezvous.has_peers
            if self.options.checkpoint_every or may_send:
                self.writer.start()
        self._see(ready)
        if self._imports and not self._is_member(process.worker):
            process.send(wire.Import(self._imports))
        self._let_spares_rehearse()

    def _on_left(self, left: ev.WorkerInterrupted | ev.WorkerFailed | ev.WorkerFinished) -> None:
        if isinstance(left, ev.WorkerFailed) and left.kind is FaultKind.RAISED:
            self._errors[left.worker] = left.error.type_name, left.error.frame
        if isinstance(left, ev.WorkerFinished):  # a short job may end before the next poll
            self._budget.poll(self.processes.values())
        self._report_memory_checkpoints()
        self._see(replace(left, persisted_step=self._newest_on_disk(left.persisted_step)))

    def _on_imported(self, imported: wire.Imported) -> None:
        self._imports = max(self._imports, imported.modules, key=len)
        self._tell_spares(wire.Import(imported.modules))
        known = tuple(m for m in imported.modules if m.partition(".")[0] in IMPORTED_AHEAD)
        if self.options.launch.forks and len(known) >= MIN_MODULES:
            self.loop.call_later(
                IMPORT_DELAY_S, self._import_for_later_workers, known, imported.environment
            )

    def _tell_spares(self, order: wire.Import) -> None:
        for process in self.processes.values():
            if process.ready and not self._is_member(process.worker):
                process.send(order)

    def _let_spares_rehearse(self) -> None:
        """Let the spares rehearse if the recovery is over, and torch's caches are filled."""
        plan = self.plan
        if plan is not None and plan.generation == self._stepped_generation and self._trains(plan):
            self.rehearse(plan)

    def rehearse(self, plan: NodePlan) -> None:
        """Let the workers without a rank rehearse, because this plan trains."""
        self.rehearsals.order(plan, self.processes.values())

    def _newest_on_disk(self, known: int | None) -> int | None:
        """Return `known`, or a newer step that the writer process has published."""
        written = self._memory.persisted_step
        return written if written > (known or 0) else known

    @property
    def _settings(self) -> dict[str, str]:
        memory = self._memory.fd, self._arenas, self.code.shelf
        return environment.of_settings(self.options, self.logs.run_directory, *memory, self._desk)

    async def probe_gpu_memory(self) -> None:
        """Let the arenas have GPU memory if the user wants this, and if it works here."""
        if self.options.arena != "yes" or self._inherited.has_probed:
            return
        self._inherited.has_probed = True
        try:
            if keeper := await asyncio.wrap_future(in_thread(gpu_keeper.start_if_possible)):
                self._arenas.keeper_path, self._inherited.keeper = keeper.path, keeper
        except OSError as error:
            self._say(f"--arena is off, because GPU memory does not outlive its process: {error}")

    def note_health(self, event: ev.HealthCheckFailed | ev.HealthRestored) -> None:
        """Give up the arenas on a GPU for as long as it fails its health checks."""
        self._unfit_gpus.discard(event.slot.local_rank)
        if isinstance(event, ev.HealthCheckFailed):
            self._unfit_gpus.add(event.slot.local_rank)
            self._distrust_arenas()

    def _distrust_arenas(self, pid: int | None = None) -> None:
        """Give up the arenas of this process and of unfit GPUs, and report those that are left."""
        self._arenas.distrust(lambda its: its.pid == pid or its.gpu in self._unfit_gpus)
        if self._arenas.keeper_path:  # a descriptor would prevent the reset of its GPU
            in_thread(self._arenas.sweep)
        self._report_memory_checkpoints()

    def _report_memory_checkpoints(self) -> None:
        """Report the checkpoints and the orphans of this node, if they have changed."""
        if self._is_closed:
            return
        found = self._memory.checkpoints()
        if self.options.memory_checkpoint_every == 0:  # report only steps that are not on disk
            found = [its for its in found if its.step > (self._memory.persisted_step or -1)]
        labels = [checkpoint.label for checkpoint in found]
        state_copies = in_runs([*labels, *(one.label for one in self._arenas.orphans().values())])
        if state_copies != self._reported_checkpoints:
            self._reported_checkpoints = state_copies
            self._see(ev.CheckpointsInMemory(self.options.node, state_copies))

    def _import_for_later_workers(self, modules: tuple[str, ...], known: dict[str, str]) -> None:
        if self._has_zygote and not self._is_closed:
            of_script = {k: v for k, v in known.items() if k not in environment.OF_A_RANK}
            self.zygote.send(zg.ImportAhead(modules, of_script))

    def _is_member(self, worker: Worker) -> bool:
        """Return whether the worker has a rank in the newest generation."""
        return self.plan is not None and self.plan.rank_of(worker) is not None

    # ------------------------------------------------------------ polling of the progress pages

    def _poll(self) -> None:
        if self._is_closed:
            return
        self.loop.call_later(POLL_S, self._poll)
        pulses = (probe.pulse(process) for process in self.processes.values())
        findings = self.detector.observe(pulses, time.monotonic())
        if findings.pace is not None:
            self._see(findings.pace)
        if findings.still is not None:
            self._see(findings.still)
        if findings.long_work is not None and self.plan is not None:
            self._say(_long_work_text(findings.long_work, self.plan))
        if findings.hung is not None:
            self._see(probe.with_stopped(findings.hung, self.processes))
        if findings.awaited is not None:
            self._see(findings.awaited)
        self._measure_work()
        self._watch_services()
        self.injected.observe(process.page for process in self.processes.values())
        self.writer.poll()
        if self.managed:
            self._budget.poll(self.processes.values())
        if self.plan is not None and not self._trains(self.plan):
            self._report_memory_checkpoints()

    def _trains(self, plan: NodePlan) -> bool:
        """Return whether this node has a living rank in this generation, which is not aborted."""
        has_rank = any(member.worker in self.processes for member in plan.members)
        return has_rank and plan.generation > self._aborted_generation

    def _count_services(self, *processes: WorkerProcess) -> None:
        for process in processes:
            if process.slot is not None:
                self.services.add(process.worker, process.slot.local_rank, process.page.services())

    def _watch_services(self) -> None:
        """Read how the ranks wait for services, and name the long waits and the restarts."""
        trains = self.plan is not None and self._trains(self.plan)
        for line in self._desk.poll(self.newest_step if trains else None):
            if not self._has_outcome:  # a rank that ends may leave a load behind, which is no fault
                self._say(f"step {self.newest_step}: {line}" if trains else line)
        if self.plan is None or not (members := self.plan.members):
            return
        living = {m.rank: self.processes[m.worker] for m in members if m.worker in self.processes}
        self._count_services(*living.values())
        waits = {rank: process.page.service_wait() for rank, process in living.items()}
        for line in self.services.note_waits({rank: wait for rank, wait in waits.items() if wait}):
            self._say(f"step {self.newest_step}: {line}")
        if used := self.services.take_if_due(self.plan, members[0].rank, time.monotonic()):
            self._see(used)

    def _report_services(self) -> None:
        """Report the final sums, while the leader still waits for the workers to end."""
        self._has_outcome = True
        self._count_services(*self.processes.values())
        if used := self.services.take():
            self._see(used)

    def _measure_work(self) -> None:
        """Read how long the ranks have worked in their newest steps."""
        plan = self.plan
        if plan is None or not self._steps_read:
            return
        for member in plan.members:
            process, after = self.processes.get(member.worker), self._steps_read[member.rank]
            steps = probe.steps(process, plan.generation, after) if process else {}
            if steps:
                self._steps_read[member.rank] = max(steps)
                self.work.add(member.rank, steps.values())
        ranks = self.work.take(plan.num_nodes, time.monotonic())
        if ranks:
            step = min(self._steps_read.values())
            self._see(ev.WorkMeasured(self.options.node, plan.generation, ranks, step))

    @property
    def newest_step(self) -> int:
        """The highest number of committed steps of any worker of this node."""
        return max((p.page.read().step for p in self.processes.values()), default=0)

    @property
    def newest_checkpoint(self) -> int | None:
        """The newest step that this node knows to be on disk, or 0.

        None: rank 0, which writes the checkpoints, is on another node.
        """
        if self.plan is None or all(member.rank != 0 for member in self.plan.members):
            return None
        # A spare may remember a checkpoint that a roll-back has given up.
        ranked = (its for w, its in self.processes.items() if self.plan.rank_of(w) is not None)
        steps = (process.page.read().persisted_step or 0 for process in ranked)
        return max([self._memory.persisted_step, *steps])

    @property
    def memory(self) -> NodeMemory:
        return self._memory

    def copies(self) -> NodeCopies | None:
        """Return the copies of the state that this node has now. None: it has no protected rank."""
        plan = self.plan
        if plan is None or self._is_closed or not self.managed:
            return None
        workers = [member.worker for member in plan.members]
        readings = [self.processes[its].page.read() for its in workers if its in self.processes]
        labels = [
            StateCopy(reading.step, "live", reading.generation, shard, reading.num_shards)
            for reading in readings
            for shard in reading.shards
        ]
        records = self._arenas.records().values()
        labels += [its.label for its in records if its.is_sealed]
        labels += [its.label for its in self._memory.checkpoints()]
        generation, first = plan.generation, plan.resume_point.step
        labels = [its for its in labels if its.generation == generation or its.step <= first]
        on_disk = max(self.newest_checkpoint or 0, self._persisted_by_ended)
        has_unsealed = not all(record.is_sealed for record in records)
        found = NodeCopies(generation, labels, on_disk, has_unsealed)
        return replace(
            found,
            interval=self._memory.interval,
            shortage=self._budget.shortage,
            disk_options=self.options.checkpoints if self.options.checkpoint_dir else None,
            disk_cost_s=self._memory.disk_cost_ns / 1e9,
        )

    def pids(self) -> list[int]:
        """Return the pids of all workers of this node. Can be called from any thread."""
        return [process.pid for process in list(self.processes.values()) if process.pid]

    def describe(self) -> dict[str, Any]:
        """Return the state of this node's ranks as JSON values. Dictionaries have the ranks as
        keys."""
        members = self.plan.members if self.plan is not None else []
        living = {m.rank: self.processes[m.worker] for m in members if m.worker in self.processes}
        readings = {rank: process.page.read() for rank, process in living.items()}
        return {
            **_progress(readings),
            "generation": self.plan.generation if self.plan is not None else -1,
            "world_size": self.plan.world_size if self.plan is not None else 0,
            "mesh": self.plan.mesh_text if self.plan is not None else "",
            "usual_step_s": self.detector.usual_step_s,
            "states": {m.rank: _state(readings.get(m.rank)) for m in members},
            "work": {
                rank: {"data": work.data_s, "compute": work.compute_s, "wait": work.wait_s}
                for rank, work in self.work.newest.items()
            },
            "services": {name: use._asdict() for name, use in self.services.uses.items()},
            "instances": self._desk.describe(),
            "awaited": {rank: wait.name for rank, wait in self.services.waits.items()},
            "recoveries": self.num_entered,
            "spares": sum(1 for process in self.processes.values() if process.slot is None),
            "pids": {rank: process.pid for rank, process in living.items()},
        }


def _progress(readings: Mapping[int, Reading]) -> dict[str, Any]:
    """Return the part of `describe` that the progress pages of the ranks show."""
    now_ns = time.monotonic_ns()
    losses = [reading.loss for reading in readings.values() if reading.loss is not None]
    return {
        "total_steps": max((reading.total_steps for reading in readings.values()), default=0),
        "loss": sum(loss / len(losses) for loss in losses) if losses else None,
        "steps": {
            rank: reading.ticks if reading.generation < 0 else reading.step
            for rank, reading in readings.items()
        },
        "last_step_s": {
            rank: (now_ns - reading.step_ns) / 1e9 if reading.step_ns else None
            for rank, reading in readings.items()
        },
    }


def _state(reading: Reading | None) -> str:
    """Return one of RANK_STATES."""
    if reading is None:
        return ENDED
    # The page of an unmodified script only shows that its optimizer makes steps.
    is_training = reading.generation < 0 and reading.ticks
    return (Activity.TRAINING if is_training else reading.activity).name.lower()


def _exited(process: WorkerProcess, status: int, note: str) -> ev.WorkerExited:
    """Return the exit event of a worker. The progress page still shows its last step."""
    reading = process.page.read()
    return ev.WorkerExited(
        process.worker,
        status,
        step=reading.step,
        persisted_step=reading.persisted_step,
        age_s=reading.fault_age_s(time.monotonic_ns()),
        note=note,
        error=diagnostics.read_error_file(process.logs.error_file) if status > 0 else None,
        optimizer_steps=reading.ticks if reading.generation < 0 else None,
        in_section=reading.activity == Activity.SECTION,
        finished_step=reading.finished_step,
        in_rehearsal=reading.activity == Activity.REHEARSING,
    )


def _long_work_text(work: LongWork, plan: NodePlan) -> str:
    ranks = [rank for rank in map(plan.rank_of, work.workers) if rank is not None]
    who = f"{describe(from_ranks(ranks))} {'has' if len(ranks) == 1 else 'have'}"
    where = f", now in {work.sight.place}" if work.sight.place else ""
    return (
        f"step {work.step}: {who} worked for {work.stall_s:.0f} s without a step{where}. "
        f"Other ranks wait for up to {work.sight.timeout_s:.0f} s, as with torchrun. "
        "--hang-timeout sets a limit"
    )
