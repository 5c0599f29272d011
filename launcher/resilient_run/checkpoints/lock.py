"""Locks the checkpoint directory for one job, because two jobs would resume from each other's
checkpoints.

The kernel releases the lock when the agent ends, for whatever reason. No file is left behind.
"""

from __future__ import annotations

import fcntl
import os

from resilient.errors import ConfigError


def claim(directory: str) -> int:
    """Lock the directory for this process, and return the file descriptor that holds the lock.

    A job on several nodes does not call this, because its agents share the directory.

    Raises:
        ConfigError: another job has the lock, or the directory cannot be used.
    """
    try:
        os.makedirs(directory, exist_ok=True)
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(f"--checkpoint-dir {directory}: {error.strerror or error}") from None
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise ConfigError(
            f"--checkpoint-dir {directory}: another job uses this directory. Wait until that "
            "job has ended, or give each job its own directory"
        ) from None
    except OSError:
        pass  # this file system has no locks
    return fd
