"""Every script in these folders must run exactly as it says. See scenario.py for the language."""

from __future__ import annotations

from pathlib import Path

import pytest

from resilient.protocol import events as ev
from resilient.protocol.model import WaitKind
from resilient_run.decisions.job import coordinator
from resilient_run.decisions.state import Decision, JobState
from tests.scenarios import scenario

FILES = sorted(Path(__file__).parent.glob("*/*.txt"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario(path: Path) -> None:
    expected = path.read_text()
    assert scenario.run(expected).splitlines() == expected.splitlines()


def test_each_wait_is_ended_by_its_event(monkeypatch: pytest.MonkeyPatch) -> None:
    ended, step = set(), coordinator.step

    def watched(state: JobState, event: ev.Event, now_s: float) -> Decision:
        decision = step(state, event, now_s)
        if state.wait is not None and not decision.state.waits_for(state.wait.kind):
            ended.add((state.wait.kind, type(event)))
        return decision

    monkeypatch.setattr(coordinator, "step", watched)
    for path in FILES:
        scenario.run(path.read_text())
    assert [kind for kind in WaitKind if (kind, ev.ENDS_WAIT[kind]) not in ended] == []


def test_there_are_scenarios() -> None:
    assert len(FILES) >= 120


def test_a_wrong_expectation_is_noticed() -> None:
    text = "fresh 1\n  > open-store 7\n"
    assert scenario.run(text) != text
