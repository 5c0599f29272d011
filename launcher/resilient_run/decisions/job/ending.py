"""The end of a job: the write of its last step, and the end of its processes.

`end` decides the outcome. If memory has a newer step than the disk, the job stays in COLLECTING
while workers write it. If a write fails, the job keeps its state and tries again until its time is
over. A job that has finished or was stopped then ends as NOT_SAVED. At last, `close` enters CLOSED,
and the job finishes when no process is left.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.model import (
    INSIDE,
    Copies,
    Group,
    Outcome,
    Phase,
    ResumeKind,
    StateCopy,
    Status,
    Wait,
    WaitKind,
    Worker,
)
from resilient.protocol.ranks import count as count_ranks
from resilient.protocol.ranks import full
from resilient.protocol.resume_point import Choice, alone, choose_copies, newest_step
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.job.orders import kill_if_late, wait_for_killed
from resilient_run.decisions.members import waits
from resilient_run.decisions.members.donors import slot_for_reader, starting_on
from resilient_run.decisions.members.placement import needs_mesh
from resilient_run.decisions.state import Drain, Ending, JobState

MAX_BACK_OFF_S = 30
"""The back-off after a failed write grows by one second with each failure, up to this time."""

NUM_CHECKED_STEPS = 2
"""The ranks check the script in this many steps; see resilient/ext/script_checks/script.py."""

_CLAIM_THE_DISK = (Outcome.DONE, Outcome.DRAINED)
"""The outcomes whose exit codes say that the newest step is on disk."""


def has_finished(state: JobState) -> bool:
    """Return whether the train function has returned on every rank."""
    return state.plan is not None and count_ranks(state.roster.finished) == state.plan.world_size


def end(draft: DecisionDraft, outcome: Outcome, reason: str) -> None:
    """End the job with this outcome. If memory has a newer step than the disk, it is written to
    disk first."""
    config = draft.state.config
    has_time = outcome in (Outcome.DONE, Outcome.OUTAGE)  # an outage may hit the write, too
    has_time |= draft.state.next_training is not None and draft.state.drain is None
    # A write that is under way continues, even if the outcome changes.
    ending = draft.state.ending or Ending(outcome)
    if (running := draft.state.recomputation) and running.is_saved and not ending.is_precaution:
        draft.see_on_disk(running.step)
    timeout_s = config.last_write_timeout_s if has_time or ending.is_precaution else config.grace_s
    draft.set(ending=replace(ending, outcome=outcome, reason=reason, by_s=draft.now_s + timeout_s))
    draft.enter(Phase.COLLECTING)
    if ending.publisher is None:
        _write_or_close(draft)
    else:
        _wait_for_disk(draft, "the last step to be on disk")


def save_first(draft: DecisionDraft, reason: str) -> None:
    """Try once to write the newest step as at the end of the job, and then continue the recovery.

    For example, the state of a rank is lost if its new process crashes or hangs in the preamble. So
    an attempt with new processes could lose steps that an end without it would have saved.
    """
    draft.set(ending=Ending(Outcome.TRAIN_FUNCTION_FAILED, is_precaution=True))
    end(draft, Outcome.TRAIN_FUNCTION_FAILED, reason)


def cut_short(draft: DecisionDraft, reason: str) -> None:
    """Correct the outcome of a job whose processes are about to be killed, with all they hold."""
    state, ending = draft.state, draft.state.ending
    assert ending is not None
    if not state.config.persists or state.plan is None or ending.outcome not in _CLAIM_THE_DISK:
        return
    has_trained = state.generation.stepped or state.plan.resume_point.step > _on_disk(state)
    if (draft.inside() and has_trained) or _is_due(state, _last_step(state, state.nodes)):
        reason = f"{reason}, so the latest step was not written to disk. {_disk_text(state)}"
        draft.set_ending(outcome=Outcome.NOT_SAVED, reason=reason)


def leave_by_s(state: JobState) -> float:
    """Return the time by which the ranks of a stopping job must have left their generation.

    If they do not leave, the job needs the other half of its time to write a memory
    checkpoint to disk.
    """
    if state.drain is None or not state.config.persists:
        return inf
    held = (its for node in state.in_memory for its in state.memory_of(node))
    is_newer = any(its.step > _on_disk(state) for its in held)
    return state.drain.write_from_s if is_newer else inf


def end_drain(draft: DecisionDraft, drain: Drain) -> None:
    """End a job that was asked to stop, after its ranks have left the generation.

    Nodes that are cut off or have just returned may have a newer step than all others, and it
    should be written to disk. The job waits for them for half of its time, and keeps the other half
    for writing.
    """
    state, wait = draft.state, None
    step = max(newest_held(state), _on_disk(state))
    if _may_be_newer_elsewhere(state, step):
        wait = waits.for_newer_step(state, draft.now_s, step, drain.write_from_s)
    draft.set(wait=wait)
    if wait is None:
        end(draft, Outcome.DRAINED, drain.reason)


def _may_be_newer_elsewhere(state: JobState, step: int) -> bool:
    """Return whether nodes that are cut off, or have just returned, may have a newer step that
    belongs on disk."""
    returning = any(k.status in INSIDE and not k.killed for k in state.unranked.values())
    if not state.config.persists or not (returning or state.records.unreachable):
        return False
    # A rank reports only its first step until it leaves the generation.
    is_unknown = state.generation.commit_status_unknown or waits.is_out_of_reach(state)
    is_unheard = state.generation.ranks_possibly_training and not state.generation.is_step_known
    return step < state.newest_usable_step or is_unknown or bool(is_unheard)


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


def newest_held(state: JobState) -> int:
    """Return the newest whole step that waiting workers have, or 0. With a mesh, a lost shard may
    be in the memory of their nodes."""
    in_memory = map(state.memory_of, _readers(state) if needs_mesh(state) else ())
    return max(newest_step(_held(state, _waiting_outside(state), in_memory)), 0)


def _held(state: JobState, outside: list[Worker], in_memory: Iterable[Copies]) -> list[Group]:
    """Return the copies of the waiting ranks and of further holders, as groups of ranks.

    A group names its holders by numbers. So the further holders get the numbers after the last
    rank, in the order of the arguments.

    Args:
        outside: waiting workers without a rank.
        in_memory: the memory checkpoints of some nodes. Each node is one holder.
    """
    others = *(state.unranked[worker].state_copies for worker in outside), *in_memory
    return state.held() + [alone(*pair) for pair in enumerate(others, _num_ranks(state))]


def _waiting_outside(state: JobState) -> list[Worker]:
    return [
        worker
        for worker, known in sorted(state.unranked.items())
        if not known.killed and known.status in (Status.READY, Status.FINISHED)
    ]


def _readers(state: JobState) -> dict[str, Worker]:
    """Return a waiting worker for each node that has one. It can read the memory of its node."""
    waiting = state.workers_of(state.roster.waiting & ~state.roster.killed)
    return {worker.node: worker for worker in (*_waiting_outside(state), *waiting)}


def _last_step(state: JobState, nodes: Iterable[str]) -> _LastStep | None:
    """Return the newest whole step of the waiting workers and the memories of these nodes."""
    outside, in_memory = _waiting_outside(state), {n: state.memory_of(n) for n in sorted(nodes)}
    first_node = _num_ranks(state) + len(outside)  # the numbers from here on stand for memories
    newest = choose_copies(_held(state, outside, in_memory.values()))
    if newest is None:
        return None
    last, names, readers = _LastStep(newest, [], set()), [*in_memory], _readers(state)
    for shard, holders in newest.holders().items():
        # As in a restore, a checkpoint that is needed for one shard gives all shards that it can.
        places = {names[i - first_node]: i for i in holders if i >= first_node}
        workers = [(readers[node], i) for node, i in places.items() if node in readers]
        of_workers = [i for i in holders if i < first_node]
        if workers := workers or _workers_among(state, of_workers, outside):
            writer, holder = min(workers)
            last.writers.append((writer, newest.copy_of(shard, holder)))
        else:
            last.unread.add(min(places))
    return last


def _workers_among(
    state: JobState, holders: list[int], outside: list[Worker]
) -> list[tuple[Worker, int]]:
    """Return these holders with their numbers; see `_held`."""
    members = state.plan.members if state.plan else ()
    size = len(members)
    return [(members[i].worker if i < size else outside[i - size], i) for i in holders]


def _num_ranks(state: JobState) -> int:
    return state.plan.world_size if state.plan is not None else 0


def _on_disk(state: JobState) -> int:
    return state.persisted_step or 0


def _disk_text(state: JobState) -> str:
    if state.persisted_step is None:
        return "No checkpoint is known to be on disk"
    return f"The latest step on disk is {state.persisted_step}"


def _is_due(state: JobState, last: _LastStep | None) -> bool:
    """Return whether this step must be written. A checkpoint of the same step may lack a section
    that the workers have, which only its writer can find out."""
    if last is None or not state.config.persists or last.whole.step < max(_on_disk(state), 1):
        return False
    if state.roll_back is not None and state.roll_back.has_disk:
        return False  # newer checkpoints may be in the way, and the next start has an older one
    if _is_refused_at_once(state, last.whole.step):
        return False
    is_written = state.ending is not None and state.ending.is_written
    has_section = last.whole.version.num_sections > 0 and not last.whole.distance
    return last.whole.step > _on_disk(state) or (has_section and not is_written)


def _is_refused_at_once(state: JobState, step: int) -> bool:
    """Return whether the checks of the first steps have ended the job. Its state lacks what the
    corrected script will protect, so that script must make these steps again."""
    is_refused = state.ending is not None and state.ending.outcome is Outcome.MISCONFIGURED
    if not is_refused or state.plan is None:
        return False
    point = state.plan.resume_point
    return point.kind is not ResumeKind.MEMORY and step <= point.step + NUM_CHECKED_STEPS


def _write_or_close(draft: DecisionDraft) -> None:
    """Begin the next attempt to write the last step, or wait for it, or close the job."""
    state, ending = draft.state, draft.state.ending
    assert ending is not None
    newest = _last_step(state, state.nodes)
    if ending.is_precaution:
        _write_once(draft, ending)
        return
    if newest is None or not _is_due(state, newest):
        _close_without_newer(draft, ending)
        return
    step = newest.whole.step
    if draft.drain_is_over or draft.now_s >= ending.by_s:
        _give_up(draft, step, ending.problem or "there was no time left")
        return
    have_readers = [start_reader(draft, node) for node in sorted(newest.unread)]
    last = _last_step(state, _readers(state)) if newest.unread else newest
    if draft.now_s < ending.retry_s:
        _wait_for_disk(draft, f"the next attempt to write step {step}", ending.retry_s)
    elif last is not None and _is_due(state, last):
        _order_write(draft, ending, last)
    elif all(have_readers):
        _wait_for_disk(draft, f"a new worker, which writes step {step} from the memory of its node")
    else:
        _give_up(draft, step, "no process can read the memory of its node")


def _write_once(draft: DecisionDraft, ending: Ending) -> None:
    """Begin the write of `save_first`, or let the recovery continue."""
    last = _last_step(draft.state, _readers(draft.state))
    if last is not None and not ending.attempt and _is_due(draft.state, last):
        _order_write(draft, ending, last)
    else:
        draft.set(ending=None, wait=None)


def _wait_for_disk(draft: DecisionDraft, text: str, until_s: float = inf) -> None:
    assert draft.state.ending is not None
    until_s = min(until_s, draft.state.ending.by_s)
    draft.set(wait=Wait(WaitKind.LAST_WRITE, text, until_s))
    draft.limit_wait()


def start_reader(draft: DecisionDraft, node: str) -> bool:
    """Start a worker on this node, unless one is starting. Return False if no slot is left."""
    if starting_on(draft.state, node):
        return True
    if (slot := slot_for_reader(draft.state, node)) is not None:
        draft.launch(slot, node)
    return slot is not None


def _order_write(draft: DecisionDraft, ending: Ending, last: _LastStep) -> None:
    """Have the workers write the last step."""
    whole, writers = last.whole, [writer for writer, _ in last.writers]
    # A new leader does not know the attempts of the old one, but its clock has another value.
    # A monotonic clock may have any origin.
    attempt = max(ending.attempt + 1, int(1000 * abs(draft.now_s)))
    publisher = writers[0]
    others = frozenset(writers) - {publisher}
    draft.set_ending(publisher=publisher, shard_writers=others, attempt=attempt)
    copies: dict[Worker, list[StateCopy]] = {}
    for writer, state_copy in last.writers:
        copies.setdefault(writer, []).append(state_copy)
    # The small state of a dead rank is only in memory, and a full disk has refused that of every
    # rank. After an anomaly, the ranks have left that of another step. A worker on their node
    # passes it on, or else one on the next node.
    has_left = 0 if ending.num_failures or draft.state.has_anomaly else draft.state.roster.alive
    lacking = draft.state.workers_of(full(_num_ranks(draft.state)) & ~has_left)
    readers, plan = _readers(draft.state), draft.state.plan
    nodes = {its.node for its in lacking}
    nodes = {node if node in readers or plan is None else plan.next_node(node) for node in nodes}
    nodes -= {writer.node for writer in writers}
    copies |= {its: [] for node, its in sorted(readers.items()) if node in nodes}
    for writer, its in copies.items():
        draft.do(ev.Persist(writer, whole.step, tuple(its), attempt))
    _wait_for_disk(draft, f"step {whole.step} to be on disk")
    draft.why(f"{ending.reason}; writing step {whole.step} to disk")


def note_written(draft: DecisionDraft, event: ev.Persisted) -> None:
    """End the attempt to write the last step, if this answer says that it is over."""
    ending = draft.state.ending
    if ending is None or ending.publisher is None or event.attempt != ending.attempt:
        return
    if event.poison is not None and not draft.state.has_anomaly:
        draft.keep_only_checkpoints()
        outcome = (
            Outcome.TRAIN_FUNCTION_FAILED if ending.outcome is Outcome.DONE else ending.outcome
        )
        reason = f"{ending.reason}; step {event.poison.step} is given up, because {event.poison}"
        draft.set_ending(outcome=outcome, reason=reason, publisher=None, shard_writers=frozenset())
    elif event.note:
        num_failures = ending.num_failures + 1
        retry_s = draft.now_s + min(num_failures, MAX_BACK_OFF_S)
        draft.set_ending(problem=event.note, num_failures=num_failures, retry_s=retry_s)
        draft.set_ending(publisher=None, shard_writers=frozenset())
    elif event.worker == ending.publisher:
        draft.set_ending(publisher=None, shard_writers=frozenset(), is_written=True)


def is_of_shard(state: JobState, event: ev.Persisted) -> bool:
    """Return whether this answer only says that one of the further shards is written."""
    ending = state.ending
    if ending is None or event.attempt != ending.attempt or event.note or event.poison is not None:
        return False
    return ending.publisher not in (None, event.worker)


def note_shards(draft: DecisionDraft, events: Sequence[ev.Persisted]) -> None:
    """Note these answers, for which `is_of_shard` holds. The job no longer needs their workers."""
    assert draft.state.ending is not None
    for event in events:
        draft.see_on_disk(event.step)
    written = {event.worker for event in events}
    draft.set_ending(shard_writers=draft.state.ending.shard_writers - written)


def advance_last_write(draft: DecisionDraft, ending: Ending) -> None:
    """Go on if the attempt to write the last step is over, or if one of its workers has died.

    Another worker may have a copy, or the memory of a node may have an older step.
    """
    publisher = ending.publisher
    if publisher and not draft.expired and draft.are_alive((publisher, *ending.shard_writers)):
        return
    draft.set_ending(publisher=None)
    _write_or_close(draft)


def _close_without_newer(draft: DecisionDraft, ending: Ending) -> None:
    """Close a job of which no memory has a newer step than the disk."""
    state, reason = draft.state, ending.reason
    last_step = state.generation.finished_step
    if state.config.persists and ending.outcome is Outcome.DONE and last_step > _on_disk(state):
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
    if ending.is_written:
        reason += f"; step {state.persisted_step} is on disk"
    outcome = ending.outcome
    if outcome is Outcome.DRAINED and _is_cut_short(state):
        reason += "; the steps since then will be repeated, because the last one was not finished"
    elif outcome is Outcome.DRAINED and (num_lost := _num_lost_steps(state)):
        steps = "1 step is" if num_lost == 1 else f"{num_lost} steps are"
        reached = _on_disk(state) + num_lost
        why = "the new code was still on probation"  # such steps do not count yet
        assert state.plan is not None
        if state.probation is None or state.plan.resume_point.step > _on_disk(state):
            outcome, why = Outcome.NOT_SAVED, f"no whole copy of step {reached} was left"
        reason += f"; {steps} lost, because {why}"
    close(draft, outcome, reason)


def _is_cut_short(state: JobState) -> bool:
    """Return whether a stop has interrupted the code after the commit of a step, such as a section.
    The newest memory checkpoint is then the newest state from which the training can continue."""
    generation, config = state.generation, state.config
    is_open = generation.complete_step is not None and generation.complete_step < generation.step
    return is_open and config.persists and state.has_memory_checkpoint


def _num_lost_steps(state: JobState) -> int:
    """Return how far the disk is behind the last generation. Steps that are wrong or not complete
    are no loss."""
    if state.plan is None or not state.config.persists or state.doubts_disk or state.has_anomaly:
        return 0
    step, complete_step = state.generation.step, state.generation.complete_step
    step = step if complete_step is None else min(step, complete_step)
    return max(0, max(step, state.plan.resume_point.step) - _on_disk(state))


def _give_up(draft: DecisionDraft, step: int, problem: str) -> None:
    """Close a job whose last step is not on disk. Its scripts may still save the model."""
    state, ending = draft.state, draft.state.ending
    assert ending is not None
    reason = f"{ending.reason}; step {step} was not written to disk: {problem}. {_disk_text(state)}"
    outcome = Outcome.NOT_SAVED if ending.outcome in _CLAIM_THE_DISK else ending.outcome
    close(draft, outcome, reason, has_returned=ending.outcome is Outcome.DONE)


# ---------------------------------------------------------------- the processes


def close(
    draft: DecisionDraft, outcome: Outcome, reason: str, *, has_returned: bool = False
) -> None:
    """Tell all workers that the job has ended. The agents end when all processes are gone.

    Args:
        has_returned: the train function has returned on every rank, whatever the outcome is.
    """
    scripts_go_on = has_returned or outcome is Outcome.DONE
    draft.set(ending=Ending(outcome, reason, scripts_go_on=scripts_go_on))
    draft.enter(Phase.CLOSED)
    waiting = 0 if draft.drain_is_over else draft.state.roster.waiting
    listening = draft.state.workers_of(waiting & ~draft.state.roster.killed)
    listen = set(listening)
    draft.kill([w for w in draft.living() if w not in listen], "the job has ended")
    if not listening:
        wait_for_killed(draft)
    elif scripts_go_on:
        draft.do(ev.Close(tuple(listening), outcome, reason))
        draft.wait(WaitKind.EXIT, "the scripts to end after the training", None)
    else:
        drain = draft.state.drain
        draft.do(ev.Stop(tuple(listening), outcome, reason, drain.signum if drain else None))
        draft.wait(WaitKind.EXIT, "the processes to end", draft.state.config.grace_s)
    draft.why(reason)


def note_successes(draft: DecisionDraft, events: Iterable[ev.WorkerExited]) -> None:
    """Note the scripts that have got to their end. The later loss of their nodes does no harm."""
    if draft.state.ending is not None:
        ranks = draft.bits(event.worker for event in events if event.status == 0)
        draft.set_ending(succeeded=draft.state.ending.succeeded | ranks)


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
        _finish(draft, ending)


def _why_unfinished(state: JobState) -> str:
    """Return why a script that ends with this job has not succeeded, or ""."""
    training = state.config.training
    if training.unfinished <= (training.number if state.managed else 0):
        return ""
    return (
        f"the script has ended without training {training.unfinished}, which had begun, so a call "
        "may have got the result of another one. Make the same calls in each start, or choose "
        "another --checkpoint-dir"
    )


def _is_deserted(state: JobState, ending: Ending) -> bool:
    """Return whether all nodes with ranks are lost, and some script may not have got to its end."""
    plan = state.plan
    if plan is None or ending.succeeded == full(plan.world_size):
        return False
    return state.nodes.keys().isdisjoint(plan.nodes)


def _finish(draft: DecisionDraft, ending: Ending) -> None:
    """Announce the end of the job, and the training that follows it."""
    state, outcome, reason = draft.state, ending.outcome, ending.reason
    following = state.next_training
    is_later = following is not None and following.number > state.config.training.number
    if is_later and state.drain is not None and outcome is Outcome.DONE:
        outcome, reason = Outcome.DRAINED, f"{state.drain.reason} between two trainings"
    if (
        _is_deserted(state, ending)
        and ending.scripts_go_on
        and outcome is Outcome.DONE
        and not is_later
    ):
        outcome = Outcome.NODE_LOST  # further trainings may have been to come
        reason = "all nodes with ranks were lost after the training, before the end of the script"
    if outcome is Outcome.DONE and not is_later and (why := _why_unfinished(state)):
        outcome, reason = Outcome.UNRECOVERABLE, why
    if state.drain is not None or (is_later and outcome is not Outcome.DONE):
        following = None
    draft.set_ending(outcome=outcome, reason=reason, finished=True)
    cause = None if outcome in (Outcome.DONE, Outcome.NOT_SAVED) else state.root_cause
    draft.do(ev.Finish(outcome, cause, reason, following))
