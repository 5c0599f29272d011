"""The rules by which a node records what its workers do, and reports it to the leader.

**No fact is only in the memory of a leader.** The agent keeps each report in its outbox until a
*plan* answers it. It is not enough that a leader has read the report, because this leader may be
gone before it has decided anything. Each new leader also gets an inventory: which workers the node
runs, and which copies of the state they have. The inventory is complete, because the change of the
leader comes after all orders of the old leader.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    INSIDE,
    ErrorInfo,
    Harm,
    Status,
    Worker,
    WorkerReport,
)
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    Result,
    node_policies,
)
from resilient_run.core.decisions.cluster.node_state import (
    NodeState,
)
from resilient_run.core.decisions.cluster.rules import (
    node_fence,
    node_orders,
    node_rules,
    node_stop,
)

GATHER_PER_NODE_S = 100e-6
"""The longest time that the report of a rank waits for those of the other ranks on its node, for
each other node of the plan. With 1,000 nodes, this is 0.1 s."""


_WITH_STEP = (*node_fence.FAULTS, ev.WorkerStepped, ev.WorkerInterrupted, ev.WorkerFinished)
"""Events that say how many steps a worker has committed."""


_WITH_DURABLE_STEP = (
    ev.WorkerReady,
    ev.WorkerInterrupted,
    ev.WorkerFailed,
    ev.WorkerFinished,
    ev.WorkerExited,
)


_AFTER_A_RESTART = (ev.WorkerJoined, ev.WorkerInterrupted, ev.WorkerFailed, ev.WorkerExited)
"""The first report about a rank that has continued in a new process is one of these events."""


def on_seen(state: NodeState, event: nm.Seen, now_s: float) -> Result:
    """Note what a worker or the machine has done, and report it to the leader."""
    seen = event.event
    if isinstance(seen, ev.DrainRequested):
        return node_stop.asked_by_worker(state, seen, now_s)
    # The policies come first, because they may doubt the step on disk that the event names.
    for policy in node_policies(state.config):
        state = policy.note_seen(state, seen)
    state = _note_steps(state.with_inventory(workers=_note(state.inventory.workers, seen)), seen)
    state = _note_restart(state, seen)
    if (
        state.stop.notice is not None
        and not state.stop.is_held
        and node_stop.has_reacted(state, seen)
    ):
        # This request comes before the report, or else the job would end as done or as failed.
        state = node_stop.request_stop(
            state, node_stop.after_notice(state.config, state.stop.notice, now_s), node=""
        )
    effects: list[nm.NodeEffect] = []
    match seen:
        case ev.WorkerReady():
            parallel = state.inventory.parallel or seen.parallel
            state = state.with_inventory(managed=True, parallel=parallel)
        case ev.WorkerFailed():
            state, effects = _note_reentry_error(state, seen.error)
        case ev.PaceMeasured(usual_step_s):
            state = replace(state, usual_step_s=usual_step_s)
        case ev.WorkerJoined():
            state = replace(state, footprint=state.footprint.with_device(seen.has_device))
        case ev.WorkerStepped():
            state = replace(state, footprint=state.footprint.with_state(seen.state_bytes))
        case ev.CheckpointsInMemory(_, state_copies):
            state = state.with_inventory(in_memory=state_copies)
        case ev.RoomForSpares(_, has_room):
            state = state.with_inventory(has_room=has_room)
    if seen.is_advice:
        return state, [nm.Advise(seen)], ""
    return node_rules.enqueue(state, seen), effects, ""


def _note(workers: Mapping[Worker, WorkerReport], event: ev.Event) -> Mapping[Worker, WorkerReport]:
    """Return the inventory after this event of one worker."""
    worker = getattr(event, "worker", None)
    known = workers.get(worker) if worker is not None else None
    if known is None:
        return workers
    match event:
        case ev.WorkerExited():
            return {w: report for w, report in workers.items() if w != worker}
        case ev.WorkerReady():
            known = replace(known, status=Status.READY)
        case ev.WorkerJoined():
            known = replace(known, status=Status.JOINED)
        case ev.WorkerRestored():
            known = replace(known, status=Status.RESTORED)
        case ev.WorkerStepped():
            known = replace(known, step=event.step)
        case ev.StateKept() if known.status not in INSIDE and known.generation <= event.generation:
            known = replace(known, state_copies=event.state_copies)
        case ev.WorkerInterrupted() | ev.WorkerFailed() | ev.WorkerFinished():
            if event.generation < known.generation:
                return workers  # the node has reported in its name, and it has a newer order
            finished = isinstance(event, ev.WorkerFinished)
            known = replace(
                known,
                status=Status.FINISHED if finished else Status.READY,
                generation=event.generation,
                step=event.step,
                state_copies=tuple(
                    state_copy.of(event.generation) for state_copy in event.state_copies
                ),
            )
        case _:
            return workers
    return {**workers, known.worker: known}


def _note_steps(state: NodeState, event: ev.Event) -> NodeState:
    """Note the newest steps that are committed and on disk."""
    if isinstance(event, _WITH_STEP) and event.step > state.inventory.committed_step:
        state = state.with_inventory(committed_step=event.step)
    step = event.durable_step if isinstance(event, _WITH_DURABLE_STEP) else None
    is_doubted = 0 < (step or 0) <= state.inventory.doubted_step
    return state if is_doubted else node_rules.with_durable_step(state, step)


def _note_reentry_error(
    state: NodeState, error: ErrorInfo
) -> tuple[NodeState, list[nm.NodeEffect]]:
    """Find out whether a process can call the train function only once.

    Only the second error of the same kind counts, because the first one may be a coincidence. The
    coordinator handles a full memory, see `Plan.in_new_processes`.
    """
    if not error.reentered or error.harm is Harm.MEMORY or state.reentry.enters_once:
        return state, []
    kind = error.type_name, error.frame
    if kind not in state.reentry.errors:
        return state.with_reentry(errors=state.reentry.errors | {kind}), []
    text = (
        f"the train function cannot be called twice in one process ({error.frame}). After a fault, "
        "each rank therefore continues in a new process, which takes seconds. To avoid this, run "
        "that line only once in each process, for example before main()"
    )
    return state.with_reentry(enters_once=True), [nm.Say(text)]


def _note_restart(state: NodeState, event: ev.Event) -> NodeState:
    """Note how long a preamble may take, and which worker has got through its own."""
    reentry = state.reentry
    if isinstance(event, (ev.WorkerReady, ev.WorkerRestored)):
        state = state.with_reentry(script_timeout_s=max(reentry.script_timeout_s, event.timeout_s))
    if isinstance(event, _AFTER_A_RESTART) and event.worker in reentry.began_s:
        began_s = {w: at_s for w, at_s in reentry.began_s.items() if w != event.worker}
        return state.with_reentry(began_s=began_s)
    return state


def on_restarting(state: NodeState, event: nm.Restarting, now_s: float) -> Result:
    """Report in the name of a rank that is continuing in a new process.

    The rank cannot report by itself before the new process has run the script up to the train
    function. Without a report, the job would kill it, although it may have the only copy of the
    state.

    But a preamble may hang, and then no generation could begin with this rank. So the node repeats
    its report only within the time for a preamble. After that, the leader replaces the rank, like
    any other one that does not leave its generation.
    """
    known = state.inventory.workers.get(event.worker)
    before = state.reentry.workers_before.get(event.worker)
    if known is None or known.status is not Status.ENTERED or not before or before.generation < 0:
        return state, [], ""
    if known.generation > event.generation:  # it has got its next order, and will carry it out
        return state, [], ""
    if _is_restart_late(state, event.worker, now_s):
        return state, [], "its new process has not reached the train function in time"
    began_s = {event.worker: state.reentry.entered_s, **state.reentry.began_s}
    left = ev.WorkerInterrupted(event.worker, known.generation, before.step, before.state_copies)
    state, effects, reason = on_seen(state, nm.Seen(left), now_s)
    return state.with_reentry(began_s=began_s), effects, reason


def _is_restart_late(state: NodeState, worker: Worker, now_s: float) -> bool:
    limit_s = state.config.start_timeout_s or state.reentry.script_timeout_s
    return now_s - state.reentry.began_s.get(worker, now_s) >= limit_s


def report_inventory(state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
    """Report the inventory of this node, once to each leader and once from each incarnation."""
    if state.lease.incarnation is None or state.lease.is_lost or state.leadership.newest_term == 0:
        return None
    now = (state.lease.incarnation, state.leadership.newest_term)
    if state.leadership.inventory_reported == now:
        return None
    config, inventory = state.config, state.inventory
    workers = tuple(report for _, report in sorted(inventory.workers.items()))
    joined = ev.NodeJoined(
        config.node,
        config.num_slots,
        incarnation=state.lease.incarnation,
        workers=workers,
        term=state.leadership.newest_term,
        durable_step=inventory.durable_step,
        managed=inventory.managed,
        parallel=inventory.parallel,
        in_memory=inventory.in_memory,
        committed_step=inventory.committed_step,
        serves=state.arrival.serves,
        rack=config.rack,
        usual_step_s=state.usual_step_s,
        node_rank=config.node_rank,
        extras=state.arrival.extras,
    )
    outdated: list[type[ev.Event]] = [ev.NodeJoined]
    further: list[ev.Event] = []
    for policy in node_policies(config):
        joined = policy.add_to_inventory(state, joined)
        further += policy.restate(state)
        outdated += policy.restated
    kept = tuple(r for r in state.outbox.reports if type(r.event) not in outdated)
    state = state.with_outbox(reports=kept).with_leadership(inventory_reported=now)
    for report in (joined, *further):
        state = node_rules.enqueue(state, report)
    if not inventory.has_room:
        state = node_rules.enqueue(state, ev.RoomForSpares(config.node, has_room=False))
    if (waiting := node_orders.plan_to_enter(state)) is not None and node_rules.own_members(state):
        # The leader may give other ranks to the workers that the inventory shows as free. So they
        # must not enter a plan that has been waiting for the lease.
        state = node_orders.note_abort(state, waiting.generation)
    return state, [], "reports its workers"


def send_due(state: NodeState, now_s: float) -> tuple[NodeState, list[nm.NodeEffect]]:
    """Send the reports that the rendezvous does not have: at once, or when the last attempt has
    taken too long.

    The leader of a large job would get a write from each rank in each phase of a recovery. So the
    ranks of a node wait a moment for each other. The leader needs the reports of all of them
    anyway.
    """
    sent_s, gather_s = state.outbox.sent_s, state.outbox.gather_s
    if gather_s is not None:
        state = state.with_outbox(gather_s=None)
    if state.lease.incarnation is None or state.lease.is_lost:
        return state, []
    reports = tuple([(r.number, r.event) for r in state.outbox.reports if not r.stored])
    if not reports:
        return state if sent_s is None else state.with_outbox(sent_s=None), []
    if sent_s is not None and now_s < sent_s + state.config.repeat_s:
        return state, []
    plan = state.plans.published
    if plan is not None and _are_more_to_come(state, [event for _, event in reports]):
        gather_s = gather_s or now_s + GATHER_PER_NODE_S * (plan.num_nodes - 1)
        if now_s < gather_s:
            return state.with_outbox(gather_s=gather_s), []
    return state.with_outbox(sent_s=now_s), [nm.SendReports(reports)]


def _are_more_to_come(state: NodeState, events: list[ev.Event]) -> bool:
    """Return whether these events only tell the progress of ranks, and another rank of this node is
    not as far as the one that has reported last."""
    workers = state.inventory.workers
    progress = [event for event in events if isinstance(event, ev.MemberEvent)]
    last = workers.get(progress[-1].worker) if len(progress) == len(events) else None
    inside = (workers[worker] for worker in node_rules.workers_inside(state))
    return last is not None and any(other.status is not last.status for other in inside)


def on_stored(state: NodeState, event: nm.ReportsStored, now_s: float) -> Result:
    """Note which reports the rendezvous has."""
    reports = tuple(
        replace(r, stored=True) if r.number <= event.number else r for r in state.outbox.reports
    )
    return state.with_outbox(reports=reports, sent_s=None), [], ""
