"""Stands in for NVML, which this machine may not have: plays recorded answers.

$FAKE_NVML: a file of JSON, read again at each call: {"devices": [{"uuid": "GPU-a", "ecc": [0, 3]}],
"hang": true (no reading comes back as long as this is there), "sets_up": true (nor does the first
call), "refuses": ["text", 9] (the first call raises), "broken": true (later ones do)}.
"""

import json
import os
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

NVML_VOLATILE_ECC = 0
NVML_MEMORY_ERROR_TYPE_CORRECTED, NVML_MEMORY_ERROR_TYPE_UNCORRECTED = 0, 1
NVML_TEMPERATURE_GPU = NVML_TEMPERATURE_THRESHOLD_SLOWDOWN = 0
NVML_NVLINK_MAX_LINKS = 4
NVML_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL = 38
NVML_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL = 52
NVML_FI_DEV_GET_GPU_RECOVERY_ACTION = 230
nvmlClocksThrottleReasonHwThermalSlowdown = 64
nvmlClocksThrottleReasonSwThermalSlowdown = 32
nvmlClocksThrottleReasonHwSlowdown = 8
nvmlClocksThrottleReasonHwPowerBrakeSlowdown = 128
nvmlClocksThrottleReasonSwPowerCap = 4
nvmlEventTypeXidCriticalError = 8

_told_xids = [0]


NVML_ERROR_NO_PERMISSION, NVML_ERROR_DRIVER_NOT_LOADED, NVML_ERROR_LIBRARY_NOT_FOUND = 4, 9, 12
NVML_ERROR_GPU_NOT_FOUND = 28


class NVMLError(Exception):
    def __init__(self, text: str, value: int = 999) -> None:
        super().__init__(text)
        self.value = value


def _told() -> dict[str, Any]:
    return json.loads(Path(os.environ["FAKE_NVML"]).read_text())


def nvmlInit() -> None:
    if _told().get("refuses"):
        raise NVMLError(*_told()["refuses"])
    while _told().get("sets_up"):
        time.sleep(0.01)


def nvmlDeviceGetCount() -> int:
    while (told := _told()).get("hang"):
        time.sleep(0.01)
    if told.get("broken"):
        raise NVMLError("Unknown Error")
    return len(told["devices"])


def nvmlDeviceGetHandleByIndex(index: int) -> int:
    if _told()["devices"][index].get("denied"):
        raise NVMLError("Insufficient Permissions", NVML_ERROR_NO_PERMISSION)
    if _told()["devices"][index].get("lost"):
        raise NVMLError("GPU is lost")
    return index


def _field(index: int, name: str) -> Any:
    device = _told()["devices"][index]
    if name not in device:
        raise NVMLError("Not Supported")
    return device[name]


def nvmlDeviceGetUUID(index: int | str) -> str:
    return index if isinstance(index, str) else _field(index, "uuid")


def nvmlDeviceGetMaxMigDeviceCount(index: int) -> int:
    return 7


def nvmlDeviceGetMigDeviceHandleByIndex(index: int, number: int) -> str:
    instances = _field(index, "instances")
    if number >= len(instances):
        raise NVMLError("Not Found")
    return instances[number]


def nvmlDeviceGetName(index: int) -> str:
    return _field(index, "name")


def nvmlDeviceGetMemoryInfo(index: int) -> Any:
    total, free = _field(index, "memory")
    return SimpleNamespace(total=total, free=free, used=total - free)


def nvmlDeviceGetTotalEccErrors(index: int, kind: int, counter: int) -> int:
    return _field(index, "ecc")[kind]


def nvmlDeviceGetRemappedRows(index: int) -> list[int]:
    return _field(index, "remapped")


def nvmlDeviceGetMigMode(index: int) -> list[int]:
    return _field(index, "mig")


def nvmlDeviceGetUtilizationRates(index: int) -> Any:
    return SimpleNamespace(gpu=_field(index, "utilization"))


def nvmlDeviceGetCurrPcieLinkWidth(index: int) -> int:
    return _field(index, "pcie")[0]


def nvmlDeviceGetMaxPcieLinkWidth(index: int) -> int:
    return _field(index, "pcie")[1]


def nvmlDeviceGetCurrPcieLinkGeneration(index: int) -> int:
    return _field(index, "pcie")[2]


def nvmlDeviceGetMaxPcieLinkGeneration(index: int) -> int:
    return _field(index, "pcie")[3]


def nvmlDeviceGetCurrentClocksThrottleReasons(index: int) -> int:
    return _field(index, "throttle")


def nvmlDeviceGetComputeRunningProcesses(index: int) -> list[Any]:
    return [SimpleNamespace(pid=p, usedGpuMemory=size) for p, size in _field(index, "processes")]


def nvmlDeviceGetTemperature(index: int, sensor: int) -> int:
    return _field(index, "temperature")[0]


def nvmlDeviceGetTemperatureThreshold(index: int, kind: int) -> int:
    return _field(index, "temperature")[1]


def nvmlDeviceGetNvLinkState(index: int, link: int) -> int:
    return _field(index, "links")[link]


def nvmlDeviceGetMarginTemperature(index: int) -> int:
    return _field(index, "margin")


def nvmlDeviceGetFieldValues(index: int, fields: list[int]) -> list[Any]:
    """Those that the device has under "fields", as unsigned int; the others are not supported."""
    found = _field(index, "fields")
    return [
        SimpleNamespace(
            fieldId=field,
            nvmlReturn=0 if str(field) in found else 3,
            valueType=1,
            value=SimpleNamespace(uiVal=found.get(str(field))),
        )
        for field in fields
    ]


def nvmlEventSetCreate() -> object:
    return object()


def nvmlDeviceRegisterEvents(index: int, kind: int, events: object) -> None:
    pass


def nvmlEventSetWait(events: object, timeout_ms: int) -> Any:
    xids = _told().get("xids", [])
    if _told_xids[0] >= len(xids):
        raise NVMLError("Timeout")
    index, code = xids[_told_xids[0]]
    _told_xids[0] += 1
    return SimpleNamespace(device=index, eventData=code)
