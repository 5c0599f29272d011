"""The plan for resharding: which rank sends which part of which tensor when the sharding changes.

Both ends of a transfer compute it from the same sharding metadata, so no rank has to collect a list
of all transfers. A *grid* divides a tensor into cells. The common part of an old cell and a new
cell is a box. Who sends this box depends only on the ranks that have the old cell and on those that
need the new cell. Each rank looks only at the cells that it had, and at those that it needs.

The ranks before and after the change are numbered independently. A `World` says which new ranks
have the data of each old rank. This may be the same process, or others that keep a copy.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from math import prod
from operator import attrgetter
from typing import NamedTuple, TypeAlias

from resilient.core.state.boxes import Box, Even, Span, common, cut, joined, size_of
from resilient.core.state.moving.multimap import MultiMap

PIECE_BYTES = 4 << 20
"""If several ranks could send a box, none of them sends more than this at once."""

FEW = 8
"""If many ranks have a cell and many others need it, only this many of them send it. Then each rank
takes part in the transfers of a few cells only."""


# ---------------------------------------------------------------- placement of a tensor


class Edges(NamedTuple):
    """A dim that is divided at any edges. They are ascending, the first one is 0 and the last one
    the size."""

    edges: tuple[int, ...]

    @property
    def size(self) -> int:
        return self.edges[-1]

    @property
    def parts(self) -> int:
        return len(self.edges) - 1

    def span(self, index: int) -> Span:
        return self.edges[index], self.edges[index + 1]

    def touched(self, start: int, stop: int) -> range:
        return range(bisect_right(self.edges, start) - 1, bisect_left(self.edges, stop))


Split: TypeAlias = Even | Edges


class Holders:
    """The ranks that have each cell of a grid, ascending. The cells are in row-major order.

    Tensors of different sizes can share this object if they are divided among the ranks in the same
    way.
    """

    def __init__(self, cells: Iterable[Sequence[int]]) -> None:
        self.cells = tuple(map(tuple, cells))

    def cells_of(self, rank: int) -> Sequence[int]:
        """Return the cells that this rank has."""
        return self._by_rank.get(rank, ())

    @cached_property
    def _by_rank(self) -> MultiMap:
        return MultiMap((rank, cell) for cell, ranks in enumerate(self.cells) for rank in ranks)


class Grid:
    """How a tensor is divided, and which ranks have the cells. Tensors that are sharded alike share
    it.

    The cells of a rank are all combinations of some cells of each dim. The local tensor of the rank
    consists of these cells, in ascending order. `spans_of` says which ones these are.
    """

    def __init__(self, splits: Sequence[Split], holders: Holders) -> None:
        self.splits = tuple(splits)
        self.holders = holders
        assert len(holders.cells) == prod(split.parts for split in self.splits)
        self._spans_of: dict[int, tuple[tuple[Span, ...], ...]] = {}

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(split.size for split in self.splits)

    @property
    def is_cut(self) -> bool:
        """Whether the tensor is divided, so that a rank may have only a part of it."""
        return len(self.holders.cells) > 1

    def box(self, cell: int) -> Box:
        """Return the box of a cell."""
        spans: list[Span] = []
        for split in reversed(self.splits):
            cell, index = divmod(cell, split.parts)
            spans.append(split.span(index))
        spans.reverse()
        return tuple(spans)

    def touched(self, box: Box) -> list[int]:
        """Return the cells that have a common part with a box, ascending. The box must not be
        empty."""
        cells = [0]
        for split, (start, stop) in zip(self.splits, box, strict=True):
            num = split.parts
            if num > 1:
                indices = split.touched(start, stop)
                cells = [cell * num + index for cell in cells for index in indices]
        return cells

    def num_touched(self, box: Box) -> int:
        """Return the number of cells that have a common part with a box."""
        touched = 1
        for split, (start, stop) in zip(self.splits, box, strict=True):
            if split.parts > 1:
                touched *= len(split.touched(start, stop))
        return touched

    def spans_of(self, rank: int) -> tuple[tuple[Span, ...], ...]:
        """Return for each dim the spans of which the local tensor of the rank consists. They are
        ascending and do not touch each other. If the rank has nothing, some dim has no span."""
        found = self._spans_of.get(rank)
        if found is None:
            indices: list[set[int]] = [set() for _ in self.splits]
            for cell in self.holders.cells_of(rank):
                for dim in reversed(range(len(self.splits))):
                    cell, index = divmod(cell, self.splits[dim].parts)
                    indices[dim].add(index)
            found = tuple(
                joined(split.span(index) for index in sorted(chosen))
                for split, chosen in zip(self.splits, indices, strict=True)
            )
            self._spans_of[rank] = found
        return found


def whole(shape: Sequence[int], ranks: Sequence[int]) -> Grid:
    """Return the grid of a tensor that each of these ranks has as a whole."""
    return Grid([Even(size, 1) for size in shape], Holders([ranks]))


class TensorLayout(NamedTuple):
    """The sharding of one tensor.

    Attributes:
        itemsize: bytes of an element.
    """

    dtype: str
    itemsize: int
    grid: Grid


def overlaid(grids: Sequence[Grid]) -> Grid:
    """Return one grid for several descriptions of the same tensor. A rank has a cell if any
    description says so.

    Raises:
        ValueError: the descriptions have different shapes.
    """
    first, *others = grids
    if not others:
        return first
    if any(grid.shape != first.shape for grid in others):
        raise ValueError(f"different shapes: {sorted({grid.shape for grid in grids})}")
    if all(grid.splits == first.splits for grid in others):
        columns = zip(*(grid.holders.cells for grid in grids), strict=True)
        return Grid(
            first.splits,
            Holders([sorted({r for ranks in column for r in ranks}) for column in columns]),
        )
    splits = [_overlaid_split(grids, dim) for dim in range(len(first.shape))]
    cells: list[set[int]] = [set() for _ in range(prod(split.parts for split in splits))]
    finest = Grid(splits, Holders([()] * len(cells)))
    for grid in grids:
        for cell, ranks in enumerate(grid.holders.cells):
            if ranks and size_of(box := grid.box(cell)):
                for inner in finest.touched(box):
                    cells[inner].update(ranks)
    return Grid(splits, Holders(map(sorted, cells)))


def _overlaid_split(grids: Sequence[Grid], dim: int) -> Split:
    """Return the split of a dim that has an edge wherever one of the grids has one."""
    size = grids[0].shape[dim]
    edges = {0, size}
    for grid in grids:
        split = grid.splits[dim]
        edges.update(split.span(index)[1] for index in range(split.parts))
    return Edges(tuple(sorted(edges)) if size else (0, 0))


# ---------------------------------------------------------------- the plan


class World(NamedTuple):
    """The ranks after the change.

    Attributes:
        nodes: for each new rank, the number of its node.
        where: old rank -> new ranks that have its data. First comes the rank that the process has
            now, then the ranks that keep a copy. Old ranks whose data is lost are left out.
    """

    nodes: Sequence[int]
    where: Mapping[int, Sequence[int]]


class Transfer(NamedTuple):
    """A box of a tensor that one rank sends to another, as one of them sees it.

    Attributes:
        order: the same at both ends, and different for all transfers of a plan. If all ranks do
            their transfers in ascending order, they never wait for each other in a circle.
        peer: the other rank.
        held: at the sender, the old rank whose data contains the box; -1 at the receiver.
    """

    order: tuple[int, ...]
    name: str
    box: Box
    peer: int
    held: int


_order = attrgetter("order")


class LocalCopy(NamedTuple):
    """A box that the rank has already, in the data of the old rank `held`."""

    name: str
    box: Box
    held: int


class ReshardPlan(NamedTuple):
    """What one rank does. Every element that it needs is in exactly one of these lists.

    Attributes:
        kept: tensors for which nothing has to be done, because the data of this old rank has
            exactly the elements and the dtype that the new rank needs.
        missing: boxes that no living rank has.
    """

    sends: list[Transfer]
    receives: list[Transfer]
    copies: list[LocalCopy]
    kept: dict[str, int]
    missing: list[tuple[str, Box]]


def plan(
    old: Mapping[str, TensorLayout], new: Mapping[str, TensorLayout], world: World, rank: int
) -> ReshardPlan:
    """Return what this rank sends, receives and copies.

    A rank uses its own memory if it can, or else the memory of a rank on the same node, or else
    that of any rank. Ranks that could send the same data share the work evenly, except for one
    piece (PIECE_BYTES) for each receiver and each pair of cells.

    The alternative, an all-gather followed by slicing, would need memory for a whole tensor on each
    rank.

    Args:
        old, new: the sharding of all tensors by name, which must be the same on every rank. A
            tensor that is only in `new` is missing. A tensor that is only in `old` is ignored.

    Raises:
        ValueError: a tensor has another shape than before. The message names it.
    Invariant: the plans of all ranks match, and each needed element is written once. Cost: for each
    tensor, the number of cells that overlap with those of the rank. It does not depend on the world
    size.
    """
    return _Planner(world, rank).plan(old, new)


class _Route:
    """Ranks that all need a cell, and the ranks that could send it to any of them.

    The next piece goes to destination j from the candidate j places after the one that has sent the
    least so far. Both ends compute the same result, because both see the same pieces.
    """

    def __init__(self, candidates: Sequence[int], destinations: Sequence[int]) -> None:
        self.candidates = candidates
        self.destinations = destinations
        first = destinations[0]
        num = len(candidates)
        self._loads = [(0, i, (i + first) % num) for i in range(num)]

    def next(self, num_bytes: int) -> int:
        """Return which candidate begins with the next piece."""
        load, tie, index = self._loads[0]
        heapq.heapreplace(self._loads, (load + num_bytes, tie, index))
        return index


class _Relation:
    """What the ranks with an old cell and the ranks that need a new cell mean for this rank: it has
    the data already, no rank has it, it receives it, or it may send it.

    Args:
        num_cells: the number of cells of the new grid.
    """

    def __init__(
        self,
        rank: int,
        nodes: Sequence[int],
        holders: Sequence[int],
        wanting: Sequence[int],
        num_cells: int,
    ) -> None:
        have = set(holders)
        self.is_local = rank in have and rank in wanting
        self.is_missing = not have and rank in wanting
        self.routes: list[tuple[_Route, int]] = []
        """Each route, with the place of this rank among the candidates, or with -1 - its place
        among the destinations."""
        lacking = [other for other in wanting if other not in have]
        if not have or not lacking or (rank not in have and rank not in wanting):
            return
        at_node: dict[int, list[int]] = {}
        for holder in holders:
            at_node.setdefault(nodes[holder], []).append(holder)
        groups: dict[int | None, list[int]] = {}
        for other in lacking:
            groups.setdefault(nodes[other] if nodes[other] in at_node else None, []).append(other)
        for node, destinations in groups.items():
            candidates = holders if node is None else at_node[node]
            most = max(FEW, -(-len(candidates) * FEW // num_cells))
            if len(candidates) > most:
                first = destinations[0] * most % len(candidates)
                candidates = [*candidates[first:], *candidates[:first]][:most]
            if rank in have and rank in candidates:
                self.routes.append((_Route(candidates, destinations), candidates.index(rank)))
            elif rank in destinations:
                self.routes.append(
                    (_Route(candidates, destinations), -1 - destinations.index(rank))
                )

    @property
    def concerns(self) -> bool:
        """Whether this rank has anything to do with the two cells."""
        return self.is_local or self.is_missing or bool(self.routes)


class _Overlap(NamedTuple):
    """The common part of an old and a new cell.

    Attributes:
        cells: the old and the new cell.
        held: see Transfer.
    """

    cells: tuple[int, int]
    box: Box
    size: int
    relation: _Relation
    held: int


class _Geometry(NamedTuple):
    """What the change from one grid to another means for this rank. It is the same for all tensors
    with these grids.

    Attributes:
        same_as: the old rank whose data has the same elements; -1 if there is none.
    """

    parts: list[_Overlap]
    same_as: int


class _Planner:
    """Computes the plan of one rank, and remembers what tensors with the same grids have in
    common."""

    def __init__(self, world: World, rank: int) -> None:
        self._world = world
        self._rank = rank
        self._mine = sorted(
            (old for old, ranks in world.where.items() if rank in ranks),
            key=lambda old: (world.where[old][0] != rank, old),
        )
        self._interned: dict[tuple[int, ...], tuple[int, ...]] = {}
        self._living: dict[tuple[int, int], tuple[int, ...]] = {}
        self._relations: dict[tuple[int, int, int], _Relation] = {}
        self._targets: dict[tuple[int, int], list[int]] = {}
        self._geometries: dict[tuple[int, int], _Geometry] = {}

    def plan(self, old: Mapping[str, TensorLayout], new: Mapping[str, TensorLayout]) -> ReshardPlan:
        found = ReshardPlan([], [], [], {}, [])
        for number, name in enumerate(sorted(new)):
            layout = new[name]
            source = old.get(name)
            if source is None:
                cells = layout.grid.holders.cells_of(self._rank)
                boxes = map(layout.grid.box, cells)
                found.missing.extend((name, box) for box in boxes if size_of(box))
                continue
            key = id(source.grid), id(layout.grid)
            geometry = self._geometries.get(key)
            if geometry is None:
                if source.grid.shape != layout.grid.shape:
                    raise ValueError(
                        f"{name} was of shape {source.grid.shape} and is now of shape "
                        f"{layout.grid.shape}"
                    )
                geometry = self._geometry(source.grid, layout.grid)
                self._geometries[key] = geometry
            is_kept = geometry.same_as >= 0 and source.dtype == layout.dtype
            if is_kept:
                found.kept[name] = geometry.same_as
            for part in geometry.parts:
                relation = part.relation
                if relation.is_local and not is_kept:
                    found.copies.append(LocalCopy(name, part.box, part.held))
                elif relation.is_missing:
                    found.missing.append((name, part.box))
                for route, place in relation.routes:
                    self._move(found, number, name, source.itemsize, part, route, place)
        found.sends.sort(key=_order)
        return found

    def _move(
        self,
        found: ReshardPlan,
        number: int,
        name: str,
        itemsize: int,
        part: _Overlap,
        route: _Route,
        place: int,
    ) -> None:
        """Add the transfers of one overlap, in pieces if several ranks can send it."""
        candidates, destinations = route.candidates, route.destinations
        num = len(candidates)
        pieces: Iterator[Box] = iter((part.box,))
        if num > 1 and part.size * itemsize > PIECE_BYTES:
            pieces = cut(part.box, max(1, PIECE_BYTES // itemsize))
        for index, box in enumerate(pieces):
            first = route.next(size_of(box) * itemsize) if num > 1 else 0
            if place < 0:
                destination = -1 - place
                peer = candidates[(first + destination) % num]
                order = (number, *part.cells, index, self._rank)
                found.receives.append(Transfer(order, name, box, peer, -1))
                continue
            for destination in range((place - first) % num, len(destinations), num):
                peer = destinations[destination]
                order = (number, *part.cells, index, peer)
                found.sends.append(Transfer(order, name, box, peer, part.held))

    def _geometry(self, old: Grid, new: Grid) -> _Geometry:
        """Return the overlaps of the two grids that concern this rank."""
        parts: list[_Overlap] = []
        had: dict[int, int] = {}
        for held in self._mine:
            for cell in old.holders.cells_of(held):
                had.setdefault(cell, held)
        for cell, held in had.items():
            box = old.box(cell)
            if not size_of(box):
                continue
            holders = self._holders(old, cell)
            targets = self._targets_of(holders, new.holders)
            if len(targets) > new.num_touched(box):
                targets = new.touched(box)
            for target in targets:
                self._add(parts, (cell, target), box, new.box(target), holders, new, held)
        for target in new.holders.cells_of(self._rank):
            box = new.box(target)
            if not size_of(box):
                continue
            for cell in old.touched(box):
                if cell not in had:
                    holders = self._holders(old, cell)
                    self._add(parts, (cell, target), old.box(cell), box, holders, new, -1)
        parts.sort(key=lambda part: part.cells)
        same = (held for held in self._mine if self._is_same(old, held, new))
        return _Geometry(parts, next(same, -1))

    def _is_same(self, old: Grid, held: int, new: Grid) -> bool:
        """Return whether the data of the old rank has exactly the elements that this rank needs."""
        had, wanted = old.holders.cells_of(held), new.holders.cells_of(self._rank)
        if len(had) == len(wanted) == 1:
            return old.box(had[0]) == new.box(wanted[0])
        return bool(had and wanted) and old.spans_of(held) == new.spans_of(self._rank)

    def _add(
        self,
        parts: list[_Overlap],
        cells: tuple[int, int],
        old_box: Box,
        new_box: Box,
        holders: tuple[int, ...],
        new: Grid,
        held: int,
    ) -> None:
        relation = self._relation(holders, new.holders, cells[1])
        if relation.concerns:
            box = common(old_box, new_box)
            size = size_of(box)
            if size:
                parts.append(_Overlap(cells, box, size, relation, held))

    def _targets_of(self, holders: tuple[int, ...], new: Holders) -> list[int]:
        """Return the new cells that may concern this rank, which is one of the holders."""
        key = id(holders), id(new)
        found = self._targets.get(key)
        if found is None:
            found = [
                cell
                for cell in range(len(new.cells))
                if self._relation(holders, new, cell).concerns
            ]
            self._targets[key] = found
        return found

    def _relation(self, holders: tuple[int, ...], new: Holders, cell: int) -> _Relation:
        wanting = self._intern(new.cells[cell])
        key = id(holders), id(wanting), len(new.cells)
        found = self._relations.get(key)
        if found is None:
            found = _Relation(self._rank, self._world.nodes, holders, wanting, len(new.cells))
            self._relations[key] = found
        return found

    def _holders(self, old: Grid, cell: int) -> tuple[int, ...]:
        """Return the new ranks that have the data of the ranks that had the old cell."""
        key = id(old.holders), cell
        found = self._living.get(key)
        if found is None:
            where = self._world.where
            ranks = {new for held in old.holders.cells[cell] for new in where.get(held, ())}
            found = self._living[key] = self._intern(tuple(sorted(ranks)))
        return found

    def _intern(self, ranks: tuple[int, ...]) -> tuple[int, ...]:
        """Return one object for equal tuples of ranks, so that they can be compared by identity."""
        return self._interned.setdefault(ranks, ranks)
