"""The journals of the leaders and starts of one training are joined, and no others."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from resilient.core.loop.metrics import MetricsLog
from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Config, ErrorInfo, Outcome, Status, WorkerReport
from resilient.core.protocol.storage import Persisted
from resilient.ext.machines.messages import JudgeNode, NodeStanding
from resilient.ext.verify.messages import FirstResult, VerifyInfo
from resilient_run.core.decisions.cluster.log import Published
from resilient_run.core.decisions.job import failover
from resilient_run.core.journal.lines import GaveUp, Record, StepSeen, TookOver
from resilient_run.ext.storage.last_write import LastWrite
from resilient_run.report import history
from resilient_run.report.history import History
from resilient_run.report.incidents import incidents_of
from resilient_run.report.metrics import TrainingCurves, curve_of
from resilient_run.report.text.whole import summary_text
from tests.support.incidents import incident_rows
from tests.unit.report.journals import HEADER, Job, line

TWO_NODES = {"min_nodes": 1, "max_nodes": 2, "num_spares": 0, "lease_s": 10.0}


def journal_of(logs: Path, name: str) -> Path:
    (logs / name).mkdir()
    return logs / name / "journal.jsonl"


def name(job: Job, unix_s: float, /, **names: str | bool) -> Job:
    """Give a journal the header of an agent whose monotonic clock was 0 at this time."""
    header = replace(HEADER, config=job.state.config, start_unix_s=unix_s, **names)
    job.path.write_bytes(line(header) + job.path.read_bytes().partition(b"\n")[2])
    return job


def append(job: Job, now_s: float, event: StepSeen | GaveUp | TookOver) -> None:
    phase = job.state.phase if isinstance(event, TookOver) else None
    with job.path.open("ab") as file:
        file.write(line(Record(now_s, event, phase, ())))


def start(
    logs: Path,
    run: str,
    unix_s: float,
    step: int,
    checkpoints: str = "c",
    *,
    is_requeued: bool = False,
) -> Job:
    """Return a start that has made its first step, from a checkpoint of this step, at 2 s."""
    job = Job(journal_of(logs, run), num_ranks=1, num_spares=0, is_durable=True)
    job.feed(1.0, ev.WorkerReady(job.worker(0), durable_step=step or None))
    job.enter(1.0, joined_s=1.1, restored_s=1.2)
    job.step_all(2.0, step + 1)
    job.feed(2.0, ev.PaceMeasured(0.5))
    return name(job, unix_s, node="a", job=run, checkpoints=checkpoints, is_requeued=is_requeued)


def stop(job: Job, now_s: float, step: int) -> None:
    job.feed(now_s, ev.DrainRequested(15))
    job.interrupt(now_s, 0, step)
    job.feed(now_s + 1, Persisted(job.worker(0), step, attempt=job.state[LastWrite].attempt))
    job.end(now_s + 2, status=75)
    assert job.state.outcome is Outcome.DRAINED


def text_of(job: Job) -> str:
    return summary_text(History(str(job.path)).read())


def test_a_requeue_and_a_kill_cost_the_time_until_the_next_step(tmp_path: Path) -> None:
    stop(start(tmp_path, "first", 1000.0, step=0), 30.0, step=50)
    append(start(tmp_path, "killed", 1100.0, step=50, is_requeued=True), 20.0, StepSeen(0, 80, 0.0))
    start(tmp_path, "of another training", 1150.0, step=70, checkpoints="other")
    text = text_of(start(tmp_path, "last", 1200.0, step=60))
    stopped, killed = incident_rows(text)
    assert stopped[:4] == ("50", "-", "72.00 s", "the job has stopped: asked to stop by SIGTERM")
    assert killed[:3] == ("80", "-", f"{82 + 20 * 0.5:.2f} s") and "was killed" in killed.cause
    assert killed.remedy == "the job was started again; 20 steps repeated, from step 60 on"
    assert text.startswith("running: 61 steps in 201.0 s") and "missing:" not in text


def test_a_pause_is_neither_lost_nor_training_time(tmp_path: Path) -> None:
    stop(start(tmp_path, "first", 1000.0, step=0), 30.0, step=50)
    summary = History(str(start(tmp_path, "last", 8230.0, step=50).path)).read()
    assert (summary.training_s, summary.lost_s, summary.effective_ratio) == (31.0, 0.0, 1.0)
    assert [*map(summary.unix_s, *summary.pauses)] == [1031.0, 8231.0]
    assert not incidents_of(summary)
    assert summary_text(summary).endswith("\npaused for 2.0 h, which is not counted")


def test_the_steps_that_a_pause_has_not_kept_are_lost(tmp_path: Path) -> None:
    stop(start(tmp_path, "first", 1000.0, step=0), 30.0, step=50)
    (row,) = incident_rows(text_of(start(tmp_path, "last", 8230.0, step=40)))
    assert (row.step, row.cost) == ("50", f"{1 + 10 * 0.5:.2f} s") and "SIGTERM" in row.cause


def test_a_preemption_is_no_pause(tmp_path: Path) -> None:
    job = start(tmp_path, "first", 1000.0, step=0)
    job.feed(30.0, ev.DrainRequested(15, reason="the machine will be preempted"))
    stop(job, 30.0, step=50)  # the signal follows its notice
    summary = History(str(start(tmp_path, "last", 1100.0, step=50).path)).read()
    assert (summary.lost_s, summary.pauses) == (72.0, ())


@pytest.mark.parametrize("is_requeued", [False, True])
def test_a_stop_in_a_recovery_is_not_the_cost_of_its_machine(
    tmp_path: Path, is_requeued: bool
) -> None:
    job = start(tmp_path, "first", 1000.0, step=0)
    job.fail(20.0, 0, 50, "builtins.ValueError")
    job.enter(20.0, joined_s=20.0, restored_s=20.0)
    stop(job, 30.0, step=50)
    last = start(tmp_path, "last", 1100.0, step=50, is_requeued=is_requeued)
    failed, *stopped = incident_rows(text_of(last))
    assert (failed.machine, failed.cost) == ("a", "11.00 s") and "ValueError" in failed.cause
    assert [(row.machine, row.cost) for row in stopped] == [("-", "71.00 s")] * is_requeued


@pytest.mark.parametrize(
    ("seen_step", "remedy"),
    [(58, "continued from step 58"), (60, "rolled back to step 58; 2 steps repeated")],
)
def test_a_remedy_without_a_new_process_names_its_step(
    tmp_path: Path, seen_step: int, remedy: str
) -> None:
    job = start(tmp_path, "first", 1000.0, step=0)
    append(job, 19.0, StepSeen(0, seen_step, 0.0))
    job.fail(20.0, 0, 58, "builtins.ValueError")
    job.enter(20.0, joined_s=20.0, restored_s=20.0)
    job.step_all(21.0, 59)
    assert [row.remedy for row in incident_rows(text_of(job))] == [remedy]


def test_a_leader_without_ranks_has_a_pace(tmp_path: Path) -> None:
    job = start(tmp_path, "first", 1000.0, step=0)
    append(job, 12.0, StepSeen(0, 21, None))
    reader = History(str(job.path))
    assert reader.read().pace.marks[-1] == (12.0, 21)
    stop(job, 30.0, step=50)
    assert (30.0, 50) in reader.read().pace.marks


def test_the_steps_after_the_last_record_of_a_killed_start_are_not_lost(tmp_path: Path) -> None:
    start(tmp_path, "killed", 1000.0, step=0)
    (row,) = incident_rows(text_of(start(tmp_path, "last", 1100.0, step=101)))
    assert (row.step, row.cost) == ("101", f"{100 - 100 * 0.5:.2f} s")


def test_a_start_from_step_0_is_a_new_training(tmp_path: Path) -> None:
    stop(start(tmp_path, "old", 1000.0, step=0), 30.0, step=50)
    stop(start(tmp_path, "new", 1100.0, step=0), 10.0, step=20)
    reader = History(str(start(tmp_path, "last", 1200.0, step=20).path))
    assert reader.read().paused_s == 90.0
    assert [Path(path).parent.name for path in reader.paths] == ["new", "last"]


def test_the_curve_covers_all_starts_and_a_repeated_step_counts_once(tmp_path: Path) -> None:
    starts = [("old", 0, 0, [0, 1, 30]), ("new", 0, 3, [0, 20]), ("last", 20, 0, [20, 21])]
    for number, (run, step, generation, logged) in enumerate(starts):
        job = start(tmp_path, run, 1000.0 + 100 * number, step)
        stop(job, 10.0, step=step + 20)
        metrics = MetricsLog(str(tmp_path / run / "metrics"), print)
        for step in logged:
            metrics.log(step, generation, 0, {"loss": number})
    assert curve_of(str(job.path), "loss").points() == [(0, 1), (20, 2), (21, 2)]


def test_each_value_has_a_curve_that_ends_with_the_newest_start(tmp_path: Path) -> None:
    stop(start(tmp_path, "first", 1000.0, step=0), 10.0, step=30)
    for step in 0, 10, 20, 29:
        MetricsLog(str(tmp_path / "first/metrics"), print).log(step, 0, 0, {"acc": 1, "loss": 2})
    curves = TrainingCurves(str(start(tmp_path, "back", 1100.0, step=10).path), max_nodes=1)
    assert [curve.name for curve in curves.read()] == ["loss", "acc"]
    MetricsLog(str(tmp_path / "back/metrics"), print).log(10, 0, 0, {"loss": 3, "lr": 4})
    points = {curve.name: curve.points() for curve in curves.read()}
    assert (points["loss"], points["lr"]) == ([(0, 2), (10, 3)], [(10, 4)])


def test_the_time_after_a_finished_start_is_not_lost(tmp_path: Path) -> None:
    job = start(tmp_path, "first", 1000.0, step=0)
    job.feed(11.0, ev.WorkerFinished(job.worker(0), 0, 20, (), 20))
    job.end(11.0)
    summary = History(str(start(tmp_path, "longer", 9000.0, step=20).path)).read()
    assert (summary.training_s, summary.lost_s, summary.missing) == (11.0, 0.0, ())


@pytest.mark.parametrize("is_first", [True, False])
def test_a_start_without_a_journal_is_named(tmp_path: Path, is_first: bool) -> None:
    if not is_first:
        stop(start(tmp_path, "first", 1000.0, step=0), 30.0, step=50)
    text = text_of(start(tmp_path, "last", 1200.0, step=90))
    assert "\nmissing: the journal of the start that made step 90, before " in text


@pytest.mark.security
@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a directory to another user")
def test_another_user_cannot_add_to_the_history(tmp_path: Path) -> None:
    stop(start(tmp_path, "planted", 1000.0, step=0), 30.0, step=50)
    job = start(tmp_path, "own", 1100.0, step=50)
    assert "paused" in text_of(job)
    os.chown(tmp_path / "planted", 12345, 12345)
    assert "paused" not in text_of(job)


@pytest.fixture
def leaders(tmp_path: Path) -> tuple[Job, Job]:
    """Node a leads, and loses its power after step 60, at 1032 s. Node b takes over 25 s later."""
    old = Job(journal_of(tmp_path, "a"), num_ranks=1, **TWO_NODES)
    old.feed(0.2, ev.NodeJoined("b", 1))
    old.start()
    old.feed(2.0, ev.PaceMeasured(0.5))
    append(old, 20.0, StepSeen(0, 37, 0.0))
    name(old, 1000.0, node="a", job="j")

    new = Job(journal_of(tmp_path, "b"), **TWO_NODES)
    new.path.write_bytes(line(HEADER))
    name(new, 900.0, node="b", job="j")
    plan = old.state.plan
    report = WorkerReport(old.worker(1), Status.RESTORED, plan.members[1].slot, 0, 1)
    inventory = ev.NodeJoined("b", 1, workers=(report,), managed=True)
    published = Published(plan, archive=failover.archive(old.state))
    inputs = failover.FailoverInputs(published, (inventory,), dead=(("a", 0),))
    new.state, _, events = failover.resume(Config(**TWO_NODES), inputs, 157.0)
    append(new, 157.0, TookOver.of(7, inputs, "a"))
    append(new, 157.0, StepSeen(0, 60, 25.0))
    for event in (*events, ev.StoreOpened(1, "127.0.0.1", 1001)):
        new.feed(157.0, event)
    new.interrupt(157.0, 1, 60)
    new.enter(157.0, joined_s=157.1, restored_s=157.2)
    new.step_all(158.0, 61)
    return old, new


def test_a_lost_leader_costs_the_time_in_which_nobody_has_led(leaders: tuple[Job, Job]) -> None:
    old, new = leaders
    append(old, 400.0, GaveUp())  # it was only cut off, and has ended much later
    text = text_of(new)
    assert incident_rows(text) == [
        ("60", "a", "25.50 s", "the node of rank 0 was lost",
         "a gave up ranks; the job continued with 1 rank"),
    ]  # fmt: skip
    assert text.startswith("running: 61 steps in 57.0 s") and "missing:" not in text
    assert text_of(old) == text
    assert History(str(old.path), ends_here=True).read().outcome is Outcome.UNRECOVERABLE


def test_a_leader_without_a_journal_is_named(leaders: tuple[Job, Job]) -> None:
    old, new = leaders
    old.path.unlink()
    assert "\nmissing: the journal of node a that led until " in text_of(new)


def test_a_follower_finds_the_history_and_only_new_lines_are_decoded(
    leaders: tuple[Job, Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, new = leaders
    follower = journal_of(tmp_path, "c")
    follower.write_bytes(line(replace(HEADER, node="c", job="j")))
    reader = History(str(follower))
    assert len(reader.read().recoveries) == 1
    decoded, parse = [], history.parse_record
    monkeypatch.setattr(history, "parse_record", lambda text: decoded.append(text) or parse(text))
    append(new, 170.0, StepSeen(1, 85, 0.0))
    assert (reader.read().num_steps, len(decoded)) == (85, 1)


@pytest.mark.parametrize("has_journal", [True, False])
def test_a_leader_that_is_lost_before_the_first_plan_does_not_cut_the_history(
    tmp_path: Path, has_journal: bool
) -> None:
    stop(start(tmp_path, "first", 1000.0, step=0), 30.0, step=50)
    if has_journal:  # it has waited for a second node
        lost = Job(journal_of(tmp_path, "lost"), min_nodes=2, max_nodes=2)
        name(lost, 1090.0, node="b", job="last", checkpoints="c")
    last = start(tmp_path, "last", 1100.0, step=50)
    inputs = failover.FailoverInputs(None, (ev.NodeJoined("a", 1),), managed=True)
    header, _, records = last.path.read_bytes().partition(b"\n")
    last.path.write_bytes(header + b"\n")
    append(last, 0.0, TookOver.of(2, inputs, "b"))
    last.path.write_bytes(last.path.read_bytes() + records)
    summary = History(str(last.path)).read()
    assert summary.paused_s == 70.0
    assert ["of node b that led" in text for text in summary.missing] == [True] * (not has_journal)


def test_a_kill_during_a_check_is_an_incident(tmp_path: Path) -> None:
    killed = start(tmp_path, "killed", 1000.0, step=0)
    error = ErrorInfo("", "", extras=extras(VerifyInfo(first_result=FirstResult(9, (1, 1, 1), 0))))
    killed.feed(10.0, ev.WorkerFailed(killed.worker(0), 0, 9, error, False, ()))
    text = text_of(start(tmp_path, "last", 8200.0, step=5))
    assert ["was killed" in row.cause for row in incident_rows(text)] == [True]
    assert "computed again" not in text


def test_a_machine_is_excluded_until_a_later_start_trains_on_it(tmp_path: Path) -> None:
    first = start(tmp_path, "first", 1000.0, step=0)
    verdict = JudgeNode(first.worker(0).node, NodeStanding.EXCLUDED, "it is broken")
    with first.path.open("ab") as file:
        file.write(line(Record(3.0, ev.PaceMeasured(0.5), first.state.phase, (verdict,))))
    assert [*History(str(first.path)).read().machines.values()] == ["excluded"]
    last = start(tmp_path, "last", 1100.0, step=1)
    assert [*History(str(last.path)).read().machines.values()] == ["active"]
