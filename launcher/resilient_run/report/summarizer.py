"""Reads the records of a journal, and computes the numbers of summary.py from them."""

import copy
import math
from collections.abc import Collection
from dataclasses import replace
from typing import Any

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Message
from resilient.core.protocol.model import (
    NEEDS_RANK,
    Fault,
    FaultKind,
    Outcome,
    Phase,
    Plan,
    ResumeKind,
    Slot,
    Worker,
    stop_reason,
)
from resilient.core.protocol.steps import StepSpans, describe_steps, has_steps, joined_steps
from resilient.core.protocol.storage import InBucket, Persisted, StorageInfo
from resilient_run.core.decisions.members.placement import is_chosen, show
from resilient_run.core.journal.lines import GaveUp, Record, StepSeen, TookOver
from resilient_run.report import features
from resilient_run.report.attempts import ScriptAttempt, resumed_step
from resilient_run.report.journal import Journal
from resilient_run.report.machine_log import MachineLog
from resilient_run.report.pace import PaceMarks
from resilient_run.report.slowdowns import SlowdownLog
from resilient_run.report.standstills import (
    OpenStandstill,
    RecoveryFaults,
    closed_recovery,
    closed_standstill,
    faults_of,
    nodes_to_blame,
)
from resilient_run.report.summary import (
    Generation,
    MeshUse,
    Recovery,
    Standstill,
    Summary,
    time_of_day,
)


class Summarizer:
    """Reads the records one after another, and keeps the numbers so far."""

    def __init__(self) -> None:
        self.last_s = -math.inf  # the time of the newest record
        self.began_s: float | None = None  # of the first start, if `begin_start` was called
        self.lease_s = 10.0  # see `Config`
        self.took_over_s = -math.inf
        self.phase = ""
        self.plan: Plan | None = None
        self.killed: set[Worker] = set()
        self.managed = False
        self.generation = -1
        self.world_size = 0
        self.num_starts = 0  # before this one
        self.generations: dict[tuple[int, int], Generation] = {}  # by start and number
        self.meshes: dict[tuple[int, int], MeshUse] = {}
        self.first_step: tuple[float, int] | None = None  # of this generation: when, and which
        self.entered_s: float | None = None
        self.resumed_step = 0
        self.ended_s: float | None = None
        self.open: OpenStandstill | None = None
        self.recoveries: list[Recovery] = []
        self.scale_ups: list[Standstill] = []
        self.slowdowns = SlowdownLog()
        self.num_steps = 0
        self.step = 0  # lower than `num_steps` while steps are repeated
        self.usual_step_s: float | None = None
        self.dead_spares: set[tuple[int, Worker]] = set()  # a new leader may hear of one again
        self.excluded: set[Slot] = set()
        self.drained_by: int | None = None
        self.durable_step: int | None = None
        self.doubted_step = 0  # see `Durable`
        self.bucket_step: int | None = None
        self.warnings: dict[str, str] = {}  # by kind
        self.state_bytes = 0
        self.services: dict[str, dict[str, features.services.ServiceUse]] = {}  # by name and source
        self.skips: list[features.nan.SkipSteps] = []
        self.updates: dict[int, features.updates.Update] = {}  # by token
        self.outcome: Outcome | None = None
        self.reason = ""
        self.finish_cause: Fault | None = None
        self.has_given_up = False  # the agent has ended the job, and no rank is the cause
        self.cut_off: OpenStandstill | None = (
            None  # by the end. A later leader or start continues it
        )
        self.pauses: list[tuple[float, float]] = []
        self.paused_since_s: float | None = None  # until this start has a plan
        self.pause_reason = ""  # "": the last start has finished
        self.has_notice = False  # of a preemption, in this generation
        self.last_step: int | None = None  # of the last start if it is certain, until a plan
        self.stepped_s: float | None = None  # when the newest step was committed, if known
        self.pace = PaceMarks()
        self.machines = MachineLog()
        self.doubts_links = False  # the next pause searches for a slow link
        self.gaps: list[tuple[str, float, str]] = []  # the words before and after a time
        self.launched_s: float | None = None  # when the script was first started
        self.attempt: ScriptAttempt | None = None  # the newest one that has made a step
        self.is_stepping = False  # this is the attempt of the newest plan

    def begin_start(self, now_s: float, *, is_requeued: bool = False) -> None:
        """Go on with the first or the next start of the training, whose agent began now."""
        if self.began_s is None:
            self.began_s = now_s
            return
        self._end(self.last_s)
        assert self.ended_s is not None
        is_stopped = self.outcome is Outcome.DRAINED
        is_asked = is_stopped and self.drained_by is not None
        is_pause = is_asked and not (is_requeued or self.has_notice)
        stop = None if self.outcome is Outcome.DONE else self._reopen()
        if stop is not None and (is_pause or (is_stopped and stop.has_faults)):
            # The wait for this start belongs to the stop, and is not the cost of a machine.
            stop.notes.append("the job was stopped before its next step")
            self._close(self.ended_s)
        if is_pause or self.outcome is Outcome.DONE:  # nobody has waited for this start
            self.paused_since_s, self.pause_reason = self.ended_s, self._why_ended() * is_pause
        else:
            stop = self.open or self._begin(self.ended_s)
            stop.is_new_start, stop.reason, stop.first_step = True, self._why_ended(), None
            stop.step, stop.next_generation = max(stop.step, self.step), -1
            stop.is_repetition = False
            stop.collecting_s, stop.started_s = max(now_s, self.last_s), None
        self.last_step = self.num_steps if self.outcome in (Outcome.DONE, Outcome.DRAINED) else None
        self.num_starts, self.generation, self.num_steps = self.num_starts + 1, -1, 0
        self.durable_step, self.doubted_step, self.skips = None, 0, []
        self.killed, self.excluded, self.phase = set(), set(), ""
        self.machines.begin_start(self._ranked)
        self._forget_end()

    def _why_ended(self) -> str:
        if self.outcome is None:
            return "the job was killed, or the journal of its last leader is missing"
        if self.outcome in (Outcome.DRAINED, Outcome.SIGNALLED) and self.drained_by is not None:
            return f"the job has stopped: {stop_reason(self.drained_by)}"
        return f"the job has ended: {self.reason}"

    def _reopen(self) -> OpenStandstill | None:
        """Continue the standstill that the end has cut off, if there is one."""
        self.open, self.cut_off = self.cut_off, None
        for stops in self.recoveries, self.scale_ups:
            if self.open is not None and stops and stops[-1].ended_s is None:
                stops.pop()
        return self.open

    def _forget_end(self) -> None:
        self.ended_s = self.outcome = self.finish_cause = self.drained_by = self.cut_off = None
        self.reason, self.has_given_up = "", False

    def _note_remark(self, event: object) -> None:
        """Take in an event that is only written to the journal."""
        if isinstance(event, ev.Warned):
            self.warnings.setdefault(event.kind, event.text)

    def read(self, record: Record) -> None:
        """Take in the next record."""
        now_s = record.now_s
        event = record.event.event if isinstance(record.event, ev.Alike) else record.event
        if isinstance(event, StepSeen):
            self._see_step(event, now_s)
            return
        self._note_remark(event)
        was_running = self.phase == Phase.RUNNING.value
        if record.phase is not None:
            self.last_s, self.phase = now_s, record.phase.value
        if self.ended_s is None:
            self._add_faults(record)
        self._follow_script(event, record)
        has_left = was_running and self.phase != Phase.RUNNING.value
        if has_left and isinstance(event, ev.WorkerInterrupted) and self.open is None:
            self._pause(record).step = event.step  # a pause needs no abort if all ranks have left
        if (
            isinstance(event, ev.WorkerFailed)
            and features.verify.VerifyInfo.of(event.error).first_result
            and self.open is None
        ):
            repetition = self._begin(now_s)
            repetition.step, repetition.is_repetition = event.step, True
        self._note(event, record)
        self._note_nodes(event, record)
        self._count_steps(event, now_s)
        if isinstance(event, ev.WorkerFinished):
            self._note_return(event, record)
        for effect in record.effects:
            self._apply(effect, record)
            self._note_remedy(effect)
        self._advance(event, record)
        is_left = any(isinstance(effect, ev.AbortGeneration) for effect in record.effects)
        if (
            is_left
            and not _is_part_of_recovery(event)
            and self.open is None
            and self.ended_s is None
        ):
            self._pause(record)  # for others, that stand by

    # ------------------------------------------------------------ faults

    def _add_faults(self, record: Record) -> None:
        """Add the faults of a decision to the recovery, which begins with the first one."""
        for fault in filter(self._is_shown, record.faults):
            recovery = self.open or self._begin(record.now_s)
            if not recovery.has_faults:
                # If a signal has ended the generation, its step was not known at that time.
                recovery.step = max(recovery.step, fault.step)
            recovery.attempts[-1].faults.append(fault)
        if record.cause is not None and self.open is not None:
            self.open.attempts[-1].cause = record.cause

    def _is_shown(self, fault: Fault) -> bool:
        """Return whether a fault has hit a rank, and no order of the leader has caused it."""
        if fault.kind is FaultKind.COLLECTIVE and self.open is not None:
            return self.open.has_faults  # otherwise a scale-up has interrupted the collective
        is_ordered = fault.kind is FaultKind.DIED and fault.worker in self.killed
        return fault.rank is not None and not is_ordered

    def _begin(self, now_s: float) -> OpenStandstill:
        self.slowdowns.count(now_s)
        self.open = OpenStandstill(
            now_s,
            step=self.step,
            generation=self.generation,
            old_world_size=self.world_size,
            first_step=self.first_step,
            attempts=[RecoveryFaults(plan=self.plan)],
        )
        self.open.tests_links, self.doubts_links = self.doubts_links, False
        self.open.follows_failover = now_s - self.took_over_s < self.lease_s
        if self.stepped_s is not None and self.usual_step_s:
            self.open.due_s = self.stepped_s + self.usual_step_s
        return self.open

    def _pause(self, record: Record) -> OpenStandstill:
        """Begin a standstill without a fault."""
        pause = self._begin(record.now_s)
        aborts = (effect for effect in record.effects if isinstance(effect, ev.AbortGeneration))
        pause.reason = next((abort.reason for abort in aborts), record.reason.partition("; ")[0])
        return pause

    # ------------------------------------------------------------ machines

    def _note_nodes(self, event: Message, record: Record) -> None:
        """Note which nodes the job has, and the evidence against them."""
        pauses = any(isinstance(effect, ev.PauseGeneration) for effect in record.effects)
        match event:
            case ev.NodeJoined():
                self.machines.join(event)
            case ev.NodeLeft() if self.ended_s is None:
                self.machines.present.discard(event.node)
            case ev.DrainRequested(node=node) | ev.ReleaseRequested(name=node) if node:
                if pauses:
                    self.machines.asked[node] = record.reason.partition("; ")[0]
            case ev.StacksRead() if self.open is not None:
                self.open.attempts[-1].stacks += event.stacks
            case features.machines.LinksDoubted():
                self.doubts_links |= pauses
            case features.machines.WorkerSlow() if self.slowdowns.lost_share or (
                pauses and self.slowdowns.lasts_until(record.now_s)
            ):
                self.slowdowns.blame(self.machines.sites_of([event.worker.node]))

    def _note_remedy(self, effect: ev.Effect) -> None:
        """Note a verdict on a node, or something else that the job does in a standstill."""
        if (stop := self.open) is None:
            return
        match effect:
            case features.machines.JudgeNode(node, features.machines.NodeStanding.READMITTED):
                stop.blamed.discard(node)
            case features.machines.JudgeNode(node):
                plans = filter(None, (attempt.plan for attempt in stop.attempts))
                if any(node in plan.nodes for plan in plans):
                    stop.blamed.add(node)
                    stop.evidence = f"node {node} has held up the job: {effect.evidence}"
            case ev.ExcludeSlot():
                stop.blamed.add(effect.slot.node)
                stop.notes.append(effect.text)
            case features.machines.MoveRanks() | features.machines.NameLinks():
                stop.notes.append(effect.text)
            case features.nan.SkipSteps():  # the reason has a line of its own
                stop.notes.append(f"the job has left out {describe_steps(effect.steps)}")

    @property
    def _ranked(self) -> Collection[str]:
        return self.plan.nodes if self.plan is not None else ()

    # ------------------------------------------------------------ progress

    def _note(self, event: Message, record: Record) -> None:
        """Note what an event says about the job, apart from its steps."""
        match event:
            case TookOver() if event.inputs.has_predecessor:
                self._take_over(event, record.now_s)
            case InBucket():
                self.bucket_step = event.step
            # The agent first records the end of its workers, so the coordinator may have ended the
            # job already. But these deaths are only the result of the reason in this record.
            case GaveUp() if self.outcome in (None, Outcome.UNRECOVERABLE):
                self._end(record.now_s)
                self.outcome, self.reason = event.outcome, record.reason
                self.has_given_up = True
            case ev.WorkerRestored():
                self._note_inherited_skips(event)
            case features.services.ServicesUsed():
                self._note_services(event)
            case ev.WorkerReady():
                self._forget_preamble()
            case ev.WorkerExited() if self.plan is not None and self.ended_s is None:
                is_expected = event.worker in self.killed or event.status == NEEDS_RANK
                if self.plan.rank_of(event.worker) is None and not is_expected:
                    self.dead_spares.add((self.num_starts, event.worker))
            case ev.PaceMeasured():
                self.usual_step_s = event.usual_step_s
            case features.machines.PaceChanged() if self.open is None and self.ended_s is None:
                # The time before the first step of this generation is lost already.
                first_s = self.first_step[0] if self.first_step else 0.0
                self.slowdowns.note_pace(event, max(record.now_s - event.age_s, first_s))
            case ev.DrainRequested():
                self.drained_by = None if event.reason else event.signum
                self.has_notice |= bool(event.reason)
            case features.machines.WorkerSlow():
                self.machines.health[event.note] = None
            case features.machines.HealthNoted():
                self.machines.note_health(event)

    def _note_inherited_skips(self, event: ev.WorkerRestored) -> None:
        steps = features.nan.InheritedSkips.of(event).inherited or ()
        self._note_skips(steps, "an earlier start has decided this")

    def _note_services(self, event: features.services.ServicesUsed) -> None:
        for name, use in event.uses:
            by_source = self.services.setdefault(name, {})
            # Two reports may overtake each other.
            by_source[event.source] = max(use, by_source.get(event.source, use))

    def _take_over(self, event: TookOver, now_s: float) -> None:
        """Go on with the state of a new leader. The journal of another node has what was before."""
        inputs, is_first = event.inputs, self.entered_s is None
        self.usual_step_s = inputs.usual_step_s or self.usual_step_s
        self.took_over_s = now_s
        self.slowdowns.count(now_s)  # the new leader does not know of it
        if self.ended_s is not None and inputs.ended is None:  # only the last leader has ended
            self._reopen()
            self._forget_end()
        plan = inputs.published.plan if inputs.published else None
        # Before the first plan, any record of this start has told of a node.
        if self.generation < plan.generation if plan else not self.machines.present:
            who = f"node {event.predecessor}" if event.predecessor else "the node"
            lost = ". So incidents before this time may be missing, or wrong"
            self.gaps.append((f"the journal of {who} that led until ", now_s, lost))
        if plan is not None and (is_first or self.generation < plan.generation):
            self._enter(plan, now_s)
        if (script := inputs.script_plan) is not None and is_first and script.plan != self.plan:
            self._launch(script.plan, now_s)
        self.machines.present = set()
        archive = inputs.published.archive if inputs.published else None
        announced = features.update_history.AnnouncedUpdates.of(inputs).announced or ()
        newest = features.update_history.CodeHistory.of(archive).newest if archive else None
        known = filter(None, [*announced, newest])
        for update in sorted(known, key=lambda update: update.revision):
            self.updates[update.token] = update
        for joined in inputs.inventories:
            self.machines.join(joined)
            self.managed |= joined.managed
            self._reach(max((report.step for report in joined.workers), default=0))
        if is_first:  # the earlier steps are not within the time of this journal
            self.resumed_step = self.step

    def _see_step(self, seen: StepSeen, now_s: float) -> None:
        if self.entered_s is None:
            if self.attempt is None or not self.is_stepping or seen.generation != self.generation:
                return
            seen = StepSeen(seen.generation, self.attempt.first_step + seen.step, seen.age_s)
            if self.open is None and seen.age_s is not None:
                self.attempt.newest = seen.step, now_s - seen.age_s
        if self.open is None and self.ended_s is None and seen.generation == self.generation:
            self.last_s = max(self.last_s, now_s)
            if self.first_step is not None and seen.age_s is None:
                self.pace.reach(now_s, seen.step)
            elif self.first_step is not None and seen.age_s is not None:
                self.stepped_s = max(now_s - seen.age_s, self.first_step[0])
                self.pace.reach(self.stepped_s, seen.step)
            self._reach(seen.step)

    def _reach(self, step: int) -> None:
        self.step, self.num_steps = max(self.step, step), max(self.num_steps, step)
        if (recovery := self.open) is not None and recovery.world_size is None:
            # The steps of a lost node are unknown. The other nodes had the same number of steps.
            faults = recovery.attempts[0].faults
            if faults and faults[0].kind is FaultKind.NODE_LOST:
                recovery.step = self.step

    def _count_steps(self, event: Message, now_s: float) -> None:
        """Note the newest committed step and the newest step on disk."""
        on_disk = getattr(event, "durable_step", None)
        if isinstance(event, Persisted):
            on_disk = event.step
        elif not isinstance(event, InBucket):
            self._reach(getattr(event, "step", 0))
        if (
            isinstance(event, ev.WorkerFailed)
            and (checkpoint := StorageInfo.of(event.error).checkpoint) is not None
        ):
            self.durable_step = None
            self.doubted_step = max(self.doubted_step, checkpoint.step)
        is_doubted = not isinstance(event, Persisted) and 0 < (on_disk or 0) <= self.doubted_step
        if on_disk is not None and not is_doubted:
            self.durable_step = max(on_disk, self.durable_step or 0)
        if isinstance(event, ev.WorkerStepped) and event.generation == self.generation:
            self.first_step = self.first_step or (now_s, event.step)
            self.pace.reach(now_s, event.step)
            self.state_bytes = event.state_bytes
        if isinstance(event, ev.WorkerExited) and not self.managed:
            first_step = self.attempt.first_step if self.attempt and self.is_stepping else 0
            self._reach(first_step + (event.optimizer_steps or 0))

    def _apply(self, effect: ev.Effect, record: Record) -> None:
        match effect:
            case ev.PublishPlan():
                self._note_first_plan(effect.plan, record.now_s)
                self._enter(effect.plan, record.now_s)
            case ev.AnnouncePlan() if self.entered_s is None:
                self._launch(effect.plan, record.now_s)
            case ev.KillWorker() | ev.TerminateWorker():
                self.killed.add(effect.worker)
            case ev.ExcludeSlot():
                self.excluded.add(effect.slot)
                if not isinstance(record.event, features.machines.HealthCheckFailed):
                    # This has its own line.
                    self.machines.health[effect.text] = None
            case features.machines.JudgeNode():
                self.machines.judge(effect)
            case features.machines.NameLinks():
                self.machines.health[effect.text] = None
            case features.nan.SkipSteps():
                self.skips.append(effect)
            case features.updates.AnnounceUpdate(update):
                self.updates[update.token] = update
            case ev.Close() | ev.Stop():
                self._end(record.now_s)
            case ev.Finish():
                self._end(record.now_s)
                self.outcome, self.finish_cause = effect.outcome, effect.root_cause
                self.reason = effect.reason or record.reason

    def _note_skips(self, steps: StepSpans, reason: str) -> None:
        """Note those of these skipped steps that have no reason yet."""
        known = joined_steps(*(skip.steps for skip in self.skips))
        if new := tuple(run for run in steps if not has_steps(known, (run,))):
            self.skips.append(features.nan.SkipSteps(new, reason))

    def _note_first_plan(self, plan: Plan, now_s: float) -> None:
        """Note what lies between the last start and this one."""
        known_step = 0 if self.entered_s is None else self.last_step
        if known_step is not None and plan.resume_point.step > known_step and not plan.generation:
            who = f"the journal of the start that made step {plan.resume_point.step}, before "
            self.gaps.append((who, now_s, ". Give all starts of a training the same --log-dir"))
        stop = self.open
        if stop is not None and stop.is_new_start and stop.next_generation == -1:
            # A killed job has made further steps after its last record, which are not lost.
            unseen_s = max(0, plan.resume_point.step - stop.step) * (self.usual_step_s or 0.0)
            if self.last_step is None and not stop.has_faults:
                stop.first_seen_s = min(stop.first_seen_s + unseen_s, stop.collecting_s or now_s)
                self.pace.reach(stop.first_seen_s, plan.resume_point.step)
        if self.paused_since_s is not None:
            self.pauses.append((self.paused_since_s, now_s if stop is None else stop.first_seen_s))
            if stop is None and self.pause_reason and plan.resume_point.step < self.step:
                stop = self._begin(now_s)  # the steps that the stop has not saved are lost
                stop.is_new_start, stop.reason = True, self.pause_reason
                stop.first_step = stop.due_s = None
        self.last_step, self.paused_since_s, self.has_notice = None, None, False

    def _mark_standstill(self) -> None:
        """Give the pace the steps up to the open standstill, if the leader has not seen them."""
        if self.open is not None and self.stepped_s is None:
            known = (fault.began_s for fault in self.open.attempts[0].faults)
            left_s = min([self.open.first_seen_s, *filter(None, known)])
            self.pace.reach(left_s, self.open.step)

    def _enter(self, plan: Plan, now_s: float) -> None:
        self._mark_standstill()
        self.pace.resume(now_s, plan.resume_point.step)
        self.stepped_s = None
        self._note_generation(plan, now_s)
        point = plan.resume_point
        reason = "an earlier leader has decided this" if plan.generation else "see its options"
        self._note_skips(features.nan.NanPrecautions.of(point.precautions).skipped or (), reason)
        if spike := features.nan.NanPrecautions.of(point.precautions).spike:
            self.resumed_step = min(self.resumed_step, point.step)
            self.doubted_step = max(self.doubted_step, self.durable_step or 0, spike.step)
            self.durable_step = point.step if point.kind is ResumeKind.DURABLE else None
        if plan.mesh and is_chosen(plan):
            self.meshes[self.num_starts, self.generation] = MeshUse(
                self.generation, plan.mesh, show(plan), len(plan.idle)
            )
        self.first_step, self.step = None, plan.resume_point.step
        if self.entered_s is None:
            self.entered_s, self.resumed_step = now_s, plan.resume_point.step
        if self.open is not None:
            if self.open.collecting_s is None or self.open.started_s is not None:
                self.open.collecting_s = now_s  # the plan was made in the same decision
            self.open.started_s = now_s
            self.open.joined_s = self.open.set_up_s = self.open.restored_s = None
            self.open.next_generation = self.generation
            self.open.resume_step = plan.resume_point.step
            self.open.step = max(self.open.step, plan.resume_point.step)
            self.open.world_size = self.world_size
            self.open.attempts.append(RecoveryFaults(plan=plan))

    def _launch(self, plan: Plan, now_s: float) -> None:
        """Note the start of the workers before any train function was called."""
        if plan.generation > self.generation:
            if self.open is not None:
                self._end_attempt(self.open)
                self.open.started_s = now_s
                self.open.world_size = plan.world_size
                self.open.attempts.append(RecoveryFaults(plan=plan))
                self._close(now_s, restart=True)
            if self.attempt is None:
                self.num_steps = self.step = 0
            self.is_stepping, self.stepped_s = False, None
        if self.launched_s is None:
            self.launched_s = now_s
        self._note_generation(plan, now_s)

    def _follow_script(self, event: Message, record: Record) -> None:
        """Note the first step of an unmodified script, and a planned end of its attempt."""
        if isinstance(event, ev.ScriptStepped):
            self._begin_attempt(event, record.now_s)
        is_stopping = self.is_stepping and self.phase == Phase.STOPPING.value
        if is_stopping and self.open is None and self.ended_s is None:
            self._pause(record)

    def _end_attempt(self, stop: OpenStandstill) -> None:
        """Note how far an unmodified script has come. Its ranks tell this only when they end."""
        if self.attempt is None:
            return
        stop.step = self.step
        if self.is_stepping and not self.attempt.step_s:
            self.attempt.newest = self.step, stop.first_seen_s
        self._mark_standstill()

    def _begin_attempt(self, event: ev.ScriptStepped, now_s: float) -> None:
        """Note the first step of an unmodified script, with which its restarts end."""
        if self.managed or self.plan is None or self.plan.rank_of(event.worker) is None:
            return
        last = self.attempt
        known = resumed_step(event, now_s, last, self.step) if last else event.restored_steps
        self._end_restarts(now_s, known, last)
        step = self.step if known is None else known
        if last is None:
            self.resumed_step = step
        self.attempt, self.is_stepping = ScriptAttempt(step, now_s), True
        self.step = self.num_steps = step + 1
        self.first_step = now_s, self.step
        self.pace.resume(now_s, self.step)

    def _end_restarts(self, now_s: float, step: int | None, last: ScriptAttempt | None) -> None:
        """Let each restart since the last attempt with a step last until the next one, or until
        now. The training continues from this step."""
        since_s = last.stepped_s if last else -math.inf
        lists: tuple[list[Any], ...] = self.recoveries, self.scale_ups
        restarts = [
            (stops, index)
            for stops in lists
            for index, stop in enumerate(stops)
            if stop.restart and stop.ended_s > since_s
        ]
        step_s = (last and last.step_s) or self.usual_step_s or 0.0
        for stops, index in sorted(restarts, key=lambda its: -its[0][its[1]].began_s):
            stop = stops[index]
            stops[index] = replace(stop, ended_s=now_s, resume_step=step, step_s=step_s)
            now_s, step = stop.began_s, None if step is None else stop.step

    def _forget_preamble(self) -> None:
        """Note that the script has a train function. The steps before it are no training."""
        if self.attempt is not None and self.entered_s is None:
            self.step = self.num_steps = self.resumed_step = 0
            self.first_step, self.pace = None, PaceMarks()
        self.managed, self.attempt, self.is_stepping = True, None, False

    def _note_generation(self, plan: Plan, now_s: float) -> None:
        self.plan, self.generation, self.world_size = plan, plan.generation, plan.world_size
        entered = Generation(self.generation, self.world_size, now_s, plan.num_nodes)
        self.generations.setdefault((self.num_starts, self.generation), entered)

    def _advance(self, event: Message, record: Record) -> None:
        """Note the next phase of the recovery, or its end."""
        recovery = self.open
        if recovery is None:
            return
        if record.phase is Phase.COLLECTING and (
            recovery.collecting_s is None or recovery.started_s is not None
        ):
            recovery.collecting_s, recovery.started_s = record.now_s, None
        if getattr(event, "generation", None) != recovery.next_generation:
            return
        if isinstance(event, ev.WorkerJoined):
            recovery.joined_s = record.now_s
        elif isinstance(event, ev.WorkerRestored):
            recovery.restored_s = record.now_s
            if event.set_up_s is not None:
                recovery.set_up_s = event.set_up_s
        elif isinstance(event, ev.WorkerStepped):
            if recovery.attempts[-1].faults:
                return  # another fault has occurred before this step was reported
            self._close(record.now_s)

    def _note_return(self, event: ev.WorkerFinished, record: Record) -> None:
        """End the recovery if this rank has made a step, or if all have found no step left."""
        recovery = self.open
        if recovery is None or event.generation != recovery.next_generation:
            return
        is_last = record.phase in (Phase.COLLECTING, Phase.CLOSED)
        is_over = is_last or event.step > (recovery.resume_step or 0)
        if is_over and recovery.restored_s is not None and not recovery.attempts[-1].faults:
            self._close(record.now_s)

    def _end(self, now_s: float) -> None:
        if self.ended_s is None:
            self.ended_s = now_s
            self.slowdowns.count(now_s)
            self.cut_off = self.open
            if self.open is not None:
                self._mark_standstill()
                self._close(None)
            else:
                self.pace.reach(now_s, self.step)
                self._use(self.generation, self.first_step, now_s, self.step)

    def _use(
        self, generation: int, first: tuple[float, int] | None, left_s: float, step: int
    ) -> None:
        """Note how many steps a mesh has made, and their duration, when its generation ends."""
        if first is not None and (key := (self.num_starts, generation)) in self.meshes:
            self.meshes[key] = replace(
                self.meshes[key], num_steps=step - first[1], seconds=left_s - first[0]
            )

    def _close(self, ended_s: float | None, restart: bool = False) -> None:
        opened = self.open
        assert opened is not None
        began_s = opened.first_seen_s
        if opened.has_faults:
            recovery = replace(closed_recovery(opened, ended_s, self.lease_s), restart=restart)
            self.recoveries.append(self._with_nodes(recovery, opened))
            began_s = recovery.began_s
        elif opened.world_size is not None or opened.is_new_start:  # else the job was over
            scale_up = replace(closed_standstill(opened, None, ended_s), restart=restart)
            self.scale_ups.append(self._with_nodes(scale_up, opened))
        self._use(opened.generation, opened.first_step, began_s, opened.step)
        self.open = None

    def _with_nodes[Stop: Standstill](self, stop: Stop, opened: OpenStandstill) -> Stop:
        """Return a standstill with the nodes that it is about, and with the time of a step."""
        plans = opened.attempts[0].plan, opened.attempts[-1].plan
        before, after = (set(plan.nodes if plan else ()) for plan in plans)
        left, came = (set(), set()) if opened.is_new_start else (before - after, after - before)
        faulty = next((attempt for attempt in opened.attempts if attempt.faults), None)
        origin = nodes_to_blame(faulty) if faulty else set()
        kind = stop.causes[0].kind if isinstance(stop, Recovery) else None
        is_unexplained = not origin and kind in (FaultKind.HUNG, FaultKind.COLLECTIVE)
        nodes = opened.blamed | origin
        nodes |= {fault.worker.node for fault in faults_of(opened, FaultKind.NODE_LOST)}
        sites = self.machines.sites_of(nodes if opened.has_faults else nodes | left)
        asked = (why for site in sites for name in site if (why := self.machines.asked.get(name)))
        return replace(
            stop,
            step_s=self.usual_step_s or 0.0,
            is_repetition=stop.is_repetition and not (left or came),
            reason=next(asked, opened.reason),
            evidence=opened.evidence if is_unexplained else "",
            sites=sites,
            left=tuple(sorted(left)),
            came=tuple(sorted(came)),
        )

    # ------------------------------------------------------------ the numbers

    def summary(self, journal: Journal, now_s: float | None = None) -> Summary:
        """Return what is known so far. More records may be read afterwards.

        A recovery that has not ended comes last, without an end.

        Args:
            journal: for its header. Its records are not used.
            now_s: the time until which a running job is counted. Default: its newest record.
        """
        reader = copy.copy(self)
        reader.recoveries, reader.scale_ups = list(self.recoveries), list(self.scale_ups)
        reader.meshes = dict(self.meshes)
        if reader.open is not None:
            reader._close(None)
        recoveries = list(reader.recoveries)
        training_s = startup_s = None
        began_s = journal.header.now_s if self.began_s is None else self.began_s
        ended_s = reader.ended_s
        if ended_s is None:
            ended_s = max(began_s, reader.last_s, began_s if now_s is None else now_s)
        is_unmodified = reader.attempt is not None
        if (entered_s := reader.launched_s if is_unmodified else reader.entered_s) is not None:
            paused_s = sum(until_s - since_s for since_s, until_s in reader.pauses)
            startup_s, training_s = entered_s - began_s, ended_s - entered_s - paused_s
        slowdowns = reader.slowdowns.until(ended_s)
        lost_s = sum(slowdown.lost_s for slowdown in slowdowns)
        lost_s += sum(stop.lost_s(ended_s) for stop in (*recoveries, *reader.scale_ups))
        cause, collateral = _end_cause(reader, recoveries)
        has_failed = len(recoveries) < len(reader.recoveries) and reader.entered_s is not None
        return Summary(
            journal=journal,
            phase=reader.phase,
            outcome=reader.outcome,
            reason=reader.reason,
            root_cause=cause,
            collateral=collateral,
            failure=reader.recoveries[-1] if has_failed and reader.num_steps else None,
            recoveries=tuple(recoveries),
            scale_ups=tuple(reader.scale_ups),
            num_steps=reader.num_steps,
            resumed_step=reader.resumed_step,
            num_generations=len(reader.generations),
            world_size=reader.world_size,
            meshes=tuple(use for _, use in sorted(reader.meshes.items())),
            num_spare_deaths=len(reader.dead_spares),
            num_excluded=len(reader.excluded),
            drained_by=reader.drained_by,
            durable_step=reader.durable_step,
            bucket_step=reader.bucket_step,
            health=tuple(reader.machines.health),
            warnings=dict(reader.warnings),
            state_bytes=reader.state_bytes,
            services={
                name: features.services.ServiceUse.of_all(uses.values())
                for name, uses in sorted(self.services.items())
            },
            skips=tuple(reader.skips),
            updates=tuple(reader.updates.values()),
            startup_s=startup_s,
            training_s=training_s,
            lost_s=lost_s,
            slowdowns=slowdowns,
            pauses=tuple(reader.pauses),
            usual_step_s=reader.usual_step_s,
            generations=tuple(reader.generations.values()),
            began_s=began_s,
            elapsed_s=ended_s - began_s,
            pace=reader.pace.curve(ended_s if self.open or self.cut_off else None),
            machines=reader.machines.states(reader._ranked),
            missing=tuple(
                f"{before}{time_of_day(journal.header.unix_s(at_s))}{after}"
                for before, at_s, after in reader.gaps
            ),
            num_damaged_lines=len(journal.damaged_lines),
            is_unmodified=is_unmodified,
        )


def summarize(journal: Journal, now_s: float | None = None) -> Summary:
    """Return the whole journal in numbers. now_s: see `Summarizer.summary`."""
    reader = Summarizer()
    reader.lease_s = journal.header.config.lease_s
    for record in journal.records:
        reader.read(record)
    return reader.summary(journal, now_s)


def _end_cause(
    reader: Summarizer, recoveries: list[Recovery]
) -> tuple[Fault | None, tuple[Fault, ...]]:
    """Return the root cause and the collateral faults of the end of a job that has failed.

    The root cause is the one that the coordinator has named. The other faults of the recovery that
    did not end are collateral.
    """
    without_cause = (None, Outcome.DONE, Outcome.DRAINED, Outcome.NOT_SAVED)
    if reader.has_given_up or reader.outcome in without_cause:
        return None, ()
    if not recoveries or recoveries[-1].ended_s is not None:
        return reader.finish_cause, ()
    failed = recoveries.pop()
    cause = reader.finish_cause or failed.causes[-1]
    others = (failed.causes[-1], *failed.collateral)
    return cause, tuple(fault for fault in others if fault.worker != cause.worker)


def _is_part_of_recovery(event: object) -> bool:
    """Return whether a rank has left only because its restore needs an earlier state."""
    error = event.error if isinstance(event, ev.WorkerFailed) else None
    return error is not None and bool(error.rereading or error.lost_records)
