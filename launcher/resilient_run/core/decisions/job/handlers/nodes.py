"""Handles the nodes that come and go, and what their agents report."""

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    INSIDE,
    FaultKind,
    Phase,
)
from resilient.core.protocol.ranks import (
    union,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft, without
from resilient_run.core.decisions.faults.progress import count_step
from resilient_run.core.decisions.faults.verdict import (
    root_cause,
)
from resilient_run.core.decisions.job.handlers.failures import abort_without_donors
from resilient_run.core.decisions.job.handlers.progress import ask_for_mesh
from resilient_run.core.decisions.job.handlers.ranks import (
    is_beyond_resume_point,
    rank_bit,
    ranks_on,
)
from resilient_run.core.decisions.job.orders import (
    abort,
    staff,
)
from resilient_run.core.decisions.job.script import stop_script
from resilient_run.core.decisions.job.stop_requests import (
    note_left,
)
from resilient_run.core.decisions.policy import (
    tell,
)
from resilient_run.core.decisions.roster import unranked_state_of
from resilient_run.core.decisions.state import shows_checkpoint


def _note_place(draft: DecisionDraft, event: ev.NodeJoined) -> None:
    """Keep the rack and the rank that a node has named. Without them, it takes no room in the
    state, which is published with each plan."""
    if event.rack:
        draft.own("racks")[event.node] = event.rack
    elif event.node in draft.state.racks:
        del draft.own("racks")[event.node]
    if event.node_rank:
        draft.own("node_ranks")[event.node] = event.node_rank
    elif event.node in draft.state.node_ranks:
        del draft.own("node_ranks")[event.node]


def on_state_kept(draft: DecisionDraft, event: ev.StateKept) -> None:
    """Note the copies that a receiver has now."""
    state = draft.state
    known = state.worker(event.worker)
    if known is not None and known.status not in INSIDE and state.is_current(event.generation):
        copies = draft.usable(event.state_copies, event.generation)
        draft.change(event.worker, status=known.status, state_copies=copies)
        draft.set_recovery(receivers=state.recovery.receivers - {event.worker})


def on_node_joined(draft: DecisionDraft, event: ev.NodeJoined) -> None:
    """Add a node, with the workers that it already runs."""
    state, node = draft.state, event.node
    if node in state.nodes:
        if state.incarnations.get(node) == event.incarnation:
            return
        # The agent of this node has restarted, and its old workers are gone. Handle their loss
        # first, or the coordinator would wait for processes that do not exist.
        gone = ev.NodeLeft(
            node, "its agent has restarted", state.incarnations.get(node, 0), certain=False
        )
        on_node_left(draft, gone)
    first = not draft.state.nodes
    numbers = [report.worker.number for report in event.workers]
    draft.own("nodes")[node] = event.num_slots
    draft.own("incarnations")[node] = event.incarnation
    draft.own("in_memory")[node] = event.in_memory
    _note_place(draft, event)
    draft.set(
        next_number=max([draft.state.next_number - 1, *numbers]) + 1,
        serving_node=node if event.serves else state.serving_node,
    )
    ranks = ranks_on(draft, node)
    inside = 0
    for report in event.workers:
        known = unranked_state_of(report)
        draft.own_unranked()[report.worker] = replace(
            known, state_copies=draft.usable(known.state_copies, known.generation)
        )
        if draft.state.is_current(known.generation):
            # A rank of the last generation is back, and knows whether this generation has committed
            # a step.
            draft.set_generation(commit_status_unknown=False)
            if known.status in INSIDE:
                inside |= rank_bit(draft, report.worker)
            if is_beyond_resume_point(draft, report.step):
                count_step(draft, report.step)
    draft.know_progress(event)
    draft.set(managed=draft.state.managed or event.managed)
    draft.set(is_young=draft.state.is_young and not shows_checkpoint(event.in_memory))
    ask_for_mesh(draft, event.parallel)
    roster = draft.state.roster
    # The report of the node lists its ranks that are still in the generation. All its other ranks
    # have left the generation, and cannot train any more.
    draft.cannot_train(ranks & ~inside)
    draft.set(roster=replace(roster, lost=roster.lost & ~ranks))
    draft.mark([node], is_unreachable=False)
    draft.why(f"node {node} joined with {event.num_slots} devices")
    tell(draft, event)
    if draft.state.phase is Phase.FORMING and draft.state.plan is None:
        if first and not draft.state.stores:
            draft.do(ev.OpenStore(draft.state.num_restarts))
    elif draft.state.phase in (Phase.RUNNING, Phase.COLLECTING, Phase.FORMING):
        staff(draft, node)


def on_joined_closed(draft: DecisionDraft, event: ev.NodeJoined) -> None:
    """Note which ranks of a returning node have left the last generation.

    The end of the job waits until no rank can still be training.
    """
    inside = [
        report.worker
        for report in event.workers
        if report.status in INSIDE and draft.state.is_current(report.generation)
    ]
    out = ranks_on(draft, event.node) & ~union(rank_bit(draft, worker) for worker in inside)
    draft.cannot_train(out)


def on_node_left(draft: DecisionDraft, event: ev.NodeLeft) -> None:
    """Remove a node, and abort the generation if the node had ranks in it."""
    state, node = draft.state, event.node
    if state.incarnations.get(node, 0) != event.incarnation:
        return
    if node not in state.nodes:
        # The lease of this node had ended before. The event only says something new if the
        # processes of the node are known to be gone.
        if event.certain:
            _is_dead(draft, node)
        return
    draft.set(
        nodes={n: slots for n, slots in state.nodes.items() if n != node},
        in_memory={n: held for n, held in state.in_memory.items() if n != node},
        full_nodes=state.full_nodes - {node},
        node_drains=without(state.node_drains, [node]),
        holding_nodes=state.holding_nodes - {node},
    )
    tell(draft, event)
    is_released = node in state.records.released
    note_left(draft, node)
    ranks = ranks_on(draft, node)
    roster = draft.state.roster
    lost = draft.state.workers_of(ranks & roster.alive)
    if draft.state.phase is not Phase.CLOSED and not is_released:
        draft.faults(FaultKind.NODE_LOST, lost, draft.state.committed_step, note=event.note)
    unranked = [w for w in draft.state.unranked if w.node == node]
    has_copies = state.memory_of(node) or any(state.unranked[w].may_hold for w in unranked)
    if not event.certain and (lost or has_copies):
        # Only the lease has ended. The ranks of this node may still train and commit steps, so
        # their state may become newer than all other copies.
        draft.mark([node], is_unreachable=True)
        draft.set(cut_off_s=draft.now_s)
        training = state.generation.ranks_possibly_training | (ranks & roster.inside)
        draft.set_generation(ranks_possibly_training=training)
    draft.set(roster=replace(roster, lost=roster.lost | ranks))
    draft.drop([*lost, *unranked])
    if lost:
        _lose_ranks(draft, f"node {node} " + ("has left" if is_released else "is lost"))
    else:
        abort_without_donors(draft, unranked)


def _lose_ranks(draft: DecisionDraft, reason: str) -> None:
    """End the generation, because ranks have gone with their node."""
    state = draft.state
    # The lost ranks may have written a checkpoint that no remaining rank knows of.
    tell(draft, news.CheckpointsInDoubt())
    if state.phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, reason)
    elif state.phase is Phase.FORMING and not state.managed:
        # An unmodified script cannot continue without some of its ranks. End all of them, so that
        # the script can start again.
        draft.set(root_cause=root_cause(state.recovery.faults))
        stop_script(draft, reason)


def _is_dead(draft: DecisionDraft, node: str) -> None:
    """Note that a node whose lease had ended is gone: it does not train any more, and does not
    return."""
    if draft.state.records[node].is_unreachable:
        draft.mark([node], is_unreachable=False)
        draft.cannot_train(ranks_on(draft, node))
        draft.why(f"all processes of node {node} are known to be gone")


def on_store_opened(draft: DecisionDraft, event: ev.StoreOpened) -> None:
    stores = {**draft.state.stores, event.generation: (event.host, event.port)}
    draft.set(stores=stores, store_node=event.node)


def on_pace(draft: DecisionDraft, event: ev.PaceMeasured) -> None:
    draft.set(usual_step_s=event.usual_step_s)


def on_delayed(draft: DecisionDraft, event: ev.OrdersDelayed) -> None:
    """Extend the time limit of the wait by the delay. Otherwise ranks could be killed for not
    obeying an order that they could not read."""
    wait = draft.state.wait
    if wait is not None and wait.until_s is not None:
        draft.set(wait=replace(wait, until_s=wait.until_s + event.delay_s))
        draft.limit_wait()
        draft.why(f"the rendezvous took {event.delay_s:.1f} s to store the orders")


def on_in_memory(draft: DecisionDraft, event: ev.CheckpointsInMemory) -> None:
    """Note which checkpoints the memory of a node has."""
    draft.own("in_memory")[event.node] = event.state_copies
    draft.set(is_young=draft.state.is_young and not shows_checkpoint(event.state_copies))


def on_room_for_spares(draft: DecisionDraft, event: ev.RoomForSpares) -> None:
    full = draft.state.full_nodes
    draft.set(full_nodes=full - {event.node} if event.has_room else full | {event.node})
    if draft.state.phase is Phase.RUNNING and event.node in draft.state.nodes:
        staff(draft, event.node)
