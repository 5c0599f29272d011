"""Finds out whether GPU memory survives the process that has created it, on this machine.

A child fills a tensor on the first GPU, passes the file descriptor of its page to this process, and
is killed. The tensor comes from torch's allocator, because that decides how a page can be exported.
Like an agent, this process has not started the driver by then. It then reads the memory.

The probe prints a word if the memory has survived, and nothing if torch has no GPU of NVIDIA.
Otherwise it fails with the reason.
"""

import os
import signal
import socket
import struct
import sys
from ctypes import byref, c_int, c_size_t, c_uint64, c_void_p, create_string_buffer

from resilient.core import cuda_driver
from resilient.core.cuda_driver import call

_PATTERN = bytes(range(251)) * 16
_PLACE = struct.Struct("QQ")  # the offset of the tensor in its page, and the size of this page


def _create_and_die(parent: socket.socket) -> None:
    if not cuda_driver.has_gpus():  # this saves the import of torch
        sys.exit()
    import torch

    from resilient.ext.arena.torch_private import use_expandable_segments

    if not torch.version.cuda:
        sys.exit()
    use_expandable_segments()
    values = torch.tensor(list(_PATTERN), dtype=torch.uint8, device="cuda")
    torch.cuda.synchronize()
    first, page_bytes = cuda_driver.page_of(values.data_ptr())
    place = _PLACE.pack(values.data_ptr() - first, page_bytes)
    socket.send_fds(parent, [place], [cuda_driver.export(first, page_bytes)])
    os.kill(os.getpid(), signal.SIGKILL)


def _read(fds: list[int], offset: int, page_bytes: int) -> bytes:
    call("cuInit", 0)
    call("cuDeviceGet", byref(device := c_int()), 0)
    call("cuDevicePrimaryCtxRetain", byref(context := c_void_p()), device)
    call("cuCtxSetCurrent", context)
    address = c_uint64(cuda_driver.map_pages(fds, 0, page_bytes, 1) + offset)
    found = create_string_buffer(len(_PATTERN))
    call("cuMemcpyDtoH_v2", found, address, c_size_t(len(_PATTERN)))
    return found.raw


def main() -> None:
    ours, theirs = socket.socketpair()
    if not (pid := os.fork()):
        _create_and_die(theirs)
    theirs.close()
    place, fds, *_ = socket.recv_fds(ours, _PLACE.size, 1)
    _, status = os.waitpid(pid, 0)
    if not fds:
        sys.exit(1 if status else 0)
    if _read(fds, *_PLACE.unpack(place)) != _PATTERN:
        sys.exit("it had other values afterwards")
    print("survived")


if __name__ == "__main__":
    try:
        main()
    except (OSError, RuntimeError) as error:
        sys.exit(str(error).partition("\n")[0])
