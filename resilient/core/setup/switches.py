"""The settings of the whole process that a train function may change, as holders.

A function may use such a setting, and change it afterwards. For example, it may create its data and
then choose another default type. A second call would create other data than a new process. A
function may also replace `print` or `sys.stdout`, because often only rank 0 prints, and this
process can have another rank in the next call.
"""

import builtins
import functools
import gc
import logging
import operator
import os
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.utils.deterministic

from resilient.core.packages import CODE_KINDS, Packages, namespace_of
from resilient.core.setup.holders import Content, Holder
from resilient.core.state.objects.process import Switches
from resilient.core.state.objects.writing import DELETED
from resilient.core.torch_private.tensors import all_global_hooks

_ATTRIBUTES = (
    # The older interface for the precision comes first, because it also sets the newer one.
    "backends.cudnn.allow_tf32",
    *(f"backends.{part}fp32_precision" for part in ("", "cudnn.", "mkldnn.", "cuda.matmul.")),
    *(f"backends.cudnn.{part}.fp32_precision" for part in ("conv", "rnn")),
    *(f"backends.mkldnn.{part}.fp32_precision" for part in ("matmul", "conv", "rnn")),
    *(f"backends.cudnn.{name}" for name in ("enabled", "benchmark", "deterministic")),
    *(f"backends.mkldnn.{name}" for name in ("enabled", "deterministic")),
    "backends.cuda.matmul.allow_fp16_accumulation",
    *(
        f"backends.cuda.matmul.allow_{kind}_reduced_precision_reduction"
        for kind in ("fp16", "bf16")
    ),
    "utils.deterministic.fill_uninitialized_memory",
)
"""The switches of torch that are attributes."""


def of_process() -> list[Holder]:
    """Return the holders in the order in which they must be written."""
    return [
        Holder("os.environ", os.environ.copy, _set_variable),
        _switch("sys.argv", lambda: tuple(sys.argv), _set_arguments),
        _attribute("print", builtins),
        _attribute("sys.stdout", sys),
        _attribute("sys.stderr", sys),
        _switch("the working directory", os.getcwd, os.chdir),
        _switch("logging.disable", lambda: logging.root.manager.disable, logging.disable),
        _switch("gc.isenabled", gc.isenabled, lambda is_on: gc.enable() if is_on else gc.disable()),
        _switch("gc.get_threshold", gc.get_threshold, lambda values: gc.set_threshold(*values)),
        *_of_torch(),
        *(_hook_table(name, table) for name, table in all_global_hooks().items()),
    ]


def of_libraries(packages: Packages) -> Holder:
    """Return a holder that watches what the script puts into Python, torch and the libraries.

    A second call would wrap a patched function twice, or halve a private variable again.
    """
    layers = (kind for kind in vars(torch.nn).values() if isinstance(kind, type))
    # A script may reach these without their names, as through `type(layer)`.
    usual: list[Any] = [torch, torch.Tensor, torch.nn.functional, torch.nn.init, *layers]

    def read() -> Content:
        places = {id(owner): (owner, set[str]()) for owner in usual} | packages.library_places()
        return {
            f"{owner.__name__}.{name}": value if code is None else code
            for owner, assigned in places.values()
            for name, value in list(namespace_of(owner).items())
            if type(value) in CODE_KINDS or name in assigned
            if (code := packages.code_behind(value)) is not None or name in assigned
        }

    return Holder("", read, None)


def of_training() -> Switches:
    """Return the switches that a loop may change for good, to compute its later steps otherwise.

    Grad mode, autocast and the default device are missing, because a `with` around the step sets
    them, and a recovery enters that block again.
    """
    return {
        holder.path: (functools.partial(_value_of, holder), functools.partial(holder.write, ""))
        for holder in _of_kernels()
        if holder.write
    }


def _value_of(holder: Holder) -> Any:
    return holder.read().get("")


def _of_kernels() -> list[Holder]:
    precision = torch.get_float32_matmul_precision, torch.set_float32_matmul_precision
    holders = [
        _switch("torch's default type", torch.get_default_dtype, torch.set_default_dtype),
        _switch("torch's number of threads", torch.get_num_threads, torch.set_num_threads),
        _switch("torch's flushing of denormals", _flushes_denormals, torch.set_flush_denormal),
        _switch(
            "torch's deterministic mode",
            torch.get_deterministic_debug_mode,
            torch.set_deterministic_debug_mode,
        ),
        _switch("torch's precision of matmul", *precision),
    ]
    for path in _ATTRIBUTES:
        owner = operator.attrgetter(path.rpartition(".")[0])(torch)
        holders.append(_attribute(f"torch.{path}", owner))
    for kind in ("flash", "mem_efficient", "math", "cudnn"):
        functions = operator.attrgetter(f"{kind}_sdp_enabled", f"enable_{kind}_sdp")
        holders.append(_switch(f"torch's {kind} attention", *functions(torch.backends.cuda)))
    return holders


def _of_torch() -> list[Holder]:
    holders = [
        *_of_kernels(),
        _switch("torch's default device", torch.get_default_device, _set_default_device),
        _switch("torch's grad mode", torch.is_grad_enabled, torch.set_grad_enabled),
        _switch("torch's anomaly detection", torch.is_anomaly_enabled, torch.set_anomaly_enabled),
    ]
    for device in ("cpu", "cuda"):
        for get, put in (
            (torch.is_autocast_enabled, torch.set_autocast_enabled),
            (torch.get_autocast_dtype, torch.set_autocast_dtype),
        ):
            bound = functools.partial(get, device), functools.partial(put, device)
            holders.append(_switch(f"torch's autocast on {device}", *bound))
    return holders


def _switch(path: str, get: Callable[[], Any], put: Callable[[Any], object]) -> Holder:
    def read() -> Content:
        try:
            return {"": get()}
        except OSError, RuntimeError:
            # The directory was deleted, or the script has mixed both interfaces for the precision.
            return {}

    return Holder(path, read, lambda name, value: value is DELETED or put(value))


def _hook_table(name: str, table: dict[int, Any]) -> Holder:
    """Return the holder of some hooks for all modules or optimizers, which would run twice."""

    def write(key: str, hook: Any) -> None:
        table.pop(int(key), None) if hook is DELETED else table.update({int(key): hook})
        for number in sorted(table):  # hooks run in the order of their numbers
            table[number] = table.pop(number)

    def read() -> Content:
        return {str(key): hook for key, hook in table.items() if not is_ours(hook)}

    def is_ours(hook: Any) -> bool:  # the job removes these itself
        return str(getattr(hook, "__module__", "")).partition(".")[0] == "resilient"

    return Holder(f"torch's {name.strip('_').replace('_', ' ')}", read, write)


def _attribute(path: str, owner: Any) -> Holder:
    name = path.rpartition(".")[2]
    get, put = functools.partial(getattr, owner, name), functools.partial(setattr, owner, name)
    return _switch(path, get, put)


def _set_variable(name: str, value: str) -> None:
    os.environ.pop(name, None) if value is DELETED else os.environ.update({name: value})


def _set_arguments(arguments: tuple[str, ...]) -> None:
    sys.argv[:] = arguments


def _set_default_device(device: torch.device) -> None:
    torch.set_default_device(None if device.type == "cpu" else device)  # any device costs time


def _flushes_denormals() -> bool:
    """Return what `torch.set_flush_denormal` has set. It also holds for the numbers of Python."""
    return sys.float_info.min / 2 == 0
