"""The way to the next plan, after every rank has left the last generation or is dead.

`next_actions` finds out what the job needs now, and changes nothing. It checks these
conditions in their order, and the first one that does not hold is the wait of the job:

1. There are enough nodes and ranks. A node test that is due comes before that (inspection.py), and
   so does the back-off in an outage (outages/back_off.py).
2. No newer step can appear any more: on disk, on a node that was cut off, or from a reader.
3. Every slot has a ready worker.
4. The last generation cannot be training elsewhere.
5. The store of the next generation is open.
6. The nodes that are new in the plan have been tested.

`advance` calls it after every event, and carries out the actions. The first generation
begins in the same way.

The waits for workers share one time limit, after which the job continues without the late ones
(late_workers.py). A wait for nodes has a limit of its own. When it is over, the workers get their
whole time again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.anomalies import Spike, joined_steps
from resilient.protocol.mesh.parallel import FULLY_SHARDED
from resilient.protocol.model import (
    INSIDE,
    FaultKind,
    Group,
    Outcome,
    Phase,
    Plan,
    ResumeKind,
    ResumePoint,
    Slot,
    Status,
    Version,
    Wait,
    WaitKind,
    Worker,
    runs_of,
)
from resilient.protocol.ranks import Spans, from_ranks, from_spans, full, has, spans
from resilient.protocol.resume_point import lost_shards, lost_text
from resilient_run.decisions import sequel, updates
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.faults import hand_overs, progress
from resilient_run.decisions.faults.policy import (
    MISSING_COPY,
    is_too_full_to_recover,
    root_cause,
    unreadable_text,
    why_no_start,
)
from resilient_run.decisions.hardware import inspection, machine_records, machines, standing, trials
from resilient_run.decisions.job import completion, evidence, spikes
from resilient_run.decisions.job.ending import end, end_drain, start_reader
from resilient_run.decisions.job.late_workers import extend_wait, worker_timeout_s
from resilient_run.decisions.job.orders import SIGTERM, TOO_LATE, kill_late, staff
from resilient_run.decisions.job.stop_requests import keep_drained
from resilient_run.decisions.members import exchange, waits
from resilient_run.decisions.members.donors import resume_point_with_donors, starting_on
from resilient_run.decisions.members.membership import Membership, choose_members, members_of
from resilient_run.decisions.members.next_members import Found, best_members, find_state, too_few
from resilient_run.decisions.members.placement import (
    PlacedMesh,
    lay_out,
    needs_mesh,
    place_of,
    show,
    without_waiting,
)
from resilient_run.decisions.members.standby import slots_of
from resilient_run.decisions.outages import back_off
from resilient_run.decisions.records import Departure
from resilient_run.decisions.state import (
    Drain,
    Ending,
    GenerationState,
    JobState,
    RecoveryState,
    RollBack,
    Roster,
    Trial,
    WorkerState,
)

MAX_RESUME_POINTS = 1000
MAX_FAILED_SCANS = 2
FOR_WORKERS = (WaitKind.WORKERS, WaitKind.RETURNED, WaitKind.SCAN, WaitKind.STORE)
FOR_CUT_OFF = (WaitKind.NEWER_STEP, WaitKind.ORPHANS)


class StartWorkers(NamedTuple):
    """Start a worker in each of these slots. standby: also start them on all standby nodes."""

    slots: tuple[Slot, ...]
    standby: bool = False


class KillLate(NamedTuple):
    """Kill these workers, because they have not reached the train function in time.

    counts: each of them counts as a death of its slot.
    """

    workers: list[Worker]
    counts: bool = True


class StartReaders(NamedTuple):
    """Start a reader on each of these nodes, unless a worker is starting there."""

    nodes: list[str]


class GiveUpReaders(NamedTuple):
    """Kill the late readers of these nodes."""

    nodes: list[str]


class ForgetDamage(NamedTuple):
    """Look at the disk again, because the damaged checkpoints may have been written anew."""


class KeepNodes(NamedTuple):
    """Let these leaving nodes have ranks again. They leave when the next generation trains."""

    nodes: frozenset[str]


class Readmit(NamedTuple):
    """Let these suspects or excluded nodes have ranks again."""

    nodes: frozenset[str]
    reason: str


class HandOver(NamedTuple):
    """Let standby nodes take over from these nodes, which have too few slots left."""

    suspects: tuple[Trial, ...]


class RetestNodes(NamedTuple):
    """Test the nodes, because the job could use those that it has excluded."""


class GiveUp(NamedTuple):
    """Give up this roll-back, or else the recomputation, because no checkpoint is old enough."""

    roll_back: RollBack | None


class ScanLater(NamedTuple):
    """Look at the disk again after a back-off, because this node has met this outage."""

    node: str
    text: str


Action = (
    StartWorkers | KillLate | KeepNodes | Readmit | RetestNodes | ev.ScanCheckpoints | Wait | Plan
) | (StartReaders | GiveUpReaders | ForgetDamage | HandOver | GiveUp | ScanLater | Drain | Ending)


def notice_shards(draft: DecisionDraft) -> None:
    """Give the job a mesh if its ranks report shards of FSDP2, although it has no `parallel=`."""
    if draft.state.parallel is None and needs_mesh(draft.state):
        draft.set(parallel=FULLY_SHARDED)


def advance(draft: DecisionDraft) -> None:
    """Publish the next plan, or do what it needs."""
    notice_shards(draft)
    completion.hide_newer_disk(draft)
    if inspection.advance_test(draft):
        return
    extend_wait(draft)
    excluded = draft.state.excluded
    for action in list(next_actions(draft.state, draft.now_s)):
        carry_out(draft, action)
    if draft.state.excluded != excluded and draft.state.waits_for(WaitKind.WORKERS):
        advance(draft)  # the death of a late worker has excluded its slot, which changes the answer


def _begin(draft: DecisionDraft, plan: Plan) -> None:
    if asked := sequel.asked_in(draft.state, plan):
        sequel.go_back(draft, asked)
    elif not inspection.begin_with_newcomers(draft, plan):
        _publish(draft, _with_racks(draft.state, plan))


def carry_out(draft: DecisionDraft, action: Action) -> None:
    match action:
        case StartWorkers(slots, standby):
            _start_workers(draft, slots, standby=standby)
        case StartReaders(nodes):
            for node in nodes:
                start_reader(draft, node)
        case GiveUpReaders(nodes):
            _give_up_readers(draft, nodes)
        case ForgetDamage():
            draft.set(damaged_steps=())
            draft.set_recovery(scan_needed=True, scan_worker=None)
            advance(draft)
        case KillLate(workers, counts=True):
            kill_late(draft, workers)
        case KillLate(workers):
            draft.kill(workers, TOO_LATE)
        case KeepNodes(nodes):
            draft.set(records=draft.state.records.at_most(nodes, Departure.ASKED))
            draft.why(f"node {', '.join(sorted(nodes))} must first hand over the last copy")
            advance(draft)
        case Readmit(nodes, reason):
            standing.readmit(draft, nodes, reason, is_needed=True)
            draft.set(wait=None)
            advance(draft)
        case HandOver(suspects):
            trials.begin(draft, suspects)
            draft.set(wait=None)
            advance(draft)
        case GiveUp(roll_back):
            _give_up_return(draft, roll_back)
        case ScanLater(node, text):
            draft.set_recovery(scan_problems=(), scan_outage=None)
            back_off.note_failed_node(draft, node, text)
            advance(draft)
        case RetestNodes():
            draft.set_recovery(needs_test=True)
            advance(draft)
        case ev.ScanCheckpoints(worker):
            draft.set_recovery(scan_worker=worker, scan_needed=True)
            draft.do(action)
        case Wait():
            _begin_wait(draft, action)
        case Plan():
            _begin(draft, action)
        case Drain():
            _stop_unless_nodes_stay(draft, action)
        case Ending(outcome, reason):
            end(draft, outcome, reason)


def _start_workers(draft: DecisionDraft, slots: tuple[Slot, ...], *, standby: bool) -> None:
    for slot in slots:
        if slot not in draft.state.excluded:  # KillLate may just have excluded it
            draft.launch(slot, slot.node)
    if slots:
        draft.why(f"starting workers for {len(slots)} slots")
    if standby:
        staff(draft, needed=True)


def _give_up_return(draft: DecisionDraft, roll_back: RollBack | None) -> None:
    if roll_back is None:
        evidence.give_up(draft)
    else:
        spikes.give_up(draft, roll_back)
    advance(draft)


def _give_up_readers(draft: DecisionDraft, nodes: list[str]) -> None:
    kill_late(draft, [worker for node in nodes for worker in starting_on(draft.state, node)])
    hand_overs.give_up(draft, nodes)
    draft.set(wait=None)
    advance(draft)


def _stop_unless_nodes_stay(draft: DecisionDraft, drain: Drain) -> None:
    if keep_drained(draft):
        advance(draft)
    else:
        draft.set(drain=drain)
        end_drain(draft, drain)


def _begin_wait(draft: DecisionDraft, wait: Wait) -> None:
    is_new = not draft.state.waits_for(wait.kind)
    if draft.state.waits_for(*FOR_CUT_OFF) and wait.kind not in FOR_CUT_OFF:
        draft.set_recovery(scan_needed=True)  # no worker may be ready to look now
    draft.set(wait=wait)
    if is_new and wait.kind is WaitKind.NODES:
        staff(draft)
        draft.why(f"waiting for {wait.text}")


# ---------------------------------------------------------------- the question


def next_actions(state: JobState, now_s: float) -> Iterator[Action]:
    """Yield what the job must do now. The last action is a Wait, a Plan, a Drain or an Ending, or
    one after which the question is asked again."""
    assert state.plan is not None
    is_leaving = state.records.leaving - state.records.released
    if is_leaving and not state.plan.nodes & (state.nodes.keys() - state.records.leaving):
        yield _stop(state, now_s)
        return
    if (action := back_off.before_attempt(state, now_s)) is not None:
        yield action
    else:
        yield from _get_members(state, now_s)


def _can_shrink_in_outage(state: JobState) -> bool:
    """Return whether the job goes on without the workers that an outage keeps from starting."""
    if not back_off.has_waited_for_workers(state):
        return False
    chosen = choose_members(state, give_up_waiting=True)
    if chosen.late_sources or too_few(state, chosen):
        return False
    point = find_state(state, chosen).resume_point
    return point is not None and point.step >= (standing.next_step(state) or 0)


def _get_members(state: JobState, now_s: float) -> Iterator[Action]:
    """Yield the actions of a job that may try to continue."""
    by_s = state.deadline_s if state.waits_for(*FOR_WORKERS) else None
    if by_s is None:
        by_s = now_s + worker_timeout_s(state)
    late = now_s >= by_s
    chosen = best_members(state, give_up_waiting=late or _can_shrink_in_outage(state))
    if late:
        # A spare that is still starting after this time is stuck. If it stayed, every later
        # recovery would wait for it again.
        starting = (w for w, k in state.unranked.items() if k.status is Status.STARTING)
        yield KillLate(sorted(w for w in starting if state.unranked[w].slot is None), counts=False)
    if late and chosen.late_sources:
        yield from _restart_sources(state, now_s, chosen.late_sources)
        return
    if shortage := too_few(state, chosen):
        yield from _get_more(state, now_s, chosen, shortage, by_s)
    else:
        yield from _get_state(state, now_s, chosen, by_s)


def _stop(state: JobState, now_s: float) -> Drain:
    """Stop the whole job, because the nodes that stay cannot take over from those that leave."""
    return Drain(SIGTERM, now_s, now_s + state.config.grace_s)


def _for_workers(until_s: float) -> Wait:
    return Wait(WaitKind.WORKERS, "workers to reach the train function", until_s)


def _unranked(state: JobState) -> list[tuple[Worker, WorkerState]]:
    """Return the workers without a rank that `next_actions` does not kill as stuck spares."""
    known = sorted((w, k) for w, k in state.unranked.items() if not k.killed)
    return [(w, k) for w, k in known if k.slot is not None or k.status is not Status.STARTING]


def _restart_sources(state: JobState, now_s: float, nodes: frozenset[str]) -> Iterator[Action]:
    """Give new workers to late nodes without whose memory the job would end.

    This does not repeat for ever, because a slot is excluded after some deaths.
    """
    yield KillLate([worker for worker, _ in _unranked(state) if worker.node in nodes])
    yield StartWorkers(tuple(slot for node in sorted(nodes) for slot in slots_of(state, node)))
    yield _for_workers(now_s + worker_timeout_s(state))


def _get_more(
    state: JobState, now_s: float, chosen: Membership, shortage: str, by_s: float
) -> Iterator[Action]:
    """Yield the actions of a job that has too few nodes or ranks.

    Args:
        by_s: the time limit for workers.
    """
    if now_s >= by_s:
        by_s = now_s + worker_timeout_s(state)
        if state.may_grow:  # These workers had the whole time to get ready, so they are stuck.
            yield KillLate([w for w, k in _unranked(state) if k.status is not Status.READY])
        if unstarted := _unstarted(state):
            yield StartWorkers(unstarted)
            yield _for_workers(by_s)
            return
    if not too_few(state, chosen, chosen.coming):
        # There are enough nodes together with the standby nodes that are still starting.
        yield StartWorkers(chosen.to_start, standby=True)
        yield _for_workers(by_s)
        return
    if damaged := machines.replaceable_nodes(state):
        yield HandOver(damaged)
        return
    if readmit := _readmit_at_once(state):
        yield readmit
        return
    suspects = state.nodes.keys() & state.suspects
    if state.records.leaving - state.records.released:
        yield _stop(state, now_s)
        return
    broken = frozenset(state.nodes.keys() & state.records.exclusions)
    if broken and state.recovery.tests_until_s is None and not state.recovery.needs_test:
        yield RetestNodes()
        return
    yield _for_more_nodes(state, now_s, shortage, broken | suspects)


def _unstarted(state: JobState) -> tuple[Slot, ...]:
    """Return the slots that have had no worker when the time for the workers is over. The mesh
    could do without them, but their nodes count for the minimum."""
    return best_members(state).to_start


def _for_more_nodes(state: JobState, now_s: float, shortage: str, bad: frozenset[str]) -> Action:
    """Return the wait for nodes, or what follows after it. bad: the suspects and excluded nodes."""
    if reason := why_no_start(state):
        return Ending(Outcome.TRAIN_FUNCTION_FAILED, reason)
    # If no node can join later and the job has never trained, the options ask for more ranks than
    # the user has started.
    never_began = state.plan is not None and not state.plan.first_world_size
    is_mistake = state.parallel is not None and never_began and not state.may_grow
    outcome = Outcome.MISCONFIGURED if is_mistake else Outcome.UNRECOVERABLE
    action = waits.for_nodes(state, now_s, shortage, outcome)
    is_last_chance = bad and isinstance(action, Ending)
    return Readmit(bad, "no other node has come") if is_last_chance else action


def _readmit_at_once(state: JobState) -> Readmit | None:
    """Return the nodes against which this job has no proof, so that it waits for no other ones."""
    if listed := machine_records.needed(state):
        return Readmit(listed, machine_records.NEEDED)
    unproven = _unproven_suspects(state)
    return Readmit(unproven, "no other node can take its ranks") if unproven else None


def _unproven_suspects(state: JobState) -> frozenset[str]:
    """Return the suspects that are there, except those with which a fault has stayed."""
    proven = {node for trial in state.trials if trial.is_proven for node in trial.nodes}
    return frozenset((state.nodes.keys() & state.suspects) - proven)


def _get_state(state: JobState, now_s: float, chosen: Membership, by_s: float) -> Iterator[Action]:
    """Yield the actions of a job that has enough ranks, up to a plan that loses no step."""
    assert state.plan is not None
    chosen = without_waiting(state, chosen)
    found = find_state(state, chosen)
    wait = _for_newer_step(state, now_s, found, by_s)
    # Two generations that train at the same time would write different states for the same step.
    for_orphans = waits.for_orphans(state, now_s)
    is_settled = not (wait or for_orphans)
    if is_settled and _may_be_rewritten(state, found):
        yield ForgetDamage()
        return
    has_waited = state.waits_for(*FOR_CUT_OFF) and is_settled
    needs_scan = _needs_scan(state, found.resume_point, has_waited)
    is_blind = needs_scan and _may_discard(state, found.resume_point)
    if needs_scan and (scanner := _scanner(state, chosen)) is not None:
        wait = (yield from _scan(state, now_s, scanner, by_s, is_blind)) or wait
    if wait is None and (actions := list(_get_readers(state, now_s, chosen, found, by_s))):
        yield from actions
        return
    if (found.resume_point is None or is_blind) and not _may_appear(state, chosen, wait):
        if (action := _without_resume_point(state, found, is_blind)) is not None:
            yield action
            return
        found = found._replace(resume_point=ResumePoint(ResumeKind.INITIAL, 0))
    yield StartWorkers(chosen.to_start)
    if wait is None and chosen.waiting:
        wait = _for_workers(by_s)
    yield wait or for_orphans or _next_plan(state, now_s, chosen, found, by_s)


def _may_appear(state: JobState, chosen: Membership, wait: Wait | None) -> bool:
    """Return whether a copy of the state can still appear. A worker that is still starting may find
    a checkpoint on disk."""
    return wait is not None or bool(chosen.waiting and state.config.persists)


# ---------------------------------------------------------------- the newest step


def _get_readers(
    state: JobState, now_s: float, chosen: Membership, found: Found, by_s: float
) -> Iterator[Action]:
    """Yield the actions of a job whose newest step needs the memory of nodes without a member."""
    if not (nodes := sorted(found.unread)):
        return
    if now_s >= by_s:
        yield from _replace_late_readers(state, now_s, found, nodes)
        return
    until_s = state.deadline_s if state.waits_for(WaitKind.READERS) else None
    if until_s is None:
        timeout_s = state.config.rendezvous_timeout_s  # if the job has an older step
        until_s = now_s + (timeout_s if found.resume_point else worker_timeout_s(state))
    elif now_s >= until_s:
        yield GiveUpReaders(nodes)
        return
    yield StartWorkers(chosen.to_start)
    yield StartReaders(nodes)
    text = f"a new worker to read the state in the memory of {waits.describe_nodes(nodes)}"
    yield Wait(WaitKind.READERS, text, until_s)


def _replace_late_readers(
    state: JobState, now_s: float, found: Found, nodes: list[str]
) -> Iterator[Action]:
    """Yield the actions of a job that needs these nodes when the time for its workers is over.

    Only a node on which a worker is still starting has had its time. The job may have counted on
    such a node, and so it has started no reader on the others. A job without an older step gives up
    no node as long as a worker can start there.
    """
    if found.resume_point is None:
        starting = (w for w, known in _unranked(state) if known.status is Status.STARTING)
        yield KillLate([worker for worker in starting if worker.node in found.unread])
    elif all(starting_on(state, node) for node in nodes):
        return
    yield StartReaders(nodes)
    yield _for_workers(now_s + worker_timeout_s(state))


def _may_be_rewritten(state: JobState, found: Found) -> bool:
    """Return whether the job needs a checkpoint, and nobody can tell how far the last generation
    has come. It may have replaced the damaged checkpoints. If it has not, a rank finds out."""
    return bool(state.damaged_steps) and found.is_checkpoint and not state.generation.is_step_known


def _needs_scan(state: JobState, resume_point: ResumePoint | None, has_waited: bool) -> bool:
    """Return whether a worker must find the newest checkpoint on disk before the job continues.

    Ranks that were lost with their nodes may have written a newer step than anybody has reported.

    Args:
        has_waited: the wait for nodes that are cut off has just ended. They may have completed a
            checkpoint during this wait, so an earlier search does not count.
    """
    recovery = state.recovery
    is_doubted = state.doubts_disk and not recovery.scan_done
    may_be_newer = recovery.scan_needed or has_waited or is_doubted
    if resume_point is None:
        needed = may_be_newer or not recovery.scan_done
    else:
        in_memory = resume_point.kind is ResumeKind.MEMORY
        is_newest = in_memory and resume_point.step >= state.newest_usable_step
        needed = may_be_newer and not is_newest
    return needed and state.config.persists


def _scan(
    state: JobState, now_s: float, scanner: Worker, by_s: float, is_blind: bool
) -> Generator[Action, None, Wait | None]:
    """Ask this worker to look at the disk, unless it does so already. Return the wait for its
    answer, or None if the time for it is over.

    Args:
        is_blind: the job would end without an answer. So a worker that is asked late gets the whole
            time.
    """
    is_new = scanner != state.recovery.scan_worker
    if now_s >= by_s:
        if not (is_blind and is_new):
            return None
        by_s = now_s + worker_timeout_s(state)
    if is_new:
        yield ev.ScanCheckpoints(scanner, state.damaged_steps, state.return_step)
    return Wait(WaitKind.SCAN, "a worker to find the latest checkpoint on disk", by_s)


def _may_discard(state: JobState, resume_point: ResumePoint | None) -> bool:
    """Return whether the job must rather end than go on without a look at the disk."""
    return resume_point is None or resume_point.kind is ResumeKind.INITIAL or state.doubts_disk


def _scanner(state: JobState, chosen: Membership) -> Worker | None:
    """Return the worker that looks at the disk; None if none is ready, or if the storage fails."""
    recovery = state.recovery
    if len(recovery.scan_problems) >= MAX_FAILED_SCANS:
        return None
    if recovery.scan_worker is not None and state.worker(recovery.scan_worker) is not None:
        return recovery.scan_worker
    ready = [chosen.substitutes[rank] for rank in sorted(chosen.substitutes)]
    return next(iter(ready or state.workers_of(chosen.filled) or chosen.idle.values()), None)


def _for_newer_step(state: JobState, now_s: float, found: Found, by_s: float) -> Wait | None:
    if evidence.needs_no_lost_node(state, found.resume_point):
        return None
    if found.resume_point is None and state.has_anomaly and _has_had_no_copy(state):
        return None  # the job has given up all copies but checkpoints, and no node has one
    return _for_lost_nodes(state, now_s, found, by_s)


def _for_lost_nodes(state: JobState, now_s: float, found: Found, by_s: float) -> Wait | None:
    """Return the wait for lost nodes, if their workers may have a newer step than the resume point.

    Some of these nodes may be back, and their workers are still leaving the old generation. Others
    may still be unreachable.
    """
    point, config = found.resume_point, state.config
    step, kind = (0, None) if point is None else (point.step, point.kind)
    is_live = kind is ResumeKind.MEMORY and not found.is_checkpoint
    is_sure = is_live or (kind is not None and not state.generation.commit_status_unknown)
    is_newest = is_sure and step >= state.newest_usable_step
    leaving = [k for k in state.unranked.values() if k.status in INSIDE and not k.killed]
    # A rank reports only its first step while it is in a generation. So a rank that is still
    # leaving may be far ahead of the checkpoint.
    may_be_ahead = not is_live and any(state.is_current(k.generation) for k in leaving)
    if leaving and now_s < by_s and (may_be_ahead or not is_newest):
        return Wait(WaitKind.RETURNED, "returning workers to report their state", by_s)
    if is_live or is_newest or not state.records.unreachable:
        return None
    if kind in (ResumeKind.DISK, ResumeKind.MEMORY):
        timeout_s = config.rendezvous_timeout_s  # the job can continue from the checkpoint
    elif is_sure:
        return None
    else:
        timeout_s = config.orphan_timeout_s + config.min_nodes_timeout_s
    return waits.for_newer_step(state, now_s, step, state.cut_off_s + timeout_s)


def _without_resume_point(
    state: JobState, found: Found, is_blind: bool
) -> KeepNodes | GiveUp | ScanLater | Ending | None:
    """Return what a job does that has nothing to continue from. None: it begins again.

    Args:
        is_blind: no worker could tell which checkpoints the disk has.
    """
    if is_blind and state.recovery.scan_outage is not None:
        return ScanLater(*state.recovery.scan_outage)
    if is_blind:
        problem = (*state.recovery.scan_problems[-1:], "no worker has answered in time")[0]
        text = unreadable_text(f"the checkpoint directory cannot be listed: {problem}")
        return Ending(Outcome.UNREADABLE, text)
    # A node that leaves may still be there with a copy, even if it was released: the order may be
    # on its way, or lost with its leader.
    if holders := frozenset(filter(state.may_hold, state.records.leaving)):
        return KeepNodes(holders)
    if state.recomputation is not None:
        return None if state.recomputation.may_begin_again else GiveUp(None)
    may_begin_again = _has_had_no_copy(state) or completion.has_only_unfinished(state)
    if state.roll_back is not None:
        # A request that is repeated before the first step discards nothing.
        assert state.plan is not None
        has_begun = state.plan.resume_point.step or state.generation.stepped
        return GiveUp(state.roll_back) if has_begun else None
    if not any(isinstance(fault.anomaly, Spike) for fault in state.recovery.faults):
        may_begin_again |= _has_no_good_step(state) and evidence.may_discard(state)
    may_begin_again |= state.has_own_checkpoints and not state.doubts_disk
    return None if may_begin_again else _without_state(state, found.held)


def _has_no_good_step(state: JobState) -> bool:
    """Return whether a job without a checkpoint discards nothing if it begins again. This is so
    after an anomaly, and until the job has made its first step once more."""
    assert state.plan is not None
    is_at_start = not state.plan.resume_point.step and not state.generation.stepped
    has_returned = state.distrusted_generation >= 0 and is_at_start
    return (state.has_anomaly or has_returned) and not state.doubts_disk


def _has_had_no_copy(state: JobState) -> bool:
    """Return whether the job has lost its state before its first checkpoint, in memory or on disk.
    It may then begin again, because it discards nothing.

    A node reports its memory checkpoints only when its ranks stop. So a node that has stayed with
    the job must confirm that there were none.
    """
    assert state.plan is not None
    lost = {its.worker.node for its in state.recovery.faults if its.kind is FaultKind.NODE_LOST}
    has_witness = bool(state.plan.nodes & (state.nodes.keys() - lost))
    has_had_copy = state.doubts_disk or state.has_memory_checkpoint
    return state.config.makes_copies and state.is_young and has_witness and not has_had_copy


def _without_state(state: JobState, held: list[Group]) -> Ending:
    """Return the end of a job of which no whole step is left."""
    assert state.plan is not None
    for fault in state.recovery.faults:
        bad = fault.error.checkpoint if fault.error else None
        if bad is not None and bad.step not in state.damaged_steps:
            return Ending(Outcome.UNREADABLE, unreadable_text(bad.problem))
    if state.damaged_steps:
        steps = ", ".join(map(str, state.damaged_steps))
        return Ending(
            Outcome.MISCONFIGURED,
            f"no checkpoint can be used (tried: step {steps}). The job does not begin again by "
            "itself, and has changed none of them. Restore one from a copy, or choose another "
            "--checkpoint-dir for a new training",
        )
    # Ranks may have died since the verdict. Then their deaths have lost the state, and not an error
    # of the script. A copy that was missing in the restore is no such error either.
    cause = root_cause(state.recovery.faults)
    error = cause.error if cause is not None and cause.kind is FaultKind.RAISED else None
    is_missing = error and error.type_name == MISSING_COPY and not state.generation.is_restored
    if cause is not None and error is not None and not is_missing:
        return Ending(
            Outcome.TRAIN_FUNCTION_FAILED,
            f"step {cause.step} cannot be repeated, because no rank has a copy of the state "
            "before it; --checkpoint-dir would have kept one",
        )
    return Ending(
        Outcome.UNRECOVERABLE,
        _what_is_lost(held, state.plan)
        or f"no copy of step {state.committed_step} is left, in memory or on disk: every rank "
        "died or was changing its state; a memory checkpoint or --checkpoint-dir would have "
        "kept one",
    )


def _what_is_lost(held: list[Group], last: Plan) -> str:
    """Say which shards were lost. Return "" if the state is not sharded.

    Args:
        last: the plan in which ranks had the shards.
    """
    lost, num_shards = lost_shards(held)
    if num_shards == 1 or not lost:
        return ""
    it = "it was" if len(lost) == 1 else "they were"
    if last.mesh is None:
        return (
            f"{lost_text(lost, num_shards)}: {it} only in the memory of ranks that are gone; a "
            "replica (another rank with the same shard) or --checkpoint-dir would have "
            f"kept {'it' if len(lost) == 1 else 'them'}"
        )
    places = [place for shard in lost if (place := place_of(last, shard, num_shards))]
    where = f" ({'; '.join(places)} of {show(last)})" if places else ""
    return (
        f"{lost_text(lost, num_shards, where)}: {it} only in the memory of ranks that are gone; a "
        "replica on another node, more frequent copies (Parallel(copy_every=...)) or "
        f"--checkpoint-dir would have kept {'it' if len(lost) == 1 else 'them'}"
    )


# ---------------------------------------------------------------- the plan


def _next_plan(
    state: JobState, now_s: float, chosen: Membership, found: Found, by_s: float
) -> Wait | Plan | Ending:
    """Return the plan. The address of its store is a part of it, so the store must be open."""
    last, resume_point = state.plan, found.resume_point
    assert last is not None and resume_point is not None
    if progress.num_total_losses(state, resume_point.step) >= progress.MAX_TOTAL_LOSSES:
        return Ending(
            Outcome.UNRECOVERABLE,
            f"all nodes were lost {progress.MAX_TOTAL_LOSSES} times, and the job is still at step "
            f"{resume_point.step}. Give the nodes more memory, or lower --checkpoint-every",
        )
    generation = last.generation + (state.phase is not Phase.FORMING)
    store = state.stores.get(generation)
    if store is None and now_s < by_s:
        return Wait(WaitKind.STORE, "the store at which the ranks meet", by_s)
    if store is None:
        return Ending(Outcome.UNRECOVERABLE, "no store could be opened for the ranks to meet at")
    # Nothing overwrites the wrong weights of a model outside of the train function.
    begins_again = state.has_anomaly and resume_point.kind is ResumeKind.INITIAL
    renews = (
        begins_again
        or is_too_full_to_recover(state.root_cause)
        or evidence.renews(state, resume_point)
    )
    seed = last.seed or round(1e9 * now_s)  # the nanoseconds of a clock are random enough for this
    plan = Plan(generation, (), store, resume_point, in_new_processes=renews, seed=seed)
    plan = replace(plan, renewed=tuple(filter(state.worker, state.recovery.renewed)))
    if state.parallel is not None:
        return _with_mesh(state, chosen, plan)
    return _without_mesh(state, chosen, found, plan)


def _without_mesh(state: JobState, chosen: Membership, found: Found, plan: Plan) -> Plan:
    """Return the plan with its members, each of which has the whole state."""
    last, resume_point = state.plan, _with_history(state, plan.resume_point)
    assert last is not None
    members = members_of(state, chosen)
    if pairs := exchange.swaps(state.exchange, [member.slot for member in members]):
        order, sources = exchange.swapped(pairs, len(members)), from_spans(resume_point.sources)
        members = tuple(replace(members[old], rank=new) for new, old in enumerate(order))
        sources = from_ranks(new for new, old in enumerate(order) if has(sources, old))
        resume_point = replace(resume_point, sources=spans(sources))
    plan = replace(plan, runs=runs_of(members))
    if found.offers and resume_point.kind is ResumeKind.MEMORY:
        given, donors = resume_point_with_donors(
            members, [], found.offers, committed_step=state.committed_step, persisted_step=None
        )
        assert given is not None
        resume_point = _with_history(state, given)
        plan = replace(plan, donors=donors)
    if (mismatch := state.mismatch) is not None:
        if [member.slot for member in members] != [member.slot for member in last.members]:
            mismatch = replace(mismatch, checksums=())  # they would accuse the wrong slots
        resume_point = replace(resume_point, mismatch=mismatch)
    size = last.first_world_size or len(members)
    return replace(plan, resume_point=resume_point, first_world_size=size)


def _with_history(state: JobState, point: ResumePoint) -> ResumePoint:
    """Return the resume point with what the job knows about the origin of its step."""
    first_step = state.resumed_from[0][1].step if state.resumed_from else point.step
    skipped = joined_steps(state.precautions.skipped, state.config.skipped_steps)
    spike = state.roll_back.spike if state.roll_back else None
    is_at_limit = state.num_skips + bool(spike and spike.is_new) >= state.config.max_skips
    return replace(
        point,
        is_start=0 < point.step <= first_step,
        damaged_steps=state.damaged_steps,
        setbacks=progress.setbacks(state, point),
        report_step=trials.deciding_step(state),
        first_generation=state.first_generation_of(point.version),
        unreported=completion.unreported_ranks(state, point),
        precautions=replace(
            state.precautions, skipped=skipped, spike=spike, is_at_limit=is_at_limit
        ),
    )


def _with_mesh(state: JobState, chosen: Membership, template: Plan) -> Plan | Ending:
    """Return a plan with a mesh. Workers that have no place in it stay, and wait for the next one.

    Args:
        template: the plan without its members.
    """
    assert state.plan is not None and state.parallel is not None
    placed = lay_out(state, chosen)
    assert isinstance(placed, PlacedMesh)  # too_few() has checked that a mesh fits
    begins = template.resume_point.kind is ResumeKind.INITIAL
    resume_point, donors = resume_point_with_donors(
        placed.members,
        placed.held,
        placed.others,
        committed_step=0 if begins else state.committed_step,
        persisted_step=state.persisted_step,
    )
    if resume_point is None:
        why = f"no rank in the mesh has the state of step {template.resume_point.step}"
        return Ending(Outcome.UNRECOVERABLE, why)
    axes = state.parallel.axes_of(placed.layout.mesh)
    return replace(
        template,
        runs=runs_of(placed.members),
        resume_point=_with_history(state, resume_point),
        first_world_size=state.plan.first_world_size or axes.num_replicas,
        mesh=placed.layout.mesh,
        idle=placed.idle,
        parallel=state.parallel,
        donors=donors,
    )


def _with_racks(state: JobState, plan: Plan) -> Plan:
    """Return the plan with the racks of its nodes. A node that has named none shares none."""
    numbers: dict[str | int, int] = {}
    names = [state.racks.get(node, index) for index, node in enumerate(plan.nodes)]
    racks = tuple(numbers.setdefault(name, len(numbers)) for name in names)
    return replace(plan, racks=racks) if state.racks and len(numbers) > 1 else plan


def _with_code(state: JobState, plan: Plan) -> Plan:
    """Return the plan with the job's code version. The first one is that of most nodes, so that a
    single odd node cannot keep all others out. In a tie, the lowest rank decides."""
    digests = [state.first_code[node] for node in plan.nodes if node in state.first_code]
    counts = Counter(state.first_code.values())
    return replace(plan, code=state.code or max(digests, key=counts.__getitem__, default=""))


def _publish(draft: DecisionDraft, plan: Plan) -> None:
    """Publish the plan, and enter RESTORING."""
    state, point = draft.state, plan.resume_point
    assert state.plan is not None
    if plan.mesh is not None and not state.plan.first_world_size:
        # The job does not need the slots that its first mesh leaves idle.
        draft.set(num_asked_ranks=min(state.num_asked_ranks, plan.world_size))
    plan = _with_code(state, plan)
    draft.set(code=plan.code, first_code={})
    plan, update = updates.adapt(draft.state, plan)
    _hand_over(draft, plan)
    _make_spares(draft, plan)
    continue_from(draft, plan.generation, point.version)
    draft.know(point.step)
    was_young = state.is_young and point.kind is ResumeKind.MEMORY
    draft.set(
        # A job that begins again has given up the checkpoints that its nodes still have.
        is_young=point.kind is ResumeKind.INITIAL
        or (was_young and not state.has_memory_checkpoint),
        stores={g: s for g, s in state.stores.items() if g > plan.generation},
        mismatch=point.mismatch or state.mismatch,
        generation=GenerationState(draft.now_s, draft.state.committed_step),
        recovery=RecoveryState(),
        outage=back_off.with_time(state, draft.now_s),
        new_ranks=_new_ranks(state.plan, plan),
        num_total_losses=progress.num_total_losses(state, point.step),
    )
    draft.enter(Phase.RESTORING)
    hand_overs.dismiss_excluded(draft)
    draft.do(ev.PublishPlan(plan), ev.OpenStore(plan.generation + 1))
    if update is not None:
        updates.announce(draft, update)
    draft.set(updated_step=min(draft.state.updated_step, point.step))
    mesh = f" ({show(plan)})" if plan.mesh is not None else ""
    draft.why(f"generation {plan.generation}: {plan.world_size} ranks{mesh} from step {point.step}")


def _new_ranks(last: Plan, plan: Plan) -> Spans:
    """Return the ranks of a plan that do not continue in a process of the last one."""
    old = set() if plan.in_new_processes else {member.worker for member in last.members}
    old.difference_update(plan.renewed)
    return spans(from_ranks(member.rank for member in plan.members if member.worker not in old))


def _hand_over(draft: DecisionDraft, plan: Plan) -> None:
    """Replace the last plan by this one. Processes that lose their rank become workers without a
    rank."""
    state = draft.state
    assert state.plan is not None
    unranked = {w: known for w, known in state.unranked.items() if plan.rank_of(w) is None}
    for member in state.plan.members:
        worker = member.worker
        if plan.rank_of(worker) is None and (known := state.member_state(member.rank)):
            if known.status is Status.FINISHED:
                # A worker that has finished can enter the next generation like one that is ready.
                known = replace(known, status=Status.READY)
            unranked[worker] = known
    draft.set(plan=plan, roster=Roster(entered=full(plan.world_size)), unranked=unranked)


def _make_spares(draft: DecisionDraft, plan: Plan) -> None:
    """Turn the workers that were started for a slot, but have no rank now, into spares. These can
    replace any rank on their node."""
    idle = set(plan.idle)
    for worker, known in sorted(draft.state.unranked.items()):
        if known.slot is None or known.killed or known.slot in draft.state.excluded:
            continue
        if known.slot in idle:
            idle.discard(known.slot)
        elif worker.node in plan.nodes:
            draft.change(worker, slot=None)


def continue_from(draft: DecisionDraft, generation: int, version: Version) -> None:
    """Drop the copies that earlier generations have made of versions after this one.

    The job has abandoned these versions. A rank that used such a copy would have different
    parameters.
    """
    kept = [pair for pair in draft.state.resumed_from if pair[1] < version]
    draft.set(resumed_from=(*kept[:1], *kept[1:][-MAX_RESUME_POINTS:], (generation, version)))
    draft.drop_unusable()
