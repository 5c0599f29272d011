"""Moves a job from one phase to the next, for example from RUNNING to STOPPING after a fault.

`advance` runs after every event, and takes each transition whose condition holds. Such a condition
depends on all ranks. For example, every rank has reported, every dead rank has a replacement, or a
time limit has passed. The handlers of single events (coordinator.py) only record what has happened,
and react if the reaction does not depend on other ranks.
"""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

from msgspec.structs import replace

from resilient.control import events as ev
from resilient.control.job.draft import DecisionDraft
from resilient.control.job.membership import (
    Membership,
    choose_members,
    held_by,
    members_of,
    memory_checkpoints_for,
)
from resilient.control.job.placement import (
    FULLY_SHARDED,
    PlacedMesh,
    held_by_all,
    in_memory_of,
    lay_out,
    needs_mesh,
    place_of,
    resume_point_with_donors,
    show,
    why_no_mesh,
    without_waiting,
)
from resilient.control.job.policy import count_deaths, is_too_full_to_recover, judge
from resilient.control.job.resume_point import (
    Whole,
    is_newer_with,
    lost_shards,
    lost_text,
    newest_resume_point,
    newest_whole,
)
from resilient.control.job.scale_up import scale_up_due_s, script_scale_up_due_s
from resilient.control.job.standby import Standby, slots_of, usable_nodes
from resilient.control.model import (
    INSIDE,
    SIGKILL_STATUS,
    Fault,
    FaultKind,
    Group,
    JobState,
    Member,
    Outcome,
    Phase,
    Plan,
    ResumeKind,
    ResumePoint,
    Roster,
    Slot,
    Status,
    Worker,
    runs_of,
)
from resilient.control.ranks import Ranks, bit, from_ranks, from_spans, full, iterate
from resilient.control.ranks import count as count_ranks

MAX_SPARE_DEATHS = 3
_NODE_OF = operator.attrgetter("node")
MAX_RESUME_STEPS = 1000
LAST_STEP_TIMEOUT_S = 1200.0
"""How long a finished job may take to write its last step to disk. A large state needs many
minutes, but a storage that never answers must not keep the job for ever."""


def terminate_group(draft: DecisionDraft, signum: int, reason: str) -> None:
    """End all processes of an unmodified script. They are killed when the grace period is over."""
    for worker in draft.living():
        draft.do(ev.TerminateWorker(worker, signum))
    draft.enter(Phase.STOPPING, draft.state.config.grace_s)
    draft.why(reason)


def abort(draft: DecisionDraft, reason: str) -> None:
    """Let all ranks leave the current generation, and wait until they have done so."""
    assert draft.state.plan is not None
    inside = draft.inside()
    donors = [worker for worker, _ in draft.state.plan.donors if worker in draft.state.unranked]
    if inside or donors:
        workers = tuple(sorted([*draft.workers(inside), *donors]))
        draft.do(ev.AbortGeneration(draft.state.plan.generation, workers, reason))
    bound_s = max(draft.state.config.interrupt_timeout_s, 3 * (draft.state.usual_step_s or 0.0))
    draft.set(grace_extended=False)
    draft.enter(Phase.STOPPING, bound_s)
    draft.why(reason)


def count(draft: DecisionDraft, faults: Iterable[Fault]) -> None:
    """Count these deaths, and exclude the slots that have died too often."""
    state, excluded = count_deaths(draft.state, tuple(faults))
    draft.set(deaths=state.deaths)
    exclude(draft, excluded)


def exclude(draft: DecisionDraft, slots: Iterable[Slot]) -> None:
    """Exclude these slots, so that they get no rank any more."""
    for slot in slots:
        draft.set(excluded=draft.state.excluded | {slot})
        died = draft.state.deaths.get(slot, 0)
        draft.do(ev.ExcludeSlot(slot, f"{died} deaths without a committed step"))


def staff(draft: DecisionDraft, only: str | None = None, *, needed: bool = False) -> None:
    """Start the missing workers that should wait for a rank.

    On a node that has ranks, these are the spares and the workers of idle slots. Any other node
    gets a worker for each slot, so that it can replace a lost node at once.

    Args:
        only: the node to check; None: check all nodes.
        needed: there are too few ranks, so start workers even if `config.replace` is False.
    """
    state = draft.state
    needed = needed or state.config.replace or state.min_nodes_deadline_s is not None
    if not needed or not state.managed or state.plan is None or state.draining is not None:
        return
    unranked = state.unranked.items()
    living = {w: k.slot for w, k in unranked if not k.killed and only in (None, w.node)}
    num_unranked = Counter(map(_NODE_OF, living))
    taken = set(living.values())
    are_useful = state.can_have_spares and state.num_spare_deaths < MAX_SPARE_DEATHS
    spares = state.config.num_spares if state.config.replace and are_useful else 0
    nodes = state.nodes.keys() if only is None else {only}
    lacking = {node for node in nodes if num_unranked.get(node, 0) < spares}
    idle = [slot for slot in state.plan.idle if slot.node in nodes and slot not in state.excluded]
    for node in sorted(lacking.union(nodes - state.plan.nodes, map(_NODE_OF, idle))):
        if state.plan.ranks_on(node):
            for slot in idle:
                if slot.node == node and slot not in taken:
                    draft.launch(slot, node)
            for _ in range(spares - num_unranked[node]):
                draft.launch(None, node)
        else:
            for slot in slots_of(state, node):
                if slot not in taken:
                    draft.launch(slot, node)


def advance(draft: DecisionDraft) -> None:
    """Take every transition whose condition holds now."""
    while True:
        before = draft.state
        _ADVANCE[draft.state.phase](draft)
        if draft.state.phase is before.phase or draft.state.finished:
            return


def _advance_forming(draft: DecisionDraft) -> None:
    """Start the first workers, and publish the first plan when all of them have reached the train
    function."""
    state = draft.state
    if state.plan is None:
        if _wait_for_first_nodes(draft):
            store = state.stores.get(state.num_restarts)
            if store is not None:
                _form(draft, store)
    elif state.managed:
        if draft.expired and state.min_nodes_deadline_s is None:
            unranked = draft.state.unranked
            # One worker that never reaches the train function would block the job for ever.
            late = [
                w for w in draft.living(Status.STARTING) if w not in unranked or unranked[w].slot
            ]
            kill_late(draft, late, "did not reach the train function in time")
            draft.enter(Phase.FORMING, state.config.start_timeout_s)
        _try_plan(draft)
    elif not state.roster.alive:
        close(draft, Outcome.DONE, "every process of the script has ended with exit code 0")
    else:
        _restart_on_more_nodes(draft)


def _restart_on_more_nodes(draft: DecisionDraft) -> None:
    """Restart an unmodified script, as torchrun does, when nodes have come that it can use."""
    due_s = script_scale_up_due_s(draft.state)
    if due_s is not None and draft.now_s >= due_s:
        draft.set(num_scale_ups=draft.state.num_scale_ups + 1)
        terminate_group(draft, 15, "the script restarts, because more nodes have joined")
    elif due_s != draft.state.deadline_s:
        draft.set(deadline_s=due_s)


def _wait_for_first_nodes(draft: DecisionDraft) -> bool:
    """Return whether the job starts now, with the nodes that are there.

    It starts at once when the maximum number of nodes has joined. When only the minimum has joined,
    it waits for further nodes until the last call is over. A later scale-up would interrupt every
    rank.
    """
    _note_asked_ranks(draft, draft.state.nodes.values())
    state, config = draft.state, draft.state.config
    num_slots = sum(state.nodes.values()) - sum(s.node in state.nodes for s in state.excluded)
    num_nodes = len(usable_nodes(state))
    shortage = ""
    if num_nodes < config.min_nodes:
        shortage = f"{num_nodes} of at least {config.min_nodes} nodes have joined"
    elif num_slots < state.min_world_size:
        shortage = f"{num_slots} of at least {state.min_world_size} slots are there{_hint(state)}"
    if shortage:
        draft.set(last_call_over=False)
        if state.nodes or state.min_nodes_deadline_s is not None:
            _wait_for_nodes(draft, shortage)
        else:
            # All nodes have left during the last call, so its time limit does not apply any more.
            draft.set(deadline_s=None)
        return False
    if num_nodes >= config.max_nodes or state.last_call_over:
        draft.set(deadline_s=None, min_nodes_deadline_s=None)
        return True
    if state.min_nodes_deadline_s is not None or state.deadline_s is None:
        draft.set(min_nodes_deadline_s=None)
        draft.enter(Phase.FORMING, config.last_call_s)
    elif draft.expired:
        draft.set(last_call_over=True, deadline_s=None)
        return True
    return False


def _note_asked_ranks(draft: DecisionDraft, sizes: Iterable[int]) -> None:
    """Note how many ranks the user has asked for at least, if the nodes have these numbers of
    slots."""
    draft.set(num_asked_ranks=sum(sorted(sizes)[: draft.state.config.min_nodes]) or 1)


def _hint(state: JobState) -> str:
    """Name the options that allow fewer ranks, as the end of a sentence."""
    if state.config.min_world_size is not None or not state.config.replace:
        return ""
    return " (--min-world-size, --nnodes MIN:MAX or --replace no would allow fewer ranks)"


def _wait_for_nodes(
    draft: DecisionDraft, why: str, outcome: Outcome = Outcome.UNRECOVERABLE
) -> None:
    """Keep the state and wait for more nodes, because there are fewer nodes or ranks than the
    minimum. End the job if no others can come, or if they do not come in time.

    Args:
        outcome: how the job ends in this case.
    """
    config = draft.state.config
    by_s = draft.state.min_nodes_deadline_s
    if by_s is None and draft.state.may_grow:
        by_s = draft.now_s + config.min_nodes_timeout_s
        draft.set(min_nodes_deadline_s=by_s)
        staff(draft)
        draft.why(f"{why}: waiting for others")
    if by_s is None:
        end(draft, outcome, why)
    elif draft.now_s >= by_s:
        end(
            draft,
            outcome,
            f"{why}, and no others joined within {config.min_nodes_timeout_s:g} s. Start "
            "resilient-run on the other nodes, too, with the same --rdzv-id and --rdzv-endpoint",
        )
    else:
        draft.set(deadline_s=by_s)


def kill_late(draft: DecisionDraft, workers: Iterable[Worker], reason: str) -> None:
    """Kill workers that do not reach the train function. Each counts as a death of its slot."""
    for worker in workers:
        note = {"status": SIGKILL_STATUS, "note": reason}
        draft.fault(FaultKind.HUNG, worker, 0, **note)
        draft.kill([worker], reason)
        count(draft, draft.state.faults[-1:])


def _form(draft: DecisionDraft, store: tuple[str, int]) -> None:
    """Make the first plan: one worker in every slot, with ranks in the order of nodes and slots."""
    damaged = {slot.node for slot in draft.state.excluded}
    best = sorted(usable_nodes(draft.state), key=lambda node: (node in damaged, node))
    nodes = sorted(best[: draft.state.config.max_nodes])
    _note_asked_ranks(draft, (draft.state.nodes[node] for node in nodes))
    slots = [slot for node in nodes for slot in slots_of(draft.state, node)]
    first = draft.state.next_number
    running = {
        known.slot: w for w, known in sorted(draft.state.unranked.items()) if not known.killed
    }
    members = tuple(
        Member(rank, slot, running.get(slot) or Worker(slot.node, first + rank))
        for rank, slot in enumerate(slots)
    )
    generation = draft.state.num_restarts
    plan = Plan(generation, runs_of(members), store, ResumePoint(ResumeKind.INITIAL, 0))
    statuses: dict[Status, list[int]] = {Status.STARTING: [], Status.READY: []}
    for member in members:
        known = draft.state.unranked.get(member.worker)
        statuses[known.status if known else Status.STARTING].append(member.rank)
    roster = Roster(
        starting=from_ranks(statuses[Status.STARTING]), ready=from_ranks(statuses[Status.READY])
    )
    unranked = {w: k for w, k in draft.state.unranked.items() if plan.rank_of(w) is None}
    new = [member for member in members if member.worker not in draft.state.unranked]
    draft.set(plan=plan, roster=roster, unranked=unranked, next_number=first + len(members))
    draft.set(began_s=draft.now_s)
    draft.do(ev.AnnouncePlan(plan))
    for member in new:
        draft.do(ev.StartWorker(member.worker, member.slot, generation))
    draft.why(f"starting {len(new)} workers")
    if draft.state.managed:
        draft.enter(Phase.FORMING, draft.state.config.start_timeout_s)


def _advance_stopping(draft: DecisionDraft) -> None:
    """Decide what follows when every rank has left the generation, or kill those that do not leave
    in time."""
    if not draft.state.managed:
        _advance_stopping_script(draft)
        return
    inside = draft.inside()
    if not inside and not draft.state.roster.killed:
        _decide(draft)
    elif draft.expired:
        _enforce(draft, inside)


def _enforce(draft: DecisionDraft, inside: Ranks) -> None:
    """Handle ranks that did not leave the generation in time.

    First they are killed. If a process does not even end after SIGKILL, for example because it
    waits for a broken device, it is given up and its slot is excluded.
    """
    config = draft.state.config
    if not inside:
        by_s = draft.state.killed_by_s
        if by_s is not None and draft.now_s < by_s and not draft.drain_is_over:
            # The kill was ordered only a moment ago. Exclude a slot only after the kill timeout has
            # passed.
            draft.set(deadline_s=by_s)
            return
        killed = draft.workers(draft.state.roster.killed)
        slots = [member.slot for member in map(draft.member, killed) if member is not None]
        for slot in slots:
            draft.do(ev.ExcludeSlot(slot, "its process does not end after SIGKILL"))
        # These ranks cannot report any more, but may have written a newer checkpoint.
        draft.set(excluded=draft.state.excluded.union(slots), checkpoint_scan_needed=True)
        draft.drop(killed)
        _decide(draft)
        return
    # If these ranks have the only copies of the newest step, killing them would lose it. So they
    # get more time once, unless the job must end now.
    may_extend = not (is_held_outside(draft) or draft.state.grace_extended or draft.drain_is_over)
    if may_extend and draft.state.committed_step > 0:
        more_s = config.last_source_timeout_s
        if _has_unreported_source(draft):
            more_s = max(more_s, config.orphan_timeout_s)
        draft.set(grace_extended=True)
        draft.enter(Phase.STOPPING, more_s)
        draft.why("the ranks with the last copies of the state get more time")
        return
    draft.do(ev.DumpStacks(tuple(draft.workers(inside))))
    kill_hung(draft, inside, "did not leave its generation in time")
    draft.enter(Phase.STOPPING, config.kill_timeout_s)
    draft.why(f"killing {count_ranks(inside)} ranks that did not leave the generation")


def is_held_outside(draft: DecisionDraft) -> bool:
    """Return whether the ranks that have left the generation have copies of its newest step."""
    last = _last_step(draft)
    held = last.whole.step if last is not None else 0
    at_least = max(
        draft.state.committed_step, draft.state.plan.resume_point.step if draft.state.plan else 0
    )
    return held >= at_least


def _has_unreported_source(draft: DecisionDraft) -> bool:
    """Return whether a rank with the state may not have heard of this generation.

    Such a rank has not joined the generation, and nobody on its node has joined it or reported a
    fault. Its node may still renew its lease, but read no changes. It gets as much time as a node
    that is cut off from the rendezvous.
    """
    state = draft.state
    if state.plan is None or state.plan.num_nodes == 1:
        # The leader runs on this node, so the node has heard of it.
        return False
    joined = draft.workers(state.roster.alive & ~state.roster.entered)
    heard = {fault.worker.node for fault in state.faults} | {worker.node for worker in joined}
    entered = from_spans(state.plan.resume_point.sources) & state.roster.entered
    return any(worker.node not in heard for worker in draft.workers(entered))


def kill_hung(draft: DecisionDraft, ranks: Ranks, why: str) -> None:
    """Kill ranks that do not leave the generation.

    If a hang was reported before, the new faults repeat when it began and what was observed.
    """
    seen = next((fault for fault in draft.state.faults if fault.kind is FaultKind.HUNG), None)
    draft.faults_of(
        FaultKind.HUNG,
        ranks,
        draft.state.committed_step,
        began_s=seen.began_s if seen else None,
        status=SIGKILL_STATUS,
        note="; ".join(filter(None, (why, seen.note if seen else ""))),
    )
    draft.kill_ranks(ranks, why)


def _advance_stopping_script(draft: DecisionDraft) -> None:
    """Wait until all processes of an unmodified script have ended. Then restart the script or end
    the job."""
    state = draft.state
    max_restarts = state.config.max_restarts + state.num_scale_ups
    if draft.anyone:
        if draft.expired:
            if draft.anyone_living:
                draft.kill(draft.living(), "the grace period is over")
                draft.enter(Phase.STOPPING, state.config.kill_timeout_s)
            else:  # These processes do not end after SIGKILL, and nothing else could end them.
                draft.drop_all()
        if draft.anyone:
            return
    if state.draining is not None:
        close(draft, Outcome.SIGNALLED, f"asked to stop by signal {state.draining}")
    elif state.num_restarts < max_restarts and not _cannot_import(state.root_cause):
        draft.set(num_restarts=state.num_restarts + 1, plan=None, roster=Roster())
        draft.set(faults=(), stacks=())
        draft.do(ev.OpenStore(draft.state.num_restarts))
        draft.enter(Phase.FORMING)
        draft.why(f"restart {draft.state.num_restarts} of {max_restarts}")
    else:
        close(draft, Outcome.SCRIPT_FAILED, _why_script_ends(state))


def _cannot_import(cause: Fault | None) -> bool:
    """Return whether an import has failed. It would fail again after a restart."""
    return cause is not None and cause.error is not None and cause.error.at_import


def _why_script_ends(state: JobState) -> str:
    """Say why an unmodified script is not restarted, and what would have kept it alive."""
    cause, max_restarts = state.root_cause, state.config.max_restarts
    if max_restarts and _cannot_import(cause):
        return "the script is not restarted, because the same import would fail again"
    if max_restarts:
        return f"the script is not restarted again, because --max-restarts is {max_restarts}"
    if cause is not None and cause.status is not None and cause.status > 0:
        return "the script is not restarted, because --max-restarts is 0"
    return (
        "--max-restarts N would have restarted the script, and @resilient.train would have kept "
        "the other ranks alive"
    )


def _decide(draft: DecisionDraft) -> None:
    """Find the root cause, and begin to form the next generation. Call this when every rank has
    reported or is dead."""
    verdict = judge(draft.state)
    draft.state = verdict.state
    exclude(draft, verdict.excluded)
    draft.enter(Phase.COLLECTING, _replacement_timeout_s(draft.state))
    if verdict.outcome is None:
        draft.why(verdict.reason)
    elif verdict.outcome is not Outcome.DRAINED:
        # A drain may have to wait for a newer step. _advance_collecting ends the job then.
        end(draft, verdict.outcome, verdict.reason)


def _replacement_timeout_s(state: JobState) -> float:
    """Return how long a recovery waits for new workers. If the job needs every rank, they get as
    much time as at its start."""
    config = state.config
    assert state.plan is not None
    if state.min_world_size >= max(state.plan.world_size, 2):
        return max(config.start_timeout_s, config.rendezvous_timeout_s)
    return config.rendezvous_timeout_s


def _advance_collecting(draft: DecisionDraft) -> None:
    """Publish the next plan, or end the job when its last step is on disk."""
    if draft.state.outcome is Outcome.DONE and not _has_finished(draft.state):
        # A rank was lost while the last step was being written. Replace it, as at any other time,
        # so that the code after main() runs on every rank.
        draft.set(outcome=None, outcome_reason="", persisting=None)
    if draft.state.outcome is None:
        if draft.state.draining is None:
            _try_plan(draft)
        elif not _waits_for_newer_step(draft):
            end(draft, Outcome.DRAINED, f"asked to stop by signal {draft.state.draining}")
        return
    if draft.state.persisting is None:
        return
    writers = (draft.state.persisting, *draft.state.shard_writers)
    if draft.expired or any(draft.worker(writer) is None for writer in writers):
        draft.set(persisting=None)
        # A worker that writes the last step has died or takes too long. Another worker may have a
        # copy, or the memory of a node may have an older step.
        reason = draft.state.outcome_reason
        if draft.expired:
            reason += "; the newest step was not written to disk in time"
        end(draft, draft.state.outcome, reason, given_up=draft.expired)


def _try_plan(draft: DecisionDraft) -> None:
    """Publish the next plan if every slot has a ready worker, or if the time to wait for workers is
    over.

    Before that, this function makes sure that the plan loses no step: it waits for nodes and
    checkpoints that may have a newer state.
    """
    if draft.state.parallel is None and needs_mesh(draft.state):
        draft.set(parallel=FULLY_SHARDED)
    late = draft.expired and draft.now_s >= (draft.state.min_nodes_deadline_s or draft.now_s)
    if late:
        # A spare that is still starting after this time is stuck. If it stayed, every later
        # recovery would wait for it again.
        unranked = draft.state.unranked.items()
        stuck = [
            w for w, known in unranked if known.status is Status.STARTING and known.slot is None
        ]
        draft.kill(sorted(stuck), "did not reach the train function in time")
    chosen = choose_members(draft.state, give_up_waiting=late)
    if late and chosen.late_sources and draft.state.min_nodes_deadline_s is None:
        # The job would end without the memory of these nodes, so they get new workers. This does
        # not repeat for ever, because a slot is excluded after some deaths.
        slow = [
            w for w in draft.living() if w.node in chosen.late_sources and w in draft.state.unranked
        ]
        kill_late(draft, slow, "did not reach the train function in time")
        for node in sorted(chosen.late_sources):
            for slot in slots_of(draft.state, node):
                draft.launch(slot, node)
        _wait_for_workers(draft)
        late, chosen = False, choose_members(draft.state)
    if chosen.source_nodes and _too_few(draft.state, chosen, chosen.coming):
        # The nodes with the newest step may have fewer slots than the nodes that they replace.
        chosen = choose_members(draft.state, give_up_waiting=late, adds_sources=False)
    if not _has_min_nodes(draft, chosen, late):
        return
    state, last = draft.state, draft.state.plan
    assert last is not None
    if state.parallel is not None and last.mesh is not None:
        # More ranks do not always make a faster mesh. Then it is useless to wait for them.
        chosen = without_waiting(state, chosen)
    held = held_by(state, chosen) if state.parallel is None else held_by_all(state, chosen)
    whole = newest_whole(held)
    needs_checkpoint = whole is None
    if whole is None or whole.step < state.committed_step:
        # The ranks lack the newest step. A node may have a newer checkpoint in its memory.
        in_memory = memory_checkpoints_for(state, chosen)
        needs_checkpoint = needs_checkpoint or is_newer_with(held, (what for _, what in in_memory))
        held += in_memory if needs_checkpoint else []
    if whole is not None and last.mesh is not None:
        # A mesh continues from the peer checkpoints of its last generation at once. Older shards
        # count like a checkpoint on disk: unreachable nodes get time to return with newer ones.
        needs_checkpoint |= whole.step < last.resume_point.step
    resume_point = newest_resume_point(
        held,
        # If the state was corrupted before the first checkpoint, the job begins again.
        committed_step=0 if state.mismatch else state.committed_step,
        persisted_step=state.persisted_step,
    )
    waits = _scans_checkpoints(draft, chosen, resume_point)
    waits = waits or _may_hold_more(draft, resume_point, needs_checkpoint=needs_checkpoint)
    # Give up only if no copy of the state can appear any more. A worker that is still starting may
    # find a checkpoint on disk.
    if resume_point is None and not waits and not (chosen.waiting and state.config.persists):
        cause = state.root_cause
        if cause is not None and cause.kind is FaultKind.RAISED and cause.error is not None:
            end(
                draft,
                Outcome.TRAIN_FUNCTION_FAILED,
                f"step {cause.step} cannot be repeated, because no rank has a copy of the state "
                "before it; --checkpoint-dir would have kept one",
            )
            return
        end(
            draft,
            Outcome.UNRECOVERABLE,
            _what_is_lost(held, last)
            or f"no copy of step {state.committed_step} is left, in memory or on disk: every rank "
            "died or was changing its state; a memory checkpoint or --checkpoint-dir would have "
            "kept one",
        )
        return
    for slot in chosen.to_start:
        draft.launch(slot, slot.node)
    if chosen.to_start:
        draft.why(f"starting workers for {len(chosen.to_start)} slots")
    if waits or chosen.waiting:
        return  # `advance` calls this again after the next event, or at the time limit
    # Two generations that train at the same time would write different states for the same step.
    if _may_train_elsewhere(draft):
        return
    forming = state.phase is Phase.FORMING
    generation = last.generation + (0 if forming else 1)
    store = state.stores.get(generation)
    # The address of the store is part of the plan, so wait until the store is open.
    if store is None:
        if late:
            end(draft, Outcome.UNRECOVERABLE, "no store could be opened for the next generation")
        return
    assert resume_point is not None
    if state.parallel is not None:
        _publish_placed(draft, chosen, Plan(generation, (), store, resume_point))
        return
    members = members_of(state, chosen)
    if (mismatch := state.mismatch) is not None:
        if [member.slot for member in members] != [member.slot for member in last.members]:
            mismatch = replace(mismatch, checksums=())  # they would accuse the wrong slots
            draft.set(mismatch=mismatch)
        resume_point = replace(resume_point, mismatch=mismatch)
    first_world_size = last.first_world_size or len(members)
    plan = Plan(generation, runs_of(members), store, resume_point, first_world_size)
    _publish(draft, plan, chosen.substitutes.values())


def _publish_placed(draft: DecisionDraft, chosen: Membership, template: Plan) -> None:
    """Publish a plan with a mesh. Workers that have no place in the mesh stay, and wait for the
    next one.

    Args:
        template: the plan without its members.
    """
    state, last = draft.state, draft.state.plan
    assert last is not None
    placed = lay_out(state, chosen)
    assert isinstance(placed, PlacedMesh)  # _too_few() has checked that a mesh fits
    resume_point, donors = resume_point_with_donors(
        placed, committed_step=state.committed_step, persisted_step=state.persisted_step
    )
    if resume_point is None:
        why = f"no rank in the mesh has the state of step {template.resume_point.step}"
        end(draft, Outcome.UNRECOVERABLE, why)
        return
    plan = replace(
        template,
        runs=runs_of(placed.members),
        resume_point=resume_point,
        first_world_size=last.first_world_size or placed.layout.dp,
        mesh=placed.layout.mesh,
        idle=placed.idle,
        parallel=state.parallel,
        donors=donors,
    )
    if not last.first_world_size:  # the job does not need the slots that its first mesh leaves idle
        draft.set(num_asked_ranks=min(state.num_asked_ranks, plan.world_size))
    _publish(draft, plan, [w for w in state.unranked if plan.rank_of(w) is not None])


def _what_is_lost(held: list[Group], last: Plan) -> str:
    """Say which shards were lost. Return "" if the state is not sharded.

    Args:
        last: the plan in which ranks had the shards.
    """
    lost, num_shards = lost_shards(held)
    if num_shards == 1 or not lost:
        return ""
    it = "it was" if len(lost) == 1 else "they were"
    if last.mesh is None:
        return (
            f"{lost_text(lost, num_shards)}: {it} only in the memory of ranks that are gone; a "
            "replica (another rank with the same shard) or --checkpoint-dir would have "
            f"kept {'it' if len(lost) == 1 else 'them'}"
        )
    places = [place for shard in lost if (place := place_of(last, shard, num_shards))]
    where = f" ({'; '.join(places)} of {show(last)})" if places else ""
    return (
        f"{lost_text(lost, num_shards, where)}: {it} only in the memory of ranks that are gone; a "
        "replica on another node, more frequent copies (Parallel(copy_every=...)) or "
        f"--checkpoint-dir would have kept {'it' if len(lost) == 1 else 'them'}"
    )


def _has_min_nodes(draft: DecisionDraft, chosen: Membership, late: bool) -> bool:
    """Return whether enough nodes and ranks are ready. If not, let the job wait for others, or end
    it.

    Args:
        late: the time to wait for workers is over.
    """
    state = draft.state
    shortage = _too_few(state, chosen)
    if not shortage:
        if state.min_nodes_deadline_s is not None:
            _wait_for_workers(draft)
        return True
    if late and state.may_grow:
        # These workers had the whole time to get ready, so they are stuck. Count them as dead.
        unranked = state.unranked.items()
        slow = [w for w, k in unranked if k.status is not Status.READY and not k.killed]
        kill_late(draft, sorted(slow), "did not reach the train function in time")
    # If there are enough nodes together with the standby nodes that are still starting, wait only
    # for their workers.
    if not _too_few(state, chosen, chosen.coming):
        if late or state.min_nodes_deadline_s is not None:
            _wait_for_workers(draft)
        # The time limit also applies to the workers that replace dead ranks, so start them now.
        for slot in chosen.to_start:
            draft.launch(slot, slot.node)
        staff(draft, needed=True)
        return False
    never_began = state.plan is not None and not state.plan.first_world_size
    # If no node can join later and the job has never trained, the options ask for more ranks than
    # the user has started.
    if state.parallel is not None and never_began and not state.may_grow:
        _wait_for_nodes(draft, shortage, Outcome.MISCONFIGURED)
    else:
        _wait_for_nodes(draft, shortage)
    return False


def _too_few(state: JobState, chosen: Membership, coming: Iterable[Standby] = ()) -> str:
    """Say why there are too few nodes or ranks to continue; "" if there are enough.

    Args:
        coming: standby nodes that are counted too.
    """
    config, coming = state.config, list(coming)
    num_nodes = chosen.num_nodes + len(coming)
    size = chosen.world_size + sum(node.num_slots for node in coming)
    if 0 < num_nodes < config.min_nodes:
        return (
            f"{num_nodes} nodes can continue, but the minimum is {config.min_nodes} "
            "(--nnodes MIN:MAX with a lower MIN would allow fewer nodes)"
        )
    if size < state.min_world_size:
        return f"{size} ranks can continue, but the minimum is {state.min_world_size}{_hint(state)}"
    return why_no_mesh(state, chosen, [slot for n in coming for slot in slots_of(state, n.node)])


def _wait_for_workers(draft: DecisionDraft) -> None:
    """Wait only for workers, because there are enough nodes again. So the time limit of the phase
    applies, and not that for nodes."""
    draft.set(min_nodes_deadline_s=None)
    config, forming = draft.state.config, draft.state.phase is Phase.FORMING
    bound_s = config.start_timeout_s if forming else _replacement_timeout_s(draft.state)
    draft.enter(draft.state.phase, bound_s)


def _may_hold_more(
    draft: DecisionDraft, resume_point: ResumePoint | None, *, needs_checkpoint: bool
) -> bool:
    """Return whether to wait for lost nodes, whose workers may have a newer step than the resume
    point.

    Some of these nodes may be back, and their workers are still leaving the old generation. Others
    may still be unreachable. The job waits for them only for a limited time.

    Args:
        needs_checkpoint: the resume point is from a checkpoint, in memory or on disk.
    """
    state = draft.state
    leaving = [k for k in state.unranked.values() if k.status in INSIDE and not k.killed]
    # A rank reports only its first step while it is in a generation. So a rank that is still
    # leaving may be far ahead of the checkpoint.
    is_old = needs_checkpoint or resume_point is None or resume_point.kind is ResumeKind.DISK
    if is_old and not draft.expired and any(draft.current(k.generation) for k in leaving):
        return True
    is_newest = resume_point is not None and not (
        state.commit_status_unknown
        and (needs_checkpoint or resume_point.kind is not ResumeKind.MEMORY)
    )
    if resume_point is not None and resume_point.step >= state.committed_step and is_newest:
        return False
    # These workers are about to report which copies they have.
    if leaving and not draft.expired:
        return True
    if not state.unreachable_nodes:
        return False
    if resume_point is not None and (
        resume_point.kind is ResumeKind.DISK or (needs_checkpoint and resume_point.sources)
    ):
        return _wait_until(
            draft, state.newer_copy_deadline_s, "unreachable nodes may have a newer step"
        )
    if is_newest:
        return False
    return _wait_until(
        draft, state.unreachable_deadline_s, "only unreachable nodes may have the state"
    )


def _scans_checkpoints(
    draft: DecisionDraft, chosen: Membership, resume_point: ResumePoint | None
) -> bool:
    """Return whether the job must wait until a worker has found the newest checkpoint on disk. If
    no worker is looking for it yet, let one do so.

    Ranks that were lost with their nodes may have written a newer step than anybody has reported.
    """
    state = draft.state
    newest = (
        resume_point is not None
        and resume_point.kind is ResumeKind.MEMORY
        and resume_point.step >= state.committed_step
    )
    needed = state.checkpoint_scan_needed or (
        resume_point is None and not state.checkpoint_scan_done
    )
    if not needed or not state.config.persists or newest or draft.expired:
        return False
    if (
        state.checkpoint_scan_worker is not None
        and draft.worker(state.checkpoint_scan_worker) is not None
    ):
        return True
    ready = [chosen.substitutes[rank] for rank in sorted(chosen.substitutes)]
    ready = ready or draft.workers(chosen.filled)[:1]
    if not ready:
        return False
    draft.set(checkpoint_scan_worker=ready[0])
    draft.do(ev.ScanCheckpoints(ready[0]))
    draft.why("looking for the newest checkpoint on disk")
    return True


def _waits_for_newer_step(draft: DecisionDraft) -> bool:
    """Return whether a job that was asked to stop waits for nodes that are cut off or have just
    returned.

    These nodes may have a newer step than all others, and it should be written to disk. The job
    waits for half of the grace period, and keeps the other half for writing.
    """
    state = draft.state
    if state.drain_by_s is None or not state.config.persists:
        return False
    returning = any(k.status in INSIDE and not k.killed for k in state.unranked.values())
    if not returning and not state.unreachable_nodes:
        return False
    last = _last_step(draft)
    step = max(last.whole.step if last is not None else 0, state.persisted_step or 0)
    if (
        step >= state.committed_step
        and not state.commit_status_unknown
        and not _is_out_of_reach(state)
    ):
        return False
    until_s = state.drain_by_s - state.config.grace_s / 2
    return _wait_until(draft, until_s, "unreachable nodes may have a newer step")


def _wait_until(draft: DecisionDraft, until_s: float | None, why: str) -> bool:
    """Wait for nodes that were cut off. Return False if the time for this is over."""
    if until_s is None or draft.now_s >= until_s:
        return False
    if draft.state.deadline_s != until_s:
        draft.set(deadline_s=until_s)
        draft.why(f"{why}: waiting")
    return True


def _may_train_elsewhere(draft: DecisionDraft) -> bool:
    """Return whether the last generation may still be training, on nodes that are cut off together.

    It cannot train if one of its ranks is known to have left it, because no step is complete
    without this rank. A generation on a single node has stopped by itself before its lease ended.
    """
    if not _is_out_of_reach(draft.state):
        return False
    why = "no rank of the last generation can be reached, and it may still train"
    return _wait_until(draft, draft.state.orphans_until_s, why)


def _is_out_of_reach(state: JobState) -> bool:
    """Return whether every rank of the last generation may still be in it, on unreachable nodes."""
    plan = state.plan
    if plan is None or plan.num_nodes == 1:
        return False
    return not full(plan.world_size) & ~state.ranks_possibly_training


def _publish(draft: DecisionDraft, plan: Plan, newcomers: Iterable[Worker]) -> None:
    """Publish the plan, and enter RESTORING.

    Args:
        newcomers: workers without a rank that get one in this plan.
    """
    if is_too_full_to_recover(draft.state.root_cause):
        plan = replace(plan, in_new_processes=True)
    _hand_over(draft, plan, newcomers)
    # A worker that was started for a slot, but has no rank now, becomes a spare. It can then
    # replace any rank on its node.
    unranked = draft.state.unranked.items()
    with_slot = sorted(w for w, known in unranked if known.slot is not None and not known.killed)
    idle = set(plan.idle)
    for worker in with_slot:
        if draft.state.unranked[worker].slot in draft.state.excluded:
            draft.kill([worker], "its slot is excluded")
        elif (slot := draft.state.unranked[worker].slot) in idle:
            idle.discard(slot)
        elif plan.ranks_on(worker.node):
            draft.change(worker, slot=None)
    stores = {g: s for g, s in draft.state.stores.items() if g > plan.generation}
    draft.set(stores=stores, stepped=False, faults=(), stacks=(), began_s=draft.now_s)
    draft.set(ranks_possibly_training=0, orphans_until_s=None, min_nodes_deadline_s=None)
    draft.set(
        checkpoint_scan_needed=False,
        checkpoint_scan_done=False,
        checkpoint_scan_worker=None,
        commit_status_unknown=False,
    )
    continue_from(draft, plan.generation, plan.resume_point.step)
    draft.set(reached_step=draft.state.committed_step)
    if plan.resume_point.kind is not ResumeKind.INITIAL:
        draft.know(plan.resume_point.step)
    draft.do(ev.PublishPlan(plan), ev.OpenStore(plan.generation + 1))
    draft.enter(Phase.RESTORING)
    mesh = f" ({show(plan)})" if plan.mesh is not None else ""
    ranks = f"{plan.world_size} ranks{mesh}"
    draft.why(f"generation {plan.generation}: {ranks} from step {plan.resume_point.step}")


def continue_from(draft: DecisionDraft, generation: int, step: int) -> None:
    """Drop the copies that earlier generations have made of steps after this one.

    The job has abandoned these steps. A rank that used such a copy would have different
    parameters.
    """
    kept = tuple(pair for pair in draft.state.resume_steps if pair[1] < step)[-MAX_RESUME_STEPS:]
    draft.set(resume_steps=(*kept, (generation, step)))
    held = [(w, known) for w, known in draft.state.unranked.items() if known.state_copies]
    for worker, known in held:
        draft.change(worker, state_copies=draft.usable(known.state_copies, known.generation))


def _hand_over(draft: DecisionDraft, plan: Plan, newcomers: Iterable[Worker]) -> None:
    """Replace the last plan by this one. Processes that lose their rank become workers without a
    rank.

    Args:
        newcomers: workers without a rank that get one in this plan.
    """
    last = draft.state.plan
    assert last is not None
    unranked = draft.own_unranked()
    for member in last.members:
        worker = member.worker
        if plan.rank_of(worker) is None and (known := draft.state.member_state(member.rank)):
            if known.status is Status.FINISHED:
                # A worker that has finished can enter the next generation like one that is ready.
                known = replace(known, status=Status.READY)
            unranked[worker] = known
    for worker in newcomers:
        # A worker whose node was lost may get back the rank that it had before.
        del unranked[worker]
    draft.set(plan=plan, roster=Roster(entered=full(plan.world_size)))


def _advance_restoring(draft: DecisionDraft) -> None:
    """Enter RUNNING when every rank has restored its state."""
    roster = draft.state.roster
    if not roster.entered | roster.joined:
        draft.enter(Phase.RUNNING)
        draft.set(num_spare_deaths=0)
        staff(draft)
        draft.why("every rank is restored")


def _advance_running(draft: DecisionDraft) -> None:
    """End the generation if the training is over, or if other slots should be used."""
    assert draft.state.plan is not None
    if _has_finished(draft.state):
        end(draft, Outcome.DONE, "every rank has finished")
        return
    # An excluded slot keeps its rank if it has the only copy of the state. After a committed step,
    # the other ranks have a copy too, so the slot can be left out.
    if draft.state.stepped and any(map(draft.state.plan.has_slot, draft.state.excluded)):
        abort(draft, "other ranks now have the state that only an excluded slot had")
        return
    due_s = scale_up_due_s(draft.state)
    if due_s is not None and draft.now_s >= due_s:
        abort(draft, "adding standby nodes")
    elif due_s != draft.state.deadline_s:
        draft.set(deadline_s=due_s)


# ---------------------------------------------------------------- the end


def _has_finished(state: JobState) -> bool:
    """Return whether the train function has returned on every rank."""
    return state.plan is not None and count_ranks(state.roster.finished) == state.plan.world_size


def end(draft: DecisionDraft, outcome: Outcome, reason: str, *, given_up: bool = False) -> None:
    """End the job with this outcome. If memory has a newer step than the disk, it is written to
    disk first.

    Args:
        given_up: do not write to disk, because this has already failed.
    """
    draft.set(outcome=outcome, outcome_reason=reason)
    last = _last_step(draft)
    given_up = given_up or draft.drain_is_over
    on_disk = draft.state.persisted_step or 0
    if (
        last is not None
        and last.whole.step > on_disk
        and draft.state.config.persists
        and not given_up
    ):
        if draft.state.persisting is None:  # do not repeat an order that is being carried out
            _begin_last_write(draft, last)
        is_done = outcome is Outcome.DONE
        timeout_s = LAST_STEP_TIMEOUT_S if is_done else draft.state.config.grace_s
        draft.enter(Phase.COLLECTING, timeout_s)
        draft.why(f"{reason}; writing step {last.whole.step} to disk")
        return
    is_lost = last is None and draft.state.committed_step > on_disk
    if is_lost and outcome is Outcome.DRAINED and draft.state.config.persists and not given_up:
        reason += "; the newest step was not written to disk, because no process has it any more"
    close(draft, outcome, reason)


class _LastStep(NamedTuple):
    """The newest step that the job can write to disk when it ends.

    Attributes:
        writers: for each shard, a worker that has it.
        from_memory: at least one shard must come from a memory checkpoint.
    """

    whole: Whole
    writers: list[Worker]
    from_memory: bool


def _begin_last_write(draft: DecisionDraft, last: _LastStep) -> None:
    """Have the workers write the last step."""
    whole, writers, from_memory = last
    attempt = 0
    if whole.num_shards > 1:
        # A new leader does not know the attempts of the old one, but its clock has another value.
        attempt = max(draft.state.write_attempt + 1, int(1000 * draft.now_s))
    publisher = writers[0]
    others = frozenset(writers) - {publisher}
    draft.set(persisting=publisher, shard_writers=others, write_attempt=attempt)
    for writer in dict.fromkeys(writers):
        shards = tuple(shard for shard, its in enumerate(writers) if its == writer)
        draft.do(ev.Persist(writer, whole.step, whole.sharding_id, shards, attempt, from_memory))


def _last_step(draft: DecisionDraft) -> _LastStep | None:
    """Return the newest whole step that waiting workers have or can read, or None."""
    members = draft.state.plan.members if draft.state.plan is not None else ()
    outside = [
        (worker, known.state_copies)
        for worker, known in sorted(draft.state.unranked.items())
        if not known.killed and known.status in (Status.READY, Status.FINISHED)
    ]
    held = draft.held()
    held += [(bit(len(members) + i), state_copies) for i, (_, state_copies) in enumerate(outside)]
    node_memories: Ranks = 0  # the bits that stand for the memories of nodes
    if needs_mesh(draft.state):  # a lost shard may be in the memory of a node
        waiting = draft.workers(draft.state.roster.waiting & ~draft.state.roster.killed)
        readers = {worker.node: worker for worker in (*dict(outside), *waiting)}
        in_memory = {worker: in_memory_of(draft.state, node) for node, worker in readers.items()}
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
        workers = draft.workers(ranks & inside)[:1]
        workers += [outside[place][0] for place in iterate(ranks >> len(members))]
        writers.append(min(workers))
    return _LastStep(newest, writers, bool(node_memories))


def close(draft: DecisionDraft, outcome: Outcome, reason: str) -> None:
    """Tell all workers that the job has ended. The agents end when all processes are gone."""
    draft.set(outcome=outcome, outcome_reason=reason)
    waiting = 0 if draft.drain_is_over else draft.state.roster.waiting
    listening = draft.workers(waiting & ~draft.state.roster.killed)
    listen = set(listening)
    draft.kill([w for w in draft.living() if w not in listen], "the job has ended")
    if outcome is Outcome.DONE:
        if listening:
            draft.do(ev.Close(tuple(listening)))
        draft.enter(Phase.CLOSED)
    else:
        if listening:
            draft.do(ev.Stop(tuple(listening), outcome, reason))
        config = draft.state.config
        draft.enter(Phase.CLOSED, config.grace_s if listening else config.kill_timeout_s)
    draft.why(reason)


def _advance_closed(draft: DecisionDraft) -> None:
    """Finish the job when all processes have ended, and kill those that do not end in time."""
    if draft.anyone and not draft.anyone_living and draft.state.deadline_s is None:
        # All scripts have ended. The processes that are left were killed, and must end in this
        # time.
        draft.enter(Phase.CLOSED, draft.state.config.kill_timeout_s)
    if draft.anyone and draft.expired:
        if draft.anyone_living:
            draft.kill(draft.living(), "the grace period is over")
            draft.enter(Phase.CLOSED, draft.state.config.kill_timeout_s)
        else:
            draft.drop_all()
            draft.why("some processes do not end after SIGKILL")
    # Nodes that are cut off may still train. Announce the end only when they must have stopped,
    # because their work would be lost otherwise.
    if not draft.anyone and not _may_train_elsewhere(draft):
        assert draft.state.outcome is not None
        draft.set(finished=True, deadline_s=None)
        cause = None if draft.state.outcome is Outcome.DONE else draft.state.root_cause
        draft.do(ev.Finish(draft.state.outcome, cause, draft.state.outcome_reason))


_ADVANCE: dict[Phase, Callable[[DecisionDraft], None]] = {
    Phase.FORMING: _advance_forming,
    Phase.RUNNING: _advance_running,
    Phase.STOPPING: _advance_stopping,
    Phase.COLLECTING: _advance_collecting,
    Phase.RESTORING: _advance_restoring,
    Phase.CLOSED: _advance_closed,
}
