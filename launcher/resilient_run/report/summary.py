"""The numbers of a training: its steps, its recoveries with their phases, and the time lost.

A *recovery* begins with the first fault of a generation, and ends with the next committed step. If
another fault occurs before this step, it belongs to the same recovery. There are no gaps between
the phases of a recovery, so their sum is its duration:

    detect        from the beginning of the fault to its first sign
    stop          until every rank has left the generation or is dead (COLLECTING)
    replace       until the new workers are ready, and the next plan is published
    communicate   until the last rank has its process groups
    set-up        until the train function has come to `job.protect` on the last rank
    restore       until the last rank has the state of the resume point
    first step    until the first step is committed

If another fault ends an attempt, *stop* lasts until the COLLECTING of the last attempt. A lost node
or a failed collective is taken to begin when the next step of the leader's ranks was due. The
beginning of another external fault is unknown.

A *scale-up* is a change of the ranks without a fault: the ranks leave their generation because
other nodes have joined, or because a health check has excluded a slot. It has the same phases,
except *detect*. If a fault occurs before the first step, it counts as a recovery.

The records may come from several leaders and starts (history.py). The time from the end of a start
to the first step of the next one has the same phases. Its *stop* lasts until the new agent begins.

The *time lost* to a recovery or a scale-up is the sum of its phases. If training continues from an
older step, the usual time of the repeated steps is added. The interrupted part of a step is not
counted if the beginning of the fault is unknown.

A *pause* is the time between two starts if the user has chosen it: the earlier start has finished,
or a signal or the script has stopped it. It is neither training time nor lost. A stop after the
notice of a preemption is no pause, and neither is one after which Slurm has requeued the job.

The *restart* of an unmodified script lasts until its first optimizer step, and has no phases.

A *slowdown* is a time in which the steps take longer than the job has needed for the same work
before (ext/machines/speed/slowdowns.py). The additional time of these steps is lost, too.

The *effective training time ratio* is (training time - time lost) / training time. The training
time begins with the first call of the train function. The time before it is the start-up time.
"""

import time
from dataclasses import KW_ONLY, astuple, dataclass, field, replace
from typing import NamedTuple

from resilient.core.protocol.model import (
    Fault,
    Outcome,
)
from resilient_run.report import features
from resilient_run.report.journal import Journal
from resilient_run.report.pace import PaceCurve


class Site(NamedTuple):
    """A node, and the name of its machine for the scheduler. This is "" if it is not known."""

    node: str
    machine: str = ""

    def __str__(self) -> str:
        return self.node if self.machine in ("", self.node) else f"{self.node} on {self.machine}"


@dataclass(frozen=True)
class Phases:
    """The duration of each phase of a recovery. None: unknown, or the phase was not reached."""

    detect_s: float | None = None
    stop_s: float | None = None
    replace_s: float | None = None
    communicate_s: float | None = None
    set_up_s: float | None = None
    restore_s: float | None = None
    first_step_s: float | None = None

    def items(self) -> list[tuple[str, float | None]]:
        """Return (name, seconds) of each phase, in order."""
        names = "detect", "stop", "replace", "communicate", "set-up", "restore", "first step"
        return list(zip(names, astuple(self), strict=True))


@dataclass(frozen=True)
class Standstill:
    """The time from the end of a generation to the next committed step: a scale-up or a recovery.

    Attributes:
        generation: the generation that ended.
        step: number of committed steps at its end, which is the index of the step in progress.
        old_world_size, world_size: number of ranks before and after. None: no generation followed.
        began_s: the time at which the generation ended, or at which its fault began if it is known.
        ended_s: the time of the next committed step. None: there was none.
        resume_step: the step from which training continued. None: it did not continue.
        step_s: the usual duration of a step at that time; 0 if it is not known.
        reason: why the ranks have left, if no fault has made them; for people.
        sites: the machines that the evidence blames, or that were asked to leave.
        left, came: the nodes that have lost their ranks, and those that have got their first ones.
        evidence: the finding of a node test that explains a hang or a failed collective of unknown
            origin, for people.
        notes: what else the job has tried or decided, for people.
        is_repetition: `--verify-every` has ended the generation, to compute a step again.
        is_new_start: the job has ended, and a later start has continued the training.
        tests_links: the job has stopped to search for a slow link.
        restart: an unmodified script was started again.
    """

    generation: int
    step: int
    old_world_size: int
    world_size: int | None
    began_s: float
    ended_s: float | None
    phases: Phases
    _: KW_ONLY
    resume_step: int | None = None
    step_s: float = 0.0
    reason: str = ""
    sites: tuple[Site, ...] = ()
    left: tuple[str, ...] = ()
    came: tuple[str, ...] = ()
    evidence: str = ""
    notes: tuple[str, ...] = ()
    is_repetition: bool = False
    is_new_start: bool = False
    tests_links: bool = False
    restart: bool = False

    @property
    def total_s(self) -> float | None:
        return span_between(self.began_s, self.ended_s)

    @property
    def num_redone(self) -> int:
        """The number of committed steps that were repeated."""
        return 0 if self.resume_step is None else max(0, self.step - self.resume_step)

    def lost_s(self, now_s: float) -> float:
        """Return its duration and that of the repeated steps. It ends now at the latest."""
        until_s = now_s if self.ended_s is None else self.ended_s
        return until_s - self.began_s + self.num_redone * self.step_s


@dataclass(frozen=True)
class Recovery(Standstill):
    """The time from a fault to the next committed step.

    Attributes:
        causes: the root cause of each attempt. There are several if another fault occurred before
            the next step.
        collateral: faults that followed from the root causes.
        is_renewed: the rank of the first cause has continued in a new process.
    """

    causes: tuple[Fault, ...]
    collateral: tuple[Fault, ...]
    is_renewed: bool = False


@dataclass(frozen=True)
class SlowPeriod:
    """A slowdown. It may last over several generations.

    Attributes:
        step: the number of committed steps when it was noticed.
        cause: where the additional time has gone, for people.
        step_s, expected_s: the time of a step at that moment, and that of the same work before.
        began_s, until_s: from when and until when it is counted.
        lost_s: the additional time of its steps.
        sites: the machines of the ranks that were found to be slow meanwhile.
    """

    step: int
    cause: str
    step_s: float
    expected_s: float
    began_s: float
    until_s: float
    lost_s: float = 0.0
    sites: tuple[Site, ...] = ()

    def continued(self, until_s: float, lost_share: float) -> SlowPeriod:
        """Return this slowdown after it has cost this share of the time, up to a later moment."""
        until_s = max(until_s, self.until_s)
        lost_s = self.lost_s + lost_share * (until_s - self.until_s)
        return replace(self, until_s=until_s, lost_s=lost_s)


@dataclass(frozen=True)
class MeshUse:
    """The mesh of a generation, and the time of its steps.

    Attributes:
        mesh: its sizes (pp, dp, tp).
        text: its axes and its idle slots, for people.
        num_steps: number of steps that are known to be committed after the first one.
        seconds: duration of these steps, with the work between them, such as an evaluation.
    """

    generation: int
    mesh: tuple[int, int, int]
    text: str
    num_idle: int = 0
    num_steps: int = 0
    seconds: float = 0.0


@dataclass(frozen=True)
class Generation:
    """A generation that the ranks have entered. began_s: on the monotonic clock of the agent."""

    number: int
    world_size: int
    began_s: float
    num_nodes: int


@dataclass(frozen=True)
class Summary:
    """The numbers of a training. Its times are on the monotonic clock of `journal`.

    Attributes:
        journal: the newest one.
        outcome: None: the job runs, or its agent was killed.
        root_cause, collateral: the faults that have ended the job, if it has failed.
        failure: the recovery that the end of such a job has cut off, if it has trained before.
        meshes: of the generations that have a mesh, in their order.
        health: the findings of the health checks and the excluded nodes, without repetitions.
        warnings: the text of each kind of warning that a process has given, in their order.
        state_bytes: the size of the state of a rank, or 0 if no rank has reported it.
        services: the calls of `job.wait` on all ranks, by name.
        skips: the steps whose batches this start of the job leaves out, with the reasons.
        updates: the newest revision of each update.
        num_steps: newest committed step in the journal. A running job is usually further. For an
            unmodified script, the optimizer steps that its last attempt has reached.
        resumed_step: the step with which training_s begins, such as that of a checkpoint.
        bucket_step: the newest step in the object storage, if this node has seen one there.
        startup_s: time from the start of the agent to the first call of the train function.
        training_s: time from this call to the end of training, or until now, without the pauses.
        pauses: the beginning and the end of each one.
        lost_s: the part of training_s that recoveries, scale-ups and slowdowns have taken.
        usual_step_s: duration of a usual step. None: the agent has not measured it yet.
        machines: the state of each machine for people, such as "excluded" or "active".
        missing: a sentence for each journal that belongs to the training, and was not read.
        is_silent: the job has no outcome, and no agent of it answers.
        is_unmodified: the steps are those of a script without a train function.
        began_s: the start of the first agent.
        elapsed_s: time from then to the end of training, or to the newest record.
    """

    journal: Journal
    phase: str = ""
    outcome: Outcome | None = None
    reason: str = ""
    root_cause: Fault | None = None
    collateral: tuple[Fault, ...] = ()
    failure: Recovery | None = None
    recoveries: tuple[Recovery, ...] = ()
    scale_ups: tuple[Standstill, ...] = ()
    num_steps: int = 0
    resumed_step: int = 0
    num_generations: int = 0
    world_size: int = 0
    meshes: tuple[MeshUse, ...] = ()
    num_spare_deaths: int = 0
    num_excluded: int = 0
    drained_by: int | None = None
    durable_step: int | None = None
    bucket_step: int | None = None
    health: tuple[str, ...] = ()
    warnings: dict[str, str] = field(default_factory=dict)
    state_bytes: int = 0
    services: dict[str, features.services.ServiceUse] = field(default_factory=dict)
    skips: tuple[features.nan.SkipSteps, ...] = ()
    updates: tuple[features.updates.Update, ...] = ()
    startup_s: float | None = None
    training_s: float | None = None
    lost_s: float = 0.0
    slowdowns: tuple[SlowPeriod, ...] = ()
    pauses: tuple[tuple[float, float], ...] = ()
    usual_step_s: float | None = None
    generations: tuple[Generation, ...] = ()
    began_s: float = 0.0
    elapsed_s: float = 0.0
    pace: PaceCurve = field(default_factory=PaceCurve)
    machines: dict[Site, str] = field(default_factory=dict)
    missing: tuple[str, ...] = ()
    num_damaged_lines: int = 0
    is_silent: bool = False
    is_unmodified: bool = False

    @property
    def has_entered(self) -> bool:
        """Whether the ranks have called a train function."""
        return self.training_s is not None and not self.is_unmodified

    @property
    def until_s(self) -> float:
        return self.began_s + self.elapsed_s

    @property
    def paused_s(self) -> float:
        return sum(ended_s - began_s for began_s, ended_s in self.pauses)

    @property
    def standstills(self) -> list[Standstill]:
        return [*self.recoveries, *self.scale_ups, *filter(None, [self.failure])]

    def unix_s(self, at_s: float) -> float:
        """Convert a time of this summary to seconds since the epoch."""
        return self.journal.header.unix_s(at_s)

    @property
    def lost_by_phase(self) -> dict[str, float]:
        """Divide `lost_s` among the phases of the recoveries and scale-ups that have ended.

        "other" is the time that the journal does not divide into phases, such as the restart of an
        unmodified script. "not ended" belongs to a recovery or scale-up without an end.
        """
        lost = {**{name: 0.0 for name, _ in Phases().items()}, "other": 0.0}
        for stop in (*self.recoveries, *self.scale_ups):
            if stop.total_s is not None:
                known = [(name, span_s) for name, span_s in stop.phases.items() if span_s]
                for name, span_s in known:
                    lost[name] += span_s
                lost["other"] += max(0.0, stop.total_s - sum(span_s for _, span_s in known))
        lost["repeated steps"] = sum(stop.num_redone * stop.step_s for stop in self.standstills)
        lost["slow steps"] = sum(slowdown.lost_s for slowdown in self.slowdowns)
        lost["not ended"] = max(0.0, self.lost_s - sum(lost.values()))
        return lost

    @property
    def effective_ratio(self) -> float | None:
        """See the module's docstring; None before training began."""
        if not self.training_s:
            return None
        return max(0.0, (self.training_s - self.lost_s) / self.training_s)


def time_of_day(unix_s: float) -> str:
    """Return the local time, as in "2026-03-14 02:17:09"."""
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_s))
    except OverflowError, OSError, ValueError:  # the journal is damaged
        return "an unknown time"


def span_between(start_s: float | None, end_s: float | None) -> float | None:
    return None if start_s is None or end_s is None else end_s - start_s
