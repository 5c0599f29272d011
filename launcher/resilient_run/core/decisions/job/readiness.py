"""Tells people whether the nodes without a rank could take over."""

from resilient_run.core.decisions.members.standby import Standby, standby_nodes
from resilient_run.core.decisions.policy import first_answer, policies
from resilient_run.core.decisions.state import JobState


def readiness(state: JobState) -> dict[str, str]:
    """Say for each node without a rank whether it could take over now."""
    if state.plan is None:
        return {}
    standby = {found.node: found for found in standby_nodes(state)}
    nodes = sorted(state.nodes.keys() - state.plan.nodes)
    return {node: _describe(state, node, standby.get(node)) for node in nodes}


def _describe(state: JobState, node: str, standby: Standby | None) -> str:
    if (exclusion := state.records[node].exclusion) is not None:
        return f"excluded: {exclusion.evidence}"
    is_ready = standby is not None and bool(standby.ready)
    texts = (policy.describe_standby(state, node, is_ready=is_ready) for policy in policies(state))
    if text := first_answer(texts):
        return text
    if standby is None:
        why = "it leaves" if node in state.records.leaving else "all its devices are excluded"
        return f"not ready: {why}"
    return "ready" if is_ready else "not ready: its workers are starting"
