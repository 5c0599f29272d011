"""The page of a job: its data are those of the journal, however the job is read."""

import json
import random
import re
from pathlib import Path

import pytest

from resilient.core.loop.metrics import MetricsLog
from resilient_run.commands.tools import main
from resilient_run.report import metrics
from resilient_run.report.journal import read_journal
from resilient_run.report.live import Follower, page_data
from resilient_run.report.metrics import Curve, TrainingCurves
from resilient_run.report.summarizer import summarize
from tests.unit.report.journals import Job


@pytest.fixture
def job(tmp_path: Path) -> Job:
    """A job with one recovery that has ended and one that has not."""
    job = Job(tmp_path / "journal.jsonl")
    job.start()
    for rank, (now_s, step) in enumerate([(3.0, 40), (5.0, 50)]):
        job.die(now_s, rank=rank, step=step, age_s=0.1)
        for other in set(job.ranks()) - {rank}:
            job.interrupt(now_s + 0.1, other, step)
        if rank == 0:
            job.enter(3.1, joined_s=3.2, restored_s=3.3)
            job.step_all(3.4, 41)
    return job


def test_a_growing_journal_is_read_piece_by_piece(job: Job, tmp_path: Path) -> None:
    whole = job.path.read_bytes()
    logged = MetricsLog(str(tmp_path / "metrics"), print)
    follower = Follower(str(job.path))
    curves = TrainingCurves(str(job.path))
    job.path.write_bytes(b"")
    sizes = range(0, len(whole), 1000)
    for step, size in enumerate(sizes):
        with job.path.open("ab") as file:
            file.write(whole[size : size + 1000])  # nearly every piece ends within a line
        logged.log(step, 0, 0, {"loss": step / 2})
        summary, (curve,) = follower.read(now_s=0.0), curves.read()
    expected = summarize(read_journal(str(job.path)))
    assert len(expected.recoveries) == 2 and expected.recoveries[1].ended_s is None
    assert page_data(summary) == page_data(expected)
    assert curve.points() == [(step, step / 2) for step in range(len(sizes))]


def test_the_lost_time_is_divided_among_the_phases(job: Job) -> None:
    summary = summarize(read_journal(str(job.path)))
    lost = summary.lost_by_phase
    assert lost["first step"] == pytest.approx(0.1)
    assert lost["not ended"] == pytest.approx(summary.lost_s - 0.5)
    assert sum(lost.values()) == pytest.approx(summary.lost_s)


def test_a_long_curve_is_thinned_out_evenly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "MAX_POINTS", 10)
    lines = [(step, 0, {"loss": float(rank)}) for step in range(3, 500, 10) for rank in (0, 1)]
    lines.append((3, 1, {"loss": 7.0}))  # this step was made again
    curves = []
    for seed in range(3):
        curve = Curve("loss")
        for line in random.Random(seed).sample(lines, len(lines)):
            curve.add(*line)
        curves.append(curve.points())
    assert curves[0] == curves[1] == curves[2]
    assert curves[0][0] == (3, 7.0) and {value for _, value in curves[0][1:]} == {0.5}
    gaps = {after[0] - before[0] for before, after in zip(curves[0], curves[0][1:], strict=False)}
    assert 5 <= len(curves[0]) <= 10 and max(gaps) - min(gaps) <= 10


def test_the_mean_of_huge_values_is_finite() -> None:
    curve = Curve("loss")
    for step, value in [(0, 1e308), (1, -1e308)] * 2:
        curve.add(step, 0, {"loss": value})
    assert curve.points() == [(0, 1e308), (1, -1e308)]


def test_a_value_that_was_not_logged_is_refused(job: Job, tmp_path: Path, capsys) -> None:
    page = tmp_path / "page.html"
    assert main(["report", str(tmp_path), "--html", str(page), "--metric", "los"]) == 2
    assert "has not logged 'los'" in capsys.readouterr().err and not page.exists()


def test_the_report_names_the_page_that_it_has_written(job: Job, tmp_path: Path, capsys) -> None:
    assert main(["report", str(tmp_path), "--html", str(page := tmp_path / "page.html")]) == 0
    assert capsys.readouterr().out.endswith(f"was written to {page}\n")


@pytest.mark.security
def test_a_text_of_the_job_cannot_become_a_part_of_the_page(job: Job, tmp_path: Path) -> None:
    hostile = "</script><script>alert(1)</script><!--"
    job.fail(6.0, 2, 50, hostile)
    assert main(["report", str(tmp_path), "--html", str(tmp_path / "page.html")]) == 0
    text = (tmp_path / "page.html").read_text()
    assert "alert(1)" in text and text.count("<script") == text.count("</script") == 2
    assert not re.search(
        "innerHTML|insertAdjacentHTML|document.write|https?://(?!www.w3.org)", text
    )
    (inside,) = re.findall('id="data">(.*?)</script>', text)
    data = page_data(summarize(read_journal(str(job.path))))
    assert json.loads(inside)["past"]["incidents"] == data["incidents"] and hostile in json.dumps(
        data
    )
