"""A program that reads the state of the GPUs through NVML, for `Gpus`.

A call into a driver that hangs cannot be interrupted. So only this process makes such calls. It
runs this file alone, and imports nothing else of the package.

The process reads lines of JSON: the pids of the job, or null. It answers each one with a line of
JSON that has the state of all devices. It ends when its input ends. It does not judge any value,
and leaves out what a device does not support.
"""

import json
import sys
from collections.abc import Callable, Sequence
from typing import Any

_THROTTLES = {
    "hw_thermal": "nvmlClocksThrottleReasonHwThermalSlowdown",
    "sw_thermal": "nvmlClocksThrottleReasonSwThermalSlowdown",
    "hw_slowdown": "nvmlClocksThrottleReasonHwSlowdown",
    "power_brake": "nvmlClocksThrottleReasonHwPowerBrakeSlowdown",
    "power_cap": "nvmlClocksThrottleReasonSwPowerCap",
}
_RECOVERY = "NVML_FI_DEV_GET_GPU_RECOVERY_ACTION"
_LINK_ERRORS = (
    "NVML_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL",
    "NVML_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL",
    "NVML_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL",
)
_TYPES = ("dVal", "uiVal", "ulVal", "ullVal", "sllVal", "siVal", "usVal")
"""The fields of a value, by its nvmlValueType_t."""

_ABSENT = (
    "NVML_ERROR_LIBRARY_NOT_FOUND",
    "NVML_ERROR_DRIVER_NOT_LOADED",
    "NVML_ERROR_GPU_NOT_FOUND",
    "NVML_ERROR_NO_PERMISSION",  # the machine has GPUs, but this job may not use any
)
"""If the first call returns one of these errors, there are no GPUs to check. Any other error means
that there is a driver that does not work, so ranks could not use the GPUs either."""

STARTED = "started"
"""The first line of output. From now on, only NVML can cause a delay."""
READY = "ready"
"""The second line, after the first request: the driver has set up all devices. Without persistence
mode, this takes one to three seconds for each device (NVIDIA, "Driver Persistence")."""


class Probe:
    """Reads all devices of this machine. nvml: the module pynvml."""

    def __init__(self, nvml: Any) -> None:
        self._nvml = nvml
        self._events: Any = None

    def begin(self) -> None:
        """Initialise NVML. Raise NVMLError if there is no driver, or if it does not work."""
        self._nvml.nvmlInit()
        self._events = self._try(self._nvml.nvmlEventSetCreate)
        if self._events is None:
            return
        kind = self._nvml.nvmlEventTypeXidCriticalError
        for handle in self._handles():
            if not isinstance(handle, str):
                self._try(self._nvml.nvmlDeviceRegisterEvents, handle, kind, self._events)

    def read(self, ours: frozenset[int] | None) -> dict[str, Any]:
        """Return the state of all devices.

        ours: the pids of the job. None: they cannot be compared with those that NVML returns.
        """
        xids = self._xids()
        devices = [
            {"index": index, "uuid": "", "error": handle}
            if isinstance(handle, str)
            else self._read(index, handle, ours, xids)
            for index, handle in enumerate(self._handles())
        ]
        return {"state": "read", "devices": devices, "count": self._nvml.nvmlDeviceGetCount()}

    def _handles(self) -> list[Any]:
        """Return a handle for each device, or the text of the error if there is none.

        Devices that this process may not open are left out. NVML counts them, but CUDA does not.
        """
        found: list[Any] = []
        for index in range(self._nvml.nvmlDeviceGetCount()):
            try:
                found.append(self._nvml.nvmlDeviceGetHandleByIndex(index))
            except self._nvml.NVMLError as error:
                if error.value != self._nvml.NVML_ERROR_NO_PERMISSION:
                    found.append(str(error))
        return found

    def _try(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of the call, or None if the device does not support it."""
        try:
            return call(*arguments)
        except self._nvml.NVMLError, AttributeError:
            return None

    def _fields(self, handle: Any, names: Sequence[str]) -> list[int | None]:
        """Return several values with a single call, because each call takes time. None: not
        supported."""
        numbers = [getattr(self._nvml, name, None) for name in names]
        known = [number for number in numbers if number is not None]
        found = {
            value.fieldId: int(getattr(value.value, _TYPES[value.valueType]))
            for value in self._try(self._nvml.nvmlDeviceGetFieldValues, handle, known) or ()
            if value.nvmlReturn == 0
        }
        return [found.get(number) for number in numbers]

    def _read(
        self, index: int, handle: Any, ours: frozenset[int] | None, xids: dict[str, list[int]]
    ) -> dict[str, Any]:
        nvml, get = self._nvml, self._try
        try:
            uuid = _text(nvml.nvmlDeviceGetUUID(handle))
        except nvml.NVMLError as error:
            return {"index": index, "uuid": "", "error": str(error)}
        recovery, *link_errors = self._fields(handle, (_RECOVERY, *_LINK_ERRORS))
        memory = get(lambda: nvml.nvmlDeviceGetMemoryInfo(handle))
        remap = get(lambda: nvml.nvmlDeviceGetRemappedRows(handle))
        mig = get(lambda: nvml.nvmlDeviceGetMigMode(handle))
        use = get(lambda: nvml.nvmlDeviceGetUtilizationRates(handle))

        def ecc(kind: int) -> Any:
            volatile = nvml.NVML_VOLATILE_ECC
            return get(lambda: int(nvml.nvmlDeviceGetTotalEccErrors(handle, kind, volatile)))

        found = {
            "index": index,
            "uuid": uuid,
            "name": _text(get(lambda: nvml.nvmlDeviceGetName(handle)) or ""),
            "recovery": recovery,
            "ecc_uncorrected": ecc(nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED),
            "ecc_corrected": ecc(nvml.NVML_MEMORY_ERROR_TYPE_CORRECTED),
            "remap_pending": None if remap is None else bool(remap[2]),
            "remap_failed": None if remap is None else bool(remap[3]),
            "links": self._links(handle),
            "link_errors": sum(count or 0 for count in link_errors),
            "pcie_width": get(lambda: nvml.nvmlDeviceGetCurrPcieLinkWidth(handle)),
            "pcie_width_max": get(lambda: nvml.nvmlDeviceGetMaxPcieLinkWidth(handle)),
            "pcie_gen": get(lambda: nvml.nvmlDeviceGetCurrPcieLinkGeneration(handle)),
            "pcie_gen_max": get(lambda: nvml.nvmlDeviceGetMaxPcieLinkGeneration(handle)),
            "throttles": self._throttles(handle),
            "memory_bytes": None if memory is None else int(memory.total),
            "memory_free_bytes": None if memory is None else int(memory.free),
            "other_bytes": self._memory_of_others(handle, ours),
            **self._temperatures(handle),
            "is_busy": None if use is None else use.gpu > 0,
            "instances": self._instances(handle) if mig is not None and mig[0] else None,
            "xids": xids.get(uuid, []),
        }
        return {name: value for name, value in found.items() if value is not None}

    def _instances(self, handle: Any) -> list[str]:
        nvml = self._nvml
        found = []
        for number in range(self._try(nvml.nvmlDeviceGetMaxMigDeviceCount, handle) or 0):
            instance = self._try(nvml.nvmlDeviceGetMigDeviceHandleByIndex, handle, number)
            uuid = None if instance is None else self._try(nvml.nvmlDeviceGetUUID, instance)
            if uuid is not None:
                found.append(_text(uuid))
        return found

    def _links(self, handle: Any) -> dict[str, bool] | None:
        nvml = self._nvml
        states = {
            str(link): self._try(nvml.nvmlDeviceGetNvLinkState, handle, link)
            for link in range(getattr(nvml, "NVML_NVLINK_MAX_LINKS", 0))
        }
        return {link: bool(state) for link, state in states.items() if state is not None} or None

    def _temperatures(self, handle: Any) -> dict[str, int | None]:
        """Return the temperature, and that at which the device slows down.

        Newer devices report the difference between the two instead of the second one.
        """
        nvml, get = self._nvml, self._try
        now = get(lambda: nvml.nvmlDeviceGetTemperature(handle, nvml.NVML_TEMPERATURE_GPU))
        margin = get(lambda: nvml.nvmlDeviceGetMarginTemperature(handle))
        if now is not None and margin is not None:
            return {"temperature_c": now, "slowdown_c": now + margin}
        kind = nvml.NVML_TEMPERATURE_THRESHOLD_SLOWDOWN
        slowdown = get(lambda: nvml.nvmlDeviceGetTemperatureThreshold(handle, kind))
        return {"temperature_c": now, "slowdown_c": slowdown}

    def _throttles(self, handle: Any) -> list[str] | None:
        reasons = self._try(lambda: self._nvml.nvmlDeviceGetCurrentClocksThrottleReasons(handle))
        if reasons is None:
            return None
        masks = {name: getattr(self._nvml, constant, 0) for name, constant in _THROTTLES.items()}
        return [name for name, mask in masks.items() if reasons & mask]

    def _memory_of_others(self, handle: Any, ours: frozenset[int] | None) -> int | None:
        """Return the memory in bytes that other processes than `ours` use on the device."""
        if ours is None:
            return None
        running = self._try(lambda: self._nvml.nvmlDeviceGetComputeRunningProcesses(handle))
        if running is None:
            return None
        return sum(int(one.usedGpuMemory or 0) for one in running if one.pid not in ours)

    def _xids(self) -> dict[str, list[int]]:
        """Return the Xid errors since the last call, by the UUID of the device."""
        found: dict[str, list[int]] = {}
        while self._events is not None:
            event = self._try(lambda: self._nvml.nvmlEventSetWait(self._events, 0))
            if event is None:  # there are no more errors
                break
            uuid = _text(self._try(self._nvml.nvmlDeviceGetUUID, event.device) or "")
            found.setdefault(uuid, []).append(int(event.eventData))
        return found


def _text(value: Any) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)


def main() -> int:
    print(STARTED, flush=True)
    # The directory of pynvml comes last, so that its other packages replace none of Python's own.
    sys.path += sys.argv[1:]
    try:
        import pynvml
    except Exception as error:  # pynvml is broken, but this does not mean that a device is
        problem = f"pynvml cannot be imported: {error!r}"
        print(json.dumps({"state": "absent", "problem": problem}), flush=True)
        return 0
    absent = [getattr(pynvml, name, None) for name in _ABSENT]
    probe, has_begun = Probe(pynvml), False
    for line in sys.stdin:
        ours = json.loads(line)
        try:
            if not has_begun:
                probe.begin()
                has_begun = True
                print(READY, flush=True)
            answer = probe.read(None if ours is None else frozenset(ours))
        except pynvml.NVMLError as error:
            state = "absent" if not has_begun and error.value in absent else "stuck"
            answer = {"state": state, "problem": str(error)}
        print(json.dumps(answer), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
