"""The roll-back, with which a user takes back a spike. ext/nan/roll_backs.py has the ranks' part.

A roll-back begins when all ranks have left the generation, so it joins all their requests. From
then on, the checkpoints after its target are hidden, and the usual recovery finds the newest other
one. If there is none, the job gives the roll-back up, and the hidden checkpoints count again.

**The steps count as skipped only when a generation has committed a step after the return.** Rank 0
has set the newer checkpoints aside by then. This step ends the roll-back.

The job also rolls back by itself after an `EmptyPass`, so that the script makes the last step of
the epoch again. It skips nothing then.
"""

from functools import reduce

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo, FaultKind, Outcome, Phase
from resilient.core.protocol.resume_point import alone, choose_copies
from resilient.core.protocol.steps import joined_steps
from resilient.ext.nan.messages import (
    EmptyPass,
    NanConfig,
    NanInfo,
    NanPrecautions,
    SkipSteps,
    Spike,
    anomaly_of,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import abort
from resilient_run.core.decisions.policy import FaultVerdict, tell
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.nan.messages import NanHistory, RollBack

_RETURN = "return"
"""The kind of the entries in `errors_seen` that count the returns after an `EmptyPass`."""


def note_spike(draft: DecisionDraft, event: ev.WorkerFailed, spike: Spike) -> None:
    """End the generation, because a rank asks for a roll-back."""
    if all(anomaly_of(fault) != spike for fault in draft.state.recovery.faults):
        draft.fault(FaultKind.FINDING, event.worker, spike.step, error=event.error)
    if draft.state.phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, str(spike))


def note_empty_pass(draft: DecisionDraft, event: ev.WorkerFailed, empty: EmptyPass) -> bool:
    """Take the error as the request for a roll-back, if this can help. Return whether it can."""
    state, step, error = draft.state, event.step, event.error
    spike = Spike(step, step - 1, (), empty.skipped, is_new=False)
    if any(anomaly_of(fault) == spike for fault in state.recovery.faults):
        return True
    if (step, error.type_name, error.frame) in state.errors_seen:
        return False  # it has also come when the script had made the step
    # A fault that comes each time after these batches would let the job return for ever.
    number = sum(key[:2] == (step, _RETURN) for key in state.errors_seen)
    is_futile = number >= state.config.max_generations_without_progress
    if is_futile or not _is_reachable(state, spike.target, empty.oldest_on_disk):
        return False
    draft.set(errors_seen=state.errors_seen | {(step, _RETURN, str(number))})
    note_spike(
        draft, replace(event, error=ErrorInfo("", "", extras=extras(NanInfo(anomaly=spike)))), spike
    )
    return True


def _is_reachable(state: JobState, target: int, oldest_on_disk: int | None) -> bool:
    """Return whether a checkpoint is old enough. The job never gives up all those on disk."""
    if target <= state[NanHistory].unreachable_step:
        return False
    if oldest_on_disk is not None:
        return oldest_on_disk <= target
    copies = (copy for node in state.nodes for copy in state.memory_of(node))
    older = tuple(copy for copy in copies if copy.distance and copy.step <= target)
    return choose_copies([alone(0, older)]) is not None


def requests(state: JobState) -> list[Spike]:
    """Return the requests for a roll-back with which the generation has ended."""
    anomalies = map(anomaly_of, state.recovery.faults)
    return [anomaly for anomaly in anomalies if isinstance(anomaly, Spike)]


def review(draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
    """Begin the roll-back for which ranks have asked, or return a verdict that ends the job."""
    state, before = draft.state, draft.state[NanHistory].roll_back
    spikes = requests(state)
    if not spikes:
        return verdict
    spike = reduce(Spike.joined, spikes)
    if spike.is_new and state[NanHistory].num_skips >= (
        max_skips := NanConfig.of(state.config).max_skips
    ):
        reason = f"the job has reached --max-skips {max_skips}, and does not roll back"
        return FaultVerdict(state, Outcome.TRAIN_FUNCTION_FAILED, reason)
    before = before or RollBack(spike, state.resumed_from, bool(state.durable_step))
    draft.update(NanHistory, roll_back=replace(before, spike=spike.joined(before.spike)))
    draft.keep_only_checkpoints()
    if state.config.is_durable:
        draft.doubt_durable(state.committed_step)
        tell(draft, news.CheckpointsInDoubt())
    return verdict


def give_up(draft: DecisionDraft, roll_back: RollBack) -> None:
    """Let the job continue from its newest checkpoint, because none is old enough."""
    state, target = draft.state, roll_back.spike.target
    # The script will ask again when it repeats the step, and the ranks then refuse this themselves.
    unreachable_step = max(target, state[NanHistory].unreachable_step)
    draft.update(NanHistory, unreachable_step=unreachable_step)
    if any(fault.error and fault.error.is_of_restore for fault in state.recovery.faults):
        draft.set(resumed_from=roll_back.resumed_from)  # the ranks have not got the older step
    draft.update(NanHistory, roll_back=None)
    draft.set(wait=None)
    tell(draft, news.CheckpointsInDoubt(voids_search=True, voids_failures=True))
    draft.why(f"the rollback is given up: no checkpoint of step {target} or before is left")


def end(draft: DecisionDraft, first: news.FirstStep) -> None:
    """Record the skipped steps of the roll-back with which this generation has begun. If its step
    is only assumed, the ranks ask again if the roll-back is not complete."""
    history, plan = draft.state[NanHistory], draft.state.plan
    if history.roll_back is None or plan is None:
        return
    spike = history.roll_back.spike
    if spike != NanPrecautions.of(plan.resume_point.precautions).spike:
        return
    skipped = joined_steps(history.skipped, spike.steps, spike.earlier)
    num_skips = history.num_skips + spike.is_new
    draft.update(NanHistory, skipped=skipped, roll_back=None, num_skips=num_skips)
    if spike.is_new:  # it may have come while the job repeated later steps
        draft.set(repeated_step=0)
    if spike.steps:
        draft.do(SkipSteps(spike.steps, f"it has rolled back from step {spike.step}"))
