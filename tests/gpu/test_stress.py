"""A healthy device computes the products of `resilient doctor --stress` without any rounding."""

from __future__ import annotations

import pytest
import torch

from resilient.health.stress_probe import stress


@pytest.mark.parametrize("kind", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_a_healthy_device_raises_no_alarm(kind: str, figure) -> None:
    result = stress(torch.device(kind, 0), 5.0 if kind == "cuda" else 0.0)
    assert result.num_products > 0 and result.num_wrong == 0
    for dtype, flops in result.flops.items():
        figure(f"stress test with {dtype}", flops / 1e12, "TFLOP/s")
