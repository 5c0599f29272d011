"""The state with which a new leader begins: from the last plan, and from what the nodes report.

Nothing important exists only in the memory of a leader. Some facts cannot be observed again, such
as the number of deaths, the errors so far and the usual time of a step. They are published with
each plan, as its *archive*. All other facts are reported again by every node. If a new leader takes
over while the job trains, it sees that all ranks train, and changes nothing. If it takes over
during a recovery, it begins this recovery again. This is harmless, because a second abort of the
same generation has no effect.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from resilient.control import events as ev
from resilient.control.cluster.log import Published
from resilient.control.job.draft import DecisionDraft
from resilient.control.job.transitions import close
from resilient.control.model import (
    INSIDE,
    SIGKILL_STATUS,
    Config,
    JobState,
    Outcome,
    Phase,
    Plan,
    Roster,
    Status,
    Worker,
    WorkerReport,
    WorkerState,
    unranked_state_of,
)
from resilient.control.ranks import from_ranks

_LEAVING = (ev.WorkerInterrupted, ev.WorkerFailed, ev.WorkerFinished)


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


class FailoverInputs(Struct, frozen=True):
    """Everything that a new leader has read. The attributes are the arguments of `resume`."""

    published: Published | None
    inventories: tuple[ev.NodeJoined, ...]
    backlog: tuple[ev.Event, ...] = ()
    newest_worker: int = -1
    managed: bool = False
    ended: tuple[Outcome, str] | None = None
    dead: tuple[tuple[str, int], ...] = ()

    def resume(self, config: Config, now_s: float) -> Resumed:
        """Call the function `resume` with these values."""
        return resume(
            config,
            self.published,
            self.inventories,
            self.backlog,
            now_s,
            newest_worker=self.newest_worker,
            managed=self.managed,
            ended=self.ended,
            dead=self.dead,
        )

    @property
    def is_beginning(self) -> bool:
        """Whether nothing has happened in the job yet, so that the state is that of a new job."""
        nothing = self.published is None and self.ended is None and not self.backlog
        rest = self.newest_worker < 0 and not self.managed
        return nothing and rest and not any(joined.workers for joined in self.inventories)


def archive(state: JobState) -> JobState:
    """Return the state that is published with a plan. It has neither what the nodes report again,
    nor times, because each node has its own clock."""
    return replace(
        state,
        plan=None,
        parallel=None,
        roster=Roster(),
        unranked={},
        stores={},
        faults=(),
        stacks=(),
        root_cause=None,
        deadline_s=None,
        drain_by_s=None,
        killed_by_s=None,
        began_s=0.0,
        checkpoint_scan_needed=False,
        commit_status_unknown=False,
        checkpoint_scan_done=False,
        checkpoint_scan_worker=None,
        ranks_possibly_training=0,
        min_nodes_deadline_s=None,
        orphans_until_s=None,
        unreachable_deadline_s=None,
        newer_copy_deadline_s=None,
    )


def resume(
    config: Config,
    published: Published | None,
    inventories: Sequence[ev.NodeJoined],
    backlog: Sequence[ev.Event],
    now_s: float,
    *,
    newest_worker: int = -1,
    managed: bool = False,
    ended: tuple[Outcome, str] | None = None,
    dead: Sequence[tuple[str, int]] = (),
) -> Resumed:
    """Return the state with which a new leader begins.

    Args:
        published: the last plan; None if there is none yet.
        inventories: the reports of all nodes that have a lease, made for this leader.
        backlog: what the nodes have reported since that plan, in order.
        newest_worker: the highest number of a worker that was started since that plan.
        managed: an older leader knows that the script has a train function.
        ended: the outcome that an older leader has told the workers, and the reason. It remains
            valid.
        dead: nodes whose processes are known to be gone, each with its incarnation.
    """
    state = JobState(config, managed=managed)
    plan = None
    if published is not None:
        plan = published.plan
        state = replace(published.archive or state, config=config, plan=plan, began_s=now_s)
        state = replace(state, parallel=plan.parallel)
    here = {joined.node: joined for joined in inventories}
    # A node that the last leader believed to be cut off may have kept its lease. It is not among
    # these nodes, so it joins again like a new one.
    same = {n for n in state.nodes if n in here and state.incarnations[n] == here[n].incarnation}
    reports = {report.worker: report for node in same for report in here[node].workers}
    numbers = [report.worker.number for joined in inventories for report in joined.workers]
    numbers += [state.next_number - 1, newest_worker]
    state = replace(state, next_number=max(numbers) + 1)
    if plan is not None:
        left = (event for event in backlog if isinstance(event, _LEAVING))
        leaving = {event.worker for event in left if event.generation == plan.generation}
        roster = _roster(plan, reports, leaving) if ended is None else _waiting(plan, reports)
        forming = bool(roster.entered | roster.joined)
        state = replace(
            state,
            phase=Phase.RESTORING if forming else Phase.RUNNING,
            roster=roster,
            stepped=any(_has_stepped(plan, report) for report in reports.values()),
        )
        unranked = _unranked(plan, reports)
        draft = DecisionDraft(state, now_s)
        for worker, known in unranked.items():
            unranked[worker] = replace(
                known, state_copies=draft.usable(known.state_copies, known.generation)
            )
        state = replace(state, unranked=unranked)
        if not any(member.slot.node in same for member in plan.members):
            # No remaining rank knows whether the last generation has committed a step.
            state = replace(state, stepped=True, commit_status_unknown=True)
    standing_by = state.nodes.keys() - (plan.nodes if plan is not None else set())
    unreachable = {
        node
        for node in state.unreachable_nodes | standing_by
        if node not in here and (node, state.incarnations.get(node)) not in dead
    }
    if unreachable:  # These nodes may have the newest state, so wait for them for a limited time.
        state = replace(
            state,
            unreachable_nodes=frozenset(unreachable),
            unreachable_deadline_s=now_s + config.orphan_timeout_s + config.min_nodes_timeout_s,
            newer_copy_deadline_s=now_s + config.rendezvous_timeout_s,
        )
    else:
        state = replace(state, unreachable_nodes=frozenset())
    # The coordinator handles one node after the other. First come new nodes. If a node has
    # restarted, the coordinator must first handle the loss of its old ranks, and the nodes with the
    # newest state should be there before the others.
    came = sorted(
        (joined for node, joined in here.items() if node not in same),
        key=lambda joined: (joined.node in state.nodes, -_newest_held(joined), joined.node),
    )
    gone = [
        ev.NodeLeft(
            node,
            "it was gone before this leader took over",
            state.incarnations.get(node, 0),
            certain=(node, state.incarnations.get(node, 0)) in dead,
        )
        for node in sorted(state.nodes)
        if node not in here
    ]
    reported = {event.worker for event in backlog if isinstance(event, ev.WorkerExited)}
    lost = [
        ev.WorkerExited(
            member.worker, SIGKILL_STATUS, note="it was gone before this leader took over"
        )
        for member in (plan.members if plan is not None else ())
        if member.slot.node in same and member.worker not in reports | dict.fromkeys(reported)
    ]
    draft = DecisionDraft(state, now_s)
    for joined in inventories:
        draft.know_progress(joined)
    if ended is not None:
        close(draft, *ended)
    elif plan is not None:
        draft.do(ev.OpenStore(plan.generation + 1))
    # Nodes that have joined come before nodes that have left. In the other order, too few nodes
    # might seem to be left, and the job would end.
    return Resumed(draft.state, tuple(draft.effects), (*came, *gone, *backlog, *lost))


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
