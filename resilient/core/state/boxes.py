"""Computes with *boxes*, the rectangular pieces of a tensor.

Offsets are in elements. A box is one pair (start, stop) for each dim of the whole tensor, and does
not include stop.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple, TypeAlias

Span: TypeAlias = tuple[int, int]
Box: TypeAlias = tuple[Span, ...]


class MeshAxis(NamedTuple):
    """An axis of a device mesh that divides a tensor, as one rank sees it.

    Attributes:
        dim: the dim of the tensor.
        size: the number of ranks on the axis.
        position: that of this rank on the axis.
        split_factor: the dim is first divided into this many chunks, and the rank gets a piece of
            each. It is 1, except in the placement that FSDP2 gives a tensor-parallel parameter.
    """

    dim: int
    size: int
    position: int
    split_factor: int = 1


class Even(NamedTuple):
    """A dim that is divided as by torch.chunk: into cells of ceil(size / parts), of which the last
    ones are smaller or empty.

    This is not stored as a list of edges, because with a thousand ranks there would be a thousand
    edges for each size of a tensor.
    """

    size: int
    parts: int

    def span(self, index: int) -> Span:
        step = -(-self.size // self.parts)
        return min(index * step, self.size), min((index + 1) * step, self.size)

    def touched(self, start: int, stop: int) -> range:
        """Return the cells that contain something of start..stop-1, which must not be empty."""
        step = -(-self.size // self.parts)
        return range(start // step, (stop - 1) // step + 1)


def joined(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Return the spans without empty ones. Spans that touch each other are joined."""
    found: list[Span] = []
    for start, stop in spans:
        if start == stop:
            continue
        if found and found[-1][1] == start:
            found[-1] = found[-1][0], stop
        else:
            found.append((start, stop))
    return tuple(found)


def size_of(box: Box) -> int:
    """Return the number of elements in the box."""
    size = 1
    for start, stop in box:
        size *= stop - start
    return size


def common(a: Box, b: Box) -> Box:
    """Return the common part of two boxes. If there is none, some dim of the result is empty."""
    found = []
    for (start, stop), (other_start, other_stop) in zip(a, b, strict=True):
        first = start if start > other_start else other_start
        last = stop if stop < other_stop else other_stop
        found.append((first, last if last > first else first))
    return tuple(found)


def cut(box: Box, most: int) -> Iterator[Box]:
    """Divide a box into boxes of at most this many elements, in row-major order. Rows stay whole as
    far as possible, so that a piece of a contiguous tensor is contiguous."""
    if size_of(box) <= most:
        yield box
        return
    dim = next(dim for dim, (start, stop) in enumerate(box) if stop - start > 1)
    start, stop = box[dim]
    row = size_of(box) // (stop - start)
    step = max(1, most // row)
    for begin in range(start, stop, step):
        end = min(begin + step, stop)
        yield from cut((*box[:dim], (begin, end), *box[dim + 1 :]), most)


def within(spans: Sequence[Sequence[Span]], box: Box) -> Box:
    """Return the place of a box in the local tensor that consists of these spans (see
    `Grid.spans_of`)."""
    found = []
    for pieces, (start, stop) in zip(spans, box, strict=True):
        before = 0
        for first, last in pieces:
            if first <= start and stop <= last:
                found.append((before + start - first, before + stop - first))
                break
            before += last - first
        else:
            raise ValueError(f"{box} is not in {spans}")
    return tuple(found)


def show(box: Box) -> str:
    """Return a text like "[0:4, 8:16]", which is the index of the box in the whole tensor."""
    return "[" + ", ".join(f"{start}:{stop}" for start, stop in box) + "]" if box else "[]"


@lru_cache(maxsize=1024)
def spans_of(shape: tuple[int, ...], axes: tuple[MeshAxis, ...]) -> tuple[tuple[Span, ...], ...]:
    """Return for each dim the spans of which the local tensor of a rank consists, ascending.

    Each axis divides what the axes before it have left, as in a DTensor.
    """
    spans: list[tuple[Span, ...]] = [((0, size),) for size in shape]
    for axis in axes:
        spans[axis.dim] = divided(spans[axis.dim], axis)
    return tuple(spans)


def divided(spans: Sequence[Span], axis: MeshAxis) -> tuple[Span, ...]:
    """Return the share that a rank gets of these spans of a dim."""
    chunks = Even(sum(stop - start for start, stop in spans), axis.split_factor)
    found: list[Span] = []
    for start, stop in map(chunks.span, range(chunks.parts)):
        first, last = Even(stop - start, axis.size).span(axis.position)
        found += _slice(spans, start + first, start + last)
    return joined(found)


def _slice(part: Sequence[Span], first: int, last: int) -> Iterator[Span]:
    """Return the spans that contain the elements first..last-1 of a part."""
    before = 0
    for start, stop in part:
        begin, end = max(first - before, 0), min(last - before, stop - start)
        if begin < end:
            yield start + begin, start + end
        before += stop - start


def shape_of(box: Box) -> tuple[int, ...]:
    return tuple(stop - start for start, stop in box)
