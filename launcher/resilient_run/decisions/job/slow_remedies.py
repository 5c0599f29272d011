"""Gives a slow rank a new process or another node, without losing a step.

slow_ranks.py chooses the remedy. The generation then ends with a pause. Only when all
ranks have left it, their reports show whether another rank has the state of the slow one. If none
has, the process must stay alive to hand its shard over, so only another node can help.

A slow node becomes a suspect (machines.py), and is excluded when the job has made a step without
it. It returns if its ranks turn out to be slow on the new node, too.
"""

from __future__ import annotations

from resilient.protocol import events as ev
from resilient.protocol.model import Fault, FaultKind, Remedy
from resilient.protocol.ranks import bit
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.faults.policy import root_cause
from resilient_run.decisions.job import machines, recovery
from resilient_run.decisions.job.orders import pause, wait_for_killed
from resilient_run.decisions.state import JobState


def begin(draft: DecisionDraft, event: ev.WorkerSlow) -> None:
    """End the generation for a remedy, or let the former node of a slow rank return."""
    state, node, rank = draft.state, event.worker.node, draft.state.rank_of(event.worker)
    if event.remedy is None or not state.is_current(event.generation) or rank is None:
        return
    if event.remedy is Remedy.READMIT:
        assert state.plan is not None
        ranks, findings = state.plan.ranks_on(node), {**state.suspects, **state.broken}
        former = [name for name, its in findings.items() if its.is_slow and its.rank in ranks]
        machines.readmit(draft, former, f"the slowness has followed rank {rank} to node {node}")
        return
    if state.generation.pause_reason or state.probation is not None:
        return
    draft.fault(FaultKind.SLOW, event.worker, state.committed_step, note=event.note)
    draft.set_recovery(remedy=event.remedy)
    pause(draft, f"the training pauses to replace rank {rank}")


def replace_process(draft: DecisionDraft) -> bool:
    """Kill the slow process if it should be replaced, and if other ranks have its state. Return
    whether the job waits for its end. Call this when all ranks have left the generation."""
    state, fault = draft.state, _living_slow_rank(draft.state)
    if fault is None or fault.rank is None or state.recovery.remedy is not Remedy.NEW_PROCESS:
        return False
    if not machines.have_replicas(state, bit(fault.rank)):
        return False
    draft.kill([fault.worker], "it is slow, and gets a new process")
    draft.why(f"rank {fault.rank} gets a new process")
    wait_for_killed(draft)
    return True


def replace_node(draft: DecisionDraft) -> None:
    """Let a standby node take over from the node of a slow rank that has got no new process."""
    if (fault := _living_slow_rank(draft.state)) is not None:
        recovery.notice_shards(draft)  # only a mesh can take shards from a node that leaves
        machines.suspect_slow(draft, fault)


def _living_slow_rank(state: JobState) -> Fault | None:
    """Return the fault that needs a remedy. There is none if the job stops, or if a worse fault has
    come in the meantime, for which the job may need its spare or its standby node."""
    if state.recovery.remedy is None or state.drain is not None:
        return None
    fault = root_cause(state.recovery.faults)
    is_slow = fault is not None and fault.kind is FaultKind.SLOW
    return fault if fault is not None and is_slow and state.worker(fault.worker) else None
