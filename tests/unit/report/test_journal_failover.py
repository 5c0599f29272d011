"""What a new leader was told goes into its journal and comes back, or is refused."""

import json
from typing import Any

import msgspec
import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Config, Outcome, Phase, Status, Worker, WorkerReport
from resilient.ext.machines.messages import HealthNoted
from resilient_run.core.decisions.cluster import leader
from resilient_run.core.decisions.job import failover
from resilient_run.core.journal import flat_json
from resilient_run.core.journal.lines import Record, TookOver
from resilient_run.report.journal import Journal, parse_record
from resilient_run.report.summarizer import summarize
from tests.components.rendezvous.test_codec import archive, plan, seeds
from tests.simulation.run import run
from tests.unit.report.journals import HEADER


def told() -> failover.FailoverInputs:
    from resilient_run.core.decisions.cluster.log import Published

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


def read_back(
    inputs: failover.FailoverInputs, change: dict[str, Any]
) -> failover.FailoverInputs | None:
    """Write the line, change values in its event, and return the inputs that are read from it."""
    line = json.loads(flat_json.encode(Record(0.0, TookOver.of(4, inputs), Phase.RUNNING, ())))
    for name, value in change.items():
        (line["event"] if name == "published" else line["event"]["reported"])[name] = value
    record = parse_record(json.dumps(line).encode())
    return record.event.inputs if record and isinstance(record.event, TookOver) else None


def test_it_comes_back() -> None:
    assert read_back(told(), {}) == told()


@pytest.mark.slow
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
        back = read_back(given, {})
        assert back == given
        assert failover.resume(config, back, now_s).state == state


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
    assert read_back(told(), change) is None


def test_the_report_of_a_new_leader_has_only_its_own_steps_but_knows_the_pace() -> None:
    inputs = told()
    report = WorkerReport(Worker("n1", 3), Status.RESTORED, None, 7, 500)
    node = next(iter(inputs.published.plan.nodes))
    joined = ev.NodeJoined(node, 2, 9, (report,), usual_step_s=0.5)
    took_over = TookOver.of(4, msgspec.structs.replace(inputs, inventories=(joined,)))
    summary = summarize(Journal("", HEADER, (Record(1.0, took_over, Phase.RUNNING, ()),)))
    assert (summary.resumed_step, summary.num_steps, summary.usual_step_s) == (500, 500, 0.5)


def test_who_begins_a_job_takes_nothing_over() -> None:
    joined = ev.NodeJoined("n1", 2, 9)
    beginning = failover.FailoverInputs(None, (joined,))
    warned = msgspec.structs.replace(beginning, backlog=(HealthNoted("n1", "a", "warn", "b"),))
    for inputs in beginning, warned:
        assert inputs.is_beginning and not inputs.has_predecessor
        assert failover.resume(Config(), inputs, 0.0).state == failover.JobState(Config())
    assert told().has_predecessor and not told().is_beginning
