"""One cause is one incident, its cost is all that it has lost, and no machine is guessed."""

import dataclasses
from dataclasses import replace
from pathlib import Path

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import RankStack
from resilient.ext.machines.messages import (
    Delay,
    JoinedMachine,
    Machine,
    PaceChanged,
    Remedy,
    WorkerSlow,
)
from resilient_run.report.as_json import summary_to_json
from resilient_run.report.incidents import incidents_of, machines_of
from resilient_run.report.journal import read_journal
from resilient_run.report.pace import MAX_MARKS, PaceMarks
from resilient_run.report.summarizer import summarize
from resilient_run.report.summary import Site, Summary
from resilient_run.report.text.whole import MAX_HEALTH_LINES, summary_text
from tests.support.incidents import incident_rows
from tests.unit.report.journals import Job


@pytest.fixture
def job(tmp_path: Path) -> Job:
    """Rank 0 trains on node a, and rank 1 on node b, whose machine is m."""
    job = Job(tmp_path / "journal.jsonl", num_ranks=1, max_nodes=2)
    job.feed(0.2, ev.NodeJoined("b", 1, extras=extras(JoinedMachine(machine=Machine("m")))))
    job.start()
    return job


def summary_of(job: Job) -> Summary:
    return summarize(read_journal(str(job.path)))


def go_on(job: Job, now_s: float, step: int) -> None:
    job.ready_all(now_s)
    job.enter(now_s, joined_s=now_s, restored_s=now_s)
    job.step_all(now_s + 1, step + 1)


def test_a_slowdown_and_its_remedy_are_one_incident_and_a_death_is_another(job: Job) -> None:
    job.feed(30.0, PaceChanged(0, 20, 2.0, 1.0, 10.0, Delay.RANKS.value))
    slow = job.worker(1)
    job.feed(30.0, WorkerSlow(slow, 0, "it is slow", Remedy.NEW_PROCESS))
    for rank in job.ranks():
        job.interrupt(31.0, rank, 21)
    job.feed(31.0, ev.WorkerExited(slow, -9, 21))
    go_on(job, 31.0, 21)
    job.die(50.0, rank=0, step=40)
    job.interrupt(50.0, 1, 40)
    go_on(job, 50.0, 40)
    summary = summary_of(job)
    first, second = incident_rows(summary_text(summary))
    assert first[:3] == ("20", "b on m", "7.00 s") and first.cause.startswith("rank 1 was slow: ")
    assert second == ("40", "a", "1.00 s", "rank 0 died (SIGKILL)", "rank 0 got a new process")
    machines = machines_of(summary, incidents_of(summary))
    costs = [(machine.site, machine.numbers, machine.cost_s) for machine in machines]
    assert costs == [(Site("b", "m"), (1,), 7.0), (Site("a"), (2,), 1.0)] and summary.lost_s == 8
    bounded = summary_to_json(summary, max_rows=1)
    assert ([row["number"] for row in bounded["incidents"]], bounded["num_incidents"]) == ([2], 2)


def test_the_slower_steps_of_fewer_ranks_belong_to_the_loss_of_their_node(job: Job) -> None:
    job.feed(10.0, ev.NodeLeft("b"))
    job.interrupt(10.0, 0, 9)
    go_on(job, 10.0, 9)
    job.feed(41.0, PaceChanged(1, 25, 2.0, 1.0, 30.0, Delay.SIZE.value))
    (row,) = incident_rows(summary_text(summary_of(job)))
    assert row[1:4] == ("b on m", "16.00 s", "the node of rank 1 was lost")


@pytest.mark.parametrize(("waits", "machine"), [(True, "not known"), (False, "b on m")])
def test_a_hang_has_a_machine_only_if_a_rank_does_not_wait(job: Job, waits, machine) -> None:
    job.feed(5.0, ev.WorkersHung(0, (job.worker(0), job.worker(1)), 3, age_s=2.0))
    stacks = [RankStack(rank, "f", "a.py:1", waits=waits or not rank) for rank in job.ranks()]
    job.feed(5.0, ev.StacksRead(0, tuple(stacks)))
    assert [row.machine for row in incident_rows(summary_text(summary_of(job)))] == [machine]


def test_an_error_of_all_nodes_blames_none(job: Job) -> None:
    for rank in job.ranks():
        job.fail(5.0, rank, 3, "builtins.ValueError")
    assert [row.machine for row in incident_rows(summary_text(summary_of(job)))] == ["not known"]


def test_the_text_keeps_the_newest_findings(job: Job) -> None:
    health = tuple(f"finding {number}." for number in range(MAX_HEALTH_LINES + 2))
    text = summary_text(replace(summary_of(job), health=health))
    assert health[-1] in text and health[1] not in text and "health: 2 older lines" in text


def test_the_pace_of_weeks_has_few_marks_and_shows_a_standstill() -> None:
    marks = PaceMarks()
    marks.resume(0.0, 0)
    for minute in range(1, 30_001):
        if minute == 20_000:
            marks.resume(60.0 * minute, 0)  # from an old checkpoint
        elif not 10_000 < minute < 20_000:
            marks.reach(60.0 * minute, 6 * (minute if minute < 20_000 else minute - 20_000))
    assert MAX_MARKS // 4 < len(marks.curve().marks) <= MAX_MARKS
    assert marks.curve().steps_per_s(3) == pytest.approx([0.1, 0.0, 0.1], abs=1e-3)


@pytest.mark.parametrize(
    ("then", "now", "state"),
    [("", "b", "active"), ("b", "", "active"), ("", "m", "active"), ("m", "other", "gone")],
)
def test_a_machine_is_not_gone_because_one_start_lacks_its_name(
    job: Job, then: str, now: str, state: str
) -> None:
    job.die(50.0, rank=1, step=40)
    job.interrupt(50.0, 0, 40)
    go_on(job, 50.0, 40)
    summary = summary_of(job)
    recovery = dataclasses.replace(*summary.recoveries, sites=(Site("b", then),))
    machines = {Site("b", now): "active"}
    summary = dataclasses.replace(summary, recoveries=(recovery,), machines=machines)
    assert [machine.state for machine in machines_of(summary, incidents_of(summary))] == [state]
