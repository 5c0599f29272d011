"""Launches that keep the GIL while the queue of the GPU is full."""

import ctypes

import torch

from tests.gpu import IS_EMULATED

QUEUE_LENGTH = 1024


def of_extension(device):
    """Return a launch as that of a pybind11 module, which does not release the GIL by default."""
    driver, stream = ctypes.PyDLL("libcuda.so.1"), torch.cuda.current_stream(device).cuda_stream
    launch = driver.cudaLaunchHostFunc if IS_EMULATED else driver.cuLaunchHostFunc
    nothing = ctypes.CDLL(None).getpid
    return lambda: launch(ctypes.c_void_p(stream), nothing, None)


def of_inductor(device):
    """Return a launch through Inductor's launcher. The emulator has no Triton, so there it gets the
    kernel of the checksums, with an empty task."""
    task = torch.zeros(5, dtype=torch.int64, device=device)
    if not IS_EMULATED:
        compiled = torch.compile(lambda x: x.mul_(3).add_(1))
        compiled(task)
        return lambda: compiled(task)
    kernel, stream = ctypes.c_void_p(), torch.cuda.current_stream(device).cuda_stream
    ctypes.CDLL("libcuda.so.1").cuModuleGetFunction(ctypes.byref(kernel), None, b"add_up")
    address = task.data_ptr()
    launch, arguments = torch._C._StaticCudaLauncher._launch_kernel, (address, 1, address)
    return lambda keep=task: launch(kernel.value, 1, 1, 1, 1, 0, "KKK", arguments, stream)
