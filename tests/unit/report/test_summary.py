"""Numbers from journals: recoveries, phases, causes, time lost."""

from pathlib import Path

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo, FaultKind, Outcome, Phase, RankStack, StateCopy
from resilient.core.protocol.storage import BadCheckpoint, Persist, Persisted, StorageInfo
from resilient.ext.machines.messages import PaceChanged
from resilient_run.report.journal import Journal, read_journal
from resilient_run.report.summarizer import summarize
from resilient_run.report.summary import Summary
from resilient_run.report.text.whole import summary_text
from tests.support.incidents import incident_rows
from tests.unit.report.journals import HEADER, Job, line


@pytest.fixture
def job(tmp_path: Path) -> Job:
    return Job(tmp_path / "journal.jsonl")


def summary_of(job: Job) -> Summary:
    return summarize(read_journal(str(job.path)))


def test_slow_steps_are_lost_time_but_no_second_counts_twice(job: Job) -> None:
    job.start()
    job.feed(30.0, PaceChanged(0, 50, 4.0, 1.0, 10.0, "a link is slow"))  # 3/4 of 20 s to 40 s
    job.feed(44.0, PaceChanged(0, 56, 2.0, 1.0, 4.0))  # half of 40 s to 50 s
    job.die(50.0, 1, 60)
    for rank in (0, 2, 3):
        job.interrupt(50.0, rank, 60)
    job.enter(51.0, joined_s=52.0, restored_s=53.0)
    job.step_all(55.0, 61)
    job.feed(75.0, PaceChanged(1, 70, 2.0, 1.0, 30.0))  # half of 55 s to 85 s
    running = summarize(read_journal(str(job.path)), now_s=79.0)
    assert running.lost_by_phase["slow steps"] == pytest.approx(15 + 5 + 12)
    job.feed(90.0, PaceChanged(1, 80, 1.0, 1.0, 5.0))
    job.finish(101.0, step=100)
    summary = summary_of(job)
    assert summary.lost_by_phase["slow steps"] == pytest.approx(15 + 5 + 15)
    assert summary.lost_s == pytest.approx(35 + 5) == sum(summary.lost_by_phase.values())
    slow, died = incident_rows(summary_text(summary))
    assert (slow.step, slow.cost, died.cost) == ("50", "35.00 s", "5.00 s")
    assert slow.cause == "the job was slow: a step took 4.00 s instead of 1.00 s (a link is slow)"


def test_unbroken(job: Job) -> None:
    job.start()
    job.finish(11.0, step=100)
    summary = summary_of(job)
    assert summary.outcome is Outcome.DONE
    assert summary.num_steps == 100
    assert summary.recoveries == ()
    assert (summary.world_size, summary.num_generations) == (4, 1)
    assert summary.startup_s == pytest.approx(1.0)
    assert summary.training_s == pytest.approx(10.0)
    assert summary.effective_ratio == 1.0
    text = summary_text(summary)
    assert text.startswith("done: 100 steps in 10.0 s, start-up 1.0 s, 4 ranks")
    assert text.endswith("ratio 1.000")


def test_a_job_that_is_not_saved_names_the_usable_step_on_disk(tmp_path: Path) -> None:
    job = Job(tmp_path / "journal.jsonl", num_ranks=1, is_durable=True, num_spares=0)
    worker = job.worker(0)
    job.feed(1.0, ev.WorkerReady(worker, durable_step=40))
    job.feed(1.0, ev.StoreOpened(1, "127.0.0.1", 1001))
    error = ErrorInfo(
        "OSError",
        "",
        extras=extras(StorageInfo(checkpoint=BadCheckpoint(40, "step 40 is damaged", True))),
    )
    job.feed(1.1, ev.WorkerFailed(worker, 0, 0, error, False, (), 40))
    job.feed(1.2, Persisted(worker, 20))
    job.enter(1.2, joined_s=1.3, restored_s=1.4)
    job.step_all(2.0, 21)
    # The worker still remembers the damaged checkpoint.
    (persist,) = job.feed(9.0, ev.WorkerFinished(worker, 1, 30, (StateCopy(30),), 40))
    assert isinstance(persist, Persist)
    job.feed(9.1, Persisted(worker, None, "the disk is full", persist.attempt))
    job.feed(2000.0, ev.TimePassed())
    job.end(2001.0)
    summary = summary_of(job)
    assert (summary.outcome, summary.durable_step) == (Outcome.NOT_SAVED, 20)
    head, reason, *_ = summary_text(summary).splitlines()
    assert head.startswith("FAILED") and "disk is full. The latest step on disk is 20" in reason


def test_killed_rank_phases_add_up(job: Job) -> None:
    job.start()
    job.fail(3.002, 1, 40, "builtins.RuntimeError", in_collective=True)  # before the death is seen
    job.die(3.003, rank=2, step=40, age_s=0.003)
    job.interrupt(3.010, 0, 40)
    job.fail(3.012, 3, 40, "builtins.RuntimeError", in_collective=True)
    assert job.state.phase is Phase.RESTORING
    job.enter(3.012, joined_s=3.030, restored_s=3.040, set_up_s=0.004)
    job.step_all(3.050, 41)
    job.finish(13.0, step=100)

    summary = summary_of(job)
    (recovery,) = summary.recoveries
    (cause,) = recovery.causes
    assert (cause.kind, cause.rank, cause.status) == (FaultKind.DIED, 2, -9)
    assert {fault.rank for fault in recovery.collateral} == {1, 3}
    assert (recovery.step, recovery.resume_step, recovery.num_redone) == (40, 40, 0)
    seconds = [span for _, span in recovery.phases.items()]
    assert seconds == pytest.approx([0.002, 0.010, 0.0, 0.018, 0.004, 0.006, 0.010])
    assert sum(s for s in seconds if s is not None) == pytest.approx(recovery.total_s)
    assert recovery.total_s == pytest.approx(0.050)
    assert summary.lost_s == pytest.approx(0.050)
    assert summary.effective_ratio == pytest.approx((12.0 - 0.05) / 12.0)
    text = summary_text(summary)
    row = "40", "a", "50 ms", "rank 2 died (SIGKILL)", "rank 2 got a new process"
    assert incident_rows(text) == [row]
    assert (
        "detect 2, stop 10, replace 0, communicate 18, set-up 4, restore 6, first step 10" in text
    )
    assert "also affected: ranks 1, 3: interrupted in a collective" in text


def test_detection_of_a_kill_from_outside_is_unknown(job: Job) -> None:
    job.start()
    job.die(3.0, rank=0, step=40)
    for rank in (1, 2, 3):
        job.interrupt(3.01, rank, 40)
    job.enter(3.01, joined_s=3.02, restored_s=3.03)
    job.step_all(3.04, 41)
    (recovery,) = summary_of(job).recoveries
    assert recovery.phases.detect_s is None
    assert recovery.total_s == pytest.approx(0.04)
    assert "phases in ms: stop 10" in summary_text(summary_of(job))


@pytest.mark.parametrize("is_hang", [False, True])
def test_a_fault_begins_its_age_before_the_leader_hears_of_it(job: Job, is_hang: bool) -> None:
    """So the clock of the node that reports the fault plays no part."""
    job.start()
    if is_hang:
        job.feed(5000.0, ev.WorkersHung(0, (job.worker(0),), 40, age_s=30.0))
    else:
        job.die(5000.0, rank=0, step=40, age_s=30.0)
    summary = summary_of(job)
    (recovery,) = summary.recoveries
    assert (recovery.began_s, recovery.phases.detect_s, summary.lost_s) == (4970.0, 30.0, 30.0)


def test_the_cause_is_the_one_on_which_the_coordinator_has_acted(tmp_path: Path) -> None:
    """A death usually comes before an error, but this one happens after the cause is decided."""
    job = Job(tmp_path / "journal.jsonl")
    job.ready_all(1.0)  # no store is open for the next generation, so the recovery waits
    job.fail(3.0, 1, 0, "mine.BadSample")
    for rank in (0, 2, 3):
        job.interrupt(3.1, rank, 0)
    assert job.state.phase is Phase.COLLECTING
    job.die(3.2, rank=2, step=0)
    (recovery,) = summary_of(job).recoveries
    assert [fault.rank for fault in (*recovery.causes, *recovery.collateral)] == [1, 2]


def test_waiting_for_a_replacement_is_a_phase(tmp_path: Path) -> None:
    job = Job(tmp_path / "journal.jsonl", num_spares=0)
    job.start()
    job.die(3.0, rank=3, step=5)
    for rank in (0, 1, 2):
        job.interrupt(3.1, rank, 5)
    assert job.state.phase is Phase.COLLECTING
    job.ready_all(3.4)
    job.enter(3.4, joined_s=3.5, restored_s=3.6)
    job.step_all(3.7, 6)
    (recovery,) = summary_of(job).recoveries
    assert recovery.phases.stop_s == pytest.approx(0.1)
    assert recovery.phases.replace_s == pytest.approx(0.3)
    assert recovery.total_s == pytest.approx(0.7)


def test_second_fault_on_the_way_belongs_to_the_recovery(job: Job) -> None:
    job.start()
    job.die(3.0, rank=2, step=40)
    for rank in (0, 1, 3):
        job.interrupt(3.1, rank, 40)
    assert job.state.phase is Phase.RESTORING
    job.feed(3.2, ev.StoreOpened(job.generation + 1, "127.0.0.1", 1002))
    job.die(3.3, rank=0, step=40, status=-11)
    for rank in (1, 2, 3):
        job.interrupt(3.4, rank, 40)
    job.ready_all(3.6)
    job.enter(3.6, joined_s=3.7, restored_s=3.8)
    job.step_all(3.9, 41)
    (recovery,) = summary_of(job).recoveries
    assert [(fault.rank, fault.status) for fault in recovery.causes] == [(2, -9), (0, -11)]
    assert recovery.collateral == ()
    assert recovery.total_s == pytest.approx(0.9)
    spans = [span for _, span in recovery.phases.items() if span is not None]
    assert sum(spans) == pytest.approx(0.9)
    assert "then: rank 0 died (SIGSEGV)" in summary_text(summary_of(job))


def test_hung_rank_is_the_one_that_had_to_be_killed(job: Job) -> None:
    job.start()
    standing = tuple(job.worker(rank) for rank in job.ranks())
    job.feed(5.0, ev.WorkersHung(0, standing, 40, age_s=2.0, note="stopped"))
    for rank in (0, 2, 3):
        job.interrupt(5.1, rank, 40)
    hung = job.worker(1)
    effects = job.feed(12.0, ev.TimePassed())
    assert any(isinstance(effect, ev.KillWorker) for effect in effects)
    job.feed(12.1, ev.WorkerExited(hung, -9, 40))
    job.enter(12.1, joined_s=12.2, restored_s=12.3)
    job.step_all(12.4, 41)
    (recovery,) = summary_of(job).recoveries
    (cause,) = recovery.causes
    assert (cause.kind, cause.rank, cause.status) == (FaultKind.HUNG, 1, -9)
    assert recovery.phases.detect_s == pytest.approx(2.0)
    assert recovery.total_s == pytest.approx(9.4)
    text = summary_text(summary_of(job))
    assert incident_rows(text)[0][:4] == ("40", "a", "9.40 s", "rank 1 hung (did not stop in time)")
    assert text.count("also affected: rank 0: waited\n") == 1


def test_a_hang_is_told_with_its_place(job: Job) -> None:
    """Nobody had to be killed: only the stacks say which rank it was."""
    job.start()
    standing = tuple(job.worker(rank) for rank in job.ranks())
    job.feed(5.0, ev.WorkersHung(0, standing, 40, age_s=2.0))
    waiting = [RankStack(r, "backward", "train.py:9", waits=True, stall_s=2.0) for r in (0, 1, 3)]
    stacks = (*waiting, RankStack(2, "load", "data.py:7", stall_s=2.0))
    job.feed(5.1, ev.StacksRead(0, stacks))
    for rank in job.ranks():
        job.interrupt(5.2, rank, 40)
    job.enter(5.2, joined_s=5.3, restored_s=5.4)
    job.step_all(5.5, 41)
    (recovery,) = summary_of(job).recoveries
    assert [cause.rank for cause in recovery.causes] == [2] and recovery.collateral == ()
    (row,) = incident_rows(summary_text(summary_of(job)))
    assert (row.step, row.cost) == ("40", "2.50 s")
    assert row.cause == (
        "rank 2 has been in load (data.py:7) for 2 s; ranks 0, 1 and 3 wait for it in "
        "backward (train.py:9)"
    )


def test_rank_that_does_not_come_out_after_an_error(job: Job) -> None:
    job.start()
    job.fail(3.0, 0, 40, "builtins.ValueError")
    for rank in (1, 2):
        job.interrupt(3.1, rank, 40)
    stuck = job.worker(3)
    job.feed(30.0, ev.TimePassed())
    job.feed(30.1, ev.WorkerExited(stuck, -9, 40))
    (recovery,) = summary_of(job).recoveries
    assert [fault.kind for fault in (*recovery.causes, *recovery.collateral)] == [FaultKind.RAISED]


def test_an_error_that_stays_ends_the_job(job: Job) -> None:
    job.start()
    for now_s in (3.0, 3.5, 4.0):
        job.fail(now_s, 1, 40, "mine.BadSample")
        for rank in (0, 2, 3):
            job.interrupt(now_s + 0.1, rank, 40)
        if now_s < 4.0:
            job.enter(now_s + 0.1, joined_s=now_s + 0.2, restored_s=now_s + 0.3)
    assert job.state.outcome is Outcome.TRAIN_FUNCTION_FAILED
    job.end(4.2, status=1)
    summary = summary_of(job)
    assert summary.outcome is Outcome.TRAIN_FUNCTION_FAILED
    assert summary.root_cause is not None
    assert (summary.root_cause.rank, summary.root_cause.step) == (1, 40)
    text = summary_text(summary)
    assert text.startswith("failed: 40 steps in ")
    assert [row.remedy for row in incident_rows(text)] == ["none, the job has ended"]
    assert "the traceback of rank 1:\n    Traceback\n" in text
    last = [
        "FAILED at step 40: rank 1 raised mine.BadSample: it went wrong",
        "  on node a, at train.py:12 in main",
        "  the same error came again at step 40, so the cause is in the script",
        "  what to do: correct the script. There is no checkpoint, so the next start begins at "
        "step 0",
    ]
    assert text.splitlines()[-4:] == last
    short = summary_text(summary, with_traceback=False)
    assert "Traceback" not in short and short.splitlines()[-4:] == last


def test_shrunk_world(tmp_path: Path) -> None:
    job = Job(tmp_path / "journal.jsonl", replace=False)
    job.start()
    job.die(3.0, rank=1, step=40)
    for rank in (0, 2, 3):
        job.interrupt(3.1, rank, 40)
    job.enter(3.1, joined_s=3.2, restored_s=3.3)
    job.step_all(3.4, 41)
    summary = summary_of(job)
    assert summary.world_size == 3
    assert summary.recoveries[0].world_size == 3
    assert "with 3 ranks" in summary_text(summary)


@pytest.fixture
def growing_job(tmp_path: Path) -> Job:
    job = Job(tmp_path / "journal.jsonl", max_nodes=4, last_call_s=0.0, grow_delay_s=0.0)
    job.feed(0.2, ev.TimePassed())
    return job


def others_come(job: Job, now_s: float, node: str) -> None:
    """A node of two slots joins, and its processes get ready beside the job."""
    job.feed(now_s, ev.NodeJoined(node, 2))
    job.ready_all(now_s + 0.5)


def test_scale_up_is_told_with_its_phases_and_is_time_lost(growing_job: Job) -> None:
    job = growing_job
    job.start()
    others_come(job, 3.0, "b")
    assert job.state.generation.pause_reason  # the job trains until its first rank has paused
    for rank in range(4):
        job.interrupt(3.6 + rank / 100, rank, 41)
    job.enter(3.7, joined_s=3.8, restored_s=4.0)
    others_come(job, 4.1, "c")  # before the first step: it waits for it
    job.step_all(4.7, 42)
    assert job.state.generation.pause_reason  # again
    for rank in range(6):
        job.interrupt(4.8, rank, 42)
    job.enter(4.8, joined_s=4.9, restored_s=5.0)
    job.step_all(5.2, 43)
    summary = summary_of(job)
    assert not summary.recoveries
    first, second = summary.scale_ups
    assert (first.old_world_size, first.world_size, first.step) == (4, 6, 41)
    assert (second.old_world_size, second.world_size, second.step) == (6, 8, 42)
    assert [span_s for _, span_s in first.phases.items()] == [
        None,
        *map(pytest.approx, (0.03, 0.0, 0.17, 0.0, 0.2, 0.7)),
    ]
    assert first.total_s == pytest.approx(1.1)
    assert summary.lost_s == pytest.approx(1.1 + 0.4)
    row = "41", "-", "1.10 s", "b joined", "b got ranks; the job continued with 6 ranks"
    assert incident_rows(summary_text(summary))[0] == row


def test_a_node_that_is_lost_in_the_end_is_lost_at_the_newest_step(growing_job: Job) -> None:
    """No rank reports the step of this fault, and no plan follows that would name it."""
    job = growing_job
    job.start()
    others_come(job, 3.0, "b")
    for rank in range(4):
        job.interrupt(3.6, rank, 41)
    job.enter(3.7, joined_s=3.8, restored_s=4.0)
    job.step_all(4.7, 42)
    job.feed(9.0, ev.NodeLeft("b", certain=True))
    job.interrupt(9.1, 0, 90)
    assert summary_of(job).recoveries[-1].step == 90


def test_the_steps_that_a_lost_node_costs_are_counted(tmp_path: Path) -> None:
    job = Job(tmp_path / "journal", is_durable=True, max_nodes=4, last_call_s=0.0, grow_delay_s=0.0)
    job.feed(0.2, ev.TimePassed())
    job.start()
    others_come(job, 3.0, "b")
    for rank in range(4):
        job.interrupt(3.6, rank, 41)
    job.enter(3.7, joined_s=3.8, restored_s=4.0)
    job.step_all(4.7, 42)
    job.feed(9.0, ev.NodeLeft("b", certain=True))
    for rank in range(4):
        job.die(9.1, rank=rank, step=90, durable_step=70)
    job.ready_all(9.2)
    job.feed(80.0, ev.TimePassed())  # the node has not come back
    assert summary_of(job).recoveries[-1].num_redone == 20


def test_the_pace_of_each_mesh_is_told(growing_job: Job) -> None:
    """From the first step of a generation until its fault began: what `Parallel(step_s=...)` is."""
    job = growing_job
    job.parallel = Parallel(tensor=(2,))
    job.start()
    others_come(job, 3.0, "b")
    for rank in range(4):
        job.interrupt(3.6, rank, 41)
    job.enter(3.7, joined_s=3.8, restored_s=4.0)
    job.step_all(4.7, 42)
    job.die(9.9, rank=5, step=92, age_s=0.2)
    for rank in range(5):
        job.interrupt(9.9, rank, 92)
    summary = summary_of(job)
    assert [use.mesh for use in summary.meshes][:2] == [(1, 2, 2), (1, 3, 2)]
    first, second = summary.meshes[:2]
    assert (first.num_steps, first.seconds) == (40, pytest.approx(1.6))
    assert (second.num_steps, second.seconds) == (50, pytest.approx(5.0))
    text = summary_text(summary)
    assert "mesh 1: pp 1 x dp 2 x tp 2; 0.04 s a step, over 40" in text
    assert "mesh 2: pp 1 x dp 3 x tp 2; 0.1 s a step, over 50" in text


def test_scale_up_with_a_fault_on_the_way_is_a_recovery(growing_job: Job) -> None:
    job = growing_job
    job.start()
    others_come(job, 3.0, "b")
    job.interrupt(3.5, 0, 41)
    job.die(3.55, rank=1, step=41)
    for rank in (2, 3):
        job.interrupt(3.6, rank, 41)
    job.ready_all(3.7)
    job.enter(3.7, joined_s=3.8, restored_s=4.0)
    job.step_all(4.7, 42)
    summary = summary_of(job)
    assert not summary.scale_ups
    (recovery,) = summary.recoveries
    assert recovery.causes[0].rank == 1
    assert recovery.began_s == pytest.approx(3.5)


def test_steps_made_again_after_a_resume_point_from_disk(tmp_path: Path) -> None:
    job = Job(tmp_path / "journal.jsonl", is_durable=True, num_spares=4)
    job.start()
    job.feed(2.5, ev.PaceMeasured(0.5))
    for rank in job.ranks():
        job.die(3.0, rank=rank, step=40, durable_step=30)
    job.ready_all(3.2)
    job.enter(3.2, joined_s=3.3, restored_s=3.4)
    job.step_all(3.5, 31)
    summary = summary_of(job)
    (recovery,) = summary.recoveries
    assert (recovery.step, recovery.resume_step, recovery.num_redone) == (40, 30, 10)
    assert summary.lost_s == pytest.approx(0.5 + 10 * 0.5)
    assert "10 steps repeated, from step 30 on" in summary_text(summary)

    for rank in job.ranks():  # before the job has caught up
        job.die(5.0, rank=rank, step=33, durable_step=30)
    job.ready_all(5.2)
    job.enter(5.2, joined_s=5.3, restored_s=5.4)
    job.step_all(5.5, 31)
    assert [its.num_redone for its in summary_of(job).recoveries] == [10, 3]


def test_running_job(job: Job) -> None:
    job.start()
    job.die(3.0, rank=2, step=40)
    summary = summary_of(job)
    assert summary.outcome is None
    (recovery,) = summary.recoveries
    assert recovery.total_s is None
    text = summary_text(summary)
    assert text.startswith("running (stopping): 40 steps")
    assert [(row.step, row.remedy) for row in incident_rows(text)] == [
        ("40", "none so far; not ended")
    ]


def test_drained(job: Job) -> None:
    job.start()
    job.feed(3.0, ev.DrainRequested(15))
    for rank in job.ranks():
        job.interrupt(3.1, rank, 40)
    job.end(3.2, status=75)
    summary = summary_of(job)
    assert summary.outcome is Outcome.DRAINED
    assert summary.recoveries == ()
    assert summary_text(summary).startswith("stopped as asked (SIGTERM): 40 steps")


def test_spare_death_is_a_line(job: Job) -> None:
    job.start()
    (spare,) = [w for w, known in job.state.workers.items() if known.slot is None]
    job.feed(3.0, ev.WorkerExited(spare, -9))
    summary = summary_of(job)
    assert summary.recoveries == ()
    assert "spares that died: 1" in summary_text(summary)


def test_unmodified_script_restarts_then_fails(tmp_path: Path) -> None:
    job = Job(tmp_path / "journal.jsonl", num_ranks=2, max_restarts=1)
    job.die(1.0, rank=1, step=0, status=3)
    job.feed(1.1, ev.WorkerExited(job.worker(0), -15))
    job.feed(1.2, ev.StoreOpened(1, "127.0.0.1", 1001))
    job.die(2.0, rank=1, step=0, status=3)
    job.feed(2.1, ev.WorkerExited(job.worker(0), -15))
    assert job.state.finished
    summary = summary_of(job)
    assert summary.outcome is Outcome.SCRIPT_FAILED
    assert summary.num_generations == 2
    (restart,) = summary.recoveries
    assert restart.restart
    assert restart.total_s == pytest.approx(0.2)
    text = summary_text(summary)
    row = "-", "a", "200 ms", "rank 1 exited with 3", "the script was started again"
    assert incident_rows(text) == [row]
    assert "\nFAILED: rank 1 exited with 3\n" in text


def test_unmodified_script_succeeds(tmp_path: Path) -> None:
    job = Job(tmp_path / "journal.jsonl", num_ranks=2)
    job.end(1.0)
    summary = summary_of(job)
    assert summary.outcome is Outcome.DONE
    assert summary.recoveries == ()
    assert summary.effective_ratio is None


def test_empty_journal(tmp_path: Path) -> None:
    path = tmp_path / "journal.jsonl"
    path.write_bytes(line(HEADER))
    summary = summarize(read_journal(str(path)))
    assert summary.num_steps == 0
    assert summary_text(summary).startswith("running")


def test_a_text_of_another_node_looks_like_no_line_of_the_report() -> None:
    reason = "lost\x1b[2J\ndone: 6400 steps"
    summary = Summary(
        Journal("", HEADER), outcome=Outcome.UNRECOVERABLE, reason=reason, health=(reason,)
    )
    lines = summary_text(summary).splitlines()
    assert lines == [
        "health: lost\\x1b[2J",
        "  done: 6400 steps",
        "FAILED",
        "  lost\\x1b[2J",
        "  done: 6400 steps",
    ]
