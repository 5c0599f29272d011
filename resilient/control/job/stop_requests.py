"""Requests to stop the job or one of its nodes, by a signal or by a notice.

A node leaves alone if the other nodes are enough to continue. Otherwise the whole job stops after
the current step and writes its state to disk. A second request kills everything at once.
"""

from __future__ import annotations

from resilient.control import events as ev
from resilient.control.job.draft import DecisionDraft
from resilient.control.job.ending import end
from resilient.control.job.script import stop_script
from resilient.control.job.workers import SIGTERM, abort, terminate_all, wait_for_killed
from resilient.control.model import Outcome, Phase
from resilient.control.state import Drain, Ending, JobState


def handle_request(draft: DecisionDraft, event: ev.DrainRequested) -> None:
    """Decide whether one node leaves, or the whole job stops."""
    state, node = draft.state, event.node
    asked = state.drain_requested_nodes | {node}
    if event.force:
        _kill_everything(draft, event.signum)
    elif node in state.drain_requested_nodes or state.drain is not None:
        pass  # the node repeats its request, or the whole job is stopping already
    elif _can_do_without(state, node):
        draft.set(drain_requested_nodes=asked)
        draft.why(f"node {node} was asked to leave by signal {event.signum}")
    elif _is_done_without(state, node):
        draft.set(drain_requested_nodes=asked, released_nodes=state.released_nodes | {node})
        draft.do(ev.Release(node, "asked to leave"))
        draft.why(f"node {node} was asked to leave; every rank has finished")
    else:
        _stop_job(draft, event.signum)


def _stop_job(draft: DecisionDraft, signum: int) -> None:
    """Begin to stop the whole job. In a recovery, this takes effect when all ranks have left."""
    draft.set(drain=Drain(signum, draft.now_s + draft.state.config.grace_s))
    draft.limit_wait()
    state, reason = draft.state, f"asked to stop by signal {signum}"
    if state.phase is Phase.FORMING and state.managed:
        end(draft, Outcome.DRAINED, reason)
    elif state.phase is Phase.FORMING:
        stop_script(draft, reason, signum)
    elif state.phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, reason)
    elif state.phase is Phase.COLLECTING and state.outcome is Outcome.DONE:
        # The job has finished, and the last step is being written to disk. From now on, this may
        # only take as long as the grace period.
        end(draft, Outcome.DRAINED, reason)
    elif state.phase is Phase.CLOSED and state.deadline_s is None:
        draft.set_ending(outcome=Outcome.SIGNALLED)  # the training has finished, but not the script
        terminate_all(draft, signum)


def _kill_everything(draft: DecisionDraft, signum: int) -> None:
    state = draft.state
    draft.set(
        drain=state.drain or Drain(signum, draft.now_s + state.config.grace_s),
        ending=state.ending or Ending(Outcome.DRAINED if state.managed else Outcome.SIGNALLED),
    )
    draft.kill(draft.living(), "asked to stop twice")
    draft.enter(Phase.CLOSED)
    wait_for_killed(draft)
    draft.why("asked to stop twice: killing everything")


def _can_do_without(state: JobState, node: str) -> bool:
    """Return whether the job can continue if this node leaves, with all nodes that were asked
    before."""
    others = state.nodes.keys() - state.drain_requested_nodes - {node}
    has_begun = state.managed and state.phase is not Phase.CLOSED
    if node in state.nodes and state.plan is not None and node not in state.plan.nodes:
        # A standby node has no rank, so the job does not need it. This holds even if the nodes that
        # train cannot be reached at the moment.
        return has_begun and state.may_grow
    enough = len(others) >= max(1, state.config.min_nodes)
    # At least one node that stays must have had ranks. Standby nodes have no copy of the state.
    stays = state.plan is None or bool(state.plan.nodes & others)
    return node in state.nodes and has_begun and enough and stays


def _is_done_without(state: JobState, node: str) -> bool:
    """Return whether the training is over and scripts still run on other nodes. These must not be
    stopped."""
    is_done = state.phase is Phase.CLOSED and state.outcome is Outcome.DONE
    return (
        is_done
        and node in state.nodes
        and bool(state.nodes.keys() - state.drain_requested_nodes - {node})
    )


def _holds(state: JobState, node: str) -> bool:
    """Return whether a worker without a rank on this node has a copy of the state."""
    return any(known.state_copies for w, known in state.unranked.items() if w.node == node)


def release_asked(draft: DecisionDraft) -> None:
    """Let nodes leave that were asked to leave, once other nodes have everything that they have."""
    state = draft.state
    due = sorted(state.drain_requested_nodes - state.released_nodes)
    if not due or state.plan is None or state.phase is Phase.CLOSED:
        return
    # A node without a rank may leave at once, unless it has a copy of the state that may be needed.
    standby = [node for node in due if node not in state.plan.nodes]
    if standby and not any(_holds(state, node) for node in standby):
        for node in standby:
            draft.do(ev.Release(node, "asked to leave"))
        draft.set(released_nodes=state.released_nodes | set(standby))
        state, due = draft.state, sorted(set(due) - set(standby))
    # In RUNNING, all ranks have restored the state, so the ranks that stay have a copy of it.
    if not due or state.phase is not Phase.RUNNING or state.plan is None:
        return
    staying = state.plan.nodes - state.drain_requested_nodes
    if not staying:
        # The nodes that should continue were lost in the meantime, so the whole job stops.
        handle_request(draft, ev.DrainRequested(SIGTERM))
        return
    for node in due:
        draft.do(ev.Release(node, "asked to leave"))
    draft.set(released_nodes=state.released_nodes | state.drain_requested_nodes)
