"""Every script in these folders must run exactly as it says. See scenario.py for the language."""

from pathlib import Path

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Config, WaitKind
from resilient.core.protocol.storage import Persisted
from resilient.ext.machines.messages import NETWORK_WAIT, NEXT_TEST_WAIT, NODE_TEST_WAIT, NodeTested
from resilient.ext.outages.messages import NEXT_START_WAIT, OUTAGE_WAIT
from resilient.ext.updates.messages import PROBATION_WAIT
from resilient_run.core.decisions.job import coordinator
from resilient_run.core.decisions.policy import InstalledPolicies
from resilient_run.core.decisions.state import Decision, JobState
from tests.scenarios import scenario

FILES = sorted(Path(__file__).parent.glob("*/*.txt"))

ENDS_WAIT: dict[str, type[ev.Event]] = {
    WaitKind.NODES: ev.NodeJoined,
    WaitKind.LAST_CALL: ev.NodeJoined,
    WaitKind.NEWER_STEP: ev.NodeJoined,
    WaitKind.ORPHANS: ev.NodeJoined,
    NODE_TEST_WAIT: NodeTested,
    NETWORK_WAIT: ev.TimePassed,
    OUTAGE_WAIT: ev.TimePassed,
    NEXT_START_WAIT: ev.TimePassed,
    WaitKind.WORKERS: ev.WorkerReady,
    WaitKind.READERS: ev.WorkerReady,
    WaitKind.RETURNED: ev.WorkerInterrupted,
    WaitKind.HAND_OVER: ev.StateKept,
    WaitKind.SCAN: Persisted,
    WaitKind.STORE: ev.StoreOpened,
    WaitKind.RESTORE: ev.WorkerRestored,
    WaitKind.SCALE_UP: ev.TimePassed,
    NEXT_TEST_WAIT: NodeTested,
    WaitKind.PAUSE: ev.WorkerInterrupted,
    PROBATION_WAIT: ev.WorkerStepped,
    WaitKind.SAME_FAULT: ev.WorkerFailed,
    WaitKind.LEAVE: ev.WorkerInterrupted,
    WaitKind.LAST_SOURCE: ev.WorkerInterrupted,
    WaitKind.LAST_WRITE: Persisted,
    WaitKind.EXIT: ev.WorkerExited,
    WaitKind.KILL: ev.WorkerExited,
}
"""The event that normally ends each wait. A fault or the time limit may end the wait instead."""


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario(path: Path) -> None:
    expected = path.read_text()
    assert scenario.run(expected).splitlines() == expected.splitlines()


@pytest.mark.slow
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
    of_policies = (
        policy.waits.values() for policy in InstalledPolicies(Config(is_durable=True)).all
    )
    kinds = {*WaitKind, *(kind for waits in of_policies for of_phase in waits for kind in of_phase)}
    assert kinds == ENDS_WAIT.keys()
    assert [kind for kind in kinds if (kind, ENDS_WAIT[kind]) not in ended] == []


def test_there_are_scenarios() -> None:
    assert len(FILES) >= 120


def test_a_wrong_expectation_is_noticed() -> None:
    text = "fresh 1\n  > open-store 7\n"
    assert scenario.run(text) != text
