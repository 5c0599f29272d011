"""The verdicts on the readings of a GPU.

The functions here decide from the readings alone, and health/gpu.py reads the devices. A
field that is None is not supported by the device, and nothing follows from it. For example,
consumer devices have no ECC, and virtual devices have no NVLinks.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from resilient_run.ext.machines.health.checks import worst
from resilient_run.ext.machines.health.xid import xid
from resilient_run.health.checks import Check, HealthVerdict

_HOT_K = 5  # warn if the device is this close to the temperature at which it slows down
_GIB = 1 << 30

HEAT = ("hw_thermal", "sw_thermal")
SLOWDOWN = ("hw_slowdown", "power_brake")

RECOVERIES = {
    0: "nothing",
    1: "a reset",
    2: "a restart of the machine",
    3: "an end to its traffic with other devices",
    4: "a reset when it is idle",
    5: "a recovery of its IMEX domain",
    6: "a reset of its bus",
    7: "a restart of the machine",
}
"""Values of nvmlDeviceGpuRecoveryAction_t: the action that a device needs, as its driver says."""
_NOTHING, _WHEN_IDLE = 0, 4


@dataclass(frozen=True)
class Device:
    """One reading of one GPU.

    Attributes:
        index, uuid, name: as NVML reports them.
        error: why the device could not be read, because it is lost or NVML reports an error; "" if
            it answers.
        recovery: a key of RECOVERIES.
        ecc_uncorrected, ecc_corrected: number of memory errors since the last reset of the device.
        remap_pending, remap_failed: whether a bad row of memory waits to be replaced, or could not
            be.
        links: for each NVLink, whether it is up.
        link_errors: number of replays, recoveries and CRC errors of the links.
        pcie_width, pcie_gen: the current values. The fields with _max have what device and slot
            support. An idle device usually lowers its generation.
        throttles: why the clocks are lower: "hw_thermal", "sw_thermal", "hw_slowdown",
            "power_brake" or "power_cap".
        other_bytes: memory of processes that do not belong to this job.
        temperature_c, slowdown_c: the temperature, and the one at which the hardware slows down.
        is_busy: the device computes something.
        instances: the UUIDs of its partitions (MIG).
        xids: error codes that were reported since the last reading.
        lost_links, new_link_errors: changes since the last reading. `since` computes them.
    """

    index: int
    uuid: str
    name: str = ""
    error: str = ""
    recovery: int | None = None
    ecc_uncorrected: int | None = None
    ecc_corrected: int | None = None
    remap_pending: bool | None = None
    remap_failed: bool | None = None
    links: dict[str, bool] | None = None
    link_errors: int | None = None
    pcie_width: int | None = None
    pcie_width_max: int | None = None
    pcie_gen: int | None = None
    pcie_gen_max: int | None = None
    throttles: tuple[str, ...] | None = None
    memory_bytes: int | None = None
    memory_free_bytes: int | None = None
    other_bytes: int | None = None
    temperature_c: int | None = None
    slowdown_c: int | None = None
    is_busy: bool | None = None
    instances: tuple[str, ...] = ()
    xids: tuple[int, ...] = ()
    lost_links: tuple[str, ...] = ()
    new_link_errors: int = 0


def since(device: Device, before: Device | None) -> Device:
    """Return the reading, with what only a comparison with the last reading shows.

    Some errors do not go away by themselves. An error code that requires a reset stays until the
    device was reset, and a lost link stays until it is up again. If they were only in one reading,
    nothing would follow from them, because only two bad readings in a row exclude a slot.

    Args:
        before: the last reading, as this function returned it.
    """
    if before is None or device.error:
        return device
    stay = () if _was_reset(device, before) else before.xids
    grave = tuple(code for code in stay if xid(code).verdict is HealthVerdict.EXCLUDE)
    were_up = {name for name, is_up in (before.links or {}).items() if is_up}
    down = [name for name, is_up in (device.links or {}).items() if not is_up]
    return replace(
        device,
        xids=(*grave, *(code for code in device.xids if code not in grave)),
        lost_links=tuple(name for name in down if name in were_up or name in before.lost_links),
        new_link_errors=max(0, (device.link_errors or 0) - (before.link_errors or 0)),
    )


def _was_reset(device: Device, before: Device) -> bool:
    """Return whether the device was reset: its counters began again, or the driver no longer
    requires a recovery."""
    errors = (device.ecc_uncorrected or 0) + (device.ecc_corrected or 0)
    errors_before = (before.ecc_uncorrected or 0) + (before.ecc_corrected or 0)
    return errors < errors_before or bool(before.recovery and device.recovery == _NOTHING)


def complete(devices: Iterable[Device], known: Mapping[str, Device]) -> list[Device]:
    """Return the readings together with those of devices that have disappeared, in the order in
    which the devices were first seen.

    NVML renumbers the remaining devices. Without this function, every rank after a lost device
    would be assigned to the device of its neighbour.

    Args:
        known: the last reading of each device that could ever be read, by UUID.
    """
    devices = list(devices)
    there = {device.uuid for device in devices}
    gone = {before.index: before for uuid, before in known.items() if uuid not in there}
    found = []
    for device in devices:
        if device.uuid in known:
            device = replace(device, index=known[device.uuid].index)
        elif not device.uuid and device.index in gone:
            device = replace(device, uuid=gone.pop(device.index).uuid)
        found.append(device)
    for index, before in gone.items():
        found.append(Device(index, before.uuid, before.name, error="it has disappeared"))
    return sorted(found, key=lambda device: device.index)


def judge(device: Device, slot: int | None = None) -> list[Check]:
    """Return all checks of a GPU that the device supports.

    Args:
        device: the reading, as `since` returns it.
        slot: the slot that uses the device.
    """
    if device.error:
        why = "it does not answer: reset it, or restart the machine"
        return [Check("gpu.answers", device.error, HealthVerdict.EXCLUDE, why, slot)]
    found = [
        Check("gpu.answers", f"{device.name} {device.uuid}", HealthVerdict.OK, "", slot),
        _recovery(device, slot),
        _ecc(device, slot),
        _remap(device, slot),
        _xids(device, slot),
        _links(device, slot),
        _pcie(device, slot),
        _throttle(device, slot),
        _memory(device, slot),
        _temperature(device, slot),
    ]
    return [check for check in found if check is not None]


def judge_count(
    num_answering: int, num_on_bus: int, num_seen: int, num_slots: int | None
) -> Check | None:
    """Return a warning if a GPU is missing. Two ranks would share a device, and then all ranks have
    to use gloo.

    Args:
        num_answering: number of devices that the driver knows.
        num_on_bus: number of devices in the machine that no other driver uses.
        num_seen: number of devices that the job may use.
        num_slots: number of slots that need a device; None: not known.
    """
    if num_answering >= num_on_bus or (num_slots is not None and num_slots <= num_seen):
        return None
    why = "ranks share the other GPUs, and are slow: look for the missing ones in the kernel's log "
    why += "(dmesg), unless the container was given fewer GPUs"
    return Check("gpu.count", f"{num_answering} of {num_on_bus}", HealthVerdict.WARN, why)


def _recovery(device: Device, slot: int | None) -> Check | None:
    if device.recovery is None:
        return None
    needs = RECOVERIES.get(device.recovery, f"recovery action {device.recovery}")
    reading = f"needs {needs}"
    if device.recovery == _NOTHING:
        return Check("gpu.recovery", reading, HealthVerdict.OK, "", slot)
    why = f"the driver says that it needs {needs}"
    verdict = HealthVerdict.WARN if device.recovery == _WHEN_IDLE else HealthVerdict.EXCLUDE
    return Check("gpu.recovery", reading, verdict, why, slot)


def _ecc(device: Device, slot: int | None) -> Check | None:
    now = device.ecc_uncorrected
    if now is None:
        return None
    reading = f"{now} uncorrected, {device.ecc_corrected or 0} corrected"
    if now == 0:
        return Check("gpu.ecc", reading, HealthVerdict.OK, "", slot)
    if device.recovery == _NOTHING:
        why = "its memory returned wrong data; the driver says that this affects only one process"
        return Check("gpu.ecc", reading, HealthVerdict.WARN, why, slot)
    why = "its memory returned wrong data that could not be corrected: reset the device"
    return Check("gpu.ecc", reading, HealthVerdict.EXCLUDE, why, slot)


def _remap(device: Device, slot: int | None) -> Check | None:
    if device.remap_failed is None and device.remap_pending is None:
        return None
    if device.remap_failed:
        why = "a bad row of its memory could not be replaced: replace the device"
        return Check("gpu.row_remap", "failed", HealthVerdict.EXCLUDE, why, slot)
    if device.remap_pending:
        why = "a bad row of its memory is replaced at the next reset: reset it when it is idle"
        return Check("gpu.row_remap", "pending", HealthVerdict.WARN, why, slot)
    return Check("gpu.row_remap", "nothing pending", HealthVerdict.OK, "", slot)


def _xids(device: Device, slot: int | None) -> Check | None:
    if not device.xids:
        return None
    known = [xid(code) for code in device.xids]
    checks = [Check("gpu.xid", "", one.verdict) for one in known]
    verdict = worst(checks)
    first = next(one for one in known if one.verdict is verdict)
    reading = ", ".join(f"Xid {code}" for code in device.xids)
    why = f"Xid {first.code}: {first.meaning} ({first.advice})"
    return Check("gpu.xid", reading, verdict, why, slot)


def _links(device: Device, slot: int | None) -> Check | None:
    if not device.links:
        return None
    down = sorted((name for name, is_up in device.links.items() if not is_up), key=int)
    reading = f"{len(device.links) - len(down)} of {len(device.links)} up"
    if device.lost_links:
        why = f"link {device.lost_links[0]} went down: collectives over it fail or are slow; "
        return Check("gpu.nvlink", reading, HealthVerdict.EXCLUDE, why + "reset the GPU", slot)
    if device.new_link_errors:
        why = f"{device.new_link_errors} new errors on its links: collectives may be slow"
        return Check("gpu.nvlink", reading, HealthVerdict.WARN, why, slot)
    if down and len(down) < len(device.links):
        why = f"links {', '.join(down)} are down: check whether its neighbours report this, too"
        return Check("gpu.nvlink", reading, HealthVerdict.WARN, why, slot)
    return Check("gpu.nvlink", reading, HealthVerdict.OK, "", slot)


def _pcie(device: Device, slot: int | None) -> Check | None:
    width, width_max = device.pcie_width, device.pcie_width_max
    if width is None or width_max is None:
        return None
    reading = f"x{width} of x{width_max}"
    if device.pcie_gen is not None and device.pcie_gen_max is not None:
        reading += f", generation {device.pcie_gen} of {device.pcie_gen_max}"
        if device.is_busy and device.pcie_gen < device.pcie_gen_max:
            why = "its PCIe connection is slower than possible: check the card and its slot"
            return Check("gpu.pcie", reading, HealthVerdict.WARN, why, slot)
    if width < width_max:
        why = "its PCIe connection uses fewer lanes than possible: check the card and its slot"
        return Check("gpu.pcie", reading, HealthVerdict.WARN, why, slot)
    return Check("gpu.pcie", reading, HealthVerdict.OK, "", slot)


def _throttle(device: Device, slot: int | None) -> Check | None:
    if device.throttles is None:
        return None
    reading = ", ".join(device.throttles) or "none"
    if set(device.throttles) & set(HEAT):
        why = "it is slowed down because of heat: look at the cooling"
        return Check("gpu.throttle", reading, HealthVerdict.WARN, why, slot)
    if set(device.throttles) & set(SLOWDOWN):
        why = "the hardware slows it down: look at its power supply"
        return Check("gpu.throttle", reading, HealthVerdict.WARN, why, slot)
    return Check("gpu.throttle", reading, HealthVerdict.OK, "", slot)


def _memory(device: Device, slot: int | None) -> Check | None:
    if device.memory_bytes is None or device.memory_free_bytes is None:
        return None
    free, total = device.memory_free_bytes / _GIB, device.memory_bytes / _GIB
    reading = f"{free:.1f} of {total:.1f} GiB free"
    other = device.other_bytes or 0
    if other * 20 > device.memory_bytes:
        why = f"other processes have {other / _GIB:.1f} GiB of it: end them, or use another device"
        return Check("gpu.memory", reading, HealthVerdict.WARN, why, slot)
    return Check("gpu.memory", reading, HealthVerdict.OK, "", slot)


def _temperature(device: Device, slot: int | None) -> Check | None:
    if device.temperature_c is None:
        return None
    limit = device.slowdown_c
    reading = f"{device.temperature_c} °C" + (f" of {limit} °C" if limit else "")
    if limit and device.temperature_c >= limit - _HOT_K:
        why = "it is about to be slowed down because of heat: look at the cooling"
        return Check("gpu.temperature", reading, HealthVerdict.WARN, why, slot)
    return Check("gpu.temperature", reading, HealthVerdict.OK, "", slot)


# ---------------------------------------------------------------- which device a rank has


def slots_on(device: Device, seen: list[str], num_slots: int | None = None) -> list[int]:
    """Return the slots that compute on the device, or on a partition of it.

    Args:
        seen: the devices that the workers see, as `visible` returns them. If there are more slots
            than devices, slot i uses device i % len(seen), as the workers do.
        num_slots: None: as many as devices.
    """
    return [
        slot
        for slot in range(len(seen) if num_slots is None else num_slots)
        if seen and device.uuid and _is_part(seen[slot % len(seen)], device)
    ]


def may_need(
    lost: Device, devices: list[Device], value: str | None, num_slots: int | None = None
) -> bool:
    """Return whether a slot may need a device whose UUID cannot be read.

    Args:
        value: that of CUDA_VISIBLE_DEVICES. A UUID of no readable device may be that of `lost`.
        num_slots: None: as many as devices.
    """
    entries = [str(device.index) for device in devices] if value is None else value.split(",")
    readable = [device for device in devices if device.uuid]
    return any(
        not any(device.uuid.startswith(entry) or _is_part(entry, device) for device in readable)
        if entry.startswith(("GPU-", "MIG-"))
        else entry == str(lost.index)
        for entry in map(str.strip, entries[:num_slots])
    )


def _is_part(uuid: str, device: Device) -> bool:
    """Return whether the UUID is that of the device or of one of its partitions."""
    own = uuid == device.uuid or uuid in device.instances
    return own or uuid.startswith(f"MIG-{device.uuid}/")


def visible(value: str | None, uuids: list[str]) -> list[str]:
    """Return the UUIDs of the devices that a process sees, in its order.

    This follows the rules of CUDA: an entry that names no device, such as -1, ends the list, and a
    device that is named twice makes the list empty.

    Args:
        value: the value of CUDA_VISIBLE_DEVICES; None if it is not set. It may contain indices in
            the order of NVML (workers have CUDA_DEVICE_ORDER=PCI_BUS_ID), UUIDs, beginnings of
            UUIDs, and UUIDs of MIG partitions.
        uuids: the UUIDs of all devices, by index.
    """
    if value is None:
        return list(uuids)
    found: list[str] = []
    for part in value.split(","):
        entry = part.strip()
        if entry.startswith("MIG-"):
            named = [entry]
        elif entry.startswith("GPU-"):
            named = [uuid for uuid in uuids if uuid.startswith(entry)]
        elif entry.isascii() and entry.isdigit() and int(entry) < len(uuids):
            named = [uuids[int(entry)]]
        else:
            named = []
        if len(named) != 1:
            break
        found += named
    return found if len(set(found)) == len(found) else []
