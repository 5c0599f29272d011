"""Compares the results of a health check on all nodes, while this node leads.

Machines do not break all at once. So a check that fails everywhere at the same time is broken
itself, or tests something that all nodes share, and no machine is to blame. Each node reports its
first bad reading, and waits long enough for the others before it acts (health/monitor.py).
"""

from collections.abc import Mapping

from resilient.ext.machines.messages import DistrustCheck, HealthNoted
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.state import TermPart


class FailingChecks(TermPart, frozen=True):
    """until_s: by the name of a check and by node, until when its failure counts as recent."""

    until_s: Mapping[str, Mapping[str, float]] = {}


def note_result(draft: DecisionDraft, event: HealthNoted) -> None:
    """Tell all nodes to distrust a check if it has just begun to fail on each of them."""
    if not event.compare_s:
        return
    state, now_s = draft.state, draft.now_s
    known = state[FailingChecks].until_s
    recent = {node: end_s for node, end_s in known.get(event.name, {}).items() if end_s >= now_s}
    recent[event.node] = now_s + event.compare_s
    nodes = state.nodes.keys() - state.records.asked
    if len(nodes) > 1 and nodes <= recent.keys():
        draft.do(DistrustCheck(event.name, tuple(sorted(nodes))))
        recent = {}
    draft.update(FailingChecks, until_s={**known, event.name: recent})
