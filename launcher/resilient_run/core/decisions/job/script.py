"""The life of an unmodified script, which has no train function.

Such a script runs in the phase FORMING, because a script with a train function looks the same
until it gets there. After a fault, all its processes end and start again, as with torchrun.

`--max-restarts` should end a script that keeps failing, and not one that meets many faults in a
long training. The job cannot see from where a script resumes. So an attempt counts as *progress* if
it has trained for a while, and has not ended after about as many steps as the one before, as each
attempt does that returns to the same checkpoint and meets the same error.

If two faults in a row begin on one node, a standby node takes its place. The job has no common step
at which it could compare the nodes, so it excludes none. The avoided node stands by instead.
"""

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Fault, FaultKind, Outcome, Phase, Wait, WaitKind
from resilient.core.protocol.ranks import count, from_ranks
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import hangs
from resilient_run.core.decisions.job.ending import close
from resilient_run.core.decisions.job.orders import SIGTERM, kill_if_late, terminate_all
from resilient_run.core.decisions.members.scale_up import script_scale_up_due_s
from resilient_run.core.decisions.members.standby import usable_nodes
from resilient_run.core.decisions.policy import policies
from resilient_run.core.decisions.roster import Roster
from resilient_run.core.decisions.state import JobState, RecoveryState

PROGRESS_S = 600.0
"""The time that an attempt must have spent in its steps to count as progress."""
SAME_STEPS = 0.05
"""Two attempts have ended at the same place if their steps differ by at most this fraction."""


def stop_script(draft: DecisionDraft, reason: str, signum: int = SIGTERM) -> None:
    """End all processes of the script. They are killed when the grace period is over."""
    draft.enter(Phase.STOPPING)
    terminate_all(draft, signum)
    draft.why(reason)


def retry_start(draft: DecisionDraft, event: ev.WorkerExited) -> None:
    """Give a script that has failed before its training a further attempt, if one may help.

    The death of a zygote says nothing about the script. And a bad mount often ends a script before
    any rank has reached the train function, so a standby node takes over. One fault is no evidence,
    so the node only becomes a standby node. It is excluded if its workers keep dying.
    """
    state = draft.state
    assert state.plan is not None
    # A script without an optimizer may have done its work, which must not happen twice.
    is_early = draft.now_s - state.generation.began_s < state.config.start_s
    is_early = is_early and count(state.roster.alive) == state.plan.world_size - 1
    if is_early and event.with_zygote and state.num_restarts < state.config.max_deaths_per_slot:
        draft.set(num_free_restarts=state.num_free_restarts + 1)
    elif is_early and not state.avoided_nodes:
        _avoid(draft, event.worker.node)


def _avoid(draft: DecisionDraft, node: str) -> None:
    """Give the next attempt to other nodes, if enough of them have not been avoided yet."""
    state = draft.state
    others = set(usable_nodes(state)).difference(state.avoided_nodes, [node])
    if node not in state.avoided_nodes and len(others) >= state.config.max_nodes:
        draft.set(avoided_nodes=(*state.avoided_nodes, node))
        draft.why(f"trying a standby node in place of node {node}")


def _origin(state: JobState) -> str:
    """Return the node on which the fault of this attempt has begun, or "" if none is to blame."""
    cause = state.root_cause
    if cause is None or state.plan is None or not state.recovery.faults:
        return ""
    if cause.kind is FaultKind.DIED:
        return cause.worker.node
    began = from_ranks(hangs.began(state.recovery.stacks))
    nodes = [node for node, _ in state.plan.by_node(began)]
    return nodes[0] if len(nodes) == 1 else ""


def note_optimizer_steps(draft: DecisionDraft, event: ev.WorkerExited) -> None:
    if (event.optimizer_steps or 0) > draft.state.generation.optimizer_steps:
        draft.set_generation(optimizer_steps=event.optimizer_steps)


def _has_progressed(state: JobState) -> bool:
    num_steps = state.generation.optimizer_steps
    is_repetition = abs(num_steps - state.last_optimizer_steps) <= SAME_STEPS * num_steps
    return num_steps * (state.usual_step_s or 0.0) >= PROGRESS_S and not is_repetition


def advance_script(draft: DecisionDraft) -> None:
    """End the job when the script has ended. Restart it when nodes have come that it can use."""
    due_s = script_scale_up_due_s(draft.state)
    if not draft.state.roster.alive:
        close(draft, Outcome.DONE, "every process of the script has ended with exit code 0")
    elif due_s is None:
        draft.set(wait=None)
    elif draft.now_s < due_s:
        draft.set(wait=Wait(WaitKind.SCALE_UP, "the time to restart on more nodes", due_s))
    else:
        draft.set(num_scale_ups=draft.state.num_scale_ups + 1)
        stop_script(draft, "the script restarts, because more nodes have joined")


def advance_stopping_script(draft: DecisionDraft) -> None:
    """Wait until all processes of the script have ended. Then restart it or end the job."""
    kill_if_late(draft)
    if draft.anyone:
        return
    if draft.state.drain is None and draft.state.config.max_restarts:
        _weigh_attempt(draft)
    state = draft.state
    max_restarts = state.config.max_restarts + _num_planned(state) + state.num_free_restarts
    moves = state.plan is not None and not state.plan.nodes.isdisjoint(state.avoided_nodes[-1:])
    if state.drain is not None:
        close(draft, Outcome.SIGNALLED, state.drain.reason)
    elif state.num_restarts < max_restarts and (moves or not _cannot_import(state.root_cause)):
        number = state.num_restarts + 1
        draft.set(last_optimizer_steps=state.generation.optimizer_steps)
        draft.set(num_restarts=number, plan=None, roster=Roster(), recovery=RecoveryState())
        draft.do(ev.OpenStore(number))
        draft.enter(Phase.FORMING)
        draft.why(f"restart {number} of {max_restarts}")
    else:
        reason = _why_script_ends(state)
        if state.avoided_nodes and not moves:
            reason += f". It has also failed without node {state.avoided_nodes[-1]}"
        close(draft, Outcome.SCRIPT_FAILED, reason)


def _weigh_attempt(draft: DecisionDraft) -> None:
    """Decide how the attempt that has ended counts, and whether a node is to blame."""
    state, origin = draft.state, _origin(draft.state)
    if has_progressed := _has_progressed(state):
        draft.set(num_free_restarts=max(0, state.num_restarts - _num_planned(state)))
    if any(its.excuse_restart(draft, has_progressed=has_progressed) for its in policies(state)):
        draft.set(num_free_restarts=draft.state.num_free_restarts + 1)
    if origin and origin == state.failed_node:
        _avoid(draft, origin)
    draft.set(failed_node=origin)


def _num_planned(state: JobState) -> int:
    return state.num_scale_ups + len(state.avoided_nodes)


def _cannot_import(cause: Fault | None) -> bool:
    """Return whether an import has failed. It would fail again after a restart."""
    return cause is not None and cause.error is not None and cause.error.at_import


def _why_script_ends(state: JobState) -> str:
    """Say why an unmodified script is not restarted, and what would have kept it alive."""
    cause, max_restarts = state.root_cause, state.config.max_restarts
    if max_restarts and _cannot_import(cause):
        return "the script is not restarted, because the same import would fail again"
    if max_restarts:
        return f"the script is not restarted again, because --max-restarts is {max_restarts}"
    if cause is not None and cause.status is not None and cause.status > 0:
        return "the script is not restarted, because --max-restarts is 0"
    return (
        "--max-restarts N would have restarted the script, with the --restart-args that it needs "
        "to resume, and @resilient.train would have kept the other ranks alive"
    )
