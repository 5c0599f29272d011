"""Decides which job follows this one, if the script has several trainings.

Each training is a job; see resilient/ext/trainings/. There are four ways to another one:

* **Forward.** This training has finished, and the ranks call a train function again. Their
  processes count as ended for this job, and belong to the next one.
* **Back.** A new process lacks the result of an earlier training, so it is *behind*. It can get a
  rank only if all ranks compute this result again. So the job writes its newest step to disk, and
  the script starts again with the job of that training, which has no step left to make.
* **Again.** A process has died after this training has finished. The script starts again with the
  same training, which has no step left to make either, and new processes run the code after it.
* **Unmodified.** With `--adapt`, the script trains without a trainer. Its processes go on as with
  *forward*, but call no train function in the next job, which keeps the number of this training.
"""

from collections.abc import Mapping, Sequence
from typing import ClassVar

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Phase, Plan, Worker
from resilient.ext.trainings.messages import (
    NextJob,
    NotAdapted,
    Training,
    TrainingAsked,
    TrainingConfig,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.ending import end
from resilient_run.core.decisions.job.orders import abort
from resilient_run.core.decisions.policy import Handling, Policy
from resilient_run.core.decisions.state import JobState, TermPart


class Sequel(TermPart, frozen=True):
    """What the leader knows about other trainings.

    Attributes:
        behind: the workers that lack the result of an earlier training.
        next_training: the job that follows this one, as far as this is decided.
        is_unmodified: a node has said so when it joined; see `Training`.
    """

    behind: Mapping[Worker, TrainingAsked] = {}
    next_training: Training | None = None
    is_unmodified: bool = False


def handle_request(draft: DecisionDraft, event: TrainingAsked) -> None:
    state, plan = draft.state, draft.state.plan
    if state.worker(event.worker) is None:
        return
    has_rank = draft.member(event.worker) is not None
    if event.number < TrainingConfig.of(state.config).training.number:
        draft.update(Sequel, behind={**state[Sequel].behind, event.worker: event})
        if has_rank and state.phase is Phase.RESTORING:
            abort(draft, f"a new process lacks the result of training {event.number}")
    elif has_rank and state.phase is Phase.CLOSED and plan is not None:
        draft.drop([event.worker])
        if state[Sequel].next_training is None:
            num_returns = (
                0 if state.has_trained else TrainingConfig.of(state.config).training.num_returns
            )
            nodes = tuple(node for node in plan.nodes if node in state.nodes)
            following = Training(event.number, nodes, num_returns)
            if event.is_unmodified:
                following = Training(event.number - 1, nodes, is_unmodified=True)
            draft.update(Sequel, next_training=following)
            draft.why(f"the script goes on with training {following.number}")


def note_joined(draft: DecisionDraft, joined: ev.NodeJoined) -> None:
    if NotAdapted.of(joined).is_unmodified:
        draft.update(Sequel, is_unmodified=True)


def asked_in(state: JobState, plan: Plan) -> TrainingAsked | None:
    """Return the request of the member of this plan that is furthest behind, if one is."""
    behind = state[Sequel].behind
    asked = (behind[worker] for worker in behind if plan.rank_of(worker) is not None)
    return min(asked, key=lambda request: request.number, default=None)


def go_back(draft: DecisionDraft, asked: TrainingAsked) -> None:
    """End the job, and let the script start again unless this would lose or repeat its work."""
    state, config = draft.state, draft.state.config
    reason = f"a new process lacks the result of training {asked.number}, because {asked.why}"
    num_returns = 0 if state.has_trained else TrainingConfig.of(config).training.num_returns + 1
    if not config.is_durable:
        end(draft, Outcome.UNRECOVERABLE, f"{reason}. --checkpoint-dir would have saved the job")
    elif num_returns > config.max_generations_without_progress:
        times = f"{num_returns - 1} new starts of the script have brought no step"
        end(draft, Outcome.UNRECOVERABLE, f"{reason}, and {times}")
    else:
        draft.update(Sequel, next_training=Training(asked.number, num_returns=num_returns))
        end(draft, Outcome.DRAINED, reason, has_time=True)


def repeat_the_rest(draft: DecisionDraft, failed: news.ScriptFailed) -> None:
    """Let the script start again after a failure that has followed its training, if the result is
    on disk. As under torchrun, `--max-restarts` limits this. A signal or a hang gets one attempt in
    any case, because it is seldom the fault of the script."""
    state, config = draft.state, draft.state.config
    cause = failed.cause
    number = 1 + (0 if state.has_trained else TrainingConfig.of(config).training.num_returns)
    limit = max(config.max_restarts, cause.status is not None and cause.status < 0)
    if state.outcome is Outcome.DONE and state.managed and config.is_durable and number <= limit:
        draft.update(
            Sequel,
            next_training=Training(TrainingConfig.of(config).training.number, num_returns=number),
        )
        draft.set_ending(reason=f"rank {cause.rank} has failed after the training")


def _why_unfinished(state: JobState) -> str:
    """Return why a script that ends with this job has not succeeded, or ""."""
    training = TrainingConfig.of(state.config).training
    if training.unfinished <= (training.number if state.managed else 0):
        return ""
    return (
        f"the script has ended without training {training.unfinished}, which had begun, so a call "
        "may have got the result of another one. Make the same calls in each start, or choose "
        "another --checkpoint-dir"
    )


class TrainingsPolicy(Policy):
    """The choice of the job that follows this one."""

    events: ClassVar = {TrainingAsked: Handling(handle_request)}
    observers: ClassVar = {news.ScriptFailed: repeat_the_rest, ev.NodeJoined: note_joined}

    def expected_nodes(self, state: JobState) -> Sequence[str]:
        return TrainingConfig.of(state.config).training.nodes

    def annotate_start(self, state: JobState, order: ev.StartWorker) -> ev.StartWorker:
        return NotAdapted(True).into(order) if state[Sequel].is_unmodified else order

    def before_plan(self, draft: DecisionDraft, plan: Plan) -> bool:
        if asked := asked_in(draft.state, plan):
            go_back(draft, asked)
        return asked is not None

    def annotate_finish(self, state: JobState, finish: ev.Finish) -> ev.Finish:
        following, ending = state[Sequel].next_training, state.ending
        assert ending is not None
        if following is None or not _keeps_processes(state, following):
            if finish.outcome is Outcome.DONE and (why := _why_unfinished(state)):
                finish = replace(finish, outcome=Outcome.UNRECOVERABLE, reason=why)
            return finish if state.drain else _followed_by(finish, following)
        # The scripts belong to the next job by now, so the loss of their nodes is its business.
        finish = replace(finish, outcome=ending.outcome, reason=ending.reason)
        if ending.outcome is not Outcome.DONE:
            return finish
        if state.drain is None:
            return _followed_by(finish, following)
        reason = f"{state.drain.reason} between two trainings"
        return replace(finish, outcome=Outcome.DRAINED, reason=reason)


def _keeps_processes(state: JobState, following: Training) -> bool:
    number = TrainingConfig.of(state.config).training.number
    return following.number > number or following.is_unmodified


def _followed_by(finish: ev.Finish, following: Training | None) -> ev.Finish:
    return NextJob(following).into(replace(finish, goes_on=following is not None))
