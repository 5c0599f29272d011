"""The numbers of ranks on which the script fails.

**A new size never costs the state.** If the script fails before its first step on another number of
ranks than it has last trained on, the size may be to blame. So the job does not end. It avoids this
size and all that lie beyond it, and waits for nodes if it must. A failure that has another cause
comes again on the old size, and then ends the job.
"""

from __future__ import annotations

from msgspec.structs import replace

from resilient.core.protocol.model import FaultKind, Outcome
from resilient_run.core.decisions.policy import FaultVerdict

_OF_THE_SCRIPT = (Outcome.MISCONFIGURED, Outcome.TRAIN_FUNCTION_FAILED)


def avoid_failed_size(verdict: FaultVerdict) -> FaultVerdict:
    """Return a verdict that lets the job continue if this one ends it for a new size."""
    state, plan, cause = verdict.state, verdict.state.plan, verdict.state.root_cause
    assert plan is not None
    sizes = state.sizes
    if verdict.outcome not in _OF_THE_SCRIPT or cause is None or cause.kind is not FaultKind.RAISED:
        return verdict
    if state.generation.stepped or state.keeps_size or state.is_provisional:
        return verdict
    if plan.world_size < sizes.trained_ranks:
        sizes = replace(sizes, min_ranks=plan.world_size + 1)
    elif plan.num_nodes > sizes.trained_nodes > 0:
        sizes = replace(sizes, max_nodes=plan.num_nodes - 1)
    else:
        return verdict
    config = sizes.limit(state.config)
    state = replace(
        state, sizes=sizes, config=config, errors_seen=frozenset(), num_without_progress=0
    )
    reason = (
        f"the job avoids a world size of {plan.world_size}, because the script has failed on it "
        f"({verdict.reason})"
    )
    return FaultVerdict(state, None, reason, is_final=True)
