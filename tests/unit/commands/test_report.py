"""`resilient report` and `resilient status`: what they print, and how it ends."""

import json
import os
import re
import shutil
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from resilient.core.protocol.model import Config
from resilient_run.commands import report
from resilient_run.commands.tools import main
from resilient_run.report.journal import find_journal
from tests.support import commands
from tests.support.incidents import incident_rows
from tests.support.waiting import ENDLESS_S, wait_until
from tests.unit.report.journals import HEADER, Job, code_without_a_reader, line

ROOT = Path(__file__).resolve().parents[3]
NOW = {
    "phase": "running",
    "generation": 1,
    "world_size": 2,
    "steps": {"0": 57, "1": 56},
    "pids": {"0": 7, "1": 8},
    "states": {"1": "training"},
    "last_step_s": {"0": None, "1": 8.2},
    "spares": 1,
    "since_s": 9.0,
}


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    run = tmp_path / "none_x"
    run.mkdir()
    job = Job(run / "journal.jsonl")
    job.start()
    job.die(3.0, rank=2, step=40, age_s=0.1)
    for rank in (0, 1, 3):
        job.interrupt(3.1, rank, 40)
    job.enter(3.1, joined_s=3.2, restored_s=3.3)
    job.step_all(3.4, 41)
    return run


def test_report(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", str(run_dir.parent)]) == 0
    out = capsys.readouterr().out
    assert [row[:4] for row in incident_rows(out)] == [
        ("40", "a", "500 ms", "rank 2 died (SIGKILL)")
    ]
    assert out.endswith(f"\njournal: {run_dir / 'journal.jsonl'}\n"), "the one it chose"
    assert main(["report", str(run_dir / "journal.jsonl")]) == 0
    assert "journal:" not in capsys.readouterr().out, "it was named"


def test_report_that_nobody_reads(run_dir: Path) -> None:
    assert code_without_a_reader(["report", str(run_dir)]) == 0


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["--version"])
    assert ended.value.code == 0
    newest = re.findall(
        r"^## (\S+)", (Path(__file__).parents[3] / "CHANGELOG.md").read_text(), re.M
    )
    assert capsys.readouterr().out == f"resilient {newest[0]}\n"


def test_report_as_json(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", "--json", str(run_dir)]) == 0
    value = json.loads(capsys.readouterr().out)
    (incident,) = value["incidents"]
    assert (incident["machine"], incident["unix_s"]) == ("a", pytest.approx(3.9))
    (recovery,) = incident["standstills"]
    assert recovery["causes"][0]["rank"] == 2
    assert recovery["phases_s"]["detect"] == pytest.approx(0.1)
    assert value["num_steps"] == 41


def test_no_journal_is_one_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", str(tmp_path)]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.count("\n") == 1
    assert captured.err.startswith("resilient: no journal.jsonl in")
    assert "the journal that it names at its end" in captured.err


def test_status_of_a_job_whose_agent_is_gone(
    run_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["status", str(run_dir)]) == 0
    out = capsys.readouterr().out
    assert out.startswith("not finished: 41 steps") and "\nmissing: everything after " in out


@pytest.mark.parametrize("command", ["status", "report"])
def test_the_journal_of_a_follower_points_to_the_leader(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "journal.jsonl"
    path.write_bytes(line(replace(HEADER, config=Config(max_nodes=2))))
    assert main([command, str(path)]) == 0
    assert capsys.readouterr().out.startswith("this node has not led the job")


@pytest.mark.security
def test_status_takes_no_job_of_another_user(
    run_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if os.getuid() != 0:
        pytest.skip("only root can give a directory to another user")
    monkeypatch.setattr(report.tempfile, "tempdir", str(tmp_path / "tmp"))
    monkeypatch.setattr(
        report.psutil, "process_iter", lambda: [report.psutil.Process()]
    )  # no other test
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")
    own, planted = (tmp_path / "tmp" / f"torchelastic_{name}" / "run" for name in ("a", "b"))
    for number, directory in enumerate((own, planted)):
        shutil.copytree(run_dir, directory)
        os.utime(directory / "journal.jsonl", (number, number))
    os.chown(planted, 65534, 65534)
    assert main(["status"]) == 0
    assert f"journal: {own}" in capsys.readouterr().out
    with open(run_dir / "journal.jsonl", "a"):  # a job with --log-dir that still runs
        assert main(["status"]) == 0
        assert f"journal: {run_dir}" in capsys.readouterr().out
        with open(own / "journal.jsonl", "a"):
            assert main(["status"]) == 2
    out, err = capsys.readouterr()
    assert "2 jobs" in err
    head, *rows = map(str.split, out.splitlines()[-3:])
    assert head[:2] == ["script", "step"] and {row[-1] for row in rows} == {str(own), str(run_dir)}
    assert find_journal(str(planted)) == str(planted / "journal.jsonl")  # it is named
    os.chown(own, 65534, 65534)
    assert main(["status"]) == 2
    assert "no job" in capsys.readouterr().err


@pytest.fixture(autouse=True)
def patient_status(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "STATUS_TIMEOUT_S", ENDLESS_S)


@contextmanager
def agent(run_dir: Path, answer: bytes, pause_s: float = 0) -> Iterator[None]:
    """Answers one question; if there is a pause, byte by byte until nobody listens."""
    with socket.socket(socket.AF_UNIX) as server:
        directory = os.open(run_dir, os.O_PATH)
        server.bind(f"/proc/self/fd/{directory}/{report.STATUS_SOCKET}")
        os.close(directory)
        server.listen()

        def run() -> None:
            connection, _ = server.accept()
            with connection, suppress(BrokenPipeError):
                connection.sendall(answer)
                while pause_s:
                    time.sleep(pause_s)
                    connection.sendall(b" ")

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        yield
        wait_until(lambda: not thread.is_alive(), "the agent has answered", timeout_s=10)


def test_status_asks_the_agent(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with agent(run_dir, json.dumps(NOW).encode()):
        assert main(["status", str(run_dir)]) == 0
    out = capsys.readouterr().out
    assert out.startswith(
        "now: running, 2 ranks, 1 spare\n  rank 0: 57 steps, pid 7\n"
        "  rank 1: 56 steps, pid 8, training, last step 8 s ago\n"
    )
    assert "\nrunning: 57 steps in 8.0 s, " in out, "the journal ends after 41 steps"
    assert incident_rows(out) and "missing" not in out


def test_status_names_the_wait(run_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    wait = {"kind": "newer step", "text": "node b, which may hold step 812", "left_s": 60.0}
    with agent(run_dir, json.dumps({**NOW, "wait": wait}).encode()):
        assert main(["status", str(run_dir)]) == 0
    line = capsys.readouterr().out.splitlines()[1]
    assert re.fullmatch(r"waiting until \d\d:\d\d:\d\d for node b, which may hold step 812", line)


@pytest.mark.parametrize(
    ("answer", "pause_s"),
    [(b"{", 0.05), (b"[" * 100_000, 0), (b'{"steps": [1]}', 0), (b'{"steps": {"x": 1}}', 0)],
    ids=["slow", "deep", "list", "no rank"],
)
def test_status_of_an_agent_that_answers_nonsense(
    run_dir: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    answer: bytes,
    pause_s: float,
) -> None:
    if pause_s:
        monkeypatch.setattr(report, "STATUS_TIMEOUT_S", 0.5)
    with agent(run_dir, answer, pause_s):
        assert main(["status", str(run_dir)]) == 0
    assert capsys.readouterr().out.startswith("not finished")


def test_no_command_is_usage(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main([])
    assert ended.value.code == 2
    assert "usage: resilient" in capsys.readouterr().err


def test_it_starts_at_once() -> None:
    """Looking at a job must not wait for torch."""
    code = "import resilient_run.commands.tools, sys; "
    code += "sys.exit('torch' in sys.modules or 'numpy' in sys.modules)"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    assert commands.run([sys.executable, "-c", code], env=environment, timeout_s=60).returncode == 0
