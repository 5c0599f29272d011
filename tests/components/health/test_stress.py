"""`resilient doctor --stress` finds devices that compute wrongly, are slow, or hang."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import torch

from resilient import cli
from resilient.health import doctor
from resilient.health.checks import StressResult, Verdict, judge_stress
from resilient.health.probes import stress_probe
from tests.support.waiting import wait_until

CPU = torch.device("cpu")


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_no_partial_sum_needs_rounding(dtype: torch.dtype) -> None:
    a, b = stress_probe.draw_factors(512, dtype, CPU)
    largest = int(a.double().abs().sum(1).max() * b.abs().max())
    numbers = torch.arange(largest + 1)
    assert largest > 100 and torch.equal(numbers.to(dtype).long(), numbers)


@pytest.mark.parametrize("bit", [0, 12, 22, 23, 30])
@pytest.mark.parametrize("choose", [torch.argmin, torch.argmax])
def test_one_wrong_bit_is_found(monkeypatch: pytest.MonkeyPatch, bit: int, choose) -> None:
    bits = [1 << bit]

    def multiply(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        product = a @ b
        if bits:
            product.view(-1).view(torch.int32)[choose(product.abs())] ^= bits.pop()
        return product

    monkeypatch.setattr(stress_probe, "CPU_SIZE", 128)
    monkeypatch.setattr(torch, "mm", multiply)
    check = judge_stress(stress_probe.stress(CPU, 0), [], None)
    assert check.verdict is Verdict.EXCLUDE and check.reading.startswith("1 of 8 products wrong")


def test_a_device_is_slow_compared_with_the_same_model() -> None:
    speeds = [("A", 100), ("A", 95), ("A", 70), ("B", 20)]
    results = [StressResult(model, 8, 0, {"float32": speed}) for model, speed in speeds]
    verdicts = [judge_stress(result, results, 0).verdict.value for result in results]
    assert verdicts == ["ok", "ok", "warn", "ok"]


@pytest.mark.slow
@pytest.mark.parametrize(("harm", "reading"), [("suspend", "no answer"), ("kill", "exit code 137")])
def test_a_process_that_hangs_or_dies_excludes_its_device(
    monkeypatch: pytest.MonkeyPatch, harm: str, reading: str
) -> None:
    def probes() -> list[psutil.Process]:
        children = psutil.Process().children(recursive=True)
        return [child for child in children if child.cmdline()[1:3] == ["-m", doctor.STRESS_PROBE]]

    monkeypatch.setattr(doctor, "STRESS_MARGIN_S", 0)
    with ThreadPoolExecutor() as pool:
        checks = pool.submit(doctor.stress_devices, ["cpu"], 2 if harm == "suspend" else 60)
        (probe,) = wait_until(probes, "the process starts")
        getattr(probe, harm)()
        (check,) = checks.result()
    assert check.verdict is Verdict.EXCLUDE and check.reading.startswith(reading)
    wait_until(lambda: not probe.is_running(), "the process has ended")


@pytest.mark.slow
def test_the_command_passes_on_this_machine(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["doctor", "--stress", "0.2", "--json"]) == 0
    check = json.loads(capsys.readouterr().out)[-1]
    assert check["name"].endswith(".stress") and check["reading"].startswith("0 of ")


@pytest.mark.parametrize("seconds", ["0", "-1", "nan", "1e30"])
def test_a_wrong_time_is_refused(seconds: str) -> None:
    assert cli.main(["doctor", f"--stress={seconds}"]) == 2
