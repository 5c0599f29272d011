"""Lets the tensors and arrays that a loop has created share their memory again after a restore.

A checkpoint has the content of each of them by itself. A script may write through one and read
through another, so those that overlap also get a `Place` in a common piece of memory. This is new
memory, or a part of a *base*: a tensor or an array that the new process has already. A tensor with
permuted strides, as with `channels_last`, gets a place too, because its layout chooses the kernels.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Any, NamedTuple

import numpy
import torch
from numpy.lib.array_utils import byte_bounds
from torch import Tensor

from resilient.core.state.objects.aliases import NO_ALIASES
from resilient.core.state.snapshot import same_bits
from resilient.core.torch_private.tensors import plain_storage

type Seen = dict[int, tuple[str, Any]]
"""The objects that a conversion has met, each after its first path, by id."""

_ALIGNMENT = 16  # the largest size of an element


class Place(NamedTuple):
    """The position of a tensor or an array in shared memory. All numbers count bytes.

    Attributes:
        memory: the name of this memory.
        size: that of the memory. 0: without its base, a copy is as good as a view.
        offset: of the first element.
        base, start: the name of the base or "", and the offset of the memory in it.
    """

    memory: str
    size: int
    offset: int
    strides: tuple[int, ...]
    base: str
    start: int


class _Span(NamedTuple):
    """The addresses of a tensor or an array. Each device has a range of numbers of its own."""

    start: int
    end: int
    name: str
    array: Any


class Views:
    """The shared memory of one call of the train function.

    Attributes:
        places: those of the conversion in progress, by id.
        bases: returns the possible bases besides the protected tensors, each after its name and
            before whether the setup has made it.
        skipped: the beginnings of the paths whose tensors a restore only copies from.
        made: the memory that restores have allocated.
        lacks_base: a restore has come before one of its bases existed.
    """

    def __init__(self) -> None:
        self.places: dict[int, Place] = {}
        self.aliases = NO_ALIASES
        self.bases: Callable[[], Iterable[tuple[str, Any, bool]]] = tuple
        self.skipped: tuple[str, ...] = ()
        self.made: dict[tuple[str, int], Tensor] = {}
        self.lacks_base = False

    def convert[T](self, convert: Callable[[Seen], T]) -> T:
        """Return the result of a conversion. It runs again if it has met shared memory."""
        seen: Seen = {}
        result = convert(seen)
        try:
            self.places = self._find(seen)
            return convert({}) if self.places else result
        finally:
            self.places = {}

    def _find(self, seen: Seen) -> dict[int, Place]:
        new = [item for item in seen.values() if type(item[1]) in (Tensor, numpy.ndarray)]
        if all(type(one) is numpy.ndarray and _is_whole(one) for _, one in new):
            return {}  # as in most replay buffers
        bases = list(self.bases())
        old = {id(array) for _, array, is_of_setup in bases if is_of_setup}
        new = [
            (path, one)
            for path, one in new
            if id(one) not in old and getattr(one, "grad_fn", None) is None
            if not f"{path}.".startswith(self.skipped) and not self.aliases.name_of(one)
        ]
        if not new:
            return {}
        named = [(name, array) for name, array, _ in bases if _is_writable(array)]
        named += (pair for _, one in new for pair in self.aliases.around(_owner_of(one)))
        outermost = _outermost(_spans_of(named))
        places: dict[int, Place] = {}
        for group in _overlapping(_spans_of(new)):
            start, end = group[0].start, max(span.end for span in group)
            index = bisect_right(outermost, start, key=itemgetter(0))
            base = outermost[index - 1] if index and outermost[index - 1].end >= end else None
            is_needed = len(group) > 1 or _is_permuted(group[0])
            if is_needed or (base and base.array is not group[0].array):
                start = max(start - start % _ALIGNMENT, base.start if base else 0)
                memory = min(span.name for span in group), (end - start) * is_needed
                in_base = (base.name, start - base.start) if base else ("", 0)
                for *_, array in group:
                    offset = _address_of(array) - start
                    places[id(array)] = Place(*memory, offset, _strides_of(array), *in_base)
        return places

    def restore(self, place: Place, content: Any) -> Any:
        """Return a view with this content, or else the content itself."""
        protected = self.aliases.tensor_named(place.base)
        bases = (array for name, array, _ in self.bases() if name == place.base)
        base = protected if protected is not None or not place.base else next(bases, None)
        self.lacks_base |= bool(place.base) and base is None
        view = None
        if base is not None and _spans_of([("", base)]) and _is_writable(base):
            view = _view_of(_bytes_of(base)[place.start :], place, content)
        if view is None and place.size:
            if (key := (place.memory, place.size)) not in self.made:
                self.made[key] = torch.zeros(place.size, dtype=torch.uint8, device=content.device)
            view, protected = _view_of(self.made[key], place, content), None
        # A protected tensor may be newer than the content, and a dataset must not look changed.
        if view is not None and protected is None:
            if isinstance(view, Tensor) and not same_bits(view, content):
                view.copy_(content)
            elif isinstance(view, numpy.ndarray) and view.tobytes() != content.tobytes():
                view[...] = content
        return content if view is None else view


def _is_whole(array: numpy.ndarray) -> bool:
    return array.base is None and array.flags.c_contiguous


def _is_writable(array: Any) -> bool:
    if isinstance(array, numpy.ndarray):
        return array.flags.writeable and array.flags.forc
    return plain_storage(array) is not None and not array.is_inference()


def _is_permuted(span: _Span) -> bool:
    array = span.array
    is_contiguous = array.is_contiguous() if type(array) is Tensor else array.flags.c_contiguous
    return not is_contiguous and span.end - span.start == array.nbytes


def _owner_of(array: Any) -> Any:
    while isinstance(array, numpy.ndarray):
        array = array.base
    return array


def _address_of(array: Any) -> int:
    if isinstance(array, Tensor):
        return array.const_data_ptr() + (0 if array.is_cpu else array.get_device() + 1 << 64)
    return int(array.__array_interface__["data"][0])


def _strides_of(array: Any) -> tuple[int, ...]:
    if isinstance(array, Tensor):
        return tuple(stride * array.itemsize for stride in array.stride())
    return tuple(array.strides)


def _spans_of(arrays: Iterable[tuple[str, Any]]) -> list[_Span]:
    """Return the spans of those objects that have plain memory, with each one before its parts."""
    spans = []
    for name, array in arrays:
        if isinstance(array, numpy.ndarray) and array.size and not array.dtype.hasobject:
            spans.append(_Span(*byte_bounds(array), name, array))
        elif plain_storage(array) and array.numel() and not (array.is_meta or array.is_conj()):
            last = sum((n - 1) * k for n, k in zip(array.shape, array.stride(), strict=True))
            start = _address_of(array)
            spans.append(_Span(start, start + (last + 1) * array.itemsize, name, array))
    return sorted(spans, key=lambda span: (span.start, -span.end))


def _outermost(spans: list[_Span]) -> list[_Span]:
    found: list[_Span] = []
    for span in spans:
        if not found or span.end > found[-1].end:
            found.append(span)
    return found


def _overlapping(spans: list[_Span]) -> list[list[_Span]]:
    groups: list[list[_Span]] = []
    end = 0
    for span in spans:
        if span.start >= end:
            groups.append([])
        groups[-1].append(span)
        end = max(end, span.end)
    return groups


def _bytes_of(base: Any) -> Tensor:
    """Return the memory of a base from its first to its last element."""
    if isinstance(base, numpy.ndarray):
        return torch.from_numpy(numpy.asarray(base).reshape(-1, order="A").view("u1"))
    ((start, end, *_),) = _spans_of([("", base)])
    return base.detach().as_strided(((end - start) // base.itemsize,), (1,)).view(torch.uint8)


def _view_of(memory: Tensor, place: Place, like: Any) -> Any:
    """Return an object with the shape and the type of another, or None if the memory is unfit."""
    try:
        if isinstance(like, numpy.ndarray):
            return numpy.ndarray(like.shape, like.dtype, memory.numpy(), *place[2:4])
        strides = [stride // like.itemsize for stride in place.strides]
        last = sum((n - 1) * k for n, k in zip(like.shape, strides, strict=True))
        part = memory.narrow(0, place.offset, (last + 1) * like.itemsize)
        return part.view(like.dtype).as_strided(like.shape, strides)
    except RuntimeError, TypeError, ValueError, IndexError:  # a later start has a smaller base
        return None
