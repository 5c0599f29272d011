"""A job without a fault prints two lines of ours at most."""

import re
from pathlib import Path

from tests.jobs.launcher.harness import Launcher, Run

LOOP = """
import sys
import torch

def train(job):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if job:
        job.protect(model=model, optimizer=optimizer)
    for step in range(job.step if job else 0, int(sys.argv[1])):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if job:
            job.commit()
"""
CONVERTED = f"{LOOP}\nimport resilient\nresilient.train(train)()"
OF_A_BUSY_MACHINE = re.compile(r"resilient-run: (warn: host\.|still \w+ .*after 30 s)")


def lines_of(run: Run) -> list[str]:
    assert run.wait() == 0, run.stderr
    lines = (run.directory / "err.txt").read_text().splitlines()
    return [line for line in lines if not OF_A_BUSY_MACHINE.match(line)]


def test_a_job_has_a_line_for_its_start_and_one_for_its_end(launch: Launcher) -> None:
    run = launch(launch.script(CONVERTED), 3)
    start, end = lines_of(run)
    assert re.fullmatch("resilient-run: training on cpu.*progress is lost if the job stops", start)
    assert end.startswith("resilient-run: done: 3 steps in ")
    assert end.endswith(f"; journal: {run.logs / 'journal.jsonl'}")


def test_a_job_with_checkpoints_has_no_further_line(launch: Launcher, tmp_path: Path) -> None:
    command = f"--checkpoint-dir={tmp_path / 'state'}", launch.script(CONVERTED)
    assert len(lines_of(launch(*command, 3))) == 2
    start, end = lines_of(launch(*command, 5))
    assert start.endswith("; continuing from step 3, from disk")
    assert end.endswith(f"; latest checkpoint: {tmp_path / 'state' / 'step-00000005'}")


def test_an_unmodified_script_gets_no_warning(launch: Launcher) -> None:
    assert lines_of(launch("--max-restarts=1", launch.script(f"{LOOP}\ntrain(None)"), 3)) == []
