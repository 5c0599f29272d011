"""Excludes nodes and slots, and lets them return. trials.py and inspection.py find the reasons.

An excluded node stays in the job without workers. It returns if it passes the test that it had
failed. If the job lacks nodes, it also takes other excluded nodes back.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.model import Finding, Ground, NodeStanding, Phase, Slot
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.faults import hand_overs
from resilient_run.decisions.job.orders import staff
from resilient_run.decisions.members.next_members import best_members, find_state, too_few
from resilient_run.decisions.state import JobState

NODE_EXCLUDED = "its node is excluded"


def exclude_node(
    draft: DecisionDraft, node: str, finding: Finding, *, is_told: bool = False
) -> None:
    """Exclude all slots of a node. This counts as a loss, which delays a later scale-up to it.

    Args:
        is_told: an earlier decision has told this verdict already.
    """
    state = draft.state
    draft.set(records=state.records.with_exclusion(node, finding, state.nodes.get(node, 0)))
    draft.mark([node], num_losses=state.records[node].num_losses + 1)
    draft.end_trials([state.suspects.get(node)])
    if not is_told:
        draft.do(ev.JudgeNode(node, NodeStanding.EXCLUDED, finding.evidence))
    if state.phase is not Phase.COLLECTING:  # otherwise the next plan may need their state
        workers = (worker for worker in state.unranked if worker.node == node)
        draft.kill(sorted(workers), NODE_EXCLUDED)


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
        is_needed: see `events.JudgeNode`.
        forgives: False if the reason says nothing about their earlier faults.
    """
    acquit(draft, nodes, reason, is_needed=is_needed)
    if forgives:
        draft.forgive(nodes)
    for node in sorted(draft.state.nodes.keys() & nodes):
        staff(draft, node, needed=draft.state.phase is not Phase.RUNNING)


def acquit(
    draft: DecisionDraft, nodes: Collection[str], reason: str, *, is_needed: bool = False
) -> None:
    """End the trials and the exclusions of these nodes. For `is_needed`, see `events.JudgeNode`."""
    draft.end_trials(map(draft.state.suspects.get, nodes))
    draft.set(records=draft.state.records.without_exclusion(nodes))
    for node in sorted(nodes):
        draft.do(ev.JudgeNode(node, NodeStanding.READMITTED, reason, is_needed))


def next_step(state: JobState) -> int | None:
    """Return the step from which the job would continue, or None if it lacks nodes or a state."""
    chosen = best_members(state)
    if too_few(state, chosen, chosen.coming):
        return None
    found = find_state(state, chosen)
    point = found.resume_point
    return max(found.unread.values(), default=None if point is None else point.step)


def can_do_without(state: JobState, node: str) -> bool:
    """Return whether the other nodes are enough, and have a state from which they can continue."""
    assert state.plan is not None
    if node not in state.plan.nodes and not state.may_hold(node):
        return True
    finding = Finding("", state.committed_step, Ground.NODE_TEST)  # so it is no donor
    records = state.records.with_exclusion(node, finding, state.nodes.get(node, 0))
    return next_step(replace(state, records=records)) is not None
