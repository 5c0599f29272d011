"""The time that a rank works is that of its device, which computes later than it is asked to."""

from __future__ import annotations

import time

import pytest
import torch

from resilient.devices.step_clock import StepClock
from resilient.ipc.page import Page
from tests.gpu.conftest import only_hardware


@pytest.mark.any_device
@only_hardware
def test_what_the_device_computes_is_work(device: str) -> None:
    size = 8192 if device == "cuda" else 256
    page = Page.create()
    clock = StepClock(page, torch.device(device, 0), world_size=2)
    factor = torch.eye(size, device=device)
    for step in (1, 2):  # nothing is known of the first one
        began_s = time.perf_counter()
        for _ in range(20):
            factor = factor @ factor
        ended_s = time.perf_counter()
        clock.begin_wait()
        if device == "cuda":
            torch.accelerator.synchronize()
            ended_s = time.perf_counter()
        clock.end_wait()
        whole_ns = 1e9 * (ended_s - began_s)
        clock.commit(step)
        page.commit(step)
    (times,) = page.step_times(0)
    assert times.step == 2 and times.compute_ns > 0.8 * whole_ns
    page.close()
