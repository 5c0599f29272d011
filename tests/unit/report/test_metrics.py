"""The values of job.log() are written and read again."""

import json
import os
import time
from pathlib import Path

import pytest

from resilient.core.loop.metrics import MetricsLog
from resilient.errors import ConfigError
from resilient_run.report.metrics import MAX_CURVES, TrainingCurves, curve_of
from tests.unit.report.journals import Job


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """The run directory of a job that has started."""
    directory = tmp_path / "logs" / "id_abc_efgh"
    directory.mkdir(parents=True)
    job = Job(directory / "journal.jsonl")
    job.start()
    return directory


def logged(directory: Path, *lines: tuple[int, int, int, float], name: str = "loss") -> None:
    metrics = MetricsLog(str(directory / "metrics"), print)
    for step, generation, rank, value in lines:
        metrics.log(step, generation, rank, {name: value})


def test_the_newest_generation_counts_and_ranks_are_averaged(run: Path) -> None:
    logged(run, (0, 0, 0, 4.0), (1, 0, 0, 3.0), (1, 1, 0, 2.0))
    logged(run, (1, 1, 1, 1.0))
    assert dict(curve_of(str(run), "loss").points()) == {0: 4.0, 1: 1.5}


def test_a_loss_is_logged_without_its_gradient(run: Path) -> None:
    """torch warns of a tensor that needs a gradient and becomes a number."""

    class Loss:
        def detach(self) -> float:
            return 0.5

    MetricsLog(str(run / "metrics"), print).log(0, 0, 0, {"loss": Loss()})
    assert dict(curve_of(str(run), "loss").points()) == {0: 0.5}


def test_names_without_an_end_do_not_displace_the_loss(run: Path) -> None:
    metrics = MetricsLog(str(run / "metrics"), print)
    for step in range(2 * MAX_CURVES):
        metrics.log(step, 0, 0, {f"at {step}": 1.0})
    metrics.log(0, 0, 0, {"loss": 1.0})
    first, *others = TrainingCurves(str(run / "journal.jsonl")).read()
    assert first.name == "loss" and len(others) == MAX_CURVES


def test_a_torn_last_line_is_left_out(run: Path) -> None:
    logged(run, (0, 0, 0, 4.0), (1, 0, 0, 3.0))
    (path,) = (run / "metrics").iterdir()
    path.write_bytes(path.read_bytes()[:-7])
    assert dict(curve_of(str(run), "loss").points()) == {0: 4.0}


def test_agents_of_one_job_are_read_together_and_jobs_of_another_name_are_not(run: Path) -> None:
    for name in ("id__defdefd", "other_abcdefgh"):
        other = run.parent / name
        other.mkdir()
        header = {"version": 3, "config": {}, "start_unix_s": 1.0}
        (other / "journal.jsonl").write_text(json.dumps(header) + "\n")
        os.utime(other / "journal.jsonl", (0, 0))  # it does not lead
        logged(other, (7, 0, 1, 5.0 if name == "id__defdefd" else 9.0))
    logged(run, (0, 0, 0, 4.0))
    newest = time.time() + 1
    os.utime(run / "journal.jsonl", (newest, newest))
    assert dict(curve_of(str(run.parent), "loss").points()) == {0: 4.0, 7: 5.0}


def test_what_is_not_finite_leaves_a_gap_and_what_is_no_number_is_refused(run: Path) -> None:
    logged(run, (0, 0, 0, 4.0), (1, 0, 0, float("nan")))
    assert dict(curve_of(str(run), "loss").points()) == {0: 4.0}
    with pytest.raises(ConfigError, match=r"loss=.*number.*str"):
        MetricsLog("", print).log(0, 0, 0, {"loss": "low"})


def test_a_storage_that_refuses_ends_the_logging_and_not_the_training(tmp_path: Path) -> None:
    (tmp_path / "metrics").write_text("a file is in the way")
    notes: list[str] = []
    metrics = MetricsLog(str(tmp_path / "metrics"), notes.append)
    metrics.log(0, 0, 0, {"loss": 1.0})
    metrics.log(1, 0, 0, {"loss": 1.0})
    assert len(notes) == 1 and "no longer written" in notes[0]
