"""Round after round, from what is read to what the coordinator is told."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from resilient.errors import ConfigError
from resilient.ext.machines.messages import HealthCheckFailed, HealthRestored
from resilient_run.commands import run
from resilient_run.ext.machines.health import gpu, monitor
from resilient_run.ext.machines.health.host_verdicts import Host
from resilient_run.ext.machines.health.monitor import Health
from resilient_run.options import Options
from tests.ext.machines.components.health.conftest import H100, PLAIN
from tests.support.waiting import ENDLESS_S, wait_until

ANY: Any = None
OPTIONS = Options(ANY, ANY, 2, ANY, ANY, "id", node="n0", health_interval=0.0)


class FailoverInputs(Health):
    """With all that it tells, and rounds one by one."""

    def __init__(self, *checks: str, checkpoint_dir: str = "", options: Options = OPTIONS) -> None:
        self.events: list[object] = []
        self.reasons: list[str] = []
        self.budgeted_bytes = 0
        self.step: int | None = None
        self.lines: list[str] = []
        super().__init__(
            replace(options, health_check=checks, checkpoint_dir=checkpoint_dir),
            see=self.events.append,
            say=self.lines.append,
            processes=lambda: [],
            drain=self.reasons.append,
            is_idle=lambda: True,
            variables=dict,
            budgeted_bytes=lambda: self.budgeted_bytes,
            step=lambda: self.step,
        )

    def round(self, times: int = 1) -> list[str]:
        """What is told of slots."""
        before = len(self.events)
        for _ in range(times):
            self.take(self._read())
        told = (HealthCheckFailed, HealthRestored)
        return [type(event).__name__ for event in self.events[before:] if isinstance(event, told)]


@pytest.fixture
def health(nvml):
    found = FailoverInputs()
    found._gpus.read()  # it has started
    yield found
    found.stop()


FAULTS = {
    "memory": ({**H100, "ecc": [0, 3]}, []),
    "code": (H100, [[0, 119]]),
    "link": ({**H100, "links": [1, 1, 0, 1]}, []),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_that_shows_once_takes_its_slot_out_and_keeps_it_out(nvml, health, fault) -> None:
    assert health.round(2) == []
    device, xids = FAULTS[fault]
    nvml(device, PLAIN, xids=xids)
    assert health.round(2) == ["HealthCheckFailed"]
    assert health.round(5) == []


def test_a_slot_stays_out_while_nothing_is_known_of_it(nvml, health, monkeypatch) -> None:
    nvml({**H100, "remapped": [0, 0, 0, 1]}, PLAIN)
    assert health.round(2) == ["HealthCheckFailed"]
    monkeypatch.setattr(health._gpus, "read", lambda *_: gpu.Readings())  # late
    assert health.round(5) == []
    monkeypatch.setattr(monitor, "read_host", lambda *_, **__: 1 / 0)  # nor can anything be read
    assert health.round(5) == []


def test_a_driver_is_asked_while_a_file_system_hangs(nvml, health, monkeypatch) -> None:
    """One after the other they would take twice as long as a start may be held up."""

    def hangs(directory: str, *, writes: bool) -> Host:
        wait_until(lambda: not health._gpus._lines.empty(), "the driver is asked", timeout_s=20)
        return Host()

    monkeypatch.setattr(monitor, "read_host", hangs)
    assert any(check.name == "gpu.ecc" for check in health._read())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "num_rounds"),
    [([None] * 20, 8), ([7] * 20, 8), ([*range(9), *[8] * 11], 16), (range(20), None)],
    ids=["no_ranks", "no_steps", "the_steps_stop", "the_steps_go_on"],
)
def test_a_silent_driver_is_blamed_only_if_the_steps_stop_too(
    nvml, health, monkeypatch, steps, num_rounds
) -> None:
    """The rounds are 10 s apart, and to pin the memory of this host would take 60 s."""
    monkeypatch.setattr(monitor, "read_host", lambda *_, **__: Host(600 * 10**9, 10**11))
    monkeypatch.setattr(gpu, "HANG_S", 0.0)
    health.start()
    nvml(H100, hang=True)
    drained = []
    for number, health.step in enumerate(steps):
        health.watch_driver(10.0 * number)
        health.round()
        drained += [number + 1] * len(health.reasons)
    assert min(drained, default=None) == num_rounds
    assert sum("are not checked" in line for line in health.lines) == (steps[1] == 1)


def test_memory_that_the_node_would_give_up_counts_as_free(health, monkeypatch) -> None:
    monkeypatch.setattr(monitor, "read_host", lambda *_, **__: Host(1000, 5))
    health.budgeted_bytes = 500
    health.round(3)
    assert health.reasons == []
    health.budgeted_bytes = 0
    health.round(2)
    assert "about to kill" in health.reasons[0]


def test_the_directory_of_checkpoints_is_looked_at_while_a_job_runs(tmp_path: Path) -> None:
    health = FailoverInputs(checkpoint_dir=str(tmp_path / "checkpoints"))
    health._read()
    health.start()
    (tmp_path / "checkpoints").rmdir()
    (disk,) = [check for check in health._read() if check.name == "host.disk"]
    health.stop()
    assert disk.verdict.value == "warn" and "any more" in disk.reason


def test_the_start_waits_for_the_end_of_a_pause_of_the_driver(nvml, health, monkeypatch) -> None:
    """The driver answers only after its answer has been found overdue."""
    monkeypatch.setattr(gpu, "HANG_S", 0.0)
    monkeypatch.setattr(gpu, "MIN_PATIENCE_S", ENDLESS_S)
    read = health._gpus.read

    def read_and_go_on(*arguments):
        readings = read(*arguments)
        nvml(H100, PLAIN)
        return readings

    monkeypatch.setattr(health._gpus, "read", read_and_go_on)
    nvml(H100, PLAIN, hang=True)
    assert asyncio.run(health.look()) == ""
    assert any(check.name == "gpu.ecc" for check in health._last_checks["gpu"])


def test_a_driver_that_stays_silent_keeps_the_node_from_starting(nvml, health, monkeypatch) -> None:
    monkeypatch.setattr(gpu, "HANG_S", 0.0)
    monkeypatch.setattr(gpu.Gpus, "longest_pause_s", lambda _, memory_bytes: 0.1)
    nvml(H100, hang=True)
    assert "NVML has not" in asyncio.run(health.look())


def test_a_check_that_crashes_is_an_error_at_the_start_and_a_warning_later(nvml, tmp_path) -> None:
    (check := tmp_path / "fans.sh").write_text("#!/bin/sh\necho no sensor >&2\nexit 9\n")
    check.chmod(0o755)
    health = FailoverInputs(str(check))
    try:
        with pytest.raises(ConfigError, match=r"fans\.sh cannot run: no sensor"):
            asyncio.run(health.look())
        health.start()
        health.round(3)
    finally:
        health.stop()
    assert sum("has no result: own.fans.sh" in line for line in health.lines) == 1
    assert not health.reasons


def test_a_broken_driver_does_not_concern_a_build_of_torch_without_cuda(nvml, monkeypatch) -> None:
    nvml(H100, refuses=["Driver/library version mismatch", 18])
    for cuda, is_fit in (("13.0", False), (None, True)):
        monkeypatch.setattr("torch.version.cuda", cuda)
        options = replace(OPTIONS, may_use_cuda=run.parse([__file__]).may_use_cuda)
        health = FailoverInputs(options=options)
        why = asyncio.run(health.look())
        health.stop()
        assert (why == "") is is_fit, why
