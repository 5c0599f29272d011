"""Marks, which show cheaply whether an object has changed.

Taking a mark only reads memory. It calls no method that the class of an object could define, so it
cannot load a lazy mapping, for example. It does not wait for a device.
"""

from __future__ import annotations

import logging
import math
import random
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from resilient.imports import is_script_module
from resilient.torch_private.tensors import version_of

ATOMS = frozenset({type(None), bool, int, float, str, bytes})
"""The types of values that contain no other value, and cannot change."""

MAX_COMPARED = 4096
"""The size up to which all elements of a container or an array are compared."""

NUM_SAMPLED = 64
"""The number of elements that are compared in a larger container or array, and in a tensor."""

NUM_OPENED = 8
"""The number of objects that are looked into, if a container has more than `NUM_SAMPLED`."""

_OF_A_PROCESS = (logging.Logger, logging.Handler, threading.Thread, Executor, Future)
_FABRICS = ("lightning.fabric.fabric", "lightning_fabric.fabric")
_OF_EACH_THREAD = frozenset(vars(threading.Thread(name="unused")))
_SIGNALLING = ("queue", "_queue", "threading", "_thread")  # the modules of queues, events and locks

OPAQUE = (
    type,
    ModuleType,
    FunctionType,
    MethodType,
    nn.Module,
    Optimizer,
    DataLoader,
    *_OF_A_PROCESS,
)
"""Types of objects that are not looked into. Only their identity counts."""


def is_of_process(value: Any) -> bool:
    """Return whether an object serves only the process that has created it, and so is no state."""
    return issubclass(type(value), _OF_A_PROCESS) or type(value).__module__ in _FABRICS


def script_values_in(holder: Any) -> dict[str, Any]:
    """Return the callbacks of a `Fabric`, or the attributes that a script's subclass of `Thread`
    has added, by name."""
    kind = type(holder)
    if kind.__module__ in _FABRICS:
        return {f"callbacks.{index}": its for index, its in enumerate(holder._callbacks)}
    if not issubclass(kind, threading.Thread) or not is_script_module(kind.__module__):
        return {}
    return {
        name: its
        for name, its in attributes_of(holder).items()
        if name not in _OF_EACH_THREAD and type(its).__module__ not in _SIGNALLING
    }


def mark_of(value: Any, is_open: Callable[[Any], bool] = lambda value: True, depth: int = 4) -> Any:
    """Return something that compares unequal after the value has changed.

    It can miss a write to a few elements of a large container or array, and a write to a tensor
    through `.data` unless the tensor is on the CPU.

    Args:
        is_open: returns whether to look into an object. If not, only its identity counts.
    """
    kind = type(value)
    if kind in ATOMS:
        return value if value == value else "nan"
    if not depth or not is_open(value) or issubclass(kind, OPAQUE):
        return id(value)
    if issubclass(kind, Tensor):
        return _mark_of_tensor(value)
    if issubclass(kind, numpy.ndarray):
        return id(value), _sample_of(numpy.asarray(value))
    if kind is numpy.random.Generator:
        return repr(value.bit_generator.state)
    if kind is numpy.random.RandomState:
        return value.get_state()[1].tobytes(), value.get_state()[2:]
    if kind is random.Random:
        return value.getstate()
    if kind is torch.Generator:
        return value.get_state().numpy().tobytes()
    items = items_of(value)
    if not items and not issubclass(kind, (dict, list, tuple, set, deque)):
        return id(value)
    length = len(items)
    some = tuple(items if length <= MAX_COMPARED else items[:: length // NUM_SAMPLED])
    if ATOMS.issuperset(map(type, some)):
        return length, some
    if length <= NUM_SAMPLED:
        return [mark_of(item, is_open, depth - 1) for item in some]
    opened = some[:: len(some) // NUM_OPENED]
    return length, list(map(id, some)), [mark_of(item, is_open, depth - 1) for item in opened]


def _mark_of_tensor(tensor: Tensor) -> tuple[Any, ...]:
    """Return the identity and the version of a tensor, and some elements if they are at hand."""
    version = 0 if tensor.is_inference() else version_of(tensor)
    is_dense = type(tensor) is Tensor and tensor.layout is torch.strided and tensor.is_contiguous()
    if not (is_dense and tensor.is_cpu):
        return id(tensor), version
    sample = tensor.detach().view(-1)[:: max(1, tensor.numel() // NUM_SAMPLED)]
    return id(tensor), version, repr(sample.tolist())


def items_of(value: Any) -> Any:
    """Return the elements or the attributes of a value as a sequence."""
    kind = type(value)
    if kind in (list, tuple):
        return value
    if issubclass(kind, dict):
        return list(dict.values(value))
    for base in (list, tuple, set, deque):
        if issubclass(kind, base):
            return list(base.__iter__(value))
    return list(attributes_of(value).values())


def ids_in(values: Sequence[Any], depth: int = 4) -> set[int]:
    """Return the identities of the objects that can change, and of those that they contain."""
    values = [value for value in values if type(value) not in ATOMS]
    ids, parts = set(map(id, values)), []
    for value in values:
        if issubclass(type(value), nn.Module):
            ids.update(map(id, module_parts(value)))
        else:
            parts += items_of(value)[:MAX_COMPARED]
    return ids | ids_in(parts, depth - 1) if depth else ids


def module_parts(module: nn.Module) -> list[Any]:
    """Return the parameters and the submodules of a module, at all levels."""
    children = [its for its in vars(module)["_modules"].values() if its is not None]
    below = [part for child in children for part in module_parts(child)]
    return [*vars(module)["_parameters"].values(), *children, *below]


def has_tensors(value: Any, is_open: Callable[[Any], bool], depth: int = 3) -> bool:
    """Return whether a value is or contains a parameter, or an array of several numbers.

    Args:
        is_open: returns whether an array counts, or whether to look into another object.
    """
    if issubclass(type(value), nn.Module):
        return any(is_open(its) for its in module_parts(value) if isinstance(its, nn.Parameter))
    if issubclass(type(value), (Tensor, numpy.ndarray)):
        return is_open(value) and math.prod(value.shape) > 1
    parts = items_of(value)[:MAX_COMPARED] if depth and is_open(value) else ()
    return any(has_tensors(part, is_open, depth - 1) for part in parts)


def _sample_of(array: numpy.ndarray) -> bytes:
    stride = 1 if array.size <= MAX_COMPARED else array.size // NUM_SAMPLED
    return array.flat[::stride].tobytes()


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the attributes of an object in a new dict, including those in `__slots__`."""
    kind, found = type(value), {}
    if kind.__dictoffset__:
        with suppress(AttributeError):
            found.update(object.__getattribute__(value, "__dict__"))
    for base in kind.__mro__:
        if "__slots__" in vars(base):
            for name, slot in vars(base).items():
                if isinstance(slot, MemberDescriptorType):
                    with suppress(AttributeError):  # the slot is empty
                        found[name] = slot.__get__(value)
    return found
