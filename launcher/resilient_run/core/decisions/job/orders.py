"""Orders to the workers that several phases need: to start, to leave, and to end."""

from collections import Counter
from collections.abc import Iterable, Iterator
from math import inf

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    SIGKILL_STATUS,
    Fault,
    FaultKind,
    Phase,
    Slot,
    Wait,
    WaitKind,
    Worker,
)
from resilient.core.protocol.ranks import Ranks
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.verdict import count_deaths
from resilient_run.core.decisions.members.donors import slot_for_reader, starting_on
from resilient_run.core.decisions.members.standby import slots_of
from resilient_run.core.decisions.policy import (
    policies,
)
from resilient_run.core.decisions.roster import WorkerState
from resilient_run.core.decisions.state import PAUSE_SHARE, JobState

MAX_SPARE_DEATHS = 3
_OWN_FAULTS = (FaultKind.RAISED, FaultKind.DEVICE, FaultKind.DIED, FaultKind.COLLECTIVE)
SIGTERM = 15
TOO_LATE = "did not reach the train function in time"


def abort(draft: DecisionDraft, reason: str) -> None:
    """Let all ranks leave the current generation, and wait until they have done so."""
    state, plan = draft.state, draft.state.plan
    assert plan is not None
    inside = draft.inside()
    timeout_s = state.footprint.leave_s(state.config.interrupt_timeout_s, state.usual_step_s or 0.0)
    if inside and _compares_ranks(state):
        draft.enter(Phase.STOPPING)
        draft.wait(WaitKind.SAME_FAULT, "the other ranks to show whether they fail, too", timeout_s)
        draft.why(reason)
        return
    donors = [worker for worker, _ in plan.donors if worker in state.unranked]
    if inside or donors:
        workers = tuple(sorted([*state.workers_of(inside), *donors]))
        draft.do(ev.AbortGeneration(plan.generation, workers, reason))
    draft.enter(Phase.STOPPING)
    draft.wait(WaitKind.LEAVE, "the ranks to stop", timeout_s)
    is_of_stop = state.drain is not None and reason == state.drain.reason
    if inside or not (is_of_stop or state.waits_for(WaitKind.SAME_FAULT)):  # else the end says why
        draft.why(reason)


def pause(draft: DecisionDraft, reason: str, by_s: float = inf) -> None:
    """End a healthy generation without losing a step. Every planned event does so.

    An abort can come when only some shards have made a step, or when all ranks have changed their
    state since their checkpoint. Only the ranks know a safe point (loop/checkpoints.py). The job
    keeps running until the first of them has left there, and then aborts the others.

    Args:
        by_s: when to abort the generation after all. Of several calls, the earliest time counts.
    """
    state = draft.state
    assert state.plan is not None
    by_s = min(by_s, state.generation.pause_by_s)
    # A script without steps has no safe point.
    if not state.committed_step or not draft.inside() or draft.now_s >= by_s:
        abort(draft, reason)
        return
    if not state.generation.pause_reason:
        draft.set_generation(pause_reason=reason)
        workers = tuple(state.workers_of(draft.inside()))
        draft.do(ev.PauseGeneration(state.plan.generation, workers))
        draft.why(reason)
    draft.set_generation(pause_by_s=by_s)
    draft.set(wait=Wait(WaitKind.PAUSE, "the ranks to pause", by_s) if by_s < inf else None)


def pause_soon(draft: DecisionDraft, reason: str) -> None:
    """Pause with the time limit of a signal that comes now."""
    pause(draft, reason, draft.now_s + PAUSE_SHARE * draft.state.config.grace_s)


def _compares_ranks(state: JobState) -> bool:
    """Return whether an abort must wait, because it matters which ranks fail by themselves.

    An error of all ranks comes first on the fastest machine. If the others were interrupted before
    they reach it, it would seem to belong to this machine.
    """
    if state.phase is Phase.STOPPING or state.drain is not None:
        return False
    if not any(policy.compares_ranks(state) for policy in policies(state)):
        return False
    return any(fault.kind in _OWN_FAULTS for fault in state.recovery.faults)


def end_without_fault(draft: DecisionDraft, reason: str) -> None:
    """End the generation as a pause does, because its ranks have asked for this."""
    state = draft.state
    draft.set_generation(pause_reason=state.generation.pause_reason or reason)
    # A rank on another node may have seen the closed connections before this report has come.
    faults = (fault for fault in state.recovery.faults if fault.kind is not FaultKind.COLLECTIVE)
    draft.set_recovery(faults=tuple(faults))
    if state.phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, reason)


def terminate_all(draft: DecisionDraft, signum: int) -> None:
    """Send a signal to all processes. `kill_if_late` ends them when the grace period is over."""
    for worker in draft.living():
        draft.do(ev.TerminateWorker(worker, signum))
    draft.wait(WaitKind.EXIT, "the processes to end", draft.state.config.grace_s)


def kill_if_late(draft: DecisionDraft) -> None:
    """Kill the processes that have not ended in time, or give them up if they were killed."""
    if not draft.anyone or not draft.expired:
        return
    if draft.anyone_living:
        draft.kill(draft.living(), "the grace period is over")
        wait_for_killed(draft)
    else:  # Nothing else could end them.
        draft.drop_all()
        draft.why("some processes do not end after SIGKILL")


def wait_for_killed(draft: DecisionDraft) -> None:
    draft.wait(WaitKind.KILL, "the killed processes to end", draft.state.kill_timeout_s)


def kill_late(draft: DecisionDraft, workers: Iterable[Worker], reason: str = TOO_LATE) -> None:
    """Kill workers that do not reach the train function. Each counts as a death of its slot."""
    for worker in workers:
        note = {"status": SIGKILL_STATUS, "note": reason}
        draft.fault(FaultKind.HUNG, worker, 0, **note)
        draft.kill([worker], reason)
        count(draft, draft.state.recovery.faults[-1:])


def kill_hung(draft: DecisionDraft, ranks: Ranks, why: str) -> None:
    """Kill ranks that do not leave the generation.

    If a hang was reported before, the new faults repeat when it began and what was observed.
    """
    seen = next(
        (fault for fault in draft.state.recovery.faults if fault.kind is FaultKind.HUNG), None
    )
    draft.faults_of(
        FaultKind.HUNG,
        ranks,
        draft.state.committed_step,
        began_s=seen.began_s if seen else None,
        status=SIGKILL_STATUS,
        note="; ".join(filter(None, (why, seen.note if seen else ""))),
    )
    draft.kill_ranks(ranks, why)


def count(draft: DecisionDraft, faults: Iterable[Fault]) -> None:
    """Count these deaths, and exclude the slots that have died too often."""
    state, excluded = count_deaths(draft.state, tuple(faults))
    draft.set(deaths=state.deaths)
    exclude(draft, excluded)


def exclude(draft: DecisionDraft, slots: Iterable[Slot]) -> None:
    """Exclude these slots, so that they get no rank any more."""
    for slot in slots:
        draft.set(records=draft.state.records.with_faulty([slot]))
        died = draft.state.deaths.get(slot, 0)
        draft.do(ev.ExcludeSlot(slot, f"{died} deaths without a completed step"))


def launch(draft: DecisionDraft, slot: Slot | None, node: str) -> None:
    """Start a worker for this slot; None: start a spare."""
    worker = Worker(node, draft.state.next_number)
    draft.own_unranked()[worker] = WorkerState(slot=slot)
    draft.set(next_number=worker.number + 1)
    start_worker(draft, worker, slot)


def start_worker(draft: DecisionDraft, worker: Worker, slot: Slot | None) -> None:
    """Order the start of a worker that the state already has."""
    order = ev.StartWorker(worker, slot, draft.state.num_restarts)
    for policy in policies(draft.state):
        order = policy.annotate_start(draft.state, order)
    draft.do(order)


def start_reader(draft: DecisionDraft, node: str) -> bool:
    """Start a worker on this node, unless one is starting. Return False if no slot is left."""
    if starting_on(draft.state, node):
        return True
    if (slot := slot_for_reader(draft.state, node)) is not None:
        launch(draft, slot, node)
    return slot is not None


def staff(draft: DecisionDraft, only: str | None = None, *, needed: bool = False) -> None:
    """Start the missing workers that should wait for a rank.

    On a node that has ranks, these are the spares and the workers of idle slots. Any other node
    gets a worker for each slot, so that it can replace a lost node at once. While the job trains,
    a node whose memory is full loses its spares.

    Args:
        only: the node to check; None: check all nodes.
        needed: there are too few ranks, so start workers even if `config.replace` is False.
    """
    if draft.state.full_nodes and draft.state.phase is Phase.RUNNING:
        draft.kill(_spares_without_room(draft.state), "its node has no memory for it")
    state = draft.state
    needed = needed or state.config.replace or state.waits_for(WaitKind.NODES)
    if needed and state.managed and state.drain is None:
        for slot, node in _missing_workers(state, only):
            launch(draft, slot, node)


def _spares_without_room(state: JobState) -> list[Worker]:
    on_full_nodes = (pair for pair in state.unranked.items() if pair[0].node in state.full_nodes)
    return sorted(w for w, known in on_full_nodes if known.slot is None and not known.may_hold)


def _missing_workers(state: JobState, only: str | None) -> Iterator[tuple[Slot | None, str]]:
    """Yield the slot and the node of each worker that `staff` starts. A spare has no slot."""
    plan = state.plan
    if plan is None:
        return
    living = {w: k.slot for w, k in state.unranked.items() if not k.killed}
    num_unranked = Counter(worker.node for worker in living)
    taken = set(living.values())
    idle: dict[str, list[Slot]] = {}
    for slot in plan.idle:
        if slot not in state.excluded:
            idle.setdefault(slot.node, []).append(slot)
    for node in sorted(state.nodes) if only is None else [only]:
        has_ranks = node in plan.nodes
        slots = idle.get(node, ()) if has_ranks else slots_of(state, node)
        yield from ((slot, node) for slot in slots if slot not in taken)
        if has_ranks and node not in state.full_nodes:
            yield from [(None, node)] * (_num_spares(state) - num_unranked[node])


def _num_spares(state: JobState) -> int:
    """Return how many spares a node should have."""
    are_useful = state.can_have_spares and state.generation.num_spare_deaths < MAX_SPARE_DEATHS
    return state.config.num_spares if state.config.replace and are_useful else 0
