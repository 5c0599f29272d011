"""What an error has done to the device, from the error and from the device's own word."""

import pytest
import torch
from torch.distributed import DistBackendError

from resilient.core.devices import device
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE, Harm
from tests.components.harness import Agent
from tests.components.process.test_worker import (
    STEPS,
    TOY,
    answers,
    finish,
    resume_point_of,
    unbroken,
)
from tests.support.warm import WarmServer

__all__ = ["unbroken"]  # the fixture
CPU, CUDA = torch.device("cpu"), torch.device("cuda", 0)
NOTHING_WRONG = None


def accelerator_error(code: int | None) -> torch.AcceleratorError:
    error = torch.AcceleratorError("CUDA error: as a test says")
    if code is not None:
        error.error_code = code
    return error


def collective_error_over(cause: BaseException) -> BaseException:
    error = torch.distributed.DistBackendError("NCCL error: unhandled cuda error")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ValueError("the script's own"), Harm.NONE),
        (RuntimeError("CUDA error: device-side assert triggered"), Harm.NONE),  # only its text
        (accelerator_error(710), Harm.CONTEXT),
        (accelerator_error(700), Harm.CONTEXT),
        (accelerator_error(719), Harm.CONTEXT),
        (accelerator_error(721), Harm.CONTEXT),
        (accelerator_error(810), Harm.CONTEXT),  # the server of MPS has ended this client
        (accelerator_error(911), Harm.CONTEXT),
        (accelerator_error(720), Harm.NONE),  # too large a cooperative launch: refused, that is all
        (accelerator_error(2), Harm.MEMORY),  # that torch's allocator has not asked for
        (accelerator_error(214), Harm.HARDWARE),
        (accelerator_error(1), Harm.NONE),  # an invalid argument: the next call is served
        (accelerator_error(900), Harm.NONE),  # not while a graph is captured
        (accelerator_error(None), Harm.NONE),
        (collective_error_over(accelerator_error(710)), Harm.CONTEXT),
        (torch.OutOfMemoryError("CUDA out of memory"), Harm.MEMORY),
        (MemoryError(), Harm.MEMORY),
        (DistBackendError("Last error:\nCuda failure 2 'out of memory'"), Harm.MEMORY),
        (DistBackendError("Last error:\nFailed to CUDA calloc 6291456 bytes"), Harm.MEMORY),
        (RuntimeError("CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate`"), Harm.MEMORY),
        (DistBackendError("Last error:\nCuda failure 1 'invalid argument'"), Harm.NONE),
    ],
)
def test_the_error_tells(error: BaseException, expected: Harm) -> None:
    assert device.harm_of(error, CPU) is expected
    assert device.harm_of(error, None) is expected


class Stream:
    def __init__(self, answer: BaseException | None) -> None:
        self._answer = answer

    def query(self) -> bool:
        if self._answer is not None:
            raise self._answer
        return False


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (NOTHING_WRONG, Harm.NONE),
        (accelerator_error(710), Harm.CONTEXT),
        (accelerator_error(214), Harm.HARDWARE),
        (accelerator_error(900), Harm.NONE),
        (RuntimeError("an error of no kind"), Harm.CONTEXT),
    ],
)
def test_the_device_is_asked(
    monkeypatch: pytest.MonkeyPatch, answer: BaseException | None, expected: Harm
) -> None:
    """Whatever the train function met: a collective's error is often the first sign."""
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda _: Stream(answer))
    assert device.harm_of(torch.distributed.DistBackendError("NCCL error"), CUDA) is expected


@pytest.mark.parametrize(
    ("used_mib", "free_share", "all_of_it", "collected", "given_back"),
    [
        ([100, 100], 0.5, False, 0, 0),
        ([100, 110], 0.5, False, 0, 0),  # a few tensors more or less
        ([100, 1000], 0.5, False, 1, 0),  # a cycle keeps what the old generation had
        ([1000], 0.5, False, 1, 0),  # also in the first recovery
        ([100, 100], 0.05, False, 0, 2),
        ([100], 0.5, True, 1, 1),
    ],
)
def test_memory_is_given_back_where_it_may_be_wanted(
    monkeypatch: pytest.MonkeyPatch,
    used_mib: list[int],
    free_share: float,
    all_of_it: bool,
    collected: int,
    given_back: int,
) -> None:
    calls = {"collect": 0, "empty": 0}

    def count(name: str) -> None:
        calls[name] += 1

    accelerator = torch.accelerator
    monkeypatch.setattr(device, "_used_bytes", {})
    monkeypatch.setattr(device.gc, "collect", lambda: count("collect"))
    monkeypatch.setattr(accelerator, "empty_cache", lambda: count("empty"))
    monkeypatch.setattr(accelerator, "get_memory_info", lambda _: (free_share * 1e9, 1e9))
    for used in used_mib:
        monkeypatch.setattr(accelerator, "memory_allocated", lambda _, used=used: used << 20)
        device.free_memory(CUDA, all_of_it=all_of_it)
    assert calls == {"collect": collected, "empty": given_back}
    device.free_memory(CPU, all_of_it=True)
    device.free_memory(None, all_of_it=True)
    assert calls == {"collect": collected, "empty": given_back}


@pytest.mark.parametrize("num_bytes", [0, 1 << 30])
@pytest.mark.parametrize("code", [2, 46])
def test_a_new_process_waits_until_it_gets_a_context(monkeypatch, code, num_bytes) -> None:
    """An exclusive GPU answers with 46 while a dead process has it, also before any commit."""
    errors, looks = [accelerator_error(code)] * 2, []

    def pick() -> torch.device:
        if errors:
            raise errors.pop()
        return CUDA

    monkeypatch.setattr(torch.accelerator, "get_memory_info", lambda _: (80 << 30, 80 << 30))
    monkeypatch.setattr(torch.accelerator, "memory_reserved", lambda _: 0)
    device.wait_for_memory(pick, num_bytes, lambda: looks.append(len(errors)))
    assert looks == [1, 0]
    errors.append(accelerator_error(214))
    with pytest.raises(torch.AcceleratorError):
        device.wait_for_memory(pick, num_bytes, pytest.fail)


@pytest.mark.slow
def test_a_process_that_lost_its_device_is_replaced(tmp_path, warm: WarmServer, unbroken) -> None:
    """It says so, holds nothing, and ends by itself, with the traceback in its log."""
    with Agent(tmp_path, warm) as agent:
        workers = agent.launch(TOY, 5, OUT=str(tmp_path))
        ranks, spare = workers[:4], workers[4]
        agent.start(0, ranks, injections=["lose-device:rank=1,step=5"])
        (failed,) = agent.wait_all(ev.WorkerFailed, 0, [ranks[1]])
        assert failed.error.harm is Harm.CONTEXT and failed.error.ends_process
        assert failed.state_copies == () and not failed.in_collective
        agent.abort(0, ranks[0], *ranks[2:])
        agent.wait(lambda: ranks[1].status is not None, "its end")
        assert ranks[1].status == DEVICE_LOST_EXIT_CODE
        assert "device-side assert" in ranks[1].log.read_text()
        survivors = [ranks[0], *ranks[2:]]
        reports = answers(agent, 0, survivors)
        new = [ranks[0], spare, *ranks[2:]]
        resume_point = resume_point_of(reports, survivors, new)
        agent.start(1, new, resume_point)
        ranks[1].status = 0  # seen, and as it should be
        finish(agent, 1, new, tmp_path, unbroken)


@pytest.mark.slow
def test_out_of_memory_is_told_and_the_same_process_goes_on(
    tmp_path, warm: WarmServer, unbroken
) -> None:
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(TOY, 4, OUT=str(tmp_path))
        agent.start(0, ranks, injections=["out-of-memory:rank=1,step=5"])
        (failed,) = agent.wait_all(ev.WorkerFailed, 0, [ranks[1]])
        assert failed.error.harm is Harm.MEMORY and not failed.error.ends_process
        assert failed.error.type_name == "torch.OutOfMemoryError" and failed.step == 5
        agent.abort(0)
        reports = answers(agent, 0, ranks)
        agent.start(1, ranks, resume_point_of(reports, ranks, ranks))
        finish(agent, 1, ranks, tmp_path, unbroken)
        assert ranks[0].page.read().step == STEPS
