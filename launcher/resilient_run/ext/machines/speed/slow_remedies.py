"""Gives a slow rank a new process or another node, without losing a step.

slow_ranks.py chooses the remedy. The generation then ends with a pause. Only when all
ranks have left it, their reports show whether another rank has the state of the slow one. If none
has, the process must stay alive to hand its shard over, so only another node can help.

A slow node becomes a suspect (trials.py), and is excluded when the job has made a step without it.
It returns if its ranks turn out to be slow on the new node, too.
"""

from resilient.core.protocol.model import Fault, FaultKind
from resilient.ext.machines.messages import Finding, Ground, Remedy, WorkerSlow
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.verdict import root_cause
from resilient_run.core.decisions.job import recovery
from resilient_run.core.decisions.job.orders import pause
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines import standing, trials
from resilient_run.ext.machines.inquiry import Inquiry


def begin(draft: DecisionDraft, event: WorkerSlow) -> None:
    """End the generation for a remedy, or let the former node of a slow rank return."""
    state, node, rank = draft.state, event.worker.node, draft.state.rank_of(event.worker)
    if not state.is_current(event.generation) or rank is None:
        return
    if event.has_followed:
        reason = f"the slowness has followed rank {rank} to node {node}"
        standing.readmit(draft, _former_nodes(state, node), reason)
    elif event.remedy and not state.generation.pause_reason and not state.is_provisional:
        draft.fault(FaultKind.SLOW, event.worker, state.committed_step, note=event.note)
        draft.update(Inquiry, remedy=event.remedy)
        pause(draft, f"the training pauses to replace rank {rank}")


def _former_nodes(state: JobState, node: str) -> list[str]:
    """Return the nodes that were blamed for the slowness of a rank that is now on this node."""
    assert state.plan is not None
    return [
        name
        for name, finding in standing.findings(state).items()
        if finding.ground is Ground.SLOW_RANK and finding.rank in state.plan.ranks_on(node)
    ]


def replace_process(draft: DecisionDraft) -> bool:
    """Kill the slow process if it should be replaced, and if other ranks have its state. Return
    whether the job waits for its end. Call this when all ranks have left the generation."""
    case = _case(draft.state)
    if case is None or draft.state[Inquiry].remedy is not Remedy.NEW_PROCESS:
        return False
    return bool(trials.climb(draft, case, {Remedy.NEW_PROCESS}))


def replace_node(draft: DecisionDraft) -> None:
    """Let a standby node take over from the node of a slow rank that has got no new process."""
    if (case := _case(draft.state)) is not None:
        recovery.notice_shards(draft)  # only a mesh can take shards from a node that leaves
        trials.suspect(draft, case)


def _case(state: JobState) -> trials.Case | None:
    fault = _living_slow_rank(state)
    if fault is None or fault.rank is None:
        return None
    finding = Finding(fault.note, state.committed_step, Ground.SLOW_RANK, rank=fault.rank)
    return trials.Case(finding, frozenset({fault.worker.node}), frozenset({fault.rank}))


def _living_slow_rank(state: JobState) -> Fault | None:
    """Return the fault that needs a remedy. There is none if the job stops, or if a worse fault has
    come in the meantime, for which the job may need its spare or its standby node."""
    if state[Inquiry].remedy is None or state.drain is not None:
        return None
    fault = root_cause(state.recovery.faults)
    is_slow = fault is not None and fault.kind is FaultKind.SLOW
    return fault if fault is not None and is_slow and state.worker(fault.worker) else None
