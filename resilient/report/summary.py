"""Computes numbers from the records of a journal: steps, recoveries with their phases, time lost.

A *recovery* begins with the first fault of a generation, and ends with the next committed step. If
another fault occurs before this step, it belongs to the same recovery. There are no gaps between
the phases of a recovery, so their sum is its duration:

    detect        from the beginning of the fault to its first sign (unknown for an external fault)
    fence         until every rank has left the generation or is dead (COLLECTING)
    agree         until the next plan is published, and its members are told to enter
    communicate   until the last rank has its process groups
    set-up        until the train function has come to `job.protect` on the last rank
    restore       until the last rank has the state of the resume point
    first step    until the first step is committed

If another fault ends an attempt, *fence* lasts until the COLLECTING of the last attempt.

A *scale-up* is a change of the ranks without a fault: the ranks leave their generation because
other nodes have joined, or because a health check has excluded a slot. It has the same phases,
except *detect*. If a fault occurs before the first step, it counts as a recovery.

The *time lost* to a recovery or a scale-up is the sum of its phases. If training continues from an
older step, the usual time of the repeated steps is added. The interrupted part of a step is not
counted if the beginning of the fault is unknown.

The *effective training time ratio* is (training time - time lost) / training time. The training
time begins with the first call of the train function. The time before it is the start-up time.
"""

from __future__ import annotations

import copy
import itertools
import signal
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
from msgspec import structs

from resilient.control import events as ev
from resilient.control.job import hangs
from resilient.control.job.placement import in_words
from resilient.control.job.policy import root_cause
from resilient.control.model import NEEDS_RANK, Fault, FaultKind, Outcome, Plan, RankStack, Worker
from resilient.report.journal import GAVE_UP, IN_BUCKET, Journal, Record

TOOK_OVER = "TookOver"
"""The type of the first record of a leader that continues the work of another one."""


@dataclass(frozen=True)
class Phases:
    """The duration of each phase of a recovery. None: unknown, or the phase was not reached."""

    detect_s: float | None = None
    fence_s: float | None = None
    agree_s: float | None = None
    communicate_s: float | None = None
    set_up_s: float | None = None
    restore_s: float | None = None
    first_step_s: float | None = None

    def items(self) -> list[tuple[str, float | None]]:
        """Return (name, seconds) of each phase, in order."""
        return [
            ("detect", self.detect_s),
            ("fence", self.fence_s),
            ("agree", self.agree_s),
            ("communicate", self.communicate_s),
            ("set-up", self.set_up_s),
            ("restore", self.restore_s),
            ("first step", self.first_step_s),
        ]


@dataclass(frozen=True)
class Recovery:
    """The time from a fault to the next committed step.

    Attributes:
        causes: the root cause of each attempt. There are several if another fault occurred before
            the next step.
        collateral: faults that followed from the root causes.
        step: number of committed steps at the fault, which is the index of the step in progress.
        generation: the generation that the fault has ended.
        began_s: the time at which the fault began, or was seen if the beginning is unknown.
        ended_s: the time of the next committed step. None: there was none.
        resume_step: the step from which training continued. None: it did not continue.
        world_size: of the next generation. None: there was none.
        shrunk: the next generation has fewer ranks.
        num_redone: number of committed steps that were repeated.
        restart: an unmodified script was started again.
    """

    causes: tuple[Fault, ...]
    collateral: tuple[Fault, ...]
    step: int
    generation: int
    began_s: float
    ended_s: float | None
    phases: Phases
    resume_step: int | None = None
    world_size: int | None = None
    shrunk: bool = False
    num_redone: int = 0
    restart: bool = False

    @property
    def total_s(self) -> float | None:
        return None if self.ended_s is None else self.ended_s - self.began_s


@dataclass(frozen=True)
class ScaleUp:
    """The time from a change of the ranks without a fault to the next committed step.

    Attributes:
        generation: the generation that ended.
        step: number of committed steps at its end.
        old_world_size, world_size: number of ranks before and after the change.
        ended_s: the time of the next committed step. None: there was none.
    """

    generation: int
    step: int
    old_world_size: int
    world_size: int
    began_s: float
    ended_s: float | None
    phases: Phases

    @property
    def total_s(self) -> float | None:
        return None if self.ended_s is None else self.ended_s - self.began_s


@dataclass(frozen=True)
class MeshUse:
    """The mesh of a generation, and the time of its steps.

    Attributes:
        mesh: its sizes (pp, dp, tp).
        num_steps: number of steps that are known to be committed after the first one.
        seconds: duration of these steps, with the work between them, such as an evaluation.
    """

    generation: int
    mesh: tuple[int, int, int]
    num_idle: int = 0
    num_steps: int = 0
    seconds: float = 0.0

    @property
    def text(self) -> str:
        return in_words(self.mesh, self.num_idle)


@dataclass(frozen=True)
class Generation:
    """A generation that the ranks have entered. began_s: on the monotonic clock of the agent."""

    number: int
    world_size: int
    began_s: float


@dataclass(frozen=True)
class Summary:
    """The numbers of a job.

    Attributes:
        outcome: None: the job runs, or its agent was killed.
        root_cause, collateral: the faults that have ended the job, if it has failed.
        meshes: of the generations that have a mesh, in their order.
        health: the findings of the health checks, without repetitions.
        num_steps: newest committed step in the journal. A running job is usually further. For an
            unmodified script, the optimizer steps of its last attempt, which are known at its end.
        bucket_step: the newest step in the object storage, if this node has seen one there.
        startup_s: time from the start of the agent to the first call of the train function.
        training_s: time from this call to the end of training, or until now.
        lost_s: the part of training_s that recoveries and scale-ups have taken.
        usual_step_s: duration of a usual step. None: the agent has not measured it yet.
        began_s: the start of the agent, on its monotonic clock.
        elapsed_s: time from the start of the agent to the end of training, or to the newest record.
    """

    journal: Journal
    phase: str = ""
    outcome: Outcome | None = None
    reason: str = ""
    root_cause: Fault | None = None
    collateral: tuple[Fault, ...] = ()
    recoveries: tuple[Recovery, ...] = ()
    scale_ups: tuple[ScaleUp, ...] = ()
    num_steps: int = 0
    num_generations: int = 0
    world_size: int = 0
    meshes: tuple[MeshUse, ...] = ()
    num_spare_deaths: int = 0
    num_excluded: int = 0
    drained_by: int | None = None
    persisted_step: int | None = None
    bucket_step: int | None = None
    health: tuple[str, ...] = ()
    startup_s: float | None = None
    training_s: float | None = None
    lost_s: float = 0.0
    usual_step_s: float | None = None
    generations: tuple[Generation, ...] = ()
    began_s: float = 0.0
    elapsed_s: float = 0.0

    @property
    def lost_by_phase(self) -> dict[str, float]:
        """Divide `lost_s` among the phases of the recoveries and scale-ups that have ended.

        "other" is the time that the journal does not divide into phases, such as the restart of an
        unmodified script. "not ended" belongs to a recovery or scale-up without an end.
        """
        lost = {**{name: 0.0 for name, _ in Phases().items()}, "other": 0.0}
        stops: tuple[Recovery | ScaleUp, ...] = (*self.recoveries, *self.scale_ups)
        for stop in stops:
            if stop.total_s is not None:
                known = [(name, span_s) for name, span_s in stop.phases.items() if span_s]
                for name, span_s in known:
                    lost[name] += span_s
                lost["other"] += max(0.0, stop.total_s - sum(span_s for _, span_s in known))
        num_redone = sum(recovery.num_redone for recovery in self.recoveries)
        lost["repeated steps"] = num_redone * (self.usual_step_s or 0.0)
        lost["not ended"] = max(0.0, self.lost_s - sum(lost.values()))
        return lost

    @property
    def effective_ratio(self) -> float | None:
        """See the module's docstring; None before training began."""
        if not self.training_s:
            return None
        return max(0.0, (self.training_s - self.lost_s) / self.training_s)


@dataclass
class _RecoveryFaults:
    """The faults between two plans, and the stacks that were read because of them.

    Attributes:
        workers: the workers by rank.
    """

    workers: dict[int, Worker]
    faults: list[Fault] = field(default_factory=list)
    stacks: list[RankStack] = field(default_factory=list)

    @property
    def cause(self) -> Fault | None:
        cause = root_cause(self.faults)
        if cause is None or cause.kind is not FaultKind.HUNG:
            return cause
        return hangs.explain(cause, self.stacks, self.workers)


@dataclass
class _Open:
    """A recovery or scale-up that has not ended. The times are None until the phase is reached."""

    first_seen_s: float
    step: int
    generation: int
    old_world_size: int
    attempts: list[_RecoveryFaults]
    collecting_s: float | None = None
    started_s: float | None = None
    joined_s: float | None = None
    set_up_s: float | None = None  # a duration, which rank 0 has measured
    restored_s: float | None = None
    next_generation: int | None = None
    resume_step: int | None = None
    world_size: int | None = None
    first_step: tuple[float, int] | None = None


class Summarizer:
    """Reads the records one after another, and keeps the numbers so far."""

    def __init__(self) -> None:
        self.first_s: float | None = None  # the time of the first record, and of the newest one
        self.last_s = 0.0
        self.phase = ""
        self.ranks: dict[Worker, int] = {}
        self.killed: set[Worker] = set()
        self.managed = False
        self.generation = -1
        self.world_size = 0
        self.generations: dict[int, Generation] = {}
        self.meshes: dict[int, MeshUse] = {}
        self.first_step: tuple[float, int] | None = None  # of this generation: when, and which
        self.entered_s: float | None = None
        self.ended_s: float | None = None
        self.open: _Open | None = None
        self.recoveries: list[Recovery] = []
        self.scale_ups: list[ScaleUp] = []
        self.num_steps = 0
        self.usual_step_s: float | None = None
        self.num_spare_deaths = 0
        self.excluded: set[tuple[Any, ...]] = set()
        self.drained_by: int | None = None
        self.persisted_step: int | None = None
        self.bucket_step: int | None = None
        self.health: dict[str, None] = {}  # in order, each once
        self.outcome: Outcome | None = None
        self.reason = ""
        self.finish_cause: dict[str, Any] | None = None
        self.has_given_up = False  # the agent has ended the job, and no rank is the cause

    def read(self, record: Record) -> None:
        """Take in the next record."""
        if record.event_json.get("type") == IN_BUCKET:
            step = record.event_json.get("step")
            self.bucket_step = step if isinstance(step, int) else None
            return
        if record.event_json.get("type") == GAVE_UP:
            # The agent first records the end of its workers, so the coordinator may have ended the
            # job already. But these deaths are only the result of the reason in this record.
            if self.outcome in (None, Outcome.UNRECOVERABLE):
                self._end(record.now_s)
                self.outcome, self.reason = Outcome.UNRECOVERABLE, record.reason
                self.has_given_up = True
            return
        self.first_s = record.now_s if self.first_s is None else self.first_s
        self.last_s, self.phase = record.now_s, record.phase
        if record.event_json.get("type") == TOOK_OVER:
            self._take_over(record)
        elif isinstance(record.event, ev.Alike):  # the first of many that said the same
            record = replace(record, event=record.event.event)
        for fault in self._faults(record):
            self._add(fault, record.now_s)
        self._count(record.event, record.now_s)
        for effect in record.effects:
            self._apply(effect, record)
        self._advance(record)
        is_left = any(effect.get("type") == "AbortGeneration" for effect in record.effects)
        if is_left and self.open is None and self.ended_s is None:
            self._begin(record.now_s, self.num_steps)  # for others, that stand by

    # ------------------------------------------------------------ faults

    def _faults(self, record: Record) -> list[Fault]:
        """Return the faults that this event reports, while a generation is running."""
        event, now_s = record.event, record.now_s
        if self.generation < 0 or self.ended_s is not None:
            return []
        if isinstance(event, ev.WorkerExited):
            return self._exited(event, now_s)
        if isinstance(event, ev.WorkerFailed) and event.generation == self.generation:
            worker, mismatch = event.worker, event.error.mismatch
            if self._is_corrupted:
                return []  # every rank reports the same mismatch
            if mismatch is not None:
                wrong = (w for w, rank in self.ranks.items() if rank in mismatch.wrong_ranks)
                worker = next(wrong, worker)
            fault = self._fault(event.kind, worker, event.step, now_s)
            return [structs.replace(fault, error=event.error)]
        if isinstance(event, ev.WorkersHung) and event.generation == self.generation:
            return [
                structs.replace(
                    self._fault(FaultKind.HUNG, worker, event.step, now_s),
                    began_s=event.began_s,
                    note=event.note,
                )
                for worker in event.workers
            ]
        if isinstance(event, ev.WorkerSlow) and event.replace and record.phase == "stopping":
            fault = self._fault(FaultKind.SLOW, event.worker, self.num_steps, now_s)
            return [structs.replace(fault, status=-signal.SIGKILL, note=event.note)]
        if isinstance(event, ev.NodeLeft):
            return [
                structs.replace(
                    self._fault(FaultKind.NODE_LOST, worker, self.num_steps, now_s),
                    note=event.note,
                )
                for worker in sorted(self.ranks)
                if worker.node == event.node
            ]
        return []

    @property
    def _is_corrupted(self) -> bool:
        """Whether the ranks of this generation have found that their states differ."""
        faults = self.open.attempts[-1].faults if self.open is not None else ()
        kind = FaultKind.CORRUPTED
        return any(fault.kind is kind and fault.generation == self.generation for fault in faults)

    def _exited(self, event: ev.WorkerExited, now_s: float) -> list[Fault]:
        if event.worker not in self.ranks:
            self.num_spare_deaths += event.worker not in self.killed and event.status != NEEDS_RANK
            return []
        if event.worker in self.killed:
            return []  # the agent has killed it
        if event.status == 0 and not self.managed:
            return []  # an unmodified script has ended
        fault = self._fault(FaultKind.DIED, event.worker, event.step, now_s)
        return [
            structs.replace(
                fault,
                began_s=event.began_s,
                status=event.status,
                note=event.note,
                error=event.error,
            )
        ]

    def _fault(self, kind: FaultKind, worker: Worker, step: int, now_s: float) -> Fault:
        return Fault(kind, worker, self.ranks.get(worker), self.generation, step, seen_s=now_s)

    def _add(self, fault: Fault, now_s: float) -> None:
        if self.open is None:
            self._begin(now_s, fault.step)
        elif fault.kind is FaultKind.COLLECTIVE and not any(a.faults for a in self.open.attempts):
            return  # the end of the generation has interrupted this collective
        assert self.open is not None
        if not any(attempt.faults for attempt in self.open.attempts):
            # If a signal has ended the generation, its step was not known at that time.
            self.open.step = max(self.open.step, fault.step)
        self.open.attempts[-1].faults.append(fault)

    def _begin(self, now_s: float, step: int) -> None:
        step = max(step, self.num_steps)
        attempts = [self._attempt()]
        self.open = _Open(now_s, step, self.generation, self.world_size, attempts)
        self.open.first_step = self.first_step

    def _attempt(self) -> _RecoveryFaults:
        return _RecoveryFaults({rank: worker for worker, rank in self.ranks.items()})

    # ------------------------------------------------------------ progress

    def _take_over(self, record: Record) -> None:
        """Begin with the state of a new leader. The journal of another node has what was before."""
        plan = record.event_json.get("plan")
        try:
            if plan is not None:
                self._enter(msgspec.convert(plan, Plan), record.now_s)
            for joined in record.event_json["inventories"]:
                self.managed |= joined["managed"]
                steps = [report["step"] for report in joined["workers"]]
                self.num_steps = max([self.num_steps, *steps])
        except (KeyError, TypeError, ValueError):
            pass  # another release has written this record

    def _count(self, event: ev.Event | None, now_s: float) -> None:
        if isinstance(event, ev.WorkerReady):
            self.managed = True
        elif isinstance(event, ev.PaceMeasured):
            self.usual_step_s = event.usual_step_s
        elif isinstance(event, ev.DrainRequested):
            self.drained_by = event.signum
        elif isinstance(event, ev.StacksRead):
            if self.open is not None and event.generation == self.generation:
                self.open.attempts[-1].stacks += event.stacks
        elif isinstance(event, ev.WorkerSlow):
            self.health[event.note] = None
        elif isinstance(event, ev.HealthNoted):
            where = event.node if event.slot is None else f"{event.node}, slot {event.slot}"
            self.health[f"{event.verdict}: {where}: {event.text}"] = None
        step = getattr(event, "step", None)
        if isinstance(event, ev.WorkerStepped) and event.generation == self.generation:
            self.first_step = self.first_step or (now_s, event.step)
        if isinstance(event, ev.Persisted):
            if step is not None:
                self.persisted_step = max(step, self.persisted_step or 0)
        elif isinstance(step, int):
            self.num_steps = max(self.num_steps, step)
        if isinstance(event, ev.WorkerExited) and not self.managed:
            self.num_steps = max(self.num_steps, event.optimizer_steps or 0)
        persisted = getattr(event, "persisted_step", None)
        if isinstance(persisted, int):
            self.persisted_step = max(persisted, self.persisted_step or 0)

    def _apply(self, effect: dict[str, Any], record: Record) -> None:
        name = effect.get("type")
        if name == "PublishPlan":
            self._enter(msgspec.convert(effect["plan"], Plan), record.now_s)
        elif name == "AnnouncePlan" and self.entered_s is None:
            self._launch(msgspec.convert(effect["plan"], Plan), record.now_s)
        elif name == "KillWorker":
            self._kill(_worker(effect["worker"]), effect.get("reason", ""), record)
        elif name == "TerminateWorker" and self.entered_s is None:
            self.killed.add(_worker(effect["worker"]))
        elif name == "ExcludeSlot":
            self.excluded.add(tuple(effect["slot"]))
        elif name in ("Close", "Stop"):
            self._end(record.now_s)
        elif name == "Finish":
            self._end(record.now_s)
            self.outcome = Outcome(effect["outcome"])
            self.reason = effect.get("reason") or record.reason
            self.finish_cause = effect.get("root_cause")

    def _kill(self, worker: Worker, reason: str, record: Record) -> None:
        """Note a hang if the agent kills a rank that does not leave its generation."""
        self.killed.add(worker)
        if self.open is None or worker not in self.ranks or record.phase != "stopping":
            return
        faults = self.open.attempts[-1].faults
        for index, fault in enumerate(faults):
            if fault.worker == worker and fault.kind is FaultKind.HUNG:
                faults[index] = structs.replace(fault, status=-signal.SIGKILL)
                return
        if self._is_corrupted or any(fault.worker == worker for fault in faults):
            return  # this rank has another fault
        fault = self._fault(FaultKind.HUNG, worker, self.num_steps, record.now_s)
        self._add(structs.replace(fault, status=-signal.SIGKILL, note=reason), record.now_s)

    def _enter(self, plan: Plan, now_s: float) -> None:
        self._note_generation(plan, now_s)
        if plan.mesh:
            self.meshes[self.generation] = MeshUse(self.generation, plan.mesh, len(plan.idle))
        self.first_step = None
        if self.entered_s is None:
            self.entered_s = now_s
        if self.open is not None:
            if self.open.collecting_s is None or self.open.started_s is not None:
                self.open.collecting_s = now_s  # the plan was made in the same decision
            self.open.started_s = now_s
            self.open.joined_s = self.open.set_up_s = self.open.restored_s = None
            self.open.next_generation = self.generation
            self.open.resume_step = plan.resume_point.step
            # The steps of a lost node are unknown. The other nodes had the same number of steps.
            self.open.step = max(self.open.step, plan.resume_point.step)
            self.open.world_size = self.world_size
            self.open.attempts.append(self._attempt())

    def _launch(self, plan: Plan, now_s: float) -> None:
        """Note the start of the workers before any train function was called."""
        if plan.generation > self.generation:
            if self.open is not None:
                self.open.started_s = now_s
                self.open.world_size = plan.world_size
                self._close(now_s, restart=True)
            self.num_steps = 0
        self._note_generation(plan, now_s)

    def _note_generation(self, plan: Plan, now_s: float) -> None:
        self.generation, self.world_size = plan.generation, plan.world_size
        self.ranks = {member.worker: member.rank for member in plan.members}
        entered = Generation(self.generation, self.world_size, now_s)
        self.generations.setdefault(self.generation, entered)

    def _advance(self, record: Record) -> None:
        """Note the next phase of the recovery, or its end."""
        recovery, event = self.open, record.event
        if recovery is None:
            return
        if record.phase == "collecting" and (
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
        elif isinstance(event, ev.WorkerStepped) or (
            isinstance(event, ev.WorkerFinished) and recovery.restored_s is not None
        ):
            if recovery.attempts[-1].faults:
                return  # another fault has occurred before this step was reported
            self._close(record.now_s)

    def _end(self, now_s: float) -> None:
        if self.ended_s is None:
            self.ended_s = now_s
            if self.open is not None:
                self._close(None)
            else:
                self._use(self.generation, self.first_step, now_s, self.num_steps)

    def _use(
        self, generation: int, first: tuple[float, int] | None, left_s: float, step: int
    ) -> None:
        """Note how many steps a mesh has made, and their duration, when its generation ends."""
        if first is not None and generation in self.meshes:
            self.meshes[generation] = replace(
                self.meshes[generation], num_steps=step - first[1], seconds=left_s - first[0]
            )

    def _close(self, ended_s: float | None, restart: bool = False) -> None:
        assert self.open is not None
        began_s = self.open.first_seen_s
        if any(attempt.faults for attempt in self.open.attempts):
            self.recoveries.append(_recovery(self.open, ended_s, restart))
            began_s = self.recoveries[-1].began_s
        elif self.open.world_size is not None:  # else the job was over
            self.scale_ups.append(_scale_up(self.open, ended_s))
        self._use(self.open.generation, self.open.first_step, began_s, self.open.step)
        self.open = None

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
        ended_s = reader.ended_s
        if ended_s is None:
            ended_s = reader.last_s if now_s is None else max(now_s, reader.last_s)
        began_s = journal.header.get("now", reader.first_s)
        if began_s is None:
            began_s = ended_s  # nothing is known
        if reader.entered_s is not None:
            startup_s = reader.entered_s - began_s
            training_s = ended_s - reader.entered_s
        lost_s = 0.0
        stops: list[Recovery | ScaleUp] = [*recoveries, *reader.scale_ups]
        for stop in stops:
            until_s = stop.ended_s if stop.ended_s is not None else ended_s
            lost_s += until_s - stop.began_s
        num_redone = sum(recovery.num_redone for recovery in recoveries)
        lost_s += num_redone * (reader.usual_step_s or 0.0)
        cause, collateral = _end_cause(reader, recoveries)
        return Summary(
            journal=journal,
            phase=reader.phase,
            outcome=reader.outcome,
            reason=reader.reason,
            root_cause=cause,
            collateral=collateral,
            recoveries=tuple(recoveries),
            scale_ups=tuple(reader.scale_ups),
            num_steps=reader.num_steps,
            num_generations=len(reader.generations),
            world_size=reader.world_size,
            meshes=tuple(use for _, use in sorted(reader.meshes.items())),
            num_spare_deaths=reader.num_spare_deaths,
            num_excluded=len(reader.excluded),
            drained_by=reader.drained_by,
            persisted_step=reader.persisted_step,
            bucket_step=reader.bucket_step,
            health=tuple(reader.health),
            startup_s=startup_s,
            training_s=training_s,
            lost_s=lost_s,
            usual_step_s=reader.usual_step_s,
            generations=tuple(reader.generations.values()),
            began_s=began_s,
            elapsed_s=ended_s - began_s,
        )


def summarize(journal: Journal, now_s: float | None = None) -> Summary:
    """Return the whole journal in numbers. now_s: see `Summarizer.summary`."""
    reader = Summarizer()
    for record in journal.records:
        reader.read(record)
    return reader.summary(journal, now_s)


def _recovery(opened: _Open, ended_s: float | None, restart: bool) -> Recovery:
    causes, collateral = [], []
    for attempt in opened.attempts:
        cause = attempt.cause
        if cause is not None:
            causes.append(cause)
            # The sentence about a hang names the ranks that have waited because of it.
            reported = (FaultKind.HUNG,) if cause.hang else ()
            collateral += [f for f in attempt.faults if f != cause and f.kind not in reported]
    began_s = opened.first_seen_s
    if causes[0].began_s is not None:
        began_s = min(began_s, causes[0].began_s)
    detect_s = None if causes[0].began_s is None else opened.first_seen_s - began_s
    resume_step = opened.resume_step
    return Recovery(
        causes=tuple(causes),
        collateral=tuple(collateral),
        step=opened.step,
        generation=opened.generation,
        began_s=began_s,
        ended_s=ended_s,
        phases=Phases(detect_s, *_spans(opened, ended_s)),
        resume_step=resume_step,
        world_size=opened.world_size,
        shrunk=opened.world_size is not None and opened.world_size < opened.old_world_size,
        num_redone=0 if resume_step is None else max(0, opened.step - resume_step),
        restart=restart,
    )


def _scale_up(opened: _Open, ended_s: float | None) -> ScaleUp:
    assert opened.world_size is not None
    return ScaleUp(
        generation=opened.generation,
        step=opened.step,
        old_world_size=opened.old_world_size,
        world_size=opened.world_size,
        began_s=opened.first_seen_s,
        ended_s=ended_s,
        phases=Phases(None, *_spans(opened, ended_s)),
    )


def _spans(opened: _Open, ended_s: float | None) -> list[float | None]:
    """Return the durations of the phases after *detect*."""
    marks = [
        opened.first_seen_s,
        opened.collecting_s,
        opened.started_s,
        opened.joined_s,
        opened.restored_s,
        ended_s,
    ]
    *before, restore_s, first_step_s = (_span(*pair) for pair in itertools.pairwise(marks))
    if restore_s is None or opened.set_up_s is None:
        return [*before, None, restore_s, first_step_s]
    set_up_s = min(opened.set_up_s, restore_s)  # rank 0 may have begun before the last rank
    return [*before, set_up_s, restore_s - set_up_s, first_step_s]


def _span(start_s: float | None, end_s: float | None) -> float | None:
    return None if start_s is None or end_s is None else end_s - start_s


def _end_cause(
    reader: Summarizer, recoveries: list[Recovery]
) -> tuple[Fault | None, tuple[Fault, ...]]:
    """Return the root cause and the collateral faults of the end of a job that has failed.

    The root cause is the one that the coordinator has named. The other faults of the recovery that
    did not end are collateral.
    """
    if reader.has_given_up or reader.outcome in (None, Outcome.DONE, Outcome.DRAINED):
        return None, ()
    cause: Fault | None = None
    collateral: tuple[Fault, ...] = ()
    if recoveries and recoveries[-1].ended_s is None:
        failed = recoveries.pop()
        cause, collateral = failed.causes[-1], failed.collateral
    if reader.finish_cause is not None:
        try:
            named = msgspec.convert(reader.finish_cause, Fault)
        except msgspec.ValidationError:
            named = None  # a newer release has written it
        if named is not None and (cause is None or named.worker != cause.worker):
            collateral = (cause, *collateral) if cause is not None else collateral
            cause = named
    worker = cause.worker if cause is not None else None
    return cause, tuple(fault for fault in collateral if fault.worker != worker)


def _worker(value: Any) -> Worker:
    """Return a worker from its JSON form [node, number]."""
    return Worker(str(value[0]), int(value[1]))
