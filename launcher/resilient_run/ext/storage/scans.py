"""Finds the newest usable checkpoint on disk, and decides what follows if one cannot be read.

Workers report the steps that they have written. If these reports may be incomplete or wrong, a
waiting worker *scans* the checkpoint directory before the job continues from an older step.
"""

from functools import partial

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, ResumeKind, ResumePoint, Wait, WaitKind, Worker
from resilient.core.protocol.storage import BadCheckpoint, Persisted, ScanCheckpoints, StorageInfo
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.verdict import is_excused
from resilient_run.core.decisions.job.late_workers import worker_timeout_s
from resilient_run.core.decisions.members.membership import Membership
from resilient_run.core.decisions.members.next_members import Found
from resilient_run.core.decisions.news import Repetition
from resilient_run.core.decisions.policy import Act, FaultVerdict, Search, SearchResult, policies
from resilient_run.core.decisions.state import Ending, JobState, RecoveryPart
from resilient_run.ext.storage.messages import DamagedCheckpoints

MAX_FAILED_SCANS = 2


class DiskScan(RecoveryPart, frozen=True):
    """The search for the newest checkpoint in one recovery.

    Attributes:
        is_needed: the disk may have another checkpoint than the job knows of.
        worker: the worker that is looking for it now.
        is_done: a worker has looked for it.
        problems: the errors of the storage, from each look that has failed.
        outage: the node and the error of the last look, if an outage has made it fail.
    """

    is_needed: bool = False
    worker: Worker | None = None
    is_done: bool = False
    problems: tuple[str, ...] = ()
    outage: tuple[str, str] | None = None


# ---------------------------------------------------------------- what the job learns


def note_doubt(draft: DecisionDraft, doubt: news.CheckpointsInDoubt) -> None:
    """Let a worker look at the disk before the job relies on what it knows."""
    draft.update(DiskScan, is_needed=True)
    if doubt.voids_search:
        draft.update(DiskScan, worker=None)
    if doubt.voids_failures:
        draft.update(DiskScan, problems=())


def note_answer(draft: DecisionDraft, event: Persisted) -> None:
    """Note what a worker has found on disk."""
    if event.step in draft.state[DamagedCheckpoints].steps or draft.state.is_too_new(
        event.step or 0
    ):
        return  # this look began before the damage was found, or before the job went back
    draft.see_durable(event.step)
    scan = draft.state[DiskScan]
    if scan.worker == event.worker and event.note:
        outage = (event.worker.node, event.outage) if event.outage else None
        draft.update(DiskScan, worker=None, problems=(*scan.problems, event.note), outage=outage)
    elif scan.worker == event.worker:
        draft.update(DiskScan, worker=None, is_needed=False, is_done=True)


def note_failure(draft: DecisionDraft, event: ev.WorkerFailed) -> None:
    if (checkpoint := StorageInfo.of(event.error).checkpoint) is not None:
        _doubt_disk(draft, checkpoint)


def _doubt_disk(draft: DecisionDraft, bad: BadCheckpoint) -> None:
    """Forget what is known of the disk, so that a worker has to look at it again."""
    if bad.is_damaged:
        draft.update(
            DamagedCheckpoints,
            steps=tuple(sorted({*draft.state[DamagedCheckpoints].steps, bad.step})),
        )
    draft.doubt_durable(bad.step)
    draft.update(DiskScan, is_needed=True)


def note_first_step(draft: DecisionDraft, first: news.FirstStep) -> None:
    draft.update(DamagedCheckpoints, steps=())


def judge_checkpoint(state: JobState) -> FaultVerdict | None:
    """Return the verdict if a rank could not read the checkpoint of the generation.

    This says nothing about the script or the slots, so nothing is counted against them. The job
    tries each checkpoint before a damaged one. After an error that is no outage, such as a missing
    permission, it tries once more.
    """
    for fault in state.recovery.faults:
        if (
            fault.error is None
            or (bad := StorageInfo.of(fault.error).checkpoint) is None
            or is_excused(state, fault)
        ):
            continue
        state, key = replace(state, root_cause=fault), (bad.step, "storage", "")
        if bad.is_damaged:
            return FaultVerdict(state, None, f"continuing after: {bad.problem}")
        if key in state.errors_seen:
            failed = (
                other
                for other in state.recovery.faults
                if other.error and StorageInfo.of(other.error).checkpoint
            )
            return FaultVerdict(
                state,
                Outcome.UNREADABLE,
                _unreadable_text(bad.problem),
                repeated=Repetition(f"it has failed twice to read: {bad.problem}", bad.step, key),
                ranks=frozenset(other.rank for other in failed if other.rank is not None),
            )
        state = replace(state, errors_seen=state.errors_seen | {key})
        return FaultVerdict(state, None, f"trying again after: {bad.problem}")
    return None


def _unreadable_text(problem: str) -> str:
    """Return why a job ends whose storage has failed."""
    return (
        f"{problem}. An error of the storage is not damage, so the job takes no older "
        "checkpoint and changes no file. Start it again when the storage works"
    )


# ---------------------------------------------------------------- the resume point


def look_up(state: JobState, search: Search, now_s: float) -> SearchResult:
    """Return what the job must do to find its newest checkpoint on disk."""
    point = search.found.resume_point
    if search.is_settled and _may_be_rewritten(state, search.found):
        return SearchResult(Act(_forget_damage))
    result = SearchResult(may_appear=bool(search.chosen.waiting), loss=_loss(state))
    if not _needs_scan(state, point, search.has_waited):
        return result
    is_blind = _may_discard(state, point)
    if is_blind:
        result = result._replace(failure=_without_scan(state))
    if (scanner := _scanner(state, search.chosen)) is None:
        return result
    is_new, by_s = scanner != state[DiskScan].worker, search.by_s
    if now_s >= by_s:
        if not (is_blind and is_new):
            return result
        by_s = now_s + worker_timeout_s(state)  # the job would end without this late answer
    act = Act(partial(_begin_scan, scanner=scanner), asks_again=False) if is_new else None
    wait = Wait(WaitKind.SCAN, "a worker to find the latest checkpoint on disk", by_s)
    return result._replace(act=act, wait=wait)


def _begin_scan(draft: DecisionDraft, scanner: Worker) -> None:
    draft.update(DiskScan, worker=scanner, is_needed=True)
    draft.do(
        ScanCheckpoints(scanner, draft.state[DamagedCheckpoints].steps, draft.state.return_step)
    )


def _may_be_rewritten(state: JobState, found: Found) -> bool:
    """Return whether the job needs a checkpoint, and nobody can tell how far the last generation
    has come. It may have replaced the damaged checkpoints. If it has not, a rank finds out."""
    return (
        bool(state[DamagedCheckpoints].steps)
        and found.is_checkpoint
        and not state.generation.is_step_known
    )


def _forget_damage(draft: DecisionDraft) -> None:
    draft.update(DamagedCheckpoints, steps=())
    draft.update(DiskScan, is_needed=True, worker=None)


def _needs_scan(state: JobState, resume_point: ResumePoint | None, has_waited: bool) -> bool:
    """Return whether a worker must find the newest checkpoint on disk before the job continues.

    Ranks that were lost with their nodes may have written a newer step than anybody has reported.

    Args:
        has_waited: the wait for nodes that are cut off has just ended. They may have completed a
            checkpoint during this wait, so an earlier search does not count.
    """
    scan = state[DiskScan]
    is_doubted = state.doubts_durable and not scan.is_done
    may_be_newer = scan.is_needed or has_waited or is_doubted
    if resume_point is None:
        return may_be_newer or not scan.is_done
    in_memory = resume_point.kind is ResumeKind.MEMORY
    is_newest = in_memory and resume_point.step >= state.committed_step
    return may_be_newer and not is_newest


def _may_discard(state: JobState, resume_point: ResumePoint | None) -> bool:
    """Return whether the job must rather end than go on without a look at the disk."""
    return resume_point is None or resume_point.kind is ResumeKind.INITIAL or state.doubts_durable


def _scanner(state: JobState, chosen: Membership) -> Worker | None:
    """Return the worker that looks at the disk; None if none is ready, or if the storage fails."""
    scan = state[DiskScan]
    if len(scan.problems) >= MAX_FAILED_SCANS:
        return None
    if scan.worker is not None and state.worker(scan.worker) is not None:
        return scan.worker
    ready = [chosen.substitutes[rank] for rank in sorted(chosen.substitutes)]
    return next(iter(ready or state.workers_of(chosen.filled) or chosen.idle.values()), None)


def _without_scan(state: JobState) -> Act | Ending:
    """Return what a job does if no worker could tell which checkpoints the disk has."""
    scan = state[DiskScan]
    if scan.outage is not None:
        return Act(_scan_later)
    problem = scan.problems[-1] if scan.problems else "no worker has answered in time"
    text = _unreadable_text(f"the checkpoint directory cannot be listed: {problem}")
    return Ending(Outcome.UNREADABLE, text)


def _scan_later(draft: DecisionDraft) -> None:
    """Look at the disk again after an outage, if a policy lets the job wait for its end."""
    outage = draft.state[DiskScan].outage
    assert outage is not None
    draft.update(DiskScan, outage=None)
    if any(policy.retry_later(draft, *outage) for policy in policies(draft.state)):
        draft.update(DiskScan, problems=())


def _loss(state: JobState) -> Ending | None:
    """Return the end of a job without a resume point, if its checkpoints are the reason."""
    for fault in state.recovery.faults:
        bad = StorageInfo.of(fault.error).checkpoint if fault.error else None
        if bad is not None and bad.step not in state[DamagedCheckpoints].steps:
            return Ending(Outcome.UNREADABLE, _unreadable_text(bad.problem))
    if state[DamagedCheckpoints].steps:
        steps = ", ".join(map(str, state[DamagedCheckpoints].steps))
        return Ending(
            Outcome.MISCONFIGURED,
            f"no checkpoint can be used (tried: step {steps}). The job does not begin again by "
            "itself, and has changed none of them. Restore one from a copy, or choose another "
            "--checkpoint-dir for a new training",
        )
    return None
