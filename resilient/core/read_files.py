"""Lets code that runs again read a file as it was the first time."""

import os
import stat
from contextlib import suppress
from typing import Any

from resilient.core.system_calls import memfd_create


def changed_ns(file: Any) -> int:
    """Return the time of day at which the ordinary file with this name was written, or 0."""
    with suppress(OSError, TypeError, ValueError):
        if not os.fsdecode(file).startswith(("/proc/", "/sys/")):
            status = os.stat(file)
            return status.st_mtime_ns * stat.S_ISREG(status.st_mode)
    return 0


def descriptor_with(content: bytes) -> int:
    """Return a new file descriptor, from which this content can be read."""
    descriptor = memfd_create("resilient-input")
    os.pwrite(descriptor, content, 0)
    return descriptor
