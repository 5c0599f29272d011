"""A healthy device computes the products of `resilient doctor --stress` without any rounding."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch

from resilient.health.probes.stress_probe import stress
from tests.gpu.conftest import only_hardware
from tests.support.warm import ROOT

pytestmark = [pytest.mark.any_device, only_hardware]


def test_a_healthy_device_raises_no_alarm(device: str, figure) -> None:
    result = stress(torch.device(device, 0), 5.0 if device == "cuda" else 0.0)
    assert result.num_products > 0 and result.num_wrong == 0
    for dtype, flops in result.flops.items():
        figure(f"stress test with {dtype}", flops / 1e12, "TFLOP/s")


@pytest.mark.gpu
def test_the_doctor_names_the_device() -> None:
    command = [sys.executable, "-m", "resilient.cli", "doctor"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.returncode in (0, 1, 2), done.stdout + done.stderr  # it may have found something
    assert "Traceback" not in done.stderr, done.stderr
    assert torch.cuda.get_device_name(0).split()[-1] in done.stdout, done.stdout
