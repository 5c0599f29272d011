"""The state with which a new leader begins: from the last plan, and from what the nodes report.

Nothing important exists only in the memory of a leader. Some facts cannot be observed again, such
as the number of deaths, the errors so far and the usual time of a step. They are published with
each plan, as its *archive*. All other facts are reported again by every node. If a new leader takes
over while the job trains, it sees that all ranks train, and changes nothing. If it takes over
during a recovery, it begins this recovery again. This is harmless, because a second abort of the
same generation has no effect.

An unmodified script has no published plan. A new leader goes on with the announced one, so that the
loss of the leader is the loss of a node like any other.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import asdict, replace

from resilient.core.protocol import events as ev
from resilient.core.protocol import installed
from resilient.core.protocol.model import (
    INSIDE,
    SIGKILL_STATUS,
    Config,
    Outcome,
    Phase,
    Plan,
    Status,
    Worker,
    WorkerReport,
)
from resilient.core.protocol.ranks import from_ranks, full
from resilient_run.core.decisions import installed as of_policies
from resilient_run.core.decisions import news
from resilient_run.core.decisions.cluster.log import Published
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.progress import count_step
from resilient_run.core.decisions.job.ending import close
from resilient_run.core.decisions.job.handlers.nodes import on_node_joined
from resilient_run.core.decisions.job.stop_requests import (
    forget_unsent_releases,
    note_answer,
    take_ranks_away,
)
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.core.decisions.policy import (
    tell,
)
from resilient_run.core.decisions.records import Departure
from resilient_run.core.decisions.roster import Roster, WorkerState, unranked_state_of
from resilient_run.core.decisions.state import Durable, GenerationState, JobState, shows_checkpoint

_LEAVING = (ev.WorkerInterrupted, ev.WorkerFailed, ev.WorkerFinished)
_WAS_GONE = "it was gone before this leader took over"


class Resumed(NamedTuple):
    """The result of `resume`.

    Attributes:
        state: the state of the coordinator.
        effects: the effects that come first.
        events: the events that the coordinator must handle next, in this order: nodes that have
            joined or left, and the reports since the last plan.
    """

    state: JobState
    effects: tuple[ev.Effect, ...]
    events: tuple[ev.Event, ...]


class Announced(Struct, frozen=True):
    """A plan with which the script was started, and the incarnations of its nodes."""

    plan: Plan
    incarnations: Mapping[str, int]


class FailoverInputs(Struct, frozen=True):
    """Everything that a new leader has read.

    Attributes:
        published: the last plan; None if there is none yet.
        inventories: the reports of all nodes that have a lease, made for this leader.
        backlog: what the nodes have reported since that plan, in order.
        newest_worker: the highest number of a worker that was started since that plan.
        managed: an older leader knows that the script has a train function.
        ended: the outcome that an older leader has told the workers, and the reason. It remains
            valid.
        scripts_go_on: that leader has let the scripts run their code after the training.
        dead: nodes whose processes are known to be gone, each with its incarnation.
        answers: those that older leaders have given to `resilient drain` since that plan.
        extras: see `Policy.inherit`.
        released: the nodes that older leaders have released after a signal since that plan.
        announced_plan: the last one with which the script was started, unless one is published.
    """

    published: Published | None
    inventories: tuple[ev.NodeJoined, ...]
    backlog: tuple[installed.Event, ...] = ()
    newest_worker: int = -1
    managed: bool = False
    ended: tuple[Outcome, str] | None = None
    dead: tuple[tuple[str, int], ...] = ()
    scripts_go_on: bool = False
    answers: tuple[ev.AnswerRelease, ...] = ()
    extras: of_policies.Extras = ()
    released: tuple[str, ...] = ()
    announced_plan: Announced | None = None

    @property
    def has_predecessor(self) -> bool:
        """Whether an earlier leader has left a plan or an order. Otherwise this one begins the job.

        What the nodes report shows no leader: they send health warnings before there is one, and
        bring their workers along from the previous training.
        """
        has_ordered = self.ended is not None or self.newest_worker >= 0 or self.managed
        return self.published is not None or self.announced_plan is not None or has_ordered

    @property
    def is_beginning(self) -> bool:
        """Whether `resume` returns the state of a new job."""
        return not self.has_predecessor and not any(joined.workers for joined in self.inventories)

    @property
    def script_plan(self) -> Announced | None:
        """The plan with which an unmodified script runs; None if there is no such script."""
        is_managed = self.managed or any(joined.managed for joined in self.inventories)
        return None if is_managed or self.ended is not None else self.announced_plan

    @property
    def usual_step_s(self) -> float | None:
        """The time of a step. A node reports it only when it changes, and maybe after the plan."""
        if self.published is None:
            return None
        plan, archive = self.published.plan, self.published.archive
        training = (joined for joined in self.inventories if joined.node in plan.nodes)
        measured_s = max((joined.usual_step_s for joined in training), default=0.0)
        return measured_s or (archive.usual_step_s if archive else None)


def archive(state: JobState) -> Durable:
    """Return the part of the state that is published with a plan."""
    return Durable(**{name: getattr(state, name) for name in Durable.__struct_fields__})


def resume(config: Config, inputs: FailoverInputs, now_s: float) -> Resumed:
    """Return the state with which a new leader begins."""
    inventories, backlog = inputs.inventories, inputs.backlog
    ended, dead = inputs.ended, inputs.dead
    state = _inherited(config, inputs.published, now_s, inputs.managed)
    plan = state.plan
    here = {joined.node: joined for joined in inventories}
    # A node that the last leader believed to be cut off may have kept its lease. It is not among
    # these nodes, so it joins again like a new one.
    same = {n for n in state.nodes if n in here and state.incarnations[n] == here[n].incarnation}
    reports = {report.worker: report for node in same for report in here[node].workers}
    draft = DecisionDraft(state, now_s)
    tell(draft, inputs)
    draft.set(next_number=_next_number(state, inputs))
    forget_unsent_releases(draft, same)
    for answer in inputs.answers:
        note_answer(draft, answer)
    lost: list[ev.Event] = []
    if plan is not None:
        _see_departures(draft, plan, (plan.nodes & {*inputs.released}) - same)
        backlog = _with_inherited_copies(backlog)
        _see_workers(draft, plan, reports, backlog, has_ended=ended is not None)
        lost += _unreported_ends(plan, same, reports, backlog)
        if not same & plan.nodes:
            # No remaining rank knows whether the last generation has committed a step. If it has,
            # the earlier faults must not count any more.
            draft.set(deaths={}, errors_seen=frozenset())
            tell(draft, news.FirstStep(is_assumed=True))
            draft.set_generation(stepped=True, commit_status_unknown=True)
    draft.mark(state.records.unreachable, is_unreachable=False)
    if unreachable := _unreachable(state, here, dead):
        draft.mark(unreachable, is_unreachable=True)
        # They may have the newest state, so wait for them anew.
        draft.set(cut_off_s=now_s)
    for joined in inventories:
        draft.know_progress(joined)
    draft.set(usual_step_s=inputs.usual_step_s)
    backlog = _see_memories(draft, {node: here[node] for node in sorted(same)}, backlog)
    if ended is not None:
        close(draft, *ended, has_returned=inputs.scripts_go_on)
    elif plan is not None:
        draft.do(ev.OpenStore(plan.generation + 1))
    elif inputs.script_plan is not None:
        return _resume_script(draft, inputs.script_plan, inputs)
    # The loss of a node can lead to the next plan at once, which must already keep the size.
    fixed = [event for event in backlog if isinstance(event, ev.SizeFixed)]
    rest = [event for event in backlog if not isinstance(event, ev.SizeFixed)]
    events = (*fixed, *_changes_of_nodes(state, here, same, dead), *rest, *lost)
    return Resumed(draft.state, tuple(draft.effects), events)


def _resume_script(draft: DecisionDraft, announced: Announced, inputs: FailoverInputs) -> Resumed:
    """Go on with the attempt of an unmodified script, whose processes cannot change their ranks."""
    plan, incarnations = announced.plan, announced.incarnations
    here = {joined.node: joined for joined in inputs.inventories}
    same = {n for n in plan.nodes if n in here and incarnations.get(n) == here[n].incarnation}
    # Only the last leader knew which of the earlier restarts count for --max-restarts.
    draft.set(num_restarts=plan.generation, num_free_restarts=plan.generation)
    # A script that is still starting may have a train function, which needs no --max-restarts.
    if plan.nodes - same and not any(joined.usual_step_s for joined in inputs.inventories):
        draft.set(num_free_restarts=plan.generation + 1)
    for node in sorted(same):
        on_node_joined(draft, here[node])
    for node in plan.nodes - same:
        draft.own("nodes")[node] = len(plan.ranks_on(node))
        draft.own("incarnations")[node] = incarnations.get(node, 0)
    unranked = {w: known for w, known in draft.state.unranked.items() if plan.rank_of(w) is None}
    draft.set(plan=plan, roster=Roster(starting=full(plan.world_size)), unranked=unranked)
    draft.set(generation=GenerationState(draft.now_s))
    reports = {report.worker: report for node in same for report in here[node].workers}
    changes = _changes_of_nodes(draft.state, here, same, inputs.dead)
    lost = _unreported_ends(plan, same, reports, inputs.backlog)
    return Resumed(draft.state, tuple(draft.effects), (*changes, *inputs.backlog, *lost))


def _next_number(state: JobState, inputs: FailoverInputs) -> int:
    """Return a number that no worker of the job has had."""
    numbers = [report.worker.number for joined in inputs.inventories for report in joined.workers]
    return max([*numbers, state.next_number - 1, inputs.newest_worker]) + 1


def _inherited(
    config: Config, published: Published | None, now_s: float, managed: bool
) -> JobState:
    """Return the state as far as the last plan and its archive say it."""
    if published is None:
        return JobState(config, managed=managed)
    durable, plan = published.archive or Durable(managed=managed), published.plan
    config = durable.sizes.limit(config)
    config = config.fixed_to(plan) if durable.keeps_size else config
    generation = GenerationState(now_s, durable.committed_step)
    return JobState(
        config, plan=plan, parallel=plan.parallel, generation=generation, **asdict(durable)
    )


def _see_departures(draft: DecisionDraft, plan: Plan, nodes: set[str]) -> None:
    """Note that these nodes with ranks have left in order, so that their loss is no fault."""
    if nodes:
        take_ranks_away(draft, nodes)
        draft.set(records=draft.state.records.at_least(nodes, Departure.RELEASED))
        draft.set_generation(pause_reason=f"{describe_nodes(nodes)} left the job")


def _with_inherited_copies(backlog: Sequence[ev.Event]) -> tuple[ev.Event, ...]:
    """Return the backlog in which each receiver of a hand-over leaves with the copies it has now.
    The report of the last rank can lead to the next plan."""
    kept = {(e.worker, e.generation): e for e in backlog if isinstance(e, ev.StateKept)}
    return tuple(
        replace(event, state_copies=kept[event.worker, event.generation].state_copies)
        if isinstance(event, _LEAVING) and (event.worker, event.generation) in kept
        else event
        for event in backlog
    )


def _see_workers(
    draft: DecisionDraft,
    plan: Plan,
    reports: Mapping[Worker, WorkerReport],
    backlog: Sequence[ev.Event],
    *,
    has_ended: bool,
) -> None:
    """Note what the reported workers are doing, and which phase follows from this."""
    left = (event for event in backlog if isinstance(event, _LEAVING))
    leaving = {event.worker for event in left if event.generation == plan.generation}
    roster = _waiting(plan, reports) if has_ended else _roster(plan, reports, leaving)
    unranked = {
        worker: replace(known, state_copies=draft.usable(known.state_copies, known.generation))
        for worker, known in _unranked(plan, reports).items()
    }
    draft.set(roster=roster, unranked=unranked)
    if any(_has_stepped(plan, report) for report in reports.values()):
        count_step(draft, plan.resume_point.step + 1)
    draft.enter(Phase.RESTORING if roster.entered | roster.joined else Phase.RUNNING)


def _see_memories(
    draft: DecisionDraft, inventories: Mapping[str, ev.NodeJoined], backlog: Sequence[ev.Event]
) -> tuple[ev.Event, ...]:
    """Note the memory checkpoints that these nodes have now, and return the rest of the backlog.

    Any report in the backlog can lead to the next plan or end the job. So the coordinator must know
    the newest checkpoints before it handles the first report.
    """
    in_memory = {node: joined.in_memory for node, joined in inventories.items()}
    rest = []
    for event in backlog:
        if isinstance(event, ev.CheckpointsInMemory) and event.node in in_memory:
            in_memory[event.node] = event.state_copies
        else:
            rest.append(event)
    draft.set(in_memory={**draft.state.in_memory, **in_memory})
    has_had_one = any(map(shows_checkpoint, draft.state.in_memory.values()))
    draft.set(is_young=draft.state.is_young and not has_had_one)
    return tuple(rest)


def _unreported_ends(
    plan: Plan, nodes: set[str], reports: Mapping[Worker, WorkerReport], backlog: Sequence[ev.Event]
) -> list[ev.WorkerExited]:
    """Return the ends of the members on these nodes that are gone without a report."""
    known = {event.worker for event in backlog if isinstance(event, ev.WorkerExited)}
    known.update(reports)
    return [
        ev.WorkerExited(member.worker, SIGKILL_STATUS, note=_WAS_GONE)
        for member in plan.members
        if member.slot.node in nodes and member.worker not in known
    ]


def _unreachable(
    state: JobState, here: Mapping[str, ev.NodeJoined], dead: Sequence[tuple[str, int]]
) -> frozenset[str]:
    """Return the absent nodes without a rank, unless their processes are known to be gone. Nobody
    waits for an excluded node, because it could get no rank."""
    standing_by = state.nodes.keys() - (state.plan.nodes if state.plan is not None else set())
    standing_by -= state.records.exclusions.keys()
    return frozenset(
        node
        for node in state.records.unreachable | standing_by
        if node not in here and (node, state.incarnations.get(node)) not in dead
    )


def _changes_of_nodes(
    state: JobState,
    here: Mapping[str, ev.NodeJoined],
    same: set[str],
    dead: Sequence[tuple[str, int]],
) -> list[ev.Event]:
    """Return the events of the nodes that have come or gone since the last plan.

    The coordinator handles one node after the other. First come new nodes. If a node has restarted,
    the coordinator must first handle the loss of its old ranks, and the nodes with the newest state
    should be there before the others. Nodes that have left come last. In the other order, too few
    nodes might seem to be left, and the job would end.
    """
    came = sorted(
        (joined for node, joined in here.items() if node not in same),
        key=lambda joined: (joined.node in state.nodes, -_newest_held(joined), joined.node),
    )
    gone = [(node, state.incarnations.get(node, 0)) for node in sorted(state.nodes.keys() - here)]
    left = (ev.NodeLeft(node, _WAS_GONE, number, (node, number) in dead) for node, number in gone)
    return [*came, *left]


def _newest_held(joined: ev.NodeJoined) -> int:
    """Return the newest step that a node has, or will have when its workers leave their
    generation."""
    held = [h.step for report in joined.workers for h in report.state_copies]
    held += [report.step for report in joined.workers if report.status in INSIDE]
    held += [state_copy.step for state_copy in joined.in_memory]
    return max(held, default=-1)


def _roster(
    plan: Plan,
    reports: Mapping[Worker, WorkerReport],
    leaving: Iterable[Worker],
) -> Roster:
    """Return what the members do.

    A rank that has left its generation is still inside here, and so is a rank whose process has
    ended. The backlog contains how they left, and the coordinator handles these reports as if they
    came now.
    """
    gone = set(leaving)
    ranks: dict[Status, list[int]] = {Status.ENTERED: [], Status.JOINED: [], Status.RESTORED: []}
    for member in plan.members:
        report = reports.get(member.worker)
        if report is None or member.worker in gone:
            status = Status.RESTORED
        elif report.status in ranks and report.generation == plan.generation:
            status = report.status
        else:  # This worker has not entered the generation yet, because its node had no lease.
            status = Status.ENTERED
        ranks[status].append(member.rank)
    return Roster(
        entered=from_ranks(ranks[Status.ENTERED]),
        joined=from_ranks(ranks[Status.JOINED]),
        restored=from_ranks(ranks[Status.RESTORED]),
    )


def _waiting(plan: Plan, reports: Mapping[Worker, WorkerReport]) -> Roster:
    """Return what the members do at the end of the job. Those that have left their generation may
    end in peace."""
    status = {m.rank: reports[m.worker].status for m in plan.members if m.worker in reports}
    outside = (Status.READY, Status.FINISHED)
    return Roster(
        ready=from_ranks([rank for rank, known in status.items() if known in outside]),
        restored=from_ranks([rank for rank, known in status.items() if known not in outside]),
    )


def _has_stepped(plan: Plan, report: WorkerReport) -> bool:
    """Return whether the worker has committed a step of the generation of this plan."""
    return report.generation == plan.generation and report.step > plan.resume_point.step


def _unranked(plan: Plan, reports: Mapping[Worker, WorkerReport]) -> dict[Worker, WorkerState]:
    """Return the workers without a rank. If another worker has its slot, the worker becomes a
    spare."""
    members = {member.worker for member in plan.members}
    taken = {member.slot for member in plan.members}
    return {
        worker: unranked_state_of(report, taken)
        for worker, report in sorted(reports.items())
        if worker not in members
    }
