"""The numbers of ranks on which the script fails.

**A new size never costs the state.** If the script fails before its first step on another number of
ranks than it has last trained on, the size may be to blame. So the job does not end. It avoids this
size and all that lie beyond it, and waits for nodes if it must. A failure that has another cause
comes again on the old size, and then ends the job. So does one that has begun on the old size.

On fewer ranks, each one needs more memory, and Linux answers a lack of host memory with SIGKILL. So
such kills count as a failure of the size, too, once they would cost a slot or end the job. If they
go on after the return to the old size, and cost a slot there, the job allows fewer ranks again.
"""

from msgspec.structs import replace

from resilient.core.protocol.model import SIGKILL_STATUS, FaultKind, Outcome
from resilient_run.core.decisions.policy import FaultVerdict
from resilient_run.core.decisions.state import JobState, Sizes

_OF_THE_SCRIPT = (Outcome.MISCONFIGURED, Outcome.TRAIN_FUNCTION_FAILED)


def avoid_failed_size(before: JobState, verdict: FaultVerdict) -> FaultVerdict:
    """Return a verdict that lets the job continue if this one ends it for a new size.

    Args:
        before: the state in which the faults of the verdict were not counted yet.
    """
    plan, cause = verdict.state.plan, verdict.state.root_cause
    assert plan is not None
    if verdict.excluded and plan.world_size >= before.sizes.trained_ranks:
        verdict = _allow_smaller_size(verdict)
    state, sizes = verdict.state, verdict.state.sizes
    if plan.world_size == sizes.trained_ranks and plan.num_nodes == sizes.trained_nodes:
        recent = (key for key in sizes.errors if key[0] >= state.committed_step - 1)
        sizes = replace(sizes, errors=state.errors_seen.union(recent))
        return verdict._replace(state=replace(state, sizes=sizes))
    if verdict.repeated is not None and verdict.repeated.symptom in sizes.errors:
        return verdict
    if cause is None or state.generation.stepped or state.keeps_size or state.is_provisional:
        return verdict
    is_killed = (cause.kind, cause.status) == (FaultKind.DIED, SIGKILL_STATUS)
    may_lack_memory = is_killed and plan.world_size < sizes.trained_ranks
    if may_lack_memory and sizes.killed_ranks != plan.world_size:
        return _after_first_kill(before, verdict, replace(sizes, killed_ranks=plan.world_size))
    if may_lack_memory and _gives_up(before, verdict):
        state = replace(before, deaths={})  # no slot is to blame
        why = f"rank {cause.rank} was killed again, perhaps for lack of host memory"
    elif verdict.outcome in _OF_THE_SCRIPT and cause.kind is FaultKind.RAISED:
        why = verdict.reason
    else:
        return verdict
    if plan.world_size < sizes.trained_ranks:
        given = sizes.given or (state.config.min_world_size, state.config.replace)
        sizes = replace(sizes, min_ranks=plan.world_size + 1, given=given)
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
        f"({why})"
    )
    return FaultVerdict(state, None, reason, is_final=True)


def _allow_smaller_size(verdict: FaultVerdict) -> FaultVerdict:
    """Take back a limit that kills have caused, if no step has succeeded on the old size either."""
    state, sizes = verdict.state, verdict.state.sizes
    if sizes.given is None or not sizes.killed_ranks or state.keeps_size:
        return verdict
    config = replace(state.config, min_world_size=sizes.given[0], replace=sizes.given[1])
    state = replace(state, config=config, sizes=replace(sizes, min_ranks=0, given=None))
    reason = "the job allows fewer ranks again, because ranks die on the old size, too"
    return verdict._replace(state=state, reason=reason)


def _after_first_kill(before: JobState, verdict: FaultVerdict, sizes: Sizes) -> FaultVerdict:
    """Give a smaller size a second attempt, even if faults on the old size have used up all others.
    One kill says nothing about a size."""
    if _gives_up(before, verdict):
        return FaultVerdict(replace(before, sizes=sizes), None, "trying the new size once more")
    return verdict._replace(state=replace(verdict.state, sizes=sizes))


def _gives_up(before: JobState, verdict: FaultVerdict) -> bool:
    """Return whether the verdict after a kill costs a slot or the job. If kills have already cost a
    slot in this step, they have begun on the old size."""
    is_first = max(before.deaths.values(), default=0) < before.config.max_deaths_per_slot
    return is_first and (verdict.outcome is not None or bool(verdict.excluded))
