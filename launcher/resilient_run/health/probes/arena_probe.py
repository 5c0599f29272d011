"""Finds out whether GPU memory survives the process that has created it, on this machine.

A child fills new memory on the first GPU, passes its file descriptor to this process, and is
killed. Like an agent, this process has not started the driver by then. It then reads the memory.
The exit code is 0, NO_GPU, or 1 after a line with the reason.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from ctypes import byref, c_int, c_size_t, c_uint64, c_void_p, create_string_buffer

from resilient import cuda_driver
from resilient.cuda_driver import call

NO_GPU = 3
_PATTERN = bytes(range(251)) * 16


def _begin() -> int:
    """Create a context on the first GPU, and return the size of a page."""
    if not cuda_driver.has_gpus():
        sys.exit(NO_GPU)
    call("cuInit", 0)
    call("cuDeviceGet", byref(device := c_int()), 0)
    call("cuDevicePrimaryCtxRetain", byref(context := c_void_p()), device)
    call("cuCtxSetCurrent", context)
    return cuda_driver.page_bytes(0)


def _create_and_die(parent: socket.socket) -> None:
    address = c_uint64(cuda_driver.allocate(0, size := _begin()))
    fd = cuda_driver.export(address.value, size)
    call("cuMemcpyHtoD_v2", address, _PATTERN, c_size_t(len(_PATTERN)))
    call("cuCtxSynchronize")
    socket.send_fds(parent, [b"."], [fd])
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    ours, theirs = socket.socketpair()
    if not (pid := os.fork()):
        _create_and_die(theirs)
    theirs.close()
    _, fds, *_ = socket.recv_fds(ours, 1, 1)
    _, status = os.waitpid(pid, 0)
    if not fds:
        sys.exit(max(os.waitstatus_to_exitcode(status), 1))
    address = c_uint64(cuda_driver.map_pages(fds, 0, _begin(), 1))
    found = create_string_buffer(len(_PATTERN))
    call("cuMemcpyDtoH_v2", found, address, c_size_t(len(_PATTERN)))
    if found.raw != _PATTERN:
        sys.exit("it had other values afterwards")


if __name__ == "__main__":
    try:
        main()
    except OSError as error:
        sys.exit(str(error))
