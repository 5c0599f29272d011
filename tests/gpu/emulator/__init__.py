"""Emulates GPUs for the unchanged CUDA build of torch; see docs/internals/emulator.md.

The Makefile in this directory installs this file into a virtual environment as `gpu_emulator`,
and lets every interpreter of this environment call `activate` when it starts.
"""

import ctypes
import io
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder

MAX_GPUS = 8
_KERNELS_OF_MEGATRON = (".causal_conv1d_varlen", ".batch_invariant_decode", ".ops.paged_stash")


def _fields(names, kind=ctypes.c_int64):
    return tuple((name, kind) for name in names.split())


class Usage(ctypes.Structure):
    """The use of the GPUs by one process. emulator.h has the same layout."""

    _fields_ = _fields("used_bytes has_context", ctypes.c_int64 * MAX_GPUS) + _fields(
        "num_syncs to_device_bytes to_host_bytes nccl_bytes num_communicators num_splits "
        "registered_bytes num_uses_after_free pins_until_ns linger_ns lingers_until_ns"
    )


def usages(directory):
    """Return (pid, usage) for each process that has used the GPUs of this EMULATOR_DIR.

    Each allocation that processes can share counts as a process with the pid 0.
    """
    found, size = [], ctypes.sizeof(Usage)
    for name in os.listdir(directory):
        # A job would take a file that its setup reads with `open` for an input.
        with io.FileIO(os.path.join(directory, name)) as file:
            data = file.read(size).ljust(size, b"\0")  # the file may be new
        found.append((int(name.partition("-")[0]), Usage.from_buffer_copy(data)))
    return found


class Reading(ctypes.Structure):
    """The times of a `Clock`, and the counts of its process. clock.cpp has the same layout.

    Waits and synchronous copies count only in the main thread and in the threads of autograd.

    Attributes:
        host_ns, blocked_ns: the time of the host, and the part in which it has waited for the GPU.
        device_ns: the time at which the default stream will have done all that was launched.
        kernels_ns, to_host_ns, to_device_ns, links_ns: the durations of all kernels, copies and
            collectives. For the rest of `device_ns` after `kernels_ns`, the GPU is *idle*.
        num_products: the kernels that are convolutions, or products of matrices.
        num_drains: the waits for a whole stream, or for the device.
        num_fresh_waits: the waits for an event with no product behind it. The GPU then runs dry.
        num_old_waits: the waits for other events, such as the verdict of the step before.
        num_sync_copies: the copies that block, or whose memory on the host is not pinned.
    """

    _fields_ = _fields(
        "host_ns blocked_ns device_ns kernels_ns to_host_ns to_device_ns links_ns num_kernels "
        "num_products num_drains num_fresh_waits num_old_waits num_sync_copies"
    )


class Clock:
    """Computes when an H100 would do the work of this process; see clock.cpp."""

    def __init__(self):
        self._runtime = ctypes.PyDLL(os.path.join(os.path.dirname(__file__), "runtime.so"))

    def start(self, product_s=0.0, *, is_hollow=False):
        """Let work take time from now on. Only a job without faults may call this.

        Args:
            product_s: the time of each product for its arithmetic. Another call changes it.
            is_hollow: tensors above 1 MiB need no memory and no work, and count as zeros.
        """
        self._runtime.emulator_start_clock(ctypes.c_int64(round(1e9 * product_s)), is_hollow)

    def spend(self, duration_s):
        """Add time for which something else stops the training, such as another thread."""
        self._runtime.emulator_spend(ctypes.c_int64(round(1e9 * duration_s)))

    def read(self):
        """Return the fields of a `Reading` by name. The counts need no `start`."""
        self._runtime.emulator_read_clock(ctypes.byref(reading := Reading()))
        return {name: getattr(reading, name) for name, _ in Reading._fields_}


def activate():
    """Emulate GPUs in this process if it imports torch."""
    sys.meta_path.insert(0, _TorchFinder())
    sys.modules["triton"] = None  # so that torch compiles no kernel


class _TorchFinder:
    def find_spec(self, name, path=None, target=None):
        if name == "resilient.core.cuda_driver":  # a process without torch opens the driver
            ctypes.CDLL(os.path.join(os.path.dirname(__file__), "runtime.so"), ctypes.RTLD_GLOBAL)
        if name.startswith("megatron.") and name.endswith(_KERNELS_OF_MEGATRON):
            return ModuleSpec(name, self)
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is not None:
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda torch: _import_torch(torch, execute)
        return spec

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        """Load a module of Triton kernels with None for each of them, so that only a use fails."""
        module.__getattr__ = lambda name: None


def _rms_norm(x, shape, weight=None, eps=None):
    """Replaces the fused operator, whose backward pass has no kernel on the CPU."""
    eps = sys.modules["torch"].finfo(x.dtype).eps if eps is None else eps
    x = x * (x.square().mean(tuple(range(-len(shape), 0)), keepdim=True) + eps).rsqrt()
    return x if weight is None else x * weight


def _import_torch(torch, execute):
    directory = os.path.dirname(__file__)
    # The symbols of a global library hide those of the libraries that are loaded after it.
    ctypes.CDLL(os.path.join(directory, "runtime.so"), ctypes.RTLD_GLOBAL)
    ctypes.CDLL(os.path.join(directory, "nvml.so"))
    execute(torch)
    ctypes.CDLL(os.path.join(directory, "kernels.so")).replace_kernels()
    torch.nn.functional.rms_norm = _rms_norm
    # These libraries have no counterpart on the CPU.
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_cudnn_sdp(False)
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
