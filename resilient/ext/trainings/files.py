"""Reads and writes the files in the folder `results` of a training.

A single training without checkpoints has no such file, so the storage is imported only for one.
"""

import functools
from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import msgspec
import numpy
import torch

from resilient.core.protocol import startup
from resilient.core.state import encoding
from resilient.errors import ConfigError
from resilient.ext.trainings.messages import TrainingSettings, place_of_training

if TYPE_CHECKING:
    from resilient.core.places import Place

MAX_BYTES = 16 << 20
"""The limit for a return value. Each rank keeps a copy of it, even if no training follows."""

RESULTS = "results"

_ITEM_BYTES, _MAX_DEPTH = 16, 8
_PLAIN = bool, int, float, str


def has_directory() -> bool:
    """Return whether the job has a place for the results of its trainings."""
    settings = startup.read_settings()
    return bool(TrainingSettings.of(settings).results_directory)


def places_of(number: int, *, with_copy: bool = False) -> list[Place]:
    """Return the directory of a training.

    Args:
        with_copy: add its place in `--checkpoint-copy-to`, if there is one.
    """
    from resilient.core.places import place_of

    settings = startup.read_settings()
    if not TrainingSettings.of(settings).results_directory:
        raise FileNotFoundError("the job has no temporary directory")
    roots = filter(
        None,
        [
            TrainingSettings.of(settings).results_directory,
            TrainingSettings.of(settings).results_copy * with_copy,
        ],
    )
    return [place_of(place_of_training(root, number)) for root in roots]


def store(number: int, name: str, content: msgspec.Struct, *, with_copy: bool = False) -> None:
    """Write a file of a training. Raises OSError."""
    from resilient import migration

    data = encoding.encode(migration.with_version(content))
    for place in places_of(number, with_copy=with_copy):
        place.put(f"{RESULTS}/{name}", data)


def load[Content: msgspec.Struct](
    number: int, name: str, kind: type[Content], *, with_copy: bool = False
) -> Content:
    """Read a file of a training. Raises OSError, CheckpointCorrupt or UnsupportedFormat."""
    from resilient import migration

    path, (own, *copies) = f"{RESULTS}/{name}", places_of(number, with_copy=with_copy)
    data = (copies[0] if copies and not own.has(path) else own).read(path)
    content: Content = encoding.decode(
        migration.result(data, f"the file {path} of training {number}"), kind
    )
    return content


def load_of_rank[Content: msgspec.Struct](read: Callable[[int], Content], rank: int) -> Content:
    """Return the file of a rank. A rank that the training did not have gets that of its last."""
    try:
        return read(rank)
    except FileNotFoundError:
        return read(min(rank, read(0).world_size - 1))  # type: ignore[attr-defined]


# ---------------------------------------------------------------- values


def pack(value: Any, path: str, tensors: dict[str, Any]) -> encoding.Node:
    """Return the node of a value, and add the nodes of its tensors to `tensors`.

    Raises:
        ConfigError: a file cannot hold the value. The message is the reason.
    """

    def put(path: str, tensor: torch.Tensor) -> str:
        if type(tensor) is not torch.Tensor:
            raise ConfigError(f"it has returned a {type(tensor).__name__}")
        if (key := str(id(tensor))) not in tensors:
            tensors[key] = encoding.node_of_tensor(tensor)
            seen.append(tensor)
        return key

    seen: list[torch.Tensor] = []  # no other tensor may get one of these ids
    if _is_large(value):
        raise ConfigError(f"{path} has more than {MAX_BYTES >> 20} MiB")
    try:
        return encoding.pack(value, path, put)
    except ConfigError as error:  # its advice is about protected objects
        raise ConfigError(str(error).partition(":")[0]) from None


def unpack(node: encoding.Node, tensors: dict[str, Any], device: torch.device) -> Any:
    """Return the value of a result of `pack`."""

    @functools.cache  # one tensor may have several places
    def get(key: str, kind: str) -> torch.Tensor:
        tensor = encoding.tensor_of_node(tensors[key])
        return tensor if kind == "cpu" else tensor.to(device)

    return encoding.unpack(node, get)


def pack_plain_parts(value: Any) -> encoding.Node:
    """Return the node of the numbers and strings of a value, with None for each other part.

    Raises:
        ConfigError: see `pack`.
    """
    budget = iter(range(MAX_BYTES // _ITEM_BYTES))  # a container may contain itself
    return pack(_plain_parts(value, _MAX_DEPTH, budget), "its result", {})


def _plain_parts(value: Any, depth: int, budget: Iterator[int]) -> Any:
    if next(budget, None) is None:
        raise ConfigError(f"its result has more than {MAX_BYTES >> 20} MiB")
    if isinstance(value, dict) and depth:
        items = (item for item in value.items() if type(item[0]) in _PLAIN)
        return {key: _plain_parts(part, depth - 1, budget) for key, part in items}
    if isinstance(value, list | tuple) and depth:
        return [_plain_parts(part, depth - 1, budget) for part in value]
    return value if type(value) in _PLAIN else None


def with_parts_of(value: Any, first: Any) -> Any:
    """Return a value with the numbers and strings that another one has at the same places.

    Lists and dictionaries are changed in place, because the script may have further names for them.
    """
    if type(first) in _PLAIN and (value is None or type(value) in _PLAIN):
        return first
    if isinstance(value, dict) and isinstance(first, dict):
        for key in value.keys() & first.keys():
            if (part := with_parts_of(value[key], first[key])) is not value[key]:
                value[key] = part
    elif isinstance(value, list | tuple) and isinstance(first, list | tuple):
        parts = [*map(with_parts_of, value, first), *value[len(first) :]]
        if isinstance(value, list):
            value[:] = parts
        elif type(value) is tuple or hasattr(value, "_make"):
            return getattr(value, "_make", tuple)(parts)
    return value


def _is_large(value: Any) -> bool:
    """Return whether a value has more than MAX_BYTES. This copies nothing, and stops early."""
    num_bytes, parts = 0, [iter([value])]
    while parts and num_bytes <= MAX_BYTES:
        part = next(parts[-1], parts)
        if part is parts:  # this iterator has ended
            parts.pop()
        elif isinstance(part, torch.Tensor | numpy.ndarray):
            num_bytes += part.nbytes
        elif isinstance(part, dict | list | tuple | set | frozenset | deque):
            parts.append(iter(part.items() if isinstance(part, dict) else part))
            num_bytes += _ITEM_BYTES
        else:
            num_bytes += _ITEM_BYTES + (len(part) if isinstance(part, str | bytes) else 0)
    return num_bytes > MAX_BYTES
