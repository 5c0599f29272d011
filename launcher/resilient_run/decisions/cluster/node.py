"""The decisions of one agent: when it registers, what it must report, whether it leads, whether its
ranks may train, and when it ends.

Everything is one pure function, `step(state, event, now_s) -> NodeDecision`. The agent carries out
its effects, and passes messages between this function and the rendezvous. The events and effects
are in node_messages.py, and the state is in node_state.py. Two rules explain most of the code.

**No fact is only in the memory of a leader.** The agent keeps each report in its outbox until a
*plan* answers it. It is not enough that a leader has read the report, because this leader may be
gone before it has decided anything. Each new leader also gets an inventory: which workers the node
runs, and which copies of the state they have. The inventory is complete, because the change of the
leader comes after all orders of the old leader.

**A node without a lease must stop before other nodes may replace its ranks.** The end of the lease
is counted from the time at which the renewal was *sent*, and the node stops a while before. There
is one exception. If the generation also has ranks on other nodes, these ranks still train with this
node, so nobody has replaced it. Then the node continues until it sees a fault. But it does not
continue for longer than `orphan_timeout_s`, because all of these nodes may be cut off together.
The ranks of a node that is cut off alone get no error, and only wait. So it also counts as a fault
if the agent of another node of the generation has been silent for as long as a lease lasts.

If the ranks of a generation are all on this node, or if it sees a fault, the node *fences* itself:
its workers leave the generation and keep their state. Workers that do not leave are killed. Without
a lease, a node enters no generation.

If the job has only one node, its lease has no end, because no other node could take over.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.model import (
    INSIDE,
    ErrorInfo,
    Harm,
    Outcome,
    Status,
    Worker,
    WorkerReport,
    stop_reason,
)
from resilient_run.decisions.cluster import log as ch
from resilient_run.decisions.cluster import node_messages as nm
from resilient_run.decisions.cluster.liveness import judge_silence
from resilient_run.decisions.cluster.node_state import (
    Attempts,
    Fencing,
    NodeConfig,
    NodeLease,
    NodeState,
    Report,
    StopRequest,
    Writing,
)
from resilient_run.decisions.cluster.parts import NodePlan, OrderPart, PlanPart

RETRY_S = 0.5
"""Time between two attempts to register."""
NAME_MARGIN_S = 5.0
"""A dead agent keeps its name until its lease ends. If the name is still taken this long after
that, the other agent is alive."""
SIGTERM = 15
SAME_SIGNAL_S = 0.5
"""A signal that arrives twice within this time counts once."""
PROBE_S, NUM_FROZEN_PROBES = 0.1, 50
"""A worker that writes the last checkpoint is probed at this interval. It is killed if more probes
in a row than this number have found it stopped."""

GATHER_PER_NODE_S = 100e-6
"""The longest time that the report of a rank waits for those of the other ranks on its node, for
each other node of the plan. With 1,000 nodes, this is 0.1 s."""

_ADVICE = (
    ev.ServiceAwaited,
    ev.ServicesUsed,
    ev.PaceMeasured,
    ev.WorkMeasured,
    ev.WorkersStill,
    ev.TimePassed,
    ev.ReleaseRequested,
    ev.UpdateRequested,
)
"""Events that are sent once. Losing one does not change any decision, or its source repeats it."""

_FAULTS = (ev.WorkerExited, ev.WorkerFailed, ev.WorkersHung)
"""A node without a lease stops at the first of these events."""

_OF_ONE_RANK = (ev.WorkerStepped, ev.SizeFixed)
_WITH_STEP = (*_FAULTS, ev.WorkerStepped, ev.WorkerInterrupted, ev.WorkerFinished)
"""Events that say how many steps a worker has committed."""

_AFTER_A_RESTART = (ev.WorkerJoined, ev.WorkerInterrupted, ev.WorkerFailed, ev.WorkerExited)
"""The first report about a rank that has continued in a new process is one of these events."""

_OF_A_LEASE = (ev.StartWorker, ev.KillWorker, ev.TerminateWorker, ev.Persist, ev.ScanCheckpoints)
"""Effects that a node must not carry out without a lease. The leader believes that this node is
gone, or soon will, and then it decides again."""

_OF_THE_NODE = (ev.DrainRequested,)
"""Events that a new incarnation must report again. The inventory contains everything else."""


class NodeDecision(NamedTuple):
    """The result of one step of the node. The attributes are those of `state.Decision`."""

    state: NodeState
    effects: tuple[nm.NodeEffect, ...] = ()
    wake_s: float | None = None
    reason: str = ""


def initial(config: NodeConfig) -> NodeState:
    """Return the state of a new node."""
    config.check()
    return NodeState(config)


def step(state: NodeState, event: nm.NodeEvent, now_s: float) -> NodeDecision:
    """Return the new state and the effects of an event.

    Args:
        now_s: the monotonic clock of this node.

    Returns:
        The effects in their order. wake_s is the next time at which one of the rules may apply.
    """
    if state.closed and not isinstance(event, nm.Signalled):
        return NodeDecision(state, reason="the job has ended")
    state, effects, reason = _HANDLERS[type(event)](state, event, now_s)
    rules = (
        _register_if_due,
        _fence_if_due,
        _kill_if_due,
        _probe_if_due,
        _end_notice_if_due,
        _stop_if_asked,
        _give_up_if_due,
        _report_inventory,
        _follow_update,
    )
    for rule in rules:
        result = None if state.closed else rule(state, event, now_s)
        if result is not None:
            state, more, why = result
            effects, reason = [*effects, *more], why or reason
    if state.closed:
        return NodeDecision(state, tuple(effects), None, reason or "the job has ended")
    state, sends = _send_due(state, now_s)
    return NodeDecision(state, (*effects, *sends), _wake_s(state, now_s), reason or "noted")


def may_enter(state: NodeState, now_s: float) -> bool:
    """Return whether this node may enter a generation or write a checkpoint now."""
    lease = state.lease
    return lease.incarnation is not None and not lease.is_lost and not _is_ending(state, now_s)


_Result = tuple[NodeState, list[nm.NodeEffect], str]


def _say_once(state: NodeState, text: str) -> _Result:
    """Print the line, unless the user has it already."""
    if text in state.said:
        return state, [], text
    return replace(state, said=state.said | {text}), [nm.Say(text)], text


def _end(state: NodeState, end: nm.End) -> _Result:
    """End the agent."""
    state = state.with_outbox(reports=()).with_leadership(own_term=None)
    return replace(state, closed=True), [end], end.reason


# ---------------------------------------------------------------- registering


def _opened(state: NodeState, event: nm.Opened, now_s: float) -> _Result:
    """Begin to register."""
    state = state.with_arrival(opened_s=now_s, serves=event.serves, machine=event.machine)
    return replace(state, attempts=Attempts(due_s=now_s)), [], ""


def _register_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
    """Begin the next attempt to register."""
    due_s = state.attempts.due_s
    if due_s is None or now_s < due_s:
        return None
    return state.with_attempts(due_s=None), [nm.ProbeLeader()], ""


def _leader_probed(state: NodeState, event: nm.LeaderProbed, now_s: float) -> _Result:
    """Register only if the leader answers. A node that is cut off from the leader would only
    disturb the other nodes."""
    if event.silent:
        state = state.with_attempts(due_s=now_s + RETRY_S, taken=None)
        return _say_once(state, f"cannot reach the agent of the leader, {event.silent}: waiting")
    return state.with_attempts(sent_s=now_s), [nm.Register()], ""


def _name_refused(state: NodeState, event: nm.NameRefused, now_s: float) -> _Result:
    """Take the name of a dead agent at once, wait for the name of any other agent, and give up if
    the other agent is alive.

    The living agent may belong to this job, like a pod that Kubernetes has replaced too early. So
    only this node ends, and a scheduler must not fail the job because of it.
    """
    if event.is_dead:
        state = state.with_attempts(sent_s=now_s)
        return state, [nm.Register(evict=event.incarnation)], "evicts"
    taken = state.attempts.taken
    if taken is None or taken[0] != event.incarnation:
        taken = event.incarnation, now_s
    # A dead agent would have lost its lease before the last request was sent. The time of the
    # answer proves nothing, because this machine may have been suspended since the request.
    is_renewed = state.attempts.sent_s > taken[1] + state.config.ttl_s + NAME_MARGIN_S
    if is_renewed and event.incarnation != state.lease.incarnation:
        advice = "end it first, or give this job another --rdzv-id if it is another job"
        reason = f"{event.problem}, and it is alive: {advice}"
        return _end(state, nm.End(reason, Outcome.NODE_LOST))
    state = state.with_attempts(due_s=now_s + RETRY_S, taken=taken)
    return _say_once(
        state, f"{event.problem}; waiting until its lease ends, because it may be dead"
    )


def _rendezvous_failed(state: NodeState, event: nm.RendezvousFailed, now_s: float) -> _Result:
    """Try again, or give up if the node has never been part of the job.

    After the node has registered once, a mistake is only printed. For example, the password of the
    rendezvous may change while the job runs. If the agent ended then, the state in the memory of
    this node would be lost.
    """
    assert state.arrival.opened_s is not None
    took_s = now_s - state.arrival.opened_s
    if event.is_done:
        state, effects, reason = _end(state, nm.End(event.problem, Outcome.DONE))
        return state, [nm.Say(reason), *effects], reason
    if state.lease.incarnation is None and event.is_mistake:
        return _end(state, nm.End(event.problem, Outcome.MISCONFIGURED))
    if state.lease.incarnation is None and took_s > state.config.connect_timeout_s:
        reason = (
            f"no rendezvous after {took_s:.0f} s: {event.problem}. Check the address and the port, "
            "and whether a firewall is in the way"
        )
        return _end(state, nm.End(reason, Outcome.NODE_LOST))
    if event.answers_register:
        # A rendezvous that has been down gives each lease its full time again, even a dead one.
        state = state.with_attempts(due_s=now_s + RETRY_S, taken=None)
    return _say_once(state, event.problem) if event.is_mistake else (state, [], event.problem)


# ---------------------------------------------------------------- the lease


def _registered(state: NodeState, event: nm.Registered, now_s: float) -> _Result:
    """Handle a new lease, which makes this node a new incarnation."""
    again = state.lease.incarnation is not None
    # The rendezvous has removed the reports of the last incarnation. The new inventory contains
    # what they said.
    kept = tuple(
        replace(r, stored=False)
        for r in state.outbox.reports
        if not again or isinstance(r.event, _OF_THE_NODE)
    )
    state = state.with_outbox(reports=kept, sent_s=None)
    state = replace(state, lease=NodeLease(event.incarnation, event.ends_s), said=frozenset())
    effects: list[nm.NodeEffect] = [nm.Campaign()]
    generation = _generation_inside(state)
    if generation is not None:
        # The other nodes have replaced the ranks of this node. Its workers must leave the old
        # generation.
        state, more, _ = _fence(state, generation, "registered anew", now_s, None)
        state = state.with_lease(fenced=False)
        effects += more
    return state, effects, f"registered as incarnation {event.incarnation}"


def _renewed(state: NodeState, event: nm.Renewed, now_s: float) -> _Result:
    """Handle the renewal of the lease. If the node was about to stop, it continues."""
    if state.lease.is_lost or state.lease.ends_s is None:
        return state, [], ""
    was_ending = _is_ending(state, now_s)
    state = state.with_lease(ends_s=max(state.lease.ends_s, event.ends_s))
    if not was_ending or _is_ending(state, now_s):
        return state, [], ""
    state = replace(state, said=state.said - {_trains_on_text(state.config)})
    deferred = state.lease.deferred
    state, effects, _ = _enter_if_due(state.with_lease(fenced=False, deferred=()), now_s)
    for effect in deferred:
        state, more = _carry_out(state, effect, now_s)
        effects += more
    return state, [nm.Campaign(), *effects], "the lease was renewed after all"


def _lease_lost(state: NodeState, event: nm.LeaseEnded, now_s: float) -> _Result:
    """Stop leading, and ask for a new lease."""
    if state.lease.is_lost or state.lease.incarnation is None:
        return state, [], ""
    effects: list[nm.NodeEffect] = [nm.StepDown()] if state.leadership.own_term is not None else []
    ends_s = now_s if state.lease.ends_s is None else min(state.lease.ends_s, now_s)
    state = state.with_lease(is_lost=True, ends_s=ends_s).with_leadership(own_term=None)
    return replace(state, attempts=Attempts(due_s=now_s)), effects, "the lease has ended"


def _is_ending(state: NodeState, now_s: float) -> bool:
    """Return whether the lease is about to end, so that the node must act as if it had none."""
    ends_s = state.lease.ends_s
    return ends_s is not None and now_s >= ends_s - state.config.fence_margin_s


# ---------------------------------------------------------------- other agents


def _peer_died(state: NodeState, event: nm.PeerDied, now_s: float) -> _Result:
    """Remove a node whose agent has ended, without waiting for the end of its lease."""
    return state, [nm.Expel(event.peer, None)], f"the agent of {event.peer.node} is gone"


def _peers_silent(state: NodeState, event: nm.PeersSilent, now_s: float) -> _Result:
    """Let the leader remove the nodes that keep their leases but cannot be reached, or else its own
    node. Any other node tells the leader of them."""
    if state.leadership.own_term is None:
        return _tell_of_silence(state, event, now_s)
    if state.lease.abstains:
        return state, [], ""
    by_name = {peer.node: its_s for peer, its_s in event.silent_s.items()}
    verdict = judge_silence(by_name, event.num_peers, state.config.ttl_s, event.doubted)
    if verdict.abstains:
        why = "most other nodes cannot be reached: it is this one that is cut off"
        return state.with_lease(abstains=True), [nm.Say(why), nm.Abstain()], why
    effects: list[nm.NodeEffect] = []
    for peer in event.silent_s:
        if peer.node in verdict.expelled:  # this is repeated until the lease has ended
            who = f"node {peer.node} (incarnation {peer.incarnation})"
            state, said, _ = _say_once(state, f"{who} cannot be reached: continuing without it")
            effects += [*said, nm.Expel(peer, state.leadership.own_term)]
    return state, effects, ""


def _tell_of_silence(state: NodeState, event: nm.PeersSilent, now_s: float) -> _Result:
    """Name the silent nodes to the leader. They are repeated once in each lease time."""
    silent = {peer.node for peer in event.silent_s} - {state.leadership.leader}
    told = {n: at_s for n, at_s in state.told_silent.items() if now_s < at_s + state.config.ttl_s}
    new = tuple(sorted(silent - told.keys()))
    if not new or state.leadership.leader == state.config.node or _has_lost_lease(state, now_s):
        return state, [], ""
    state = replace(state, told_silent=told | dict.fromkeys(new, now_s))
    return state, [nm.Advise(ev.NodesSilent(new))], "tells the leader of silent nodes"


# ---------------------------------------------------------------- leadership and the stream


def _elected(state: NodeState, event: nm.Elected, now_s: float) -> _Result:
    """Begin to lead, unless the lease or the term is already over."""
    if not may_enter(state, now_s):
        return state, [], "elected without a lease, so the election is ignored"
    own_term = state.leadership.own_term
    if event.term < state.leadership.newest_term or event.term == own_term:
        # This answer has ended the campaign. The newer term may be of this node, too, and nobody
        # would lead if its answer was lost.
        return state, [nm.Campaign()] if own_term is None else [], "elected for a term that is over"
    state = state.with_leadership(own_term=event.term)
    return state, [nm.Lead(event.term)], f"leads, term {event.term}"


def _changed(state: NodeState, event: nm.Changed, now_s: float) -> _Result:
    """Handle a change of the rendezvous."""
    handler = _CHANGES.get(type(event.change))
    return handler(state, event.change, now_s) if handler is not None else (state, [], "")


def _gone(state: NodeState, change: ch.NodeGone, now_s: float) -> _Result:
    """Handle the news that the lease of this node has ended."""
    if (change.node, change.incarnation) != (state.config.node, state.lease.incarnation):
        return state, [], ""
    return _lease_lost(state, nm.LeaseEnded(), now_s)


def _leader_changed(state: NodeState, change: ch.LeaderChanged, now_s: float) -> _Result:
    """Note which leader is the newest, and stop leading if it is another node."""
    if change.term > state.leadership.newest_term:
        # The new leader gets the inventory of this node, and decides again.
        state = state.with_leadership(newest_term=change.term).with_lease(deferred=())
    if change.node is not None:
        state = state.with_leadership(leader=change.node)
    own_term = state.leadership.own_term
    mine = change.node == state.config.node and change.term == own_term
    if own_term is None or mine or change.term < own_term:
        return state, [], ""
    state = state.with_leadership(own_term=None)
    return state, [nm.StepDown(), nm.Campaign()], "does not lead any more"


def _published(state: NodeState, change: PlanPart, now_s: float) -> _Result:
    """Remove answered reports, and enter the new generation."""
    effects: list[nm.NodeEffect] = []
    incarnation, answered = change.answered
    # This answer is about an earlier incarnation of the node. The reports in the outbox are sent
    # for the current one, so they are not answered yet.
    if incarnation != state.lease.incarnation:
        answered = 0
    kept = tuple(r for r in state.outbox.reports if r.number > answered)
    if len(kept) < len(state.outbox.reports):
        effects.append(nm.Forget(answered))
    state = state.with_outbox(reports=kept)
    last = state.plans.published
    if last is not None and change.plan.generation <= last.generation:
        return state, effects, "the plan is not newer than the last one"
    meant = change.incarnation == state.lease.incarnation
    state = state.with_plans(published=change.plan, is_meant=meant)
    state = _doubt_disk(state, change.doubted_step)
    older = _generation_inside(state)
    if older is not None and older > state.fence.generation:
        # The other nodes have begun a new generation while workers of this node are still in an old
        # one.
        was_fenced = state.lease.fenced
        state, more, _ = _fence(state, older, "a newer generation has begun", now_s, None)
        state = state.with_lease(fenced=was_fenced)
        effects += more
    state, more, reason = _enter_if_due(state, now_s)
    return state, effects + more, reason


def _plan_to_enter(state: NodeState) -> NodePlan | None:
    """Return the newest plan, unless it was entered or aborted already."""
    plan = state.plans.published
    is_new = plan is not None and plan.generation > max(state.plans.entered, state.plans.aborted)
    return plan if is_new else None


def _enter_if_due(state: NodeState, now_s: float) -> _Result:
    """Enter the newest plan, if this node has a lease."""
    plan = _plan_to_enter(state)
    if plan is None:
        return state, [], ""
    if not (_members(state) or _donors(state)) or not state.plans.is_meant:
        return state, [], "stands by"
    if not may_enter(state, now_s) or state.lease.fenced:
        return state, [], "no lease: enters no generation"
    workers = dict(state.inventory.workers)
    for member in plan.members:
        known = workers.get(member.worker)
        if known is not None and known.status not in INSIDE:
            workers[member.worker] = replace(
                known, status=Status.ENTERED, slot=member.slot, generation=plan.generation,
                step=plan.resume_point.step, state_copies=(), finished_step=None,
            )  # fmt: skip
    state = state.with_reentry(workers_before=state.inventory.workers, entered_s=now_s)
    state = state.with_inventory(workers=workers).with_plans(entered=plan.generation)
    enter = nm.EnterGeneration(plan, state.reentry.enters_once or plan.in_new_processes)
    return state, [enter], f"generation {plan.generation}"


def _ordered(state: NodeState, change: OrderPart, now_s: float) -> _Result:
    """Carry out this node's part of an order."""
    known = state.leadership
    if change.term < known.newest_term or (change.term, change.number) <= known.last_order:
        return state, [], ""
    if change.announced is not None:  # a later incarnation of this node needs it, too
        state = state.with_plans(announced=change.announced)
    if change.effects and isinstance(change.effects[0], ev.ExcuseRanks):  # it is always alone
        return state, [nm.CarryOut(change.effects[0])], ""
    if change.incarnation is None or change.incarnation != state.lease.incarnation:
        return state, [], "the order does not concern this node"
    state = state.with_leadership(last_order=(change.term, change.number))
    effects: list[nm.NodeEffect] = []
    for effect in change.effects:
        if isinstance(effect, ev.AbortGeneration):
            state = _aborted(state, effect.generation)
        match effect:
            case ev.AnnounceUpdate() | ev.AbortGeneration(workers=()):
                pass  # no worker has anything to do
            case ev.Release():
                end = nm.End(effect.reason, Outcome.DRAINED, by_command=effect.by_command)
                state, more, reason = _end(state, end)
                return state, effects + more, reason
            case _ if isinstance(effect, _OF_A_LEASE) and not may_enter(state, now_s):
                # The leader may already have replaced the ranks of this node. So do nothing before
                # the lease is renewed.
                state = state.with_lease(deferred=(*state.lease.deferred, effect))
            case _:
                state, more = _carry_out(state, effect, now_s)
                effects += more
    return state, effects, f"order {change.term}/{change.number}"


def _carry_out(
    state: NodeState, effect: ev.Effect, now_s: float
) -> tuple[NodeState, list[nm.NodeEffect]]:
    """Carry out an effect. Add a new worker to the inventory, and watch a worker that writes."""
    plan, workers = state.plans.published, state.inventory.workers
    has_other_writers = plan is not None and plan.world_size > 1
    may_kill = has_other_writers and state.config.detects_hangs
    if isinstance(effect, ev.Persist) and may_kill and effect.worker in workers:
        _, num_stopped = state.writers.get(effect.worker, Writing(0))  # a new leader asks again
        writers = {**state.writers, effect.worker: Writing(effect.attempt, num_stopped)}
        state = replace(state, writers=writers, probe_s=now_s + PROBE_S)
    if isinstance(effect, ev.StartWorker):
        if effect.worker in workers:
            return state, []
        report = WorkerReport(effect.worker, Status.STARTING, effect.slot)
        state = state.with_inventory(workers={**workers, effect.worker: report})
    return state, [nm.CarryOut(effect)]


def _aborted(state: NodeState, generation: int) -> NodeState:
    """Note that a generation was aborted. If this node has not entered it, its members are outside
    already, and the node reports this for them."""
    plan = state.plans.published
    state = state.with_plans(aborted=max(state.plans.aborted, generation))
    if plan is None or plan.generation != generation or state.plans.entered >= generation:
        return state
    for member in _members(state):
        known = state.inventory.workers.get(member)
        if known is not None and known.status in (Status.READY, Status.FINISHED):
            left = ev.WorkerInterrupted(member, generation, known.step, known.state_copies)
            state = _enqueue(state, left)
    return state


def _closed(state: NodeState, change: ch.Closed, now_s: float) -> _Result:
    """End the agent, because the job has ended."""
    end = nm.End(change.reason, change.outcome, change.cause, change.signum)
    return _end(state, replace(end, next_training=change.next_training))


_CHANGES: dict[type[Any], Callable[[NodeState, Any, float], _Result]] = {
    ch.NodeGone: _gone,
    ch.LeaderChanged: _leader_changed,
    PlanPart: _published,
    OrderPart: _ordered,
    ch.Closed: _closed,
}

# ---------------------------------------------------------------- what its workers do


def _seen(state: NodeState, event: nm.Seen, now_s: float) -> _Result:
    """Note what a worker or the machine has done, and report it to the leader."""
    seen = event.event
    if isinstance(seen, ev.DrainRequested):
        return _asked_by_worker(state, seen, now_s)
    state = _note_steps(state.with_inventory(workers=_note(state.inventory.workers, seen)), seen)
    state = _note_restart(state, seen)
    if state.stop.notice is not None and _has_reacted(state, seen):
        # This request comes before the report, or else the job would end as done or as failed.
        state = _request_stop(state, _after_notice(state.config, state.stop.notice, now_s), node="")
    effects: list[nm.NodeEffect] = []
    match seen:
        case ev.WorkerReady():
            parallel = state.inventory.parallel or seen.parallel
            code = state.inventory.code or seen.code
            state = state.with_inventory(managed=True, parallel=parallel, code=code)
        case ev.WorkerFailed():
            state, effects = _note_reentry_error(state, seen.error)
        case ev.PaceMeasured(usual_step_s):
            state = replace(state, usual_step_s=usual_step_s)
        case ev.WorkerJoined():
            state = replace(state, footprint=state.footprint.with_device(seen.has_device))
        case ev.WorkerStepped():
            state = replace(state, footprint=state.footprint.with_state(seen.state_bytes))
        case ev.HealthCheckFailed(slot, note):
            state = state.with_inventory(unfit={**state.inventory.unfit, slot: note})
        case ev.HealthRestored(slot):
            unfit = {s: note for s, note in state.inventory.unfit.items() if s != slot}
            state = state.with_inventory(unfit=unfit)
        case ev.CheckpointsInMemory(_, state_copies):
            state = state.with_inventory(in_memory=state_copies)
        case ev.RoomForSpares(_, has_room):
            state = state.with_inventory(has_room=has_room)
    if isinstance(seen, _ADVICE):
        return state, [nm.Advise(seen)], ""
    return _enqueue(_note_written(state, seen), seen), effects, ""


def _note_steps(state: NodeState, event: ev.Event) -> NodeState:
    """Note the newest steps that are committed and on disk."""
    if isinstance(event, _WITH_STEP) and event.step > state.inventory.committed_step:
        state = state.with_inventory(committed_step=event.step)
    if isinstance(event, ev.WorkerFailed) and event.error.checkpoint is not None:
        state = _doubt_disk(state, event.error.checkpoint.step)
    step = getattr(event, "persisted_step", None)
    if isinstance(event, ev.Persisted):
        step = event.step
    elif 0 < (step or 0) <= state.inventory.doubted_step:
        return state
    if step is not None and step > (state.inventory.persisted_step or -1):
        state = state.with_inventory(persisted_step=step)
    return state


def _doubt_disk(state: NodeState, step: int) -> NodeState:
    """Forget a checkpoint that could not be used, or this node would take it for saved work."""
    if 0 < (state.inventory.persisted_step or 0) <= step:
        state = state.with_inventory(persisted_step=None)
    return state.with_inventory(doubted_step=max(state.inventory.doubted_step, step))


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


def _restarting(state: NodeState, event: nm.Restarting, now_s: float) -> _Result:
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
    state, effects, reason = _seen(state, nm.Seen(left), now_s)
    return state.with_reentry(began_s=began_s), effects, reason


def _is_restart_late(state: NodeState, worker: Worker, now_s: float) -> bool:
    limit_s = state.config.start_timeout_s or state.reentry.script_timeout_s
    return now_s - state.reentry.began_s.get(worker, now_s) >= limit_s


def _note_written(state: NodeState, event: ev.Event) -> NodeState:
    """Stop watching a writer that has answered, has ended, or has joined a generation."""
    if not isinstance(event, (ev.Persisted, ev.WorkerExited, ev.WorkerJoined)):
        return state
    writing = state.writers.get(event.worker)
    if writing is None or (isinstance(event, ev.Persisted) and event.attempt != writing.attempt):
        return state
    return replace(state, writers={w: its for w, its in state.writers.items() if w != event.worker})


def _probe_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
    """Probe the workers that write the last checkpoint."""
    if not state.writers or now_s < state.probe_s:
        return None
    return replace(state, probe_s=now_s + PROBE_S), [nm.ProbeWriters(tuple(state.writers))], ""


def _writers_probed(state: NodeState, event: nm.WritersProbed, now_s: float) -> _Result:
    """Kill writers that stay stopped, so that another worker can write the checkpoint.

    The rule counts probes instead of seconds, because the agent may have been stopped together with
    its workers.
    """
    writers, effects = {}, list[nm.NodeEffect]()
    for worker, (attempt, num_stopped) in state.writers.items():
        num_stopped = num_stopped + 1 if worker in event.stopped else 0
        if num_stopped > NUM_FROZEN_PROBES:
            effects.append(nm.CarryOut(ev.KillWorker(worker, "is stopped while it writes")))
        else:
            writers[worker] = Writing(attempt, num_stopped)
    return replace(state, writers=writers), effects, ""


def _enqueue(state: NodeState, event: ev.Event) -> NodeState:
    """Add a report to the outbox. A step is reported for one rank only, because no rank commits a
    step alone. The same holds for a fixed size."""
    outbox = state.outbox
    if isinstance(event, _OF_ONE_RANK):
        earlier = (r.event for r in outbox.reports if isinstance(r.event, _OF_ONE_RANK))
        if any(replace(other, worker=event.worker) == event for other in earlier):
            return state
    report = Report(outbox.next_number, event)
    return state.with_outbox(reports=(*outbox.reports, report), next_number=report.number + 1)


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
        case ev.WorkerInterrupted() | ev.WorkerFailed() | ev.WorkerFinished():
            if event.generation < known.generation:
                return workers  # the node has reported in its name, and it has a newer order
            finished = isinstance(event, ev.WorkerFinished)
            known = replace(
                known,
                status=Status.FINISHED if finished else Status.READY,
                generation=event.generation,
                step=event.step,
                finished_step=event.finished_step,
                state_copies=tuple(
                    state_copy.of(event.generation) for state_copy in event.state_copies
                ),
            )
        case _:
            return workers
    return {**workers, known.worker: known}


def _stored(state: NodeState, event: nm.ReportsStored, now_s: float) -> _Result:
    """Note which reports the rendezvous has."""
    reports = tuple(
        replace(r, stored=True) if r.number <= event.number else r for r in state.outbox.reports
    )
    return state.with_outbox(reports=reports, sent_s=None), [], ""


def _time_passed(state: NodeState, event: ev.TimePassed, now_s: float) -> _Result:
    """Do nothing: the rules that run after every event check the time."""
    return state, [], ""


# ---------------------------------------------------------------- ends that no leader decides


def _signalled(state: NodeState, event: nm.Signalled, now_s: float) -> _Result:
    """Stop after the step in progress; after a second signal, stop at once."""
    if state.stop.signalled_s is not None and now_s - state.stop.signalled_s < SAME_SIGNAL_S:
        return state, [], "the same signal again"
    again = state.stop.signalled_s is not None
    state = state.with_stop(signalled_s=now_s)
    # The last checkpoint must be written and uploaded within the grace period, too. This may still
    # be in progress after the end of the job.
    limit = nm.LimitCheckpoints(0.0 if again else state.config.grace_s)
    if state.closed:
        return state, [limit], ""
    asked = StopRequest(now_s, event.signum, stop_reason(event.signum))
    notified = None if again else _notify_script(state, asked)
    state, effects, reason = notified or _leave(state, asked, at_once=again)
    return state, [limit, *effects], reason


def _asked_by_worker(state: NodeState, seen: ev.DrainRequested, now_s: float) -> _Result:
    """Handle a signal that a worker has got, or `job.stop()`, which stops the whole job."""
    asked = StopRequest(now_s, seen.signum, stop_reason(seen.signum))
    node = state.config.node if seen.signum else ""
    return _notify_script(state, asked) or (_request_stop(state, asked, node), [], "")


def _request_stop(
    state: NodeState, asked: StopRequest, node: str, *, at_once: bool = False
) -> NodeState:
    """Ask the leader to let this node go. With node="", the whole job stops. It also stops with
    the node that serves its rendezvous, because it could write no checkpoint later on."""
    node = "" if state.arrival.serves else node
    request = ev.DrainRequested(asked.signum, at_once, node, asked.spent_s, asked.evidence)
    return _enqueue(state.with_stop(asked=state.stop.asked or asked, notice=None), request)


def _script_handles(state: NodeState, event: nm.ScriptHandles, now_s: float) -> _Result:
    signums = state.stop.script_signums.union(event.signums)
    return state.with_stop(script_signums=signums), [], ""


def _notify_script(state: NodeState, asked: StopRequest) -> _Result | None:
    """Hold the request back if the script reacts to its signal. The leader would end the
    generation, and the script could use no collective any more."""
    workers = tuple(_inside(state))
    if asked.signum not in state.stop.script_signums or state.stop.asked is not None or not workers:
        return None
    if state.stop.notice is not None:  # a scheduler may send the signal to every process
        return state, [], ""
    text = f"{asked.reason}: the script has {state.config.grace_s / 2:g} s to return"
    state = state.with_stop(notice=asked)
    return state, [nm.NotifyScript(workers, asked.signum), nm.Say(text)], text


def _has_reacted(state: NodeState, seen: ev.Event) -> bool:
    """Return whether the train function has ended on this node, without an exit code of its own."""
    if isinstance(seen, ev.WorkerFailed):
        return not seen.error.exit_code
    # A process that does not die stays in its old generation for ever.
    return isinstance(seen, ev.WorkerFinished) and _generation_inside(state) != seen.generation


def _end_notice_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
    """Pass the request to stop on to the leader, because the script has had its time."""
    notice = state.stop.notice
    if notice is None or now_s < notice.at_s + state.config.grace_s / 2:
        return None
    return _leave(state, _after_notice(state.config, notice, now_s), at_once=False)


def _after_notice(config: NodeConfig, notice: StopRequest, now_s: float) -> StopRequest:
    """Return the request with the time that the script has taken. A node that was suspended comes
    here late, but the other nodes still get half of the grace period."""
    return notice._replace(spent_s=min(now_s - notice.at_s, config.grace_s / 2))


def _unfit(state: NodeState, event: nm.Unfit, now_s: float) -> _Result:
    """Leave the job as after SIGTERM, although the next signal still counts as the first one.

    Before the start, the node waits for a while until it is healthy, unless the job has no other
    node.
    """
    reason = f"this node should not train: {event.why}"
    if state.arrival.opened_s is not None:
        asked = StopRequest(now_s, SIGTERM, reason, evidence=event.why)
        state, effects, _ = _leave(state, asked, at_once=False)
        return (
            state,
            [nm.Say(f"this node should not train, and leaves: {event.why}"), *effects],
            reason,
        )
    since_s = now_s if state.arrival.unfit_s is None else state.arrival.unfit_s
    if not state.config.has_peers or now_s > since_s + state.config.give_up_s:
        return _end(state, nm.End(reason, Outcome.UNFIT))
    state = state.with_arrival(unfit_s=since_s)
    return _say_once(state, f"this node should not train, and waits: {event.why}")


def _leave(state: NodeState, asked: StopRequest, *, at_once: bool) -> _Result:
    """Ask the leader to let this node go, or end it if it has nothing to wait for."""
    workers = state.inventory.workers
    if state.plans.published is None and not workers:
        before = nm.End("asked to stop before the start", Outcome.SIGNALLED, signum=asked.signum)
        return _end(state, before)
    if not (workers or _has_unsaved_step(state)) or (at_once and state.config.has_peers):
        return _end_as_asked(state, asked)  # the other nodes continue
    return _request_stop(state, asked, state.config.node, at_once=at_once), [], asked.reason


def _end_as_asked(state: NodeState, asked: StopRequest, addition: str = "") -> _Result:
    """End this node without the leader, and so without a checkpoint."""
    outcome = Outcome.DRAINED if state.inventory.managed else Outcome.SIGNALLED
    if _has_unsaved_step(state):
        outcome = Outcome.NOT_SAVED
        addition += ": the latest step of this node is not written to disk"
        if state.inventory.persisted_step is not None:
            addition += f", but step {state.inventory.persisted_step} is there"
    return _end(state, nm.End(asked.reason + addition, outcome, signum=asked.signum))


def _has_unsaved_step(state: NodeState) -> bool:
    """Return whether this node may have a newer step than the checkpoint directory."""
    inventory = state.inventory
    steps: list[float] = [its.step for its in inventory.in_memory]
    for known in inventory.workers.values():
        steps += [its.step for its in known.state_copies]
        if known.status in INSIDE:  # a rank that trains has reported only its first step
            steps.append(math.inf if known.status is Status.RESTORED else known.step)
    return state.config.persists and max(steps, default=0) > (inventory.persisted_step or 0)


def _broke(state: NodeState, event: nm.Broke, now_s: float) -> _Result:
    """End this node at once. If the job was stopping on request, this is no failure."""
    is_stopping = event.outcome in (Outcome.DRAINED, Outcome.NOT_SAVED, Outcome.SIGNALLED)
    failure = Outcome.NODE_LOST if state.config.has_peers else Outcome.UNRECOVERABLE
    outcome = event.outcome if is_stopping else failure
    if outcome is Outcome.DRAINED and not event.is_closed and _has_unsaved_step(state):
        outcome = Outcome.NOT_SAVED
    signum = state.stop.asked.signum if state.stop.asked is not None else None
    return _end(state, nm.End(event.reason, outcome, event.cause, signum))


_HANDLERS: dict[type[Any], Callable[[NodeState, Any, float], _Result]] = {
    nm.Opened: _opened,
    nm.LeaderProbed: _leader_probed,
    nm.NameRefused: _name_refused,
    nm.RendezvousFailed: _rendezvous_failed,
    nm.Registered: _registered,
    nm.Renewed: _renewed,
    nm.LeaseEnded: _lease_lost,
    nm.Elected: _elected,
    nm.Changed: _changed,
    nm.Seen: _seen,
    nm.ReportsStored: _stored,
    nm.PeerDied: _peer_died,
    nm.PeersSilent: _peers_silent,
    nm.WritersProbed: _writers_probed,
    nm.Restarting: _restarting,
    nm.Signalled: _signalled,
    nm.ScriptHandles: _script_handles,
    nm.Unfit: _unfit,
    nm.Broke: _broke,
    ev.TimePassed: _time_passed,
}


def _members(state: NodeState) -> list[Worker]:
    """Return the workers of this node that are members of the newest plan."""
    plan = state.plans.published
    return [member.worker for member in plan.members] if plan is not None else []


def _donors(state: NodeState) -> list[Worker]:
    """Return the workers of this node that have no rank in the newest plan, but give their state to
    one."""
    plan = state.plans.published
    hand_overs = plan.hand_overs if plan is not None else ()
    return [donor for _, donor, _ in hand_overs if donor.node == state.config.node]


def _inside(state: NodeState, up_to: int | None = None) -> list[Worker]:
    """Return the workers that are in a generation.

    Args:
        up_to: only those that are in this generation or an older one.
    """
    return [
        worker
        for worker, known in sorted(state.inventory.workers.items())
        if known.status in INSIDE and (up_to is None or known.generation <= up_to)
    ]


def _generation_inside(state: NodeState) -> int | None:
    """Return the newest generation that a worker is in. A worker that does not die may be in an
    older one."""
    workers = state.inventory.workers
    return max((workers[worker].generation for worker in _inside(state)), default=None)


def _is_alone(state: NodeState) -> bool:
    """Return whether all ranks of the newest plan are on this node."""
    plan = state.plans.published
    return plan is None or plan.num_nodes == int(plan.own is not None)


# ---------------------------------------------------------------- rules after every event


def _fence_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
    """Fence a node without a lease if it is alone in its generation, if it sees a fault, or if it
    has continued for too long."""
    if state.lease.fenced or state.lease.incarnation is None:
        return None
    if not _has_lost_lease(state, now_s):
        return None
    effects: list[nm.NodeEffect] = []
    if state.leadership.own_term is not None:
        # Without a lease, another node may lead from now on.
        state = state.with_leadership(own_term=None)
        effects.append(nm.StepDown())
    generation = _generation_inside(state)
    fault = _fault_in(state, event)
    assert state.lease.ends_s is not None
    orphaned = now_s >= state.lease.ends_s + state.config.orphan_timeout_s
    if generation is None or not (_is_alone(state) or fault or orphaned):
        if generation is not None and not state.lease.is_lost:  # else it registers again now
            state, said, _ = _say_once(state, _trains_on_text(state.config))
            effects += said
        why = "without a lease, the node continues to train, but does not lead"
        return (state, effects, why) if effects else None
    if fault:
        reason = f"{fault} while the lease could not be renewed"
    else:
        reason = "the lease is ending" if not orphaned else "without a lease for too long"
    by_s = state.lease.ends_s if _is_alone(state) else None
    state, more, _ = _fence(state, generation, reason, now_s, by_s)
    return state, effects + more, reason


def _fault_in(state: NodeState, event: nm.NodeEvent) -> str:
    """Say which fault of its generation this event shows to a node without a lease; "" if none."""
    if isinstance(event, nm.PeersSilent) and (plan := state.plans.published) is not None:
        for peer, silent_s in event.silent_s.items():
            if silent_s >= state.config.ttl_s and peer.node in plan.ranked:
                return f"no answer from node {peer.node}"
    return "a fault" if isinstance(event, nm.Seen) and isinstance(event.event, _FAULTS) else ""


def _trains_on_text(config: NodeConfig) -> str:
    return (
        "this node cannot renew its lease in the rendezvous. Its ranks go on until a fault, and "
        f"for {config.orphan_timeout_s:g} s at most"
    )


def _fence(
    state: NodeState, generation: int, reason: str, now_s: float, by_s: float | None
) -> _Result:
    """Let the workers of this node leave the generation.

    Args:
        by_s: when no worker may be inside any more; None: no other node waits for this. If this
            time has passed already, for example because the machine was suspended, the workers get
            the usual time. Killing them would not help any more, and their copies of the state may
            be needed.
    """
    kill_s = now_s + state.footprint.leave_s(state.config.interrupt_timeout_s, state.usual_step_s)
    if by_s is not None and by_s - state.config.fence_margin_s / 2 > now_s:
        kill_s = min(kill_s, by_s - state.config.fence_margin_s / 2)
    state = replace(state, fence=Fencing(generation, kill_s))
    return state.with_lease(fenced=True), [nm.Fence(generation, reason)], reason


def _kill_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
    """Kill workers that have not left the generation from which this node has fenced itself."""
    fence = state.fence
    if fence.kill_s is None:
        return None
    inside = _inside(state, up_to=fence.generation)
    if inside and now_s < fence.kill_s:
        return None
    if not inside:
        return state.with_fence(kill_s=None, has_killed=False), [], ""
    if fence.has_killed:
        # These processes do not end after SIGKILL. Report them, so that the leader continues
        # without them.
        step = max(state.inventory.workers[worker].step for worker in inside)
        note = "does not end after SIGKILL"
        hung = ev.WorkersHung(fence.generation, tuple(inside), step, age_s=0.0, note=note)
        return _enqueue(state.with_fence(kill_s=None, has_killed=False), hung), [], note
    kills: list[nm.NodeEffect] = [
        nm.CarryOut(ev.KillWorker(worker, "did not stop in time")) for worker in inside
    ]
    by_s = now_s + state.footprint.end_s(state.config.interrupt_timeout_s)
    why = "killing workers that do not leave the generation"
    return state.with_fence(kill_s=by_s, has_killed=True), kills, why


def _stop_if_asked(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
    """Obey a request to stop although no leader can be reached, or none answers.

    The state of this node is not written to disk. Without a lease, the other nodes may already have
    continued from an older step, perhaps with another number of ranks. They would write a different
    state for the same step, and a checkpoint could contain files of both. So the node waits for
    half of the grace period: if it gets a lease again, the leader can have the state written.
    """
    asked = state.stop.asked
    if asked is None:
        return None
    half_s, end_s, last_s = _stop_times(state, asked)
    if now_s >= last_s:
        return _end_as_asked(state, asked, ", and no leader has answered")
    if now_s < half_s or state.lease.ends_s is None:
        return None
    if not _has_lost_lease(state, now_s) and not _is_unheard(state):
        return None
    is_over = now_s >= end_s
    workers = state.inventory.workers
    if not state.inventory.managed and workers and not is_over:
        # An unmodified script may want to clean up, so pass the signal on to it first.
        if state.stop.has_forwarded:
            return None
        signals: list[nm.NodeEffect] = [
            nm.CarryOut(ev.TerminateWorker(worker, asked.signum)) for worker in sorted(workers)
        ]
        return state.with_stop(has_forwarded=True), signals, asked.reason
    generation = _generation_inside(state)
    if generation is not None and not is_over:
        if state.fence.kill_s is not None:
            return None
        return _fence(state, generation, asked.reason, now_s, end_s)
    return _end_as_asked(state, asked, ", and the rendezvous cannot be reached")


def _stop_times(state: NodeState, asked: StopRequest) -> tuple[float, float, float]:
    """Return three times: when half of the remaining grace period is over, when this period ends,
    and by when a leader has killed all workers that were left."""
    end_s = asked.at_s + state.config.grace_s
    kill_s = state.footprint.end_s(state.config.kill_timeout_s)
    return (asked.at_s + asked.spent_s + end_s) / 2, end_s, end_s + 2 * kill_s


def _has_lost_lease(state: NodeState, now_s: float) -> bool:
    """Return whether the node has no lease, or must act as if it had none."""
    return state.lease.is_lost or _is_ending(state, now_s)


def _is_unheard(state: NodeState) -> bool:
    """Return whether the rendezvous has not taken this node's request to stop."""
    reports = state.outbox.reports
    return any(isinstance(r.event, ev.DrainRequested) and not r.stored for r in reports)


def _give_up_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
    """End the agent if it has had no lease for too long and none of its workers trains."""
    lost = state.lease.ends_s is not None and _has_lost_lease(state, now_s)
    if not lost or _generation_inside(state) is not None:
        return None if state.waits_s is None else (replace(state, waits_s=None), [], "")
    # A machine that was suspended may hear of a lease only after its end, and must try again.
    if state.waits_s is None or isinstance(event, nm.Registered):
        state = replace(state, waits_s=now_s)
    assert state.waits_s is not None
    if now_s < state.waits_s + state.config.give_up_s:
        return state, [], ""
    reason = f"no lease for {state.config.give_up_s:g} s: the rendezvous cannot be reached"
    return _end(state, nm.End(reason, Outcome.NODE_LOST))


def _report_inventory(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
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
        state.lease.incarnation,
        workers,
        now[1],
        inventory.persisted_step,
        inventory.managed,
        inventory.parallel,
        inventory.in_memory,
        inventory.committed_step,
        state.arrival.machine,
        state.arrival.serves,
        config.rack,
        code=inventory.code,
        usual_step_s=state.usual_step_s,
        node_rank=config.node_rank,
    )
    old = (ev.NodeJoined, ev.HealthCheckFailed, ev.HealthRestored)
    kept = tuple(r for r in state.outbox.reports if not isinstance(r.event, old))
    state = state.with_outbox(reports=kept).with_leadership(inventory_reported=now)
    state = _enqueue(state, joined)
    for slot, note in sorted(inventory.unfit.items()):
        state = _enqueue(state, ev.HealthCheckFailed(slot, note))
    if not inventory.has_room:
        state = _enqueue(state, ev.RoomForSpares(config.node, has_room=False))
    if (waiting := _plan_to_enter(state)) is not None and _members(state):
        # The leader may give other ranks to the workers that the inventory shows as free. So they
        # must not enter a plan that has been waiting for the lease.
        state = _aborted(state, waiting.generation)
    return state, [], "reports its workers"


def _follow_update(state: NodeState, event: nm.NodeEvent, now_s: float) -> _Result | None:
    """Note each new revision of an update. Each incarnation reports once that it has the code."""
    match event:
        case nm.Changed(OrderPart(effects=orders)):
            found = [order.update for order in orders if isinstance(order, ev.AnnounceUpdate)]
        case nm.Changed(PlanPart(update=published)) if published is not None:
            found = [published]
        case nm.Registered() if state.update is not None:
            return state, [nm.FollowUpdate(state.update, not state.update.is_over)], ""
        case _:
            return None
    effects: list[nm.NodeEffect] = []
    for update in found:
        known = state.update
        if known is None or known.revision < update.revision:
            is_new = known is None or known.token != update.token
            is_member = state.lease.incarnation is not None
            effects.append(nm.FollowUpdate(update, is_new and is_member and not update.is_over))
            state = replace(state, update=update)
    return state, effects, ""


def _send_due(state: NodeState, now_s: float) -> tuple[NodeState, list[nm.NodeEffect]]:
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
    inside = (workers[worker] for worker in _inside(state))
    return last is not None and any(other.status is not last.status for other in inside)


def _wake_s(state: NodeState, now_s: float) -> float | None:
    """Return the next time at which a rule of this module may apply."""
    times: list[float] = []
    if state.outbox.sent_s is not None and not state.lease.is_lost:
        times.append(state.outbox.sent_s + state.config.repeat_s)
    if state.lease.ends_s is not None and not state.lease.fenced:
        ends_s = state.lease.ends_s
        times += [ends_s - state.config.fence_margin_s, ends_s + state.config.orphan_timeout_s]
    if state.waits_s is not None and state.config.give_up_s < math.inf:
        times.append(state.waits_s + state.config.give_up_s)
    times += [time for time in (state.outbox.gather_s, state.fence.kill_s) if time is not None]
    if state.stop.asked is not None:
        times += _stop_times(state, state.stop.asked)
    if state.stop.notice is not None:
        times.append(state.stop.notice.at_s + state.config.grace_s / 2)
    if state.attempts.due_s is not None:
        times.append(state.attempts.due_s)
    if state.writers:
        times.append(state.probe_s)
    return min([time for time in times if time > now_s], default=None)
