"""Reads how much memory this host has left, within the limits of the cgroups of a process."""

import ctypes
import mmap
import os
import re
import resource
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

_CGROUP = Path("/sys/fs/cgroup")

_M_ARENA_MAX = -8
_LIMIT_FOR_A_HEAP = 4 << 30  # a heap of a thread has 64 MiB of addresses


def free_memory_bytes() -> int:
    """Return how much memory this process can still get. The limit of its cgroup counts, too."""
    return total_and_free_bytes()[1]


def total_and_free_bytes() -> tuple[int, int]:
    """Return the smallest limit and the least free memory of the machine and of all cgroups.

    An outer cgroup may have less room than an inner one with the same limit. For example, that of a
    Slurm job also counts the batch script and the other steps.
    """
    machine = psutil.virtual_memory()
    total, free = machine.total, machine.available
    for group in memory_cgroups():
        # Above memory.high, the kernel kills nothing, but it brings the processes to a standstill.
        names = ("memory.max", "memory.high") if group.is_v2 else ("memory.limit_in_bytes",)
        limit = min(_number(group.path / name) or machine.total for name in names)
        if limit >= machine.total:
            continue  # the agent asks often, and the statistics are slow to read
        used = _number(group.path / ("memory.current" if group.is_v2 else "memory.usage_in_bytes"))
        if used is not None:
            # The kernel can free the memory of the page cache.
            cached = _cached(group.path / "memory.stat", "" if group.is_v2 else "total_")
            total, free = min(total, limit), min(free, max(0, limit - used + cached))
    return total, free


def private_bytes(pid: int | str = "self") -> int:
    """Return the resident memory of a process that belongs to no file, or 0 if it is unknown."""
    with suppress(OSError, ValueError):
        _, resident, shared, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
        return (resident - shared) * mmap.PAGESIZE
    return 0


def is_in_memory(directory: str) -> bool:
    """Return whether the files of a directory take memory that the kernel cannot free."""
    device = os.stat(directory).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    mounts = (line.split() for line in Path("/proc/self/mountinfo").read_bytes().splitlines())
    kinds = (words[words.index(b"-") + 1] for words in mounts if words[2].decode() == number)
    return next(kinds, b"") in (b"tmpfs", b"ramfs")


def address_limit_and_peak() -> tuple[int, int] | None:
    """Return `ulimit -v` in bytes, and the most addresses that this process has had. None: there is
    no limit, or /proc does not show the peak."""
    if (limit := resource.getrlimit(resource.RLIMIT_AS)[0]) != resource.RLIM_INFINITY:
        with suppress(OSError):
            if peak := re.search(r"VmPeak:\s*(\d+)", Path("/proc/self/status").read_text()):
                return limit, int(peak[1]) << 10
    return None


def save_addresses() -> None:
    """Under `ulimit -v`, let the threads share the heaps of glibc, also in forked processes.

    Each thread would otherwise reserve a heap of its own, and the runtime has many idle ones.
    """
    if (found := address_limit_and_peak()) and "MALLOC_ARENA_MAX" not in os.environ:
        with suppress(OSError, AttributeError):  # there is no glibc
            ctypes.CDLL("libc.so.6").mallopt(_M_ARENA_MAX, max(found[0] // _LIMIT_FOR_A_HEAP, 1))


def _cached(path: Path, prefix: str) -> int:
    """Return the size of the page cache in bytes.

    It has two lists. Files that are read again and again, such as a data set, are on the active
    one.
    """
    names = "inactive_file", "active_file"
    return sum(_counter(path, prefix + name) or 0 for name in names)


class Cgroup(NamedTuple):
    """A directory of the cgroup file system."""

    path: Path
    is_v2: bool


def memory_cgroups(pid: str = "self") -> list[Cgroup]:
    """Return the cgroups that limit the memory of a process, beginning with the innermost one.

    In a container, the cgroup of the container is the root of the visible directory.
    """
    for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        is_v2 = not controllers
        root = _CGROUP if is_v2 else _CGROUP / "memory"
        if is_v2 and not (root / "cgroup.controllers").exists():
            continue  # version 2 is mounted in addition to version 1, but has no controllers
        if is_v2 or "memory" in controllers.split(","):
            own = root / path.lstrip("/")
            ways = [own, *own.parents] if own.is_dir() else [root]
            return [Cgroup(up, is_v2) for up in ways if up == root or root in up.parents]
    return []


def num_oom_kills() -> int | None:
    """Return how often the kernel has killed a process for lack of memory in the cgroup of this
    process."""
    try:
        groups = memory_cgroups()
    except OSError:
        return None
    for group in groups:
        name = "memory.events" if group.is_v2 else "memory.oom_control"
        found = _counter(group.path / name, "oom_kill")
        if found is not None:
            return found
    return None


def _number(path: Path) -> int | None:
    """Return the number in a file. None: there is no such file, or no limit ("max")."""
    try:
        return int(path.read_text())
    except OSError, ValueError:
        return None


def _counter(path: Path, name: str) -> int | None:
    try:
        lines = path.read_text().splitlines()
    except OSError:
        return None
    for line in lines:
        key, _, value = line.partition(" ")
        if key == name:
            return int(value)
    return None
