"""Lets a GPU compute the sums of many tensors with one launch, and with one pass over their memory.

Torch's operators need two passes, and two launches for each tensor. So NVRTC, which comes with
torch, compiles the kernel in sums.cu. **The kernel only changes the cost.** It gives the bytes of
`sums_of`, and a process uses it only after it has shown this on the GPU of this process. Each
checkpoint tests it again, because the host computes the sums of the copy.
"""

import ctypes
import functools
from collections.abc import Sequence
from ctypes import byref, c_char_p, c_size_t, c_uint64, c_void_p
from pathlib import Path

import numpy
import torch
from torch import Tensor

from resilient.core import cuda_driver
from resilient.core.state.fingerprint import WIDTH, sums_of
from resilient.notices import warn

_SOURCE = Path(__file__).with_suffix(".cu").read_bytes()
_ROWS = _LANES = 32  # as in sums.cu


def sums_bytes(num_bytes: int) -> int:
    """Return the size of the sums of some bytes, with the bytes after their last whole word."""
    num_rows, rest = divmod(num_bytes, 8 * WIDTH)
    return num_bytes if num_rows < 2 else 8 * WIDTH + rest + sums_bytes(8 * num_rows)


class SumTasks:
    """The work of one launch. It has no memory on a GPU, so any stream and thread can use it.

    Args:
        sizes: of the tensors in bytes. No tensor is empty.
        starts: of their sums in the result, in bytes. These and all addresses are multiples of 8.
    """

    def __init__(self, kernel: c_void_p, sizes: Sequence[int], starts: Sequence[int]) -> None:
        self._kernel, self._num_blocks, rows = kernel, 0, []
        for size, start in zip(sizes, starts, strict=True):
            rows.append((0, size, start // 8, (start + sums_bytes(size)) // 8, self._num_blocks))
            self._num_blocks += -(-size // (8 * WIDTH * _ROWS))
        self._table = numpy.array(rows, numpy.int64)

    def launch(self, addresses: Sequence[int], result: Tensor) -> None:
        """Add the sums to a result of zeros, in the order of the current stream of its GPU."""
        with torch.cuda.device(gpu := result.get_device()):
            # Torch does not use this memory again before the GPU has read it.
            pinned = torch.empty(
                self._table.shape, dtype=torch.int64, device="cpu", pin_memory=True
            )
            table = pinned.numpy()
            table[:], table[:, 0] = self._table, addresses
            tasks = pinned.to(result.device, non_blocking=True)
            values = c_uint64(tasks.data_ptr()), c_uint64(len(table)), c_uint64(result.data_ptr())
            arguments = (c_void_p * 3)(*map(ctypes.addressof, values))
            stream = c_void_p(torch.cuda.current_stream(gpu).cuda_stream)
            shape = self._num_blocks, 1, 1, _LANES, 1, 1
            cuda_driver.call("cuLaunchKernel", self._kernel, *shape, 0, stream, arguments, None)


@functools.cache
def kernel_of(device: torch.device) -> c_void_p | None:
    """Return the kernel, or None if it does not work here. The first call waits for the device."""
    if device.type != "cuda" or not torch.version.cuda:
        return None
    module, kernel = c_void_p(), c_void_p()
    try:
        with torch.cuda.device(device):
            words = torch.arange((_ROWS + 3) * WIDTH + 5, device=device).mul_(0x5851F42D4C957F2D)
            image = compiled_for(*torch.cuda.get_device_capability(device))
            cuda_driver.call("cuModuleLoadData", byref(module), image)
            cuda_driver.call("cuModuleGetFunction", byref(kernel), module, b"add_up")
        expected = torch.cat([words[:3], *sums_of(words)])
        found = torch.zeros_like(expected)
        SumTasks(kernel, [24, words.nbytes], [0, 24]).launch([words.data_ptr()] * 2, found)
        if not torch.equal(found, expected):
            raise OSError("its sums are wrong")
    except OSError as error:
        warn(
            "no checksum kernel",
            f"checkpoints on {device} take longer, because a kernel cannot be used: {error}",
        )
        return None
    return kernel


def compiled_for(major: int, minor: int) -> bytes:
    """Return the machine code for a compute capability, or raise OSError.

    A driver that is older than NVRTC would refuse PTX.
    """
    nvrtc = ctypes.CDLL(f"libnvrtc.so.{str(torch.version.cuda).partition('.')[0]}")

    def check(error: int) -> None:
        if error:
            raise OSError(f"NVRTC has failed with error {error}")

    program, size, option = c_void_p(), c_size_t(), c_char_p(b"-arch=sm_%d%d" % (major, minor))
    check(nvrtc.nvrtcCreateProgram(byref(program), _SOURCE, b"sums.cu", 0, None, None))
    try:
        check(nvrtc.nvrtcCompileProgram(program, 1, byref(option)))
        check(nvrtc.nvrtcGetCUBINSize(program, byref(size)))
        check(nvrtc.nvrtcGetCUBIN(program, image := ctypes.create_string_buffer(size.value)))
    finally:
        nvrtc.nvrtcDestroyProgram(byref(program))
    return image.raw
