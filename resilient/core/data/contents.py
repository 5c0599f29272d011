"""Looks into samples and batches, which can be any nested containers."""

import argparse
import copy
import dataclasses
import functools
import mmap
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any

import msgspec
import numpy
import torch
from torch import Tensor, nn

from resilient.core.imports import is_script_module
from resilient.core.state.fingerprint import checksums_of, hash_of
from resilient.core.state.objects.marks import MAX_COST, without_repeats
from resilient.core.state.objects.values import is_plain_object
from resilient.core.state.objects.walk import ATOMS, attributes_of, is_of_runtime, is_readable
from resilient.core.torch_private.tensors import local_tensor
from resilient.errors import ConfigError

_MAX_ELEMENTS = 4096
"""A checksum covers at most this number of evenly spaced elements of an array, so it is cheap."""

_MAX_DEPTH = 3
_MAX_NAMED = 256  # samples in a message


def leaves_of(data: Any) -> Iterator[Any]:
    """Yield the values in nested mappings, lists and tuples. A list of numbers or strings, such as
    tokens, is a single value.

    The pytrees of torch are not used, because they treat a mapping of an unknown class as a leaf,
    for example the `BatchEncoding` of transformers.
    """
    is_flat = type(data) is list and ATOMS.issuperset(map(type, data))
    if isinstance(data, (Mapping, list, tuple)) and not is_flat:
        for item in data.values() if isinstance(data, Mapping) else data:
            yield from leaves_of(item)
    else:
        yield data


def checksum_of(data: Any) -> int:
    """Return the CRC-32 of the tensors, arrays, images, numbers and strings in the data."""
    total = 0
    for leaf in leaves_of(data):
        if isinstance(leaf, Tensor) and leaf.layout is torch.strided and not leaf.is_nested:
            flat = leaf.detach().flatten()[:: 1 + leaf.numel() // _MAX_ELEMENTS]
            flat = flat.cpu().clone(memory_format=torch.contiguous_format)
            total = zlib.crc32(flat.view(torch.uint8).numpy().data, total)
        elif hasattr(leaf, "tobytes") and getattr(leaf, "dtype", None) != "O":  # numpy or PIL
            some = leaf.flat[:: 1 + leaf.size // _MAX_ELEMENTS] if hasattr(leaf, "flat") else leaf
            total = zlib.crc32(some.tobytes(), total)
        elif type(leaf) in ATOMS or type(leaf) is list:
            total = zlib.crc32(repr(leaf).encode(), total)
        elif dataclasses.is_dataclass(leaf):
            values = [getattr(leaf, field.name, None) for field in dataclasses.fields(leaf)]
            total = zlib.crc32(b"%d" % checksum_of(values), total)
    return total


class BatchChecksum:
    """The checksum of a batch as it is now. Its creation does not wait for a GPU.

    Some values may rightly differ when a batch is read again. So the directory of a file does not
    count. Neither does a single number beside an array, because it may be a time.
    """

    def __init__(self, batch: Any) -> None:
        leaves = list(_deep_leaves(batch, _MAX_DEPTH))
        data = [leaf for leaf in leaves if type(leaf) not in (int, float, bool, type(None))]
        has_arrays = any(isinstance(leaf, (Tensor, numpy.ndarray, list)) for leaf in data)
        self._copies, sums, devices = [], [], set()
        for leaf in data if has_arrays else leaves:
            with suppress(Exception):  # a batch can have anything, such as a tensor without values
                if not isinstance(leaf, Tensor):
                    sums.append(checksum_of(_without_directories(leaf)))
                    continue
                self._copies.append(_some_elements(leaf).to("cpu", non_blocking=True, copy=True))
                devices |= set() if leaf.is_cpu else {leaf.device}
        self._of_others = checksum_of(sums) if any(sums) else 0
        self._events = [torch.accelerator.current_stream(one).record_event() for one in devices]

    @property
    def is_ready(self) -> bool:
        """Whether `value` would not wait."""
        return all(event.query() for event in self._events)

    def value(self) -> int:
        """Return 32 bits, or 0 if the batch shows nothing. This waits only for the work that a GPU
        had got before the batch."""
        for event in () if self.is_ready else self._events:
            event.synchronize()
        return self._of_others ^ checksum_of(tuple(self._copies))


def _deep_leaves(data: Any, depth: int, outer: tuple[int, ...] = ()) -> Iterator[Any]:
    """Yield the leaves, and those of the attributes of plain objects among them.

    Args:
        outer: the ids of the objects around the data, to which it may refer.
    """
    is_flat = isinstance(data, (list, tuple)) and ATOMS.issuperset(map(type, data))
    if is_flat or isinstance(data, Tensor) or hasattr(type(data), "tobytes"):
        yield list(data) if is_flat else data
    elif isinstance(data, (Mapping, list, tuple)):
        for item in data.values() if isinstance(data, Mapping) else data:
            if item is not data and id(item) not in outer:
                yield from _deep_leaves(item, depth, (*outer, id(data)))
    elif not is_plain_object(data):
        yield data
    elif depth:
        yield from _deep_leaves(attributes_of(data), depth - 1, (*outer, id(data)))


def _without_directories(leaf: Any) -> Any:
    if type(leaf) is list and leaf and type(leaf[0]) is str:
        return list(map(_without_directories, leaf))
    is_path = type(leaf) is str and leaf.startswith("/") and " " not in leaf
    return leaf.rpartition("/")[2] if is_path else leaf


def _some_elements(tensor: Tensor) -> Tensor:
    """Return evenly spaced elements, in the order of the memory, which usually needs no copy."""
    tensor = local_tensor(tensor.int_repr() if tensor.is_quantized else tensor.detach())
    if tensor.is_nested or tensor.layout is not torch.strided:
        tensor = (tensor.coalesce() if tensor.is_sparse else tensor).values()
    if not tensor.is_contiguous():
        tensor = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    return tensor.flatten()[:: 1 + tensor.numel() // (_MAX_ELEMENTS - 1) | 1]


def describe_samples(indices: Sequence[Any]) -> str:
    shown, more = ", ".join(map(str, indices[:_MAX_NAMED])), len(indices) - _MAX_NAMED
    return f"the samples {shown}" + (f" and {more} more" if more > 0 else "")


def deep_copy(data: Any) -> Any:
    """Return a deep copy of a batch. A view leaves its base behind."""
    copies = {
        id(leaf): leaf.detach().clone().requires_grad_(leaf.requires_grad)
        for leaf in _deep_leaves(data, _MAX_DEPTH)
        if isinstance(leaf, Tensor)
    }
    return copy.deepcopy(data, copies)


def copy_batch(data: Any) -> Any:
    """Return a deep copy, or the batch itself if it has none."""
    try:
        return deep_copy(data)
    except Exception:
        return data


def copy_containers(data: Any) -> Any:
    """Return a deep copy whose tensors share their memory with the original ones."""
    copies = {
        id(leaf): leaf.detach() if isinstance(leaf, Tensor) else leaf.copy()
        for leaf in leaves_of(data)
        if isinstance(leaf, (Tensor, list))
    }
    return copy.deepcopy(data, copies)


# ---------------------------------------------------------------- whole values

_BYTE_COST, _ITEM_COST, _OBJECT_COST = 1 << 2, 1 << 8, 1 << 15
_NUM_TRIED = 16  # the items from which the cost of a long container is estimated


class Hasher:
    """Hashes the whole content of values, with the same result in each process.

    All values together may cost `MAX_COST`, which is 1 GiB of arrays or some millions of items.
    Files, models, generators and the objects of libraries that hold no data show only their class.

    Args:
        names: the text that stands for an object, by its id.
    """

    def __init__(self, names: Mapping[int, str] | None = None) -> None:
        self._names, self._cost = names or {}, 0
        self._seen: set[int] = set()

    def hash_of(self, value: Any, without: str = "") -> bytes:
        """Return b"" if the value is too large, or cannot be read. This waits for its device.

        Args:
            without: a text that is removed from all strings.
        """
        before, self._seen = self._cost, set()
        self._format: Any = msgspec.json if without else msgspec.msgpack
        try:
            data = self._encode(value)
            return hash_of(data.replace(without.encode(), b"") if without else data)
        except Exception:  # a thread may also change the value meanwhile
            self._cost = before + min(self._cost - before, MAX_COST // _NUM_TRIED)
            return b""

    def _charge(self, cost: int) -> None:
        self._cost += cost
        if self._cost > MAX_COST:
            raise OverflowError

    def _encode(self, value: Any) -> bytes:
        """Estimate the cost of a long container first, because its bytes may not fit the memory."""
        if id(value) in self._names:
            value = self._names[id(value)]
        elif isinstance(value, (dict, list, tuple, set)):
            items = value.items() if isinstance(value, dict) else value
            if len(value) <= _NUM_TRIED:
                return b"[%b]" % b",".join(map(self._encode, items))
            before, seen = self._cost, set(self._seen)
            some = self._format.encode(list(islice(items, _NUM_TRIED)), enc_hook=self._plain)
            of_hooks = (self._cost - before) * len(value) // _NUM_TRIED
            self._charge(
                of_hooks + len(value) * (_ITEM_COST + _BYTE_COST * len(some) // _NUM_TRIED)
            )
            self._cost, self._seen = self._cost - of_hooks, seen
        elif dataclasses.is_dataclass(value) or isinstance(value, (bytes, bytearray)):
            value = self._plain(value)
        return self._format.encode(value, enc_hook=self._plain)  # type: ignore[no-any-return]

    def _plain(self, value: Any) -> Any:
        self._charge(_OBJECT_COST)
        if id(value) in self._names:
            return self._names[id(value)]
        if isinstance(value, (PurePath, range, numpy.generic, type)):
            return str(value)
        if isinstance(value, (bytes, bytearray)):
            value = numpy.frombuffer(value, "u1")
        if isinstance(value, (Tensor, numpy.ndarray)):
            return tuple(value.shape), self._of_array(value)
        is_new = id(value) not in self._seen
        self._seen.add(id(value))
        content = _content_of(value) if is_new else ()
        return type(value).__name__, list(map(self._inner, content))

    def _of_array(self, array: Any) -> Any:
        if isinstance(array, Tensor):
            if not is_readable(array):
                return None
            array = without_repeats(local_tensor(array.detach()))
            self._charge(array.nbytes)
            return hash_of(array.contiguous()) if array.is_cpu else checksums_of({"": array})
        base = array
        while isinstance(base, (numpy.ndarray, memoryview)):
            base = base.obj if isinstance(base, memoryview) else base.base
        if isinstance(base, mmap.mmap):
            return None  # a file outlives a fault
        if array.dtype.hasobject:
            self._charge(array.size * _ITEM_COST // 2)
            return self._inner(array.ravel().tolist())
        self._charge((array := without_repeats(array)).nbytes)
        return hash_of(numpy.ascontiguousarray(array).reshape(-1).view("u1").data)

    def _inner(self, value: Any) -> Any:
        return msgspec.Raw(self._encode(value))  # nobody decodes these bytes


def _content_of(value: Any) -> Iterable[Any]:
    """Return what an object consists of, if it can belong to the data."""
    kind = type(value)
    if kind in (FunctionType, MethodType):
        cells = (cell.cell_contents for cell in getattr(value, "__closure__", None) or ())
        given = *cells, *(getattr(value, "__defaults__", None) or ())
        return value.__qualname__, [part for part in given if type(part) in ATOMS]
    if kind is functools.partial:
        return value.func, value.args, value.keywords
    if kind is deque:
        return [list(value)]
    if hasattr(kind, "iloc"):
        return [value.to_numpy()] if value.ndim == 1 else [c.to_numpy() for _, c in value.items()]
    if kind.__module__ == "multiprocessing.sharedctypes":
        shared = value.get_obj() if hasattr(kind, "get_obj") else value
        return [numpy.frombuffer(shared, "u1")[:_MAX_ELEMENTS].copy()]
    is_of_script = is_plain_object(value) and is_script_module(kind.__module__)
    if is_of_script or kind in (SimpleNamespace, argparse.Namespace) or is_part(value):
        return () if is_of_runtime(kind) else attributes_of(value).items()
    return ()


def is_part(value: Any) -> bool:
    """Return whether an object has attributes, and can be iterated, indexed or called."""
    kind = type(value)
    if isinstance(value, (type, Tensor, FunctionType, MethodType)) or not kind.__dictoffset__:
        return False
    if isinstance(value, nn.Module):
        return next(value.parameters(), None) is None  # a transform, and not a model
    if isinstance(value, Iterator) and kind.__module__.startswith(("torch", "grain.", "_io")):
        return False  # its counters belong to its own processes or files
    return callable(value) or hasattr(kind, "__iter__") or hasattr(kind, "__getitem__")


def own_copy(batch: Any) -> Any:
    """Return a copy that shares nothing with the batch, or raise ConfigError."""
    try:
        return deep_copy(batch)
    except (TypeError, ValueError, NotImplementedError, RecursionError) as error:
        raise ConfigError(
            f"lookahead= gives the loop copies, but a batch cannot be copied ({error}): let it "
            "consist of tensors, arrays and plain values"
        ) from None
