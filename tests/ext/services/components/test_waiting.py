"""`job.wait` in a process without an agent."""

from concurrent.futures import CancelledError, Future, ThreadPoolExecutor

import pytest
import torch

from resilient.core.process import failure
from resilient.core.process.extension import Failure
from resilient.core.process.reports import is_in_collective
from resilient.core.protocol.model import ErrorInfo, Harm
from resilient.errors import ConfigError, Interrupted
from resilient.ext.inject.plain_job import PlainJob
from resilient.ext.services.messages import ServiceInfo
from resilient.ext.services.page_rows import MAX_SERVICES, OTHER_SERVICES, ServiceRows
from resilient.ext.services.worker import ServicesWorker
from tests.components.loop.test_steps import Process, begin_training
from tests.support.waiting import wait_until


def described(error: BaseException) -> ErrorInfo:
    worker = Process().context.extensions[ServicesWorker]
    failed = Failure(error, None, Harm.NONE, worker.origin_of(error), is_joining=False)
    return worker.describe_error(failure.describe(error), failed)


def answered(value: object = 7) -> Future:
    future: Future = Future()
    (future.set_exception if isinstance(value, Exception) else future.set_result)(value)
    return future


def test_errors_come_as_they_are_and_belong_to_the_service() -> None:
    process, error, cancelled = Process(), torch.distributed.DistError("of the engine"), Future()
    cancelled.cancel()
    with process.enter() as job:
        assert job.wait(answered(), name="a") == PlainJob.wait(job, answered(), name="a") == 7
        with pytest.raises(RuntimeError) as raised:
            job.wait(answered(error), name="a")
        with pytest.raises(CancelledError):
            job.wait(cancelled, name="a")
        with pytest.raises(TimeoutError) as late:
            job.wait(Future(), name="b", timeout_s=0.01)
    worker = process.context.extensions[ServicesWorker]
    assert raised.value is error and not is_in_collective(error, None, worker.origin_of(error))
    wrapped = KeyError()
    wrapped.__cause__ = error
    errors = error, wrapped, late.value, KeyError()
    assert [ServiceInfo.of(described(one)).service for one in errors] == ["a", "a", "b", ""]
    assert ServiceRows(process.context.page).uses()["a"] == (3, 2, 0.0, 0)
    assert ServiceRows(process.context.page).current_wait() is None


def test_a_bug_in_a_request_or_in_its_handler_is_no_outage() -> None:
    of_server, of_request, of_handler = ValueError(), KeyError(), ValueError()
    with Process().enter() as job:
        for error in of_server, of_request:
            with pytest.raises(type(error)):
                job.wait(answered(error), name="a")
    of_handler.__context__ = of_server
    errors = of_server, of_request, of_handler
    assert [described(error).is_transient for error in errors] == [True, False, False]


def test_an_abort_ends_the_wait_and_keeps_the_step_and_the_future() -> None:
    process, future = Process(), Future()
    with process.enter() as job, ThreadPoolExecutor() as pool:
        begin_training(job, torch.nn.Linear(4, 1))
        begun = pool.submit(wait_until, ServiceRows(process.context.page).current_wait, "the wait")
        begun.add_done_callback(lambda _: process.abort())
        with pytest.raises(Interrupted):
            job.wait(future, name="a")
        assert process.steps_offered() == [1] and not future.done()
    assert ServiceRows(process.context.page).uses()["a"].num_errors == 0


def test_the_time_is_no_work_of_the_rank() -> None:
    process = Process(world_size=2)
    page = process.context.page
    with process.enter() as job:
        clock = job._call.steps.clock
        clock.commit(1)
        with pytest.raises(TimeoutError):
            job.wait(Future(), name="a", timeout_s=0.01)
        assert clock.begin_wait(), "the rank works again"
        clock.commit(2)
    page.commit(2)
    assert page.step_times(1)[0].wait_ns >= 1e9 * ServiceRows(page).uses()["a"].waited_s > 0


def test_too_many_names_share_one_row() -> None:
    process = Process()
    with process.enter() as job:
        for number in range(MAX_SERVICES + 5):
            job.wait(answered(), name=f"{number:100}")
    assert ServiceRows(process.context.page).uses()[OTHER_SERVICES].num_waits == 5


def test_wrong_calls_are_refused() -> None:
    with Process().enter() as job, ThreadPoolExecutor() as pool:
        for wrong in ({"future": 7}, {"name": ""}, {"name": "a\n"}, {"name": 1}, {"timeout_s": 0}):
            with pytest.raises(ConfigError, match=r"job\.wait"):
                job.wait(**{"future": answered(), "name": "a", **wrong})
        with pytest.raises(ConfigError, match="only the thread"):
            pool.submit(job.wait, answered(), name="a").result()
