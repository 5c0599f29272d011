"""The verdicts on the readings of a host.

The functions here decide from the readings alone, and health/host.py reads the host. A
field that is None could not be read, and its check says that it is unknown. The kernel counts the
processes that it has killed for lack of memory. Only the increase since the last reading counts.
"""

from dataclasses import dataclass

from resilient_run.health.checks import Check, HealthVerdict

GIB = 1 << 30

# Beyond these limits, a check warns or excludes the host.
MEMORY_WARN, MEMORY_LEAST = 0.05, 0.01  # free memory, as a part of all memory
DISK_WARN_BYTES = GIB  # free space for checkpoints
WRITE_WARN_S = 1.0  # the time of the write test
SHM_WARN_BYTES = GIB // 4  # free space in /dev/shm, through which data workers pass their batches


@dataclass(frozen=True)
class Disk:
    """The file system of the checkpoint directory.

    Attributes:
        free_bytes: its free space.
        write_s: the time to write, sync and remove a small file; None: not tried.
        error: why no file can be written; "" if it can. If both this and free_bytes are missing,
            the file system has not answered in time.
        is_needed: the job has not begun yet, and should not begin without a place for its
            checkpoints.
    """

    path: str
    free_bytes: int | None = None
    write_s: float | None = None
    error: str = ""
    is_needed: bool = True


@dataclass(frozen=True)
class Host:
    """One reading of a host.

    Attributes:
        memory_bytes, memory_free_bytes: of the machine, or of the cgroup if it has less. Free is
            what can be used without swapping.
        oom_kills: number of processes in this cgroup that were killed for lack of memory.
        disk: None: no directory was given.
        shm_bytes, shm_free_bytes: size of /dev/shm.
    """

    memory_bytes: int | None = None
    memory_free_bytes: int | None = None
    oom_kills: int | None = None
    disk: Disk | None = None
    shm_bytes: int | None = None
    shm_free_bytes: int | None = None


def judge(host: Host, before: Host | None = None) -> list[Check]:
    """Return all checks of a host, in a fixed order.

    Args:
        before: the last reading. Without it, the numbers that only increase are not judged.
    """
    before = before or host
    return [
        _memory(host),
        _oom(host, before),
        *([] if host.disk is None else [_disk(host.disk)]),
        _shm(host),
    ]


def _memory(host: Host) -> Check:
    total, free = host.memory_bytes, host.memory_free_bytes
    if not total or free is None:
        return _unknown("host.memory")
    share = free / total
    reading = f"{_size(free)} of {_size(total)} free"
    if share < MEMORY_LEAST:
        why = "the kernel is about to kill a process: give the job more memory, or let it use less"
        return Check("host.memory", reading, HealthVerdict.EXCLUDE, why)
    if share < MEMORY_WARN:
        why = "the kernel may soon kill a process: find out which one uses more and more memory"
        return Check("host.memory", reading, HealthVerdict.WARN, why)
    return Check("host.memory", reading, HealthVerdict.OK)


def _oom(host: Host, before: Host) -> Check:
    now, then = host.oom_kills, before.oom_kills
    if now is None:
        return _unknown("host.oom")
    reading = f"{now} killed for memory"
    if then is not None and now > then:
        why = f"the kernel has killed {now - then} more: the job needs more memory than it is given"
        return Check("host.oom", reading, HealthVerdict.WARN, why)
    return Check("host.oom", reading, HealthVerdict.OK)


def _disk(disk: Disk) -> Check:
    if disk.error:
        reading = f"{disk.path}: {disk.error}"
        if disk.is_needed:
            why = "checkpoints cannot be written: make room, or use another --checkpoint-dir"
            return Check("host.disk", reading, HealthVerdict.EXCLUDE, why)
        why = "checkpoints cannot be written any more: repair this before the job ends"
        return Check("host.disk", reading, HealthVerdict.WARN, why)
    if disk.free_bytes is None:
        why = "the file system has not answered in time"
        return Check("host.disk", disk.path, HealthVerdict.WARN, why)
    reading = f"{disk.path}: {_size(disk.free_bytes)} free"
    if disk.write_s is not None:
        reading += f", written in {disk.write_s * 1000:.0f} ms"
    if disk.free_bytes < DISK_WARN_BYTES:
        why = "the next checkpoints may not fit: remove old ones"
        return Check("host.disk", reading, HealthVerdict.WARN, why)
    if disk.write_s is not None and disk.write_s > WRITE_WARN_S:
        return Check(
            "host.disk", reading, HealthVerdict.WARN, "it is slow: checkpoints will be late"
        )
    return Check("host.disk", reading, HealthVerdict.OK)


def _shm(host: Host) -> Check:
    total, free = host.shm_bytes, host.shm_free_bytes
    if total is None or free is None:
        return _unknown("host.shm")
    reading = f"{_size(free)} of {_size(total)} free"
    if free < SHM_WARN_BYTES:
        why = "data workers pass batches through /dev/shm, and die of a bus error if it is full: "
        why += "enlarge it (docker run --shm-size, or a memory volume)"
        return Check("host.shm", reading, HealthVerdict.WARN, why)
    return Check("host.shm", reading, HealthVerdict.OK)


def _unknown(name: str) -> Check:
    return Check(name, "not known here", HealthVerdict.UNKNOWN)


def _size(num_bytes: int) -> str:
    return f"{num_bytes / GIB:.1f} GiB" if num_bytes >= GIB / 10 else f"{num_bytes / 2**20:.1f} MiB"
