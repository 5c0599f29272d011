"""Finds the first step and the first value in which two runs of `resilient check` differ.

The *distance* of two groups of values is the length of their difference, relative to their own
length. It is 0 only for equal bits. Training amplifies rounding errors, so no fixed distance tells
them from mistakes. But rounding errors begin small and grow step by step, and a mistake is a jump.
"""

import math
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import NamedTuple

from resilient.ext.inject.check_records import Digest, Recording, Role, StepRecord

MAX_ROUNDING = 0.05
"""The largest first distance that counts as rounding, even with 16-bit numbers."""
MAX_GROWTH = 10
"""The factor by which rounding errors may grow in one step."""
NOISE_FACTOR = 4
"""A distance is noise up to this multiple of the distance between two runs without faults."""

OF_THE_MODEL = frozenset({Role.RATE, Role.GRADIENT, Role.OPTIMIZER, Role.PARAMETER})
"""The values that must not depend on the number of ranks. Buffers and objects may do so."""

_NOTHING = Digest(Role.OBJECT, "", 0, [])


@dataclass(frozen=True)
class Demand:
    """How closely a run must agree with the run without a fault.

    Attributes:
        roles: of the values that are compared.
        allows_rounding: False: the bits must be equal. Rates may never differ by rounding.
        is_like: both runs have the same values. Otherwise only the common ones are compared.
        by_rank: each rank is compared with the same rank. Otherwise the lowest rank that has a
            value stands for all ranks.
        noise: for each group that does not repeat itself, the distance between two runs.
    """

    roles: frozenset[Role] = frozenset(Role)
    allows_rounding: bool = False
    is_like: bool = True
    by_rank: bool = True
    noise: Mapping[str, float] = field(default_factory=dict)


class Gap(NamedTuple):
    """The distance of a group of values at one step.

    Attributes:
        index_of_step: the place of the step in `Recording.steps`.
        name: the value of the group that differs most. `wanted` and `found` are its sketches.
    """

    index_of_step: int
    role: Role
    rank: int
    group: str
    distance: float
    name: str
    wanted: list[float]
    found: list[float]


def gaps(reference: Recording, run: Recording, demand: Demand) -> Iterator[Gap]:
    """Yield the groups that differ, step by step, and causes before their effects."""
    for index, (wanted, found) in enumerate(zip(reference.steps, run.steps, strict=False)):
        pairs = {0: (_merged(wanted), _merged(found))}
        if demand.by_rank:
            ranks = wanted.keys() & found.keys()
            pairs = {rank: (wanted[rank].values, found[rank].values) for rank in ranks}
        of_step = [
            gap for rank, pair in pairs.items() for gap in _gaps_of(index, rank, *pair, demand)
        ]
        yield from sorted(of_step, key=lambda gap: (gap.role, gap.rank))


def _merged(ranks: Mapping[int, StepRecord]) -> dict[str, Digest]:
    """Return the values of all ranks. If the owner of some optimizer state has changed, other ranks
    may keep an old copy. So optimizer state on which the ranks disagree is left out. So is such an
    array, because it describes the local batches."""
    merged: dict[str, Digest] = {}
    disputed = set()
    for rank in sorted(ranks):
        for name, digest in ranks[rank].values.items():
            first = merged.setdefault(name, digest)
            if first.bits != digest.bits and digest.role in (Role.OPTIMIZER, Role.ARRAY):
                disputed.add(name)
    return {name: digest for name, digest in merged.items() if name not in disputed}


def _gaps_of(
    index: int, rank: int, wanted: dict[str, Digest], found: dict[str, Digest], demand: Demand
) -> Iterator[Gap]:
    groups = defaultdict(list)
    for name, digest in (found | wanted).items():
        if digest.role in demand.roles and (demand.is_like or (name in wanted and name in found)):
            pair = wanted.get(name, _NOTHING), found.get(name, _NOTHING)
            groups[digest.role, digest.group].append((name, *pair))
    for (role, group), values in groups.items():
        errors = {name: _error(a, b) for name, a, b in values if a.bits != b.bits}
        if errors:
            length = math.hypot(*(max(_length(a), _length(b)) for _, a, b in values))
            distance = math.hypot(*errors.values()) / length if length else 1.0
            name = max(errors, key=errors.__getitem__)
            sketches = (tensors.get(name, _NOTHING).sketch for tensors in (wanted, found))
            yield Gap(index, role, rank, group, max(distance, sys.float_info.min), name, *sketches)


def _error(a: Digest, b: Digest) -> float:
    return math.hypot(*(x - y for x, y in zip_longest(a.sketch, b.sketch, fillvalue=0.0)))


def _length(digest: Digest) -> float:
    return math.hypot(*digest.sketch)


def noise_of(reference: Recording, again: Recording) -> dict[str, float]:
    """Return the largest distance of each group that differs between two runs without faults."""
    noise: dict[str, float] = {}
    for gap in gaps(reference, again, Demand()):
        noise[gap.group] = max(gap.distance, noise.get(gap.group, 0.0))
    return noise


def _lasting(found: list[Gap]) -> list[Gap]:
    """Leave out the hidden values that are right again in the next step. The script computes them
    anew in each step, so they need not come back."""
    places = {(gap.index_of_step, gap.rank, gap.group) for gap in found}
    return [
        gap
        for gap in found
        if gap.role is not Role.HIDDEN or (gap.index_of_step + 1, gap.rank, gap.group) in places
    ]


def first_gap(reference: Recording, run: Recording, demand: Demand) -> tuple[Gap | None, float]:
    """Return the first difference that is not allowed, and the largest allowed distance of the
    gradients and parameters before it."""
    # One ReLU that rounds to the other side of zero changes a gradient by far more than epsilon.
    epsilon = max(record.epsilon for record in reference.steps[-1].values())
    rounding = min(epsilon ** (1 / 3), MAX_ROUNDING)
    distances = [0.0] * len(reference.steps)
    for gap in _lasting(list(gaps(reference, run, demand))):
        allowed = NOISE_FACTOR * demand.noise.get(gap.group, 0.0)
        if gap.role is Role.RATE:
            allowed += 1e-12 * demand.allows_rounding  # a script may add its terms in another order
        elif demand.allows_rounding:
            earlier = max(distances[: gap.index_of_step], default=0.0)
            allowed = max(allowed, rounding, MAX_GROWTH * earlier)
        if gap.distance > allowed:
            return gap, max(distances)
        if gap.role in (Role.GRADIENT, Role.PARAMETER):
            distances[gap.index_of_step] = max(gap.distance, distances[gap.index_of_step])
    return None, max(distances)


def samples_of(records: Iterable[StepRecord]) -> tuple[int, int]:
    """Return the number of samples that these ranks have together, and a checksum of them."""
    pairs = [(record.num_samples, record.samples) for record in records]
    return sum(number for number, _ in pairs), sum(checksum for _, checksum in pairs)
