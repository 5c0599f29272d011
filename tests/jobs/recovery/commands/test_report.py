"""The report on real jobs: the launcher's own journals, read back by the command a user types."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support import clock, commands
from tests.support.incidents import causes_in, incident_rows
from tests.support.warm import ROOT

TRAIN = """
import sys, time
import torch, torch.nn.functional as F
from torch.utils.data import TensorDataset
import resilient

torch.set_num_threads(1)
data = TensorDataset(torch.randn(64, 4, generator=torch.Generator().manual_seed(0)),
                     torch.arange(64) % 2)

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(job.build(lambda: torch.nn.Linear(4, 2)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(data, 4, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(max_steps=int(sys.argv[1])):
        for inputs, targets in loader:
            F.cross_entropy(model(inputs), targets).backward()
            time.sleep(float(sys.argv[2]))
            optimizer.step()
            optimizer.zero_grad()

main()
"""

PLAIN = """
import os, sys
sys.exit(3 if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and os.environ["RANK"] == "1" else 0)
"""


def environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'launcher'}", "OMP_NUM_THREADS": "1"}


def look(*arguments: str) -> str:
    done = commands.run(
        [sys.executable, "-m", "resilient_run.commands.tools", *arguments],
        env=environment(),
        capture_output=True,
        text=True,
        timeout_s=60,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_a_killed_rank_is_reported_with_phases_that_add_up(tmp_path: Path) -> None:
    """The command itself: it begins and ends as an interpreter does."""
    script = tmp_path / "script.py"
    script.write_text(TRAIN)
    began_s, clock_began_s = time.monotonic(), clock.now_s()
    done = commands.run(
        [
            *(
                sys.executable,
                "-m",
                "resilient_run.commands.run",
                "--standalone",
                "--nproc-per-node=2",
            ),
            *(f"--log-dir={tmp_path / 'logs'}", "--inject=kill:rank=1,step=4"),
            *(str(script), "20", "0.01"),
        ],
        env=environment(),
        capture_output=True,
        stdin=subprocess.DEVNULL,
        text=True,
        timeout_s=100,
    )
    stderr, command_s = done.stderr, time.monotonic() - began_s
    counted_share = (clock.now_s() - clock_began_s) / command_s  # less than 1 on a busy machine
    assert done.returncode == 0, stderr
    value = json.loads(look("report", "--json", str(tmp_path / "logs")))
    assert value["outcome"] == "done"
    assert value["num_steps"] == 20
    (incident,) = value["incidents"]
    (recovery,) = incident["standstills"]
    (cause,) = recovery["causes"]
    assert (cause["kind"], cause["rank"], cause["status"], cause["step"]) == ("died", 1, -9, 4)
    assert (recovery["step"], recovery["resume_step"]) == (4, 4)  # it has a checkpoint
    phases = recovery["phases_s"]
    assert phases and all(span is not None and span >= 0 for span in phases.values()), phases
    assert sum(phases.values()) == pytest.approx(recovery["total_s"], abs=1e-6)
    assert 0 < recovery["total_s"] < command_s and recovery["total_s"] * counted_share < 30
    assert 0 < value["effective_training_time_ratio"] < 1
    report = look("report", str(tmp_path / "logs"))
    assert causes_in(report) == ["4: rank 1 died (SIGKILL)"]
    text, _, path = report.partition("\njournal: ")
    assert re.sub("health: .*\n", "", text) in stderr, "the end of a run prints the same"
    (took,) = re.findall(r"recovered in (.*)", stderr)
    assert incident_rows(report)[0].cost == took
    assert path.strip().endswith("journal.jsonl"), "and the report of a directory which one it is"


@pytest.mark.slow
def test_an_unmodified_script_that_restarts(launch, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(PLAIN)
    run = launch("--max-restarts=1", script=script, num_ranks=2).wait()
    assert run.code == 0, run.text()
    report = look("report", str(run.out / "logs"))
    assert report.startswith("done: 2 ranks\n")
    assert causes_in(report)[0].startswith("-: rank 1 raised SystemExit at ")


@pytest.mark.slow
def test_status_of_a_running_job(launch, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(TRAIN)
    job = launch(script=script, arguments=("100000", "0.02"), num_ranks=2)
    job.wait_until(
        lambda: job.journal() and job.process.ask_status()["phase"] == "running", "it trains"
    )
    status = look("status", str(job.out / "logs"))
    assert "now: running, 2 ranks" in status
    assert "  rank 1: " in status
    job.signal(signal.SIGTERM)
    assert job.wait().code == 75
    assert look("status", str(job.out / "logs")).startswith("stopped as asked (SIGTERM)")
