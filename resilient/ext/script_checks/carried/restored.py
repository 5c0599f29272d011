"""Finds the objects that a restore changes, under whatever name the loop knows them."""

import math
from bisect import bisect
from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from numpy import ndarray
from torch import Tensor, nn
from torch.optim import Optimizer

from resilient.core.imports import is_script_module
from resilient.core.state.objects.marks import MAX_OPENED, ids_in, items_of
from resilient.core.state.objects.walk import ATOMS, CONTAINERS, is_of_runtime
from resilient.core.state.watch import addresses_of
from resilient.core.torch_private.tensors import local_tensor

_MAX_DEPTH = 32
_OPENED = (*CONTAINERS, SimpleNamespace, nn.Module, Optimizer)


class RestoredObjects:
    """What a restore changes at present.

    Attributes:
        ids: those of the protected objects, of their parts, and of the classes of modules.
    """

    def __init__(self, protected: Sequence[Any]) -> None:
        parts = list(_parts_of(protected))
        kinds = {type(part) for part in parts if issubclass(type(part), nn.Module)}
        classes = (base for kind in kinds for base in kind.__mro__)
        self.ids = ids_in(protected).union(map(id, parts), map(id, classes))
        self._memory = sorted((span.start, span.stop) for span in map(_memory_of, parts) if span)

    def has(self, value: Any) -> bool:
        """Return whether a value is restored, or lies in the memory of one, as a view does."""
        if id(value) in self.ids:
            return True
        addresses = _memory_of(value)
        index = bisect(self._memory, (addresses.start, math.inf))
        return bool(addresses and index) and addresses.start < self._memory[index - 1][1]


def _memory_of(value: Any) -> range:
    if issubclass(type(value), ndarray):
        return range(value.ctypes.data, value.ctypes.data + value.nbytes)
    if issubclass(type(value), Tensor):
        local = local_tensor(value)
        if (
            type(local) in (Tensor, nn.Parameter)
            and local.layout is torch.strided
            and not local.is_nested
        ):
            (address,) = addresses_of([local])  # it is 0 on the device "meta"
            first = address - int(local.storage_offset()) * local.element_size()
            return range(first, first + local.untyped_storage().nbytes() * bool(address))
    return range(0)


def _parts_of(protected: Sequence[Any]) -> Iterator[Any]:
    """Yield these objects, and all that lies in their containers and in objects of the script."""
    seen: set[int] = set()
    level = list(protected)
    for depth in range(_MAX_DEPTH):
        new = {
            id(value): value
            for value in level
            if id(value) not in seen and type(value) not in ATOMS
        }
        seen.update(new)
        yield from new.values()
        opened = (value for value in new.values() if _is_opened(type(value), not depth))
        level = [part for value in opened for part in items_of(value)[:MAX_OPENED]]


def _is_opened(kind: type, is_given: bool) -> bool:
    is_plain = issubclass(kind, _OPENED) or is_script_module(kind.__module__)
    return is_plain or (is_given and not is_of_runtime(kind))
