"""What a new leader was told goes into its journal and comes back, or is refused."""

from __future__ import annotations

import json
from typing import Any

import pytest

from resilient.control import events as ev
from resilient.control.cluster import leader
from resilient.control.job import failover
from resilient.control.model import Config, Outcome, Status, Worker, WorkerReport
from resilient.ipc.wire import WireError
from resilient.report import failover_record
from tests.components.rendezvous.test_codec import archive, plan, seeds
from tests.simulation.run import run


def told() -> failover.FailoverInputs:
    from resilient.control.cluster.log import Published

    report = WorkerReport(Worker("n1", 3), Status.RESTORED, None, 7, 12)
    joined = ev.NodeJoined("n1", 2, 9, (report,), 4, 10, True)
    failed = ev.WorkerExited(Worker("n1", 4), -9, 12)
    return failover.FailoverInputs(
        Published(plan(2, 2), {"n1": (9, 3)}, {"n1": 9}, archive(2)),
        (joined,),
        (failed,),
        newest_worker=5,
        managed=True,
        ended=(Outcome.DRAINED, "asked to stop"),
    )


def test_it_comes_back() -> None:
    line = json.loads(json.dumps(failover_record.to_json(told(), 4)))
    assert line["type"] == "TookOver" and line["term"] == 4
    assert line["plan"]["generation"] == 7
    assert failover_record.from_json(line) == told()


@pytest.mark.parametrize("seed", seeds(12, 3))
def test_every_failover_of_a_simulated_cluster_is_resumed_the_same(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []
    step = leader.step

    def noted(state: Any, event: Any, now_s: float) -> leader.LeaderDecision:
        decision = step(state, event, now_s)
        if decision.took_over is not None:
            seen.append((state.config, now_s, *decision.took_over))
        return decision

    monkeypatch.setattr(leader, "step", noted)
    run(seed)
    assert seen
    for config, now_s, state, given in seen:
        line = json.loads(json.dumps(failover_record.to_json(given, 1)))
        back = failover_record.from_json(line)
        assert back == given
        assert back.resume(config, now_s).state == state


@pytest.mark.parametrize(
    "change",
    [
        {"published": "not base64!"},
        {"published": "MTIz"},
        {"inventories": [{"type": "TimePassed"}]},
        {"inventories": 3},
        {"backlog": [{"type": "Nothing"}]},
        {"ended": ["nothing", ""]},
    ],
)
def test_what_is_none_is_refused(change: dict[str, Any]) -> None:
    with pytest.raises(WireError):
        failover_record.from_json({**failover_record.to_json(told(), 4), **change})


def test_who_begins_a_job_takes_nothing_over() -> None:
    joined = ev.NodeJoined("n1", 2, 9)
    beginning = failover.FailoverInputs(None, (joined,))
    assert beginning.is_beginning
    assert not told().is_beginning
    assert beginning.resume(Config(), 0.0).state == failover.JobState(Config())
