"""Joins the manifests of all parts to the *layouts*, which say who has which box of each tensor.

A *holder* is the number of a rank or of a shard. The entries of most holders differ only in their
positions on the mesh axes. So a holder sends these positions apart from its *table*, which has all
the rest. Equal tables are sent and read only once, however many ranks the job has.

Tensors with the same name are pieces or replicas of the same tensor. If the names are those in the
whole model ("layers.7.weight"), a parameter can move to another pipeline stage.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import pairwise, product
from math import prod
from operator import attrgetter
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from resilient.core.state.boxes import Even, MeshAxis, Span, divided
from resilient.core.state.encoding import decode, dtype_of, encode
from resilient.core.state.fingerprint import digest_of
from resilient.core.state.gather import gather_grouped
from resilient.core.state.manifest import Entry, Manifest, Mesh, with_parameter
from resilient.core.state.moving.holders import Pieces, ShardMap, TensorHolders, on_mesh, pieces_of
from resilient.core.state.moving.reshard_plan import (
    Edges,
    Grid,
    Holders,
    Split,
    TensorLayout,
    overlaid,
    whole,
)
from resilient.errors import ConfigError

_Axes: TypeAlias = tuple[MeshAxis, ...]


class _Table(msgspec.Struct, frozen=True, array_like=True):
    """The tensors of a holder, without its positions.

    Attributes:
        entries: each one has no axes, but their index in `axes` and in `_Holder.positions`.
        orders: see `exchange`.
    """

    entries: dict[str, tuple[Entry, int]]
    axes: list[_Axes]
    aliases: dict[str, str]
    orders: Sequence[int]


class _Holder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    number: int
    positions: tuple[tuple[int, ...], ...]


class Layouts(NamedTuple):
    """The sharding of all tensors.

    Attributes:
        tensors: the sharding of each tensor, by name.
        entries: each describes the whole tensor.
        aliases: see `Manifest`.
        tables: these bytes are equal if all holders have the same tensors and the same boxes.
        orders: the orders of each holder; see `exchange`.
        outsiders: for each tensor on a smaller mesh, the holders that have it without an element.
    """

    tensors: dict[str, TensorLayout]
    entries: dict[str, Entry]
    aliases: dict[str, str]
    tables: bytes = b""
    orders: Mapping[int, tuple[int, ...]] = {}
    outsiders: Mapping[str, frozenset[int]] = {}

    def find(self, name: str, parameter: str = "") -> str | None:
        """Return the name under which a tensor is listed, or None.

        Args:
            parameter: that to which the tensor belongs, if it is optimizer state.
        """
        if name not in self.tensors and parameter in self.aliases:
            name = with_parameter(name, parameter, self.aliases[parameter])
        name = self.aliases.get(name, name)
        return name if name in self.tensors else None

    def add_whole(self, name: str, entry: Entry, holders: Iterable[int]) -> None:
        """List a tensor that each of these holders has as a whole."""
        self.entries[name] = entry
        self.tensors[name] = _layout_of(entry, whole(entry.shape, sorted(holders)))

    def shard_map(self, mesh: Mesh, unfit: Container[str]) -> ShardMap:
        """Return the shards that follow from the layouts of the ranks of a mesh.

        Args:
            unfit: the parameters that may differ between the ranks, whatever their layouts say.
        """
        ranks, found, tensors = range(prod(mesh)), {}, {}
        for name, layout in self.tensors.items():
            holders, entry = layout.grid.holders, self.entries[name]
            key = id(holders), (outside := self.outsiders.get(name, frozenset()))
            if key not in found:
                found[key] = _pieces_in(holders, outside, len(ranks))
            is_fit = entry.kind == "parameters" and name not in unfit
            tensors[name] = TensorHolders(found[key], entry.num_bytes if is_fit else 0)
        orders = [self.orders[rank] for rank in ranks]
        return on_mesh(mesh, tensors, orders, digest_of(self.tables))


def _pieces_in(holders: Holders, outsiders: Container[int], size: int) -> Pieces:
    """Return numbers that are equal for ranks with the same cells. An outsider has no cell, but it
    has the tensor."""
    cells: list[tuple[int, ...]] = [()] * size
    for cell, ranks in enumerate(holders.cells):
        for rank in ranks:
            cells[rank] += (cell,)
    return pieces_of(own if own or rank in outsiders else None for rank, own in enumerate(cells))


def exchange(manifests: Mapping[int, Manifest], group: Any, orders: Sequence[int] = ()) -> Layouts:
    """Return the layouts of the parts that all ranks have together. Collective.

    Args:
        manifests: those that this rank has, by holder.
        group: None: this process is alone.
        orders: for each optimizer, a checksum of the order of its parameters. A part can be used
            as a whole only if these are the same, too.

    Raises:
        ConfigError: holders have tensors with the same name, but different shapes or dtypes. All
            ranks raise this error, and the message names the tensor.
    """
    own = [_table_of(manifest, number, orders) for number, manifest in manifests.items()]
    tables = gather_grouped(own, _Holder, group)
    found: dict[str, list[tuple[Entry, Grid]]] = {}
    aliases: dict[str, str] = {}
    of_holders: dict[int, tuple[int, ...]] = {}
    outsiders: dict[str, frozenset[int]] = {}
    for data, holders in tables.items():
        table: _Table = decode(data, _Table)
        grids = _Grids(table.axes, holders)
        aliases = table.aliases | aliases
        of_holders |= dict.fromkeys((holder.number for holder in holders), tuple(table.orders))
        for name, (entry, index) in table.entries.items():
            found.setdefault(name, []).append((entry, grids.of_entry(entry, index)))
            if outside := grids.outsiders.get(index):
                outsiders[name] = outsiders.get(name, frozenset()) | outside
    return Layouts(
        _merge(found),
        {name: _whole(layout[0][0]) for name, layout in found.items()},
        {alias: name for alias, name in aliases.items() if alias not in found},
        encode(tables),
        of_holders,
        outsiders,
    )


def _whole(entry: Entry) -> Entry:
    return replace(entry, span=None) if entry.span else entry


def _table_of(manifest: Manifest, number: int, orders: Sequence[int]) -> tuple[bytes, _Holder]:
    indexes: dict[_Axes, int] = {}
    entries = {
        name: (
            replace(entry, local_shape=entry.shape, axes=(), device="cpu", is_frozen=False),
            indexes.setdefault(entry.axes, len(indexes)),
        )
        for name, entry in sorted(manifest.entries.items())
    }
    axes = [tuple(axis._replace(position=0) for axis in index) for index in indexes]
    table = _Table(entries, axes, dict(sorted(manifest.aliases.items())), orders)
    positions = tuple(tuple(axis.position for axis in of_tensor) for of_tensor in indexes)
    return encode(table), _Holder(number, positions)


def _merge(found: Mapping[str, Sequence[tuple[Entry, Grid]]]) -> dict[str, TensorLayout]:
    """Return the sharding of each tensor, given its entry and its grid in each table."""
    layouts = {}
    grids: dict[tuple[int, ...], Grid] = {}
    for name, listed in found.items():
        first, _ = listed[0]
        for other, _ in listed[1:]:
            if (other.shape, other.dtype) != (first.shape, first.dtype):
                raise ConfigError(
                    f"{name} is {first.dtype} of shape {first.shape} on some ranks and "
                    f"{other.dtype} of shape {other.shape} on others"
                )
        if (key := tuple(id(grid) for _, grid in listed)) not in grids:
            grids[key] = overlaid([grid for _, grid in listed])
        layouts[name] = _layout_of(first, grids[key])
    return layouts


def _layout_of(entry: Entry, grid: Grid) -> TensorLayout:
    return TensorLayout(entry.dtype, dtype_of(entry.dtype).itemsize, grid)


class _Cut(NamedTuple):
    """The way in which mesh axes divide a dim of a tensor.

    Attributes:
        split: the cells of the dim.
        cells: the cells that a holder has, for each place on these mesh axes in row-major order.
            None: the holder at place i has cell i.
    """

    split: Split
    cells: tuple[Sequence[int], ...] | None


class _Grids:
    """Computes the grids of one table, and reuses them for tensors that are sharded alike.

    Attributes:
        outsiders: for the index of the axes of each grid, the holders that lie beyond these axes.
    """

    def __init__(self, axes: Sequence[_Axes], holders: Sequence[_Holder]) -> None:
        self._axes, self._holders = axes, holders
        self.outsiders: dict[int, set[int]] = {}
        self._grids: dict[Any, Grid] = {}
        self._assigned: dict[Any, Holders] = {}

    def of_entry(self, entry: Entry, index: int) -> Grid:
        """Return the grid of a tensor whose axes have this index."""
        if entry.span is None:
            return self.grid(entry.shape, index)
        if (key := (entry.shape, entry.span)) not in self._grids:
            edges = sorted({0, *entry.span, *entry.shape})
            ranks = sorted({holder.number for holder in self._holders})
            cells = (ranks if span == entry.span else () for span in pairwise(edges))
            self._grids[key] = Grid([Edges(tuple(edges))], Holders(cells))
        return self._grids[key]

    def grid(self, shape: tuple[int, ...], index: int) -> Grid:
        """Return the grid of a tensor that has the axes with this index."""
        if (shape, index) not in self._grids:
            axes = self._axes[index]
            cuts = [
                _cut(n, [axis for axis in axes if axis.dim == dim]) for dim, n in enumerate(shape)
            ]
            key = index, *((cuts[axis.dim].split.parts, cuts[axis.dim].cells) for axis in axes)
            if key not in self._assigned:
                self._assigned[key] = self._assign(cuts, index)
            self._grids[shape, index] = Grid([cut.split for cut in cuts], self._assigned[key])
        return self._grids[shape, index]

    def _assign(self, cuts: Sequence[_Cut], index: int) -> Holders:
        """Return the holders of each cell."""
        axes = self._axes[index]
        owners: list[list[int]] = [[] for _ in range(prod(cut.split.parts for cut in cuts))]
        dims = {axis.dim for axis in axes}  # each other dim has one cell
        cut_dims = [(dim, cut) for dim, cut in enumerate(cuts) if dim in dims]
        for holder in sorted(self._holders, key=attrgetter("number")):
            places = [0] * len(cuts)
            for axis, position in zip(axes, holder.positions[index], strict=True):
                if position >= axis.size:
                    self.outsiders.setdefault(index, set()).add(holder.number)
                    break
                places[axis.dim] = places[axis.dim] * axis.size + position
            else:
                for cell in _cells_at(cut_dims, places):
                    if holder.number not in owners[cell][-1:]:  # two ranks may offer one shard
                        owners[cell].append(holder.number)
        return Holders(owners)


def _cells_at(cuts: Sequence[tuple[int, _Cut]], places: Sequence[int]) -> Sequence[int]:
    """Return the cells of a holder, given its place on the mesh axes of each dim.

    Args:
        cuts: the dims that have mesh axes, ascending, each with its cut.
    """
    cells: Sequence[int] = (0,)
    for number, (dim, cut) in enumerate(cuts):
        chosen = (places[dim],) if cut.cells is None else cut.cells[places[dim]]
        parts = cut.split.parts
        cells = [cell * parts + index for cell in cells for index in chosen] if number else chosen
    return cells


def _cut(size: int, axes: Sequence[MeshAxis]) -> _Cut:
    """Return how these mesh axes divide a dim."""
    if not axes or not size:
        return _Cut(Even(size, 1), ((0,),) * prod(axis.size for axis in axes))
    if len(axes) == 1 and axes[0].split_factor == 1:
        return _Cut(Even(size, axes[0].size), None)
    shares: list[tuple[Span, ...]] = [((0, size),)]
    for axis in axes:
        places = [axis._replace(position=position) for position in range(axis.size)]
        shares = [divided(spans, place) for spans, place in product(shares, places)]
    edges = sorted({0, size}.union(*(span for spans in shares for span in spans)))
    begins = {start: index for index, start in enumerate(edges)}
    cells = (
        tuple(cell for start, stop in spans for cell in range(begins[start], begins[stop]))
        for spans in shares
    )
    return _Cut(Edges(tuple(edges)), tuple(cells))
