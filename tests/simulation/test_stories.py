"""Each job that has once broken a promise keeps it now, and breaks it again without the fix.

The second half shows that a story still reaches what it is about. Each function below undoes one
fix, and has the name of its file in stories/. Some fixes were made in the launcher, in the worker
or in a check. Then the function changes that part of the simulator.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Phase, WaitKind
from resilient.core.protocol.storage import Persist
from resilient.ext.nan.messages import NanPrecautions
from resilient_run.core.decisions.cluster import leader
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster.node_state import NodeState
from resilient_run.core.decisions.cluster.rules import (
    node_orders,
    node_reports,
    node_rules,
    node_stop,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import progress, sizes
from resilient_run.core.decisions.job import (
    coordinator,
    failover,
    orders,
    recovery,
    stop_requests,
    transitions,
)
from resilient_run.core.decisions.job.handlers import failures as failure_handlers
from resilient_run.core.decisions.members import donors, waits
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines import policy as machines_policy
from resilient_run.ext.machines import standing, trials
from resilient_run.ext.machines.messages import OpenTrials
from resilient_run.ext.nan.messages import NanHistory
from resilient_run.ext.storage import last_write, scans
from resilient_run.ext.storage.node_policy import (
    WatchedWriters,
)
from tests.simulation import run as runs
from tests.simulation import story as stories
from tests.simulation.checks.checkers import Checks
from tests.simulation.checks.node_checks import NodeChecks
from tests.simulation.checks.outcome_checks import OutcomeChecks
from tests.simulation.features.drains import Drains
from tests.simulation.mutants import resume_too_early
from tests.simulation.test_cluster import broken
from tests.simulation.world.agent import SimulatedAgent
from tests.simulation.world.disk import SimulatedDisk
from tests.simulation.world.outages import SimulatedOutage
from tests.simulation.world.processes import Process

MAX_TIMINGS = 100
"""A change of the product may shift the delays of a story. Then this many others are tried."""

Undo = Callable[[pytest.MonkeyPatch], None]
STORIES: dict[str, tuple[Outcome, Undo]] = {}


def story(outcome: Outcome) -> Callable[[Undo], Undo]:
    """Register the function that undoes the fix of a story, and how the job ends with the fix."""

    def register(undo: Undo) -> Undo:
        STORIES[undo.__name__] = outcome, undo
        return undo

    return register


def wrap(patch: pytest.MonkeyPatch, where: Any, name: str, wrong: Callable[..., Any]) -> None:
    """Replace a function by a wrong one, which gets the right one as its first argument."""
    right = getattr(where, name)
    patch.setattr(where, name, lambda *args, **kwargs: wrong(right, *args, **kwargs))


# ---------------------------------------------------------------- drains and roll-backs


@story(Outcome.UNRECOVERABLE)
def a_new_leader_loses_the_first_memory_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """The new leader believes that there has never been one, and begins again at step 0."""

    def see_memories(right: Any, draft: DecisionDraft, *arguments: Any) -> Any:
        is_young, rest = draft.state.is_young, right(draft, *arguments)
        draft.set(is_young=is_young)
        return rest

    wrap(patch, failover, "_see_memories", see_memories)


@story(Outcome.DONE)
def a_calm_job_has_many_writers(patch: pytest.MonkeyPatch) -> None:
    """Each of 24 writers fails in one of ten attempts, so the disk refuses nearly all attempts."""
    patch.setattr(SimulatedDisk, "error_rate", lambda disk, copies: 0.1)


@story(Outcome.SCRIPT_FAILED)
def the_ranks_of_a_calm_job_die_after_their_training(patch: pytest.MonkeyPatch) -> None:
    """The check expects a success, although the code after the training was killed."""
    patch.setattr(OutcomeChecks, "on_fault", lambda checks: None)


@story(Outcome.DONE)
def a_drain_is_repeated_after_its_refusal(patch: pytest.MonkeyPatch) -> None:
    """The repeat counts as a new command, so a node leaves that was said to stay."""

    def note_answer(right: Any, draft: DecisionDraft, answer: ev.AnswerRelease) -> None:
        right(draft, answer)
        draft.set(answers=())

    wrap(patch, stop_requests, "note_answer", note_answer)


@story(Outcome.DONE)
def the_leader_is_lost_between_a_plan_and_a_release(patch: pytest.MonkeyPatch) -> None:
    """The command succeeds, but nobody tells the node to leave."""
    patch.setattr(failover, "forget_unsent_releases", lambda *_: None)


@story(Outcome.DONE)
def two_commands_drain_one_node(patch: pytest.MonkeyPatch) -> None:
    """Only the first command is answered. The other one fails, because the node is unknown."""

    def answer(right: Any, draft: DecisionDraft, requests: Any, refusal: str) -> None:
        right(draft, requests[:1], refusal)

    wrap(patch, stop_requests, "_answer", answer)


@story(Outcome.DONE)
def a_command_names_a_node_that_leaves_by_itself(patch: pytest.MonkeyPatch) -> None:
    """The check blames the refused command, although a health check has made the node leave."""

    def check_answer(right: Any, drains: Drains, command: Any) -> None:
        drains._drained = drains._released
        right(drains, command)

    wrap(patch, Drains, "_check_answer", check_answer)


@story(Outcome.DONE)
def the_leader_is_lost_while_the_ranks_go_back(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint with the spike counts as rolled back, because the plan skips its steps."""
    patch.setattr(NanPrecautions, "skipped_from", lambda self, step: self.all_skipped)


@story(Outcome.NOT_SAVED)
def all_ranks_are_lost_after_a_roll_back_on_a_full_disk(patch: pytest.MonkeyPatch) -> None:
    """The new leader forgets the roll-back, and no file has the request."""

    def inherited(right: Any, *arguments: Any) -> JobState:
        return right(*arguments).updated(NanHistory, roll_back=None)

    wrap(patch, failover, "_inherited", inherited)


# ---------------------------------------------------------------- nodes that are cut off


@story(Outcome.DRAINED)
def stop_while_all_ranks_are_cut_off(patch: pytest.MonkeyPatch) -> None:
    """The job ends while its last generation may still train."""

    def for_orphans(right: Any, state: JobState, now_s: float) -> Any:
        return None if state.drain else right(state, now_s)

    wrap(patch, waits, "for_orphans", for_orphans)


@story(Outcome.DRAINED)
def stop_without_the_rendezvous(patch: pytest.MonkeyPatch) -> None:
    """A node without a lease waits for a leader that tells it to stop."""

    def stop_if_asked(right: Any, state: NodeState, event: Any, now_s: float) -> Any:
        return None if node_rules.has_lost_lease(state, now_s) else right(state, event, now_s)

    wrap(patch, node_stop, "stop_if_asked", stop_if_asked)


@story(Outcome.DONE)
def all_are_cut_off_after_a_return_to_an_older_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """A generation counts as one without progress if no rank is left to report its steps."""
    patch.setattr(progress, "_may_be_ahead", lambda state: False)


@story(Outcome.DONE)
def a_node_that_trains_alone_is_expelled(patch: pytest.MonkeyPatch) -> None:
    """The next generation does not wait for a single node that may still train."""

    def is_out_of_reach(right: Any, state: JobState) -> bool:
        return right(state) and state.plan is not None and state.plan.num_nodes > 1

    wrap(patch, waits, "is_out_of_reach", is_out_of_reach)


@story(Outcome.DONE)
def a_checkpoint_is_completed_on_nodes_that_are_cut_off(patch: pytest.MonkeyPatch) -> None:
    """The job looks at the disk only before it waits for these nodes."""
    patch.setattr(recovery, "FOR_CUT_OFF", ())


@story(Outcome.DONE)
def nodes_that_are_cut_off_write_a_damaged_step_again(patch: pytest.MonkeyPatch) -> None:
    """The job still takes the step for damaged."""
    patch.setattr(scans, "_may_be_rewritten", lambda state, found: False)


# ---------------------------------------------------------------- memory checkpoints


def report_memory_only_with_a_worker(patch: pytest.MonkeyPatch) -> None:
    """Let a node report its memory checkpoints only when one of its workers leaves or ends."""
    report_memory = SimulatedAgent.report_memory
    leaving = (ev.WorkerExited, ev.WorkerInterrupted, ev.WorkerFailed, ev.WorkerFinished)

    def see(right: Any, agent: SimulatedAgent, event: ev.Event) -> None:
        if isinstance(event, leaving):
            report_memory(agent)
        right(agent, event)

    patch.setattr(SimulatedAgent, "report_memory", lambda agent: None)
    wrap(patch, SimulatedAgent, "see", see)


@story(Outcome.DONE)
def a_peer_checkpoint_arrives_after_all_ranks_have_died(patch: pytest.MonkeyPatch) -> None:
    report_memory_only_with_a_worker(patch)


@story(Outcome.DONE)
def a_peer_checkpoint_arrives_on_a_node_that_is_cut_off(patch: pytest.MonkeyPatch) -> None:
    report_memory_only_with_a_worker(patch)


@story(Outcome.DONE)
def a_rank_that_cannot_be_killed_has_changed_the_memory(patch: pytest.MonkeyPatch) -> None:
    report_memory_only_with_a_worker(patch)


@story(Outcome.DONE)
def a_leaving_node_has_the_last_copy(patch: pytest.MonkeyPatch) -> None:
    """The job ends as unrecoverable, although a node that leaves still has a memory checkpoint."""

    def may_hold(right: Any, state: JobState, name: str) -> bool:
        return name not in state.records.released and right(state, name)

    wrap(patch, JobState, "may_hold", may_hold)


@story(Outcome.DONE)
def a_node_returns_with_shards_and_a_stuck_worker(patch: pytest.MonkeyPatch) -> None:
    """The job counts on this worker, and then ends before any reader has been started."""
    patch.setattr(recovery, "_replace_late_readers", lambda *_: ())


@story(Outcome.DONE)
def a_returned_node_counts_only_for_the_minimum(patch: pytest.MonkeyPatch) -> None:
    """It gets no worker, so the job waits in turn for nodes and for a frozen worker, for ever."""
    patch.setattr(recovery, "_unstarted", lambda state: ())


# ---------------------------------------------------------------- broken machines


@story(Outcome.DONE)
def a_bad_node_passes_the_last_copy_on(patch: pytest.MonkeyPatch) -> None:
    """The node needs ranks to give its state, but it cannot train."""
    patch.setattr(donors, "_giving_nodes", lambda state: set())


@story(Outcome.DONE)
def a_bad_node_has_a_shard_but_no_worker(patch: pytest.MonkeyPatch) -> None:
    """Nobody reads its memory checkpoint, so the shard is lost."""
    patch.setattr(donors, "slot_for_reader", lambda state, node: None)


@story(Outcome.DONE)
def a_bad_node_is_found_before_the_first_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """It gets its ranks back for some useless shards, although the job could begin again."""

    def without_resume_point(right: Any, state: JobState, *rest: Any) -> Any:
        holders = frozenset(filter(state.may_hold, state[OpenTrials].suspects))
        return machines_policy._readmit(holders, "it has a copy") or right(state, *rest)

    wrap(patch, recovery, "_without_resume_point", without_resume_point)
    # Either of these fixes would find the node a second time.
    a_job_that_begins_again_has_a_stale_mount(patch)
    a_job_that_begins_again_has_a_broken_link(patch)


@story(Outcome.DONE)
def a_node_with_an_excluded_slot_has_the_last_shards(patch: pytest.MonkeyPatch) -> None:
    """The node is too small for the mesh, so its memory checkpoint does not count."""
    ignore_nodes_with_excluded_slots(patch)


@story(Outcome.DONE)
def a_slot_is_excluded_while_its_shard_is_on_its_way(patch: pytest.MonkeyPatch) -> None:
    ignore_nodes_with_excluded_slots(patch)


@story(Outcome.DONE)
def the_only_node_of_ddp_loses_a_slot(patch: pytest.MonkeyPatch) -> None:
    """The standby node cannot get the state."""
    ignore_nodes_with_excluded_slots(patch)


@story(Outcome.DRAINED)
def stop_while_only_an_excluded_node_has_the_state(patch: pytest.MonkeyPatch) -> None:
    """No worker may start there to write the last step."""

    def slot_for_reader(right: Any, state: JobState, name: str) -> Any:
        return None if right(state, name) in state.excluded else right(state, name)

    wrap(patch, orders, "slot_for_reader", slot_for_reader)


def ignore_nodes_with_excluded_slots(patch: pytest.MonkeyPatch) -> None:
    def giving_nodes(right: Any, state: JobState) -> Any:
        return right(state) - {slot.node for slot in state.excluded}

    wrap(patch, donors, "_giving_nodes", giving_nodes)


# ---------------------------------------------------------------- orders and reports


@story(Outcome.DONE)
def a_node_joins_between_two_checkpoints(patch: pytest.MonkeyPatch) -> None:
    """The scale-up interrupts the ranks at once."""
    patch.setattr(transitions, "pause", lambda draft, reason, **_: orders.abort(draft, reason))


@story(Outcome.DONE)
def a_worker_hangs_in_the_first_look_at_the_disk(patch: pytest.MonkeyPatch) -> None:
    """The wait for its answer begins anew each time that it is over."""
    right = transitions._ADVANCE[Phase.FORMING]

    def advance(draft: Any) -> None:
        if draft.expired and draft.state.waits_for(WaitKind.SCAN):
            draft.set(wait=None)
        right(draft)

    patch.setitem(transitions._ADVANCE, Phase.FORMING, advance)


@story(Outcome.DONE)
def an_abort_arrives_just_before_a_worker_restarts(patch: pytest.MonkeyPatch) -> None:
    """A worker does not look for an abort before it continues in a new process."""

    def abort(right: Any, process: Process, generation: int) -> None:
        missed = process._missed
        right(process, generation)
        if not process.is_restarting:
            process._missed = missed

    wrap(patch, Process, "abort", abort)


@story(Outcome.DONE)
def a_report_of_the_last_incarnation_is_in_the_backlog(patch: pytest.MonkeyPatch) -> None:
    """The waiting reports of a node outlast its incarnation."""

    def keeps_backlog(right: Any) -> Any:
        def handle(turn: Any, change: Any) -> None:
            backlog = turn.state.backlog
            right(turn, change)
            turn.set(backlog=backlog)

        return handle

    for change in (ch.NodeArrived, ch.NodeGone):
        patch.setitem(leader._HANDLERS, change, keeps_backlog(leader._HANDLERS[change]))


# ---------------------------------------------------------------- new leaders


@story(Outcome.DONE)
def a_new_leader_inherits_deaths_from_before_the_last_step(patch: pytest.MonkeyPatch) -> None:
    def resume(right: Any, config: Any, inputs: failover.FailoverInputs, now_s: float) -> Any:
        resumed = right(config, inputs, now_s)
        archive = inputs.published and inputs.published.archive
        if not archive:
            return resumed
        state = replace(resumed.state, deaths=archive.deaths, errors_seen=archive.errors_seen)
        return resumed._replace(state=state)

    wrap(patch, failover, "resume", resume)


@story(Outcome.DONE)
def a_new_leader_has_a_memory_checkpoint_in_its_backlog(patch: pytest.MonkeyPatch) -> None:
    """The leader gives up because of an earlier report, before it comes to this one."""
    patch.setattr(failover, "_see_memories", lambda draft, inventories, backlog: backlog)
    # In this story, it is also enough that the leader notes both reports before it decides.
    patch.setattr(coordinator, "is_note", lambda state, event, now_s: False)


@story(Outcome.DRAINED)
def a_new_leader_asks_a_frozen_writer_again(patch: pytest.MonkeyPatch) -> None:
    """Each order to write begins the count of the probes anew."""

    def carry_out(right: Any, state: NodeState, effect: ev.Effect, now_s: float) -> Any:
        if isinstance(effect, Persist):
            others = dict(WatchedWriters.of(state).writers)
            others.pop(effect.worker, None)
            state = WatchedWriters.update(state, writers=others)
        return right(state, effect, now_s)

    wrap(patch, node_orders, "carry_out", carry_out)


# ---------------------------------------------------------------- the reason for the end


@story(Outcome.NODE_LOST)
def a_node_joins_after_the_job_has_given_up(patch: pytest.MonkeyPatch) -> None:
    """The check counts the nodes when the end is announced, and not when it is decided."""

    def on_closed(right: Any, checks: OutcomeChecks, closed: Any) -> None:
        checks._has_lacked_nodes = checks._lacks_nodes()
        right(checks, closed)

    wrap(patch, OutcomeChecks, "on_closed", on_closed)


@story(Outcome.TRAIN_FUNCTION_FAILED)
def kills_go_on_after_the_job_has_avoided_a_size(patch: pytest.MonkeyPatch) -> None:
    """The job waits for nodes, and blames the smaller size, although no size passes the step."""
    patch.setattr(sizes, "_allow_smaller_size", lambda verdict: verdict)


@story(Outcome.DONE)
def a_bad_node_is_excluded_in_the_first_step(patch: pytest.MonkeyPatch) -> None:
    """The check demands that a worker without a rank keeps a state which the ranks have passed."""
    patch.setattr(Checks, "_passed_step", lambda checks: 0)


@story(Outcome.DONE)
def the_only_worker_exits_with_0_before_it_is_ready(patch: pytest.MonkeyPatch) -> None:
    """The check expects a training, although the job cannot know of a train function."""
    patch.setattr(OutcomeChecks, "_succeeded_as_script", lambda checks: False)


@story(Outcome.TRAIN_FUNCTION_FAILED)
def a_rank_crashes_before_it_hears_of_its_plan(patch: pytest.MonkeyPatch) -> None:
    """The check does not count the crash of a worker that has not entered a generation."""

    def on_exit(right: Any, checks: OutcomeChecks, worker: Any, *rest: Any) -> None:
        if checks.cluster.processes[worker].model is not None:
            right(checks, worker, *rest)

    wrap(patch, OutcomeChecks, "on_exit", on_exit)


@story(Outcome.DONE)
def a_node_thaws_after_its_time_to_stop(patch: pytest.MonkeyPatch) -> None:
    """The check expects the end of an agent that has had no chance to run."""

    def check_ended(checks: NodeChecks, agent: SimulatedAgent, text: str) -> None:
        checks.checks.ensure(not agent.runs, "end of a node", text)

    patch.setattr(NodeChecks, "_check_ended", check_ended)


@story(Outcome.NOT_SAVED)
def a_node_is_frozen_while_its_script_has_notice(patch: pytest.MonkeyPatch) -> None:
    """The grace period begins only when the node thaws."""

    def end_notice(right: Any, state: NodeState, event: Any, now_s: float) -> Any:
        if state.stop.notice is not None:
            at_s = max(state.stop.notice.at_s, now_s - state.config.grace_s / 2 - 1e-6)
            state = state.with_stop(notice=state.stop.notice._replace(at_s=at_s))
        return right(state, event, now_s)

    wrap(patch, node_stop, "end_notice_if_due", end_notice)


@story(Outcome.TRAIN_FUNCTION_FAILED)
def a_repeated_step_is_written_during_its_restore(patch: pytest.MonkeyPatch) -> None:
    """The simulated disk replaces an intact checkpoint, which the real writer never does."""

    def write(right: Any, disk: SimulatedDisk, step: int, content: int) -> None:
        right(disk, step, content)
        disk.contents[step] = content

    wrap(patch, SimulatedDisk, "write", write)


@story(Outcome.DONE)
def the_lease_of_the_last_holder_ends_before_the_plan(patch: pytest.MonkeyPatch) -> None:
    """The check counts on a node that is cut off, and has not heard of the end of its lease."""
    patch.setattr(Checks, "_has_lease", lambda _, agent: not agent.state.lease.is_lost)


@story(Outcome.DRAINED)
def a_stop_comes_on_probation(patch: pytest.MonkeyPatch) -> None:
    """The job blames an interruption for the steps that it gives up, although its ranks paused."""
    patch.setattr(last_write, "_is_cut_short", lambda state: True)


@story(Outcome.DONE)
def a_job_that_begins_again_has_a_stale_mount(patch: pytest.MonkeyPatch) -> None:
    """The job keeps the node, because the others have no state. But this node has none either."""
    patch.setattr(trials, "has_enough_members", lambda state: False)


@story(Outcome.DONE)
def a_job_that_begins_again_has_a_broken_link(patch: pytest.MonkeyPatch) -> None:
    """The job waits for the repair of a node that has no state, although others stand by."""
    patch.setattr(standing, "has_enough_members", lambda state: False)


@story(Outcome.UNRECOVERABLE)
def a_job_that_begins_again_has_a_deadlock(patch: pytest.MonkeyPatch) -> None:
    """The check leaves no time for the 30 attempts that the options allow, each from step 0."""
    patch.setattr(runs, "repeated_s", lambda *_: 0.0)


@story(Outcome.UNRECOVERABLE)
def all_nodes_are_lost_ten_times(patch: pytest.MonkeyPatch) -> None:
    """The check does not count these losses, so it takes their limit for no reason to end."""
    patch.setattr(OutcomeChecks, "_has_lost_all_nodes", lambda checks: False)


@story(Outcome.OUTAGE)
def the_time_of_an_outage_ends_while_the_ranks_leave(patch: pytest.MonkeyPatch) -> None:
    """The check counts the time only up to the error of the last attempt."""
    patch.setattr(SimulatedOutage, "_note_end_of_attempt", lambda *_: None)


@story(Outcome.NODE_LOST)
def all_nodes_with_ranks_are_lost_after_the_training(patch: pytest.MonkeyPatch) -> None:
    """The check expects a success, although no script has got to its end."""
    patch.setattr(OutcomeChecks, "_has_lost_scripts", lambda checks: False)


@story(Outcome.DONE)
def a_node_is_lost_after_its_scripts_have_ended(patch: pytest.MonkeyPatch) -> None:
    """The leader takes the scripts for unfinished, and asks for another start."""
    patch.setattr(failure_handlers, "note_successes", lambda *_: None)


@story(Outcome.TRAIN_FUNCTION_FAILED)
def a_new_process_hangs_in_its_preamble(patch: pytest.MonkeyPatch) -> None:
    """The node keeps reporting in its name, so the job never gets to the bug in its script."""
    patch.setattr(node_reports, "_is_restart_late", lambda *_: False)


# ---------------------------------------------------------------- the tests


@pytest.mark.slow
@pytest.mark.parametrize("name", STORIES)
def test_a_story_fails_only_without_its_fix(name: str) -> None:
    outcome, undo = STORIES[name]
    told = stories.load(stories.FOLDER / f"{name}.json")
    for seed in (told.seed, *range(MAX_TIMINGS)):
        result = told.run(seed)
        assert result.violation is None, "\n".join([f"seed {seed}", *result.trace[-12:]])
        with pytest.MonkeyPatch.context() as patch:
            undo(patch)
            if broken(told.run(seed)) == told.promise:
                assert result.outcome is outcome
                return
    pytest.fail(f"the story no longer breaks the promise {told.promise!r} without its fix")


def test_nine_losses_of_all_nodes_are_no_reason_to_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """One of the losses comes before the ranks could train, so the job has counted only eight."""
    monkeypatch.setattr(progress, "MAX_TOTAL_LOSSES", 8)
    result = stories.load(stories.FOLDER / "all_nodes_are_lost_ten_times.json").run()
    assert broken(result) == "legitimate end"


def test_a_job_without_a_checkpoint_directory_is_told_to_set_one() -> None:
    result = stories.load(stories.FOLDER / "all_nodes_are_lost_ten_times.json").run()
    assert any("more memory, or set --checkpoint-dir" in line for line in result.trace)


def test_each_file_is_a_story() -> None:
    assert {path.stem for path in stories.FOLDER.iterdir()} == set(STORIES)


def test_a_seed_that_fails_becomes_a_story(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    resume_too_early(monkeypatch)
    stories.main(["14", "1"])
    path = tmp_path / "story.json"
    path.write_text(capsys.readouterr().out)
    assert len(stories.load(path).faults) == 1
    stories.main([str(path)])
    assert "violation resume_point" in capsys.readouterr().out.splitlines()[-1]
