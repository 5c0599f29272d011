"""Encodes plain Python values as MessagePack, and decodes them to equal values of the same types.

Pickle is never used, because a pickle can run any code. A value is first packed into a *node*.
Numbers, strings and dicts of these stay as they are. Every other value becomes a list that begins
with a tag for its type. So dicts with integer keys, tuples, Counters and numpy values keep their
types, which JSON or MessagePack alone would lose.

A node does not contain tensors. It refers to each tensor by a key, and the caller keeps the tensor:
by reference, as a copy or in a file. Containers are copied, so a node does not change when the
original object does.
"""

import ctypes
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cache
from typing import Any

import msgspec
import numpy
import torch
from torch.nn.parameter import is_lazy

from resilient.core.builtin_types import FROZEN_DICTS, SENTINELS
from resilient.core.torch_private import waits
from resilient.core.torch_private.tensors import (
    is_dtensor,
    is_traceable_wrapper_subclass,
    local_tensor,
)
from resilient.errors import CheckpointCorrupt, ConfigError

Node = Any
"""A value that msgspec can encode: None, bool, int, float, str, bytes, dicts of these, or a list
with a tag."""

Put = Callable[[str, torch.Tensor], str]
"""A function (path, tensor) that keeps the tensor, and returns the key with which a node refers to
it."""

Get = Callable[[str, str], torch.Tensor]
"""A function (key, type of the device that the tensor was on) that returns the tensor."""

_LIST, _TUPLE, _DICT, _ORDERED, _COUNTER, _DEFAULT, _SET, _FROZENSET, _DEQUE = range(9)
_TENSOR, _ARRAY, _NUMPY, _BIG, _SIZE, _DTYPE, _DEVICE, _COMPLEX, _OWN_DEVICE = range(9, 18)
_FROZEN_DICT, _SENTINEL = range(18, 20)

_PLAIN = frozenset({type(None), bool, float, str, bytes})
_PLAIN_INT = _PLAIN | {int}
_KEYS = frozenset({str, int})
_SMALL_INTS = range(-(1 << 63), 1 << 64)
"""MessagePack has integers of up to 64 bits, but numpy generators use 128 bits."""
_MAX_DECIMAL_BITS = 2000
"""Python may refuse to convert a longer integer to decimal digits, and needs quadratic time."""
_TRANSFER_BYTES = 4 << 20
"""The usual size of a transfer in `contents_of`. A full GPU must have room to join its parts."""
_MAX_PATH_CHARS = 60
_FEW = 16  # a shorter list is faster without a look at all of its types
_DENSE = frozenset({torch.Tensor, torch.nn.Parameter})
_SEQUENCES: dict[type, int] = {
    list: _LIST,
    tuple: _TUPLE,
    set: _SET,
    frozenset: _FROZENSET,
    torch.Size: _SIZE,
}
_MAPPINGS: dict[type, int] = {dict: _DICT, OrderedDict: _ORDERED, Counter: _COUNTER}
_TYPES: dict[Any, type] = {tag: kind for kind, tag in (_SEQUENCES | _MAPPINGS).items()}
_FACTORIES: dict[str | None, Any] = {
    None: None,
    **{kind.__name__: kind for kind in (int, float, list, dict, set, str)},
}


@cache
def dtype_name(dtype: torch.dtype) -> str:
    """Return the name under which a dtype is stored and sent, such as "float32"."""
    return str(dtype).removeprefix("torch.")


def dtype_of(name: str) -> torch.dtype:
    """Return the dtype with this name.

    Raises:
        CheckpointCorrupt: there is none.
    """
    dtype = getattr(torch, name, None)
    if not isinstance(dtype, torch.dtype):
        raise CheckpointCorrupt(f"{name!r} is not a dtype")
    return dtype


def is_pinned(value: Any) -> bool:
    """Return whether this is a tensor or an array in host memory to which a GPU may be writing."""
    if issubclass(type(value), torch.Tensor):
        local = local_tensor(value)
        is_dense = local.is_cpu and local.layout is torch.strided
        return bool(is_dense and torch.cuda.is_initialized() and _has_pinned_memory(local))
    if issubclass(type(value), numpy.ndarray) and value.size and torch.cuda.is_initialized():
        first = ctypes.c_char.from_address(value.ctypes.data)
        return torch.frombuffer(first, dtype=torch.uint8).is_pinned()
    return False


def _has_pinned_memory(tensor: torch.Tensor) -> bool:
    return not (is_lazy(tensor) or is_traceable_wrapper_subclass(tensor)) and tensor.is_pinned()


def wait_if_pinned(values: Iterable[Any]) -> None:
    """Let a copy with `non_blocking=True` arrive, because the host is about to read these values.

    The GPU cannot read them in place of the host, because the host may write to them next.
    """
    if torch.cuda.is_initialized() and any(map(is_pinned, values)):
        wait_for_gpu()


@waits.reported
def wait_for_gpu() -> None:
    """Wait for all streams of the current GPU."""
    torch.cuda.synchronize()


def node_of_tensor(tensor: torch.Tensor) -> Node:
    """Return a node with the content of a small tensor. On a GPU, this waits for the device."""
    return nodes_of_tensors([tensor.detach().cpu()])[0]


def nodes_of_tensors(tensors: Sequence[torch.Tensor]) -> list[Node]:
    """Return `node_of_tensor` for each of these tensors; see `contents_of`."""
    pairs = zip(tensors, contents_of(tensors), strict=True)
    return [[dtype_name(tensor.dtype), list(tensor.shape), data] for tensor, data in pairs]


def contents_of(tensors: Iterable[torch.Tensor]) -> list[bytes]:
    """Return the bytes of small tensors. A device sends many of them in one transfer."""
    parts = list(map(_as_bytes, tensors))
    transfers: dict[tuple[torch.device, int], list[int]] = {}
    num_bytes = 0
    for index, part in enumerate(parts):
        if not part.is_cpu:
            num_bytes += len(part)
            transfers.setdefault((part.device, num_bytes // _TRANSFER_BYTES), []).append(index)
    for indexes in transfers.values():
        some = [parts[index] for index in indexes]
        arrived = torch.cat(some).cpu().split_with_sizes(list(map(len, some)))
        for index, part in zip(indexes, arrived, strict=True):
            parts[index] = part
    return [part.numpy().tobytes() for part in parts]


def _as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    # A tensor with one element can have any stride, but `view(dtype)` needs a stride of 1.
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def tensor_of_node(node: Node) -> torch.Tensor:
    """Return a new tensor on the CPU for a result of `node_of_tensor`."""
    dtype, shape, data = node
    if not data:
        return torch.empty(shape, dtype=dtype_of(dtype))
    return torch.frombuffer(bytearray(data), dtype=dtype_of(dtype)).view(shape).clone()


def check_tensor(tensor: torch.Tensor, path: str) -> None:
    """Raise ConfigError if a tensor has state that its bytes do not show, such as a quantized
    tensor."""
    kind = None
    is_dense = tensor.layout is torch.strided and not (tensor.is_meta or tensor.is_quantized)
    if type(tensor) in _DENSE and is_dense and not tensor.is_nested:
        return  # quick, since this runs at each step
    if is_lazy(tensor):
        raise ConfigError(f"{path} is not initialised yet: run one batch through it, then protect")
    if tensor.is_meta:
        kind = "a meta tensor"
    elif tensor.layout != torch.strided:
        kind = f"a tensor of layout {tensor.layout}"
    elif tensor.is_quantized or tensor.is_nested:
        kind = "a quantized or nested tensor"
    elif is_traceable_wrapper_subclass(tensor):
        if is_dtensor(tensor):
            return check_tensor(local_tensor(tensor), path)
        kind = f"a {type(tensor).__name__}"
    if kind is not None:
        raise ConfigError(f"{path} is {kind}, which cannot be protected: give a dense tensor")


def pack(value: Any, path: str, put: Put) -> Node:
    """Return a value as a node.

    Args:
        path: the place of the value, such as "scheduler._last_lr.0". It is used in keys and
            messages.
        put: is called for every tensor. For the same tensor, it must return the same key.

    Raises:
        ConfigError: a value inside has a type that cannot be encoded. The message names both.
    """
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind is int:
        if value in _SMALL_INTS:
            return value
        return [_BIG, str(value) if value.bit_length() <= _MAX_DECIMAL_BITS else hex(value)]
    if (
        kind is dict
        and _PLAIN_INT.issuperset(map(type, value.values()))
        and _KEYS.issuperset(map(type, value))
        and all(
            element in _SMALL_INTS for element in (*value, *value.values()) if type(element) is int
        )
    ):
        return value.copy()  # a shortcut for most objects, which are packed at every checkpoint
    tag = _MAPPINGS.get(kind)
    if tag is not None:
        return _pack_items([tag], value, path, put)
    tag = _SEQUENCES.get(kind)
    if tag is not None:
        node: list[Any] = [tag]
        if tag in (_SET, _FROZENSET):  # the order of a set differs between processes
            value = sorted(value, key=repr)
        if len(value) > _FEW and _are_nodes(value):
            return [tag, *value]
        try:
            for index, item in enumerate(value):
                node.append(item if type(item) in _PLAIN else pack(item, f"{path}.{index}", put))
        except RecursionError:
            raise _too_deep(path) from None
        return node
    if isinstance(value, torch.Tensor):
        check_tensor(value, path)
        wait_if_pinned([value])
        return [_TENSOR, put(path, value), value.device.type]
    return _pack_rare(value, path, put)


def _pack_items(node: list[Any], value: Any, path: str, put: Put) -> Node:
    """Append the keys and values of a dict to its node."""
    try:
        for key, item in value.items():
            node.append(key if type(key) in _PLAIN else pack(key, f"{path} (key {key!r})", put))
            node.append(item if type(item) in _PLAIN else pack(item, f"{path}.{key}", put))
    except RecursionError:
        raise _too_deep(path) from None
    return node


def _are_nodes(items: Collection[Any]) -> bool:
    """Return whether each of these values is its own node, without a loop in Python."""
    kinds = set(map(type, items))
    if kinds == {int}:
        return min(items) in _SMALL_INTS and max(items) in _SMALL_INTS
    return kinds <= _PLAIN


def _too_deep(path: str) -> ConfigError:
    return ConfigError(
        f"{path[:_MAX_PATH_CHARS]}... contains itself, or has more than {path.count('.')} levels: "
        "keep a flat list in its place"
    )


def _pack_rare(value: Any, path: str, put: Put) -> Node:
    """Return a value of one of the less common types as a node."""
    kind = type(value)
    if kind is complex:
        return [_COMPLEX, value.real, value.imag]
    if kind is torch.dtype:
        return [_DTYPE, dtype_name(value)]
    if kind is torch.device:
        is_own = value.type != "cpu" and value == _device_of_rank
        return [_OWN_DEVICE] if is_own else [_DEVICE, str(value)]
    if kind in FROZEN_DICTS:
        return _pack_items([_FROZEN_DICT], value, path, put)
    if kind in SENTINELS and _sentinel(value.__module__, value.__name__) is value:
        return [_SENTINEL, value.__module__, value.__name__]
    if kind is deque:
        items = [pack(item, f"{path}.{index}", put) for index, item in enumerate(value)]
        return [_DEQUE, value.maxlen, *items]
    if kind is defaultdict:
        name = getattr(value.default_factory, "__name__", None)
        if _FACTORIES.get(name, _PLAIN) is value.default_factory:
            return _pack_items([_DEFAULT, name], value, path, put)
    if isinstance(value, (numpy.ndarray, numpy.generic)):
        dtype = value.dtype
        if not dtype.hasobject and dtype.fields is None:
            if kind is numpy.ndarray:
                wait_if_pinned([value])
                return [_ARRAY, dtype.str, list(value.shape), value.tobytes()]
            if isinstance(value, numpy.generic):
                return [_NUMPY, dtype.str, value.tobytes()]
    raise ConfigError(
        f"{path} ({kind.__module__}.{kind.__qualname__}) cannot be kept as state: use "
        "numbers, strings, tensors, arrays, and dicts, lists or tuples of them. Or protect an "
        "object whose state_dict() returns such values"
    )


def unpack(node: Node, get: Get) -> Any:
    """Return the value that was packed into a node.

    Args:
        get: returns the tensors.

    Raises:
        CheckpointCorrupt: this is not a node.
    """
    if type(node) is not list:
        return node.copy() if type(node) is dict else node
    tag = node[0] if node else None
    if tag == _TENSOR:
        return get(node[1], node[2])
    if tag in _MAPPINGS.values():
        return _unpack_items(_TYPES[tag](), node, 1, get)
    if tag == _DEFAULT:
        return _unpack_items(defaultdict(_FACTORIES[node[1]]), node, 2, get)
    if tag == _DEQUE:
        return deque((unpack(item, get) for item in node[2:]), node[1])
    if tag in _SEQUENCES.values():
        if _PLAIN_INT.issuperset(map(type, node)):
            return _TYPES[tag](node[1:])
        return _TYPES[tag]([unpack(item, get) for item in node[1:]])
    return _unpack_rare(tag, node, get)


def _unpack_rare(tag: Any, node: list[Any], get: Get) -> Any:
    if tag == _FROZEN_DICT:
        items = _unpack_items({}, node, 1, get)
        return FROZEN_DICTS[0](items) if FROZEN_DICTS else items
    if tag == _SENTINEL:
        if (found := _sentinel(node[1], node[2])) is None:
            raise ConfigError(f"the saved state has the sentinel {node[2]}, which {node[1]} lacks")
        return found
    if tag == _BIG:
        return int(node[1], 0)
    if tag == _COMPLEX:
        return complex(node[1], node[2])
    if tag == _DEVICE:
        return torch.device(node[1])
    if tag == _OWN_DEVICE:
        return _device_of_rank
    if tag == _DTYPE:
        return dtype_of(node[1])
    if tag == _NUMPY:
        return numpy.frombuffer(node[2], dtype=node[1])[0]
    if tag == _ARRAY:
        return numpy.frombuffer(node[3], dtype=node[1]).reshape(node[2]).copy()
    raise CheckpointCorrupt(f"the state holds an unknown tag {tag!r}")


def _sentinel(module: str, name: str) -> Any:
    """Return the sentinel in this global variable, or None. This imports nothing."""
    found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return found if type(found) in SENTINELS else None


_device_of_rank = torch.device("cpu")


def note_device(device: torch.device) -> None:
    """Name the device of this rank.

    A rank may continue on another device, and its tensors go there. So a saved `torch.device` that
    is this one stands for the device of the rank that restores it.
    """
    global _device_of_rank
    _device_of_rank = device


def _unpack_items(mapping: Any, node: list[Any], start: int, get: Get) -> Any:
    for index in range(start, len(node), 2):
        mapping[unpack(node[index], get)] = unpack(node[index + 1], get)
    return mapping


_encoder = msgspec.msgpack.Encoder()


def encode(value: Any) -> bytes:
    """Return a node as bytes. It may also be a plain list or dict of nodes."""
    try:
        return _encoder.encode(value)
    except (
        OverflowError,
        UnicodeEncodeError,
        TypeError,
        RecursionError,
        msgspec.EncodeError,
    ) as error:
        raise ConfigError(f"the state cannot be encoded: {error}") from None


def decode(data: bytes | memoryview, kind: Any = Any) -> Any:
    """Return the value that was encoded.

    Raises:
        CheckpointCorrupt: the bytes are not MessagePack, or not a value of this type.
    """
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CheckpointCorrupt(f"the state cannot be decoded: {error}") from None
