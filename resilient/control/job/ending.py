"""The end of a job: the write of its last step, and the end of its processes.

`end` decides the outcome. If memory has a newer step than the disk, the job stays in COLLECTING
while workers write it. Then `close` enters CLOSED, and the job finishes when no process is left.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from resilient.control import events as ev
from resilient.control.job import waits
from resilient.control.job.draft import DecisionDraft
from resilient.control.job.placement import in_memory_of, needs_mesh
from resilient.control.job.resume_point import Whole, is_newer_with, newest_whole
from resilient.control.job.workers import kill_if_late, wait_for_killed
from resilient.control.model import INSIDE, Outcome, Phase, Status, WaitKind, Worker
from resilient.control.ranks import Ranks, bit, full, iterate
from resilient.control.ranks import count as count_ranks
from resilient.control.state import Drain, Ending, JobState

LAST_STEP_TIMEOUT_S = 1200.0
"""How long a finished job may take to write its last step to disk. A large state needs many
minutes, but a storage that never answers must not keep the job for ever."""


def has_finished(state: JobState) -> bool:
    """Return whether the train function has returned on every rank."""
    return state.plan is not None and count_ranks(state.roster.finished) == state.plan.world_size


def end(draft: DecisionDraft, outcome: Outcome, reason: str) -> None:
    """End the job with this outcome. If memory has a newer step than the disk, it is written to
    disk first."""
    # A write that is under way continues, even if the outcome changes.
    draft.set(ending=replace(draft.state.ending or Ending(outcome), outcome=outcome, reason=reason))
    state, last = draft.state, _last_step(draft.state)
    may_write = state.config.persists and not draft.drain_is_over
    on_disk = state.persisted_step or 0
    if may_write and last is not None and last.whole.step > on_disk:
        _write_last_step(draft, last)
        timeout_s = LAST_STEP_TIMEOUT_S if outcome is Outcome.DONE else state.config.grace_s
        draft.enter(Phase.COLLECTING)
        draft.wait(WaitKind.LAST_WRITE, f"step {last.whole.step} to be on disk", timeout_s)
        draft.why(f"{reason}; writing step {last.whole.step} to disk")
        return
    is_lost = last is None and state.committed_step > on_disk
    if may_write and is_lost and outcome is Outcome.DRAINED:
        reason += "; the newest step was not written to disk, because no process has it any more"
    close(draft, outcome, reason)


def end_drain(draft: DecisionDraft, drain: Drain) -> None:
    """End a job that was asked to stop, after its ranks have left the generation.

    Nodes that are cut off or have just returned may have a newer step than all others, and it
    should be written to disk. The job waits for them for half of the grace period, and keeps the
    other half for writing.
    """
    state, wait = draft.state, None
    returning = any(k.status in INSIDE and not k.killed for k in state.unranked.values())
    if state.config.persists and (returning or state.unreachable_nodes):
        step = max(newest_held(state), state.persisted_step or 0)
        is_unknown = state.generation.commit_status_unknown or waits.is_out_of_reach(state)
        if step < state.committed_step or is_unknown:
            until_s = drain.by_s - state.config.grace_s / 2
            wait = waits.for_newer_step(state, draft.now_s, step, until_s)
    draft.set(wait=wait)
    if wait is None:
        end(draft, Outcome.DRAINED, drain.reason)


# ---------------------------------------------------------------- the last step


class _LastStep(NamedTuple):
    """The newest step that the job can write to disk when it ends.

    Attributes:
        writers: for each shard, a worker that has it.
        from_memory: at least one shard must come from a memory checkpoint.
    """

    whole: Whole
    writers: list[Worker]
    from_memory: bool


def newest_held(state: JobState) -> int:
    """Return the newest whole step that waiting workers have or can read, or 0."""
    last = _last_step(state)
    return 0 if last is None else last.whole.step


def _last_step(state: JobState) -> _LastStep | None:
    """Return the newest whole step that waiting workers have or can read, or None."""
    members = state.plan.members if state.plan is not None else ()
    outside = [
        (worker, known.state_copies)
        for worker, known in sorted(state.unranked.items())
        if not known.killed and known.status in (Status.READY, Status.FINISHED)
    ]
    held = state.held()
    held += [(bit(len(members) + i), state_copies) for i, (_, state_copies) in enumerate(outside)]
    node_memories: Ranks = 0  # the bits that stand for the memories of nodes
    if needs_mesh(state):  # a lost shard may be in the memory of a node
        waiting = state.workers_of(state.roster.waiting & ~state.roster.killed)
        readers = {worker.node: worker for worker in (*dict(outside), *waiting)}
        in_memory = {worker: in_memory_of(state, node) for node, worker in readers.items()}
        if is_newer_with(held, in_memory.values()):
            for place, its in enumerate(in_memory.values(), len(members) + len(outside)):
                held.append((bit(place), its))
                node_memories |= bit(place)
            outside += in_memory.items()
    newest = newest_whole(held)
    if newest is None:
        return None
    inside = full(len(members))
    writers = []
    for _, ranks in sorted(newest.source_ranks.items()):
        # The state of a worker may include a section that has run after the memory checkpoint. So
        # if one shard must come from the checkpoint, all others should come from it, too.
        ranks = ranks & node_memories or ranks
        workers = state.workers_of(ranks & inside)[:1]
        workers += [outside[place][0] for place in iterate(ranks >> len(members))]
        writers.append(min(workers))
    return _LastStep(newest, writers, bool(node_memories))


def _write_last_step(draft: DecisionDraft, last: _LastStep) -> None:
    """Have the workers write the last step, unless they are doing so already."""
    ending = draft.state.ending
    assert ending is not None
    if ending.publisher is not None:
        return
    whole, writers, from_memory = last
    attempt = 0
    if whole.num_shards > 1:
        # A new leader does not know the attempts of the old one, but its clock has another value.
        attempt = max(ending.attempt + 1, int(1000 * draft.now_s))
    publisher = writers[0]
    others = frozenset(writers) - {publisher}
    draft.set_ending(publisher=publisher, shard_writers=others, attempt=attempt)
    shards: dict[Worker, list[int]] = {}
    for shard, writer in enumerate(writers):
        shards.setdefault(writer, []).append(shard)
    for writer, its in shards.items():
        draft.do(
            ev.Persist(writer, whole.step, whole.sharding_id, tuple(its), attempt, from_memory)
        )


def note_written(draft: DecisionDraft, event: ev.Persisted) -> None:
    """Close the job if this answer says that the write of its last step is over."""
    ending = draft.state.ending
    if ending is None or ending.publisher is None or event.attempt != ending.attempt:
        return
    has_failed = event.worker in ending.shard_writers and bool(event.note)
    draft.set_ending(shard_writers=ending.shard_writers - {event.worker})
    if ending.publisher == event.worker or has_failed:
        how = f"the newest step was not written to disk: {event.note}"
        if event.step is not None:
            how = f"step {draft.state.persisted_step} is on disk"
        close(draft, ending.outcome, f"{ending.reason}; {how}")


def advance_last_write(draft: DecisionDraft, ending: Ending) -> None:
    """React if a worker that writes the last step has died or takes too long.

    Another worker may have a copy, or the memory of a node may have an older step.
    """
    assert ending.publisher is not None
    writers = (ending.publisher, *ending.shard_writers)
    if draft.expired:
        reason = f"{ending.reason}; the newest step was not written to disk in time"
        close(draft, ending.outcome, reason)
    elif any(draft.state.worker(writer) is None for writer in writers):
        draft.set_ending(publisher=None)
        end(draft, ending.outcome, ending.reason)


# ---------------------------------------------------------------- the processes


def close(draft: DecisionDraft, outcome: Outcome, reason: str) -> None:
    """Tell all workers that the job has ended. The agents end when all processes are gone."""
    draft.set(ending=Ending(outcome, reason))
    draft.enter(Phase.CLOSED)
    waiting = 0 if draft.drain_is_over else draft.state.roster.waiting
    listening = draft.state.workers_of(waiting & ~draft.state.roster.killed)
    listen = set(listening)
    draft.kill([w for w in draft.living() if w not in listen], "the job has ended")
    if not listening:
        wait_for_killed(draft)
    elif outcome is Outcome.DONE:
        draft.do(ev.Close(tuple(listening)))
        draft.wait(WaitKind.EXIT, "the scripts to end after the training", None)
    else:
        draft.do(ev.Stop(tuple(listening), outcome, reason))
        draft.wait(WaitKind.EXIT, "the processes to end", draft.state.config.grace_s)
    draft.why(reason)


def advance_closed(draft: DecisionDraft) -> None:
    """Finish the job when all processes have ended, and kill those that do not end in time."""
    if not draft.anyone_living and draft.state.deadline_s is None:
        wait_for_killed(draft)  # all scripts have ended, and the other processes were killed
    kill_if_late(draft)
    if draft.anyone:
        return
    # Nodes that are cut off may still train. Announce the end only when they must have stopped,
    # because their work would be lost otherwise.
    draft.set(wait=waits.for_orphans(draft.state, draft.now_s))
    state, ending = draft.state, draft.state.ending
    assert ending is not None
    if state.wait is None:
        draft.set_ending(finished=True)
        cause = None if ending.outcome is Outcome.DONE else state.root_cause
        draft.do(ev.Finish(ending.outcome, cause, ending.reason))
