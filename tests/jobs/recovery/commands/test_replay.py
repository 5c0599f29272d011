"""A journal that was just written: a replay decides the same again, but not with broken code."""

import re

import pytest

from resilient_run.report.journal import find_journal
from tests.simulation.mutants import resume_too_early
from tests.simulation.replay import main


@pytest.mark.slow
def test_a_real_job_is_decided_the_same_and_by_a_broken_core_otherwise(
    launch, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run = launch("--inject=kill:rank=1,step=5", arguments=("--steps=12",), num_ranks=3).wait()
    assert run.code == 0, run.text()
    path = find_journal(str(run.out / "logs"))
    num_decisions = sum(bool(line.get("phase")) for line in run.journal)
    assert main([str(run.out / "logs")]) == 0
    out = capsys.readouterr().out
    assert out.startswith(f"journal: {path}\n{num_decisions} decisions") and "the same" in out
    resume_too_early(monkeypatch)
    assert main([path]) == 1
    out = capsys.readouterr().out
    steps = re.search(
        r"differs in effects\[0\]\.plan\.resume_point\.step: (\d+) then, (\d+) today", out
    )
    assert steps is not None and int(steps[2]) == int(steps[1]) - 1, out
    assert "first at line" in out
