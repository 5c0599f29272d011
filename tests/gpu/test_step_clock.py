"""The time that a rank works is that of its device, which computes later than it is asked to."""

import time
from collections.abc import Iterator
from contextlib import closing

import pytest
import torch

from resilient.core.devices import step_clock
from resilient.core.devices.step_clock import StepClock
from resilient.core.protocol.page import Page
from tests.gpu.conftest import only_hardware


@pytest.fixture
def page() -> Iterator[Page]:
    with closing(Page.create()) as page:
        yield page


def commit(clock: StepClock, page: Page, step: int) -> None:
    clock.commit(step)
    page.commit(step)
    if torch.accelerator.is_available():
        torch.accelerator.synchronize()  # as the vote in the next step does


@pytest.mark.any_device
@only_hardware
def test_what_the_device_computes_is_work(device: str, page: Page) -> None:
    factor = torch.eye(8192 if device == "cuda" else 256, device=device)
    with closing(StepClock(page, torch.device(device, 0), world_size=2)) as clock:
        commit(clock, page, 1)
        began_s = time.perf_counter()
        for _ in range(20):
            factor = factor @ factor
        ended_s = time.perf_counter()
        with clock.waiting():
            if device == "cuda":
                torch.accelerator.synchronize()
                ended_s = time.perf_counter()
        for step in (2, 3):
            commit(clock, page, step)
    assert page.step_times(0)[0].compute_ns > 0.8e9 * (ended_s - began_s)


@pytest.mark.gpu
def test_only_the_stream_of_the_training_waits_and_many_waits_cause_a_pause(
    page: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(step_clock, "MAX_EVENTS_PER_S", 1e-6)
    own, other = torch.cuda.current_stream(0), torch.cuda.Stream(0)
    with closing(StepClock(page, torch.device("cuda", 0), world_size=2)) as clock:
        commit(clock, page, 1)
        other.wait_stream(own)
        with torch.cuda.stream(other):
            assert not clock.begin_wait()
        assert len(clock._marks) == 1
        own.wait_stream(other)
        assert len(clock._marks) == 3
        for step in range(2, 6):
            commit(clock, page, step)
    assert len(page.step_times(0)) == 1
