"""The decisions of a job with a checkpoint directory: scans.py reads it, and last_write.py writes.

**The job is done or stopped only if the newest step that any memory holds is on disk.** It takes an
older checkpoint only if the newer one is damaged, and never because the storage has failed.
"""

from collections.abc import Sequence
from typing import ClassVar

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Fault, Phase, Plan, Wait
from resilient.core.protocol.storage import Persisted, StorageInfo, StoragePoint
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.policy import (
    AtOnce,
    Diagnosis,
    FaultVerdict,
    Handling,
    Policy,
    Search,
    SearchResult,
    with_point_extra,
)
from resilient_run.core.decisions.state import Drain, JobState
from resilient_run.ext.storage import last_write, scans
from resilient_run.ext.storage.messages import DamagedCheckpoints


@AtOnce
def _persisted(draft: DecisionDraft, events: Sequence[Persisted]) -> None:
    """Handle the answers of the many writers of further shards, or any other single answer."""
    if last_write.is_of_shard(draft.state, events[0]):
        last_write.note_shards(draft, events)
        return
    (event,) = events
    if event.attempt:
        draft.see_durable(event.step)
        last_write.note_written(draft, event)
    else:
        scans.note_answer(draft, event)


class StoragePolicy(Policy):
    """The use of the disk in a recovery, and at the end of the job."""

    events: ClassVar = {
        Persisted: Handling(
            _persisted, (Phase.FORMING, Phase.COLLECTING), is_note=last_write.is_of_shard
        )
    }
    observers: ClassVar = {
        ev.WorkerFailed: scans.note_failure,
        news.CheckpointsInDoubt: scans.note_doubt,
        news.FirstStep: scans.note_first_step,
        news.EndBegun: last_write.begin,
        news.CutShort: last_write.cut_short,
    }

    def diagnose(self, state: JobState, fault: Fault) -> Diagnosis | None:
        return (
            Diagnosis()
            if fault.error is not None and StorageInfo.of(fault.error).checkpoint
            else None
        )

    def judge(self, state: JobState) -> FaultVerdict | None:
        return scans.judge_checkpoint(state)

    def look_up(self, state: JobState, search: Search, now_s: float) -> SearchResult:
        return scans.look_up(state, search, now_s)

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        state = draft.state
        assert state.plan is not None
        is_preempted = not state.recovery.signalled.isdisjoint(state.plan.nodes)
        if not state.generation.stepped:
            is_preempted |= StoragePoint.of(state.plan.resume_point).is_overdue
        is_overdue = is_preempted and plan.resume_point.step > (state.durable_step or 0)
        return with_point_extra(plan, StoragePoint(state[DamagedCheckpoints].steps, is_overdue))

    def leave_by_s(self, state: JobState) -> float:
        return last_write.leave_by_s(state)

    def delay_stop(self, state: JobState, drain: Drain, now_s: float) -> Wait | None:
        return last_write.delay_stop(state, drain, now_s)

    def before_end(self, draft: DecisionDraft) -> bool:
        last_write.advance(draft)
        return True
