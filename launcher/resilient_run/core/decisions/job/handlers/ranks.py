"""Turns the reports of one rank or of many ranks into a set, and notes which ones have left."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    INSIDE,
    Group,
    Status,
    Worker,
)
from resilient.core.protocol.ranks import (
    Ranks,
    bit,
    from_ranks,
    from_spans,
    full,
    spans,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.progress import count_step
from resilient_run.core.decisions.policy import (
    Handler,
)

LOST_DEVICE = "it can no longer use its device"
ENDS_WITHIN_S = 1.0  # the time that such a process has to write its last messages


def rank_bit(draft: DecisionDraft, worker: Worker) -> Ranks:
    """Return the rank of the worker in the last plan as a set, even if its node was lost."""
    rank = draft.state.plan.rank_of(worker) if draft.state.plan else None
    return 0 if rank is None else bit(rank)


def ranks_on(draft: DecisionDraft, node: str) -> Ranks:
    return from_ranks(draft.state.plan.ranks_on(node)) if draft.state.plan else 0


class Reporters(NamedTuple):
    """The ranks that have reported an event. groups: see `events.Alike`."""

    ranks: Ranks
    groups: Sequence[Group] | None = None


RanksHandler = Callable[[DecisionDraft, Any, Reporters], None]
Leaving = ev.WorkerInterrupted | ev.WorkerFailed | ev.WorkerFinished


def of_ranks(handler: RanksHandler) -> Handler:
    """Make a handler for the event of one rank, or of many ranks, of the current generation.

    The same code handles both, so that one event for many ranks has the same effect as many events.
    Events of an older generation are ignored.
    """

    def handle(draft: DecisionDraft, event: ev.MemberEvent | ev.Alike) -> None:
        reported = event.event if isinstance(event, ev.Alike) else event
        if not isinstance(event, ev.Alike) and reported.worker in draft.state.unranked:
            # The node of this worker was lost, so the worker has no rank, whatever the plan says.
            unranked_left(draft, reported)
            return
        plan = draft.state.plan
        if plan is None or not draft.state.is_current(reported.generation):
            return
        if isinstance(event, ev.Alike):
            ranks = from_spans(event.ranks) & full(plan.world_size)
            handler(draft, reported, Reporters(ranks, event.groups))
        elif (rank := plan.rank_of(reported.worker)) is not None:
            handler(draft, reported, Reporters(bit(rank)))

    return handle


def unranked_left(draft: DecisionDraft, reported: ev.MemberEvent | ev.WorkerFailed) -> None:
    """Note that a worker without a rank has left the generation that it was in.

    Its node had been lost, so another worker has its rank. But its copy of the state may be needed.
    """
    known = draft.state.unranked[reported.worker]
    if not isinstance(reported, Leaving):
        return
    if known.status not in INSIDE or reported.generation != known.generation:
        return
    draft.know(reported.step, reported.durable_step)
    state_copies = draft.usable(reported.state_copies, reported.generation)
    draft.change(reported.worker, status=Status.READY, state_copies=state_copies)
    if isinstance(reported, ev.WorkerFailed) and reported.error.ends_process:
        draft.kill([reported.worker], LOST_DEVICE, ENDS_WITHIN_S)
    if draft.state.is_current(reported.generation):
        draft.cannot_train(rank_bit(draft, reported.worker))
        draft.set_generation(is_step_known=True)
        if draft.state.is_provisional and is_beyond_resume_point(draft, reported.step):
            count_step(draft, reported.step)  # it may have passed while it was cut off


def is_beyond_resume_point(draft: DecisionDraft, step: int) -> bool:
    """Return whether the generation has committed this step. The event of its first step may be
    lost, but the number of steps that a rank reports later shows it too."""
    return draft.state.plan is not None and step > draft.state.plan.resume_point.step


def note_leaving(draft: DecisionDraft, event: Leaving, who: Reporters, status: Status) -> Ranks:
    """Note that these ranks have left the current generation. Return those that were still in
    it."""
    roster = draft.state.roster
    ranks = who.ranks & roster.inside
    if ranks:
        draft.know(event.step, event.durable_step)
        draft.set_generation(is_step_known=True)
        if ranks & roster.restored and is_beyond_resume_point(draft, event.step):
            count_step(draft, event.step)
        groups = who.groups
        if groups is None:
            groups = [(span, event.state_copies) for span in spans(ranks)]
        usable = [(span, draft.usable(copies, event.generation)) for span, copies in groups]
        draft.put(ranks, status, usable)
    return ranks
