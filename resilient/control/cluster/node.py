"""The decisions of one agent: what it must report, whether it leads, and whether its ranks may
train.

Everything is one pure function, `step(state, event, now_s) -> NodeDecision`. The agent carries out
its effects, and passes messages between this function and the rendezvous. Two rules explain most of
the code.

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

If the ranks of a generation are all on this node, or if it sees a fault, the node *fences* itself:
its workers leave the generation and keep their state. Workers that do not leave are killed. Without
a lease, a node enters no generation.

If the job has only one node, its lease has no end, because no other node could take over.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from resilient.control import events as ev
from resilient.control.cluster import log as ch
from resilient.control.cluster.node_events import (
    Advise,
    Campaign,
    CarryOut,
    Changed,
    Elected,
    End,
    EnterGeneration,
    Fence,
    Forget,
    Lead,
    LeaseEnded,
    NodeEffect,
    NodeEvent,
    Register,
    Registered,
    Renewed,
    ReportsStored,
    Seen,
    SendReports,
    StepDown,
)
from resilient.control.mesh.parallel import Parallel
from resilient.control.model import (
    INSIDE,
    Outcome,
    Plan,
    Slot,
    StateCopy,
    Status,
    Worker,
    WorkerReport,
)
from resilient.errors import ConfigError

__all__ = [
    "Advise",
    "Campaign",
    "CarryOut",
    "Changed",
    "Elected",
    "End",
    "EnterGeneration",
    "Fence",
    "Forget",
    "Lead",
    "LeaseEnded",
    "NodeConfig",
    "NodeDecision",
    "NodeEffect",
    "NodeEvent",
    "NodeState",
    "Register",
    "Registered",
    "Renewed",
    "Report",
    "ReportsStored",
    "Seen",
    "SendReports",
    "StepDown",
    "initial",
    "may_enter",
    "step",
]

_ADVICE = (ev.PaceMeasured, ev.WorkMeasured, ev.TimePassed)
"""Events that are sent once and never repeated. Losing one does not change any decision."""

_FAULTS = (ev.WorkerExited, ev.WorkerFailed, ev.WorkersHung)
"""A node without a lease stops at the first of these events."""

_WITH_STEP = (*_FAULTS, ev.WorkerStepped, ev.WorkerInterrupted, ev.WorkerFinished)
"""Events that say how many steps a worker has committed."""

_OF_A_LEASE = (ev.StartWorker, ev.KillWorker, ev.TerminateWorker, ev.Persist, ev.ScanCheckpoints)
"""Effects that a node must not carry out without a lease. The leader believes that this node is
gone, or soon will, and then it decides again."""

_OF_THE_NODE = (ev.DrainRequested,)
"""Events that a new incarnation must report again. The inventory contains everything else."""


class NodeConfig(Struct, frozen=True):
    """The options of one agent. Times are in seconds.

    Attributes:
        node: its name.
        num_slots: number of workers that it can run.
        repeat_s: after this time, a report that the rendezvous has not confirmed is sent again.
        fence_margin_s: how long before the end of its lease a node begins to stop. Workers that
            have not left the generation after half of this time are killed.
        interrupt_timeout_s: how long workers may take to leave the generation, if the lease gives
            them this time.
        orphan_timeout_s: the longest time that ranks continue to train without a lease.
        give_up_s: how long a node waits if it has no lease and none of its workers is in a
            generation. Then the job is over for this node.
        grace_s: the time between a request to stop and the end of this node, if no leader can be
            reached.
        persists: the job has a checkpoint directory.
    """

    node: str
    num_slots: int
    repeat_s: float = 1.0
    fence_margin_s: float = 2.0
    interrupt_timeout_s: float = 5.0
    orphan_timeout_s: float = 300.0
    give_up_s: float = math.inf
    grace_s: float = 30.0
    persists: bool = False

    def check(self) -> None:
        """Raise ConfigError if a value is out of range."""
        if self.num_slots < 1:
            raise ConfigError("a node must have at least 1 slot")
        if not (self.repeat_s > 0 and self.fence_margin_s >= 0):
            raise ConfigError("the times of a node must be greater than 0 seconds")
        if not self.interrupt_timeout_s < self.orphan_timeout_s:
            raise ConfigError(
                "the interrupt timeout of a node must be shorter than its orphan timeout"
            )


class Report(Struct, frozen=True):
    """One event for the coordinator, in the outbox.

    Attributes:
        number: increases with each report. A leader takes each number of an incarnation once, and
            in order.
        stored: the rendezvous has the report.
    """

    number: int
    event: ev.Event
    stored: bool = False


class NodeState(Struct, frozen=True):
    """Everything that an agent remembers between two events.

    Attributes:
        incarnation: the incarnation of this node, which comes with the lease; None without one.
        lease_ends_s: None if the lease has no end, or if there is none yet.
        lost_lease: the rendezvous has ended the lease.
        term: the term in which this node leads; None if it does not lead.
        leader_term: the term of the newest leader.
        inventory_reported: (incarnation, term) for which the inventory was last reported.
        last_order: (term, number) of the newest order that was carried out.
        plan: the newest plan that was published.
        announced: the newest plan that was only announced.
        is_meant: the plan was made for this incarnation of the node.
        entered: the last generation that the members on this node were told to enter.
        aborted: the newest generation that an order has aborted.
        outbox: reports that no plan has answered yet, in order.
        unfit: slots of this node that a health check has excluded, and why. Each new leader is
            told.
        sent_s: when the reports were sent that the rendezvous has not confirmed yet.
        fenced: the node has fenced itself, and waits for a new lease.
        kill_s: when workers are killed that have not left `fenced_generation` or an older one.
        has_killed: they were killed. kill_s now says when to report that they did not end.
        waits_s: since when the node has no lease and no worker in a generation.
        usual_step_s: the usual step time. A rank that computes leaves the generation only after its
            step.
        workers: the living workers of this node.
        persisted_step: the newest step on disk that one of them has reported.
        committed_step: the newest step that a worker has reported, even if it has ended since.
        in_memory: the complete checkpoints in the memory of this node, as last reported.
        managed: one of them has reached the train function.
        parallel: the meshes that the train function allows.
        deferred: orders that came while there was no lease. They are carried out if it is renewed
            after all.
        asked: when this node was first asked to stop, and by which signal.
        has_forwarded: this signal was sent to the processes of an unmodified script.
        closed: the job is over for this node.
    """

    config: NodeConfig
    incarnation: int | None = None
    lease_ends_s: float | None = None
    lost_lease: bool = False
    term: int | None = None
    leader_term: int = 0
    inventory_reported: tuple[int, int] | None = None
    last_order: tuple[int, int] = (0, 0)
    plan: Plan | None = None
    announced: Plan | None = None
    is_meant: bool = False
    entered: int = -1
    aborted: int = -1
    outbox: tuple[Report, ...] = ()
    unfit: Mapping[Slot, str] = {}
    sent_s: float | None = None
    next_number: int = 1
    fenced: bool = False
    kill_s: float | None = None
    fenced_generation: int = -1
    has_killed: bool = False
    waits_s: float | None = None
    usual_step_s: float = 0.0
    workers: Mapping[Worker, WorkerReport] = {}
    persisted_step: int | None = None
    committed_step: int = 0
    in_memory: tuple[StateCopy, ...] = ()
    managed: bool = False
    parallel: Parallel | None = None
    deferred: tuple[ev.Effect, ...] = ()
    asked: tuple[float, int] | None = None
    has_forwarded: bool = False
    closed: bool = False

    @property
    def newest_plan(self) -> Plan | None:
        """The plan from which a new worker gets its rank."""
        return self.plan or self.announced


class NodeDecision(NamedTuple):
    """The result of one step of the node. The attributes are those of `events.Decision`."""

    state: NodeState
    effects: tuple[NodeEffect, ...] = ()
    wake_s: float | None = None
    reason: str = ""


def initial(config: NodeConfig) -> NodeDecision:
    """Return the state of a new node, and its first effects."""
    config.check()
    return NodeDecision(NodeState(config), (Register(config.node, config.num_slots),))


def step(state: NodeState, event: NodeEvent, now_s: float) -> NodeDecision:
    """Return the new state and the effects of an event.

    Args:
        now_s: the monotonic clock of this node.

    Returns:
        The effects in their order. wake_s is the next time at which a report must be repeated, at
        which the node must stop because its lease ends, or at which workers that do not stop are
        killed.
    """
    if state.closed:
        return NodeDecision(state, reason="the job has ended")
    state, effects, reason = _HANDLERS[type(event)](state, event, now_s)
    if state.closed:
        return NodeDecision(state, tuple(effects), None, reason)
    rules = (_fence_if_due, _kill_if_due, _stop_if_asked, _give_up_if_due, _report_inventory)
    for rule in rules:
        result = rule(state, event, now_s)
        if result is not None:
            state, more, why = result
            effects, reason = [*effects, *more], why or reason
        if state.closed:
            return NodeDecision(state, tuple(effects), None, reason)
    state, sends = _send_due(state, now_s)
    return NodeDecision(state, (*effects, *sends), _wake_s(state, now_s), reason or "noted")


def may_enter(state: NodeState, now_s: float) -> bool:
    """Return whether this node may enter a generation or write a checkpoint now."""
    return state.incarnation is not None and not state.lost_lease and not _is_ending(state, now_s)


_Result = tuple[NodeState, list[NodeEffect], str]

# ---------------------------------------------------------------- the lease


def _registered(state: NodeState, event: Registered, now_s: float) -> _Result:
    """Handle a new lease, which makes this node a new incarnation."""
    again = state.incarnation is not None
    state = replace(
        state,
        incarnation=event.incarnation,
        lease_ends_s=event.ends_s,
        lost_lease=False,
        fenced=False,
        deferred=(),
        sent_s=None,
        # The rendezvous has removed the reports of the last incarnation. The new inventory contains
        # what they said.
        outbox=tuple(
            replace(r, stored=False)
            for r in state.outbox
            if not again or isinstance(r.event, _OF_THE_NODE)
        ),
    )
    effects: list[NodeEffect] = [Campaign()]
    generation = _generation_inside(state)
    if generation is not None:
        # The other nodes have replaced the ranks of this node. Its workers must leave the old
        # generation.
        state, more, _ = _fence(state, generation, "registered anew", now_s, None)
        state = replace(state, fenced=False)
        effects += more
    return state, effects, f"registered as incarnation {event.incarnation}"


def _renewed(state: NodeState, event: Renewed, now_s: float) -> _Result:
    """Handle the renewal of the lease. If the node was about to stop, it continues."""
    if state.lost_lease or state.lease_ends_s is None:
        return state, [], ""
    was_ending = _is_ending(state, now_s)
    state = replace(state, lease_ends_s=max(state.lease_ends_s, event.ends_s))
    if not was_ending or _is_ending(state, now_s):
        return state, [], ""
    deferred = state.deferred
    state, effects, _ = _enter_if_due(replace(state, fenced=False, deferred=()), now_s)
    for effect in deferred:
        state, more = _carry_out(state, effect)
        effects += more
    return state, [Campaign(), *effects], "the lease was renewed after all"


def _lease_lost(state: NodeState, event: LeaseEnded, now_s: float) -> _Result:
    """Stop leading, and ask for a new lease."""
    if state.lost_lease or state.incarnation is None:
        return state, [], ""
    effects: list[NodeEffect] = [StepDown()] if state.term is not None else []
    effects.append(Register(state.config.node, state.config.num_slots))
    ends_s = now_s if state.lease_ends_s is None else min(state.lease_ends_s, now_s)
    state = replace(state, lost_lease=True, term=None, lease_ends_s=ends_s)
    return state, effects, "the lease has ended"


def _is_ending(state: NodeState, now_s: float) -> bool:
    """Return whether the lease is about to end, so that the node must act as if it had none."""
    ends_s = state.lease_ends_s
    return ends_s is not None and now_s >= ends_s - state.config.fence_margin_s


# ---------------------------------------------------------------- leadership and the stream


def _elected(state: NodeState, event: Elected, now_s: float) -> _Result:
    """Begin to lead, unless the lease or the term is already over."""
    if not may_enter(state, now_s):
        return state, [], "elected without a lease, so the election is ignored"
    if event.term < state.leader_term or event.term == state.term:
        return state, [], "elected for a term that is over"
    return replace(state, term=event.term), [Lead(event.term)], f"leads, term {event.term}"


def _changed(state: NodeState, event: Changed, now_s: float) -> _Result:
    """Handle a change of the rendezvous."""
    handler = _CHANGES.get(type(event.change))
    return handler(state, event.change, now_s) if handler is not None else (state, [], "")


def _gone(state: NodeState, change: ch.NodeGone, now_s: float) -> _Result:
    """Handle the news that the lease of this node has ended."""
    if (change.node, change.incarnation) != (state.config.node, state.incarnation):
        return state, [], ""
    return _lease_lost(state, LeaseEnded(), now_s)


def _leader_changed(state: NodeState, change: ch.LeaderChanged, now_s: float) -> _Result:
    """Note which leader is the newest, and stop leading if it is another node."""
    if change.term > state.leader_term:
        # The new leader gets the inventory of this node, and decides again.
        state = replace(state, leader_term=change.term, deferred=())
    mine = change.node == state.config.node and change.term == state.term
    if state.term is None or mine or change.term < state.term:
        return state, [], ""
    return replace(state, term=None), [StepDown(), Campaign()], "does not lead any more"


def _published(state: NodeState, change: ch.Published, now_s: float) -> _Result:
    """Remove answered reports, and enter the new generation."""
    effects: list[NodeEffect] = []
    incarnation, answered = change.answered.get(state.config.node, (0, 0))
    # This answer is about an earlier incarnation of the node. The reports in the outbox are sent
    # for the current one, so they are not answered yet.
    if incarnation != state.incarnation:
        answered = 0
    kept = tuple(r for r in state.outbox if r.number > answered)
    if len(kept) < len(state.outbox):
        effects.append(Forget(answered))
    state = replace(state, outbox=kept)
    if state.plan is not None and change.plan.generation <= state.plan.generation:
        return state, effects, "the plan is not newer than the last one"
    meant = change.incarnations.get(state.config.node) == state.incarnation
    state = replace(state, plan=change.plan, is_meant=meant)
    older = _generation_inside(state)
    if older is not None and older > state.fenced_generation:
        # The other nodes have begun a new generation while workers of this node are still in an old
        # one.
        was_fenced = state.fenced
        state, more, _ = _fence(state, older, "a newer generation has begun", now_s, None)
        state = replace(state, fenced=was_fenced)
        effects += more
    state, more, reason = _enter_if_due(state, now_s)
    return state, effects + more, reason


def _enter_if_due(state: NodeState, now_s: float) -> _Result:
    """Enter the newest plan, unless it was entered or aborted already, or there is no lease."""
    plan = state.plan
    if plan is None or plan.generation <= max(state.entered, state.aborted):
        return state, [], ""
    if not (_members(state) or _donors(state)) or not state.is_meant:
        return state, [], "stands by"
    if not may_enter(state, now_s) or state.fenced:
        return state, [], "no lease: enters no generation"
    workers = dict(state.workers)
    for member in plan.members_on(state.config.node):
        known = workers.get(member.worker)
        if known is not None and known.status not in INSIDE:
            workers[member.worker] = replace(
                known, status=Status.ENTERED, slot=member.slot, generation=plan.generation,
                step=plan.resume_point.step, state_copies=(),
            )  # fmt: skip
    state = replace(state, entered=plan.generation, workers=workers)
    return state, [EnterGeneration(plan)], f"generation {plan.generation}"


def _ordered(state: NodeState, change: ch.Ordered, now_s: float) -> _Result:
    """Carry out the part of an order that concerns this node."""
    if change.term < state.leader_term or (change.term, change.number) <= state.last_order:
        return state, [], ""
    for effect in change.effects:
        if isinstance(effect, ev.AnnouncePlan):  # a later incarnation of this node needs it, too
            state = replace(state, announced=effect.plan)
    meant = change.incarnations.get(state.config.node)
    if meant is None or meant != state.incarnation:
        return state, [], "the order does not concern this node"
    state = replace(state, last_order=(change.term, change.number))
    effects: list[NodeEffect] = []
    for effect in change.effects:
        if isinstance(effect, ev.AbortGeneration):
            state = _aborted(state, effect.generation, now_s)
        mine = _own_part(state, effect)
        if mine is not None and isinstance(mine, _OF_A_LEASE) and not may_enter(state, now_s):
            # The leader may already have replaced the ranks of this node. So do nothing before the
            # lease is renewed.
            state = replace(state, deferred=(*state.deferred, mine))
        elif mine is not None:
            state, more = _carry_out(state, mine)
            effects += more
    return state, effects, f"order {change.term}/{change.number}"


def _carry_out(state: NodeState, effect: ev.Effect) -> tuple[NodeState, list[NodeEffect]]:
    """Carry out an effect, and add a new worker to the inventory."""
    if isinstance(effect, ev.StartWorker):
        if effect.worker in state.workers:
            return state, []
        report = WorkerReport(effect.worker, Status.STARTING, effect.slot)
        state = replace(state, workers={**state.workers, effect.worker: report})
    return state, [CarryOut(effect)]


def _own_part(state: NodeState, effect: ev.Effect) -> ev.Effect | None:
    """Return the part of the effect that concerns this node, or None."""
    node = state.config.node
    match effect:
        case (
            ev.StartWorker()
            | ev.KillWorker()
            | ev.TerminateWorker()
            | ev.Persist()
            | ev.ScanCheckpoints()
        ):
            return effect if effect.worker.node == node else None
        case ev.AbortGeneration() | ev.DumpStacks() | ev.Close() | ev.Stop():
            workers = tuple(worker for worker in effect.workers if worker.node == node)
            return replace(effect, workers=workers) if workers else None
        case ev.Release():
            return effect if effect.node == node else None
    return None


def _aborted(state: NodeState, generation: int, now_s: float) -> NodeState:
    """Note that a generation was aborted. If this node has not entered it, its members are outside
    already, and the node reports this for them."""
    plan = state.plan
    state = replace(state, aborted=max(state.aborted, generation))
    if plan is None or plan.generation != generation or state.entered >= generation:
        return state
    for member in _members(state):
        known = state.workers.get(member)
        if known is not None and known.status in (Status.READY, Status.FINISHED):
            left = ev.WorkerInterrupted(member, generation, known.step, known.state_copies)
            state = _enqueue(state, left)
    return state


def _closed(state: NodeState, change: ch.Closed, now_s: float) -> _Result:
    """End the agent, because the job has ended."""
    state = replace(state, closed=True, outbox=(), term=None)
    end = End(change.reason, change.outcome, change.cause, change.signum)
    return state, [end], f"the job has ended: {change.reason}"


_CHANGES: dict[type[Any], Callable[[NodeState, Any, float], _Result]] = {
    ch.NodeGone: _gone,
    ch.LeaderChanged: _leader_changed,
    ch.Published: _published,
    ch.Ordered: _ordered,
    ch.Closed: _closed,
}

# ---------------------------------------------------------------- what its workers do


def _seen(state: NodeState, event: Seen, now_s: float) -> _Result:
    """Note what a worker has done, and report it to the leader."""
    state = replace(state, workers=_note(state.workers, event.event))
    reported_step = event.event.step if isinstance(event.event, ev.Persisted) else None
    persisted_step = getattr(event.event, "persisted_step", reported_step)
    if isinstance(event.event, ev.WorkerReady):
        parallel = state.parallel or event.event.parallel
        state = replace(state, managed=True, parallel=parallel)
    if isinstance(event.event, ev.DrainRequested) and state.asked is None:
        state = replace(state, asked=(now_s, event.event.signum))
    if isinstance(event.event, ev.PaceMeasured):
        state = replace(state, usual_step_s=event.event.usual_step_s)
    if isinstance(event.event, ev.HealthCheckFailed):
        state = replace(state, unfit={**state.unfit, event.event.slot: event.event.note})
    if isinstance(event.event, ev.HealthRestored):
        rest = {slot: note for slot, note in state.unfit.items() if slot != event.event.slot}
        state = replace(state, unfit=rest)
    if isinstance(event.event, _WITH_STEP) and event.event.step > state.committed_step:
        state = replace(state, committed_step=event.event.step)
    if isinstance(event.event, ev.CheckpointsInMemory):
        state = replace(state, in_memory=event.event.state_copies)
    if persisted_step is not None and persisted_step > (state.persisted_step or -1):
        state = replace(state, persisted_step=persisted_step)
    if isinstance(event.event, _ADVICE):
        return state, [Advise(event.event)], ""
    return _enqueue(state, event.event), [], ""


def _enqueue(state: NodeState, event: ev.Event) -> NodeState:
    """Add a report to the outbox."""
    report = Report(state.next_number, event)
    return replace(state, outbox=(*state.outbox, report), next_number=report.number + 1)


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


def _stored(state: NodeState, event: ReportsStored, now_s: float) -> _Result:
    """Note which reports the rendezvous has."""
    outbox = tuple(replace(r, stored=True) if r.number <= event.number else r for r in state.outbox)
    return replace(state, outbox=outbox, sent_s=None), [], ""


def _time_passed(state: NodeState, event: ev.TimePassed, now_s: float) -> _Result:
    """Do nothing: the rules that run after every event check the time."""
    return state, [], ""


_HANDLERS: dict[type[Any], Callable[[NodeState, Any, float], _Result]] = {
    Registered: _registered,
    Renewed: _renewed,
    LeaseEnded: _lease_lost,
    Elected: _elected,
    Changed: _changed,
    Seen: _seen,
    ReportsStored: _stored,
    ev.TimePassed: _time_passed,
}


def _members(state: NodeState) -> list[Worker]:
    """Return the workers of this node that are members of the newest plan."""
    members = state.plan.members_on(state.config.node) if state.plan is not None else ()
    return [member.worker for member in members]


def _donors(state: NodeState) -> list[Worker]:
    """Return the workers of this node that have no rank in the newest plan, but give their state to
    one."""
    donors = state.plan.donors if state.plan is not None else ()
    return [worker for worker, _ in donors if worker.node == state.config.node]


def _inside(state: NodeState, up_to: int | None = None) -> list[Worker]:
    """Return the workers that are in a generation.

    Args:
        up_to: only those that are in this generation or an older one.
    """
    return [
        worker
        for worker, known in sorted(state.workers.items())
        if known.status in INSIDE and (up_to is None or known.generation <= up_to)
    ]


def _generation_inside(state: NodeState) -> int | None:
    """Return the newest generation that a worker is in. A worker that does not die may be in an
    older one."""
    return max((state.workers[worker].generation for worker in _inside(state)), default=None)


def _is_alone(state: NodeState) -> bool:
    """Return whether all ranks of the newest plan are on this node."""
    return state.plan is None or state.plan.nodes <= {state.config.node}


# ---------------------------------------------------------------- rules after every event


def _fence_if_due(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """Fence a node without a lease if it is alone in its generation, if it sees a fault, or if it
    has continued for too long."""
    if state.fenced or state.incarnation is None:
        return None
    if not _has_lost_lease(state, now_s):
        return None
    effects: list[NodeEffect] = []
    if state.term is not None:  # Without a lease, another node may lead from now on.
        state = replace(state, term=None)
        effects.append(StepDown())
    generation = _generation_inside(state)
    fault = isinstance(event, Seen) and isinstance(event.event, _FAULTS)
    assert state.lease_ends_s is not None
    orphaned = now_s >= state.lease_ends_s + state.config.orphan_timeout_s
    if generation is None or not (_is_alone(state) or fault or orphaned):
        why = "without a lease, the node continues to train, but does not lead"
        return (state, effects, why) if effects else None
    if fault:
        reason = "a fault while the lease could not be renewed"
    else:
        reason = "the lease is ending" if not orphaned else "without a lease for too long"
    by_s = state.lease_ends_s if _is_alone(state) else None
    state, more, _ = _fence(state, generation, reason, now_s, by_s)
    return state, effects + more, reason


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
    kill_s = now_s + max(state.config.interrupt_timeout_s, 3 * state.usual_step_s)
    if by_s is not None and by_s - state.config.fence_margin_s / 2 > now_s:
        kill_s = min(kill_s, by_s - state.config.fence_margin_s / 2)
    state = replace(
        state, fenced=True, kill_s=kill_s, fenced_generation=generation, has_killed=False
    )
    return state, [Fence(generation, reason)], reason


def _kill_if_due(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """Kill workers that have not left the generation from which this node has fenced itself."""
    if state.kill_s is None:
        return None
    inside = _inside(state, up_to=state.fenced_generation)
    if inside and now_s < state.kill_s:
        return None
    if not inside:
        return replace(state, kill_s=None, has_killed=False), [], ""
    if state.has_killed:
        # These processes do not end after SIGKILL. Report them, so that the leader continues
        # without them.
        step = max(state.workers[worker].step for worker in inside)
        note = "does not end after SIGKILL"
        hung = ev.WorkersHung(state.fenced_generation, tuple(inside), step, now_s, note)
        return _enqueue(replace(state, kill_s=None, has_killed=False), hung), [], note
    kills: list[NodeEffect] = [
        CarryOut(ev.KillWorker(worker, "did not leave its generation in time")) for worker in inside
    ]
    by_s = now_s + state.config.interrupt_timeout_s
    why = "killing workers that do not leave the generation"
    return replace(state, kill_s=by_s, has_killed=True), kills, why


def _stop_if_asked(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """Obey a request to stop although no leader can be reached.

    The state of this node is not written to disk. Without a lease, the other nodes may already have
    continued from an older step, perhaps with another number of ranks. They would write a different
    state for the same step, and a checkpoint could contain files of both. So the node waits for
    half of the grace period: if it gets a lease again, the leader can have the state written.
    """
    if state.asked is None or state.lease_ends_s is None:
        return None
    asked_s, signum = state.asked
    if now_s < asked_s + state.config.grace_s / 2:
        return None
    if not _has_lost_lease(state, now_s) and not _is_unheard(state):
        return None
    end_s = asked_s + state.config.grace_s
    is_over = now_s >= end_s
    if not state.managed and state.workers and not is_over:
        # An unmodified script may want to clean up, so pass the signal on to it first.
        if state.has_forwarded:
            return None
        signals: list[NodeEffect] = [
            CarryOut(ev.TerminateWorker(worker, signum)) for worker in sorted(state.workers)
        ]
        return replace(state, has_forwarded=True), signals, f"asked to stop by signal {signum}"
    generation = _generation_inside(state)
    if generation is not None and not is_over:
        if state.kill_s is not None:
            return None
        return _fence(state, generation, f"asked to stop by signal {signum}", now_s, end_s)
    reason = f"asked to stop by signal {signum}, and the rendezvous cannot be reached"
    step = max((known.step for known in state.workers.values()), default=0)
    if state.config.persists and step > (state.persisted_step or 0):
        reason += f": step {step} is not written to disk, because other nodes may have continued"
    outcome = Outcome.DRAINED if state.managed else Outcome.SIGNALLED
    state = replace(state, closed=True, outbox=(), term=None)
    return state, [End(reason, outcome, signum=signum)], reason


def _has_lost_lease(state: NodeState, now_s: float) -> bool:
    """Return whether the node has no lease, or must act as if it had none."""
    return state.lost_lease or _is_ending(state, now_s)


def _is_unheard(state: NodeState) -> bool:
    """Return whether the rendezvous has not taken this node's request to stop."""
    return any(isinstance(r.event, ev.DrainRequested) and not r.stored for r in state.outbox)


def _give_up_if_due(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """End the agent if it has had no lease for too long and none of its workers trains."""
    lost = state.lease_ends_s is not None and _has_lost_lease(state, now_s)
    if not lost or _generation_inside(state) is not None:
        return None if state.waits_s is None else (replace(state, waits_s=None), [], "")
    if state.waits_s is None:
        state = replace(state, waits_s=now_s)
    assert state.waits_s is not None
    if now_s < state.waits_s + state.config.give_up_s:
        return state, [], ""
    reason = f"no lease for {state.config.give_up_s:g} s: the rendezvous cannot be reached"
    state = replace(state, closed=True, outbox=(), term=None)
    return state, [End(reason, Outcome.UNRECOVERABLE)], reason


def _report_inventory(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """Report the inventory of this node, once to each leader and once from each incarnation."""
    if state.incarnation is None or state.lost_lease or state.leader_term == 0:
        return None
    now = (state.incarnation, state.leader_term)
    if state.inventory_reported == now:
        return None
    config = state.config
    workers = tuple(report for _, report in sorted(state.workers.items()))
    inventory = ev.NodeJoined(
        config.node,
        config.num_slots,
        state.incarnation,
        workers,
        now[1],
        state.persisted_step,
        state.managed,
        state.parallel,
        state.in_memory,
        state.committed_step,
    )
    old = (ev.NodeJoined, ev.HealthCheckFailed, ev.HealthRestored)
    kept = tuple(r for r in state.outbox if not isinstance(r.event, old))
    state = _enqueue(replace(state, outbox=kept, inventory_reported=now), inventory)
    for slot, note in sorted(state.unfit.items()):
        state = _enqueue(state, ev.HealthCheckFailed(slot, note))
    return state, [], "reports its workers"


def _send_due(state: NodeState, now_s: float) -> tuple[NodeState, list[NodeEffect]]:
    """Send the reports that the rendezvous does not have: at once, or when the last attempt has
    taken too long."""
    if state.incarnation is None or state.lost_lease:
        return state, []
    reports = tuple([(r.number, r.event) for r in state.outbox if not r.stored])
    if not reports:
        return state if state.sent_s is None else replace(state, sent_s=None), []
    if state.sent_s is not None and now_s < state.sent_s + state.config.repeat_s:
        return state, []
    return replace(state, sent_s=now_s), [SendReports(reports)]


def _wake_s(state: NodeState, now_s: float) -> float | None:
    """Return the next time at which a rule of this module may apply."""
    times: list[float] = []
    if state.sent_s is not None and not state.lost_lease:
        times.append(state.sent_s + state.config.repeat_s)
    if state.lease_ends_s is not None and not state.fenced:
        ends_s = state.lease_ends_s
        times += [ends_s - state.config.fence_margin_s, ends_s + state.config.orphan_timeout_s]
    if state.waits_s is not None and state.config.give_up_s < math.inf:
        times.append(state.waits_s + state.config.give_up_s)
    if state.kill_s is not None:
        times.append(state.kill_s)
    if state.asked is not None:
        times += [state.asked[0] + state.config.grace_s / 2, state.asked[0] + state.config.grace_s]
    return min([time for time in times if time > now_s], default=None)
