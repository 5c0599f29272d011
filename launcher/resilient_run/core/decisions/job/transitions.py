"""Moves a job from one phase to the next, for example from RUNNING to STOPPING after a fault.

`advance` runs after every event, and takes each transition whose condition holds. Such a condition
depends on all ranks. For example, every rank has reported, every dead rank has a replacement, or a
time limit has passed. The handlers of single events (handlers/) only record what has happened,
and react if the reaction does not depend on other ranks.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from resilient.core import on_demand
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Member,
    Outcome,
    Phase,
    Plan,
    ResumeKind,
    ResumePoint,
    Status,
    Wait,
    WaitKind,
    Worker,
    runs_of,
)
from resilient.core.protocol.racks import evenly
from resilient.core.protocol.ranks import Ranks, from_ranks, from_spans, full
from resilient.core.protocol.ranks import count as count_ranks
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import hand_overs, stalls
from resilient_run.core.decisions.faults.verdict import has_other_cause, judge
from resilient_run.core.decisions.job import (
    ending,
    late_workers,
    recovery,
    script,
    stop_requests,
)
from resilient_run.core.decisions.job.orders import (
    abort,
    exclude,
    kill_hung,
    kill_late,
    pause,
    staff,
    start_worker,
    wait_for_killed,
)
from resilient_run.core.decisions.members import waits
from resilient_run.core.decisions.members.holders import newest_held
from resilient_run.core.decisions.members.membership import excluded_ranks, leaving_ranks
from resilient_run.core.decisions.members.scale_up import scale_up_due_s
from resilient_run.core.decisions.members.standby import slots_of, usable_nodes
from resilient_run.core.decisions.policy import (
    first_answer,
    installed_policies,
    policies,
    tell,
)
from resilient_run.core.decisions.roster import Roster
from resilient_run.core.decisions.state import GenerationState, JobState

if TYPE_CHECKING:
    from resilient_run.core.decisions.job import departures
else:
    departures = on_demand.module("resilient_run.core.decisions.job.departures")


def advance(draft: DecisionDraft) -> None:
    """Take every transition whose condition holds now."""
    installed = installed_policies(draft.state.config)
    for policy in installed.after_event:
        policy.after_event(draft)
    while True:
        for policy in installed.before_transition:
            policy.before_transition(draft)
        phase = draft.state.phase
        _ADVANCE[phase](draft)
        if draft.state.phase is phase or draft.state.finished:
            break
    for policy in installed.after_transitions:
        policy.after_transitions(draft)


# ---------------------------------------------------------------- the start


def _advance_forming(draft: DecisionDraft) -> None:
    """Start the first workers, and publish the first plan when all of them have reached the train
    function."""
    if draft.state.plan is None:
        _start_if_due(draft)
    state = draft.state
    if state.plan is None:
        return
    if not state.managed:
        script.advance_script(draft)
        return
    late_workers.extend_wait(draft)
    if draft.expired and state.waits_for(*recovery.FOR_WORKERS):
        # A single worker that never reaches the train function would block the job for ever.
        late = late_workers.with_slots(draft)
        kill_late(draft, late)
        if late:
            draft.set(wait=None)  # their replacements get the whole time
    if draft.expired or not _only_waits_for_members(draft.state):
        _advance_recovery(draft)


def _only_waits_for_members(state: JobState) -> bool:
    """Return whether the job keeps all its first members, and waits for one that is starting.

    No plan is possible then, and to look for one would take time for every rank.
    """
    plan, roster = state.plan, state.roster
    assert plan is not None
    if not roster.starting or not state.waits_for(WaitKind.WORKERS):
        return False
    unfit = roster.killed | excluded_ranks(state.excluded, plan) | leaving_ranks(state)
    return roster.alive == full(plan.world_size) and not unfit


def _start_if_due(draft: DecisionDraft) -> None:
    """Start the job with the nodes that are there, or wait for more.

    It starts at once when the maximum number of nodes has joined. When only the minimum has joined,
    it waits for further nodes until the last call is over. A later scale-up would interrupt every
    rank. If a policy expects certain nodes, the job waits for these in the same way.
    """
    _note_asked_ranks(draft, draft.state.nodes.values())
    if draft.state.waits_for(WaitKind.LAST_CALL) and draft.expired:
        draft.set(last_call_over=True)
    state, config = draft.state, draft.state.config
    if shortage := _admit_nodes(DecisionDraft(state, draft.now_s)):  # this only tries it
        draft.set(last_call_over=False)
        if state.nodes or state.waits_for(WaitKind.NODES):
            recovery.carry_out(draft, waits.for_nodes(state, draft.now_s, shortage))
        else:
            draft.set(wait=None)  # all nodes have left during the last call
    elif _expects_nodes(state) and not state.last_call_over:
        if not state.waits_for(WaitKind.LAST_CALL):
            draft.wait(WaitKind.LAST_CALL, "further nodes before the start", config.last_call_s)
    elif wait := first_answer(its.delay_restart(state, draft.now_s) for its in policies(state)):
        draft.set(wait=wait)
    elif (store := state.stores.get(state.num_restarts)) is None:
        draft.wait(WaitKind.STORE, "the store at which the ranks meet", None)
    else:
        _admit_nodes(draft)
        _form(draft, store)


def _admit_nodes(draft: DecisionDraft) -> str:
    """Take the nodes that policies hold back, as far as the start needs them. Say why there are
    still too few; "" if there are enough."""
    while shortage := _too_few_to_start(draft.state):
        if (act := recovery.find_nodes(draft.state)) is None:
            break
        act.function(draft)
    return shortage


def _expected_nodes(state: JobState) -> list[str]:
    return [node for policy in policies(state) for node in policy.expected_nodes(state)]


def _expects_nodes(state: JobState) -> bool:
    if expected := _expected_nodes(state):
        return not state.nodes.keys() >= set(expected)
    return len(usable_nodes(state)) < state.config.max_nodes


def _too_few_to_start(state: JobState) -> str:
    """Say why there are too few nodes or slots; "" if there are enough."""
    num_nodes, min_nodes = len(usable_nodes(state)), state.config.min_nodes
    num_slots = sum(state.nodes.values()) - sum(s.node in state.nodes for s in state.excluded)
    if num_nodes < min_nodes:
        return f"{num_nodes} of at least {min_nodes} nodes have joined"
    if num_slots < state.min_world_size:
        hint = waits.hint(state)
        return f"{num_slots} of at least {state.min_world_size} devices are available{hint}"
    return ""


def _note_asked_ranks(draft: DecisionDraft, sizes: Iterable[int]) -> None:
    """Note how many ranks the user has asked for at least, if the nodes have these numbers of
    slots."""
    draft.set(num_asked_ranks=sum(sorted(sizes)[: draft.state.config.min_nodes]) or 1)


def _first_nodes(state: JobState) -> list[str]:
    """Return the nodes of the first plan, in the order of their ranks.

    The expected nodes come first, so that the processes which they bring along keep their ranks.
    The others are ordered by --node-rank, as under torchrun, and then by their racks and names.
    The racks get equal shares, so that each of them keeps its further nodes as replacements.
    """
    places = {node: index for index, node in enumerate(_expected_nodes(state))}
    node_ranks, racks, max_nodes = state.node_ranks, state.racks, state.config.max_nodes
    order = sorted(
        usable_nodes(state),
        key=lambda n: (places.get(n, len(places)), node_ranks.get(n, 0), racks.get(n, ""), n),
    )
    damaged = {slot.node for slot in state.excluded}
    avoided = {node: place for place, node in enumerate(state.avoided_nodes, start=1)}
    doubts = {node: (node in damaged, avoided.get(node, 0), node not in places) for node in order}
    ranked = sorted(order, key=doubts.__getitem__)
    ranked = [ranked[index] for index in evenly(state.racks_of(ranked), max_nodes)]
    best = set(sorted(ranked, key=doubts.__getitem__)[:max_nodes])
    return [node for node in order if node in best]


def _form(draft: DecisionDraft, store: tuple[str, int]) -> None:
    """Make the first plan: one worker in every slot, with ranks in the order of nodes and slots."""
    nodes = _first_nodes(draft.state)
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
    draft.set(generation=GenerationState(draft.now_s), wait=None)
    draft.do(ev.AnnouncePlan(plan))
    for member in new:
        start_worker(draft, member.worker, member.slot)
    draft.why(f"starting {len(new)} workers")


# ---------------------------------------------------------------- after a fault


def _advance_stopping(draft: DecisionDraft) -> None:
    """Decide what follows when every rank has left the generation, or kill those that do not leave
    in time."""
    if not draft.state.managed:
        script.advance_stopping_script(draft)
        return
    if draft.state.waits_for(WaitKind.SAME_FAULT):
        if draft.inside() and not draft.expired and draft.state.drain is None:
            return
        abort(draft, "another rank has failed")
    inside, wait = draft.inside(), draft.state.wait
    by_s = ending.leave_by_s(draft.state)
    if inside and wait and wait.until_s is not None and draft.now_s < by_s < wait.until_s:
        draft.set(wait=replace(wait, until_s=by_s))
    if not inside and not draft.state.roster.killed:
        _decide(draft)
    elif draft.expired and inside:
        _enforce(draft, inside)
    elif draft.expired:
        _give_up_killed(draft)


def _enforce(draft: DecisionDraft, inside: Ranks) -> None:
    """Kill the ranks that did not stop in time.

    If these ranks have the only copies of the newest step, killing them would lose it. So they get
    more time once, unless the job must end now.
    """
    state, config = draft.state, draft.state.config
    if stalls.is_debugged(draft):
        draft.wait(WaitKind.LEAVE, "a rank to leave its debugger", config.interrupt_timeout_s)
        return
    may_extend = state.waits_for(WaitKind.LEAVE) and not draft.drain_is_over
    may_extend = may_extend and draft.now_s < ending.leave_by_s(state)
    if may_extend and state.committed_step > 0 and not is_held_outside(state):
        more_s = config.last_source_timeout_s
        if _has_unreported_source(state):
            more_s = max(more_s, config.orphan_timeout_s)
        text = f"the ranks with the last copies of step {state.committed_step} to report them"
        draft.wait(WaitKind.LAST_SOURCE, text, min(more_s, ending.leave_by_s(state) - draft.now_s))
        draft.why("the ranks with the last copies of the state get more time")
        return
    draft.do(ev.DumpStacks(tuple(state.workers_of(inside))))
    why = "did not stop in time"
    if has_other_cause(state):  # so these ranks have no fault, and nothing counts against them
        draft.kill_ranks(inside, why)
    else:
        kill_hung(draft, inside, why)
    wait_for_killed(draft)
    draft.why(f"killing {count_ranks(inside)} ranks that did not stop")


def _give_up_killed(draft: DecisionDraft) -> None:
    """Exclude the slots whose processes do not even end after SIGKILL, for example because they
    wait for a broken device."""
    by_s = draft.state.generation.killed_by_s
    if draft.now_s < by_s and not draft.drain_is_over:  # the kill was ordered only a moment ago
        draft.set(wait=Wait(WaitKind.KILL, "the killed processes to end", by_s))
        return
    killed = draft.state.workers_of(draft.state.roster.killed)
    slots = [member.slot for member in map(draft.member, killed) if member is not None]
    for slot in slots:
        draft.do(ev.ExcludeSlot(slot, "its process does not end after SIGKILL"))
    draft.set(records=draft.state.records.with_faulty(slots))
    # These ranks cannot report any more, but may have written a newer checkpoint.
    tell(draft, news.CheckpointsInDoubt())
    draft.drop(killed)
    _decide(draft)


def is_held_outside(state: JobState) -> bool:
    """Return whether the ranks that have left the generation have all that the others have."""
    if state.is_provisional:
        return True  # the job would return to the resume point anyway
    if state.generation.stepped and not (state.is_planned_end or state.roster.finished):
        return True  # after a fault, only the checkpoints count
    resumed = state.plan.resume_point.step if state.plan else 0
    return newest_held(state) >= max(state.committed_step, resumed)


def _has_unreported_source(state: JobState) -> bool:
    """Return whether a rank with the state may not have heard of this generation.

    Such a rank has not joined the generation, and nobody on its node has joined it or reported a
    fault. Its node may still renew its lease, but read no changes. It gets as much time as a node
    that is cut off from the rendezvous.
    """
    if state.plan is None or state.plan.num_nodes == 1:
        # The leader runs on this node, so the node has heard of it.
        return False
    joined = state.workers_of(state.roster.alive & ~state.roster.entered)
    heard = {fault.worker.node for fault in state.recovery.faults} | {
        worker.node for worker in joined
    }
    entered = from_spans(state.plan.resume_point.sources) & state.roster.entered
    return any(worker.node not in heard for worker in state.workers_of(entered))


def _decide(draft: DecisionDraft) -> None:
    """Find the root cause, and begin to form the next generation. Call this when every rank has
    reported or is dead."""
    if draft.state.drain is None:
        stop_requests.take_ranks_away(draft, draft.state.records.preempted)
    if any(policy.before_verdict(draft) for policy in policies(draft.state)):
        return
    hand_overs.note_end_of_generation(draft)
    verdict = judge(draft.state)
    draft.state = verdict.state
    exclude(draft, verdict.excluded)
    draft.enter(Phase.COLLECTING)
    for policy in policies(draft.state):
        if not verdict.is_final:
            verdict = policy.review(draft, verdict)
    if verdict.outcome is None:
        if verdict.reason:
            draft.why(verdict.reason)
    elif verdict.outcome is not Outcome.DRAINED:
        # A drain may have to wait for a newer step. _advance_collecting ends the job then.
        ending.end(draft, verdict.outcome, verdict.reason)


def _advance_collecting(draft: DecisionDraft) -> None:
    """Publish the next plan, or end the job when its last step is on disk."""
    if draft.state.outcome is Outcome.DONE and not ending.has_finished(draft.state):
        # A rank was lost while the last step was being written. Replace it, as at any other time,
        # so that the code after main() runs on every rank.
        draft.set(ending=None)
        _decide(draft)
    if draft.state.phase is not Phase.COLLECTING:
        return
    if draft.state.ending is not None:
        ending.advance_ending(draft)
    if draft.state.ending is not None:  # otherwise the write was only a precaution
        return
    if draft.state.drain is not None:
        ending.end_drain(draft, draft.state.drain)
    else:
        _advance_recovery(draft)


def _advance_recovery(draft: DecisionDraft) -> None:
    recovery.advance(draft)
    if draft.state.recovery.signalled or draft.state.waits_for(WaitKind.NODES):
        departures.advance(draft)


# ---------------------------------------------------------------- in a generation


def _advance_restoring(draft: DecisionDraft) -> None:
    """Enter RUNNING when every rank has restored its state."""
    state, drain = draft.state, draft.state.drain
    assert state.plan is not None
    if not state.roster.entered | state.roster.joined:
        draft.enter(Phase.RUNNING)
        staff(draft)
        draft.why("every rank is restored")
        return
    # The hang detectors of the nodes limit this wait, because only they see its progress.
    until_s = None
    if drain is not None:
        # Ranks free their old shards while they receive new ones, so an abort may lose the step.
        is_resharding = state.plan.mesh and state.plan.resume_point.kind is ResumeKind.MEMORY
        until_s = drain.write_from_s
        if not is_resharding or draft.now_s >= until_s:
            abort(draft, drain.reason)
            return
    point = state.plan.resume_point
    restore = "" if point.kind is ResumeKind.INITIAL else f" and to restore step {point.step}"
    draft.set(wait=Wait(WaitKind.RESTORE, f"the script to finish its setup{restore}", until_s))


def _advance_running(draft: DecisionDraft) -> None:
    """End the generation if the training is over, if the job stops, or if other slots should be
    used."""
    assert draft.state.plan is not None
    hand_overs.note_restored(draft)
    # A script that returns because of a signal has not finished its training.
    if stop_requests.pause_for_signals(draft):
        return
    if ending.has_finished(draft.state):
        ending.end(draft, Outcome.DONE, "every rank has finished")
        return
    installed = installed_policies(draft.state.config)
    withholds = any(policy.withholds_steps(draft.state) for policy in installed.withholds_steps)
    if withholds and not draft.state.generation.pause_reason:
        draft.set(wait=None)  # `resilient drain` and a scale-up wait, or its steps would be lost
        return
    if reason := stop_requests.begin_hand_over(draft) or draft.state.generation.pause_reason:
        pause(draft, reason)
        return
    wait = first_answer(policy.watch_standby(draft) for policy in installed.watch_standby)
    is_delayed = any(policy.delays_scale_up(draft.state) for policy in installed.delays_scale_up)
    due_s = None if is_delayed else scale_up_due_s(draft.state)
    if due_s is None or (wait is not None and (wait.until_s or 0) < due_s):
        draft.set(wait=wait)
    elif draft.now_s < due_s:
        draft.set(wait=Wait(WaitKind.SCALE_UP, "the time to add the standby nodes", due_s))
    else:
        draft.set(wait=None)
        pause(draft, "adding standby nodes")


_ADVANCE: dict[Phase, Callable[[DecisionDraft], None]] = {
    Phase.FORMING: _advance_forming,
    Phase.RUNNING: _advance_running,
    Phase.STOPPING: _advance_stopping,
    Phase.COLLECTING: _advance_collecting,
    Phase.RESTORING: _advance_restoring,
    Phase.CLOSED: ending.advance_closed,
}
