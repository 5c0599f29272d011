"""NVML as a test says, since this machine may not have it: `nvml(DEVICE, ...)`."""

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from resilient_run.ext.machines.health import custom_checks, gpu, host
from resilient_run.ext.machines.health.gpu import Gpus
from tests.components.timeouts import lift_timeouts
from tests.support.waiting import ENDLESS_S

H100 = {
    "uuid": "GPU-a", "name": "NVIDIA H100", "ecc": [1, 0], "remapped": [0, 0, 0, 0],
    "links": [1, 1, 1, 1], "fields": {"52": 0, "38": 0}, "pcie": [16, 16, 5, 5], "throttle": 4,
    "memory": [85_000_000_000, 84_000_000_000], "processes": [[11, 500_000_000]],
    "temperature": [40, 90], "utilization": 97, "mig": [0, 0],
}  # fmt: skip
PLAIN = {"uuid": "GPU-b", "name": "NVIDIA T400"}  # supports hardly anything


@pytest.fixture(autouse=True)
def endless_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no timer of a check run out, unless a test is about this timer and sets it."""
    lift_timeouts(monkeypatch, Gpus.read, Gpus.checks, host.read_host, custom_checks.start)
    for name in ("TIMEOUT_S", "HANG_S", "SETUP_S"):
        monkeypatch.setattr(gpu, name, ENDLESS_S)


@pytest.fixture
def nvml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Says what NVML answers from now on."""
    path = tmp_path / "nvml.json"
    monkeypatch.syspath_prepend(str(Path(__file__).with_name("fake")))
    monkeypatch.setenv("FAKE_NVML", str(path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    # What this machine has of a driver, of devices, and of namespaces.
    monkeypatch.setattr(gpu, "_DRIVER", tmp_path / "nvidiactl")
    monkeypatch.setattr(gpu, "_BUS", tmp_path / "bus")
    monkeypatch.setattr(gpu, "_sees_host_pids", lambda: True)

    def tell(*devices: dict[str, Any], **more: Any) -> None:
        fresh = path.with_suffix(".new")
        fresh.write_text(json.dumps({"devices": devices, **more}))
        os.replace(fresh, path)

    tell(H100, PLAIN)
    return tell


@pytest.fixture
def gpus() -> Iterator[Gpus]:
    found = Gpus()
    yield found
    process = found._process
    found.close()
    assert process is None or process.poll() is not None
