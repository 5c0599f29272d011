"""Moves the heap of this process to huge pages, so that forks and the end of a worker take less
time.

Both operations visit every entry of the page table. After the import of torch, there are about
55,000 entries for pages of 4 KiB. A fork takes 11 ms, and the kernel needs 16 to 28 ms to end a
killed worker, which is a large part of a recovery. With pages of 2 MiB, a fork takes 1.5 ms and the
end 3 to 6 ms. If a worker writes to such a page, the kernel still copies only 4 KiB. (Measured on a
virtual machine with two cores and Linux 6.18.)

The move copies the pages that this process has shared with its parent, and that memory can never be
given back. The training has not shown yet what it needs, so the heap must be a small part of the
memory limit.

An older kernel, or one without huge pages, refuses the request. Then nothing changes.
"""

import ctypes
from contextlib import suppress

from resilient.core.host_memory import private_bytes, total_and_free_bytes
from resilient.core.protocol.node_memory.budget import SHARE_AT_START

_MADV_COLLAPSE = 25  # Linux 6.1
_HUGE_BYTES = 2 << 20


def collapse_heap() -> None:
    """Move the heap to huge pages, unless the training may need the memory for this."""
    with suppress(OSError):  # a kernel without cgroups has no limit to respect
        if private_bytes() > SHARE_AT_START * total_and_free_bytes()[0]:
            return
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    with open("/proc/self/maps") as file:
        lines = file.read().splitlines()
    for line in lines:
        span, permissions, *rest = line.split()
        if not permissions.startswith("rw-p") or (len(rest) > 3 and rest[3] != "[heap]"):
            continue  # the memory is shared, or belongs to a file
        start, end = (int(text, 16) for text in span.split("-"))
        start = -(-start // _HUGE_BYTES) * _HUGE_BYTES
        length = end // _HUGE_BYTES * _HUGE_BYTES - start
        if length > 0:
            madvise(start, length, _MADV_COLLAPSE)
