"""Reads the state of a host: its memory, and the disk for checkpoints.

This module does not judge the values, does not raise errors, and keeps its time limit. A reader may
hang, for example because a file system does not answer. So each reader has a thread, and a value
that is not there in time is missing in the result.
"""

import errno
import os
import secrets
import shutil
import time
from concurrent import futures
from dataclasses import replace
from pathlib import Path
from typing import Any

from resilient.core.host_memory import num_oom_kills, total_and_free_bytes
from resilient_run.core.threads import in_thread
from resilient_run.ext.machines.health.host_verdicts import Disk, Host

TIMEOUT_S = 1.5


def read_host(
    checkpoint_dir: str = "", timeout_s: float = TIMEOUT_S, *, writes: bool = True
) -> Host:
    """Return the state of the host after at most about `timeout_s` seconds.

    writes: test whether the checkpoint directory can be written to, and create it if necessary.
    This must be False while a job runs, because thousands of nodes may have the same directory.
    """
    readers = [_memory, _oom, _shm]
    found: dict[str, Any] = {}
    if checkpoint_dir:
        readers.append(lambda: {"disk": _disk(checkpoint_dir, writes)})
        found["disk"] = Disk(checkpoint_dir, is_needed=writes)  # stays if there is no answer
    for reading in futures.wait([in_thread(read) for read in readers], timeout_s).done:
        if reading.exception() is None:
            found.update(reading.result())
    return Host(**found)


def _memory() -> dict[str, Any]:
    total, free = total_and_free_bytes()
    return {"memory_bytes": total, "memory_free_bytes": free}


def _oom() -> dict[str, Any]:
    return {"oom_kills": num_oom_kills()}


def _shm() -> dict[str, Any]:
    usage = shutil.disk_usage("/dev/shm")
    return {"shm_bytes": usage.total, "shm_free_bytes": usage.free}


def _disk(directory: str, writes: bool) -> Disk:
    if not writes:
        return _space(directory)
    probe = Path(directory) / f".health-{secrets.token_hex(4)}"
    began_s = time.monotonic()
    try:
        Path(directory).mkdir(parents=True, exist_ok=True)
        try:
            with probe.open("xb", buffering=0) as file:
                file.write(bytes(4096))
                os.fsync(file)
        finally:
            probe.unlink(missing_ok=True)
    except OSError as error:
        return Disk(directory, error=error.strerror or str(error))
    write_s = time.monotonic() - began_s
    return replace(_space(directory), write_s=write_s, is_needed=True)


def _space(directory: str) -> Disk:
    try:
        status = os.statvfs(directory)
    except OSError as error:
        return Disk(directory, error=error.strerror or str(error), is_needed=False)
    why = os.strerror(errno.EROFS) if status.f_flag & os.ST_RDONLY else ""
    return Disk(directory, status.f_bavail * status.f_frsize, error=why, is_needed=False)
