"""The choice of the mesh for the next generation, and of the slot for each rank in it.

The sizes (pp, dp, tp) of the mesh depend only on the slots that are alive, and not on the last
mesh. So a job that gets its nodes back also gets its mesh back. The last mesh only influences which
slot gets which place, so that little state has to be moved. The function to call is `choose`.

**The mesh** is the allowed one with the highest expected throughput. The unit of the throughput is
what one slot does that has the whole model. For each (pp, tp), only the best dp is considered:

    throughput = stages * tp * TENSOR_EFFICIENCY ** log2(tp) * total / (ceil(total / dp) + pp - 1)
    total      = pipeline_microbatches * (max_replicas, or dp if there is no such limit)
    stages     = num_layers / ceil(num_layers / pp), or pp if num_layers is not known

A global batch has `total` microbatches. The slowest replica has ceil(total / dp) of them, and all
others wait for it. Its pipeline needs the time of pp - 1 further microbatches to fill and to drain.
All stages wait for the stage with the most layers. Each doubling of the tensor-parallel degree
costs a tenth of the speed inside a node. Across nodes it costs more than it brings, so it is not
allowed: a *group*, which is the tp slots with the same (p, d), is always on one node. The cost of
data parallelism is left out, because all candidates have it.

These estimates only rank the meshes, and do not predict times. Measured step times (`step_s`)
replace the estimates. They are converted to the same unit by the median of their ratio to the
estimates.

If several meshes are equally fast, the one with more replicas is chosen, then the one with the
smaller tp, and then the one with the smaller pp.

Nothing is known about the speed of the meshes of `mesh=`, so the one with the most ranks is chosen.

**The slots** get their places by these rules, in this order:

1. The replicas of a stage are on at least two nodes, so that a replica of each shard survives the
   loss of a node. This rule is left out with `shard_data`: there, ranks with neighbouring d share
   one copy of the state, so they are no replicas of each other.
2. Little state is moved. A slot keeps its place if it can. A slot that has lost its place takes one
   that needs the state it has. A gap in a group is filled from the same node. The method is greedy:
   the rules always hold, but the moved state is minimal only in the usual cases
   (tests/unit/protocol/test_layout.py).
3. With several racks, the free places are filled by the rules of protocol/racks.py. The ranks that
   share a copy of the state stay within a rack, and so does their pipeline if it fits. With
   `mesh=`, the groups of the last axes do.
4. The stages of a replica are next to each other, in the order of the names of the nodes.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import accumulate, chain, groupby, islice
from operator import attrgetter, itemgetter, mul
from statistics import median
from typing import NamedTuple, TypeAlias

from resilient.core.protocol.mesh.layout import Mesh, MeshLayout, Refusal
from resilient.core.protocol.mesh.parallel import Parallel, either
from resilient.core.protocol.model import Slot
from resilient.core.protocol.racks import assign

TENSOR_EFFICIENCY = 0.9
"""The part of its speed that a slot keeps with each doubling of the tensor-parallel degree."""

MIN_GAIN = 1.2
"""The estimated speedup from which the job suggests another depth of the pipeline."""


def choose(
    parallel: Parallel,
    alive: Mapping[str, Collection[int]],
    last: MeshLayout | None = None,
    node_ranks: Mapping[str, int] | None = None,
    racks: Mapping[str, str] | None = None,
) -> MeshLayout | Refusal:
    """Return the fastest allowed mesh for these slots, with the slot of each rank.

    Args:
        alive: for each node, the local ranks of its slots that may have a rank, in any order.
        last: the mesh of the last generation. The place of a slot in it says which state the slot
            has. It may contain slots that are gone.
        node_ranks: the nodes are ordered by these numbers, which default to 0, and then by rack and
            name.
        racks: the rack of each node that has named one, including the nodes that are gone.

    Invariants:
        each slot has at most one rank; a tensor-parallel group is on one node; the same arguments
        give the same result; an additional slot never lowers the throughput.
    """
    given, racks = node_ranks or {}, racks or {}
    nodes = sorted(alive, key=lambda node: (given.get(node, 0), racks.get(node, ""), node))
    here = {node: sorted(set(alive[node])) for node in nodes if alive[node]}
    found = fastest(parallel, {node: len(ranks) for node, ranks in here.items()})
    if isinstance(found, Refusal):
        return found
    throughput, mesh = found
    ground = _survey(here, last)
    if last is not None and last.mesh == mesh and _is_of(last, ground.slots):
        return replace(last, throughput=throughput)
    has_racks = len({racks.get(node) for node in here}) > 1
    ranks = _place(parallel, mesh, ground, last, racks if has_racks else {})
    has_rank = bytearray(len(ground.slots))
    for number in ranks:
        has_rank[number] = 1
    idle = tuple(slot for slot, used in zip(ground.slots, has_rank, strict=True) if not used)
    return MeshLayout(*mesh, tuple([ground.slots[number] for number in ranks]), idle, throughput)


def fastest(parallel: Parallel, num_slots: Mapping[str, int]) -> tuple[float, Mesh] | Refusal:
    """Return the mesh that `choose` would choose, and its throughput.

    Args:
        num_slots: the number of living slots of each node.
    """
    sizes = Counter(number for number in num_slots.values() if number)
    return _fastest(parallel, sizes) or Refusal(_why_none(parallel, sizes))


def advice_on_depth(parallel: Parallel, num_slots: Mapping[str, int]) -> str:
    """Return a line about a depth of the pipeline that would be much faster on these slots, but
    that the script has not allowed. Return "" if there is none.

    A shallower pipeline than all allowed ones is left out, because its stages may not fit.

    Args:
        num_slots: see `fastest`.
    """
    sizes = Counter(number for number in num_slots.values() if number)
    now, allowed = _fastest(parallel, sizes), parallel.pipeline
    if now is None or parallel.listed or allowed == (1,):
        return ""
    estimated = replace(parallel, step_s=())  # measured times cannot judge another depth
    deepest = min(parallel.num_layers or 2 * max(allowed), _num_groups(sizes, 1))
    depths = (pp for pp in range(min(allowed), deepest + 1) if pp not in allowed)
    found = (_fastest(replace(estimated, pipeline=(*allowed, pp)), sizes) for pp in depths)
    rates = [(rate, mesh.pp) for rate, mesh in filter(None, found) if mesh.pp not in allowed]
    rate, depth = max(rates, key=itemgetter(0), default=(0.0, 0))  # a tie gives the shallower one
    more = tuple(sorted((*allowed, depth)))
    if (gain := rate / expected_throughput(parallel, now[1])) < MIN_GAIN:
        return ""
    return (
        f"a pipeline of {depth} stages would be about {gain - 1:.0%} faster on the remaining "
        f"devices. If the model can be divided so, write pipeline={more}"
    )


def expected_throughput(parallel: Parallel, mesh: tuple[int, int, int]) -> float:
    """Return the estimated throughput of a mesh, in slots that have the whole model."""
    pp, dp, tp = mesh
    if parallel.listed:
        return float(pp * dp * tp)
    total = parallel.pipeline_microbatches * (parallel.max_replicas or dp)
    layers = parallel.num_layers or pp
    stages = layers / -(-layers // pp)
    tensor = math.pow(TENSOR_EFFICIENCY, math.log2(tp))
    return stages * total / (-(-total // dp) + pp - 1) * tp * tensor


# -------------------------------------------------------------------------------- the mesh


def _measured(parallel: Parallel) -> dict[Mesh, float]:
    """Return the throughput of the measured meshes, in the unit of the estimates."""
    rates = {Mesh(pp, dp, tp): 1 / seconds for pp, dp, tp, seconds in parallel.step_s}
    if not rates:
        return {}
    unit = median(rate / expected_throughput(parallel, mesh) for mesh, rate in rates.items())
    return {mesh: rate / unit for mesh, rate in rates.items()}


def _pairs(parallel: Parallel) -> Iterator[tuple[int, int]]:
    """Return the allowed pairs (pp, tp), ascending."""
    return ((pp, tp) for pp in sorted(parallel.pipeline) for tp in sorted(parallel.tensor))


def _num_groups(sizes: Mapping[int, int], tp: int) -> int:
    """Return how many tensor-parallel groups fit on the nodes.

    Args:
        sizes: the number of nodes with each number of slots.
    """
    return sum(size // tp * count for size, count in sizes.items())


def _least_replicas(parallel: Parallel, pp: int, tp: int) -> int | None:
    """Return the smallest dp that the limits of the user allow; None if they allow none with any
    number of slots."""
    least = -(-parallel.min_world_size // (pp * tp))
    needed = parallel.least_shards(pp, tp)
    if needed > 1:
        if not parallel.shard_data:
            return None
        least = max(least, needed)
    return None if parallel.max_replicas is not None and least > parallel.max_replicas else least


def _fastest(parallel: Parallel, sizes: Mapping[int, int]) -> tuple[float, Mesh] | None:
    """Return the mesh with the highest throughput, and this throughput; None if no mesh fits."""
    if parallel.listed:
        return _largest_listed(parallel, sizes)
    measured = _measured(parallel)

    def worth(mesh: Mesh) -> tuple[float, int, int, int]:
        rate = measured.get(mesh)
        throughput = expected_throughput(parallel, mesh) if rate is None else rate
        return throughput, mesh.dp, -mesh.tp, -mesh.pp

    candidates: list[Mesh] = []
    for pp, tp in _pairs(parallel):
        least, most = _least_replicas(parallel, pp, tp), _num_groups(sizes, tp) // pp
        if parallel.max_replicas is not None:
            most = min(most, parallel.max_replicas)
        if least is None or most < least:
            continue
        candidates += [
            mesh
            for mesh in measured
            if mesh.pp == pp and mesh.tp == tp and least <= mesh.dp <= most
        ]
        # The mesh with the most replicas is the fastest of those that were not measured.
        unknown = (Mesh(pp, dp, tp) for dp in range(most, least - 1, -1))
        candidates += islice((mesh for mesh in unknown if mesh not in measured), 1)
    if not candidates:
        return None
    best = max(candidates, key=worth)
    return worth(best)[0], best


def _largest_listed(parallel: Parallel, sizes: Mapping[int, int]) -> tuple[float, Mesh] | None:
    """Do the work of `_fastest` for the meshes of a function."""
    found = []
    for series in parallel.listed:
        tp = series.group_size
        axes = series.largest(_num_groups(sizes, tp) * tp)
        if axes is not None and axes.world_size >= parallel.min_world_size:
            pp, _, _ = axes.mesh
            mesh = Mesh(pp, axes.world_size // (pp * tp), tp)
            found.append((expected_throughput(parallel, mesh), mesh))
    return max(found, default=None)


def _why_none(parallel: Parallel, sizes: Mapping[int, int]) -> str:
    """Say why no mesh fits. The text describes the mesh that lacks the fewest slots, and what would
    fit."""
    fullest = max(sizes, default=0)
    if not fullest:
        return "no layout fits: no device is available: wait for a node"
    if parallel.listed:
        smallest = min((series.first for series in parallel.listed), key=attrgetter("world_size"))
        limit = f", min_world_size is {parallel.min_world_size}" * (parallel.min_world_size > 1)
        return (
            f"no layout fits: the smallest mesh of the script is {smallest}{limit}, and the job "
            f"has {_groups(_num_groups(sizes, 1), 1)}: allow another mesh, or wait for more devices"
        )
    lacking: list[tuple[int, int, int, int]] = []
    for pp, tp in _pairs(parallel):
        least = _least_replicas(parallel, pp, tp)
        if least is not None:
            missing = (pp * least - _num_groups(sizes, tp)) * tp
            lacking.append((missing, pp, least, tp))
    missing, pp, least, tp = min(lacking)
    wait = f"wait for {missing} more device{'s' * (missing > 1)}"
    if tp > fullest:
        named = parallel.tensor if tp == min(parallel.tensor) else tp
        need = f"tensor={named} needs {tp} devices on one node, and the fullest has {fullest}"
        wait = "wait for a node"
    else:
        need = f"pp={pp} x dp={least} x tp={tp} needs {_groups(pp * least, tp)}"
        need += f", and there is room for {_num_groups(sizes, tp)}"
    if least > 1 or len(lacking) < len(parallel.tensor) * len(parallel.pipeline):
        need += f" ({_limits(parallel)})"
    return f"no layout fits: {need}: {either([*_what_fits(parallel, sizes), wait])}"


def _groups(number: int, tp: int) -> str:
    if tp == 1:
        return f"{number} device{'s' * (number > 1)}"
    return f"{number} group{'s' * (number > 1)} of {tp} devices, each on one node"


def _limits(parallel: Parallel) -> str:
    """Return the limits that require more slots than the mesh itself."""
    found = []
    if parallel.min_world_size > 1:
        found.append(f"min_world_size={parallel.min_world_size}")
    if parallel.state_bytes is not None:
        found.append(f"state_bytes={parallel.state_bytes} in slot_bytes={parallel.slot_bytes} each")
    return ", ".join(found)


def _what_fits(parallel: Parallel, sizes: Mapping[int, int]) -> Iterator[str]:
    """Yield single changes of the options with which a mesh would fit."""

    def fits(pp: int, tp: int) -> bool:
        least = _least_replicas(parallel, pp, tp)
        return least is not None and pp * least <= _num_groups(sizes, tp)

    # A model that can be divided among a number of ranks can also be divided among each divisor of
    # it.
    for tp in range(max(sizes), 0, -1):
        divides = any(degree % tp == 0 for degree in parallel.tensor)
        if divides and any(fits(pp, tp) for pp in parallel.pipeline):
            yield f"allow tensor={tp}"
            break
    for pp in range(max(parallel.pipeline), 0, -1):
        if any(fits(pp, tp) for tp in parallel.tensor):
            yield f"allow pipeline={pp}"
            break
    if parallel.min_world_size > 1:
        largest = _fastest(replace(parallel, min_world_size=1), sizes)
        if largest is not None:
            yield f"lower min_world_size to {math.prod(largest[1])}"


# -------------------------------------------------------------------------------- who sits where


class _Ground(NamedTuple):
    """The living slots, numbered from 0 in ascending order. Moving 100,000 integers is faster than
    moving 100,000 objects.

    Attributes:
        slots: the slot with each number.
        node: for each number, the number of its node, in the order of the names.
        was: for each number, the rank in the last mesh; -1 if there was none.
    """

    slots: list[Slot]
    node: list[int]
    was: list[int]


_Group: TypeAlias = tuple[int, tuple[int, ...]]
"""The slots of a future tensor-parallel group. First comes the group of the last mesh that most of
them were in, as p * dp + d, or -1; then the numbers of the slots, in the order of t."""


def _survey(here: Mapping[str, list[int]], last: MeshLayout | None) -> _Ground:
    """Number the living slots.

    Args:
        here: the local ranks of each node in ascending order, with the nodes in their order.
    """
    node = [index for index, ranks in enumerate(here.values()) for _ in ranks]
    if last is None:
        slots = [Slot(name, local) for name, ranks in here.items() for local in ranks]
        return _Ground(slots, node, [-1] * len(slots))
    old: dict[tuple[str, int], int] = {slot: rank for rank, slot in enumerate(last.slots)}
    was = [old.get((name, local), -1) for name, ranks in here.items() for local in ranks]
    places = ((name, local) for name, ranks in here.items() for local in ranks)
    slots = [
        Slot(*place) if rank < 0 else last.slots[rank]
        for rank, place in zip(was, places, strict=True)
    ]
    return _Ground(slots, node, was)


def _is_of(layout: MeshLayout, slots: list[Slot]) -> bool:
    """Return whether the layout was made for exactly these slots."""
    if len(layout.slots) + len(layout.idle) != len(slots):
        return False
    return {*layout.slots, *layout.idle}.issuperset(slots)


def _place(
    parallel: Parallel,
    mesh: Mesh,
    ground: _Ground,
    last: MeshLayout | None,
    racks: Mapping[str, str],
) -> list[int]:
    """Return the numbers of the slots in the order of their ranks."""
    grid = _Grid(mesh, ground, last, racks)
    numbers = range(len(ground.slots))
    if last is None:
        groups = [group for of in _by_node(numbers, ground) for group in _cut(of, mesh.tp)]
    elif last.tp == mesh.tp:
        groups = grid.keep(_kept(ground, last))
    else:
        again = (_cut_again(of, mesh.tp, ground, last) for of in _by_node(numbers, ground))
        groups = grid.keep(list(chain.from_iterable(again)))
    if racks:
        grid.fill_by_rack(groups, *_rack_groups(parallel, mesh))
    else:
        grid.fill(groups)
    if not parallel.shard_data and mesh.dp > 1:
        grid.separate_replicas()
    return list(chain.from_iterable(numbers for _, numbers in grid.places))


def _rack_groups(parallel: Parallel, mesh: Mesh) -> tuple[int, list[int]]:
    """Return the arguments `width` and `sizes` of `_Grid.fill_by_rack`."""
    if parallel.listed:
        inner = accumulate(reversed(parallel.axes_of(mesh).sizes), mul)
        return mesh.dp, [size // mesh.tp for size in inner if size % mesh.tp == 0]
    width = parallel.shards_of(*mesh)
    return width, [width, width * mesh.pp]


def _by_node(numbers: Iterable[int], ground: _Ground) -> Iterator[list[int]]:
    """Divide the numbers, which are in ascending order, by node."""
    return (list(of) for _, of in groupby(numbers, ground.node.__getitem__))


def _cut(numbers: list[int], tp: int) -> Iterator[_Group]:
    """Make as many groups as possible of slots that had no group."""
    return ((-1, tuple(numbers[i : i + tp])) for i in range(0, len(numbers) - tp + 1, tp))


def _kept(ground: _Ground, last: MeshLayout) -> list[_Group]:
    """Return the groups of all nodes, if the size of a group has not changed. Complete groups stay
    as they are."""
    tp, node = last.tp, ground.node
    now = [-1] * last.world_size
    for number, rank in enumerate(ground.was):
        if rank >= 0:
            now[rank] = number
    groups: list[_Group] = []
    broken = [number for number, rank in enumerate(ground.was) if rank < 0]
    for origin, first in enumerate(range(0, last.world_size, tp)):
        numbers = now[first : first + tp]
        if min(numbers) >= 0 and node[min(numbers)] == node[max(numbers)]:
            groups.append((origin, tuple(numbers)))
        else:
            broken += [number for number in numbers if number >= 0]
    for numbers in _by_node(sorted(broken), ground):
        groups += _mended(numbers, tp, ground)
    return groups


def _mended(numbers: list[int], tp: int, ground: _Ground) -> Iterator[_Group]:
    """Repair the incomplete groups of one node.

    Those that lost the fewest slots stay. Their gaps are filled first with slots that had no rank,
    and then with slots of groups that do not stay.
    """
    found: dict[int, list[int]] = {}
    loose: list[int] = []
    for number in numbers:
        rank = ground.was[number]
        if rank < 0:
            loose.append(number)
        else:
            found.setdefault(rank // tp, [-1] * tp)[rank % tp] = number
    room = len(numbers) // tp
    ranked = sorted(found.items(), key=lambda item: (item[1].count(-1), item[0]))
    loose += [number for _, places in ranked[room:] for number in places if number >= 0]
    rest = iter(loose)
    for origin, places in ranked[:room]:
        yield origin, tuple(next(rest) if number < 0 else number for number in places)
    yield from _cut(list(rest), tp)


def _cut_again(numbers: list[int], tp: int, ground: _Ground, last: MeshLayout) -> Iterator[_Group]:
    """Make the groups of one node if the size of a group has changed.

    If possible, a group consists of slots of one stage. Each slot gets a place that corresponds to
    the t that it had: the four places t = 0, 1, 2, 3 become (0, 2) and (1, 3).
    """
    stages: dict[int, list[tuple[int, int, int]]] = {}
    mixed: list[int] = []
    for number in numbers:
        rank = ground.was[number]
        if rank < 0:
            mixed.append(number)
        else:
            origin, t = divmod(rank, last.tp)
            stages.setdefault(origin // last.dp, []).append((t, origin, number))
    for _, held in sorted(stages.items()):
        held.sort()
        room = len(held) // tp
        for first in range(room):
            of = held[first : room * tp : room]
            yield of[0][1], tuple([number for _, _, number in of])
        mixed += [number for _, _, number in held[room * tp :]]
    yield from _cut(sorted(mixed), tp)


class _Grid:
    """The places (p, d) of a mesh while they are being filled.

    Attributes:
        places: the group at each place p * dp + d.
        idle: groups that have no place.
    """

    def __init__(
        self, mesh: Mesh, ground: _Ground, last: MeshLayout | None, racks: Mapping[str, str]
    ) -> None:
        self.mesh, self.ground, self.last, self.racks = mesh, ground, last, racks
        self.places: list[_Group] = [_NOBODY] * (mesh.pp * mesh.dp)
        self.idle: list[_Group] = []

    def keep(self, groups: list[_Group]) -> list[_Group]:
        """Put groups at places that need the state that they have. Return the other groups.

        If the stages and shards have not changed, a group keeps its place. Groups beyond the new dp
        fill the gaps of their stage, the highest one first. If the stages have changed, the groups
        come in the order of their nodes.
        """
        (pp, dp, tp), last, places = self.mesh, self.last, self.places
        assert last is not None
        same = (last.pp, last.tp) == (pp, tp)
        moving, others = [], []
        for group in groups:
            p, d = divmod(group[0], last.dp)
            if group[0] < 0:
                others.append(group)
            elif same and d < dp and places[p * dp + d] is _NOBODY:
                places[p * dp + d] = group
            else:
                moving.append(group)
        moving.sort(key=lambda group: (-group[0],) if same else group[1])
        holes = [
            [d for d in reversed(range(dp)) if places[p * dp + d] is _NOBODY] for p in range(pp)
        ]
        if self.racks:  # a gap is left to a new group of its rack, if there is another gap
            new = set(map(self._rack, others))
            holes = [
                sorted(of_stage, key=lambda d: self._last_rack(p * dp + d) not in new)
                for p, of_stage in enumerate(holes)
            ]
        stages = [self._stages_of(stage) for stage in range(last.pp)]
        turns = [0] * last.pp
        for group in moving:
            stage = group[0] // last.dp
            low, high = stages[stage]
            p = low + turns[stage] % (high - low)
            turns[stage] += 1
            if not holes[p]:
                p = next((q for q in range(low, high) if holes[q]), -1)
            if p < 0:
                others.append(group)
            else:
                places[p * dp + holes[p].pop()] = group
        return others

    def fill(self, groups: list[_Group]) -> None:
        """Fill the gaps, one replica after the other, so that the stages of a replica are next to
        each other."""
        pp, dp, _ = self.mesh
        rest = iter(sorted(groups, key=lambda group: group[1]))
        for d in range(dp):
            for place in range(d, pp * dp, dp):
                if self.places[place] is _NOBODY:
                    self.places[place] = next(rest)
        self.idle = list(rest)

    def fill_by_rack(self, groups: list[_Group], width: int, sizes: list[int]) -> None:
        """Fill the gaps so that neighbouring places get the same rack.

        Args:
            width: the number of places of one stage that come before those of the next stage.
            sizes: the numbers of consecutive places, in this order, that belong into one rack.
        """
        (pp, dp, _), places = self.mesh, self.places
        order = sorted(range(pp * dp), key=lambda place: place % dp // width)
        free = {i: self._last_rack(at) for i, at in enumerate(order) if places[at] is _NOBODY}
        taken = [self._rack(group) for group in places if group is not _NOBODY]
        rest = dict(enumerate(sorted(groups, key=lambda group: group[1])))
        for i, index in assign(free, [*map(self._rack, rest.values())], taken, sizes).items():
            places[order[i]] = rest.pop(index)
        self.idle = list(rest.values())

    def separate_replicas(self) -> None:
        """Put the replicas of each stage on at least two nodes, as far as possible.

        If all replicas of a stage are on one node, one of them is exchanged: with an idle group on
        another node, or else with a stage that has two replicas on other nodes. No choice of places
        would leave fewer stages on a single node.
        """
        for p in range(self.mesh.pp):
            nodes = self._nodes(p)
            if any(node != nodes[0] for node in nodes):
                continue
            place = max(self._places_of(p), key=lambda place: (self.places[place][0] < 0, place))
            elsewhere = [i for i, group in enumerate(self.idle) if self._node(group) != nodes[0]]
            if elsewhere:
                best = min(elsewhere, key=lambda i: not self._has(self.idle[i], p))
                self.places[place], self.idle[best] = self.idle[best], self.places[place]
                continue
            for q in range(self.mesh.pp):
                off = [i for i in self._places_of(q) if self._node(self.places[i]) != nodes[0]]
                if len(off) > 1:
                    self._swap(place, off[-1])
                    break

    def _swap(self, one: int, other: int) -> None:
        self.places[one], self.places[other] = self.places[other], self.places[one]

    def _places_of(self, p: int) -> range:
        return range(p * self.mesh.dp, (p + 1) * self.mesh.dp)

    def _node(self, group: _Group) -> int:
        return self.ground.node[group[1][0]]

    def _rack(self, group: _Group) -> str:
        return self.racks.get(self.ground.slots[group[1][0]].node, "")

    def _last_rack(self, place: int) -> str | None:
        """Return the rack that had this place in the last mesh; None if the place is new."""
        (pp, dp, tp), last = self.mesh, self.last
        p, d = divmod(place, dp)
        if last is None or (last.pp, last.tp) != (pp, tp) or d >= last.dp:
            return None
        return self.racks.get(last.slots[(p * last.dp + d) * tp].node, "")

    def _nodes(self, p: int) -> list[int]:
        return [self._node(self.places[place]) for place in self._places_of(p)]

    def _stages_of(self, stage: int) -> tuple[int, int]:
        """Return the new stages first..stop-1 that have layers of this stage of the last mesh."""
        assert self.last is not None
        pp, old = self.mesh.pp, self.last.pp
        return stage * pp // old, -(-(stage + 1) * pp // old)

    def _has(self, group: _Group, p: int) -> bool:
        """Return whether the group has layers of this stage."""
        if self.last is None or group[0] < 0:
            return False
        low, high = self._stages_of(group[0] // self.last.dp)
        return low <= p < high


_NOBODY: _Group = (-1, ())
