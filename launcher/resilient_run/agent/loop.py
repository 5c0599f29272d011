"""The agent: the event loop of one node.

Two pure functions decide what the agent does: `node.step`, and `leader.step` while this node leads.
Data flows in one direction: event, decision, effects. An event is, for example, a message of a
worker, the end of a process, a signal, or a change in the rendezvous. The agent carries out the
effects of a decision in their order. A job with one node works in the same way, and has its
rendezvous in memory.

    workers/pool.py   the workers of this node
    agent/session.py  this node in the rendezvous: its lease, its reports, and the changes
    agent/leading.py  one term of leadership: the decisions of the coordinator, and the journal
"""

from __future__ import annotations

import asyncio
import math
import os
import signal
import time
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

from resilient.errors import ConfigError, RendezvousError
from resilient.protocol import events as ev
from resilient.protocol.model import (
    FaultKind,
    Machine,
    Outcome,
    Phase,
    Plan,
    Slot,
    Status,
    Training,
    WaitKind,
    WorkerReport,
)
from resilient_run import slurm
from resilient_run.agent import backends, copy_survey, init_reaper, next_node
from resilient_run.agent.compiler_cache import sharing
from resilient_run.agent.control import ControlSocket, DrainCommand, DrainRequests, UpdateCommand
from resilient_run.agent.leading import Leading
from resilient_run.agent.new_zygote import keep_starting
from resilient_run.agent.session import Presence, RendezvousSession
from resilient_run.agent.stores import Stores
from resilient_run.decisions.cluster import log as ch
from resilient_run.decisions.cluster import node
from resilient_run.decisions.cluster import node_messages as nm
from resilient_run.decisions.cluster.contacts import Contacts
from resilient_run.decisions.cluster.parts import NodePlan, PlanPart
from resilient_run.decisions.job import failover, late_workers
from resilient_run.decisions.members.standby import readiness
from resilient_run.decisions.state import Decision, JobState
from resilient_run.exit_codes import EXIT_CODES, CannotBegin, exit_code
from resilient_run.ext.machines.health.monitor import Health
from resilient_run.ext.machines.node_testing.runner import NodeTests
from resilient_run.ext.machines.record_access import MachineRecords
from resilient_run.ext.machines.slow_ranks import SlownessReport, SlowRanks
from resilient_run.ext.storage import access
from resilient_run.ext.storage.copies import CheckpointCopies
from resilient_run.ext.updates import code_versions
from resilient_run.ext.updates.requests import UpdateRequests
from resilient_run.network import addresses, names, peers
from resilient_run.network.neighbours import Neighbours
from resilient_run.options import Options
from resilient_run.output import web
from resilient_run.output.console import Console
from resilient_run.output.journal import JournalWriter
from resilient_run.output.status import StatusServer
from resilient_run.output.warnings import JobWarnings, NodeWarnings
from resilient_run.rendezvous.tcp.client import ServedRendezvous
from resilient_run.rendezvous.tcp.handshake import job_key
from resilient_run.report.copies import NodeCopies
from resilient_run.report.journal import StepSeen
from resilient_run.report.text import fault_text, place_text, update_text
from resilient_run.threads import in_thread
from resilient_run.waits import Reminder, wait_until_stuck
from resilient_run.workers import environment
from resilient_run.workers.diagnostics import write_error_file
from resilient_run.workers.inheritance import Inheritance
from resilient_run.workers.logs import Logs
from resilient_run.workers.pool import WorkerPool
from resilient_run.zygote import scratch

SHOW_S = 0.25
STORE_LINGER_S = 0.25
UNFIT_S = 3.0  # between two health checks of a node that waits until it may train
WHILE_TRAINING = (WaitKind.SCALE_UP, WaitKind.NEXT_TEST, WaitKind.NEXT_START)  # they delay nothing
SUCCESSFUL = (Outcome.DONE, Outcome.DRAINED, Outcome.SIGNALLED)
ZYGOTE = "the zygote (the process that workers are forked from)"
LOST_ZYGOTE = f"{ZYGOTE} has ended, or is stopped"
_LAST_EVENTS = (ev.WorkerFinished, ev.WorkerFailed, ev.WorkerInterrupted, ev.WorkerExited)


class Agent:
    """Runs one node of one job to its end.

    Args:
        current_training: reads the number of the training that runs. It returns 0 if it cannot.

    Attributes:
        has_seen_end: the whole job has ended, and not only this node.
        was_stopped: it was asked to stop.
        was_drained: `resilient drain` has taken this node out of the job.
        next_training: this node goes on with the job of this training; see trainings.py.
    """

    def __init__(
        self, options: Options, inherited: Inheritance, current_training: Callable[[], int] = int
    ) -> None:
        self._current_training = current_training
        self.options, self.inherited = options, inherited
        self.zygote = zygote = inherited.zygote
        self.console = Console(is_program=options.adapt)
        self.reminder = Reminder("the directories of the logs and checkpoints", self.console.say)
        self.logs = Logs(options)
        inherited.files.callback(self.logs.close)
        max_ranks = options.num_slots * options.config.max_nodes
        self.stores = Stores(
            zygote, self.console.say, max_ranks, options.host, options.master_port, options.ports
        )
        self.journal = JournalWriter(self.logs.run_directory, self.console.say)
        self.node_warnings = NodeWarnings(options.launch.scratch)
        self.job_warnings = JobWarnings(self.console.say)
        self.status = StatusServer(self.logs.run_directory, self.describe)
        others = code_versions.OtherAgents(
            lambda: self._contacts().nodes,
            self._look_around,
            partial(self._ask_for_code, code_versions.QUESTION),
            self._key,
            bool(options.rendezvous.secret),
        )
        code = code_versions.CodeVersions(
            options.launch, options.node, others, self.console.say, self._give_up, inherited.shelf
        )
        self.pool = WorkerPool(
            options,
            inherited,
            self.logs,
            code,
            feed=self.feed,
            say=self.console.say,
            resume=self._advance,
            lost=self._lose_zygote,
            connect=self._connect_to_next_node,
            fail=self._end_with,
        )
        self.compiler_cache = sharing.CacheSharing(
            options.node,
            others._replace(ask=partial(self._ask_for_code, sharing.QUESTION)),
            lambda: self.pool.cache_variables,
            self.console.say,
        )
        self.updates = UpdateRequests(self.pool, lambda: self.state, self._ask_leader)
        self.drains = DrainRequests(options.node, self._ask_leader, self.updates.is_switching)
        self.control = ControlSocket(
            self.logs.run_directory,
            {DrainCommand: self.drains.serve, UpdateCommand: self.updates.serve},
        )
        self.health = Health(
            options,
            see=self.see,
            say=self.console.say,
            processes=self.pool.pids,
            drain=lambda why: self.feed(nm.Unfit(why)),
            is_idle=self._is_idle,
            variables=lambda: environment.of_network(options, self.pool.network_variables),
            budgeted_bytes=lambda: self.pool.memory.ledger.total_bytes,
            step=self._newest_step,
        )
        self.node_tests = NodeTests(
            options,
            zygote,
            self.logs.run_directory,
            see=self.see,
            say=self.console.say,
            spoil=self.pool.injected.spoil,
        )
        self.copies = CheckpointCopies(
            options.checkpoints,
            options.checkpoint_copy_to,
            newest=lambda: self.pool.newest_checkpoint,
            say=self.console.say,
            stored=lambda step: self.journal.add_bucket_step(time.monotonic(), step),
            timeout_s=options.config.start_s,
        )
        self.records = MachineRecords(options.machine_file, self.console.say)
        self.has_seen_end = self.was_stopped = self.was_drained = False
        self.next_training: Training | None = None
        self.leading: Leading | None = None
        self.meeting: RendezvousSession | None = None
        self.survey = copy_survey.CopySurvey(
            self.logs.run_directory,
            self.pool,
            self._whole_plan,
            self._ask_for_copies,
            lambda: self.copies.stored_step,
        )
        self._summary_step = 0  # that of the newest summary at the last `_note_step`
        self.web = web.Web(
            options,
            self.journal.path,
            self.describe,
            self.console.say,
            self.survey.recent,
            self._ask_for_history,
        )
        self.links: next_node.CopyLinks = next_node.CopyLinks(
            self.pool.memory,
            self._hello,
            self._key,
            self.console.say,
            host=self._address_of_training,
            listen=lambda host: self.listener.start(host, options.ports),
        )
        self.listener = peers.Listener(
            self._hello,
            self._key,
            self.console.say,
            self._receive_from_previous_node,
            {
                copy_survey.QUESTION: self.survey.own,
                web.QUESTION: self.web.history,
                next_node.QUESTION: self.links.own_address,
                code_versions.QUESTION: code.answer,
                sharing.QUESTION: self.compiler_cache.answer,
            },
        )
        self.neighbours = Neighbours(
            self._hello,
            self._key,
            self._contacts,
            options.config.max_nodes,
            self.feed,
            options.rendezvous.ttl_s,
        )
        workers = {
            its.worker: WorkerReport(its.worker, Status.STARTING, its.slot)
            for its in inherited.processes
        }
        self.state = node.initial(options.node_config).with_inventory(
            workers=workers, managed=bool(options.config.training.nodes)
        )
        self._events: deque[nm.NodeEvent] = deque()
        self._effects: deque[nm.NodeEffect] = deque()
        self._advancing = False
        self._was_tested_as_standby = False  # in the newest node test, while other nodes trained
        self._wake: asyncio.TimerHandle | None = None
        self._zygote_by_s = 0.0  # when the agent stops trying to replace a lost zygote
        self._import_watch: asyncio.Task[None] | None = None
        self._logged: set[str] = set()
        self._is_disk_empty = False  # a leader forgets the job at its end, maybe before this node
        self._step_read = math.nan, 0  # the time of the last decision, and the step at this time
        self._expects_train_function = _expects_train_function(options)
        self._start_s = time.monotonic()

    # ------------------------------------------------------------ life

    def run(self) -> int:
        """Run until the job or this node ends, and return the exit code.

        Raises:
            ConfigError: the job cannot begin.
        """
        directory = self.options.checkpoint_dir
        locks = directory and not self.options.rendezvous.has_peers
        try:
            with access.claim(directory) if locks else nullcontext():
                return asyncio.run(self._run())
        finally:
            self.reminder.begin("the temporary files to be removed, and the logs to be closed")
            self.console.close()
            self._close_or_keep_stores()
            if self.next_training is None:
                self.zygote.close()
                scratch.remove(self.options.launch.scratch)  # if the zygote could not
                self.inherited.files.close()
            self.journal.close()
            self.reminder.close()

    def _close_or_keep_stores(self) -> None:
        """With --adapt, the processes keep their groups, so their first store stays open."""
        inherited, following = self.inherited, self.next_training
        keeps_groups = self.options.adapt and following is not None and bool(following.nodes)
        if keeps_groups and not self.options.config.training.nodes:
            inherited.stores.callback(self.stores.close_before, math.inf)
        else:
            self.stores.close_before(math.inf)
        if not keeps_groups:
            inherited.stores.close()

    async def _run(self) -> int:
        loop = self.loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._on_bug)
        self._done: asyncio.Future[nm.End] = loop.create_future()
        self._handle_signals()
        init_reaper.reap_if_first(loop, self.zygote.pid)
        await self.web.start()
        self.status.start(loop)  # first, so that each job with a journal answers `resilient status`
        self.survey.start(loop)
        self.control.start(loop)
        self.journal.begin(
            self.options.config,
            self._start_s,
            time.time() - (time.monotonic() - self._start_s),
            os.path.basename(self.options.launch.target),
            node=self.options.node,
            run_id=self.options.run_id,
            checkpoint_dir=self.options.checkpoint_dir,
        )
        is_fit = loop.create_task(self._wait_fit())  # the zygote imports torch meanwhile
        is_probed = loop.create_task(self._probe_gpu_memory(is_fit))
        has_storage = loop.create_task(self._open_storage(is_fit))
        machine = loop.create_task(self.records.read(self.options.machine))
        is_warm = self.pool.open(loop)
        loop.call_later(SHOW_S, self._show)
        try:
            await self._wait_for_imports(is_warm)
            await self._wait_for("the health checks of this node to pass", is_fit)
            await self._wait_for("the probe of --arena", is_probed)
            await self._wait_for("the storage of the checkpoints", has_storage)
            await self._wait_for("the machine file", machine)
            if not self._done.done():
                await self._join(machine.result())
            end = await self._done
            self.next_training = end.next_training
            if end.outcome is Outcome.MISCONFIGURED and self.state.lease.incarnation is None:
                raise ConfigError(end.reason)
            leads = self.leading is not None
            if leads and end.outcome is Outcome.SIGNALLED and not self.has_seen_end:
                self.journal.add_giving_up(time.monotonic(), end.reason, end.outcome)
        finally:
            self.reminder.begin("the workers to end, and this node to leave the rendezvous")
            is_fit.cancel()
            is_probed.cancel()
            has_storage.cancel()
            machine.cancel()
            self.health.stop()
            await self._leave()
            self.status.close(loop)
            self.survey.close(loop)
            self.control.close(loop)
            await self.web.end()
            if self._wake is not None:
                self._wake.cancel()
        self.reminder.begin("the last checkpoint and the report to be written")
        timeout_s = self.options.config.last_write_timeout_s
        await self.pool.writer.finish(timeout_s, has_failed=end.outcome not in SUCCESSFUL)
        await self.records.finish()
        self.console.close()
        if self.next_training is None:
            self.inherited.files.close()
        self._tell_end(end, leads)
        if end.outcome not in SUCCESSFUL and self.next_training is None:
            logs = self.pool.worker_logs.get(end.cause.worker) if end.cause else None
            source = logs.error_file if logs is not None else ""
            write_error_file(self.options.error_file, end.reason, end.cause, source)
        code = await self._finish_copies(end)
        self.was_drained = end.by_command
        return code if self.next_training is None else self._go_on_if_possible(code)

    async def _finish_copies(self, end: nm.End) -> int:
        """Upload the last checkpoint, and return the exit code. If a training follows, that one
        makes up for a failure, so that the other nodes need not wait."""
        self.reminder.begin("the upload of the last checkpoint")
        options, outcome = self.options, end.outcome or Outcome.UNRECOVERABLE
        if outcome is Outcome.DONE:
            self.copies.note_finish()
        if outcome not in SUCCESSFUL or self.next_training is not None:
            await self.copies.finish(0)
        else:
            is_done, config = outcome is Outcome.DONE, options.config
            retry_s = config.last_write_timeout_s if is_done else config.grace_s
            if not await self.copies.finish(retry_s, options.earlier_copies):
                outcome = Outcome.NOT_SAVED
        return exit_code(outcome, end.cause, end.signum)

    def _handle_signals(self) -> None:
        for signum in self.options.signals:
            if signal.getsignal(signum) is not signal.SIG_IGN:
                self.loop.add_signal_handler(signum, self.feed, nm.Signalled(signum))
        for signum in (signal.SIGUSR1, signal.SIGUSR2):
            self.loop.add_signal_handler(signum, self.pool.forward, signum)
        while self.inherited.signals:
            self.loop.call_soon(self.feed, nm.Signalled(self.inherited.signals.pop()))

    def _go_on_if_possible(self, code: int) -> int:
        """Give up the next training if this node must end, and return its exit code."""
        if self.state.stop.asked or self.state.stop.signalled_s:
            self.was_stopped = True
            why, code = "it was asked to stop", code or EXIT_CODES[Outcome.DRAINED]
        elif self.pool.processes:
            has_peers = self.options.rendezvous.has_peers
            why = "a process does not end after SIGKILL"
            code = EXIT_CODES[Outcome.NODE_LOST if has_peers else Outcome.UNRECOVERABLE]
            self.has_seen_end = not has_peers
        else:
            return code
        self.console.say(f"this node does not begin the next training, because {why}")
        self.next_training = None
        return code

    async def _join(self, machine: Machine) -> None:
        """Join the job, unless the script has gone on to another one while this node started."""
        number = await asyncio.wrap_future(in_thread(self._current_training))
        if number and number != self.options.config.training.number and self.inherited.is_first:
            reason = "this node has found an older training"
            if not self._done.done():
                self._done.set_result(nm.End(reason, None, next_training=Training(number)))
        elif not self._done.done():
            self.inherited.desk.start(self.logs.run_directory)
            self.reminder.begin("the address of the rendezvous")
            await self._meet(machine)
            self.pool.call_inherited()
            self.health.start()

    async def _wait_for(self, what: str, *futures: asyncio.Future[Any]) -> None:
        """Wait until one of these futures or the job is done. For `what`, see `Reminder`."""
        if not self._done.done():
            self.reminder.begin(what)
            await asyncio.wait([*futures, self._done], return_when=asyncio.FIRST_COMPLETED)

    async def _wait_for_imports(self, is_warm: asyncio.Future[None]) -> None:
        """Wait until the zygote can fork workers."""
        self._watch_imports(is_warm)
        await self._wait_for(f"{ZYGOTE} to import {self._preloaded}", is_warm)

    @property
    def _preloaded(self) -> str:
        return ", ".join(("torch", *self.options.launch.preload))

    def _watch_imports(self, is_warm: asyncio.Future[None]) -> None:
        """Give up the zygote if it gets stuck in its imports."""

        async def watch() -> None:
            how = await wait_until_stuck(self.zygote.pid, self.options.config.start_s)
            self._lose_zygote(f"{ZYGOTE} should import {self._preloaded}, but {how}")

        task = self._import_watch = self.loop.create_task(watch())
        is_warm.add_done_callback(lambda _: task.cancel())

    async def _probe_gpu_memory(self, is_fit: asyncio.Task[None]) -> None:
        await asyncio.wait([is_fit])  # a long check may need the GPUs for itself
        await self.pool.probe_gpu_memory()

    async def _wait_fit(self) -> None:
        """Wait until the health checks allow this node to train."""
        try:
            while why := await self.health.look():
                self.feed(nm.Unfit(why))
                await asyncio.sleep(UNFIT_S)
        except ConfigError as error:  # a broken machine can crash a check, and then others go on
            has_peers = self.options.rendezvous.has_peers
            self._end_with(CannotBegin(str(error), Outcome.UNFIT) if has_peers else error)
            return
        if self.state.arrival.unfit_s is not None:
            self.console.say("this node is clean again")

    async def _open_storage(self, is_fit: asyncio.Task[None]) -> None:
        """Try the storage, and download a newer checkpoint. A broken disk is a matter of health."""
        options = self.options
        await asyncio.wait([is_fit])
        try:
            if options.checkpoint_dir:
                arguments = options.checkpoint_dir, options.rendezvous.has_peers
                await asyncio.wrap_future(in_thread(access.try_directory, *arguments))
            await self.copies.start()
        except ConfigError as error:
            self._end_with(error)

    async def _meet(self, machine: Machine) -> None:
        """Join the rendezvous."""
        options = self.options
        address = ""
        if options.rendezvous.has_peers:
            address = await self.listener.start(options.host, options.ports)
        rendezvous = await backends.open_rendezvous(options.rendezvous, self.console.say)
        self.meeting = RendezvousSession(
            rendezvous,
            Presence(
                options.node,
                options.num_slots,
                address,
                identity=names.identity() if options.rendezvous.has_peers else "",
                role=options.role,
            ),
            feed=self.feed,
            fail=self._end_with,
            say=self.console.say,
            is_dead=names.is_dead,
            reaches=lambda node, address: peers.reaches(node, address, self._hello(), self._key()),
            changed=self._on_nodes_changed,
        )
        self.meeting.start()
        serves = isinstance(rendezvous, ServedRendezvous) and rendezvous.serves
        self.feed(nm.Opened(serves, machine))

    async def _leave(self) -> None:
        """End all workers of this node, and then tell the other nodes."""
        self.neighbours.close()
        self.node_tests.close()
        self.compiler_cache.close()
        if self.leading is not None:
            self.leading.stop()
        gone = await self.pool.wait_all_gone(goes_on=self.next_training is not None)
        self.pool.close()
        if self.next_training is not None:
            self.pool.leave_to_next_job()
            published = self.state.plans.published
            self.inherited.code = published.code if published else self.inherited.code
        if self.meeting is not None:
            await self.meeting.end(certain=gone)
        self.listener.close()  # last: for the other nodes, this is the end of the agent

    def _tell_end(self, end: nm.End, leads: bool) -> None:
        """Write the report if this node leads, or else one line if the job has not succeeded."""
        self.job_warnings.print_due()
        following = end.next_training
        if following is not None and not following.nodes and self.has_seen_end:
            journal = f". The journal is {self.journal.path}" * leads
            self.console.say(f"{end.reason}. So the script starts again{journal}")
        elif end.outcome is not None and leads and self.pool.plan is not None:
            logs = self.pool.worker_logs.get(end.cause.worker) if end.cause else None
            # A rank does not print the traceback of a failed collective.
            is_shown = logs is not None and logs.is_shown
            is_shown &= end.cause is None or end.cause.kind is not FaultKind.COLLECTIVE
            self.console.report(
                self.journal,
                end.outcome,
                self.pool.managed,
                self.options.checkpoint_dir,
                written_step=self.pool.newest_checkpoint or 0,
                with_traceback=not is_shown,
            )
        elif end.outcome is not Outcome.DONE:
            if end.cause is not None and end.outcome not in SUCCESSFUL:
                self.console.say(f"FAILED: {fault_text(end.cause, with_message=True)}")
                self.console.say(place_text(end.cause))
            self.console.say(end.reason)
        if end.outcome is Outcome.DONE and following is None:
            self._tell_unused_options(leads)

    def _tell_unused_options(self, leads: bool) -> None:
        """Keep the user from taking a job for a practice, or for one that can be continued."""
        has_peers = self.options.rendezvous.has_peers
        where = " of this node" if has_peers else ""
        for spec in self.pool.injected.missed(has_peers=has_peers, leads=leads):
            self.console.say(f"--inject {spec} did not happen: no rank{where} came to this place")
        for spec in self.inherited.desk.missed():
            self.console.say(f"--inject {spec} did not happen: no instance{where} was ready then")
        if self.options.checkpoint_dir and leads and self._is_disk_empty:
            self.console.say("--checkpoint-dir had no effect: the job has made no protected step")

    def _on_bug(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """End the job after an exception in a callback, which is a bug of resilient-run."""
        error = context.get("exception")
        if isinstance(error, (OSError, RendezvousError)):
            # It is an error of the network in a task that nobody waits for any more.
            text = f"{context['message']}: {error}"
            if text not in self._logged:  # asyncio repeats some errors a thousand times a second
                self._logged.add(text)
                self.console.say(text)
            return
        self._end_with(error if isinstance(error, Exception) else RuntimeError(context["message"]))

    def _end_with(self, error: Exception) -> None:
        if isinstance(error, RendezvousError) and not isinstance(error, ConfigError):
            # The store has lost its content.
            self._give_up(str(error))
        elif isinstance(error, OSError):
            # For example, no file descriptor is left, or a directory has been removed.
            self._give_up(f"this machine refuses what the agent needs: {error}")
        elif not self._done.done():
            self._done.set_exception(error)

    def _lose_zygote(self, reason: str = LOST_ZYGOTE) -> None:
        """Replace the zygote, whose workers end with it. End this node if that is not possible."""
        self.pool.kill_without_zygote()
        if self._import_watch is not None:
            self._import_watch.cancel()
        if self.pool.is_warm is not None and self.pool.is_warm.done():
            self._zygote_by_s = time.monotonic() + self.options.config.outage_timeout_s
        if not self.pool.managed:  # the script has no state here
            self._give_up(reason)
            return
        try:
            theirs = self.zygote.reopen()
        except OSError as error:
            self._end_with(error)
            return
        self.console.say(f"{reason}. A new one takes its place, and the node keeps its memory")

        async def start() -> None:
            how = await keep_starting(self.zygote, theirs, self.options, self._zygote_by_s)
            self.pool.kill_without_zygote()
            self._give_up(f"{reason}, and --outage-timeout is over. The last new one {how}")

        task = self._import_watch = self.loop.create_task(start())
        task.add_done_callback(lambda _: theirs.close())  # so the socket shows the next loss
        self.pool.expect_zygote().add_done_callback(lambda _: task.cancel())

    def _give_up(self, reason: str) -> None:
        """End this node before all events and effects that wait, and record the end of its workers
        for the report."""
        if self._done.done():
            return
        job = self.leading.job if self.leading is not None else None
        decided = (job.outcome, job.root_cause, job.phase is Phase.CLOSED) if job else ()
        reports = (report.event for report in self.state.outbox.reports)
        exits = (event for event in reports if isinstance(event, ev.WorkerExited))
        unread = [event for event in exits if job and job.worker(event.worker)]
        self._decide(nm.Broke(reason, *decided))
        end = next(effect for effect in self._effects if isinstance(effect, nm.End))
        self._effects.clear()
        self._done.set_result(end)
        if self.leading is not None:
            if self.pool.plan is not None:  # otherwise `_tell_end` prints the reason
                self.console.say(reason)
            self.leading.stop_after([*unread, *self.pool.ends(reason)])
            if end.outcome not in SUCCESSFUL:
                self.journal.add_giving_up(time.monotonic(), reason, Outcome.UNRECOVERABLE)

    # ------------------------------------------------------------ event -> decision -> effects

    def see(self, event: ev.Event) -> None:
        """Take in an event of a worker or of this machine."""
        if isinstance(event, ev.NodeTested):
            event = self.health.with_links(event)
        elif isinstance(event, ev.HealthCheckFailed | ev.HealthRestored):
            self.pool.note_health(event)
        self.feed(nm.Seen(event))

    def _ask_leader(self, request: ev.Event) -> None:
        """Pass on an event of a command, if this node has joined the job."""
        if self.state.lease.incarnation is not None:
            self.see(request)

    def feed(self, event: nm.NodeEvent) -> None:
        """Take in an event, and carry out its effects, unless the worker pool holds them back."""
        if isinstance(event, nm.Seen) and isinstance(event.event, _LAST_EVENTS):
            self._report_warnings()  # this event may end the job
        self._events.append(event)
        self._advance()

    def _report_warnings(self) -> None:
        for warned in self.node_warnings.read_new():
            self.feed(nm.Seen(warned))

    def _advance(self) -> None:
        if self._advancing:
            return  # an effect has caused this event, which comes after the other effects
        self._advancing = True
        try:
            # A node that has ended still handles signals, but an agent that has raised does not.
            while not self.pool.is_holding and (self.state.closed or not self._done.done()):
                if self._effects:
                    self._carry_out(self._effects.popleft())
                elif self._events:
                    self._decide(self._events.popleft())
                else:
                    return
        except (ConfigError, OSError) as error:
            self._end_with(error)
        finally:
            self._advancing = False

    def _decide(self, event: nm.NodeEvent) -> None:
        now_s = time.monotonic()
        decision = node.step(self.state, event, now_s)
        before, self.state = self.state, decision.state
        if before.waits_s is None and self.state.waits_s is not None and self.state.plans.published:
            self.console.say(
                "this node has no lease, so its ranks do not train: waits for the rendezvous, for "
                f"{self.state.config.give_up_s:g} s at most"
            )
        if not self.state.closed:
            self.pool.allow_checkpoints(node.may_enter(self.state, now_s))
        if self.health.uses_devices and self._has_ranks():
            self.health.free_devices()
        if self.options.rehearse:
            self._rehearse_if_standby()
        self._effects.extend(decision.effects)
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        if decision.wake_s is not None:
            self._wake = self.loop.call_at(decision.wake_s, self.feed, ev.TimePassed())
        if isinstance(event, nm.Changed) and isinstance(event.change, PlanPart):
            self._close_stores(event.change.plan.generation)
            self.pool.code.follow(event.change.plan)
            self.compiler_cache.follow(event.change.plan)
        elif isinstance(event, nm.Changed) and isinstance(event.change, ch.Closed):
            if not self.has_seen_end:
                slurm.tell_end()
                self.updates.end_with_job()
            self.has_seen_end, self.was_stopped = True, event.change.signum is not None

    def _carry_out(self, effect: nm.NodeEffect) -> None:
        match effect:
            case nm.EnterGeneration(plan, in_new_processes):
                self._enter(plan, in_new_processes)
            case nm.Fence(generation, reason):
                self.console.say(f"the ranks of this node stop: {reason}")
                self.pool.abort_all(generation, reason)
            case nm.CarryOut(ev.AnswerRelease() as answer):
                self.drains.answer(answer)
            case nm.FollowUpdate():
                self.updates.follow(effect)
            case nm.CarryOut(ev.Persist() as order):
                self.copies.writes_last |= 0 in order.shards
                self._do(order)
            case nm.CarryOut(inner):
                self._do(inner)
            case nm.ProbeWriters(workers):
                self.feed(nm.WritersProbed(self.pool.stopped_among(workers)))
            case nm.LimitCheckpoints(within_s):
                self.loop.call_later(within_s, self.copies.cancel)
                self.loop.call_later(within_s, self.pool.writer.cancel)
            case nm.NotifyScript():
                self.pool.notify(effect)
            case nm.Say(text):
                self.console.say(text)
            case nm.End():
                if not self._done.done():
                    self._done.set_result(effect)
            case _:
                self._request(effect)

    def _request(self, effect: nm.NodeEffect) -> None:
        """Carry out an effect that needs the rendezvous."""
        assert self.meeting is not None
        match effect:
            case nm.ProbeLeader():
                self.meeting.probe_leader()
            case nm.Register(evict):
                self.meeting.register(evict)
            case nm.Abstain():
                self.meeting.abstain()
            case nm.Expel(peer, term):
                self.meeting.expel(peer, term)
                if term is None:
                    # The job may have ended, and this agent learns it a moment later. Then no
                    # message is due.
                    self.loop.call_later(SHOW_S, self._tell_dead, peer.node)
            case nm.Campaign():
                self.meeting.campaign()
            case nm.SendReports(reports):
                self.meeting.report(reports)
            case nm.Advise(event):
                self.meeting.advise(event)
            case nm.Forget(up_to):
                self.meeting.forget(up_to)
            case nm.Lead(term):
                self._lead(term)
            case nm.StepDown():
                self._step_down()

    def _do(self, effect: ev.Effect) -> None:
        """Carry out an effect of the leader on workers of this node."""
        if isinstance(effect, ev.StartWorker):
            plan = self.state.plans.newest
            self.pool.start_worker(effect, plan)
            if plan is not None and not self.pool.managed:
                self._close_stores(plan.generation)
        elif isinstance(effect, ev.RunNodeTest):
            self._test(effect)
        else:
            self.pool.carry_out(effect)
        if isinstance(effect, ev.AbortGeneration):
            # This frees the workers that are still blocked in the store.
            self._close_stores(effect.generation + 1)

    def _test(self, order: ev.RunNodeTest) -> None:
        """Begin a node test. While the job trains, it leaves the GPUs to a long check."""
        self._was_tested_as_standby = bool(order.busy) and not self._has_ranks()
        if not order.busy:
            self.health.free_devices()
        slots = {Slot(self.options.node, i) for i in range(self.options.num_slots)}
        unused = slots if self.health.uses_devices else self.state.inventory.unfit
        self.node_tests.begin(order, unused, self.pool.network_variables)
        self.node_tests.note_nodes(self._contacts().nodes)

    def _has_ranks(self) -> bool:
        plan = self.state.plans.newest
        return plan is not None and plan.own is not None

    def _newest_step(self) -> int | None:
        """Return the newest step of any script on this node, or None if it has no ranks."""
        steps = self.pool.describe()["steps"].values()
        # Dead ranks keep the driver busy, too.
        return max(steps, default=0 if self._has_ranks() else None)

    def _is_idle(self) -> bool:
        """Return whether this is a standby node whose GPUs are free. A worker that has had a rank
        or has rehearsed keeps its GPU."""
        is_standby = self.state.plans.newest is not None and not self._has_ranks()
        has_trained = any(its.generation >= 0 for its in self.state.inventory.workers.values())
        is_taken = has_trained or self.pool.rehearsals.has_lent_devices
        return is_standby and not is_taken and not self.node_tests.is_running

    def _rehearse_if_standby(self) -> None:
        """Let the workers of a standby node rehearse, when its checks have left the GPUs. The node
        test comes first, and also shows that the job trains."""
        plan = self.state.plans.published
        is_due = self._was_tested_as_standby or not self.options.config.node_test_timeout_s
        is_checking = self.node_tests.is_running or self.health.uses_devices
        if plan is not None and is_due and not is_checking and not self._has_ranks():
            self.pool.rehearse(plan)

    def _enter(self, plan: NodePlan, in_new_processes: bool) -> None:
        if plan.own is not None:
            self._was_tested_as_standby = False
            self.node_tests.free_devices()
        self.inherited.desk.enter(plan.own.node_rank if plan.own else None, plan.num_nodes)
        self.pool.enter(plan, in_new_processes)
        if self.leading is None:
            self.loop.call_soon(self.console.tell_plan, plan)

    def _close_stores(self, before: int) -> None:
        self.loop.call_later(STORE_LINGER_S, self.stores.close_before, before)

    # ------------------------------------------------------------ leadership

    def _lead(self, term: int) -> None:
        self._step_down(resign=False)
        assert self.meeting is not None and self.meeting.lease is not None
        if self.options.rendezvous.has_peers:
            self.console.say(f"this node leads (term {term})")
        mode = self.options.slow_ranks
        self.leading = Leading(
            self.meeting.rendezvous,
            self.meeting.lease,
            term,
            self.options.config,
            None if mode == "off" else SlowRanks(replaces=mode == "replace"),
            self.stores,
            on_decision=self._on_decision,
            took_over=self._took_over,
            found_slow=self._tell_slow,
            changed=self.neighbours.note_change,
            doubt=self.neighbours.doubt,
            stopped=self.meeting.campaign,
            fail=self._end_with,
        )
        self.neighbours.led = self.leading.contacts.nodes
        self.leading.start()

    def _step_down(self, *, resign: bool = True) -> None:
        leading, self.leading = self.leading, None
        if leading is not None:
            leading.stop()
            if resign and self.meeting is not None:
                self.meeting.resign(leading.term)

    def _on_decision(
        self, before: JobState, event: ev.Event, decision: Decision, now_s: float
    ) -> None:
        # The last step tells for how long the ranks have waited for a node that is lost.
        if decision.faults and before.phase is Phase.RUNNING and (seen := self._step_seen(before)):
            self.journal.add_step(now_s, seen)
        is_repeated = isinstance(event, ev.Warned) and not self.job_warnings.note(event, now_s)
        has_news = decision.effects or decision.faults or decision.cause or decision.wait
        if not is_repeated or has_news or decision.state.phase is not before.phase:
            self.journal.add(now_s, event, decision)
        self.records.write(decision.effects)
        self._is_disk_empty = decision.state.persisted_step is None
        if now_s != self._step_read[0]:  # thousands of decisions may come at once
            self._step_read = now_s, self.pool.newest_step
        # The message comes after the effects, because a slow terminal must not delay a recovery.
        self.loop.call_soon(self.console.tell, before, event, decision, now_s, self._step_read[1])

    def _step_seen(self, job: JobState) -> StepSeen | None:
        """Return the newest step of the ranks of this node, or None if they have made none."""
        ranks = self.pool.describe()
        ages_s = [age_s for age_s in ranks["last_step_s"].values() if age_s is not None]
        if not (job.managed and ages_s and job.is_current(ranks["generation"])):
            return None
        return StepSeen(ranks["generation"], max(ranks["steps"].values()), min(ages_s))

    def _note_step(self, job: JobState) -> None:
        """Give the journal the newest step. A leader without ranks takes it from a new summary."""
        assert self.leading is not None
        seen, known = self._step_seen(job), self.leading.state.slow_ranks
        if known and known.step != self._summary_step and job.is_current(known.generation):
            seen = seen or StepSeen(known.generation, known.step, None)
            self._summary_step = known.step
        if seen is not None:
            self.journal.add_step_if_due(time.monotonic(), seen)

    def _tell_slow(self, finding: SlownessReport) -> None:
        known = self.leading.state.slow_ranks if self.leading else None
        step = max(self.pool.newest_step, known.step if known else 0)  # this node may have no rank
        self.console.say(f"step {step}: {finding.text}")

    def _took_over(self, state: JobState, inputs: failover.FailoverInputs, now_s: float) -> None:
        if self.leading is not None and not inputs.is_beginning:
            contacts = self._contacts()
            has_heard = contacts.leader in (None, self.options.node)
            before = contacts.former_leader if has_heard else contacts.leader
            self.journal.add_failover(now_s, inputs, self.leading.term, state, before or "")

    # ------------------------------------------------------------ other agents

    def _hello(self) -> peers.AgentHello:
        return peers.AgentHello(self.options.node, self.state.lease.incarnation)

    def _key(self) -> bytes:
        """Return the key of the liveness ports. Nobody has it before the rendezvous is open."""
        secret = self.meeting.rendezvous.secret if self.meeting is not None else os.urandom(32)
        return job_key(secret, self.options.rendezvous.run_id, peers.PURPOSE)

    def _receive_from_previous_node(self, hello: peers.AgentHello, fd: int) -> None:
        if hello.rank is None:
            self.pool.writer.receive(fd)
        else:
            self.pool.peer_pages.receive(hello.rank, fd)

    async def _connect_to_next_node(self, rank: int | None) -> peers.Connection | None:
        """Open a connection to the next node of the ring. rank: see `AgentHello`."""
        plan = self.pool.plan
        other = self._contacts().nodes.get(plan.next_node) if plan is not None else None
        return None if other is None else await self.links.connect(other, rank)

    def _address_of_training(self) -> str:
        variables = {**os.environ, **self.pool.network_variables}
        return addresses.address_of_training(variables, self.options.interface)

    async def _ask_for_copies(self, name: str) -> NodeCopies | None:
        if (other := self._contacts().nodes.get(name)) is None:
            return None
        question, timeout_s = copy_survey.QUESTION, copy_survey.TIMEOUT_S
        return await peers.ask(other, self._hello(), self._key(), question, NodeCopies, timeout_s)

    async def _ask_for_history(self) -> bytes | None:
        """Return what the page of the leader shows of the past, or None if it does not answer."""
        if (name := self._contacts().leader) is None:
            return None
        if name not in self._contacts().nodes:  # a node of a large job knows only a few others
            await self._look_around()
        if (leader := self._contacts().nodes.get(name)) is None:
            return None
        limits = web.HISTORY_TIMEOUT_S, web.MAX_HISTORY_BYTES
        return await peers.ask(leader, self._hello(), self._key(), web.QUESTION, bytes, *limits)

    async def _ask_for_code(self, subject: str, name: str, topic: str) -> bytes | None:
        """Ask another agent for source files, or for compiled ones."""
        if (other := self._contacts().nodes.get(name)) is None:
            return None
        question = f"{subject}:{topic}"
        limits = code_versions.TIMEOUT_S, code_versions.MAX_ANSWER_BYTES
        return await peers.ask(other, self._hello(), self._key(), question, bytes, *limits)

    def _on_nodes_changed(self) -> None:
        self.node_tests.note_nodes(self._contacts().nodes)
        if not self._done.done():
            self.neighbours.note_change()

    def _contacts(self) -> Contacts:
        return self.meeting.contacts if self.meeting is not None else Contacts()

    async def _look_around(self) -> bool:
        return self.meeting is not None and await self.meeting.look_around()

    async def _whole_plan(self) -> Plan | None:
        """Return the newest published plan. It is read once, and only if somebody asks for it."""
        if (own := self.state.plans.published) is None or (meeting := self.meeting) is None:
            return None
        if meeting.whole_plan is None or meeting.whole_plan.generation < own.generation:
            await meeting.look_around()
        whole = meeting.whole_plan
        return whole if whole is not None and whole.generation >= own.generation else None

    def _tell_dead(self, name: str) -> None:
        if not self._done.done():
            self.console.say(f"node {name}: its agent is gone")

    # ------------------------------------------------------------ for people

    def _show(self) -> None:
        if self._done.done():
            return
        self.loop.call_later(SHOW_S, self._show)
        if self.state.lease.incarnation is not None:
            self._report_warnings()
        self.job_warnings.print_due(time.monotonic())
        if self.pool.managed:
            self.console.show(self.describe())
        job = self.leading.job if self.leading is not None else None
        if job is not None and job.phase is Phase.RUNNING:
            self._note_step(job)
        if self.meeting is None:
            return  # `_run` names the waits before the rendezvous
        if what := self._awaited():
            self.reminder.continue_with(what)
        else:  # the next call ends this wait, unless the event loop is blocked
            self.reminder.begin("a call that blocks resilient-run, such as a write to --log-dir")

    def _awaited(self) -> str:
        """Return what this node waits for after it has opened the rendezvous, or ""."""
        job = self.leading.job if self.leading is not None else None
        if self.state.lease.incarnation is None or self.state.waits_s is not None:
            return "the rendezvous to give this node a lease"
        if job is not None and job.wait is not None and job.wait.kind not in WHILE_TRAINING:
            is_for_workers = job.wait.kind is WaitKind.WORKERS
            return late_workers.in_words(job) if is_for_workers else job.wait.text
        plans = self.state.plans
        if plans.newest is None or (self.pool.managed and plans.published is None):
            return "the leader to give ranks to this node"
        if self._expects_train_function and self.pool.processes and not self.pool.managed:
            has_trained = any(self.pool.describe()["steps"].values())
            return "" if has_trained else "the script to call its train function"
        return ""

    def describe(self) -> dict[str, Any]:
        """Return what this node does now, for `resilient status`, the progress line and `Web`."""
        pool = self.pool.describe()
        phase = self._phase()
        if phase == Phase.FORMING.value and "training" in pool["states"].values():
            phase = Phase.RUNNING.value  # an unmodified script stays in the phase FORMING
        return {
            "phase": phase,
            "leads": self.leading is not None,
            "wait": self._wait(),
            "standby": self._standby(),
            "update": update_text(self.state.update) if self.state.update else "",
            **pool,
            "since_s": round(time.monotonic() - self._start_s, 3),
        }

    def _wait(self) -> dict[str, Any] | None:
        """Return the wait of the job if this node leads."""
        job = self.leading.job if self.leading is not None else None
        if job is None or job.wait is None or job.wait.kind is WaitKind.NEXT_TEST:
            return None
        until_s = job.wait.until_s
        left_s = None if until_s is None else until_s - time.monotonic()
        return {"kind": job.wait.kind.value, "text": job.wait.text, "left_s": left_s}

    def _standby(self) -> dict[str, str]:
        """Say whether the nodes without ranks are ready. Only the leader knows this of others."""
        if self.leading is not None and self.leading.job is not None:
            return readiness(self.leading.job)
        plan, own = self.state.plans.newest, self.options.node
        if plan is None or plan.own is not None:
            return {}
        num_ready = sum(its.status is Status.READY for its in self.state.inventory.workers.values())
        if not self.state.inventory.workers:
            return {own: "not ready: it has no workers; the leader says why"}
        if num_ready < len(self.state.inventory.workers):
            return {own: "not ready: its workers are starting"}
        return {own: f"ready, {self.node_tests.summary}"}

    def _phase(self) -> str:
        """Return the phase of the job if this node leads, or else the phase of this node."""
        job = self.leading.job if self.leading is not None else None
        if job is not None:
            return job.phase.value
        if self.state.lease.fenced or self.state.lease.is_lost:
            return "without a lease"
        plans = self.state.plans
        if plans.published is None:
            return "forming"
        return "running" if plans.entered == plans.published.generation else "waiting"


def _expects_train_function(options: Options) -> bool:
    """Return whether the script seems to have a train function.

    Until a script calls this function, it looks like an unmodified one, which may do anything for
    any time. So the guess only causes lines, and never ends a job.
    """
    if options.launch.kind == "script" and os.path.isfile(options.launch.target):
        with suppress(OSError), open(options.launch.target, "rb") as file:
            if b"@resilient.train" in file.read(1 << 20):
                return True
    return options.adapt or bool(options.checkpoint_dir)
