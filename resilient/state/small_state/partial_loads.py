"""Finds the parts of an attribute that a `load_state_dict()` has left out, or has set otherwise.

A record has a checksum of each part that the training has changed. The other parts may depend on
the process. A commit must stay cheap, and must not wait for a device. So of a long container and of
an array that is large or on a device, only the size counts. This only chooses a line.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy
from torch import Tensor

from resilient.state.encoding import node_of_tensor
from resilient.state.fingerprint import is_in_host_memory
from resilient.state.objects.values import dump, is_generator, read_generator
from resilient.state.objects.walk import (
    ATOMS,
    CONTAINERS,
    COPIED,
    Classifier,
    attributes_of,
    is_constant,
    parts_in,
)

MAX_PARTS, MAX_ARRAY_BYTES = 512, 1 << 12
"""The number of parts that the attributes of one object share, and the limit for each array."""

PartSums = dict[str, tuple[str, int]]
"""The name of the type and a checksum of each part, by path."""


class PartialLoads:
    """The checksums of the objects with `state_dict()`, in one call of the train function."""

    def __init__(self, owners: Mapping[str, Any], classifier: Classifier) -> None:
        self._owners, self._classifier = owners, classifier
        self._limits = {
            name: MAX_PARTS // max(4, sum(not is_constant(v) for v in attributes_of(one).values()))
            for name, one in owners.items()
        }
        self._first = self._read(None)

    def changes(self, attributes: Iterable[str]) -> PartSums:
        """Return the parts that have changed in the attributes with these paths."""
        now = self._read(set(attributes))
        return {path: found for path, found in now.items() if found != self._first.get(path)}

    def lost(self, saved: PartSums, attributes: Iterable[str]) -> list[str]:
        """Return the parts of these attributes that differ from a result of `changes`.

        A part that the load has converted, such as a tensor to a number, cannot be compared.
        """
        return [
            path
            for path, now in self._read(set(attributes)).items()
            if saved.get(path, now) != now
            and (now[0] == saved[path][0] or now == self._first.get(path))
        ]

    def _read(self, wanted: set[str] | None) -> PartSums:
        return {
            path.encode(errors="backslashreplace").decode(): (kind, zlib.crc32(content))
            for name, owner in self._owners.items()
            for key, value in attributes_of(owner).items()
            if wanted is None or f"{name}.{key}" in wanted
            for path, kind, content in self._contents(f"{name}.{key}", value, self._limits[name])
        }

    def _contents(self, path: str, value: Any, limit: int) -> Iterator[tuple[str, str, bytes]]:
        """Yield the path, the type and the content of a value, and of up to `limit` parts of it."""
        kind = type(value)
        if kind not in ATOMS and self._classifier.classify(value) != COPIED:
            return
        if is_constant(value):
            text = value[:MAX_ARRAY_BYTES] if kind in (str, bytes) else value
            yield path, kind.__name__, (hex(text) if kind is int else ascii(text)).encode()
        elif kind is random.Random:
            yield path, kind.__name__, repr(value.getstate()).encode()
        elif is_generator(value):
            yield path, kind.__name__, dump(read_generator(value), path)
        elif issubclass(kind, (Tensor, numpy.ndarray)):
            data = _bytes_of(value)
            yield path, str(value.dtype) if data else "shape", data or repr(value.shape).encode()
        else:
            base = next((base for base in CONTAINERS if issubclass(kind, base)), None)
            size = base.__len__(value) if base else len(attributes_of(value))
            yield path, kind.__name__, b"%d" % size
            if 0 < size <= limit and base not in (set, frozenset):  # a set has no fixed order
                parts = list(parts_in(value, is_complete=True))
                for key, part in parts:
                    yield from self._contents(f"{path}.{key}", part, limit // len(parts) - 1)


def _bytes_of(array: Any) -> bytes:
    """Return the content of a small array or tensor in host memory, or else b""."""
    if type(array) is numpy.ndarray and not array.dtype.hasobject:
        return array.tobytes() if array.nbytes <= MAX_ARRAY_BYTES else b""
    if type(array) is Tensor and is_in_host_memory(array) and array.nbytes <= MAX_ARRAY_BYTES:
        return bytes(node_of_tensor(array.detach().clone())[2])  # NumPy would pin the storage
    return b""
