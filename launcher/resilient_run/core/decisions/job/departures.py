"""The state of preempted nodes, while the next plan has to wait.

A node with a notice has seconds, and its replacement may need minutes. So the job does not keep the
node for the plan. It does the following, with the most valuable thing first:

1. The workers of the node hand over the shards that no other node has to waiting workers.
   The small state of a rank is also on the next node. It is handed over if this node leaves, too.
2. A job that lacks nodes saves its state, because the other nodes may be preempted soon. If its
   nodes have vanished without a notice, it waits a little first, because a write delays the plan.
3. The node is released, if the job has its newest step without it. Otherwise it stays as a donor
   for as long as it can.

None of this has a wait of its own, except that a plan waits for the receivers. The coordinator
comes here only in a recovery that has `signalled` nodes or lacks nodes, so most jobs never import
this.
"""

from collections import Counter
from collections.abc import Sequence, Set
from itertools import chain, cycle, zip_longest
from typing import NamedTuple

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    INSIDE,
    Copies,
    Phase,
    Plan,
    ResumeKind,
    ResumePoint,
    Wait,
    WaitKind,
    Worker,
)
from resilient.core.protocol.ranks import from_ranks
from resilient.core.protocol.resume_point import alone, choose_copies, without_ranks
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.ending import save_first
from resilient_run.core.decisions.job.orders import start_reader
from resilient_run.core.decisions.job.stop_requests import release
from resilient_run.core.decisions.members.donors import as_groups
from resilient_run.core.decisions.members.holders import num_ranks, readers_by_node, waiting_outside
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.core.decisions.state import JobState

_SHORT_WAITS = (WaitKind.STORE, WaitKind.SCAN, WaitKind.HAND_OVER)
SAVE_DELAY_S = 60.0
"""The time between two attempts to save the state. A node that only restarts is back by then."""
NUM_SAVES = 3


class _NewestState(NamedTuple):
    """The newest state of the job, and what the nodes that stay lack of it.

    Attributes:
        donors: workers of leaving nodes that have missing shards, and have not tried to give them.
        is_complete: no shard is missing.
    """

    point: ResumePoint
    donors: list[Worker]
    is_complete: bool


def advance(draft: DecisionDraft) -> None:
    """Do what is due for the preempted nodes of a job that waits."""
    state = draft.state
    if state.ending is not None or state.drain is not None:
        return
    if state.phase not in (Phase.FORMING, Phase.COLLECTING) or state.waits_for(*_SHORT_WAITS):
        return
    newest = _newest_state(state)
    if _has_receivers(draft) or (newest is not None and not _hand_over(draft, newest)):
        return
    if newest is not None and state.waits_for(WaitKind.NODES) and _begin_to_save(draft):
        return
    if newest is None or newest.is_complete:
        returning = {w.node for w, known in state.unranked.items() if known.status in INSIDE}
        release(draft, sorted(_leaving(state) - returning))


def _begin_to_save(draft: DecisionDraft) -> bool:
    """Try to save the state if an attempt is due. Return whether one is under way."""
    state, saves_s = draft.state, draft.state.recovery.saves_s
    if not state.config.is_durable or state.phase is not Phase.COLLECTING:
        return False
    if saves_s is None:
        first_s = draft.now_s + (0.0 if state.recovery.signalled else SAVE_DELAY_S)
        saves_s = tuple(first_s + number * SAVE_DELAY_S for number in range(NUM_SAVES))
        unread = state.nodes.keys() - readers_by_node(state).keys() - state.records.leaving
        for node in filter(state.memory_of, sorted(unread)):
            start_reader(draft, node)
    later_s = tuple(at_s for at_s in saves_s if at_s > draft.now_s)
    draft.set_recovery(saves_s=later_s)
    if later_s == saves_s:
        return False
    save_first(draft, "the job waits for more nodes", has_time=False)
    if draft.state.ending is None:
        draft.set(wait=state.wait)
    return draft.state.ending is not None


def delays_plan(draft: DecisionDraft, plan: Plan) -> bool:
    """Take over with the wait for the receivers. The donors of a plan give shards, but the small
    state of a rank only gets to its replacement in this way."""
    state = draft.state
    if state.phase is not Phase.COLLECTING:
        return False
    point = plan.resume_point
    needs_records = plan.world_size == num_ranks(state) and point.kind is ResumeKind.MEMORY
    if needs_records and not _has_receivers(draft):
        _hand_over(draft, _NewestState(point, [], is_complete=True), plan)
    if not _has_receivers(draft):
        return False
    text = f"{describe_nodes(_leaving(state))} to hand over the state"
    draft.set(wait=Wait(WaitKind.HAND_OVER, text, draft.state.recovery.receivers_by_s))
    return True


def _leaving(state: JobState) -> frozenset[str]:
    return state.records.preempted & state.records.leaving


def _has_receivers(draft: DecisionDraft) -> bool:
    """Return whether state is on its way to a living worker, and can still arrive."""
    state, recovery = draft.state, draft.state.recovery
    nodes = {donor.node for donor, _ in recovery.senders}
    if draft.now_s >= recovery.receivers_by_s or nodes.isdisjoint(_leaving(state)):
        return False
    return bool(state.living_among(recovery.receivers))


def _newest_state(state: JobState) -> _NewestState | None:
    """Return the newest state. None: no memory has a newer one than the disk."""
    assert state.plan is not None
    gone, leaving = state.records.leaving - state.records.drained, _leaving(state)
    held = without_ranks(state.held(), from_ranks(r for n in gone for r in state.plan.ranks_on(n)))
    outside = (worker for worker in waiting_outside(state) if worker.node not in gone)
    held += [alone(0, state.unranked[worker].state_copies) for worker in outside]
    held += [alone(0, state.memory_of(node)) for node in sorted(state.nodes.keys() - gone)]
    waiting, readers = state.living_among(_waiting_on(state, leaving)), readers_by_node(state)
    offers: list[tuple[Worker | None, Copies]] = [
        *((worker, known.state_copies) for worker, known in waiting.items()),
        *((readers.get(node), state.memory_of(node)) for node in sorted(leaving)),
    ]
    first = num_ranks(state)
    whole = choose_copies(held + as_groups(offers, first))
    if whole is None or whole.version <= (state.durable_step or 0, 0):
        return None
    point = ResumePoint(
        ResumeKind.MEMORY,
        whole.step,
        sharding_id=whole.sharding_id,
        num_sections=whole.version.num_sections,
        first_generation=state.first_generation_of(whole.version),
    )
    lacking = whole.holders(unless_up_to=first - 1)
    # If a donor has failed, a replica may still succeed.
    untried = {w for w, _ in offers if w is not None and (w, True) not in state.recovery.senders}
    of_shards = ((offers[index - first][0] for index in holders) for holders in lacking.values())
    donors = {next(filter(untried.__contains__, workers), None) for workers in of_shards}
    return _NewestState(point, sorted(filter(None, donors)), is_complete=not lacking)


def _waiting_on(state: JobState, nodes: Set[str]) -> list[Worker]:
    ranks = state.workers_of(state.roster.waiting & ~state.roster.killed)
    return [worker for worker in (*ranks, *waiting_outside(state)) if worker.node in nodes]


def _with_last_records(state: JobState) -> list[Worker]:
    """Return a worker of each leaving node that has the only records of some ranks. This is so if
    one of its neighbours in the ring does not stay either."""
    plan, staying = state.plan, state.nodes.keys() - state.records.leaving
    assert plan is not None
    readers = readers_by_node(state)
    return [
        readers[node]
        for node in sorted(_leaving(state) & readers.keys() & plan.nodes)
        if not {plan.ring[plan.position_of[node] - 1], plan.next_node(node)} <= staying
    ]


def _receivers_among(workers: Sequence[Worker]) -> list[Worker]:
    """Return these workers in an order that spreads the state over their nodes."""
    by_node: dict[str, list[Worker]] = {}
    for worker in workers:
        by_node.setdefault(worker.node, []).append(worker)
    return list(filter(None, chain.from_iterable(zip_longest(*by_node.values()))))


def _hand_over(draft: DecisionDraft, newest: _NewestState, plan: Plan | None = None) -> bool:
    """Let the workers give their state away that have not tried it. Return whether none does.

    Args:
        plan: the next one, if it is known.
    """
    state = draft.state
    assert state.plan is not None
    earlier = state.recovery.senders
    giving = {worker.node for worker, _ in (*earlier, *(plan.donors if plan else ()))}
    donors = dict.fromkeys((w for w in _with_last_records(state) if w.node not in giving), False)
    donors |= dict.fromkeys(newest.donors, True)
    if not donors:
        return True
    usable = state.nodes.keys() - state.barred_nodes - {slot.node for slot in state.excluded}
    waiting = _waiting_on(state, usable)
    if plan is not None:
        waiting = [worker for worker in waiting if plan.rank_of(worker) is not None]
    # A spare may get no rank, and then its copy would have to move once more.
    receivers = _receivers_among(
        [w for w, k in state.living_among(waiting).items() if k.slot is not None]
    )
    if not receivers or (store := state.stores.get(state.plan.generation + 1)) is None:
        return True
    nodes = {worker.node for worker in donors}
    left_s = (
        state.node_drains[node].by_s - draft.now_s for node in nodes & state.node_drains.keys()
    )
    timeout_s = max([state.config.grace_s, *left_s])
    hand_over = ev.HandOver(
        state.plan.generation, len(earlier), store, newest.point, False, timeout_s
    )
    of_receiver: dict[Worker, list[int]] = {}
    for donor, receiver in zip(sorted(donors), cycle(receivers)):
        draft.do(ev.GiveState(donor, replace(hand_over, has_shards=donors[donor])))
        of_receiver.setdefault(receiver, []).append(donor.number)
    on_node = Counter(receiver.node for receiver, numbers in of_receiver.items() for _ in numbers)
    draft.do(
        *(ev.KeepState(w, hand_over, tuple(its), on_node[w.node]) for w, its in of_receiver.items())
    )
    draft.set_recovery(
        senders=earlier.union(donors.items()),
        receivers=frozenset(of_receiver),
        receivers_by_s=draft.now_s + timeout_s,
    )
    draft.why(f"{describe_nodes(nodes)} must hand over step {newest.point.step} at once")
    return False
