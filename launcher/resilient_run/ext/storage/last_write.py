"""The write of the last step, with which a job ends.

If memory has a newer step than the disk, the job stays in COLLECTING while workers write it. If a
write fails, the job keeps its state and tries again until its time is over. A job that has finished
or was stopped then ends as NOT_SAVED.
"""

from collections.abc import Iterable, Sequence
from math import inf
from typing import NamedTuple

from resilient.core.protocol.model import INSIDE, Outcome, StateCopy, Wait, WaitKind, Worker
from resilient.core.protocol.ranks import full
from resilient.core.protocol.resume_point import Choice, choose_copies
from resilient.core.protocol.storage import Persist, Persisted
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.ending import close
from resilient_run.core.decisions.job.orders import start_reader
from resilient_run.core.decisions.members import waits
from resilient_run.core.decisions.members.holders import (
    held_by_waiting,
    newest_held,
    num_ranks,
    readers_by_node,
    waiting_outside,
)
from resilient_run.core.decisions.policy import policies
from resilient_run.core.decisions.state import Drain, Ending, EndingPart, JobState

MAX_BACK_OFF_S = 30
"""The back-off after a failed write grows by one second with each failure, up to this time."""

_CLAIM_THE_DISK = (Outcome.DONE, Outcome.DRAINED)
"""The outcomes whose exit codes say that the newest step is on disk."""


class LastWrite(EndingPart, frozen=True):
    """The attempts to write the last step.

    Attributes:
        by_s: when the job gives up the write.
        publisher: the worker that writes the last step to disk; None if no write is under way.
        shard_writers: the workers that still write further shards of that step.
        attempt: identifies the current attempt to write that step; see `Persist`.
        problem: why the last attempt has failed; "" if none has.
        num_failures: the number of attempts that have failed.
        retry_s: no attempt begins before this time.
        is_written: an attempt has succeeded.
    """

    by_s: float = -inf
    publisher: Worker | None = None
    shard_writers: frozenset[Worker] = frozenset()
    attempt: int = 0
    problem: str = ""
    num_failures: int = 0
    retry_s: float = -inf
    is_written: bool = False


def begin(draft: DecisionDraft, begun: news.EndBegun) -> None:
    """Set the time limit of the write. One that is under way continues."""
    config = draft.state.config
    timeout_s = config.last_write_timeout_s if begun.has_time else config.grace_s
    draft.update(LastWrite, by_s=draft.now_s + timeout_s)
    if draft.state[LastWrite].publisher is not None:
        _wait_for_disk(draft, "the last step to be on disk")


def delay_stop(state: JobState, drain: Drain, now_s: float) -> Wait | None:
    """Return the wait for nodes that are cut off or have just returned, if there is one.

    They may have a newer step than all others, and it should be written to disk. The job waits for
    them for half of its time, and keeps the other half for writing.
    """
    step = max(newest_held(state), _on_disk(state))
    if not _may_be_newer_elsewhere(state, step):
        return None
    return waits.for_newer_step(state, now_s, step, drain.write_from_s)


def cut_short(draft: DecisionDraft, cut: news.CutShort) -> None:
    """Correct the outcome of a job whose processes are about to be killed, with all they hold."""
    state, ending = draft.state, draft.state.ending
    assert ending is not None
    if state.plan is None or ending.outcome not in _CLAIM_THE_DISK:
        return
    has_trained = state.generation.stepped or state.plan.resume_point.step > _on_disk(state)
    if (draft.inside() and has_trained) or _is_due(state, _last_step(state, state.nodes)):
        reason = f"{cut.reason}, so the latest step was not written to disk. {_disk_text(state)}"
        draft.set_ending(outcome=Outcome.NOT_SAVED, reason=reason)


def leave_by_s(state: JobState) -> float:
    """Return the time by which the ranks of a stopping job must have left their generation.

    If they do not leave, the job needs the other half of its time to write a memory
    checkpoint to disk.
    """
    if state.drain is None:
        return inf
    held = (copy for node in state.in_memory for copy in state.memory_of(node))
    is_newer = any(copy.step > _on_disk(state) for copy in held)
    return state.drain.write_from_s if is_newer else inf


def _may_be_newer_elsewhere(state: JobState, step: int) -> bool:
    """Return whether nodes that are cut off, or have just returned, may have a newer step that
    belongs on disk."""
    returning = any(k.status in INSIDE and not k.killed for k in state.unranked.values())
    if not (returning or state.records.unreachable):
        return False
    # A rank reports only its first step until it leaves the generation.
    is_unknown = state.generation.commit_status_unknown or waits.is_out_of_reach(state)
    is_unheard = state.generation.ranks_possibly_training and not state.generation.is_step_known
    return step < state.committed_step or is_unknown or bool(is_unheard)


# ---------------------------------------------------------------- the last step


class _LastStep(NamedTuple):
    """The newest step that some workers and nodes have together.

    Attributes:
        writers: for each shard, a worker that has it or can read it, and its copy.
        unread: the nodes whose memory is needed, but on which no worker waits. Their shards are
            missing in `writers`.
    """

    whole: Choice
    writers: list[tuple[Worker, StateCopy]]
    unread: set[str]


def _last_step(state: JobState, nodes: Iterable[str]) -> _LastStep | None:
    """Return the newest whole step of the waiting workers and the memories of these nodes."""
    outside, in_memory = waiting_outside(state), {n: state.memory_of(n) for n in sorted(nodes)}
    first_node = num_ranks(state) + len(outside)  # the numbers from here on stand for memories
    newest = choose_copies(held_by_waiting(state, outside, in_memory.values()))
    if newest is None:
        return None
    last, names, readers = _LastStep(newest, [], set()), [*in_memory], readers_by_node(state)
    for shard, holders in newest.holders().items():
        # As in a restore, a checkpoint that is needed for one shard gives all shards that it can.
        places = {names[i - first_node]: i for i in holders if i >= first_node}
        workers = [(readers[node], i) for node, i in places.items() if node in readers]
        of_workers = [i for i in holders if i < first_node]
        if workers := workers or _workers_among(state, of_workers, outside):
            writer, holder = min(
                workers, key=lambda its: (its[0].node in state.records.leaving, its)
            )
            last.writers.append((writer, newest.copy_of(shard, holder)))
        else:
            last.unread.add(min(places))
    return last


def _workers_among(
    state: JobState, holders: list[int], outside: list[Worker]
) -> list[tuple[Worker, int]]:
    """Return these holders with their numbers; see `held_by_waiting`."""
    members = state.plan.members if state.plan else ()
    size = len(members)
    return [(members[i].worker if i < size else outside[i - size], i) for i in holders]


def _on_disk(state: JobState) -> int:
    return state.durable_step or 0


def _disk_text(state: JobState) -> str:
    if state.durable_step is None:
        return "No checkpoint is known to be on disk"
    return f"The latest step on disk is {state.durable_step}"


def _is_due(state: JobState, last: _LastStep | None) -> bool:
    """Return whether this step must be written. A checkpoint of the same step may lack a section
    that the workers have, which only its writer can find out."""
    if last is None or last.whole.step < max(_on_disk(state), 1):
        return False
    if not all(policy.may_save(state, last.whole.step) for policy in policies(state)):
        return False
    is_written = state[LastWrite].is_written
    has_section = last.whole.version.num_sections > 0 and not last.whole.distance
    return last.whole.step > _on_disk(state) or (has_section and not is_written)


def _write_or_close(draft: DecisionDraft) -> None:
    """Begin the next attempt to write the last step, or wait for it, or close the job."""
    state, ending = draft.state, draft.state.ending
    assert ending is not None
    if ending.is_precaution:
        _write_once(draft, ending)
        return
    newest, write = _last_step(state, state.nodes), state[LastWrite]
    if newest is None or not _is_due(state, newest):
        _close_without_newer(draft, ending)
        return
    step = newest.whole.step
    if draft.drain_is_over or draft.now_s >= write.by_s:
        _give_up(draft, step, write.problem or "there was no time left")
        return
    have_readers = [start_reader(draft, node) for node in sorted(newest.unread)]
    last = _last_step(state, readers_by_node(state)) if newest.unread else newest
    if draft.now_s < write.retry_s:
        _wait_for_disk(draft, f"the next attempt to write step {step}", write.retry_s)
    elif last is not None and _is_due(state, last):
        _order_write(draft, ending, last)
    elif all(have_readers):
        _wait_for_disk(draft, f"a new worker, which writes step {step} from the memory of its node")
    else:
        _give_up(draft, step, "no process can read the memory of its node")


def _write_once(draft: DecisionDraft, ending: Ending) -> None:
    """Begin the write of `save_first`, or let the recovery continue."""
    last = _last_step(draft.state, readers_by_node(draft.state))
    if last is not None and not draft.state[LastWrite].attempt and _is_due(draft.state, last):
        _order_write(draft, ending, last)
    else:
        draft.set(ending=None, wait=None)


def _wait_for_disk(draft: DecisionDraft, text: str, until_s: float = inf) -> None:
    until_s = min(until_s, draft.state[LastWrite].by_s)
    draft.set(wait=Wait(WaitKind.LAST_WRITE, text, until_s))
    draft.limit_wait()


def _order_write(draft: DecisionDraft, ending: Ending, last: _LastStep) -> None:
    """Have the workers write the last step."""
    write = draft.state[LastWrite]
    whole, writers = last.whole, [writer for writer, _ in last.writers]
    # A new leader does not know the attempts of the old one, but its clock has another value.
    # A monotonic clock may have any origin.
    attempt = max(write.attempt + 1, int(1000 * abs(draft.now_s)))
    publisher = writers[0]
    others = frozenset(writers) - {publisher}
    draft.update(LastWrite, publisher=publisher, shard_writers=others, attempt=attempt)
    copies: dict[Worker, list[StateCopy]] = {}
    for writer, state_copy in last.writers:
        copies.setdefault(writer, []).append(state_copy)
    # The small state of a dead rank is only in memory, and a full disk has refused that of every
    # rank. After an anomaly, the ranks have left that of another step. A worker on their node
    # passes it on, or else one on the next node.
    has_left = 0 if write.num_failures or draft.state.is_distrusted else draft.state.roster.alive
    lacking = draft.state.workers_of(full(num_ranks(draft.state)) & ~has_left)
    readers, plan = readers_by_node(draft.state), draft.state.plan
    nodes = {worker.node for worker in lacking}
    nodes = {node if node in readers or plan is None else plan.next_node(node) for node in nodes}
    nodes -= {writer.node for writer in writers}
    copies |= {reader: [] for node, reader in sorted(readers.items()) if node in nodes}
    for writer, own in copies.items():
        draft.do(Persist(writer, whole.step, tuple(own), attempt))
    _wait_for_disk(draft, f"step {whole.step} to be on disk")
    draft.why(f"{ending.reason}; writing step {whole.step} to disk")


def note_written(draft: DecisionDraft, event: Persisted) -> None:
    """End the attempt to write the last step, if this answer says that it is over."""
    ending, write = draft.state.ending, draft.state[LastWrite]
    if ending is None or write.publisher is None or event.attempt != write.attempt:
        return
    if event.poison is not None and not draft.state.is_distrusted:
        draft.keep_only_checkpoints()
        outcome = (
            Outcome.TRAIN_FUNCTION_FAILED if ending.outcome is Outcome.DONE else ending.outcome
        )
        reason = f"{ending.reason}; step {event.poison.step} is given up, because {event.poison}"
        draft.set_ending(outcome=outcome, reason=reason)
        draft.update(LastWrite, publisher=None, shard_writers=frozenset())
    elif event.note:
        num_failures = write.num_failures + 1
        retry_s = draft.now_s + min(num_failures, MAX_BACK_OFF_S)
        draft.update(LastWrite, problem=event.note, num_failures=num_failures, retry_s=retry_s)
        draft.update(LastWrite, publisher=None, shard_writers=frozenset())
    elif event.worker == write.publisher:
        draft.update(LastWrite, publisher=None, shard_writers=frozenset(), is_written=True)


def is_of_shard(state: JobState, event: Persisted) -> bool:
    """Return whether this answer only says that one of the further shards is written."""
    write = state[LastWrite]
    if event.attempt != write.attempt or event.note or event.poison is not None:
        return False
    return write.publisher not in (None, event.worker)


def note_shards(draft: DecisionDraft, events: Sequence[Persisted]) -> None:
    """Note these answers, for which `is_of_shard` holds. The job no longer needs their workers."""
    for event in events:
        draft.see_durable(event.step)
    written = {event.worker for event in events}
    draft.update(LastWrite, shard_writers=draft.state[LastWrite].shard_writers - written)


def advance(draft: DecisionDraft) -> None:
    """Go on if the attempt to write the last step is over, or if one of its workers has died.

    Another worker may have a copy, or the memory of a node may have an older step.
    """
    write = draft.state[LastWrite]
    publisher = write.publisher
    if publisher and not draft.expired and draft.are_alive((publisher, *write.shard_writers)):
        return
    draft.update(LastWrite, publisher=None)
    _write_or_close(draft)


def _close_without_newer(draft: DecisionDraft, ending: Ending) -> None:
    """Close a job of which no memory has a newer step than the disk."""
    state, reason = draft.state, ending.reason
    last_step = state.generation.finished_step
    if ending.outcome is Outcome.DONE and last_step > _on_disk(state):
        problem = (
            "the script has overwritten its parameters, and no copy of them was made. Load other "
            "weights into a copy of the model"
        )
        _give_up(draft, last_step, problem)
        return
    if ending.outcome is Outcome.DRAINED and _may_be_newer_elsewhere(state, _on_disk(state)):
        why = "nodes that did not answer in time may have a newer step than the disk"
        close(draft, Outcome.NOT_SAVED, f"{reason}; {why}. {_disk_text(state)}")
        return
    if state[LastWrite].is_written:
        reason += f"; step {state.durable_step} is on disk"
    outcome = ending.outcome
    if outcome is Outcome.DRAINED and _is_cut_short(state):
        steps = "1 step" if (num_lost := _num_lost_steps(state)) == 1 else f"{num_lost} steps"
        reason += f"; {steps} will be repeated, because the stop had to interrupt the training"
    elif outcome is Outcome.DRAINED and (num_lost := _num_lost_steps(state)):
        steps = "1 step is" if num_lost == 1 else f"{num_lost} steps are"
        reached = _on_disk(state) + num_lost
        why = "the new code was still on probation"  # such steps do not count yet
        assert state.plan is not None
        if not state.is_provisional or state.plan.resume_point.step > _on_disk(state):
            outcome, why = Outcome.NOT_SAVED, f"no whole copy of step {reached} was left"
        reason += f"; {steps} lost, because {why}"
    close(draft, outcome, reason)


def _is_cut_short(state: JobState) -> bool:
    """Return whether a stop has had to interrupt a step, such as one with a long section. The
    newest memory checkpoint is then the newest state from which the training can continue."""
    has_other_cause = state.recovery.faults or state.is_provisional
    return not has_other_cause and state.has_memory_checkpoint and _num_lost_steps(state) > 0


def _num_lost_steps(state: JobState) -> int:
    """Return how far the disk is behind the last generation. Wrong steps are no loss."""
    if state.plan is None or state.doubts_durable or state.is_distrusted:
        return 0
    return max(0, max(state.generation.step, state.plan.resume_point.step) - _on_disk(state))


def _give_up(draft: DecisionDraft, step: int, problem: str) -> None:
    """Close a job whose last step is not on disk. Its scripts may still save the model."""
    state, ending = draft.state, draft.state.ending
    assert ending is not None
    reason = f"{ending.reason}; step {step} was not written to disk: {problem}. {_disk_text(state)}"
    outcome = Outcome.NOT_SAVED if ending.outcome in _CLAIM_THE_DISK else ending.outcome
    close(draft, outcome, reason, has_returned=ending.outcome is Outcome.DONE)
