"""Finds the node whose link slows the job down, and lets a standby node take over from it.

slowdowns.py decides when the search pays off. The generation then ends with a pause, and all
nodes run the node test (inspection.py). Its usual limit finds only links that are as good as dead.
This search has a far lower one, which a busy machine can also exceed by chance. **So a node counts
as slow only if it is slow with both of its neighbours, in several tests in a row.** A link that
loses packets is slow in the same way, or fails.

If no node stands out, the whole network is congested, and nobody is blamed. A slow node becomes a
suspect (trials.py). It returns if the job is no faster without it.
"""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from resilient.core.protocol.model import FaultKind
from resilient.ext.machines.messages import Finding, Ground, LinksDoubted, NameLinks
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import pause
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.ext.machines import standing, trials
from resilient_run.ext.machines.inquiry import Inquiry, LinkSearch
from resilient_run.ext.machines.messages import NodeEvidence

if TYPE_CHECKING:
    from resilient_run.ext.machines.node_test import NodeFindings

NUM_TESTS = 3
"""The number of tests in a row in which a node must be slow."""


def begin(draft: DecisionDraft, event: LinksDoubted) -> None:
    """End the generation for a test, or let the nodes return whose loss has not helped."""
    state = draft.state
    assert state.plan is not None
    if not state.is_current(event.generation):
        return
    if event.has_stayed:
        blamed = Ground.SLOW_LINK, state.plan.resume_point.step
        findings = standing.findings(state).items()
        former = [node for node, finding in findings if (finding.ground, finding.step) == blamed]
        standing.readmit(draft, former, "the job is no faster without it", forgives=False)
    elif not state.generation.pause_reason and not state.is_provisional:
        draft.update(Inquiry, link_search=LinkSearch(event.evidence))
        pause(draft, "the training pauses to test the links")


def order_test(draft: DecisionDraft) -> None:
    """Let all nodes be tested before the next plan, unless a fault or a stop has come meanwhile.
    Call this when the generation has ended."""
    state = draft.state
    if state[Inquiry].link_search is None:
        return
    has_fault = any(fault.kind is not FaultKind.COLLECTIVE for fault in state.recovery.faults)
    if has_fault or state.drain is not None or state.records.asked:
        draft.update(Inquiry, link_search=None)
    else:
        draft.update(Inquiry, needs_test=True)


def conclude(draft: DecisionDraft, found: NodeFindings) -> None:
    """Conclude from a test with `node_test.SLOWED`, or leave `needs_test` set for another one."""
    state, search = draft.state, draft.state[Inquiry].link_search
    assert state.plan is not None and search is not None
    slow = frozenset(found.bad.keys() & (search.nodes if search.num_tests else state.plan.nodes))
    if slow and search.num_tests + 1 < NUM_TESTS:
        draft.update(
            Inquiry, link_search=replace(search, num_tests=search.num_tests + 1, nodes=slow)
        )
        return
    draft.update(Inquiry, link_search=None, needs_test=False)
    if not slow:
        draft.do(NameLinks(_why_nobody(state.nodes.keys() - state[NodeEvidence].exclusions.keys())))
    for node in sorted(slow):
        evidence = f"its link is slow, and {search.evidence}. Three times, {found.bad[node]}"
        finding = Finding(evidence, state.committed_step, Ground.SLOW_LINK)
        if not trials.suspect(draft, trials.Case(finding, frozenset({node}))):
            text = f"node {node} keeps its ranks, because no standby node can take over: {evidence}"
            draft.do(NameLinks(text))


def _why_nobody(nodes: set[str]) -> str:
    if len(nodes) < 3:
        return (
            f"the link between {describe_nodes(nodes)} cannot be compared with another one. With "
            "a standby node, the job could find out whether one of them is to blame"
        )
    return (
        f"none of the {len(nodes)} nodes has a slower link than the others, so none is replaced. "
        "The whole network may be congested"
    )
