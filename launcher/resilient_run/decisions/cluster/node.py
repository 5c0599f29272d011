"""The decisions of one agent: when it registers, what it must report, whether it leads, whether its
ranks may train, and when it ends.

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

from resilient.errors import ConfigError
from resilient.protocol import events as ev
from resilient.protocol.mesh.parallel import Parallel
from resilient.protocol.model import (
    INSIDE,
    ErrorInfo,
    Fault,
    Harm,
    Machine,
    Outcome,
    Plan,
    Slot,
    StateCopy,
    Status,
    Worker,
    WorkerReport,
    stop_reason,
)
from resilient_run.decisions.cluster import log as ch
from resilient_run.decisions.cluster.liveness import judge_silence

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

_ADVICE = (ev.PaceMeasured, ev.WorkMeasured, ev.WorkersStill, ev.TimePassed, ev.ReleaseRequested)
"""Events that are sent once. Losing one does not change any decision, or its source repeats it."""

_FAULTS = (ev.WorkerExited, ev.WorkerFailed, ev.WorkersHung)
"""A node without a lease stops at the first of these events."""

_WITH_STEP = (*_FAULTS, ev.WorkerStepped, ev.WorkerInterrupted, ev.WorkerFinished)
"""Events that say how many steps a worker has committed."""

_OF_A_LEASE = (ev.StartWorker, ev.KillWorker, ev.TerminateWorker, ev.Persist, ev.ScanCheckpoints)
"""Effects that a node must not carry out without a lease. The leader believes that this node is
gone, or soon will, and then it decides again."""

_OF_THE_NODE = (ev.DrainRequested,)
"""Events that a new incarnation must report again. The inventory contains everything else."""

# ---------------------------------------------------------------- events


class Opened(Struct, frozen=True):
    """The agent is ready to train, and can send requests to the rendezvous from now on.

    Attributes:
        serves: the rendezvous runs in this agent, so the job cannot continue without this node.
        machine: the machine of this node, with its record.
    """

    serves: bool = False
    machine: Machine = Machine()


class LeaderProbed(Struct, frozen=True):
    """The answer to ProbeLeader.

    Attributes:
        silent: the name of the leader if its agent has not answered; otherwise "".
    """

    silent: str = ""


class NameRefused(Struct, frozen=True):
    """The rendezvous has refused to register this node, because a lease has its name.

    Attributes:
        incarnation: the incarnation that has the lease.
        is_dead: the agent of that incarnation ran on this machine, and is known to have ended.
    """

    problem: str
    incarnation: int
    is_dead: bool = False


class RendezvousFailed(Struct, frozen=True):
    """An attempt to register, or to follow the changes, has failed.

    Attributes:
        is_mistake: the user must change something, for example a password.
        answers_register: this event is the answer to Register.
        is_done: the job has ended without this node, and has succeeded.
    """

    problem: str
    is_mistake: bool = False
    answers_register: bool = True
    is_done: bool = False


class Registered(Struct, frozen=True):
    """The rendezvous has given this node a lease, as a new incarnation.

    Attributes:
        ends_s: when the lease ends; None for a lease without end.
    """

    incarnation: int
    ends_s: float | None


class Renewed(Struct, frozen=True):
    """The lease was renewed.

    Attributes:
        ends_s: the new end. It counts from the time at which the renewal was sent, and not from its
            answer. The rendezvous may have received the renewal at any time between the two.
    """

    ends_s: float


class LeaseEnded(Struct, frozen=True):
    """The rendezvous says that the lease has ended, or the agent can no longer follow the
    changes."""


class Elected(Struct, frozen=True):
    """This node was elected as leader, in this term."""

    term: int


class Changed(Struct, frozen=True):
    """The next change from the rendezvous."""

    change: ch.Change


class Seen(Struct, frozen=True):
    """The agent has observed something that the coordinator must know, whichever node leads."""

    event: ev.Event


class ReportsStored(Struct, frozen=True):
    """The rendezvous has all reports up to that number."""

    number: int


class PeerDied(Struct, frozen=True):
    """The port of another agent refuses connections, so this agent has certainly ended."""

    peer: ch.NodeArrived


class PeersSilent(Struct, frozen=True):
    """Other agents have missed their last pings. The event comes again while they do.

    Attributes:
        silent_s: for each of these agents, how long it has not answered.
        num_peers: the number of all agents that this one watches.
    """

    silent_s: Mapping[ch.NodeArrived, float]
    num_peers: int


class WritersProbed(Struct, frozen=True):
    """The answer to ProbeWriters: the workers that a signal has stopped."""

    stopped: tuple[Worker, ...]


class Restarting(Struct, frozen=True):
    """A worker that was told to leave this generation is running the script up to the train
    function."""

    worker: Worker
    generation: int


class Signalled(Struct, frozen=True):
    """The agent has got a signal that asks it to stop."""

    signum: int


class ScriptHandles(Struct, frozen=True):
    """The script reacts to these signals by itself."""

    signums: tuple[int, ...]


class Unfit(Struct, frozen=True):
    """A health check says that this node should not train. Before Opened, the event comes again
    while this is so."""

    why: str


class Broke(Struct, frozen=True):
    """The agent has lost something without which it cannot continue, such as its zygote.

    Attributes:
        outcome, cause: what the coordinator has decided so far, if this node leads.
        is_closed: the coordinator has also written the last step, if that was necessary.
    """

    reason: str
    outcome: Outcome | None = None
    cause: Fault | None = None
    is_closed: bool = False


NodeEvent = (
    Opened
    | LeaderProbed
    | NameRefused
    | RendezvousFailed
    | Registered
    | Renewed
    | LeaseEnded
    | Elected
    | Changed
    | Seen
    | ReportsStored
    | PeerDied
    | PeersSilent
    | WritersProbed
    | Restarting
    | Signalled
    | ScriptHandles
    | Unfit
    | Broke
    | ev.TimePassed
)

# ---------------------------------------------------------------- effects


class ProbeLeader(Struct, frozen=True):
    """Stop using the last lease. If another node leads, ask its agent for an answer. In any case,
    answer with LeaderProbed."""


class Register(Struct, frozen=True):
    """Try once to get a lease as a new incarnation. Answer with Registered, NameRefused or
    RendezvousFailed.

    Attributes:
        evict: a dead incarnation of this node, whose lease is ended first.
    """

    evict: int | None = None


class Abstain(Struct, frozen=True):
    """Do not renew the lease any more. Until it ends, the workers have time to leave their
    generation."""


class Expel(Struct, frozen=True):
    """Try once to end the lease of another node.

    Attributes:
        term: the term in which this node leads. None: the other agent is known to be dead, which
            any node may report.
    """

    peer: ch.NodeArrived
    term: int | None


class Campaign(Struct, frozen=True):
    """Stand for election, unless the node already does, and answer with Elected when it is won. If
    the rendezvous takes this node for the leader already, a new term begins."""


class SendReports(Struct, frozen=True):
    """Write these reports to the rendezvous in one transaction, and answer with ReportsStored.

    There is only one such request at a time, and a repeated request contains all earlier reports
    too. Otherwise a report could overtake an earlier one, and a leader that takes them in order
    would never see the earlier one.
    """

    reports: tuple[tuple[int, ev.Event], ...]


class Advise(Struct, frozen=True):
    """Pass the event to the leader. Nothing is lost if it does not arrive."""

    event: ev.Event


class Forget(Struct, frozen=True):
    """Remove the reports of this node up to that number from the rendezvous, because a plan has
    answered them."""

    up_to: int


class Lead(Struct, frozen=True):
    """Begin to lead: feed decisions/cluster/leader.py with all changes, from the first one on."""

    term: int


class StepDown(Struct, frozen=True):
    """Stop leading. Give the leadership back if the rendezvous has not taken it away already,
    because a leader cannot resume a term."""


class EnterGeneration(Struct, frozen=True):
    """Let the members of the plan on this node enter the generation.

    Attributes:
        in_new_processes: workers that have trained before continue in new processes.
    """

    plan: Plan
    in_new_processes: bool = False


class Fence(Struct, frozen=True):
    """Let the workers of this node leave the generation and any older one, and keep their state.
    They must not write any checkpoint."""

    generation: int
    reason: str


class CarryOut(Struct, frozen=True):
    """Carry out an effect of the leader that concerns workers of this node."""

    effect: ev.Effect


class ProbeWriters(Struct, frozen=True):
    """Find out which of these workers a signal has stopped, and answer with WritersProbed."""

    workers: tuple[Worker, ...]


class LimitCheckpoints(Struct, frozen=True):
    """Cancel the writes and uploads of checkpoints that are not complete after this time."""

    within_s: float


class NotifyScript(Struct, frozen=True):
    """Tell the script in these workers that this signal has come."""

    workers: tuple[Worker, ...]
    signum: int


class Say(Struct, frozen=True):
    """Print one line for the user."""

    text: str


class End(Struct, frozen=True):
    """End the agent, and kill what is left on this node, because the job is over for this node. The
    attributes are those of log.Closed and events.Release."""

    reason: str
    outcome: Outcome | None
    cause: Fault | None = None
    signum: int | None = None
    by_command: bool = False


NodeEffect = (
    ProbeLeader
    | Register
    | Abstain
    | Expel
    | Campaign
    | SendReports
    | Advise
    | Forget
    | Lead
    | StepDown
    | EnterGeneration
    | Fence
    | CarryOut
    | ProbeWriters
    | LimitCheckpoints
    | NotifyScript
    | Say
    | End
)

# ---------------------------------------------------------------- the state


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
            generation, or if it is unfit at the start. Then the job is over for this node.
        grace_s: the time between a request to stop and the end of this node, if no leader can be
            reached.
        persists: the job has a checkpoint directory.
        kill_timeout_s: the time in which a process must end after SIGKILL.
        has_peers: the job may have other nodes.
        ttl_s: the time that a lease lasts without a renewal.
        connect_timeout_s: how long to wait for the rendezvous at the start.
        detects_hangs: workers that stand still may be killed.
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
    kill_timeout_s: float = 10.0
    has_peers: bool = True
    ttl_s: float = 10.0
    connect_timeout_s: float = 60.0
    detects_hangs: bool = True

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
    """An event for the coordinator that waits in the outbox.

    Attributes:
        number: increases with each report. A leader takes each number of an incarnation once, and
            in order.
        stored: the rendezvous has the report.
    """

    number: int
    event: ev.Event
    stored: bool = False


class Attempts(Struct, frozen=True):
    """The attempts of a node to get a lease.

    Attributes:
        due_s: when the next attempt begins; None while one is in progress.
        sent_s: when the last request to register was sent.
        taken: another incarnation that has the name of this node, and since when the rendezvous has
            said so without interruption.
    """

    due_s: float | None = None
    sent_s: float = 0.0
    taken: tuple[int, float] | None = None


class StopRequest(NamedTuple):
    """The first request to stop that a node has got.

    Attributes:
        at_s: when the grace period has begun.
        spent_s: the part of it that the script has had, before the leader was told.
        evidence: see `events.DrainRequested`.
    """

    at_s: float
    signum: int
    reason: str
    spent_s: float = 0.0
    evidence: str = ""


class Writing(NamedTuple):
    """An order to write a checkpoint that a worker has not answered.

    Attributes:
        num_stopped: how many probes in a row have found the worker stopped.
    """

    attempt: int
    num_stopped: int = 0


class NodeState(Struct, frozen=True):
    """Everything that an agent remembers between two events.

    Attributes:
        opened_s: since when the agent can send requests to the rendezvous.
        serves, machine: see Opened.
        unfit_s: when a health check first kept this node from joining the job.
        attempts: the attempts to get a lease, since the last lease has ended.
        said: the lines that the user has got since the last registration. None is printed twice.
        abstains: the node lets its lease end, because it is cut off from the other nodes.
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
        gather_s: until when the reports of some ranks wait for those of the others; None if no
            report waits.
        fenced: the node has fenced itself, and waits for a new lease.
        kill_s: when workers are killed that have not left `fenced_generation` or an older one.
        has_killed: they were killed. kill_s now says when to report that they did not end.
        waits_s: since when the node has no lease and no worker in a generation.
        usual_step_s: the usual step time. A rank that computes leaves the generation only after its
            step.
        workers: the living workers of this node.
        before_entry: the workers as they were before they were told to enter the last generation.
        reentry_errors: the type and the frame of each error that a process has raised when it
            called the train function again.
        enters_once: a process can call the train function only once.
        writers: the workers that write the last checkpoint, if others could do so instead.
        probe_s: when to probe these workers next.
        persisted_step: the newest step on disk that a worker has reported.
        doubted_step: see `Durable`.
        committed_step: the newest step that a worker has reported, even if it has ended since.
        in_memory: the complete checkpoints in the memory of this node, as last reported.
        managed: a worker has reached the train function.
        parallel: the meshes that the train function allows.
        deferred: orders that came while there was no lease. They are carried out if it is renewed
            after all.
        asked: the first request to stop, by a signal, a worker or a health check.
        script_signums: the signals to which the script reacts by itself.
        notice: a request to stop that the leader does not know yet, because the script may react.
        signalled_s: when the agent got the last signal that counts.
        has_forwarded: the signal of the request was sent to the processes of an unmodified script.
        closed: the job is over for this node.
    """

    config: NodeConfig
    opened_s: float | None = None
    serves: bool = False
    machine: Machine = Machine()
    unfit_s: float | None = None
    attempts: Attempts = Attempts()
    said: frozenset[str] = frozenset()
    abstains: bool = False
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
    gather_s: float | None = None
    next_number: int = 1
    fenced: bool = False
    kill_s: float | None = None
    fenced_generation: int = -1
    has_killed: bool = False
    waits_s: float | None = None
    usual_step_s: float = 0.0
    workers: Mapping[Worker, WorkerReport] = {}
    before_entry: Mapping[Worker, WorkerReport] = {}
    reentry_errors: frozenset[tuple[str, str]] = frozenset()
    enters_once: bool = False
    writers: Mapping[Worker, Writing] = {}
    probe_s: float = 0.0
    persisted_step: int | None = None
    doubted_step: int = 0
    committed_step: int = 0
    in_memory: tuple[StateCopy, ...] = ()
    managed: bool = False
    parallel: Parallel | None = None
    deferred: tuple[ev.Effect, ...] = ()
    asked: StopRequest | None = None
    script_signums: frozenset[int] = frozenset()
    notice: StopRequest | None = None
    signalled_s: float | None = None
    has_forwarded: bool = False
    closed: bool = False

    @property
    def newest_plan(self) -> Plan | None:
        """The plan from which a new worker gets its rank."""
        return self.plan or self.announced


class NodeDecision(NamedTuple):
    """The result of one step of the node. The attributes are those of `state.Decision`."""

    state: NodeState
    effects: tuple[NodeEffect, ...] = ()
    wake_s: float | None = None
    reason: str = ""


def initial(config: NodeConfig) -> NodeState:
    """Return the state of a new node."""
    config.check()
    return NodeState(config)


def step(state: NodeState, event: NodeEvent, now_s: float) -> NodeDecision:
    """Return the new state and the effects of an event.

    Args:
        now_s: the monotonic clock of this node.

    Returns:
        The effects in their order. wake_s is the next time at which one of the rules may apply.
    """
    if state.closed and not isinstance(event, Signalled):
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
    return state.incarnation is not None and not state.lost_lease and not _is_ending(state, now_s)


_Result = tuple[NodeState, list[NodeEffect], str]


def _say_once(state: NodeState, text: str) -> _Result:
    """Print the line, unless the user has it already."""
    if text in state.said:
        return state, [], text
    return replace(state, said=state.said | {text}), [Say(text)], text


def _end(state: NodeState, end: End) -> _Result:
    """End the agent."""
    return replace(state, closed=True, outbox=(), term=None), [end], end.reason


# ---------------------------------------------------------------- registering


def _opened(state: NodeState, event: Opened, now_s: float) -> _Result:
    """Begin to register."""
    state = replace(state, opened_s=now_s, serves=event.serves, machine=event.machine)
    return replace(state, attempts=Attempts(due_s=now_s)), [], ""


def _register_if_due(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """Begin the next attempt to register."""
    due_s = state.attempts.due_s
    if due_s is None or now_s < due_s:
        return None
    return _attempt(state, due_s=None), [ProbeLeader()], ""


def _attempt(state: NodeState, **changes: Any) -> NodeState:
    return replace(state, attempts=replace(state.attempts, **changes))


def _leader_probed(state: NodeState, event: LeaderProbed, now_s: float) -> _Result:
    """Register only if the leader answers. A node that is cut off from the leader would only
    disturb the other nodes."""
    if event.silent:
        state = _attempt(state, due_s=now_s + RETRY_S, taken=None)
        return _say_once(state, f"cannot reach the agent of the leader, {event.silent}: waiting")
    return _attempt(state, sent_s=now_s), [Register()], ""


def _name_refused(state: NodeState, event: NameRefused, now_s: float) -> _Result:
    """Take the name of a dead agent at once, wait for the name of any other agent, and give up if
    the other agent is alive.

    The living agent may belong to this job, like a pod that Kubernetes has replaced too early. So
    only this node ends, and a scheduler must not fail the job because of it.
    """
    if event.is_dead:
        return _attempt(state, sent_s=now_s), [Register(evict=event.incarnation)], "evicts"
    taken = state.attempts.taken
    if taken is None or taken[0] != event.incarnation:
        taken = event.incarnation, now_s
    # A dead agent would have lost its lease before the last request was sent. The time of the
    # answer proves nothing, because this machine may have been suspended since the request.
    is_renewed = state.attempts.sent_s > taken[1] + state.config.ttl_s + NAME_MARGIN_S
    if is_renewed and event.incarnation != state.incarnation:
        advice = "end it first, or give this job another --rdzv-id if it is another job"
        return _end(state, End(f"{event.problem}, and it is alive: {advice}", Outcome.NODE_LOST))
    state = _attempt(state, due_s=now_s + RETRY_S, taken=taken)
    return _say_once(
        state, f"{event.problem}; waiting until its lease ends, because it may be dead"
    )


def _rendezvous_failed(state: NodeState, event: RendezvousFailed, now_s: float) -> _Result:
    """Try again, or give up if the node has never been part of the job.

    After the node has registered once, a mistake is only printed. For example, the password of the
    rendezvous may change while the job runs. If the agent ended then, the state in the memory of
    this node would be lost.
    """
    assert state.opened_s is not None
    took_s = now_s - state.opened_s
    if event.is_done:
        state, effects, reason = _end(state, End(event.problem, Outcome.DONE))
        return state, [Say(reason), *effects], reason
    if state.incarnation is None and event.is_mistake:
        return _end(state, End(event.problem, Outcome.MISCONFIGURED))
    if state.incarnation is None and took_s > state.config.connect_timeout_s:
        reason = (
            f"no rendezvous after {took_s:.0f} s: {event.problem}. Check the address and the port, "
            "and whether a firewall is in the way"
        )
        return _end(state, End(reason, Outcome.NODE_LOST))
    if event.answers_register:
        # A rendezvous that has been down gives each lease its full time again, even a dead one.
        state = _attempt(state, due_s=now_s + RETRY_S, taken=None)
    return _say_once(state, event.problem) if event.is_mistake else (state, [], event.problem)


# ---------------------------------------------------------------- the lease


def _registered(state: NodeState, event: Registered, now_s: float) -> _Result:
    """Handle a new lease, which makes this node a new incarnation."""
    again = state.incarnation is not None
    state = replace(
        state,
        incarnation=event.incarnation,
        lease_ends_s=event.ends_s,
        lost_lease=False,
        said=frozenset(),
        abstains=False,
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
        state, more = _carry_out(state, effect, now_s)
        effects += more
    return state, [Campaign(), *effects], "the lease was renewed after all"


def _lease_lost(state: NodeState, event: LeaseEnded, now_s: float) -> _Result:
    """Stop leading, and ask for a new lease."""
    if state.lost_lease or state.incarnation is None:
        return state, [], ""
    effects: list[NodeEffect] = [StepDown()] if state.term is not None else []
    ends_s = now_s if state.lease_ends_s is None else min(state.lease_ends_s, now_s)
    state = replace(state, lost_lease=True, term=None, lease_ends_s=ends_s)
    return replace(state, attempts=Attempts(due_s=now_s)), effects, "the lease has ended"


def _is_ending(state: NodeState, now_s: float) -> bool:
    """Return whether the lease is about to end, so that the node must act as if it had none."""
    ends_s = state.lease_ends_s
    return ends_s is not None and now_s >= ends_s - state.config.fence_margin_s


# ---------------------------------------------------------------- other agents


def _peer_died(state: NodeState, event: PeerDied, now_s: float) -> _Result:
    """Remove a node whose agent has ended, without waiting for the end of its lease."""
    return state, [Expel(event.peer, None)], f"the agent of {event.peer.node} is gone"


def _peers_silent(state: NodeState, event: PeersSilent, now_s: float) -> _Result:
    """Let the leader remove the nodes that keep their leases but cannot be reached, or else its own
    node."""
    if state.term is None or state.abstains:
        return state, [], ""
    by_name = {peer.node: its_s for peer, its_s in event.silent_s.items()}
    verdict = judge_silence(by_name, event.num_peers, state.config.ttl_s)
    if verdict.abstains:
        why = "most other nodes cannot be reached: it is this one that is cut off"
        return replace(state, abstains=True), [Say(why), Abstain()], why
    effects: list[NodeEffect] = []
    for peer in event.silent_s:
        if peer.node in verdict.expelled:  # this is repeated until the lease has ended
            who = f"node {peer.node} (incarnation {peer.incarnation})"
            state, said, _ = _say_once(state, f"{who} cannot be reached: continuing without it")
            effects += [*said, Expel(peer, state.term)]
    return state, effects, ""


# ---------------------------------------------------------------- leadership and the stream


def _elected(state: NodeState, event: Elected, now_s: float) -> _Result:
    """Begin to lead, unless the lease or the term is already over."""
    if not may_enter(state, now_s):
        return state, [], "elected without a lease, so the election is ignored"
    if event.term < state.leader_term or event.term == state.term:
        # This answer has ended the campaign. The newer term may be of this node, too, and nobody
        # would lead if its answer was lost.
        return state, [Campaign()] if state.term is None else [], "elected for a term that is over"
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
    state = _doubt_disk(state, change.archive.doubted_step if change.archive else 0)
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


def _plan_to_enter(state: NodeState) -> Plan | None:
    """Return the newest plan, unless it was entered or aborted already."""
    is_new = state.plan is not None and state.plan.generation > max(state.entered, state.aborted)
    return state.plan if is_new else None


def _enter_if_due(state: NodeState, now_s: float) -> _Result:
    """Enter the newest plan, if this node has a lease."""
    plan = _plan_to_enter(state)
    if plan is None:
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
    state = replace(state, entered=plan.generation, workers=workers, before_entry=state.workers)
    return (
        state,
        [EnterGeneration(plan, state.enters_once or plan.in_new_processes)],
        f"generation {plan.generation}",
    )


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
            state = _aborted(state, effect.generation)
        mine = _own_part(state, effect)
        if isinstance(mine, ev.Release):
            end = End(mine.reason, Outcome.DRAINED, by_command=mine.by_command)
            state, more, reason = _end(state, end)
            return state, effects + more, reason
        if mine is not None and isinstance(mine, _OF_A_LEASE) and not may_enter(state, now_s):
            # The leader may already have replaced the ranks of this node. So do nothing before the
            # lease is renewed.
            state = replace(state, deferred=(*state.deferred, mine))
        elif mine is not None:
            state, more = _carry_out(state, mine, now_s)
            effects += more
    return state, effects, f"order {change.term}/{change.number}"


def _carry_out(
    state: NodeState, effect: ev.Effect, now_s: float
) -> tuple[NodeState, list[NodeEffect]]:
    """Carry out an effect. Add a new worker to the inventory, and watch a worker that writes."""
    has_other_writers = state.plan is not None and state.plan.world_size > 1
    may_kill = has_other_writers and state.config.detects_hangs
    if isinstance(effect, ev.Persist) and may_kill and effect.worker in state.workers:
        _, num_stopped = state.writers.get(effect.worker, Writing(0))  # a new leader asks again
        writers = {**state.writers, effect.worker: Writing(effect.attempt, num_stopped)}
        state = replace(state, writers=writers, probe_s=now_s + PROBE_S)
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
        case ev.AbortGeneration() | ev.PauseGeneration() | ev.DumpStacks() | ev.Close() | ev.Stop():
            workers = tuple(worker for worker in effect.workers if worker.node == node)
            return replace(effect, workers=workers) if workers else None
        case ev.RunNodeTest():
            return effect if node in effect.nodes else None
        case ev.Release():
            return effect if effect.node == node else None
        case ev.AnswerRelease():
            return effect if effect.asker == node else None
    return None


def _aborted(state: NodeState, generation: int) -> NodeState:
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
    return _end(state, End(change.reason, change.outcome, change.cause, change.signum))


_CHANGES: dict[type[Any], Callable[[NodeState, Any, float], _Result]] = {
    ch.NodeGone: _gone,
    ch.LeaderChanged: _leader_changed,
    ch.Published: _published,
    ch.Ordered: _ordered,
    ch.Closed: _closed,
}

# ---------------------------------------------------------------- what its workers do


def _seen(state: NodeState, event: Seen, now_s: float) -> _Result:
    """Note what a worker or the machine has done, and report it to the leader."""
    seen = event.event
    if isinstance(seen, ev.DrainRequested):
        return _asked_by_worker(state, seen.signum, now_s)
    state = _note_steps(replace(state, workers=_note(state.workers, seen)), seen)
    if state.notice is not None and _has_reacted(state, seen):
        # This request comes before the report, or else the job would end as done or as failed.
        state = _request_stop(state, _after_notice(state.config, state.notice, now_s), node="")
    effects: list[NodeEffect] = []
    match seen:
        case ev.WorkerReady():
            state = replace(state, managed=True, parallel=state.parallel or seen.parallel)
        case ev.WorkerFailed():
            state, effects = _note_reentry_error(state, seen.error)
        case ev.PaceMeasured(usual_step_s):
            state = replace(state, usual_step_s=usual_step_s)
        case ev.HealthCheckFailed(slot, note):
            state = replace(state, unfit={**state.unfit, slot: note})
        case ev.HealthRestored(slot):
            state = replace(state, unfit={s: note for s, note in state.unfit.items() if s != slot})
        case ev.CheckpointsInMemory(_, state_copies):
            state = replace(state, in_memory=state_copies)
    if isinstance(seen, _ADVICE):
        return state, [Advise(seen)], ""
    return _enqueue(_note_written(state, seen), seen), effects, ""


def _note_steps(state: NodeState, event: ev.Event) -> NodeState:
    """Note the newest steps that are committed and on disk."""
    if isinstance(event, _WITH_STEP) and event.step > state.committed_step:
        state = replace(state, committed_step=event.step)
    if isinstance(event, ev.WorkerFailed) and event.error.checkpoint is not None:
        state = _doubt_disk(state, event.error.checkpoint.step)
    step = getattr(event, "persisted_step", None)
    if isinstance(event, ev.Persisted):
        step = event.step
    elif 0 < (step or 0) <= state.doubted_step:
        return state
    if step is not None and step > (state.persisted_step or -1):
        state = replace(state, persisted_step=step)
    return state


def _doubt_disk(state: NodeState, step: int) -> NodeState:
    """Forget a checkpoint that could not be used, or this node would take it for saved work."""
    if 0 < (state.persisted_step or 0) <= step:
        state = replace(state, persisted_step=None)
    return replace(state, doubted_step=max(state.doubted_step, step))


def _note_reentry_error(state: NodeState, error: ErrorInfo) -> tuple[NodeState, list[NodeEffect]]:
    """Find out whether a process can call the train function only once.

    Only the second error of the same kind counts, because the first one may be a coincidence. The
    coordinator handles a full memory, see `Plan.in_new_processes`.
    """
    if not error.reentered or error.harm is Harm.MEMORY or state.enters_once:
        return state, []
    kind = error.type_name, error.frame
    if kind not in state.reentry_errors:
        return replace(state, reentry_errors=state.reentry_errors | {kind}), []
    text = (
        f"the train function cannot be called twice in one process ({error.frame}). After a fault, "
        "each rank therefore continues in a new process, which takes seconds. To avoid this, run "
        "that line only once in each process, for example before main()"
    )
    return replace(state, enters_once=True), [Say(text)]


def _restarting(state: NodeState, event: Restarting, now_s: float) -> _Result:
    """Report in the name of a rank that is continuing in a new process.

    The rank cannot report by itself before the new process has run the script up to the train
    function. Without a report, the job would kill it, although it may have the only copy of the
    state.
    """
    known, before = state.workers.get(event.worker), state.before_entry.get(event.worker)
    if known is None or known.status is not Status.ENTERED or not before or before.generation < 0:
        return state, [], ""
    if known.generation > event.generation:  # it has got its next order, and will carry it out
        return state, [], ""
    left = ev.WorkerInterrupted(event.worker, known.generation, before.step, before.state_copies)
    return _seen(state, Seen(left), now_s)


def _note_written(state: NodeState, event: ev.Event) -> NodeState:
    """Stop watching a writer that has answered, has ended, or has joined a generation."""
    if not isinstance(event, (ev.Persisted, ev.WorkerExited, ev.WorkerJoined)):
        return state
    writing = state.writers.get(event.worker)
    if writing is None or (isinstance(event, ev.Persisted) and event.attempt != writing.attempt):
        return state
    return replace(state, writers={w: its for w, its in state.writers.items() if w != event.worker})


def _probe_if_due(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """Probe the workers that write the last checkpoint."""
    if not state.writers or now_s < state.probe_s:
        return None
    return replace(state, probe_s=now_s + PROBE_S), [ProbeWriters(tuple(state.writers))], ""


def _writers_probed(state: NodeState, event: WritersProbed, now_s: float) -> _Result:
    """Kill writers that stay stopped, so that another worker can write the checkpoint.

    The rule counts probes instead of seconds, because the agent may have been stopped together with
    its workers.
    """
    writers, effects = {}, list[NodeEffect]()
    for worker, (attempt, num_stopped) in state.writers.items():
        num_stopped = num_stopped + 1 if worker in event.stopped else 0
        if num_stopped > NUM_FROZEN_PROBES:
            effects.append(CarryOut(ev.KillWorker(worker, "is stopped while it writes")))
        else:
            writers[worker] = Writing(attempt, num_stopped)
    return replace(state, writers=writers), effects, ""


def _enqueue(state: NodeState, event: ev.Event) -> NodeState:
    """Add a report to the outbox. A step is reported for one rank only, because no rank commits a
    step alone."""
    if isinstance(event, ev.WorkerStepped):
        stepped = (r.event for r in state.outbox if isinstance(r.event, ev.WorkerStepped))
        if any((its.generation, its.step) == (event.generation, event.step) for its in stepped):
            return state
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


def _stored(state: NodeState, event: ReportsStored, now_s: float) -> _Result:
    """Note which reports the rendezvous has."""
    outbox = tuple(replace(r, stored=True) if r.number <= event.number else r for r in state.outbox)
    return replace(state, outbox=outbox, sent_s=None), [], ""


def _time_passed(state: NodeState, event: ev.TimePassed, now_s: float) -> _Result:
    """Do nothing: the rules that run after every event check the time."""
    return state, [], ""


# ---------------------------------------------------------------- ends that no leader decides


def _signalled(state: NodeState, event: Signalled, now_s: float) -> _Result:
    """Stop after the step in progress; after a second signal, stop at once."""
    if state.signalled_s is not None and now_s - state.signalled_s < SAME_SIGNAL_S:
        return state, [], "the same signal again"
    again = state.signalled_s is not None
    state = replace(state, signalled_s=now_s)
    # The last checkpoint must be written and uploaded within the grace period, too. This may still
    # be in progress after the end of the job.
    limit = LimitCheckpoints(0.0 if again else state.config.grace_s)
    if state.closed:
        return state, [limit], ""
    asked = StopRequest(now_s, event.signum, stop_reason(event.signum))
    notified = None if again else _notify_script(state, asked)
    state, effects, reason = notified or _leave(state, asked, at_once=again)
    return state, [limit, *effects], reason


def _asked_by_worker(state: NodeState, signum: int, now_s: float) -> _Result:
    """Handle a signal that a worker has got, or `job.stop()`, which stops the whole job."""
    asked = StopRequest(now_s, signum, stop_reason(signum))
    node = state.config.node if signum else ""
    return _notify_script(state, asked) or (_request_stop(state, asked, node), [], "")


def _request_stop(
    state: NodeState, asked: StopRequest, node: str, *, at_once: bool = False
) -> NodeState:
    """Ask the leader to let this node go. With node="", the whole job stops. It also stops with
    the node that serves its rendezvous, because it could write no checkpoint later on."""
    node = "" if state.serves else node
    request = ev.DrainRequested(asked.signum, at_once, node, asked.spent_s, asked.evidence)
    return _enqueue(replace(state, asked=state.asked or asked, notice=None), request)


def _script_handles(state: NodeState, event: ScriptHandles, now_s: float) -> _Result:
    return replace(state, script_signums=state.script_signums.union(event.signums)), [], ""


def _notify_script(state: NodeState, asked: StopRequest) -> _Result | None:
    """Hold the request back if the script reacts to its signal. The leader would abort the
    generation at once, and the script could use no collective any more."""
    workers = tuple(_inside(state))
    if asked.signum not in state.script_signums or state.asked is not None or not workers:
        return None
    if state.notice is not None:  # a scheduler may send the signal to every process
        return state, [], ""
    text = f"{asked.reason}: the script has {state.config.grace_s / 2:g} s to return"
    return replace(state, notice=asked), [NotifyScript(workers, asked.signum), Say(text)], text


def _has_reacted(state: NodeState, seen: ev.Event) -> bool:
    """Return whether the train function has ended on this node, without an exit code of its own."""
    if isinstance(seen, ev.WorkerFailed):
        return not seen.error.exit_code
    # A process that does not die stays in its old generation for ever.
    return isinstance(seen, ev.WorkerFinished) and _generation_inside(state) != seen.generation


def _end_notice_if_due(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """Pass the request to stop on to the leader, because the script has had its time."""
    if state.notice is None or now_s < state.notice.at_s + state.config.grace_s / 2:
        return None
    return _leave(state, _after_notice(state.config, state.notice, now_s), at_once=False)


def _after_notice(config: NodeConfig, notice: StopRequest, now_s: float) -> StopRequest:
    """Return the request with the time that the script has taken. A node that was suspended comes
    here late, but the other nodes still get half of the grace period."""
    return notice._replace(spent_s=min(now_s - notice.at_s, config.grace_s / 2))


def _unfit(state: NodeState, event: Unfit, now_s: float) -> _Result:
    """Leave the job as after SIGTERM, although the next signal still counts as the first one.

    Before the start, the node waits for a while until it is healthy, unless the job has no other
    node.
    """
    reason = f"this node should not train: {event.why}"
    if state.opened_s is not None:
        asked = StopRequest(now_s, SIGTERM, reason, evidence=event.why)
        state, effects, _ = _leave(state, asked, at_once=False)
        return (
            state,
            [Say(f"this node should not train, and leaves: {event.why}"), *effects],
            reason,
        )
    since_s = now_s if state.unfit_s is None else state.unfit_s
    if not state.config.has_peers or now_s > since_s + state.config.give_up_s:
        return _end(state, End(reason, Outcome.UNFIT))
    state = replace(state, unfit_s=since_s)
    return _say_once(state, f"this node should not train, and waits: {event.why}")


def _leave(state: NodeState, asked: StopRequest, *, at_once: bool) -> _Result:
    """Ask the leader to let this node go, or end it if it has nothing to wait for."""
    if state.plan is None and not state.workers:
        before = End("asked to stop before the start", Outcome.SIGNALLED, signum=asked.signum)
        return _end(state, before)
    if not (state.workers or _has_unsaved_step(state)) or (at_once and state.config.has_peers):
        return _end_as_asked(state, asked)  # the other nodes continue
    return _request_stop(state, asked, state.config.node, at_once=at_once), [], asked.reason


def _end_as_asked(state: NodeState, asked: StopRequest, addition: str = "") -> _Result:
    """End this node without the leader, and so without a checkpoint."""
    outcome = Outcome.DRAINED if state.managed else Outcome.SIGNALLED
    if _has_unsaved_step(state):
        outcome = Outcome.NOT_SAVED
        addition += ": the newest step of this node is not written to disk"
        if state.persisted_step is not None:
            addition += f", but step {state.persisted_step} is there"
    return _end(state, End(asked.reason + addition, outcome, signum=asked.signum))


def _has_unsaved_step(state: NodeState) -> bool:
    """Return whether this node may have a newer step than the checkpoint directory."""
    steps: list[float] = [its.step for its in state.in_memory]
    for known in state.workers.values():
        steps += [its.step for its in known.state_copies]
        if known.status in INSIDE:  # a rank that trains has reported only its first step
            steps.append(math.inf if known.status is Status.RESTORED else known.step)
    return state.config.persists and max(steps, default=0) > (state.persisted_step or 0)


def _broke(state: NodeState, event: Broke, now_s: float) -> _Result:
    """End this node at once. If the job was stopping on request, this is no failure."""
    is_stopping = event.outcome in (Outcome.DRAINED, Outcome.NOT_SAVED, Outcome.SIGNALLED)
    failure = Outcome.NODE_LOST if state.config.has_peers else Outcome.UNRECOVERABLE
    outcome = event.outcome if is_stopping else failure
    if outcome is Outcome.DRAINED and not event.is_closed and _has_unsaved_step(state):
        outcome = Outcome.NOT_SAVED
    signum = state.asked.signum if state.asked is not None else None
    return _end(state, End(event.reason, outcome, event.cause, signum))


_HANDLERS: dict[type[Any], Callable[[NodeState, Any, float], _Result]] = {
    Opened: _opened,
    LeaderProbed: _leader_probed,
    NameRefused: _name_refused,
    RendezvousFailed: _rendezvous_failed,
    Registered: _registered,
    Renewed: _renewed,
    LeaseEnded: _lease_lost,
    Elected: _elected,
    Changed: _changed,
    Seen: _seen,
    ReportsStored: _stored,
    PeerDied: _peer_died,
    PeersSilent: _peers_silent,
    WritersProbed: _writers_probed,
    Restarting: _restarting,
    Signalled: _signalled,
    ScriptHandles: _script_handles,
    Unfit: _unfit,
    Broke: _broke,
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
        hung = ev.WorkersHung(state.fenced_generation, tuple(inside), step, age_s=0.0, note=note)
        return _enqueue(replace(state, kill_s=None, has_killed=False), hung), [], note
    kills: list[NodeEffect] = [
        CarryOut(ev.KillWorker(worker, "did not stop in time")) for worker in inside
    ]
    by_s = now_s + state.config.interrupt_timeout_s
    why = "killing workers that do not leave the generation"
    return replace(state, kill_s=by_s, has_killed=True), kills, why


def _stop_if_asked(state: NodeState, event: NodeEvent, now_s: float) -> _Result | None:
    """Obey a request to stop although no leader can be reached, or none answers.

    The state of this node is not written to disk. Without a lease, the other nodes may already have
    continued from an older step, perhaps with another number of ranks. They would write a different
    state for the same step, and a checkpoint could contain files of both. So the node waits for
    half of the grace period: if it gets a lease again, the leader can have the state written.
    """
    asked = state.asked
    if asked is None:
        return None
    half_s, end_s, last_s = _stop_times(state.config, asked)
    if now_s >= last_s:
        return _end_as_asked(state, asked, ", and no leader has answered")
    if now_s < half_s or state.lease_ends_s is None:
        return None
    if not _has_lost_lease(state, now_s) and not _is_unheard(state):
        return None
    is_over = now_s >= end_s
    if not state.managed and state.workers and not is_over:
        # An unmodified script may want to clean up, so pass the signal on to it first.
        if state.has_forwarded:
            return None
        signals: list[NodeEffect] = [
            CarryOut(ev.TerminateWorker(worker, asked.signum)) for worker in sorted(state.workers)
        ]
        return replace(state, has_forwarded=True), signals, asked.reason
    generation = _generation_inside(state)
    if generation is not None and not is_over:
        if state.kill_s is not None:
            return None
        return _fence(state, generation, asked.reason, now_s, end_s)
    return _end_as_asked(state, asked, ", and the rendezvous cannot be reached")


def _stop_times(config: NodeConfig, asked: StopRequest) -> tuple[float, float, float]:
    """Return three times: when half of the remaining grace period is over, when this period ends,
    and by when a leader has killed all workers that were left."""
    end_s = asked.at_s + config.grace_s
    return (asked.at_s + asked.spent_s + end_s) / 2, end_s, end_s + 2 * config.kill_timeout_s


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
    return _end(state, End(reason, Outcome.NODE_LOST))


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
        state.machine,
        state.serves,
    )
    old = (ev.NodeJoined, ev.HealthCheckFailed, ev.HealthRestored)
    kept = tuple(r for r in state.outbox if not isinstance(r.event, old))
    state = _enqueue(replace(state, outbox=kept, inventory_reported=now), inventory)
    for slot, note in sorted(state.unfit.items()):
        state = _enqueue(state, ev.HealthCheckFailed(slot, note))
    if (waiting := _plan_to_enter(state)) is not None and _members(state):
        # The leader may give other ranks to the workers that the inventory shows as free. So they
        # must not enter a plan that has been waiting for the lease.
        state = _aborted(state, waiting.generation)
    return state, [], "reports its workers"


def _send_due(state: NodeState, now_s: float) -> tuple[NodeState, list[NodeEffect]]:
    """Send the reports that the rendezvous does not have: at once, or when the last attempt has
    taken too long.

    The leader of a large job would get a write from each rank in each phase of a recovery. So the
    ranks of a node wait a moment for each other. The leader needs the reports of all of them
    anyway.
    """
    gather_s, state = state.gather_s, replace(state, gather_s=None)
    if state.incarnation is None or state.lost_lease:
        return state, []
    reports = tuple([(r.number, r.event) for r in state.outbox if not r.stored])
    if not reports:
        return state if state.sent_s is None else replace(state, sent_s=None), []
    if state.sent_s is not None and now_s < state.sent_s + state.config.repeat_s:
        return state, []
    if state.plan is not None and _are_more_to_come(state, [event for _, event in reports]):
        gather_s = gather_s or now_s + GATHER_PER_NODE_S * (state.plan.num_nodes - 1)
        if now_s < gather_s:
            return replace(state, gather_s=gather_s), []
    return replace(state, sent_s=now_s), [SendReports(reports)]


def _are_more_to_come(state: NodeState, events: list[ev.Event]) -> bool:
    """Return whether these events only tell the progress of ranks, and another rank of this node is
    not as far as the one that has reported last."""
    progress = [event for event in events if isinstance(event, ev.MemberEvent)]
    last = state.workers.get(progress[-1].worker) if len(progress) == len(events) else None
    inside = (state.workers[worker] for worker in _inside(state))
    return last is not None and any(other.status is not last.status for other in inside)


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
    times += [time for time in (state.gather_s, state.kill_s) if time is not None]
    if state.asked is not None:
        times += _stop_times(state.config, state.asked)
    if state.notice is not None:
        times.append(state.notice.at_s + state.config.grace_s / 2)
    if state.attempts.due_s is not None:
        times.append(state.attempts.due_s)
    if state.writers:
        times.append(state.probe_s)
    return min([time for time in times if time > now_s], default=None)
