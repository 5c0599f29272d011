"""The reader against recorded answers of NVML, which this machine may not have."""

import math
import os
import queue
import signal
import sys
from pathlib import Path

import pytest

from resilient_run.commands import tools
from resilient_run.core.workers.diagnostics import process_state
from resilient_run.ext.machines.health import gpu
from resilient_run.ext.machines.health.gpu import ProbeStatus
from resilient_run.health.checks import Check, HealthVerdict
from tests.ext.machines.components.health.conftest import H100, PLAIN
from tests.support import commands
from tests.support.calls import wait_result
from tests.support.waiting import ENDLESS_S, wait_at_most, wait_until


def bad(checks: list[Check]) -> list[tuple[str, str, int | None]]:
    return [(c.name, c.verdict.value, c.slot) for c in checks if c.verdict is not HealthVerdict.OK]


def test_all_that_a_device_supports_is_read(nvml, gpus) -> None:
    readings = gpus.read(ours=[11])
    assert not readings.problem
    first, second = readings.devices
    assert (first.uuid, first.ecc_corrected, first.ecc_uncorrected) == ("GPU-a", 1, 0)
    assert first.links == {"0": True, "1": True, "2": True, "3": True}
    assert (first.pcie_gen, first.throttles, first.other_bytes) == (5, ("power_cap",), 0)
    assert (first.temperature_c, first.slowdown_c, first.is_busy) == (40, 90, True)
    assert first.instances == ()
    assert (second.name, second.ecc_corrected, second.links) == ("NVIDIA T400", None, None)
    assert gpus.read(ours=[]).devices[0].other_bytes == 500_000_000
    nvml({**H100, "margin": 30, "fields": {"52": 2, "38": 3, "230": 4}})
    (first,) = gpus.read(ours=[11]).devices
    assert (first.slowdown_c, first.link_errors, first.recovery) == (70, 5, 4)
    nvml(H100, PLAIN)
    assert bad(gpus.checks()) == []


def test_what_changes_is_seen_and_belongs_to_the_rank_that_has_the_device(
    nvml, gpus, monkeypatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1,GPU-a")
    assert bad(gpus.checks()) == []
    nvml({**H100, "ecc": [1, 2], "links": [1, 1, 0, 1]}, PLAIN, xids=[[0, 31], [0, 79]])
    assert bad(gpus.checks()) == [
        ("gpu.ecc", "exclude", 1),
        ("gpu.xid", "exclude", 1),
        ("gpu.nvlink", "exclude", 1),
    ]
    nvml({**H100, "ecc": [1, 2], "links": [1, 1, 0, 1]}, PLAIN)
    assert bad(gpus.checks()) == [
        ("gpu.ecc", "exclude", 1),
        ("gpu.xid", "exclude", 1),
        ("gpu.nvlink", "exclude", 1),
    ], "until it is reset: two readings in a row take a slot out"


def test_a_device_that_nobody_here_sees_is_not_judged(nvml, gpus, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    gpus.read()
    nvml({**H100, "ecc": [0, 7]}, PLAIN)
    assert bad(gpus.checks()) == []
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert bad(gpus.checks()) == [("gpu.ecc", "exclude", 0)]


def test_ranks_on_instances_of_one_device_share_its_fate(nvml, gpus, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-2,GPU-b,MIG-1,MIG-GPU-a/3/0")
    gpus.read()
    parted = {**H100, "mig": [1, 1], "instances": ["MIG-1", "MIG-2"], "ecc": [0, 4]}
    nvml(parted, PLAIN)
    assert bad(gpus.checks()) == [("gpu.ecc", "exclude", slot) for slot in (0, 2, 3)]


def test_a_lost_device(nvml, gpus) -> None:
    gpus.read()
    assert bad(gpus.checks()) == []
    nvml({**H100, "lost": True}, PLAIN)
    checks = gpus.checks()
    assert ("gpu.answers", "exclude") in [(name, verdict) for name, verdict, _ in bad(checks)]
    assert any("GPU is lost" in check.reading for check in checks)


def test_a_device_that_is_not_there_any_more(nvml, gpus) -> None:
    """It is missed, and its neighbour keeps its rank."""
    nvml(H100, PLAIN, {**PLAIN, "uuid": "GPU-c"})
    gpus.read()
    assert bad(gpus.checks()) == []
    nvml(H100, {**PLAIN, "uuid": "GPU-c", "remapped": [0, 0, 0, 1]})
    assert bad(gpus.checks()) == [("gpu.answers", "exclude", 1), ("gpu.row_remap", "exclude", 2)]


def test_a_device_that_never_came(nvml, gpus, tmp_path) -> None:
    """Three on the bus, of which another driver has one."""
    for number in range(3):
        device = tmp_path / f"bus/0000:0{number}:00.0"
        device.mkdir(parents=True)
        (device / "vendor").write_text("0x10de\n")
        (device / "class").write_text("0x030200\n")
        driver = tmp_path / ("nvidia" if number else "vfio-pci")
        driver.mkdir(exist_ok=True)
        (device / "driver").symlink_to(driver)
    gpus.read()
    assert bad(gpus.checks(num_slots=2)) == []
    nvml(H100)
    assert ("gpu.count", "warn", None) in bad(gpus.checks())


def test_a_driver_that_hangs_holds_up_nobody_and_may_come_back(nvml, gpus, monkeypatch) -> None:
    gpus.read()  # it has started
    monkeypatch.setattr(gpu, "HANG_S", 0.3)
    nvml(H100, hang=True)
    for _ in range(2):
        readings = wait_result(gpus.read, timeout_s=10)  # its own timeout is endless
        assert readings.state is ProbeStatus.STUCK and "not answered" in readings.problem
    (check,) = gpus.checks()
    assert (check.name, check.verdict) == ("gpu.answers", HealthVerdict.EXCLUDE)


def test_a_machine_that_is_too_busy_to_ask_is_not_taken_for_a_driver_that_hangs(nvml, gpus) -> None:
    gpus.ask()
    process = gpus._process
    assert process is not None
    os.kill(process.pid, signal.SIGSTOP)  # before it has said that it is there, or so it seems
    gpus._lines = queue.SimpleQueue()
    assert gpus.read(timeout_s=0.3).state is ProbeStatus.LATE
    (check,) = gpus.checks(timeout_s=0.3)
    assert (check.name, check.verdict) == ("gpu.answers", HealthVerdict.UNKNOWN)


def wait_asked(gpus) -> None:
    """Until only NVML is waited for."""

    def is_asked() -> bool:
        assert gpus.read(timeout_s=0.01).state is ProbeStatus.LATE
        return gpus._hangs_at_s != math.inf

    wait_until(is_asked, "NVML is asked", timeout_s=20)


def test_a_driver_that_sets_up_its_devices_does_not_hang(nvml, gpus, monkeypatch) -> None:
    """Without persistence mode that takes seconds for each of them."""
    monkeypatch.setattr(gpu, "HANG_S", 0.1)
    nvml(H100, sets_up=True)
    wait_asked(gpus)
    (check,) = gpus.checks(timeout_s=0.5)
    assert (check.name, check.verdict) == ("gpu.answers", HealthVerdict.UNKNOWN)
    monkeypatch.setattr(gpu, "HANG_S", ENDLESS_S)
    nvml(H100)
    assert gpus.read().state is ProbeStatus.READ


def test_a_driver_that_never_has_set_them_up_does(nvml, gpus, monkeypatch) -> None:
    monkeypatch.setattr(gpu, "SETUP_S", 0.1)
    nvml(H100, sets_up=True)
    assert gpus.read().state is ProbeStatus.STUCK


def test_a_driver_that_refuses(nvml, gpus) -> None:
    gpus.read()
    nvml(broken=True)
    (check,) = gpus.checks()
    assert check.verdict is HealthVerdict.EXCLUDE and "Unknown Error" in check.reading
    nvml(H100)
    assert bad(gpus.checks()) == []


def test_the_process_that_asks_is_killed(nvml, gpus) -> None:
    gpus.read()
    assert gpus._process is not None
    gpus._process.kill()
    assert gpus.read().state is ProbeStatus.LATE, "which says nothing of the driver"
    assert not gpus.read().problem, "another one was started"


def test_the_process_that_asks_does_not_outlive_a_killed_agent(nvml) -> None:
    """It is stopped, so it cannot see the end of its input, as in a driver that hangs."""
    program = (
        "import os, signal, sys; from resilient_run.ext.machines.health.gpu import Gpus\n"
        "sys.path.insert(0, sys.argv[1]); gpus = Gpus(); gpus.ask(); pid = gpus._process.pid\n"
        "os.kill(pid, signal.SIGSTOP); os.waitpid(pid, os.WUNTRACED)\n"
        "print(pid, flush=True); os.kill(os.getpid(), signal.SIGKILL)"
    )
    command = [sys.executable, "-c", program, Path(__file__).with_name("fake")]
    pid = int(commands.run(command, capture_output=True, text=True).stdout)
    if not wait_at_most(5, lambda: process_state(pid) in ("", "Z")):
        os.kill(pid, signal.SIGKILL)
        pytest.fail("the process has outlived the agent")


def test_no_driver_is_no_fault(nvml, gpus, capsys) -> None:
    nvml(refuses=["NVML Shared Library Not Found", 12])
    gpus.read()
    (check,) = gpus.checks()
    assert (check.name, check.verdict) == ("gpu.driver", HealthVerdict.UNKNOWN)
    assert "NVML Shared Library Not Found" in check.reading
    assert tools.main(["doctor"]) == 0
    assert "no GPU checks" in capsys.readouterr().out


def test_the_doctor_says_what_to_do(nvml, capsys) -> None:
    nvml({**H100, "remapped": [0, 0, 1, 1]})
    assert tools.main(["doctor"]) == 1
    told = " ".join(capsys.readouterr().out.split())
    assert "gpu.row_remap[0]" in told and "replace the device" in told


def test_devices_of_another_job_are_neither_judged_nor_counted(nvml, gpus, monkeypatch) -> None:
    """As Slurm does it: the job sees its devices alone, from 0 on."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    nvml({"denied": True}, {**H100, "remapped": [0, 0, 0, 1]})
    gpus.read()
    assert bad(gpus.checks()) == [("gpu.row_remap", "exclude", 0)]


def test_a_device_that_was_lost_from_the_start_is_not_taken_for_its_neighbour(nvml, gpus) -> None:
    nvml({**H100, "lost": True}, PLAIN)
    gpus.read()
    for _ in range(3):
        assert bad(gpus.checks()) == [("gpu.answers", "exclude", None)]


@pytest.mark.parametrize(
    ("visible", "num_slots", "is_needed"),
    [
        ("0", 1, False),
        ("GPU-b,0", 2, False),
        (None, 2, False),
        (None, 3, True),
        ("0,3", 2, True),
        ("GPU-a,GPU-c", 2, True),
    ],
)
def test_a_lost_device_counts_only_if_a_rank_needs_it(
    nvml, gpus, monkeypatch, visible, num_slots, is_needed
) -> None:
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    nvml(H100, PLAIN, {"lost": True}, {"lost": True})
    checks = gpus.checks(num_slots)
    assert set(bad(checks)) == ({("gpu.answers", "exclude", None)} if is_needed else set())
    assert any(check.name == "gpu.ecc" for check in checks), "the first GPU is still judged"


@pytest.mark.parametrize("visible", ["", "-1"])
def test_a_broken_driver_does_not_concern_a_job_without_gpus(nvml, gpus, monkeypatch, visible):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    nvml(H100, refuses=["Driver/library version mismatch", 18])
    gpus.ask()
    assert bad(gpus.checks(1)) == [] and gpus._process is None


def test_a_device_that_needs_its_imex_domain_says_so(nvml, gpus) -> None:
    nvml({**H100, "fields": {"230": 5}})
    (check,) = [its for its in gpus.checks() if its.name == "gpu.recovery"]
    assert check.verdict is HealthVerdict.EXCLUDE and "IMEX domain" in check.reason


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (["Insufficient Permissions", 4], ProbeStatus.ABSENT),
        (["Driver Not Loaded", 9], ProbeStatus.ABSENT),
        (["Driver/library version mismatch", 18], ProbeStatus.STUCK),
        (["Unknown Error", 999], ProbeStatus.STUCK),
    ],
)
def test_a_driver_that_cannot_be_used_is_not_none(
    nvml, gpus, error: list, state: ProbeStatus
) -> None:
    """Ranks that find no device there would go on, without a word, on the CPU."""
    nvml(H100, refuses=error)
    assert gpus.read().state is state
    (check,) = gpus.checks()
    assert error[0] in check.reading
    assert (check.verdict is HealthVerdict.EXCLUDE) is (state is ProbeStatus.STUCK)


def test_whose_memory_it_is_cannot_be_told_in_a_container(nvml, gpus, monkeypatch) -> None:
    """There NVML may give the host's process ids: our own ranks would be somebody else's."""
    monkeypatch.setattr(gpu, "_sees_host_pids", lambda: False)
    nvml({**H100, "processes": [[4711, 60_000_000_000]]})
    assert gpus.read(ours=[11]).devices[0].other_bytes is None
    assert bad(gpus.checks(ours=[11])) == []


def test_a_module_of_pythons_name_beside_the_script(nvml, gpus, tmp_path, monkeypatch) -> None:
    (tmp_path / "json.py").write_text("raise SystemExit('not the one that was meant')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert gpus.read().state is ProbeStatus.READ


def test_a_driver_whose_devices_nobody_can_read(nvml, gpus, tmp_path, monkeypatch, capsys) -> None:
    """pynvml is broken, or was not installed: that is no fault of a device, and is said."""
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken" / "pynvml.py").write_text("import no_such_module")
    monkeypatch.syspath_prepend(str(tmp_path / "broken"))
    readings = gpus.read()
    assert readings.state is ProbeStatus.ABSENT and "no_such_module" in readings.problem
    assert bad(gpus.checks()) == [("gpu.driver", "unknown", None)]
    Path(gpu._DRIVER).touch()
    assert bad(gpus.checks()) == [("gpu.driver", "warn", None)]
    monkeypatch.setattr(gpu.importlib.util, "find_spec", lambda name: None)
    monkeypatch.setenv("COLUMNS", "500")  # no line of the table is broken
    assert tools.main(["doctor"]) == 0
    told = " ".join(capsys.readouterr().out.split())
    assert "pynvml is missing" in told and "may train" in told
