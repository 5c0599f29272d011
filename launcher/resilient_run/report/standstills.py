"""Collects what is known about a recovery or a scale-up, and turns this into its numbers."""

import itertools
import math
from dataclasses import dataclass, field

from resilient.core.protocol.model import (
    Fault,
    FaultKind,
    Plan,
    RankStack,
)
from resilient.core.protocol.ranks import from_ranks, from_spans
from resilient_run.core.decisions.faults import hangs
from resilient_run.core.decisions.faults.verdict import root_cause
from resilient_run.report import features
from resilient_run.report.summary import Phases, Recovery, Standstill, span_between


@dataclass
class RecoveryFaults:
    """The faults between two plans, and the root cause that the coordinator has named."""

    faults: list[Fault] = field(default_factory=list)
    cause: Fault | None = None
    plan: Plan | None = None  # under which the faults have happened
    stacks: list[RankStack] = field(default_factory=list)


@dataclass
class OpenStandstill:
    """A recovery or scale-up that has not ended. The times are None until the phase is reached."""

    first_seen_s: float
    step: int
    generation: int
    old_world_size: int
    first_step: tuple[float, int] | None
    attempts: list[RecoveryFaults]
    collecting_s: float | None = None
    started_s: float | None = None
    joined_s: float | None = None
    set_up_s: float | None = None  # a duration, which rank 0 has measured
    restored_s: float | None = None
    next_generation: int | None = None
    resume_step: int | None = None
    world_size: int | None = None
    is_repetition: bool = False
    is_new_start: bool = False
    tests_links: bool = False
    follows_failover: bool = False
    reason: str = ""
    due_s: float | None = None  # when the step was due that has not come
    blamed: set[str] = field(default_factory=set)  # by the verdicts on nodes and slots
    evidence: str = ""
    notes: list[str] = field(default_factory=list)

    @property
    def has_faults(self) -> bool:
        return any(attempt.faults for attempt in self.attempts)


def faults_of(opened: OpenStandstill, kind: FaultKind) -> list[Fault]:
    return [fault for attempt in opened.attempts for fault in attempt.faults if fault.kind is kind]


def nodes_to_blame(attempt: RecoveryFaults) -> set[str]:
    """Return the nodes on which the root cause of an attempt has begun.

    The first rank that reports a failed collective, a wait or a wrong number need not be to blame.
    A fault of all nodes says nothing about one of them, and neither does an outage. The result is
    then empty.
    """
    cause, plan = attempt.cause or root_cause(attempt.faults), attempt.plan
    if cause is None or plan is None or cause.is_transient:
        return set()
    if plan.num_nodes == 1:
        return set(plan.nodes)
    nodes = {node for node, _ in plan.by_node(_ranks_to_blame(cause, attempt))}
    return nodes if len(nodes) < plan.num_nodes else set()


def _ranks_to_blame(cause: Fault, attempt: RecoveryFaults) -> int:
    if (
        cause.error is not None
        and (mismatch := features.verify.VerifyInfo.of(cause.error).mismatch) is not None
    ):
        return from_ranks(mismatch.wrong_ranks)
    if isinstance((anomaly := features.anomaly_of(cause)), features.nan.WrongStep):
        return from_spans(anomaly.ranks)
    if cause.kind is FaultKind.HUNG:
        return from_ranks(hangs.began(attempt.stacks))
    if cause.kind in (FaultKind.FINDING, FaultKind.COLLECTIVE, FaultKind.VICTIM):
        return 0
    alike = (fault.rank for fault in attempt.faults if fault.kind is cause.kind)
    return from_ranks(rank for rank in alike if rank is not None)


def closed_recovery(opened: OpenStandstill, ended_s: float | None, lease_s: float) -> Recovery:
    """Return the numbers of a recovery."""
    causes, collateral = [], []
    for attempt in opened.attempts:
        if not attempt.faults:
            continue
        # The coordinator names no cause before every rank has reported. It may never get so far.
        cause = attempt.cause or root_cause(attempt.faults)
        assert cause is not None
        causes.append(cause)
        collateral += [fault for fault in attempt.faults if not _is_part_of(fault, cause)]
    first, plan = causes[0], opened.attempts[-1].plan
    began_s = first.began_s
    if began_s is None and opened.due_s is not None and first.kind is FaultKind.COLLECTIVE:
        began_s = opened.due_s
    elif began_s is None and opened.due_s is not None and first.kind is FaultKind.NODE_LOST:
        # A leader notices a loss within about a lease, so the time before was work between steps.
        # But a job can be without a leader for any time.
        longest_s = math.inf if opened.follows_failover else 2 * lease_s
        began_s = max(opened.due_s, opened.first_seen_s - longest_s)
    is_there = plan is not None and first.worker.node in plan.nodes
    is_whole = opened.world_size == opened.old_world_size
    return Recovery(
        **vars(closed_standstill(opened, began_s, ended_s)),
        causes=tuple(causes),
        collateral=tuple(collateral),
        is_renewed=is_there
        and is_whole
        and plan is not None
        and plan.rank_of(first.worker) is None,
    )


def _is_part_of(fault: Fault, cause: Fault) -> bool:
    """Return whether the text of the root cause includes this fault.

    The sentence about a hang names the ranks that have waited. And a rank that hangs gets a second
    fault when it is killed.
    """
    if fault.kind is cause.kind is FaultKind.HUNG:
        return bool(cause.hang) or fault.worker == cause.worker
    return (fault.kind, fault.worker, fault.seen_s) == (cause.kind, cause.worker, cause.seen_s)


def closed_standstill(
    opened: OpenStandstill, fault_s: float | None, ended_s: float | None
) -> Standstill:
    """Return the times of a recovery or scale-up. fault_s: when its fault began, if it is known."""
    began_s = opened.first_seen_s if fault_s is None else min(fault_s, opened.first_seen_s)
    detect_s = None if fault_s is None else opened.first_seen_s - began_s
    return Standstill(
        generation=opened.generation,
        step=opened.step,
        old_world_size=opened.old_world_size,
        world_size=opened.world_size,
        began_s=began_s,
        ended_s=ended_s,
        phases=Phases(detect_s, *_spans(opened, ended_s)),
        resume_step=opened.resume_step,
        notes=tuple(dict.fromkeys(opened.notes)),
        is_repetition=opened.is_repetition and not opened.has_faults,
        is_new_start=opened.is_new_start,
        tests_links=opened.tests_links,
    )


def _spans(opened: OpenStandstill, ended_s: float | None) -> list[float | None]:
    """Return the durations of the phases after *detect*."""
    marks = [
        opened.first_seen_s,
        opened.collecting_s,
        opened.started_s,
        opened.joined_s,
        opened.restored_s,
        ended_s,
    ]
    *before, restore_s, first_step_s = (span_between(*pair) for pair in itertools.pairwise(marks))
    if restore_s is None or opened.set_up_s is None:
        return [*before, None, restore_s, first_step_s]
    set_up_s = min(opened.set_up_s, restore_s)  # rank 0 may have begun before the last rank
    return [*before, set_up_s, restore_s - set_up_s, first_step_s]
