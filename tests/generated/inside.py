"""The functions that a generated script imports. They do not use `resilient`."""

import ctypes
import os
import sys
import zlib
from collections import deque
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

ACTIONS = "_actions_of_the_test"
"""The attribute of `sys` in which ranks.py says what the next two functions do. A variable of this
module would belong to the script, so the job would set it back after the fault."""


def fault() -> None:
    """Mark the line at which the job has its fault. Only the first call has an effect."""
    getattr(sys, ACTIONS, {}).pop("fault", lambda: None)()


def let_copies_run() -> None:
    """Mark the worst moment at which the thread of a checkpoint can read the state."""
    getattr(sys, ACTIONS, {}).get("let_copies_run", lambda: None)()


def local(tensor: Tensor) -> Tensor:
    """Return the shard of a DTensor, or else the tensor."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def at_address_of(tensor: Tensor) -> Tensor:
    """Return a tensor that knows only the address of this one, as a C extension would."""
    address, num_bytes = tensor.data_ptr(), tensor.nbytes
    if tensor.is_cuda:
        form = {"shape": (num_bytes,), "typestr": "|u1", "data": (address, False), "version": 2}
        raw = torch.as_tensor(SimpleNamespace(__cuda_array_interface__=form), device=tensor.device)
        return raw.view(tensor.dtype)
    return torch.frombuffer((ctypes.c_char * num_bytes).from_address(address), dtype=tensor.dtype)


def overwrite(value: Any, new: Any) -> None:
    """Give a tensor, an array or a container the content of another one."""
    if isinstance(value, (dict, set, deque)):
        new = new.copy()  # it may be the same object
        value.clear()
        value.extend(new) if isinstance(value, deque) else value.update(new)
    else:
        value[:] = new


def with_noise(output: Tensor) -> Tensor:
    """Return the tensor, whose gradient will have other last bits in each backward pass.

    The order of atomic additions has this effect on a GPU.
    """
    if output.requires_grad:
        output.register_hook(_perturbed)
    return output


def _perturbed(gradient: Tensor) -> Tensor:
    # A recovery restores the generators of torch, NumPy and Python, but not this source.
    draws = torch.frombuffer(bytearray(os.urandom(gradient.numel())), dtype=torch.int8)
    scale = torch.finfo(gradient.dtype).eps / 32
    return gradient * (1 + scale * draws.to(gradient).view(gradient.shape))


def describe(**values: Any) -> dict[str, str]:
    """Return for each value its type, its beginning, and a checksum of all its bits."""
    texts = {name: _text_of(value) for name, value in values.items()}
    return {name: f"{text[:60]} #{zlib.crc32(text.encode()):08x}" for name, text in texts.items()}


def numbers(**values: Tensor | float) -> dict[str, list[float]]:
    """Return the elements of each value, for a comparison with a tolerance."""
    return {
        name: local(torch.as_tensor(its, dtype=torch.float64)).flatten().tolist()
        for name, its in values.items()
    }


def weigh(value: Any) -> float:
    """Return a number below 1 that depends on each bit of the value. So the weights show a value
    that was wrong for only one step."""
    return zlib.crc32(_text_of(value).encode()) / 2**32


def _text_of(value: Any) -> str:
    if isinstance(value, Tensor):
        with torch.no_grad():  # NumPy gets a copy, because torch remembers that it has a view
            data = local(value).to("cpu", copy=True).reshape(-1).view(torch.uint8).numpy()
        return f"{value.dtype} {tuple(value.shape)} on {value.device.type} {zlib.crc32(data)}"
    if isinstance(value, np.ndarray):
        return f"array {value.dtype} {value.shape} {zlib.crc32(value.tobytes())}"
    if isinstance(value, (list, deque)) and value and isinstance(value[0], Tensor):
        value = type(value)(map(_text_of, value))
    return f"{type(value).__name__} {sorted(value) if isinstance(value, set) else value!r}"
