"""The sums of `job.wait`, from the progress pages to the report."""

import re

from resilient.core.protocol.model import (
    Config,
    Phase,
    Plan,
    RankRun,
    ResumeKind,
    ResumePoint,
    Worker,
)
from resilient.ext.services.messages import ServiceUse, ServiceWait
from resilient_run.core.journal.lines import VERSION, Header, Record
from resilient_run.ext.services.usage import REPORT_S, NodeServices
from resilient_run.report.journal import Journal
from resilient_run.report.summarizer import summarize


def test_the_sums_outlive_workers_and_count_each_wait_once() -> None:
    first, second, reports = NodeServices("n0"), NodeServices("n1"), []
    assert first.take() is None
    for node, number, local_rank, use in (
        (first, 0, 0, (1, 0, 1.0)),
        (first, 0, 0, (2, 1, 3.0)),
        (first, 1, 1, (2, 0, 4.0)),
        (first, 2, 0, (1, 0, 2.0)),  # it has replaced worker 0
        (second, 3, 0, (4, 2, 1.0)),
    ):
        node.add(Worker("n", number), local_rank, {"a": ServiceUse(*use)})
        reports.append(node.take())
    for events in (reports, reports[-2:], reports[::-1]):
        records = tuple(Record(0.0, event, Phase.RUNNING, ()) for event in events)
        journal = Journal("", Header(VERSION, Config(), 0.0, 0.0), records)
        assert summarize(journal).services == {"a": (9, 3, 5.0, 0)}


def test_the_reports_of_a_job_do_not_grow_with_its_nodes() -> None:
    runs = tuple(RankRun(f"n{rank}", 0, rank, 1) for rank in range(200))
    plan, num_reports = Plan(0, runs, ("host", 1), ResumePoint(ResumeKind.INITIAL, 0)), 0
    for rank in range(200):
        node = NodeServices("n")
        for turn in range(10):
            node.add(Worker("n", 0), 0, {"a": ServiceUse(turn)})
            num_reports += node.take_if_due(plan, rank, turn * REPORT_S) is not None
    assert num_reports == 10 + 9


def test_usual_long_waits_get_one_line_and_a_longer_one_gets_another() -> None:
    node, lines = NodeServices("n0"), []
    for length_s in (20, 50, 50, 800):
        for waited_s in range(1, length_s):
            lines += node.note_waits(dict.fromkeys((2, 3), ServiceWait("a", waited_s, 900.0)))
        node.note_waits({})
    for line, waited_s in zip(lines, (30, 60), strict=True):
        assert re.search(f"ranks 2 and 3 .*service a .* {waited_s} s.* 900 s", line)
