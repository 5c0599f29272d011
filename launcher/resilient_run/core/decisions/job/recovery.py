"""The way to the next plan, after every rank has left the last generation or is dead.

`next_actions` finds out what the job needs now, and changes nothing. It checks these
conditions in their order, and the first one that does not hold is the wait of the job:

1. There are enough nodes and ranks. The wait of a policy, such as a back-off, comes before that.
2. No newer step can appear any more: on disk, on a node that was cut off, or from a reader.
3. Every slot has a ready worker.
4. The last generation cannot be training elsewhere.
5. The store of the next generation is open.
6. No policy has anything to do before this plan.

`advance` calls it after every event, and carries out the actions. The first generation
begins in the same way.

The waits for workers share one time limit, after which the job continues without the late ones
(late_workers.py). A wait for nodes has a limit of its own. When it is over, the workers get their
whole time again.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from resilient.core import on_demand
from resilient.core.protocol import events as ev
from resilient.core.protocol.mesh.parallel import FULLY_SHARDED
from resilient.core.protocol.model import (
    INSIDE,
    FaultKind,
    Group,
    Outcome,
    Phase,
    Plan,
    Precautions,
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
from resilient.core.protocol.ranks import from_ranks, from_spans, full, has, spans
from resilient.core.protocol.resume_point import lost_shards, lost_text
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import hand_overs, progress
from resilient_run.core.decisions.faults.verdict import (
    is_too_full_to_recover,
    why_no_start,
)
from resilient_run.core.decisions.job.ending import end, end_drain
from resilient_run.core.decisions.job.late_workers import extend_wait, worker_timeout_s
from resilient_run.core.decisions.job.orders import (
    SIGTERM,
    TOO_LATE,
    kill_late,
    launch,
    staff,
    start_reader,
)
from resilient_run.core.decisions.job.stop_requests import keep_drained
from resilient_run.core.decisions.members import waits
from resilient_run.core.decisions.members.donors import resume_point_with_donors, starting_on
from resilient_run.core.decisions.members.membership import Membership, choose_members, members_of
from resilient_run.core.decisions.members.next_members import (
    Found,
    best_members,
    find_state,
    next_step,
    too_few,
)
from resilient_run.core.decisions.members.placement import (
    needs_mesh,
    place_of,
    show,
    without_waiting,
)
from resilient_run.core.decisions.members.scale_up import usual_life_s
from resilient_run.core.decisions.members.standby import slots_of
from resilient_run.core.decisions.policy import (
    Act,
    BeginAgain,
    Search,
    SearchResult,
    first_answer,
    policies,
    tell,
)
from resilient_run.core.decisions.records import Departure
from resilient_run.core.decisions.roster import Roster, WorkerState
from resilient_run.core.decisions.state import (
    Drain,
    Ending,
    GenerationState,
    JobState,
    RecoveryState,
)

if TYPE_CHECKING:
    from resilient_run.core.decisions.job import departures
    from resilient_run.core.decisions.members import mesh_members
else:
    departures = on_demand.module("resilient_run.core.decisions.job.departures")
    mesh_members = on_demand.module("resilient_run.core.decisions.members.mesh_members")

MAX_RESUME_POINTS = 1000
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


class KeepNodes(NamedTuple):
    """Let these leaving nodes have ranks again. They leave when the next generation trains."""

    nodes: frozenset[str]


Action = (StartWorkers | KillLate | StartReaders | GiveUpReaders | KeepNodes | Act) | (
    Wait | Plan | Drain | Ending
)


def notice_shards(draft: DecisionDraft) -> None:
    """Give the job a mesh if its ranks report shards of FSDP2, although it has no `parallel=`."""
    if draft.state.parallel is None and needs_mesh(draft.state):
        draft.set(parallel=FULLY_SHARDED)


def advance(draft: DecisionDraft) -> None:
    """Publish the next plan, or do what it needs."""
    installed = policies(draft.state)
    notice_shards(draft)
    if any(policy.delays_recovery(draft) for policy in installed):
        return
    extend_wait(draft)
    excluded = draft.state.excluded
    for action in list(next_actions(draft.state, draft.now_s)):
        carry_out(draft, action)
    if draft.state.excluded != excluded and draft.state.waits_for(WaitKind.WORKERS):
        advance(draft)  # the death of a late worker has excluded its slot, which changes the answer


def carry_out(draft: DecisionDraft, action: Action) -> None:
    match action:
        case StartWorkers(slots, standby):
            _start_workers(draft, slots, standby=standby)
        case StartReaders(nodes):
            for node in nodes:
                start_reader(draft, node)
        case GiveUpReaders(nodes):
            _give_up_readers(draft, nodes)
        case KillLate(workers, counts=True):
            kill_late(draft, workers)
        case KillLate(workers):
            draft.kill(workers, TOO_LATE)
        case KeepNodes(nodes):
            draft.set(records=draft.state.records.at_most(nodes, Departure.ASKED))
            draft.why(f"node {', '.join(sorted(nodes))} must first hand over the last copy")
            advance(draft)
        case Act(function, asks_again):
            function(draft)
            if asks_again:
                advance(draft)
        case Wait():
            _begin_wait(draft, action)
        case Plan():
            if draft.state.recovery.signalled and departures.delays_plan(draft, action):
                return
            if not any(policy.before_plan(draft, action) for policy in policies(draft.state)):
                _publish(draft, _with_racks(draft.state, action))
        case Drain():
            _stop_unless_nodes_stay(draft, action)
        case Ending(outcome, reason):
            end(draft, outcome, reason)


def _start_workers(draft: DecisionDraft, slots: tuple[Slot, ...], *, standby: bool) -> None:
    for slot in slots:
        if slot not in draft.state.excluded:  # KillLate may just have excluded it
            launch(draft, slot, slot.node)
    if slots:
        draft.why(f"starting workers for {len(slots)} devices")
    if standby:
        staff(draft, needed=True)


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
        tell(draft, news.CheckpointsInDoubt())  # no worker may be ready to look now
    draft.set(wait=wait)
    if is_new and wait.kind == WaitKind.NODES:
        staff(draft)
        draft.why(f"waiting for {wait.text}")


# ---------------------------------------------------------------- the question


def next_actions(state: JobState, now_s: float) -> Iterator[Action]:
    """Yield what the job must do now. The last action is a Wait, a Plan, a Drain or an Ending, or
    one after which the question is asked again."""
    assert state.plan is not None
    if _is_deserted(state):
        yield _stop(state, now_s)
        return
    for policy in policies(state):
        if (action := policy.delay_attempt(state, now_s)) is not None:
            yield action
            return
    yield from _get_members(state, now_s)


def _is_deserted(state: JobState) -> bool:
    """Return whether all nodes leave, or all nodes with ranks although some of them could stay."""
    assert state.plan is not None
    records, staying = state.records, state.nodes.keys() - state.records.leaving
    if records.drained - records.released:
        return not state.plan.nodes & staying
    return bool(records.leaving - records.released) and not staying - records.asked


def _can_do_without_late(state: JobState) -> bool:
    """Return whether the workers have had their time, and the job loses no step without them."""
    if not state.recovery.are_workers_late:
        return False
    chosen = choose_members(state, give_up_waiting=True)
    if chosen.late_sources or too_few(state, chosen):
        return False
    point = find_state(state, chosen).resume_point
    return point is not None and point.step >= (next_step(state) or 0)


def _get_members(state: JobState, now_s: float) -> Iterator[Action]:
    """Yield the actions of a job that may try to continue."""
    by_s = state.deadline_s if state.waits_for(*FOR_WORKERS) else None
    if by_s is None:
        by_s = now_s + worker_timeout_s(state)
    late = now_s >= by_s
    chosen = best_members(state, give_up_waiting=late or _can_do_without_late(state))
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
    """Stop the whole job, unless some of the nodes that leave can stay."""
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
    if act := find_nodes(state):
        yield act
    elif state.records.drained - state.records.released:
        yield _stop(state, now_s)
    else:
        yield _for_more_nodes(state, now_s, shortage)


def find_nodes(state: JobState, *, is_last_chance: bool = False) -> Act | None:
    """Return what a policy can do for a job with too few nodes; see `Policy.find_nodes`."""
    acts = (policy.find_nodes(state, is_last_chance=is_last_chance) for policy in policies(state))
    return first_answer(acts)


def _unstarted(state: JobState) -> tuple[Slot, ...]:
    """Return the slots that have had no worker when the time for the workers is over. The mesh
    could do without them, but their nodes count for the minimum."""
    return best_members(state).to_start


def _for_more_nodes(state: JobState, now_s: float, shortage: str) -> Action:
    """Return the wait for nodes, or what follows after it."""
    if reason := why_no_start(state):
        return Ending(Outcome.TRAIN_FUNCTION_FAILED, reason)
    # If no node can join later and the job has never trained, the options ask for more ranks than
    # the user has started.
    never_began = state.plan is not None and not state.plan.first_world_size
    is_mistake = state.parallel is not None and never_began and not state.may_grow
    outcome = Outcome.MISCONFIGURED if is_mistake else Outcome.UNRECOVERABLE
    action = waits.for_nodes(state, now_s, shortage, outcome)
    if isinstance(action, Ending):
        return find_nodes(state, is_last_chance=True) or action
    return action


def _get_state(state: JobState, now_s: float, chosen: Membership, by_s: float) -> Iterator[Action]:
    """Yield the actions of a job that has enough ranks, up to a plan that loses no step."""
    assert state.plan is not None
    chosen = without_waiting(state, chosen)
    found = find_state(state, chosen)
    wait = _for_newer_step(state, now_s, found, by_s)
    # Two generations that train at the same time would write different states for the same step.
    for_orphans = waits.for_orphans(state, now_s)
    is_settled = not (wait or for_orphans)
    has_waited = state.waits_for(*FOR_CUT_OFF) and is_settled
    search = Search(chosen, found, by_s, is_settled=is_settled, has_waited=has_waited)
    results = (policy.look_up(state, search, now_s) for policy in policies(state))
    result = first_answer(results) or SearchResult()
    if result.act is not None:
        yield result.act
        if result.act.asks_again:
            return
    wait = result.wait or wait
    if wait is None and (actions := list(_get_readers(state, now_s, chosen, found, by_s))):
        yield from actions
        return
    may_appear = wait is not None or result.may_appear
    if (found.resume_point is None or result.failure) and not may_appear:
        if (action := result.failure or _without_resume_point(state, found, result)) is not None:
            yield action
            return
        found = found._replace(resume_point=ResumePoint(ResumeKind.INITIAL, 0))
    yield StartWorkers(chosen.to_start)
    if wait is None and chosen.waiting:
        wait = _for_workers(by_s)
    yield wait or for_orphans or _next_plan(state, now_s, chosen, found, by_s)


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


def _for_newer_step(state: JobState, now_s: float, found: Found, by_s: float) -> Wait | None:
    if found.resume_point is None and state.is_distrusted and _has_had_no_copy(state):
        return None  # the job has given up all copies but checkpoints, and no node has one
    if _is_known_to_be_newest(state, found.resume_point):
        return None
    return _for_lost_nodes(state, now_s, found, by_s)


def _is_known_to_be_newest(state: JobState, point: ResumePoint | None) -> bool:
    """Return whether the nodes that have stayed show that the lost ones have no newer step.

    After a fault, only checkpoints count, and all nodes take them together. So a node that has
    stayed would have a part of a newer one.
    """
    assert state.plan is not None
    if state.is_planned_end or not (state.generation.stepped and _has_witness(state)):
        return False
    if point is None and not _has_had_no_copy(state):
        return False
    step = 0 if point is None else point.step
    steps = (copy.step for node in state.nodes for copy in state.memory_of(node))
    return step >= max(steps, default=0) and step >= state.plan.resume_point.step


def _for_lost_nodes(state: JobState, now_s: float, found: Found, by_s: float) -> Wait | None:
    """Return the wait for lost nodes, if their workers may have a newer step than the resume point.

    Some of these nodes may be back, and their workers are still leaving the old generation. Others
    may still be unreachable.
    """
    point, config = found.resume_point, state.config
    step, kind = (0, None) if point is None else (point.step, point.kind)
    is_live = kind is ResumeKind.MEMORY and not found.is_checkpoint
    is_sure = is_live or (kind is not None and not state.generation.commit_status_unknown)
    is_newest = is_sure and step >= state.committed_step
    leaving = [k for k in state.unranked.values() if k.status in INSIDE and not k.killed]
    # A rank reports only its first step while it is in a generation. So a rank that is still
    # leaving may be far ahead of the checkpoint.
    may_be_ahead = not is_live and any(state.is_current(k.generation) for k in leaving)
    if leaving and now_s < by_s and (may_be_ahead or not is_newest):
        return Wait(WaitKind.RETURNED, "returning workers to report their state", by_s)
    if is_live or is_newest or not state.records.unreachable:
        return None
    if kind in (ResumeKind.DURABLE, ResumeKind.MEMORY):
        timeout_s = config.rendezvous_timeout_s  # the job can continue from the checkpoint
    elif is_sure:
        return None
    else:
        timeout_s = config.orphan_timeout_s + config.min_nodes_timeout_s
    return waits.for_newer_step(state, now_s, step, state.cut_off_s + timeout_s)


def _without_resume_point(state: JobState, found: Found, result: SearchResult) -> Action | None:
    """Return what a job does that has nothing to continue from. None: it begins again."""
    # A node that leaves may still be there with a copy, even if it was released: the order may be
    # on its way, or lost with its leader.
    if holders := frozenset(filter(state.may_hold, state.records.leaving)):
        return KeepNodes(holders)
    installed = policies(state)
    for policy in installed:
        if (answer := policy.without_resume_point(state)) is not None:
            return None if isinstance(answer, BeginAgain) else answer
    may_begin_again = _has_had_no_copy(state)
    if not any(policy.trusts_old_steps(state) for policy in installed):
        may_begin_again |= _has_no_good_step(state)
    may_begin_again |= state.has_own_checkpoints and not state.doubts_durable
    return None if may_begin_again else result.loss or _without_state(state, found.held)


def _has_no_good_step(state: JobState) -> bool:
    """Return whether a job without a checkpoint discards nothing if it begins again. This is so
    after a wrong state, and until the job has made its first step once more."""
    assert state.plan is not None
    is_at_start = not state.plan.resume_point.step and not state.generation.stepped
    has_returned = state.distrusted_generation >= 0 and is_at_start
    return (state.is_distrusted or has_returned) and not state.doubts_durable


def _has_had_no_copy(state: JobState) -> bool:
    """Return whether the job has lost its state before its first checkpoint, in memory or on disk.
    It may then begin again, because it discards nothing.

    A node reports its memory checkpoints only when its ranks stop. So if the job takes any, a node
    that has stayed must confirm that there were none.
    """
    is_known = not state.config.makes_copies or _has_witness(state)
    return state.is_young and is_known and not state.doubts_durable


def _has_witness(state: JobState) -> bool:
    """Return whether a node of the last generation has stayed with the job."""
    assert state.plan is not None
    faults = state.recovery.faults
    lost = {fault.worker.node for fault in faults if fault.kind is FaultKind.NODE_LOST}
    lost |= state.recovery.signalled - state.records.asked
    return bool(state.plan.nodes & (state.nodes.keys() - lost))


def _without_state(state: JobState, held: list[Group]) -> Ending:
    """Return the end of a job of which no whole step is left."""
    assert state.plan is not None
    return Ending(
        Outcome.UNRECOVERABLE,
        _what_is_lost(held, state.plan)
        or "no checkpoint is left, in memory or on disk; --checkpoint-dir would have kept one",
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
        advice = "lower --checkpoint-every" if state.config.is_durable else "set --checkpoint-dir"
        return Ending(
            Outcome.UNRECOVERABLE,
            f"all nodes were lost {progress.MAX_TOTAL_LOSSES} times, and the job is still at step "
            f"{resume_point.step}. Give the nodes more memory, or {advice}",
        )
    generation = last.generation + (state.phase is not Phase.FORMING)
    store = state.stores.get(generation)
    if store is None and now_s < by_s:
        return Wait(WaitKind.STORE, "the store at which the ranks meet", by_s)
    if store is None:
        return Ending(Outcome.UNRECOVERABLE, "no store could be opened for the ranks to meet at")
    # Nothing overwrites the trained weights of a model outside of the train function.
    has_trained = state.is_distrusted or state.committed_step > 0
    begins_again = has_trained and resume_point.kind is ResumeKind.INITIAL
    renews = begins_again or is_too_full_to_recover(state.root_cause)
    seed = last.seed or round(1e9 * now_s)  # the nanoseconds of a clock are random enough for this
    plan = Plan(generation, (), store, resume_point, in_new_processes=renews, seed=seed)
    if state.parallel is not None:
        return _with_mesh(state, chosen, plan)
    return _without_mesh(state, chosen, found, plan)


def _without_mesh(state: JobState, chosen: Membership, found: Found, plan: Plan) -> Plan:
    """Return the plan with its members, each of which has the whole state."""
    last, resume_point = state.plan, _with_history(state, plan.resume_point)
    assert last is not None
    members = members_of(state, chosen)
    if order := state.reorder([member.slot for member in members]):
        sources = from_spans(resume_point.sources)
        members = tuple(replace(members[old], rank=new) for new, old in enumerate(order))
        sources = from_ranks(new for new, old in enumerate(order) if has(sources, old))
        resume_point = replace(resume_point, sources=spans(sources))
    plan = replace(plan, runs=runs_of(members))
    if found.offers and resume_point.kind is ResumeKind.MEMORY:
        given, donors = resume_point_with_donors(
            members, [], found.offers, committed_step=state.committed_step, durable_step=None
        )
        assert given is not None
        resume_point = _with_history(state, given)
        plan = replace(plan, donors=donors)
    size = last.first_world_size or len(members)
    return replace(plan, resume_point=resume_point, first_world_size=size)


def _with_history(state: JobState, point: ResumePoint) -> ResumePoint:
    """Return the resume point with what the job knows about the origin of its step."""
    first_step = state.resumed_from[0][1].step if state.resumed_from else point.step
    return replace(
        point,
        is_start=0 < point.step <= first_step,
        faults=progress.faults(state, point),
        first_generation=state.first_generation_of(point.version),
        precautions=Precautions(way=state.rereading_way, keeps_size=state.keeps_size),
    )


def _with_mesh(state: JobState, chosen: Membership, template: Plan) -> Plan | Ending:
    """Return a plan with a mesh. Workers that have no place in it stay, and wait for the next one.

    Args:
        template: the plan without its members.
    """
    assert state.plan is not None and state.parallel is not None
    placed = mesh_members.lay_out(state, chosen)
    assert isinstance(placed, mesh_members.PlacedMesh)  # too_few() has checked that a mesh fits
    begins = template.resume_point.kind is ResumeKind.INITIAL
    resume_point, donors = resume_point_with_donors(
        placed.members,
        placed.held,
        placed.others,
        committed_step=0 if begins else state.committed_step,
        durable_step=state.durable_step,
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


def _publish(draft: DecisionDraft, plan: Plan) -> None:
    """Publish the plan, and enter RESTORING."""
    state, point = draft.state, plan.resume_point
    assert state.plan is not None
    if plan.mesh is not None and not state.plan.first_world_size:
        # The job does not need the slots that its first mesh leaves idle.
        draft.set(num_asked_ranks=min(state.num_asked_ranks, plan.world_size))
    for policy in policies(state):
        plan = policy.annotate_plan(draft, plan)
    _hand_over(draft, plan)
    _make_spares(draft, plan)
    continue_from(draft, plan.generation, point.version)
    draft.know(point.step)
    was_young = state.is_young and point.kind is ResumeKind.MEMORY
    life_s = usual_life_s(state.generation, draft.now_s)
    draft.set(
        # A job that begins again has given up the checkpoints that its nodes still have.
        is_young=point.kind is ResumeKind.INITIAL
        or (was_young and not state.has_memory_checkpoint),
        stores={g: s for g, s in state.stores.items() if g > plan.generation},
        generation=GenerationState(draft.now_s, draft.state.committed_step, life_s),
        recovery=RecoveryState(),
        num_total_losses=progress.num_total_losses(state, point.step),
    )
    draft.enter(Phase.RESTORING)
    hand_overs.dismiss_excluded(draft)
    draft.do(ev.PublishPlan(plan), ev.OpenStore(plan.generation + 1))
    tell(draft, news.PlanPublished(plan, last=state.plan))
    mesh = f" ({show(plan)})" if plan.mesh is not None else ""
    draft.why(f"start {plan.generation}: {plan.world_size} ranks{mesh} from step {point.step}")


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
