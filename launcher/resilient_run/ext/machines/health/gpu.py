"""Reads the state of the GPUs through NVML, without waiting for a driver that hangs.

A call into NVML that hangs cannot be interrupted. So another process makes these calls
(`nvml_probe`). If it does not answer in time, this is itself a sign that the node should not train,
unless its ranks keep the driver busy. The process then stays until the driver releases it.
"""

import contextlib
import enum
import importlib.util
import json
import math
import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from resilient_run.core.lifeline import Lifeline
from resilient_run.core.visible_gpus import may_see_gpus
from resilient_run.ext.machines.health.gpu_verdicts import (
    Device,
    complete,
    judge,
    judge_count,
    may_need,
    since,
    slots_on,
    visible,
)
from resilient_run.ext.machines.health.probes import nvml_probe
from resilient_run.health.checks import Check, HealthVerdict

TIMEOUT_S = 1.8
"""How long `Gpus.read` waits for an answer, unless the caller passes another time."""
HANG_S = 1.5
"""NVML is overdue if an answer takes longer than this. The start of the process that asks NVML
does not count, because it may take longer on a busy machine."""
SETUP_S = 60.0
"""The limit for the first answer. Before this answer, the driver may have to set up all devices."""
PINNING_S_PER_BYTE, MIN_PATIENCE_S = 1e-10, 60.0
"""NVML does not answer while any process pins memory (TensorRT-LLM issue 17429), which takes 0.1 s
for each GB (vllm issue 51080). So it may be silent while all memory of the host is pinned."""

_DRIVER = Path("/dev/nvidiactl")
_BUS = Path("/sys/bus/pci/devices")
_HOST_PIDS = "pid:[4026531836]"
"""The initial pid namespace of a machine: PROC_PID_INIT_INO in the kernel's proc_ns.h."""


class ProbeStatus(enum.Enum):
    """The result of asking NVML."""

    READ = "read"
    ABSENT = "absent"  # there is no driver or no pynvml, so it is not asked again
    LATE = "late"  # no answer yet, but this does not prove that it hangs
    STUCK = "stuck"  # it hangs, or returns an error


@dataclass(frozen=True)
class Readings:
    """The state of all devices.

    Attributes:
        problem: why there are no devices, or "".
        count: the number of devices of the driver, including those that this process may not use.
    """

    state: ProbeStatus = ProbeStatus.LATE
    devices: tuple[Device, ...] = ()
    problem: str = ""
    count: int = 0


class Gpus:
    """Reads the devices of this host. The process that asks NVML runs until `close`.

    If this process hangs, no other one is started, because it would hang as well. A process that
    the driver blocks cannot be killed either. Each later reading checks whether the old process has
    answered after all.

    If all GPUs are hidden, the driver is not even asked.
    """

    def __init__(self) -> None:
        self.timeout_s = TIMEOUT_S
        self._process: subprocess.Popen[str] | None = None
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._is_awaited = False
        # NVML hangs if there is no answer at this time, which is infinite until the process has
        # started.
        self._hangs_at_s = math.inf
        self._is_ready = False  # the driver has set up the devices
        self._last = Readings()
        self._before: dict[str, Device] = {}

    @staticmethod
    def longest_pause_s(memory_bytes: int | None) -> float:
        """Return for how long a healthy driver may be silent on a host with this much memory."""
        return max(PINNING_S_PER_BYTE * (memory_bytes or 0), MIN_PATIENCE_S)

    @property
    def is_silent(self) -> bool:
        """Whether the last request has no answer yet."""
        return self._is_awaited

    def ask(self, ours: Iterable[int] = ()) -> None:
        """Request a reading, so that the caller can do something else before it calls `read`.

        ours: the pids of this job. The memory that these processes use on a device is not reported
        as used by others.
        """
        if not may_see_gpus():
            self._last = Readings(ProbeStatus.ABSENT, problem="the job uses no GPU")
        if self._last.state is ProbeStatus.ABSENT or self._is_awaited:
            return
        if self._process is None:
            spec = importlib.util.find_spec("pynvml")
            if spec is None or spec.origin is None:
                problem = "pynvml is missing: pip install nvidia-ml-py"
                self._last = Readings(ProbeStatus.ABSENT, problem=problem)
                return
            self._start(Path(spec.origin).parents[1 if spec.submodule_search_locations else 0])
        assert self._process is not None and self._process.stdin is not None
        self._is_awaited = True
        if self._is_ready:
            self._hangs_at_s = time.monotonic() + HANG_S
        pids = sorted(ours) if _sees_host_pids() else None
        with contextlib.suppress(OSError):
            self._process.stdin.write(json.dumps(pids) + "\n")
            self._process.stdin.flush()

    def read(
        self, ours: Iterable[int] = (), timeout_s: float = TIMEOUT_S, pause_s: float = 0.0
    ) -> Readings:
        """Return a reading. Wait for at most `timeout_s`, and not longer than it takes to know that
        NVML hangs. It hangs when its answer is overdue by `pause_s`."""
        self.ask(ours)
        if self._last.state is ProbeStatus.ABSENT:
            return self._last
        try:
            line = self._answer(time.monotonic() + timeout_s, pause_s)
        except queue.Empty:
            state = ProbeStatus.STUCK if time.monotonic() >= self._hangs_at_s else ProbeStatus.LATE
            self._last = Readings(state, problem="NVML has not answered in time")
            return self._last
        self._is_awaited = False
        if line is None:
            self._process = None
            # This does not mean that a device is broken.
            problem = "the process that asks NVML has ended"
            self._last = Readings(ProbeStatus.LATE, problem=problem)
        else:
            try:
                self._last = msgspec.json.decode(line, type=Readings)
            except msgspec.MsgspecError as error:
                self._last = Readings(problem=f"the answer of NVML is invalid: {error}")
        return self._last

    def _answer(self, deadline_s: float, pause_s: float) -> str | None:
        """Return the next answer. Raise queue.Empty if there is none in time."""
        while True:
            left_s = min(deadline_s, self._hangs_at_s + pause_s) - time.monotonic()
            line = self._lines.get(timeout=max(0.0, left_s))
            output = "" if line is None else line.strip()
            if output == nvml_probe.STARTED:
                self._hangs_at_s = time.monotonic() + SETUP_S
            elif output == nvml_probe.READY:
                self._is_ready, self._hangs_at_s = True, time.monotonic() + HANG_S
            else:
                return line

    def checks(
        self,
        num_slots: int | None = None,
        ours: Iterable[int] = (),
        timeout_s: float = TIMEOUT_S,
        *,
        may_be_busy: bool = False,
        pause_s: float = 0.0,
    ) -> list[Check]:
        """Read and judge all devices.

        num_slots: the number of local ranks. Rank i uses the i-th device of CUDA_VISIBLE_DEVICES.
        None: there are as many ranks as devices.
        may_be_busy: a missing answer says nothing, because a process may keep the driver busy.
        pause_s: wait this much longer for an overdue answer, before the driver is blamed.
        """
        if not may_see_gpus():
            return [Check("gpu.driver", "no GPU is visible here", HealthVerdict.OK)]
        found = self.read(ours, timeout_s)
        if found.state is ProbeStatus.STUCK and self.is_silent and pause_s:
            found = self.read(ours, pause_s, pause_s)
        if found.state is ProbeStatus.STUCK and not (may_be_busy and self.is_silent):
            why = "the driver hangs, or does not fit its library: restart the machine"
            why += ". A job that needs no GPU can set CUDA_VISIBLE_DEVICES=-1"
            return [Check("gpu.answers", found.problem, HealthVerdict.EXCLUDE, why)]
        if found.state in (ProbeStatus.LATE, ProbeStatus.STUCK):
            return [Check("gpu.answers", found.problem, HealthVerdict.UNKNOWN)]
        if found.state is ProbeStatus.ABSENT:
            reading = f"no GPU checks: {found.problem}"
            if _DRIVER.exists():
                why = "there is an NVIDIA driver, but its devices cannot be checked"
                return [Check("gpu.driver", reading, HealthVerdict.WARN, why)]
            return [Check("gpu.driver", reading, HealthVerdict.UNKNOWN)]
        return self._judge(found, num_slots)

    def _judge(self, found: Readings, num_slots: int | None) -> list[Check]:
        """Judge the devices that the slots use, and keep the readings for the next comparison."""
        devices = [
            since(device, self._before.get(device.uuid))
            for device in complete(found.devices, self._before)
        ]
        self._before.update({device.uuid: device for device in devices if not device.error})
        chosen = os.environ.get("CUDA_VISIBLE_DEVICES")
        seen = visible(chosen, [device.uuid or f"lost-{device.index}" for device in devices])
        checks = []
        for device in devices:
            if not device.uuid and may_need(device, devices, chosen, num_slots):
                checks += judge(device)  # CUDA may renumber the others, so no slot is certain
            for slot in slots_on(device, seen, num_slots):
                checks += judge(device, slot)
        missing = judge_count(found.count, _num_on_bus(), len(seen), num_slots)
        checks += [missing] if missing is not None else []
        return checks or [Check("gpu.driver", "no GPU is visible here", HealthVerdict.OK)]

    def close(self) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(1.0)  # if the driver blocks the process, init reaps it later

    def _start(self, pynvml: Path) -> None:
        """Start the process that asks NVML.

        The option -I keeps it from importing a json.py of the working directory instead of Python's
        own.
        """
        self._lines, self._hangs_at_s, self._is_ready = queue.SimpleQueue(), math.inf, False
        self._process = process = subprocess.Popen(
            [sys.executable, "-I", nvml_probe.__file__, str(pynvml)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )
        lines = self._lines
        lifeline = Lifeline(process.pid)  # a process that hangs does not see its input end

        def pump() -> None:
            assert process.stdout is not None
            with contextlib.closing(lifeline), process.stdout:
                for line in process.stdout:
                    lines.put(line)
            lines.put(None)

        threading.Thread(target=pump, name="resilient-nvml", daemon=True).start()


def _sees_host_pids() -> bool:
    """Return whether this process is in the first pid namespace.

    In a container, NVML may return the pids of the host, which cannot be compared with those of the
    job.
    """
    try:
        return os.readlink("/proc/self/ns/pid") == _HOST_PIDS
    except OSError:
        return False


def _num_on_bus() -> int:
    """Return the number of NVIDIA GPUs on the PCI bus.

    GPUs that another driver uses are not counted, because they may belong to a virtual machine.
    """
    found = 0
    for device in _BUS.glob("*"):
        with contextlib.suppress(OSError):
            is_nvidia = (device / "vendor").read_text().strip() == "0x10de"
            is_gpu = (device / "class").read_text().startswith(("0x0300", "0x0302"))
            driver = device / "driver"
            is_free = not driver.exists() or driver.resolve().name == "nvidia"
            found += is_nvidia and is_gpu and is_free
    return found


def gpu_checks(memory_bytes: int | None) -> list[Check]:
    """Check all GPUs once, on a host with this much memory. Wait until the driver answers."""
    gpus = Gpus()
    try:
        return gpus.checks(timeout_s=SETUP_S, pause_s=gpus.longest_pause_s(memory_bytes))
    finally:
        gpus.close()
