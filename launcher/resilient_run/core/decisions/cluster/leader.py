"""The part of the leader between the rendezvous and the coordinator.

Everything is one pure function, `step(state, event, now_s) -> LeaderDecision`. It turns the changes
of the rendezvous into events for the coordinator. The effects of the coordinator become records,
which are written to the rendezvous one at a time and in order. Each write succeeds only if this
agent still leads. So a leader that was replaced can no longer change anything, whatever it has
decided since.

A new leader first reads all changes from the beginning: the nodes, the last plan, the orders, and
the reports that no plan has answered. Then it waits until each node has reported which workers it
runs. It waits for a node that does not answer at most until its lease ends. From all this,
failover.py makes the state of the coordinator. Then the coordinator handles the reports in their
order.

**A rank is late only if the leader has read all reports up to its time limit.** A leader may be
able to write while no changes reach it. It would then kill ranks that have left their generation in
time, with their state. So it first writes an empty order, and waits until it reads this *echo*.

**An event costs as much as it is large.** The reports that arrive together are a few decisions:
equal ones of ranks are merged, and the coordinator takes all notes at once. Work that takes time
for each rank is done once for each plan, or on a timer.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Audience, extras
from resilient.core.protocol.model import Config, Outcome, Plan, WaitKind, Worker
from resilient.core.protocol.ranks import from_ranks, spans
from resilient.core.protocol.resume_point import groups_of
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster.analysis import Analysis, AnalysisNews
from resilient_run.core.decisions.job import coordinator, failover
from resilient_run.core.decisions.policy import installed_policies
from resilient_run.core.decisions.state import Decision, JobState

Record = ch.Published | ch.Ordered | ch.Closed

MAX_EFFECTS_PER_ORDER = 20_000
"""Each order costs every node a message, so orders are as large as a record may be."""
REPEAT_S = 0.5
LISTEN_S = 10.0
"""How long a new leader waits for the reports of the nodes. It treats nodes that have not reported
by then as cut off. They join again when they report."""

_WITH_COPIES = (ev.WorkerInterrupted, ev.WorkerFinished)
_ANY_WORKER = Worker("", -1)


class Known(Struct, frozen=True):
    """What the leader has read about one node.

    Attributes:
        newest: the number of its newest report that was read.
        decided: the coordinator has handled all of its reports up to this number.
        joined: the report of its workers that was made for this term.
    """

    incarnation: int
    num_slots: int
    newest: int = 0
    decided: int = 0
    joined: ev.NodeJoined | None = None


class LeaderState(Struct, frozen=True):
    """Everything that a leader remembers between two events.

    Attributes:
        analyses: those of the extensions, which take the measurements of the nodes.
        nodes: the nodes that have a lease.
        dead: nodes of the last plan whose processes are known to be gone, with their incarnation.
        leads: the changes have confirmed the election.
        published: the last plan, of this leader or of an older one.
        announced: the last plan with which an older leader has started the script.
        newest_worker: the highest number of a worker that an older leader has started since the
            last plan.
        managed: an older leader knows that the script has a train function.
        ended: the outcome that an older leader has told the workers, and the reason.
        scripts_go_on: that leader has let the scripts run their code after the training.
        signum: that leader was asked to stop the job with this signal.
        answers: those that older leaders have given to `resilient drain`.
        released: the nodes that older leaders have released after a signal.
        announcements: those of older leaders, in their order.
        backlog: reports that came before every node had reported its workers. They end with the
            incarnation of their node.
        job: the state of the coordinator. None while the leader is still waiting for the nodes.
        queue: the records that must be written. If `in_flight` is True, the first one is being
            written.
        retry_s: when to write the first record again.
        queued_s: since when the queue has not been empty.
        last_signals: the number of the newest order for each class of `Audience.SIGNAL`.
        listen_until_s: how long to wait for the reports of the nodes.
        echo: the number of the empty order that the leader waits to read; 0 if there is none.
        has_echo: it has read this order, so the time limit of the ranks may pass.
        stopped: the agent does not lead any more.
    """

    config: Config
    node: str
    term: int
    analyses: tuple[Analysis, ...] = ()
    nodes: Mapping[str, Known] = {}
    dead: Mapping[str, int] = {}
    leads: bool = False
    published: ch.Published | None = None
    announced: failover.Announced | None = None
    newest_worker: int = -1
    managed: bool = False
    ended: tuple[Outcome, str] | None = None
    scripts_go_on: bool = False
    signum: int | None = None
    answers: tuple[ev.AnswerRelease, ...] = ()
    released: tuple[str, ...] = ()
    announcements: tuple[ev.Effect, ...] = ()
    backlog: Sequence[ch.Reported] = ()
    job: JobState | None = None
    queue: tuple[Record, ...] = ()
    in_flight: bool = False
    retry_s: float | None = None
    queued_s: float | None = None
    listen_until_s: float | None = None
    num_orders: int = 0
    last_signals: Mapping[type, int] = {}
    wake_s: float | None = None
    echo: int = 0
    has_echo: bool = False
    stopped: bool = False


# ---------------------------------------------------------------- events that are not in the log


class ChangeBatch(Struct, frozen=True):
    """Changes that arrived together. Equal reports among them are merged into one event."""

    changes: tuple[ch.Change, ...]


class Written(Struct, frozen=True):
    """The record has been written to the rendezvous."""


class WriteFailed(Struct, frozen=True):
    """It is not known whether the record was written, so the same record is written again."""

    note: str = ""


class WriteRefused(Struct, frozen=True):
    """The rendezvous says that this agent does not lead, or that a newer plan exists."""

    note: str = ""


class Local(Struct, frozen=True):
    """An event from this agent and not from the changes, such as a store that has been opened."""

    event: ev.Event


LeaderEvent = ch.Change | ChangeBatch | Written | WriteFailed | WriteRefused | Local | ev.TimePassed

# ---------------------------------------------------------------- effects


class Write(Struct, frozen=True):
    """Write the record if this agent still leads in its term. Answer with Written, WriteFailed or
    WriteRefused.

    The record may have been written before. Then the answer is Written too.
    """

    record: Record


class Stopped(Struct, frozen=True):
    """This agent does not lead any more. Its later decisions have no effect."""


LeaderEffect = Write | ev.OpenStore | AnalysisNews | ev.NodesSilent | Stopped


class LeaderDecision(NamedTuple):
    """The result of one step of the leader.

    Attributes:
        decisions: the decisions of the coordinator, each with its event, for the journal.
        took_over: only in the step in which this leader took over: the first state of the
            coordinator, and what it was made from.
    """

    state: LeaderState
    effects: tuple[LeaderEffect, ...] = ()
    wake_s: float | None = None
    decisions: tuple[tuple[ev.Event, Decision], ...] = ()
    reason: str = ""
    took_over: tuple[JobState, failover.FailoverInputs] | None = None


def initial(config: Config, node: str, term: int, analyses: Sequence[Analysis] = ()) -> LeaderState:
    """Return the state of a new leader, which must then read all changes from the first one on.

    Args:
        analyses: the first state of each.
    """
    config.check()
    return LeaderState(config, node, term, tuple(analyses))


def step(state: LeaderState, event: LeaderEvent, now_s: float) -> LeaderDecision:
    """Return the new state and the effects of an event.

    Args:
        now_s: the monotonic clock of this agent.
    """
    if state.stopped:
        return LeaderDecision(state, reason="does not lead any more")
    turn = _Turn(state, now_s)
    changes = event.changes if isinstance(event, ChangeBatch) else (event,)
    for change in changes:
        if not turn.state.stopped:
            _HANDLERS[type(change)](turn, change)
    turn.flush()
    _evaluate_if_due(turn)
    if turn.state.has_echo:
        _time_passed(turn, ev.TimePassed())
    _take_over_if_due(turn)
    _write_if_due(turn)
    return turn.decision()


class _Turn:
    """A mutable draft of one step."""

    def __init__(self, state: LeaderState, now_s: float) -> None:
        self.state = state
        self.now_s = now_s
        self.effects: list[LeaderEffect] = []
        self.decisions: list[tuple[ev.Event, Decision]] = []
        # Events that wait to be merged with equal ones, before the coordinator gets them.
        self.pending_events: list[ev.Event] = []
        self.took_over: tuple[JobState, failover.FailoverInputs] | None = None
        # For each node, the number of its newest report among these events.
        self.read: dict[str, int] = {}
        self._nodes: dict[str, Known] | None = None  # the copy that this step may change
        self._backlog: list[ch.Reported] | None = None  # the same

    def set(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)

    def know(self, node: str, **changes: Any) -> None:
        """Change what is known of a node."""
        self.own_nodes()[node] = replace(self.state.nodes[node], **changes)

    def own_nodes(self) -> dict[str, Known]:
        """Return the nodes as a dictionary that may be changed. It is copied once in a step."""
        if self._nodes is None:
            self._nodes = dict(self.state.nodes)
            self.set(nodes=self._nodes)
        return self._nodes

    def keep(self, report: ch.Reported) -> None:
        """Add a report to the backlog, which is copied once in a step."""
        if self._backlog is None or self._backlog is not self.state.backlog:
            self._backlog = list(self.state.backlog)
            self.set(backlog=self._backlog)
        self._backlog.append(report)

    def forget_backlog(self, node: str) -> None:
        """Remove the waiting reports of a node."""
        self.set(backlog=tuple(report for report in self.state.backlog if report.node != node))

    def tell(self, event: ev.Event, report: ch.Reported | None = None) -> None:
        """Give an event to the coordinator. Notes and events of ranks wait for further ones."""
        job, may_wait = self.state.job, isinstance(event, ev.MemberEvent)
        may_wait = may_wait or (job is not None and coordinator.is_note(job, event, self.now_s))
        if not may_wait:
            self.flush()
        self.pending_events.append(event)
        if report is not None and report.number:
            self.read[report.node] = report.number
        if not may_wait:
            self.flush()  # this event may change which worker has which rank

    def flush(self) -> None:
        """Merge the events that wait, and let the coordinator handle them."""
        pending_events, self.pending_events = self.pending_events, []
        read, self.read = self.read, {}
        if self.state.job is None or not pending_events:
            return
        # The facts come first, because a node sends them before the last of its ranks has left.
        come_first: tuple[type[ev.Event], ...]
        come_first = (*coordinator.facts(self.state.config), ev.NodeJoined)
        facts = [event for event in pending_events if isinstance(event, come_first)]
        others = [event for event in pending_events if not isinstance(event, come_first)]
        earlier = deque([*facts, *merged(others, self.state.job.plan, self.state.job.unranked)])
        last = earlier.pop()
        while earlier:
            notes = coordinator.first_notes(self.state.job, earlier, self.now_s)
            self.note([earlier.popleft() for _ in notes])
            if earlier:
                self.decide(earlier.popleft())
        # A plan that follows from the last of these events takes all of them into account, so it
        # answers all of these reports.
        for node, number in read.items():
            if node in self.state.nodes:
                self.know(node, decided=number)
        self.decide(last)

    def note(self, events: Sequence[ev.Event]) -> None:
        """Let the coordinator record these notes at once. `decide` must follow."""
        assert self.state.job is not None
        if events and not self.state.stopped:
            decisions = coordinator.note(self.state.job, events, self.now_s)
            self._adopt(events[0], decisions[0])
            self.decisions += zip(events[1:], decisions[1:], strict=True)

    def decide(self, event: ev.Event) -> None:
        """Let the coordinator handle one event."""
        assert self.state.job is not None
        if self.state.stopped:
            return
        if (late_s := _unconfirmed_s(self.state, event, self.now_s)) is not None:
            if not self.state.echo:
                self.order_nothing()
                self.set(echo=self.state.num_orders)
            if isinstance(event, ev.TimePassed):
                return
            self.decide(ev.OrdersDelayed(late_s + REPEAT_S))  # any event would end the wait
        self._adopt(event, coordinator.step(self.state.job, event, self.now_s))

    def _adopt(self, event: ev.Event, decision: Decision) -> None:
        """Take over the state and the effects of a decision of the coordinator."""
        before = self.state.job
        assert before is not None
        if decision.state.wait != before.wait and not isinstance(event, ev.OrdersDelayed):
            self.set(echo=0, has_echo=False)
        self.decisions.append((event, decision))
        is_news = decision.state.managed and not before.managed
        self.set(job=decision.state, wake_s=decision.wake_s)
        if is_news and self.state.published is None:
            # Write this down before the first plan, or the next leader could not know it.
            self.order_nothing(managed=True)
        self.enqueue(decision.effects)

    def enqueue(self, effects: Iterable[ev.Effect]) -> None:
        """Turn the effects of the coordinator into records."""
        orders: list[ev.Effect] = []
        for effect in effects:
            match effect:
                case ev.OpenStore():
                    self.effects.append(effect)
                case ev.PublishPlan(plan):
                    self.order(orders)
                    orders = []
                    assert self.state.job is not None
                    self.publish(plan)
                case ev.Finish(outcome, cause, reason, goes_on, added):
                    self.order(orders)
                    orders = []
                    assert self.state.job is not None
                    drain = self.state.job.drain
                    signum = self.state.signum if drain is None else drain.signum
                    self.write(ch.Closed(reason, outcome, cause, signum, goes_on, added))
                case _ if effect.audience is Audience.SIGNAL:
                    self.signal(effect)
                case _ if effect.audience is not Audience.LEADER:
                    orders.append(effect)
        self.order(orders)

    def publish(self, plan: Plan) -> None:
        """Write the plan.

        The plan answers only reports that the coordinator has handled. If it also answered reports
        that were only read, these would be lost with this leader.
        """
        assert self.state.job is not None
        known = self.state.nodes
        answered = {node: (k.incarnation, k.decided) for node, k in known.items()}
        concerned = plan.nodes | {worker.node for worker, _ in plan.donors}
        incarnations = {node: known[node].incarnation for node in concerned if node in known}
        # Unreachable nodes are not among the known nodes any more. Their incarnations are needed
        # later, to recognize the report that their processes are gone.
        job = self.state.job
        incarnations |= {n: job.incarnations[n] for n in job.records.unreachable - known.keys()}
        archive = failover.archive(self.state.job)
        self.write(ch.Published(plan, answered, incarnations, archive))

    def order_nothing(self, *, managed: bool = False) -> None:
        """Write an order without effects."""
        self.set(num_orders=self.state.num_orders + 1)
        self.write(ch.Ordered(self.state.term, self.state.num_orders, (), managed=managed))

    def order(self, effects: Sequence[ev.Effect]) -> None:
        """Write effects as orders. Large sets of effects are divided, because the size of a record
        is limited."""
        for first in range(0, len(effects), MAX_EFFECTS_PER_ORDER):
            number = self.state.num_orders + 1
            some = tuple(effects[first : first + MAX_EFFECTS_PER_ORDER])
            known = self.state.nodes
            concerned = sorted({node for effect in some for node, _ in effect.shares()})
            incarnations = {node: known[node].incarnation for node in concerned if node in known}
            self.set(num_orders=number)
            self.write(ch.Ordered(self.state.term, number, some, incarnations))

    def signal(self, effect: ev.Effect) -> None:
        """Write an effect in place of the last one of its class."""
        number, signals = self.state.num_orders + 1, self.state.last_signals
        last = signals.get(type(effect), 0)
        self.set(num_orders=number, last_signals={**signals, type(effect): number})
        self.write(ch.Ordered(self.state.term, number, (effect,), replaces=last))

    def write(self, record: Record) -> None:
        """Add a record to those that must be written."""
        queued_s = self.now_s if not self.state.queue else self.state.queued_s
        self.set(queue=(*self.state.queue, record), queued_s=queued_s)

    def stop(self) -> None:
        """Stop leading."""
        self.effects.append(Stopped())
        self.set(stopped=True, queue=(), in_flight=False, job=None)

    def decision(self) -> LeaderDecision:
        state = self.state
        if state.stopped:
            return LeaderDecision(state, (Stopped(),), None, (), "does not lead any more")
        wake_s = None if state.queue or state.echo else state.wake_s
        due_s = (analysis.due_s for analysis in state.analyses)
        every = (wake_s, state.retry_s, state.listen_until_s, *due_s)
        times = [max(time, self.now_s + 0.001) for time in every if time is not None]
        reason = "; ".join(decision.reason for _, decision in self.decisions) or "noted"
        return LeaderDecision(
            state,
            tuple(self.effects),
            min(times, default=None),
            tuple(self.decisions),
            reason,
            self.took_over,
        )


def _unconfirmed_s(state: LeaderState, event: ev.Event, now_s: float) -> float | None:
    """Return for how long ranks seem to be late, if this needs an echo; otherwise None."""
    job = state.job
    if job is None or job.deadline_s is None or state.has_echo or not job.may_grow:
        return None
    delay_s = event.delay_s if isinstance(event, ev.OrdersDelayed) else 0.0
    is_late = now_s >= job.deadline_s + delay_s
    kills = job.waits_for(WaitKind.LEAVE, WaitKind.LAST_SOURCE)
    return now_s - job.deadline_s if is_late and kills else None


# ---------------------------------------------------------------- the stream


def _node_arrived(turn: _Turn, change: ch.NodeArrived) -> None:
    known = turn.state.nodes.get(change.node)
    if known is not None and known.incarnation == change.incarnation:
        return
    turn.own_nodes()[change.node] = Known(change.incarnation, change.num_slots)
    if known is not None:
        turn.forget_backlog(change.node)


def _node_gone(turn: _Turn, change: ch.NodeGone) -> None:
    known = turn.state.nodes.get(change.node)
    if change.certain:
        turn.set(dead={**turn.state.dead, change.node: change.incarnation})
    if known is None or known.incarnation != change.incarnation:
        return
    del turn.own_nodes()[change.node]
    turn.forget_backlog(change.node)
    if turn.state.job is not None and (known.joined is not None or change.certain):
        turn.tell(_left(change.node, change.incarnation, change.certain))


def _left(node: str, incarnation: int, certain: bool) -> ev.NodeLeft:
    """Return the event for a node that is gone."""
    note = "its agent is gone" if certain else "its lease has ended"
    return ev.NodeLeft(node, note, incarnation, certain)


def _leader_changed(turn: _Turn, change: ch.LeaderChanged) -> None:
    """Begin to lead if this node was elected, or stop if another one leads."""
    if change.term < turn.state.term:
        return
    if change.node == turn.state.node and change.term == turn.state.term:
        turn.set(leads=True)
    else:
        turn.stop()


def _published(turn: _Turn, change: ch.Published) -> None:
    """Note the newest plan."""
    last = turn.state.published
    if last is None or change.plan.generation > last.plan.generation:
        turn.set(published=change)


def _ordered(turn: _Turn, change: ch.Ordered) -> None:
    """Note an echo, or read an order of an older leader, for what only this order says."""
    if change.term == turn.state.term:
        if change.number == turn.state.echo:
            turn.flush()  # the reports before the echo may end the wait
            turn.set(echo=0, has_echo=bool(turn.state.echo))
        return
    turn.set(managed=turn.state.managed or change.managed)
    for effect in change.effects:
        if isinstance(effect, ev.StartWorker):
            turn.set(newest_worker=max(turn.state.newest_worker, effect.worker.number))
        elif isinstance(effect, ev.AnnouncePlan):
            turn.set(announced=failover.Announced(effect.plan, change.incarnations))
        elif isinstance(effect, ev.AnswerRelease):
            turn.set(answers=(*turn.state.answers, effect))
        elif isinstance(effect, ev.Release) and not effect.by_command:
            turn.set(released=(*turn.state.released, effect.node))
        elif effect.audience is Audience.ANNOUNCEMENT:
            turn.set(announcements=(*turn.state.announcements, effect))
        elif isinstance(effect, (ev.Close, ev.Stop)):
            turn.set(ended=(effect.outcome, effect.reason))
            turn.set(scripts_go_on=isinstance(effect, ev.Close))
            if isinstance(effect, ev.Stop) and effect.signum is not None:
                turn.set(signum=effect.signum)


def _reported(turn: _Turn, change: ch.Reported) -> None:
    """Handle a report of a node, or keep it until this leader has taken over."""
    known = turn.state.nodes.get(change.node)
    if known is None or known.incarnation != change.incarnation:
        return
    if change.number:
        # The rendezvous may deliver a report twice, but it must count once.
        if change.number <= known.newest:
            return
        turn.know(change.node, newest=change.number)
    if isinstance(change.event, ev.NodeJoined):
        if change.event.term >= turn.state.term:
            turn.know(change.node, joined=change.event)
            if turn.state.job is not None:
                turn.tell(change.event)
                for report in turn.state.backlog:
                    if report.node == change.node:
                        turn.tell(report.event)
                turn.read[change.node] = change.number
                turn.forget_backlog(change.node)
    elif isinstance(change.event, ev.NodesSilent):
        turn.effects.append(change.event)  # the agent finds out by its own pings
    elif change.event.is_measurement:
        if turn.state.job is not None:
            turn.set(analyses=tuple(_with_measurement(turn.state.analyses, change.event)))
    elif turn.state.job is None or known.joined is None:
        turn.keep(change)
    else:
        turn.tell(change.event, change)


def _with_measurement(analyses: Iterable[Analysis], event: ev.Event) -> Iterator[Analysis]:
    for analysis in analyses:
        yield analysis.with_measurement(event) if isinstance(event, analysis.takes) else analysis


def _evaluate_if_due(turn: _Turn) -> None:
    """Tell the coordinator and the agent what the analyses conclude."""
    for index, analysis in enumerate(turn.state.analyses):
        job, due_s = turn.state.job, analysis.due_s
        if job is None or due_s is None or turn.now_s < due_s:
            continue
        analyses = list(turn.state.analyses)
        analyses[index], results = analysis.evaluate(job, turn.now_s)
        turn.set(analyses=tuple(analyses))
        for result in results:
            if isinstance(result, AnalysisNews):
                turn.effects.append(result)
            else:
                turn.tell(result)


def _job_closed(turn: _Turn, change: ch.Closed) -> None:
    turn.stop()


# ---------------------------------------------------------------- taking over, writing


def _take_over_if_due(turn: _Turn) -> None:
    """Take over when every node has reported its workers, or when the wait for them is over."""
    state = turn.state
    if state.stopped or state.job is not None or not state.leads or not state.nodes:
        return
    if state.listen_until_s is None:
        turn.set(listen_until_s=turn.now_s + LISTEN_S)
        state = turn.state
    assert state.listen_until_s is not None
    joined = [known.joined for _, known in sorted(state.nodes.items())]
    inventories = [inventory for inventory in joined if inventory is not None]
    if len(inventories) < len(joined) and turn.now_s < state.listen_until_s:
        return
    if not inventories:
        # Not even the report of this node has arrived, so the changes are late. Keep waiting.
        turn.set(listen_until_s=turn.now_s + LISTEN_S)
        return
    _take_over(turn, inventories)


def _take_over(turn: _Turn, inventories: list[ev.NodeJoined]) -> None:
    """Make the first state of the coordinator, and let it handle the reports that have waited."""
    state = turn.state
    unheard = {node for node, known in state.nodes.items() if known.joined is None}
    backlog = [report.event for report in state.backlog if report.node not in unheard]
    policies = installed_policies(state.config).all
    inherited = (policy.inherit(state.announcements) for policy in policies)
    inputs = failover.FailoverInputs(
        state.published,
        tuple(inventories),
        tuple(backlog),
        state.newest_worker,
        state.managed,
        state.ended,
        tuple(sorted(state.dead.items())),
        state.scripts_go_on,
        answers=state.answers,
        released=state.released,
        announced_plan=None if state.published else state.announced,
        extras=extras(*filter(None, inherited)),
    )
    resumed = failover.resume(state.config, inputs, turn.now_s)
    turn.took_over = (resumed.state, inputs)
    later = tuple(report for report in state.backlog if report.node in unheard)
    turn.set(job=resumed.state, backlog=later, listen_until_s=None)
    turn.enqueue(resumed.effects)
    for event in resumed.events:
        turn.tell(event)
    turn.tell(ev.TimePassed())
    turn.flush()
    for node, known in sorted(turn.state.nodes.items()):
        if node not in unheard:
            turn.know(node, decided=known.newest)


def _write_if_due(turn: _Turn) -> None:
    """Write the next record, unless one is being written."""
    state = turn.state
    if state.stopped or state.in_flight or not state.queue:
        return
    if state.retry_s is not None and turn.now_s < state.retry_s:
        return
    turn.set(in_flight=True, retry_s=None)
    turn.effects.append(Write(state.queue[0]))


def _written(turn: _Turn, event: Written) -> None:
    """Remove the record that was written."""
    assert turn.state.in_flight
    record, *rest = turn.state.queue
    turn.set(in_flight=False, queue=tuple(rest))
    if isinstance(record, ch.Published):
        turn.set(published=record)
    job, queued_s = turn.state.job, turn.state.queued_s
    if not rest and job is not None and queued_s is not None:
        late_s = turn.now_s - queued_s
        turn.set(queued_s=None)
        if job.deadline_s is not None and late_s > REPEAT_S:
            turn.tell(ev.OrdersDelayed(late_s))


def _write_failed(turn: _Turn, event: WriteFailed) -> None:
    """Write the same record again after a while."""
    turn.set(in_flight=False, retry_s=turn.now_s + REPEAT_S)


def _refused(turn: _Turn, event: WriteRefused) -> None:
    turn.stop()


def _local(turn: _Turn, event: Local) -> None:
    """Give an event of this agent to the coordinator."""
    if turn.state.job is not None:
        turn.tell(event.event)


def _time_passed(turn: _Turn, event: ev.TimePassed) -> None:
    """Let the coordinator check its time limits."""
    wake_s = turn.state.wake_s
    if turn.state.queue:
        return  # The agents have not read the last decisions yet, so no rank is late.
    if turn.state.job is not None and wake_s is not None and turn.now_s >= wake_s:
        turn.tell(ev.TimePassed())


_HANDLERS: dict[type[Any], Callable[[_Turn, Any], None]] = {
    ch.NodeArrived: _node_arrived,
    ch.NodeGone: _node_gone,
    ch.LeaderChanged: _leader_changed,
    ch.Published: _published,
    ch.Ordered: _ordered,
    ch.Reported: _reported,
    ch.Closed: _job_closed,
    Written: _written,
    WriteFailed: _write_failed,
    WriteRefused: _refused,
    Local: _local,
    ev.TimePassed: _time_passed,
}


def merged(
    events: Sequence[ev.Event], plan: Plan | None, unranked: Container[Worker] = ()
) -> list[ev.Event]:
    """Return the events, with equal events of different ranks merged into one `Alike` each. Their
    copies of the state may differ.

    The order of the events of one worker does not change. Events of different workers that arrive
    together have no order. But the last event of a rank may lead to the next plan, which should
    know of all failures and deaths before it. So this event does not overtake them.

    Args:
        unranked: workers that have no rank now, whatever the plan says. Their events are not
            merged.
    """
    if plan is None or len(events) < 2:
        return list(events)
    groups: dict[Any, dict[int, ev.MemberEvent]] = {}
    of_members = [index for index, event in enumerate(events) if isinstance(event, ev.MemberEvent)]
    follows_others = bool(of_members) and of_members[-1] >= len(of_members)
    stays = of_members[-1] if follows_others else None
    for index, event in enumerate(events):
        rank = None
        if isinstance(event, ev.MemberEvent) and event.generation == plan.generation:
            rank = None if event.worker in unranked else plan.rank_of(event.worker)
        if rank is None or index == stays or not isinstance(event, ev.MemberEvent):
            groups[index] = {}
        else:
            groups.setdefault(_common_part(event), {}).setdefault(rank, event)
    result: list[ev.Event] = []
    for key, by_rank in groups.items():
        if isinstance(key, int):
            result.append(events[key])
        else:
            result.append(_alike(by_rank) if len(by_rank) > 1 else by_rank.popitem()[1])
    return result


def _common_part(event: ev.MemberEvent) -> ev.MemberEvent:
    """Return the event without the fields in which the ranks of an `Alike` may differ."""
    if isinstance(event, _WITH_COPIES):
        return replace(event, worker=_ANY_WORKER, state_copies=())
    return replace(event, worker=_ANY_WORKER)


def _alike(by_rank: Mapping[int, ev.MemberEvent]) -> ev.Alike:
    events = sorted(by_rank.items())
    copies = [
        (rank, event.state_copies) for rank, event in events if isinstance(event, _WITH_COPIES)
    ]
    differ = any(of_rank != copies[0][1] for _, of_rank in copies)
    groups = tuple(groups_of(copies)) if differ else None
    return ev.Alike(events[0][1], spans(from_ranks(by_rank)), groups)
