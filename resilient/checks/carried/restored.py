"""Finds the objects that a restore changes, under whatever name the loop knows them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from numpy import ndarray
from torch import Tensor, nn
from torch.optim import Optimizer

from resilient.imports import is_script_module
from resilient.state.objects.marks import MAX_COMPARED, ids_in, items_of
from resilient.state.objects.walk import ATOMS, CONTAINERS

_MAX_DEPTH = 32
_OPENED = (*CONTAINERS, SimpleNamespace, nn.Module, Optimizer)


def ids_of(protected: Sequence[Any]) -> set[int]:
    """Return the identities of the protected objects, their parts, and the classes of modules."""
    parts = list(_parts_of(protected))
    kinds = {type(its) for its in parts if issubclass(type(its), nn.Module)}
    classes = (base for kind in kinds for base in kind.__mro__)
    return ids_in(protected).union(map(id, parts), map(id, classes))


def is_view_of(value: Any, protected: Sequence[Any]) -> bool:
    """Return whether a value has no memory of its own, but lies in a protected tensor or array, as
    after `Tensor.numpy` or through DLPack."""
    if type(value) is ndarray:
        is_borrowed = value.base is not None
    else:
        is_plain = type(value) is Tensor and bool(_addresses_of(value))
        is_borrowed = is_plain and not value.untyped_storage().resizable()
    if not is_borrowed:
        return False
    first = _addresses_of(value).start
    return any(first in _addresses_of(its) for its in _parts_of(protected))


def _addresses_of(value: Any) -> range:
    if issubclass(type(value), ndarray):
        return range(value.ctypes.data, value.ctypes.data + value.nbytes)
    if issubclass(type(value), Tensor):
        with suppress(RuntimeError):  # a sparse tensor has no single storage
            storage = getattr(value, "_local_tensor", value).untyped_storage()
            return range(storage.data_ptr(), storage.data_ptr() + storage.nbytes())
    return range(0)


def _parts_of(protected: Sequence[Any]) -> Iterator[Any]:
    """Yield these objects, and all that lies in their containers and in objects of the script."""
    seen: set[int] = set()
    level = list(protected)
    for _ in range(_MAX_DEPTH):
        new = {id(its): its for its in level if id(its) not in seen and type(its) not in ATOMS}
        seen.update(new)
        yield from new.values()
        opened = (its for its in new.values() if _is_opened(type(its)))
        level = [part for its in opened for part in items_of(its)[:MAX_COMPARED]]


def _is_opened(kind: type) -> bool:
    return issubclass(kind, _OPENED) or is_script_module(kind.__module__)
