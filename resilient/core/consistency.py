"""The consistency check of the tensor state, which runs before a generation trains.

Each rank reports the tensors that it has, and not those that it should have received. The check
compares these tables. Each element of each tensor must be on a rank. If several ranks have the same
box, its content must be equal. Each trained parameter must have its optimizer state. Everything
must be of the step from which the generation resumes. So the check finds mistakes of a restore
before they change the training.

Exact arithmetic decides whether boxes cover a tensor without gaps and overlaps. Planes that cross
no box separate the boxes from each other, which is always possible in a grid. Boxes that no such
plane separates are compared one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from math import prod
from typing import NamedTuple, TypeAlias, TypeVar

from resilient.core.ranks import from_ranks, show

Place: TypeAlias = tuple[tuple[int, ...], tuple[int, ...]]
"""(offsets, sizes) of a box in elements, with one value for every dim of the tensor."""

_NUM_SINGLE = 3  # up to this many findings of one kind and cause get a line each; more are combined


class Box(NamedTuple):
    """A part of a tensor that a rank has, in elements, with one value for every dim.

    Attributes:
        fingerprint: the same for the same content, sizes and dtype. Different contents have
            different fingerprints with overwhelming probability.
    """

    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    fingerprint: int


class Tensor(NamedTuple):
    """The boxes that one rank has of a tensor.

    Attributes:
        shape: of the whole tensor, over all ranks.
        boxes: boxes without elements are ignored. A rank may have no row of a short tensor.
        step: number of committed steps in the content.
    """

    shape: tuple[int, ...]
    dtype: str
    boxes: tuple[Box, ...]
    step: int


@dataclass(frozen=True)
class Table:
    """The tensor state that one rank has.

    Attributes:
        tensors: parameters and buffers, by fully qualified name.
        trained: for each parameter that an optimizer of this rank updates, the names of its slots,
            such as ("exp_avg", "exp_avg_sq", "step"). () if the optimizer keeps no state for it.
        slots: for each parameter, the tensors that the optimizer keeps for it, by name of the slot.
    """

    tensors: Mapping[str, Tensor] = field(default_factory=dict)
    trained: Mapping[str, Sequence[str]] = field(default_factory=dict)
    slots: Mapping[str, Mapping[str, Tensor]] = field(default_factory=dict)


class Kind(Enum):
    """Kinds of findings, in the order in which `check` returns them."""

    ABSENT = "absent"  # a tensor that a rank trains, but does not have
    SHAPE = "shape"  # differs between ranks
    DTYPE = "dtype"
    OUTSIDE = "outside"  # a box that does not lie in its tensor
    STALE = "stale"  # another step than the one resumed from
    MISSING = "missing"  # elements that no rank has
    OVERLAP = "overlap"  # elements in two boxes that are not the same box
    REPLICAS = "replicas"  # one box with different content
    NO_SLOT = "no slot"  # a trained parameter without its optimizer state
    LEFT_OVER = "left over"  # optimizer state of what is not trained


class Finding(NamedTuple):
    """A mistake, or several mistakes of the same kind and cause.

    Attributes:
        names: all tensors and slots with this mistake, in the order of the tables.
        ranks: the ranks at fault, if the check can tell them. Otherwise all ranks that have the
            tensor. () if no rank has it.
        text: one line for people.
    """

    kind: Kind
    names: tuple[str, ...]
    ranks: tuple[int, ...]
    text: str


def check(tables: Sequence[Table], step: int) -> tuple[Finding, ...]:
    """Return what is wrong with the state from which these ranks would start; () if nothing is.

    If the boxes of a tensor are a grid, or planes divide them evenly, k boxes take O(k log k) time.
    The result is right for any boxes, but other boxes take longer.

    Args:
        tables: what each rank has, for all ranks of the generation.
        step: the step from which the generation resumes.

    Returns:
        Findings in the order of their kinds, then of the tables. More than three findings of one
        kind and cause are folded into one, which has all of their names.
    Invariant: a mistake in one tensor does not hide a mistake in another tensor.
    """
    found = _Found()
    tiled: set[tuple[object, ...]] = set()
    tensors = _gather((rank, table.tensors) for rank, table in enumerate(tables))
    _check_trained(found, tables)
    for name, held in tensors.items():
        _check_tensor(found, name, held, step, tiled)
    slots: dict[tuple[str, str], list[_Has]] = {}
    for rank, table in enumerate(tables):
        for name, of_name in table.slots.items():
            for slot, tensor in of_name.items():
                slots.setdefault((name, slot), []).append((rank, tensor))
    for (name, slot), held in slots.items():
        _check_tensor(found, label(name, slot), held, step, tiled)
    return found.listed()


def label(parameter: str, slot: str) -> str:
    """Return how a finding names the optimizer state `slot` of a parameter."""
    return f"{parameter} ({slot})"


_Has: TypeAlias = tuple[int, Tensor]
"""A rank, and what it has of a tensor."""

_T = TypeVar("_T")


class _Found:
    """Collects the findings, by their cause and then by name."""

    def __init__(self) -> None:
        self._by_cause: dict[tuple[object, ...], dict[str, list[str]]] = {}
        self._slots_reported: set[str] = set()

    def add(
        self,
        kind: Kind,
        name: str,
        ranks: Sequence[int],
        text: str,
        *,
        cause: object = None,
        noun: str = "tensors",
    ) -> None:
        """Add a finding.

        Args:
            cause: findings with the same kind, noun, ranks and cause may be combined.
        """
        by_name = self._by_cause.setdefault((kind, noun, tuple(ranks), cause), {})
        by_name.setdefault(name, []).append(text)

    def lacks_slot(self, name: str) -> None:
        """Note that a rank has nothing of this optimizer state."""
        self._slots_reported.add(name)

    def is_reported(self, name: str) -> bool:
        """Return whether a rank is known to have nothing of this optimizer state. Then its missing
        elements need no finding of their own."""
        return name in self._slots_reported

    def listed(self) -> tuple[Finding, ...]:
        """Return the findings in the order of their kinds."""
        found: list[Finding] = []
        for (kind, noun, ranks, _), by_name in self._by_cause.items():
            assert isinstance(kind, Kind) and isinstance(ranks, tuple)
            if len(by_name) <= _NUM_SINGLE:
                for name, texts in by_name.items():
                    text = "; ".join(texts[:_NUM_SINGLE]) + _more(len(texts) - _NUM_SINGLE)
                    found.append(Finding(kind, (name,), ranks, f"{name}: {text}"))
            else:
                first, texts = next(iter(by_name.items()))
                text = f"{len(by_name)} {noun}, first: {first}: {texts[0]}"
                found.append(Finding(kind, tuple(by_name), ranks, text))
        order = {kind: number for number, kind in enumerate(Kind)}
        return tuple(sorted(found, key=lambda finding: order[finding.kind]))


# ---------------------------------------------------------------- one tensor, or one slot


def _gather(tables: Iterable[tuple[int, Mapping[str, Tensor]]]) -> dict[str, list[_Has]]:
    """Return for each tensor which ranks have it."""
    found: dict[str, list[_Has]] = {}
    for rank, of_rank in tables:
        for name, tensor in of_rank.items():
            found.setdefault(name, []).append((rank, tensor))
    return found


def _check_tensor(
    found: _Found, name: str, held: list[_Has], step: int, tiled: set[tuple[object, ...]]
) -> None:
    """Check one tensor, or one tensor of the optimizer state.

    Args:
        tiled: divisions that are known to be complete. Most tensors of a model are divided like
            another one, so they need not be checked again.
    """
    shape, dtype = held[0][1][:2]
    doubtful: set[int] = set()  # ranks whose content cannot be compared
    if any(t.shape != shape or t.dtype != dtype or t.step != step for _, t in held):
        shape_of_most = _of_most(found, Kind.SHAPE, name, held, lambda tensor: tensor.shape)
        if shape_of_most is None:
            return  # without a common shape, the boxes cannot be compared
        dtype_of_most = _of_most(found, Kind.DTYPE, name, held, lambda tensor: tensor.dtype)
        stale: dict[int, list[int]] = {}
        for rank, tensor in held:
            if tensor.step != step:
                stale.setdefault(tensor.step, []).append(rank)
            if tensor.step != step or tensor.dtype != dtype_of_most:
                doubtful.add(rank)
        for other, ranks in stale.items():
            text = f"{_ranks(ranks)}: step {other}, not {step}"
            found.add(Kind.STALE, name, ranks, text, cause=other)
    places: dict[Place, list[tuple[int, int]]] = {}
    for rank, tensor in held:
        for box in tensor.boxes:
            places.setdefault(box[:2], []).append((rank, box[2]))
    for place, replicas in places.items():
        if len(replicas) > 1 and len({fingerprint for _, fingerprint in replicas}) > 1:
            sure = [replica for replica in replicas if replica[0] not in doubtful]
            _compare_replicas(found, name, sure, f" at {_show(place)}" if shape else "")
    key = (shape, *places)
    if key not in tiled and _tiles(found, name, shape, places):
        tiled.add(key)


def _of_most(
    found: _Found, kind: Kind, name: str, held: list[_Has], value_of: Callable[[Tensor], _T]
) -> _T | None:
    """Return the value that all ranks have. If they differ, add a finding, and return the value of
    the majority, if there is one."""
    ranks_by: dict[_T, list[int]] = {}
    for rank, tensor in held:
        ranks_by.setdefault(value_of(tensor), []).append(rank)
    if len(ranks_by) == 1:
        return value_of(held[0][1])
    listing = "; ".join(f"{_ranks(ranks)}: {value}" for value, ranks in ranks_by.items())
    most = _majority(ranks_by)
    odd = [rank for value, ranks in ranks_by.items() if value != most for rank in ranks]
    found.add(kind, name, sorted(odd), f"the {kind.value} differs: {listing}", cause=len(ranks_by))
    return most if kind is Kind.DTYPE else None


def _compare_replicas(
    found: _Found, name: str, replicas: Sequence[tuple[int, int]], where: str
) -> None:
    """Add a finding if replicas have different contents.

    Args:
        replicas: (rank, fingerprint) of boxes that should have the same content.
    """
    ranks_by: dict[int, list[int]] = {}
    for rank, fingerprint in replicas:
        ranks_by.setdefault(fingerprint, []).append(rank)
    if len(ranks_by) < 2:
        return
    most = _majority(ranks_by)
    odd = sorted({r for value, ranks in ranks_by.items() if value != most for r in ranks})
    if most is not None:
        verb = "differs" if len(odd) == 1 else "differ"
        text = f"{_ranks(odd)} {verb}{where} from {_ranks(ranks_by[most])}, the majority"
    else:
        sides = " | ".join(_ranks(ranks) for ranks in ranks_by.values())
        text = f"replicas differ{where}, none has the majority: {sides}"
    found.add(Kind.REPLICAS, name, odd, text, cause=most is None)


def _majority(ranks_by: Mapping[_T, Sequence[int]]) -> _T | None:
    """Return the value that more than half of the ranks have, or None."""
    num_ranks = sum(map(len, ranks_by.values()))
    return next((v for v, ranks in ranks_by.items() if 2 * len(ranks) > num_ranks), None)


# ---------------------------------------------------------------- boxes that tile


def _tiles(
    found: _Found,
    name: str,
    shape: tuple[int, ...],
    places: Mapping[Place, Sequence[tuple[int, int]]],
) -> bool:
    """Return whether the boxes cover the tensor without gaps and overlaps. If they do not, add
    findings."""
    inside: list[Place] = []
    is_right = True
    for place, replicas in places.items():
        offsets, sizes = place
        if len(offsets) != len(shape) or len(sizes) != len(shape) or min(sizes, default=0) < 0:
            lies_in = False
        else:
            ends = zip(offsets, sizes, shape, strict=True)
            lies_in = all(o >= 0 and o + s <= full for o, s, full in ends)
        if not lies_in:
            ranks = sorted({rank for rank, _ in replicas})
            text = f"{_ranks(ranks)}: {_show(place)} is outside of {list(shape)}"
            found.add(Kind.OUTSIDE, name, ranks, text)
            is_right = False
        elif 0 not in sizes:
            inside.append(place)
    missing, overlaps = tile(shape, inside)
    if missing and not found.is_reported(name):
        num_missing = sum(prod(sizes) for _, sizes in missing)
        shown = ", ".join(_show(place) for place in missing[:_NUM_SINGLE])
        shown += _more(len(missing) - _NUM_SINGLE)
        of_all = f"{num_missing} of {prod(shape)} elements"
        text = f"on no rank: {shown} ({of_all})" if shape else "its value is on no rank"
        found.add(Kind.MISSING, name, (), text)
    for one, other in overlaps:
        ranks = sorted({rank for place in (one, other) for rank, _ in places[place]})
        sides = [
            f"{_show(place)} of {_ranks([rank for rank, _ in places[place]])}"
            for place in (one, other)
        ]
        found.add(Kind.OVERLAP, name, ranks, f"{sides[0]} and {sides[1]} overlap")
    return is_right and not missing and not overlaps


def tile(
    shape: tuple[int, ...], places: Sequence[Place]
) -> tuple[list[Place], list[tuple[Place, Place]]]:
    """Return which elements are missing, and which boxes overlap. The arithmetic is exact.

    Args:
        places: different boxes with elements, which are all inside the shape.

    Returns:
        Boxes that cover every missing element once, and all pairs of boxes that overlap.
    """
    missing: list[Place] = []
    overlaps: list[tuple[Place, Place]] = []
    if 0 in shape:
        return missing, overlaps
    regions: list[tuple[list[Place], Place]] = [(list(places), ((0,) * len(shape), shape))]
    while regions:
        inside, region = regions.pop()
        if not inside:
            missing.append(region)
        elif len(inside) == 1:
            missing.extend(_without(region, inside[0]))
        elif not _part(inside, region, regions):
            _sweep(inside, region, missing, overlaps)
    return sorted(missing), sorted(overlaps)


def _part(inside: list[Place], region: Place, regions: list[tuple[list[Place], Place]]) -> bool:
    """Divide the region along one dim into slabs that no box crosses. Return False if this is not
    possible."""
    offsets, sizes = region
    for dim, (start, size) in enumerate(zip(offsets, sizes, strict=True)):
        if any(o[dim] == start and s[dim] == size for o, s in inside):
            continue  # this box extends over the whole dim
        inside.sort(key=lambda place: place[0][dim])
        slabs: list[tuple[int, int, list[Place]]] = []
        end = start
        for place in inside:
            first = place[0][dim]
            after = first + place[1][dim]
            if first >= end:
                if first > end:
                    slabs.append((end, first, []))
                slabs.append((first, after, [place]))
                end = after
            else:
                begin, _, several = slabs[-1]
                several.append(place)
                end = max(end, after)
                slabs[-1] = (begin, end, several)
        if end < start + size:
            slabs.append((end, start + size, []))
        if len(slabs) > 1:
            for first, after, several in slabs:
                regions.append((several, _narrowed(region, dim, first, after)))
            return True
    return False


def _sweep(
    inside: list[Place],
    region: Place,
    missing: list[Place],
    overlaps: list[tuple[Place, Place]],
) -> None:
    """Check boxes that no plane separates: compare each box with those that begin before it
    ends."""
    num_overlaps = len(overlaps)
    live: list[Place] = []
    for place in sorted(inside):
        live = [other for other in live if other[0][0] + other[1][0] > place[0][0]]
        overlaps.extend((other, place) for other in live if _meet(other, place))
        live.append(place)
    if len(overlaps) == num_overlaps and sum(prod(s) for _, s in inside) == prod(region[1]):
        return
    rest = [region]
    for place in inside:
        rest = [piece for one in rest for piece in _without(one, place)]
    missing.extend(rest)


def _meet(one: Place, other: Place) -> bool:
    """Return whether the boxes have a common element."""
    return all(
        a < b + t and b < a + s
        for a, s, b, t in zip(one[0], one[1], other[0], other[1], strict=True)
    )


def _without(region: Place, place: Place) -> list[Place]:
    """Return the region without the box, as at most two pieces for each dim."""
    if not _meet(region, place):
        return [region]
    pieces = []
    for dim, (start, size) in enumerate(zip(*region, strict=True)):
        first = max(start, place[0][dim])
        after = min(start + size, place[0][dim] + place[1][dim])
        if start < first:
            pieces.append(_narrowed(region, dim, start, first))
        if after < start + size:
            pieces.append(_narrowed(region, dim, after, start + size))
        region = _narrowed(region, dim, first, after)
    return pieces


def _narrowed(region: Place, dim: int, first: int, after: int) -> Place:
    """Return the region with other limits in one dim."""
    offsets, sizes = region
    return (
        (*offsets[:dim], first, *offsets[dim + 1 :]),
        (*sizes[:dim], after - first, *sizes[dim + 1 :]),
    )


# ---------------------------------------------------------------- what goes with the tensors


def _check_trained(found: _Found, tables: Sequence[Table]) -> None:
    """Check that each trained parameter has its optimizer state, and that there is no other
    optimizer state."""
    lacking: dict[tuple[str, str], list[int]] = {}
    spare: dict[tuple[str, str], list[int]] = {}
    gone: dict[str, list[int]] = {}
    for rank, table in enumerate(tables):
        for name, wanted in table.trained.items():
            if name not in table.tensors:
                gone.setdefault(name, []).append(rank)
            there = table.slots.get(name, {})
            for slot in wanted:
                if slot not in there:
                    lacking.setdefault((name, slot), []).append(rank)
        for name, there in table.slots.items():
            wanted = table.trained.get(name, ())
            for slot in there:
                if slot not in wanted:
                    spare.setdefault((name, slot), []).append(rank)
    for name, ranks in gone.items():
        text = f"not on {_ranks(ranks)}, where it is trained"
        found.add(Kind.ABSENT, name, ranks, text, cause="trained")
    for (name, slot), ranks in lacking.items():
        found.lacks_slot(label(name, slot))
        text = f"no optimizer state on {_ranks(ranks)}, where it is trained"
        found.add(Kind.NO_SLOT, label(name, slot), ranks, text, noun="slots")
    for (name, slot), ranks in spare.items():
        is_known = any(name in tables[rank].trained for rank in ranks)
        why = "no optimizer keeps this" if is_known else "nothing of this name is trained"
        text = f"left over on {_ranks(ranks)}: {why} there"
        found.add(Kind.LEFT_OVER, label(name, slot), ranks, text, cause=is_known, noun="slots")


# ---------------------------------------------------------------- for people


def _show(place: Place) -> str:
    """Return a text like "[0:4, 8:12]", with the first index and the one after the last for each
    dim."""
    if len(place[0]) != len(place[1]):
        return f"offsets {list(place[0])}, sizes {list(place[1])}"
    return f"[{', '.join(f'{o}:{o + s}' for o, s in zip(*place, strict=True))}]"


def _ranks(ranks: Iterable[int]) -> str:
    some = set(ranks)
    return f"rank{'s' if len(some) > 1 else ''} {show(from_ranks(some))}"


def _more(num: int) -> str:
    return f" and {num} more" if num > 0 else ""
