"""The agent's care for the checkpoints on disk and in object storage."""

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any

from msgspec.structs import replace

from resilient.core.places import place_of
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.model import (
    Outcome,
)
from resilient.core.protocol.node_memory.disk_turns import disk_cost_ns
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.storage import (
    CheckpointOptions,
    InBucket,
    LeaveRandom,
    MayPersist,
    Persist,
    Persisted,
    SaveEnded,
    ScanCheckpoints,
    StorageSettings,
)
from resilient.errors import ConfigError
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.control import CommandHandler, SaveCommand
from resilient_run.core.agent.service import AgentResult, AgentService, Handlers, Preparation
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.rules import node_rules
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.exit_codes import SUCCESSFUL, exit_code
from resilient_run.core.journal.lines import Header
from resilient_run.core.journal.writer import digest_of
from resilient_run.core.threads import in_thread
from resilient_run.core.workers import probe
from resilient_run.core.workers.hooks import LastReport
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.ext.storage import access, saves
from resilient_run.ext.storage.claim_keeper import ClaimKeeper
from resilient_run.ext.storage.copies import CheckpointCopies
from resilient_run.ext.storage.node_policy import ProbeWriters, WritersProbed
from resilient_run.options import Options
from resilient_run.report.copies import NodeCopies


class StorageService(AgentService):
    """The checkpoint directory of one job.

    Raises:
        ConfigError: another job uses the directory.
    """

    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._options, self._agent, self._memory = options, agent, agent.memory.shared
        self._checkpoints = _checkpoint_options(options)
        if not options.rendezvous.has_peers:
            agent.cleanup.enter_context(access.lock_directory(options.checkpoint_dir))
        self._claims = ClaimKeeper(options, agent)
        self._copies = CheckpointCopies(
            self._checkpoints,
            options.checkpoint_copy_to,
            newest=lambda: newest_checkpoint(agent),
            claim=lambda: self._claims.status,
            say=agent.say,
            stored=lambda step: agent.journal.add_remark(time.monotonic(), InBucket(step)),
            timeout_s=options.config.start_s,
        )
        self._saves = saves.SaveRequests(
            options, agent, self._checkpoints, newest=lambda: newest_checkpoint(agent)
        )
        self._needs_writer = bool(options.checkpoint_every)  # until it has been started
        self._may_persist = True
        self._records_ordered = -1, -1  # the attempt and the step of the last `_persist`
        self._persisted_by_ended = 0  # the newest step on disk that dead workers have reported
        self._is_disk_empty = False  # a leader forgets the job at its end, maybe before this node

    def preparations(self) -> Iterable[Preparation]:
        return [Preparation("the storage of the checkpoints", self._open_storage)]

    async def _open_storage(self) -> None:
        """Try the storage, and download a newer checkpoint. A broken disk is a matter of health."""
        directory, has_peers = self._options.checkpoint_dir, self._options.rendezvous.has_peers
        try:
            await asyncio.wrap_future(in_thread(access.try_directory, directory, has_peers))
            await self._copies.start()
        except ConfigError as error:
            self._agent.fail(error)

    def add_to_header(self, header: Header) -> Header:
        return replace(header, checkpoints=digest_of(self._checkpoints.directory))

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        checkpoints = self._checkpoints
        return StorageSettings(checkpoints).into(
            replace(settings, is_durable=checkpoints.is_regular)
        )

    # ------------------------------------------------------------ orders to the workers

    def effects(self) -> Handlers:
        return {
            Persist: self._persist,
            ProbeWriters: self._probe,
            ScanCheckpoints: lambda order: self._agent.processes.send(order.worker, order),
        }

    def commands(self) -> Mapping[type[Any], CommandHandler]:
        return {SaveCommand: self._saves.serve}

    def questions(self) -> Mapping[str, Callable[..., Awaitable[object]]]:
        return {saves.QUESTION: self._saves.answer}

    def _probe(self, order: ProbeWriters) -> None:
        stopped = probe.stopped_among(order.workers, self._agent.processes)
        self._agent.pump.feed(WritersProbed(stopped))

    def _persist(self, order: Persist) -> None:
        """Have a worker write a checkpoint.

        A rank may have died, or found the disk full, before it has written its rank-local state. So
        the worker first writes the records in the store of this node.
        """
        self._copies.writes_last |= 0 in order.shards
        send, memory = self._agent.processes.send, self._agent.memory
        send(order.worker, self._claims.status)
        if (order.attempt, order.step) != self._records_ordered:  # once for all writers of the node
            self._records_ordered = order.attempt, order.step
            memory.received_records.flush()
            send(order.worker, LeaveRandom(order.step))
        send(order.worker, order)

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        """Keep the workers from writing while this node may have lost its lease."""
        self._claims.follow(now_s)
        state = self._agent.state
        if (
            not state.closed
            and (allowed := node_rules.may_enter(state, now_s)) != self._may_persist
        ):
            self._may_persist = allowed
            for process in self._agent.processes.values():
                process.send(MayPersist(allowed))

    def on_effect(self, effect: object) -> None:
        if isinstance(effect, nm.LimitCheckpoints):
            asyncio.get_running_loop().call_later(effect.within_s, self._copies.cancel)

    def on_job_end(self) -> None:
        self._claims.has_job_ended = True

    # ------------------------------------------------------------ what is on disk

    def on_message(self, process: WorkerProcess, message: wire.FromWorker) -> None:
        if isinstance(message, Persisted):
            self._agent.pump.see(message)
        elif isinstance(message, SaveEnded):
            self._saves.ended = message
        elif isinstance(message, ev.WorkerReady):
            process.send(self._claims.status)
            if self._needs_writer:
                self._needs_writer = False
                self._agent.memory.writer.start()

    def add_to_report[Report: LastReport](self, process: WorkerProcess, report: Report) -> Report:
        """Add a newer step that the writer process has published."""
        if (written := self._memory.durable_step) > (report.durable_step or 0):
            report = replace(report, durable_step=written)
        if isinstance(report, ev.WorkerExited):
            self._persisted_by_ended = max(self._persisted_by_ended, report.durable_step or 0)
        return report

    def add_to_copies(self, copies: NodeCopies) -> NodeCopies:
        return replace(
            copies,
            disk_step=max(newest_checkpoint(self._agent) or 0, self._persisted_by_ended),
            bucket_step=self._copies.stored_step or 0,
            disk_options=self._checkpoints,
            disk_cost_s=disk_cost_ns(self._memory) / 1e9,
        )

    def on_leader_decision(
        self, before: JobState, event: ev.Event, decision: Decision, now_s: float
    ) -> None:
        self._is_disk_empty = decision.state.durable_step is None

    # ------------------------------------------------------------ the end

    def report(self, result: AgentResult) -> None:
        """Keep the user from taking the job for one that can be continued."""
        is_last = result.end.outcome is Outcome.DONE and not self._agent.host.goes_on
        if is_last and result.leads and self._is_disk_empty:
            self._agent.say("--checkpoint-dir had no effect: the job has made no protected step")

    async def finish(self, result: AgentResult) -> AgentResult:
        try:
            return await self._upload_last(result)
        finally:
            await self._claims.release()

    async def _upload_last(self, result: AgentResult) -> AgentResult:
        """Upload the last checkpoint. If another job follows, that one makes up for a failure, so
        that the other nodes need not wait."""
        self._agent.reminder.begin("the upload of the last checkpoint")
        end, config = result.end, self._options.config
        if end.outcome is Outcome.DONE:
            self._copies.note_finish()
        if end.outcome not in SUCCESSFUL or self._agent.host.goes_on:
            await self._copies.finish(0)
            return result
        retry_s = config.last_write_timeout_s if end.outcome is Outcome.DONE else config.grace_s
        if await self._copies.finish(retry_s, self._options.earlier_copies):
            return result
        return result._replace(code=exit_code(Outcome.NOT_SAVED, end.cause, end.signum))


def newest_checkpoint(agent: AgentContext) -> int | None:
    """Return the newest step that this node knows to be on disk, or 0.

    None: rank 0, which writes the checkpoints, is on another node.
    """
    plan = agent.pool.plan
    if plan is None or all(member.rank != 0 for member in plan.members):
        return None
    # A spare may remember a checkpoint that a roll-back has given up.
    ranks = agent.heartbeats.living_ranks().values()
    steps = (process.page.read().durable_step or 0 for process in ranks)
    return max([agent.memory.shared.durable_step, *steps])


def _checkpoint_options(options: Options) -> CheckpointOptions:
    """Return the options for the checkpoints on disk, which the workers get."""
    back = (options.roll_back, options.skip_steps) if options.roll_back else options.resume_from
    command = repr((options.launch.target, options.launch.arguments, back))
    every = options.checkpoint_every
    every_s = every.total_seconds() if isinstance(every, timedelta) else 0.0
    return CheckpointOptions(
        str(place_of(options.checkpoint_dir)),
        every if isinstance(every, int) else 0,
        options.checkpoint_keep,
        options.checkpoint_keep_every,
        options.resume_from,
        hashlib.sha256(command.encode()).hexdigest(),
        options.roll_back,
        options.skip_steps or (),
        bool(options.checkpoint_copy_to),
        options.has_sequel,
        every_s=None if every is None else every_s,
    )
