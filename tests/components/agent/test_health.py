"""Round after round, from what is read to what the coordinator is told."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from resilient.protocol.events import HealthCheckFailed, HealthRestored
from resilient_run.agent import health as rounds
from resilient_run.agent.health import Health
from resilient_run.health.host_verdicts import Host
from resilient_run.options import Options
from tests.components.health.conftest import H100, PLAIN, endless_timers  # noqa: F401 (autouse)
from tests.support.waiting import wait_until

ANY: Any = None
OPTIONS = Options(ANY, ANY, 2, ANY, ANY, "id", node="n0", health_interval=0.0)


class FailoverInputs(Health):
    """With all that it tells, and rounds one by one."""

    def __init__(self, *checks: str, checkpoint_dir: str = "") -> None:
        self.events: list[object] = []
        self.reasons: list[str] = []
        self.budgeted_bytes = 0
        self.step: int | None = None
        self.lines: list[str] = []
        super().__init__(
            replace(OPTIONS, health_check=checks, checkpoint_dir=checkpoint_dir),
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
    monkeypatch.setattr(health._gpus, "read", lambda *_: rounds.gpu.Readings())  # late
    assert health.round(5) == []
    monkeypatch.setattr(rounds, "read_host", lambda *_, **__: 1 / 0)  # nor can anything be read
    assert health.round(5) == []


def test_a_driver_is_asked_while_a_file_system_hangs(nvml, health, monkeypatch) -> None:
    """One after the other they would take twice as long as a start may be held up."""

    def hangs(directory: str, *, writes: bool) -> Host:
        wait_until(lambda: not health._gpus._lines.empty(), "the driver is asked", timeout_s=20)
        return Host()

    monkeypatch.setattr(rounds, "read_host", hangs)
    assert any(check.name == "gpu.ecc" for check in health._read())


@pytest.mark.parametrize(
    ("steps", "num_rounds"),
    [([None] * 20, 2), ([7] * 20, 8), ([*range(9), *[8] * 11], 16), (range(20), None)],
    ids=["no_ranks", "no_steps", "the_steps_stop", "the_steps_go_on"],
)
def test_a_silent_driver_is_blamed_only_if_the_steps_stop_too(
    nvml, health, monkeypatch, steps, num_rounds
) -> None:
    """The rounds are 10 s apart, and to pin the memory of this host would take 60 s."""
    monkeypatch.setattr(rounds, "read_host", lambda *_, **__: Host(600 * 10**9, 10**11))
    monkeypatch.setattr(rounds.gpu, "HANG_S", 0.0)
    nvml(H100, hang=True)
    drained = []
    for number, health.step in enumerate(steps):
        health.watch_driver(10.0 * number)
        health.round()
        drained += [number + 1] * len(health.reasons)
    assert min(drained, default=None) == num_rounds
    assert sum("are not checked" in line for line in health.lines) == (steps[1] == 1)


def test_memory_that_the_node_would_give_up_counts_as_free(health, monkeypatch) -> None:
    monkeypatch.setattr(rounds, "read_host", lambda *_, **__: Host(1000, 5))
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
