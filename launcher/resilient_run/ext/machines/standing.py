"""Excludes nodes and slots, and lets them return. trials.py and inspection.py find the reasons.

An excluded node stays in the job without workers. It returns if it passes the test that it had
failed. If the job lacks nodes, it also takes other excluded nodes back.
"""

from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Phase, Slot
from resilient.ext.machines.messages import (
    Finding,
    Ground,
    HealthCheckFailed,
    HealthRestored,
    JudgeNode,
    NodeStanding,
)
from resilient_run.core.decisions.draft import DecisionDraft, without
from resilient_run.core.decisions.faults import hand_overs
from resilient_run.core.decisions.job.orders import abort, pause_soon, staff
from resilient_run.core.decisions.members.next_members import (
    has_enough_members,
    next_step,
)
from resilient_run.core.decisions.records import Exclusion
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.inquiry import Forgiven
from resilient_run.ext.machines.messages import UNHEALTHY, NodeEvidence, OpenTrials, Trial

NODE_EXCLUDED = "its node is excluded"


def exclude_node(
    draft: DecisionDraft, node: str, finding: Finding, *, is_told: bool = False
) -> None:
    """Exclude all slots of a node. This counts as a loss, which delays a later scale-up to it.

    Args:
        is_told: an earlier decision has told this verdict already.
    """
    state = draft.state
    draft.state = _with_exclusion(state, node, finding)
    draft.mark([node], num_losses=state.records[node].num_losses + 1)
    end_trials(draft, [state[OpenTrials].suspects.get(node)])
    if not is_told:
        draft.do(JudgeNode(node, NodeStanding.EXCLUDED, finding.evidence))
    if state.phase is not Phase.COLLECTING:  # otherwise the next plan may need their state
        workers = (worker for worker in state.unranked if worker.node == node)
        draft.kill(sorted(workers), NODE_EXCLUDED)


def _with_exclusion(state: JobState, node: str, finding: Finding) -> JobState:
    """Return the state with this exclusion. A node that has failed a test is no donor."""
    exclusion = Exclusion(finding.evidence, may_give=finding.is_of_training)
    records = state.records.with_exclusion(node, exclusion, state.nodes.get(node, 0))
    exclusions = {**state[NodeEvidence].exclusions, node: finding}
    return replace(state, records=records).updated(NodeEvidence, exclusions=exclusions)


def lift_exclusions(draft: DecisionDraft, nodes: Collection[str]) -> None:
    """Let these nodes have ranks again, except in slots that are excluded by themselves."""
    draft.set(records=draft.state.records.without_exclusion(nodes))
    draft.update(NodeEvidence, exclusions=without(draft.state[NodeEvidence].exclusions, nodes))


def exclude_slots(draft: DecisionDraft, slots: frozenset[Slot], evidence: str) -> None:
    """Exclude slots that a comparison with other devices has shown to be broken."""
    state = draft.state
    draft.set(records=state.records.with_faulty(slots))
    for slot in sorted(slots - state.excluded):
        draft.do(ev.ExcludeSlot(slot, evidence, is_proven=True))
    hand_overs.dismiss_excluded(draft)


def note_joined(draft: DecisionDraft, node: str) -> None:
    """Exclude the slots of a node that was away at its exclusion, when they were not known."""
    record = draft.state.records[node]
    if record.exclusion is not None:
        draft.mark([node], num_slots=max(record.num_slots, draft.state.nodes[node]))


def readmit(
    draft: DecisionDraft,
    nodes: Collection[str],
    reason: str,
    *,
    is_needed: bool = False,
    forgives: bool = True,
) -> None:
    """Let suspects and excluded nodes have ranks again, and give them workers.

    Args:
        is_needed: see `JudgeNode`.
        forgives: False if the reason says nothing about their earlier faults.
    """
    acquit(draft, nodes, reason, is_needed=is_needed)
    if forgives:
        forgive(draft, nodes)
    for node in sorted(draft.state.nodes.keys() & nodes):
        staff(draft, node, needed=draft.state.phase is not Phase.RUNNING)


def acquit(
    draft: DecisionDraft, nodes: Collection[str], reason: str, *, is_needed: bool = False
) -> None:
    """End the trials and the exclusions of these nodes. For `is_needed`, see `JudgeNode`."""
    end_trials(draft, map(draft.state[OpenTrials].suspects.get, nodes))
    lift_exclusions(draft, nodes)
    for node in sorted(nodes):
        draft.do(JudgeNode(node, NodeStanding.READMITTED, reason, is_needed))


def can_do_without(state: JobState, node: str) -> bool:
    """Return whether the other nodes are enough, and need no state of this one to continue."""
    assert state.plan is not None
    if node not in state.plan.nodes and not state.may_hold(node):
        return True
    finding = Finding("", state.committed_step, Ground.NODE_TEST)  # so it is no donor
    after = _with_exclusion(state, node, finding)
    return next_step(after) is not None if state.may_hold(node) else has_enough_members(after)


def findings(state: JobState) -> Mapping[str, Finding]:
    """Return the finding against each suspect and each excluded node."""
    suspects = {node: trial.finding for node, trial in state[OpenTrials].suspects.items()}
    return {**suspects, **state[NodeEvidence].exclusions}


def end_trials(draft: DecisionDraft, trials: Iterable[Trial | None]) -> None:
    """End these trials without a conclusion."""
    if keys := {trial.key for trial in trials if trial is not None}:
        kept = (trial for trial in draft.state[OpenTrials].trials if trial.key not in keys)
        draft.update(OpenTrials, trials=tuple(kept))


# ---------------------------------------------------------------- the count of the faults


def forgive(draft: DecisionDraft, nodes: Collection[str]) -> None:
    """Forget the faults of these nodes. Their machines lose those of earlier jobs, too."""
    draft.update(Forgiven, nodes=draft.state[Forgiven].nodes.union(nodes))
    draft.update(NodeEvidence, num_faults=without(draft.state[NodeEvidence].num_faults, nodes))


def take_back_fault(draft: DecisionDraft) -> None:
    """Remove the newest fault from the count of its node, because the script has caused it."""
    evidence = draft.state[NodeEvidence]
    node = evidence.last_counted[0] if evidence.last_counted else ""
    if number := evidence.num_faults.get(node):
        num_faults = {**evidence.num_faults, node: number - 1}
        draft.update(NodeEvidence, num_faults=num_faults, last_counted=())


# ---------------------------------------------------------------- health checks


def note_unhealthy(draft: DecisionDraft, event: HealthCheckFailed) -> None:
    """Exclude a slot that has failed a health check, and end the generation if the slot has a
    rank."""
    records = draft.state.records
    if records.defect_of(event.slot) is None:  # it may outlast the exclusion of the whole node
        draft.set(records=records.with_defect([event.slot], UNHEALTHY))
    if event.slot in records.excluded_slots:
        return
    draft.do(ev.ExcludeSlot(event.slot, event.note))
    hand_overs.dismiss_excluded(draft)
    plan = draft.state.plan
    has_rank = plan is not None and plan.has_slot(event.slot)
    if has_rank and draft.state.phase in (Phase.RUNNING, Phase.RESTORING):
        # A bad device may never reach the safe point, so the pause has a time limit.
        leave = pause_soon if draft.state.phase is Phase.RUNNING else abort
        leave(draft, f"device {event.slot} is excluded: {event.note}")


def note_healthy(draft: DecisionDraft, event: HealthRestored) -> None:
    """Let the slot have a rank again, unless it was excluded for another reason."""
    if draft.state.records.defect_of(event.slot) == UNHEALTHY:
        draft.set(records=draft.state.records.with_defect([event.slot], None))
        if event.slot not in draft.state.excluded:
            draft.why(f"device {event.slot} passes its health check again")
