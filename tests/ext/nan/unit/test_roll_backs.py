"""The decisions of a roll-back, also if the leader changes in the middle of it."""

import pytest
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import (
    ErrorInfo,
    Outcome,
    ResumeKind,
    Slot,
    StateCopy,
    Status,
    Worker,
    WorkerReport,
)
from resilient.core.protocol.storage import Persisted, ScanCheckpoints
from resilient.ext.nan.messages import NanInfo, NanPrecautions, Spike
from resilient_run.ext.nan.messages import NanHistory
from resilient_run.ext.storage.last_write import LastWrite
from tests.support.configs import with_options
from tests.unit.decisions.job import CONFIG, Job, training

WORKERS = Worker("n0", 0), Worker("n1", 1)
SPIKES = Spike(50, 40, ((40, 50),)), Spike(50, 30, ((60, 70),))
BOTH = (40, 50), (60, 70)


def ask(job: Job, *in_memory: int) -> Job:
    """Let both ranks ask for another roll-back in step 50, with step 45 on disk."""
    generation = job.core.plan.generation
    copies = tuple(StateCopy(step, "memory", generation) for step in in_memory)
    for worker, spike in zip(WORKERS, SPIKES, strict=True):
        job.report(worker.node, ev.CheckpointsInMemory(worker.node, copies))
        error = ErrorInfo("", "", extras=extras(NanInfo(anomaly=spike)))
        left = ev.WorkerFailed(worker, generation, 50, error, False, (StateCopy(50),), 45)
        job.report(worker.node, left)
    return job


def started(**options) -> Job:
    return training(with_options(CONFIG, is_durable=True, **options))


def scan(job: Job, *on_disk: int) -> None:
    """Answer the newest order to look at the disk."""
    effects = (effect for order in job.orders for effect in order.effects)
    *_, order = (its for its in effects if isinstance(its, ScanCheckpoints))
    steps = (its for its in on_disk if order.last_step is None or its <= order.last_step)
    job.report(order.worker.node, Persisted(order.worker, max(steps, default=None)))


def start_of(job: Job) -> tuple:
    point = job.published.plan.resume_point
    return point.kind, point.step, NanPrecautions.of(point.precautions).all_skipped


@pytest.mark.parametrize(
    ("older", "start"), [(30, (ResumeKind.MEMORY, 30)), (31, (ResumeKind.DURABLE, 20))]
)
def test_requests_of_one_generation_make_one_roll_back_up_to_the_limit(older, start):
    job = ask(started(max_skips=1), older, 48)
    job.report("n0", Persisted(WORKERS[0], 45))  # the answer to an earlier look
    scan(job, 20, 45)
    assert start_of(job) == (*start, BOTH)
    job.enter()
    job.stepped("w0", start[1] + 1)
    assert (
        job.core[NanHistory].roll_back,
        job.core[NanHistory].num_skips,
        job.core.records.marked,
    ) == (None, 1, {})
    assert job.core[NanHistory].skipped == BOTH
    assert ask(job).core.outcome is Outcome.TRAIN_FUNCTION_FAILED
    assert job.core.wait.text == "step 50 to be on disk"


@pytest.mark.parametrize(
    ("in_memory", "start"), [((48,), (ResumeKind.MEMORY, 48)), ((), (ResumeKind.DURABLE, 45))]
)
def test_without_an_old_checkpoint_the_job_continues_and_skips_nothing(in_memory, start):
    job = ask(started(), *in_memory)
    scan(job, 45)
    scan(job, 45)
    assert start_of(job) == (*start, ())
    assert NanPrecautions.of(job.published.plan.resume_point.precautions).unreachable_step == 30


@pytest.mark.parametrize("has_plan", [False, True])
def test_a_new_leader_completes_the_roll_back(has_plan):
    job = ask(started())
    if has_plan:
        scan(job, 20, 45)
    job.elect("n1")
    for worker in WORKERS:
        report = WorkerReport(worker, status=Status.READY, slot=Slot(worker.node, 0), generation=0)
        inventory = job.inventory(worker.node, "persisted=45", managed=True)
        job.report(worker.node, replace(inventory, workers=(report,)))
    for worker in WORKERS if has_plan else ():
        job.report(
            worker.node, ev.WorkerInterrupted(worker, 1, 50, (StateCopy(50, "live", 0),), 45)
        )
    scan(job, 20, 45)
    assert start_of(job) == (ResumeKind.DURABLE, 20, BOTH)
    assert job.published.plan.generation == 1 + has_plan


def test_a_stop_does_not_write_what_the_job_is_to_take_back():
    job = ask(started(), 30, 48)
    job.report("n0", ev.DrainRequested(15))
    assert job.core.outcome is Outcome.DRAINED and job.core[LastWrite].publisher is None
