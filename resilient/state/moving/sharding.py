"""Describes which rank has which part of each tensor: the sharding metadata of a generation.

Each rank describes its tensors in a *table*, with the name, shape and dtype of each tensor. For a
DTensor, the table also refers to the mesh and the placements, from which every rank can compute all
parts. The ranks exchange their tables once in each generation (`exchange`). Each part of the state
includes the tables of all ranks, as bytes. So after a fault, the parts of dead ranks are still
known.

Plain tensors with the same name are replicas of each other. The caller chooses the names. If they
are the names in the whole model ("layers.7.weight"), parameters and their optimizer state can move
to another pipeline stage.

The tables are made in `protect`. Optimizer state and plain buffers may appear or change later, so
each part describes these itself: see `with_states` and late_buffers.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from math import prod
from typing import Any, NamedTuple, TypeAlias

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor, Replicate, Shard

from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.state.encoding import check_tensor, dtype_name, dtype_of
from resilient.state.gather import gather_distinct, group_of
from resilient.state.moving import reshard_plan
from resilient.state.moving.reshard_plan import (
    Edges,
    Even,
    Grid,
    Holders,
    Span,
    Split,
    TensorLayout,
)
from resilient.state.objects.optimizers import label_of
from resilient.state.snapshot import local_of
from resilient.torch_private.tensors import strided_split_factor

State: TypeAlias = Mapping[str, Tensor]
"""Plain tensors and DTensors by name."""


class _Tensor(msgspec.Struct, frozen=True, array_like=True):
    """A tensor of a rank.

    Attributes:
        mesh: index in the meshes of the rank. -1: the rank has the whole tensor.
        placements: index in the placements of the table.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    mesh: int = -1
    placements: int = -1


class _Table(msgspec.Struct, frozen=True, array_like=True):
    """The tensors of one rank.

    The table does not say which ranks are in its meshes, so replicas have equal tables.

    Attributes:
        placements: (dim, split factor) for each mesh axis. The dim is -1 for Replicate. The split
            factor is 0, except for the placements that FSDP creates for tensor-parallel parameters.
        aliases: name -> the name under which the same memory is listed.
        orders: see `exchange`.
    """

    tensors: list[_Tensor]
    placements: list[tuple[tuple[int, int], ...]]
    aliases: dict[str, str]
    orders: tuple[int, ...] = ()


class _Mesh(msgspec.Struct, frozen=True, array_like=True):
    """A device mesh.

    Attributes:
        ranks: the ranks in the process group, in row-major order. -1: a process outside this group.
    """

    shape: tuple[int, ...]
    ranks: tuple[int, ...]


class _Tables(msgspec.Struct, frozen=True, array_like=True):
    """The tables of a generation.

    Attributes:
        tables, meshes: without duplicates.
        ranks: for each rank, the index of its table and the index of its meshes.
    """

    tables: list[_Table]
    meshes: list[list[_Mesh]]
    ranks: list[tuple[int, int]]


class Layouts(NamedTuple):
    """The sharding of all tensors in a generation.

    Attributes:
        tensors: the sharding of each tensor, by name.
        aliases: see `_Table`.
    """

    tensors: dict[str, TensorLayout]
    aliases: dict[str, str]

    def find(self, name: str) -> str | None:
        """Return the name under which a tensor is listed, or None. For optimizer state, also try
        the aliases of its parameter."""
        if name in self.tensors:
            return name
        base, slash, key = name.rpartition("/")
        found = self.aliases.get(name)
        if found is None and slash and base in self.aliases:
            found = f"{self.aliases[base]}/{key}"
        return found if found in self.tensors else None

    def grid_of_param(self, label: str) -> Grid:
        """Return the grid of the parameter to which some optimizer state belongs.

        Raises:
            CheckpointCorrupt: no table lists this parameter.
        """
        if (name := self.find(label.rpartition("/")[0])) is None:
            raise CheckpointCorrupt(f"{label} is state of a parameter that no table lists")
        return self.tensors[name].grid

    def is_cut(self, name: str) -> bool:
        """Return whether a tensor is listed, and is divided among the ranks."""
        listed = self.find(name)
        return listed is not None and self.tensors[listed].grid.is_cut


def exchange(state: State, group: Any = None, orders: Sequence[int] = ()) -> bytes:
    """Return the tables of all ranks in the group. The result is the same on each of them.
    Collective.

    Equal tables are sent only once.

    Args:
        orders: for each optimizer, a checksum of the order of its parameters. A part refers to them
            by position. So it can be used as a whole only if these are the same, too.

    Raises:
        ConfigError: a tensor of some rank cannot be described. All ranks raise this error, and the
            message names the tensor.
    """
    table, meshes, problem = b"", b"", ""
    try:
        table, meshes = _describe(state, group, tuple(orders))
    except ConfigError as error:
        problem = str(error)
    problems, all_tables, all_meshes = gather_distinct([problem.encode(), table, meshes], group)
    for rank, text in enumerate(problems):
        if text:
            raise ConfigError(f"rank {rank}: {text.decode()}")
    distinct_tables = {data: i for i, data in enumerate(dict.fromkeys(all_tables))}
    distinct_meshes = {data: i for i, data in enumerate(dict.fromkeys(all_meshes))}
    places = zip(
        map(distinct_tables.__getitem__, all_tables),
        map(distinct_meshes.__getitem__, all_meshes),
        strict=True,
    )
    return msgspec.msgpack.encode(
        _Tables(
            [msgspec.msgpack.decode(t, type=_Table) for t in distinct_tables],
            [msgspec.msgpack.decode(m, type=list[_Mesh]) for m in distinct_meshes],
            list(places),
        )
    )


def layouts_of(tables: bytes) -> Layouts:
    """Return the sharding of all tensors that the tables describe.

    Raises:
        CheckpointCorrupt: the tables cannot be read, or contradict each other.
        ConfigError: ranks have tensors with the same name, but different shapes or dtypes. The
            message names the tensor.
    """
    try:
        found = msgspec.msgpack.decode(tables, type=_Tables)
        return _merge(found)
    except (msgspec.MsgspecError, IndexError, AssertionError) as error:
        raise CheckpointCorrupt(f"the sharding metadata cannot be read: {error}") from None


def _describe(state: State, group: Any, orders: tuple[int, ...]) -> tuple[bytes, bytes]:
    """Return the encoded table and the encoded meshes of this rank."""
    group_ranks = {r: i for i, r in enumerate(dist.get_process_group_ranks(group_of(group)))}
    meshes: dict[_Mesh, int] = {}
    known: dict[int, _Mesh] = {}
    placements: dict[tuple[tuple[int, int], ...], int] = {}
    tensors: list[_Tensor] = []
    aliases: dict[str, str] = {}
    seen: dict[Any, str] = {}
    own_meshes: list[_Mesh] = []
    rank = dist.get_rank(group_of(group))
    maps = _Maps()
    for name in sorted(state):
        tensor = state[name]
        local = local_of(tensor)
        check_tensor(local, name)
        memory = memory_of(local)
        if local.numel() and seen.setdefault(memory, name) != name:
            aliases[name] = seen[memory]
            continue
        dtype = dtype_name(tensor.dtype)
        if not isinstance(tensor, DTensor):
            tensors.append(_Tensor(name, tuple(tensor.shape), dtype))
            continue
        mesh = _mesh_of(tensor, known, group_ranks)
        if mesh not in meshes:
            meshes[mesh] = len(meshes)
            own_meshes.append(mesh)
        combination = tuple(_placement(name, placement) for placement in tensor.placements)
        placements.setdefault(combination, len(placements))
        entry = _Tensor(name, tuple(tensor.shape), dtype, meshes[mesh], placements[combination])
        tensors.append(entry)
        grid = maps.grid(entry.shape, combination, [own_meshes[entry.mesh]])
        expected = tuple(sum(b - a for a, b in spans) for spans in grid.spans_of(rank))
        if local.numel() != prod(expected) or (local.numel() and tuple(local.shape) != expected):
            raise ConfigError(
                f"{name} has a local tensor of shape {tuple(local.shape)}, but its placements "
                f"{tensor.placements} require {expected}: it cannot be resharded"
            )
    table = msgspec.msgpack.encode(_Table(tensors, list(placements), aliases, orders))
    return table, msgspec.msgpack.encode(own_meshes)


def _mesh_of(tensor: DTensor, known: dict[int, _Mesh], group_ranks: Mapping[int, int]) -> _Mesh:
    """Return the description of a DTensor's mesh.

    Args:
        known: descriptions by the id of the mesh. A new one is added.
        group_ranks: global rank -> rank in the group.
    """
    mesh = tensor.device_mesh
    if id(mesh) not in known:
        ranks = mesh.mesh.reshape(-1).tolist()
        known[id(mesh)] = _Mesh(tuple(mesh.shape), tuple(group_ranks.get(r, -1) for r in ranks))
    return known[id(mesh)]


def _placement(name: str, placement: Any) -> tuple[int, int]:
    """Return (dim, split factor) of a placement; see `_Table`.

    Raises:
        ConfigError: it is neither Shard nor Replicate.
    """
    if isinstance(placement, Replicate):
        return -1, 0
    if (factor := strided_split_factor(placement)) is not None:
        return placement.dim, factor
    if type(placement) is Shard:
        return placement.dim, 0
    raise ConfigError(f"{name} is placed as {placement}: only Shard and Replicate can be kept")


def memory_of(local: Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tensors with the same elements of the same memory."""
    address = local.data_ptr() or id(local.untyped_storage())  # a hollow tensor has none
    return local.device, address, local.dtype, tuple(local.shape), local.stride()


class _Cut(NamedTuple):
    """How mesh axes divide a dim of a tensor.

    Attributes:
        split: the cells of the dim.
        cells: the cells that a rank has, for each place on these mesh axes in row-major order.
            None: the rank at place i has cell i.
        pattern: equal if the cells are assigned in the same way, also if the sizes of the dims
            differ.
    """

    split: Split
    cells: list[list[int]] | None
    pattern: Any


class _Maps:
    """Computes grids from placements, and reuses them for tensors that are sharded alike."""

    def __init__(self) -> None:
        self._grids: dict[Any, Grid] = {}
        self._holders: dict[Any, Holders] = {}
        self._cuts: dict[Any, _Cut] = {}

    def grid(
        self,
        shape: tuple[int, ...],
        kind: Sequence[tuple[int, int]],
        meshes: Sequence[_Mesh],
        key: Any = None,
        only: frozenset[int] | None = None,
    ) -> Grid:
        """Return the grid of a tensor that has the same placements on each of these meshes.

        Args:
            kind: (dim, split factor) for each mesh axis.
            meshes: all have the same shape.
            key: identifies `meshes` and `only` in the cache. This is faster than comparing them.
            only: the ranks that have the tensor. Other ranks of the meshes are ignored.
        """
        key = (key if key is not None else tuple(meshes), tuple(kind))
        found = self._grids.get((key, shape))
        if found is None:
            sizes = meshes[0].shape
            axes = [[a for a, (d, _) in enumerate(kind) if d == dim] for dim in range(len(shape))]
            cuts = [
                self._cut(size, tuple((sizes[a], kind[a][1]) for a in dim_axes))
                for size, dim_axes in zip(shape, axes, strict=True)
            ]
            pattern = tuple(cut.pattern for cut in cuts if cut.split.parts > 1)
            holders = self._holders.get((key, pattern))
            if holders is None:
                holders = self._holders[key, pattern] = _assign(cuts, axes, meshes, only)
            found = self._grids[key, shape] = Grid([cut.split for cut in cuts], holders)
        return found

    def _cut(self, size: int, axes: tuple[tuple[int, int], ...]) -> _Cut:
        found = self._cuts.get((size, axes))
        if found is None:
            found = self._cuts[size, axes] = _cut(size, axes)
        return found


def _cut(size: int, axes: tuple[tuple[int, int], ...]) -> _Cut:
    """Return how mesh axes divide a dim.

    Args:
        axes: (number of ranks, split factor) of each axis that divides the dim.
    """
    if not axes or not size:
        return _Cut(Even(size, 1), [[0]] * prod(num for num, _ in axes), None)
    if len(axes) == 1 and axes[0][1] < 2:
        return _Cut(Even(size, axes[0][0]), None, axes[0][0])
    parts: list[list[Span]] = [[(0, size)]]
    for num, factor in axes:
        parts = [piece for part in parts for piece in _split(part, num, max(1, factor))]
    edges = sorted({0, size}.union(*({*span} for part in parts for span in part)))
    begins = {start: index for index, start in enumerate(edges)}
    cells = [
        [cell for start, stop in part for cell in range(begins[start], begins[stop])]
        for part in parts
    ]
    return _Cut(Edges(tuple(edges)), cells, (len(edges), tuple(map(tuple, cells))))


def _split(part: list[Span], num: int, factor: int) -> Iterator[list[Span]]:
    """Divide a part of a dim again, among the ranks of a further mesh axis.

    The part is first divided into `factor` chunks, and each rank gets a chunk of each of them. For
    a plain Shard, the factor is 1. The sizes of the chunks are those of `torch.chunk`.

    Args:
        part: the spans of which the part consists.
        num: the number of ranks.
    """
    size = sum(stop - start for start, stop in part)
    outer = Even(size, factor)
    for index in range(num):
        found: list[Span] = []
        for number in range(factor):
            start, stop = outer.span(number)
            first, last = Even(stop - start, num).span(index)
            found += _slice(part, start + first, start + last)
        yield [*reshard_plan.joined(found)]


def _slice(part: list[Span], first: int, last: int) -> Iterator[Span]:
    """Return the spans that contain the elements first..last-1 of a part."""
    before = 0
    for start, stop in part:
        begin, end = max(first - before, 0), min(last - before, stop - start)
        if begin < end:
            yield start + begin, start + end
        before += stop - start


def _assign(
    cuts: Sequence[_Cut],
    axes: Sequence[list[int]],
    meshes: Sequence[_Mesh],
    only: frozenset[int] | None,
) -> Holders:
    """Return which ranks have each cell.

    Args:
        axes: for each dim, the mesh axes that divide it.
    """
    parts = [cut.split.parts for cut in cuts]
    owners: list[set[int]] = [set() for _ in range(prod(parts))]
    sizes = meshes[0].shape
    for place, coordinates in enumerate(product(*map(range, sizes))):
        ranks = [m.ranks[place] for m in meshes]
        ranks = [r for r in ranks if r >= 0 and (only is None or r in only)]
        if not ranks:
            continue
        chosen = []
        for dim, dim_axes in enumerate(axes):
            number = 0
            for axis in dim_axes:
                number = number * sizes[axis] + coordinates[axis]
            cells = cuts[dim].cells
            chosen.append([number] if cells is None else cells[number])
        for combination in product(*chosen):
            cell = 0
            for num, index in zip(parts, combination, strict=True):
                cell = cell * num + index
            owners[cell].update(ranks)
    return Holders([sorted(ranks) for ranks in owners])


def _entries_by_name(tables: _Tables) -> dict[str, list[tuple[_Tensor, Grid]]]:
    """Return the entries of each tensor, each with its grid on the ranks that have this table."""
    maps = _Maps()
    found: dict[str, list[tuple[_Tensor, Grid]]] = {}
    wholes: dict[tuple[int, tuple[int, ...]], Grid] = {}
    for number, table in enumerate(tables.tables):
        ranks = [rank for rank, (index, _) in enumerate(tables.ranks) if index == number]
        own, only = Holders([ranks]), frozenset(ranks)
        variants = [tables.meshes[i] for i in sorted({tables.ranks[rank][1] for rank in ranks})]
        num_meshes = min(map(len, variants))
        meshes = [
            list(dict.fromkeys(variant[i] for variant in variants)) for i in range(num_meshes)
        ]
        for tensor in table.tensors:
            if tensor.mesh < 0:
                place = number, tensor.shape
                if place not in wholes:
                    wholes[place] = Grid([Even(size, 1) for size in tensor.shape], own)
                grid = wholes[place]
            else:
                grid = maps.grid(
                    tensor.shape,
                    table.placements[tensor.placements],
                    meshes[tensor.mesh],
                    key=(number, tensor.mesh),
                    only=only,
                )
            found.setdefault(tensor.name, []).append((tensor, grid))
    return found


def _merge(tables: _Tables) -> Layouts:
    """Return the sharding that all tables describe together.

    Entries with the same name describe parts, or replicas, of the same tensor. The tables could not
    show that two different tensors are meant. So the caller must use the names of the whole model.
    """
    aliases: dict[str, str] = {}
    for table in tables.tables:
        for name, alias in table.aliases.items():
            aliases.setdefault(name, alias)
    layouts: dict[str, TensorLayout] = {}
    overlaid: dict[tuple[int, ...], Grid] = {}
    for name, entries in _entries_by_name(tables).items():
        first = entries[0][0]
        for other, _ in entries[1:]:
            if (other.shape, other.dtype) != (first.shape, first.dtype):
                raise ConfigError(
                    f"{name} is {first.dtype} of shape {first.shape} on some ranks and "
                    f"{other.dtype} of shape {other.shape} on others"
                )
        if len(entries) > 1:
            key = tuple(id(grid) for _, grid in entries)
            if key not in overlaid:
                overlaid[key] = reshard_plan.overlaid([grid for _, grid in entries])
            grid = overlaid[key]
        else:
            grid = entries[0][1]
        if name in aliases and not _holds_anything(grid):
            continue  # a rank with an empty part cannot see that the parameter is tied
        layouts[name] = TensorLayout(first.dtype, dtype_of(first.dtype).itemsize, grid)
    return Layouts(layouts, {a: name for a, name in aliases.items() if a not in layouts})


def _holds_anything(grid: Grid) -> bool:
    """Return whether any rank has an element of the tensor."""
    cells = enumerate(grid.holders.cells)
    return any(ranks and reshard_plan.size_of(grid.box(cell)) for cell, ranks in cells)


# ---------------------------------------------------------------- optimizer state and replicas


class StateTensor(NamedTuple):
    """A tensor of a parameter's optimizer state.

    The tables do not list it, because it is only created at the first step.

    Attributes:
        name: see `label_of`.
        is_like_param: it is sharded like its parameter. Otherwise, every rank with a part of the
            parameter has the whole tensor.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    is_like_param: bool


def with_states(layouts: Layouts, states: Iterable[StateTensor]) -> Layouts:
    """Return the sharding of parameters together with that of their optimizer state.

    Args:
        states: the optimizer state that ranks have reported.

    Raises:
        CheckpointCorrupt: no table lists the parameter of a tensor.
    """
    tensors = dict(layouts.tensors)
    whole: dict[tuple[int, tuple[int, ...]], Grid] = {}
    for name, dtype, shape, is_like_param in states:
        grid = layouts.grid_of_param(name)
        if not is_like_param:
            key = id(grid.holders), tuple(shape)
            if key not in whole:
                ranks = sorted({rank for cell in grid.holders.cells for rank in cell})
                whole[key] = Grid([Even(size, 1) for size in shape], Holders([ranks]))
            grid = whole[key]
        tensors.setdefault(name, TensorLayout(dtype, dtype_of(dtype).itemsize, grid))
    return Layouts(tensors, layouts.aliases)


def classes_of(layouts: Layouts, world_size: int) -> list[int]:
    """Return a number for each rank. Ranks with the same number have the same elements, so they are
    replicas. The numbers begin at 0, in the order of the ranks."""
    holders = {id(layout.grid.holders): layout.grid.holders for layout in layouts.tensors.values()}
    found: dict[Any, int] = {}
    return [
        found.setdefault(
            tuple(tuple(cells.cells_of(rank)) for cells in holders.values()), len(found)
        )
        for rank in range(world_size)
    ]


def shards_in(tables: bytes, world_size: int) -> list[int]:
    """Return the shard of each rank; see `classes_of`."""
    return classes_of(layouts_of(tables), world_size)


# ---------------------------------------------------------------- memory for optimizer state


def slots_in(layouts: Layouts, optimizer: str) -> dict[str, list[str]]:
    """Return the keys of an optimizer's state for each parameter, such as "exp_avg".

    A tied parameter has all of its names, because a pipeline stage may know only one of them.
    """
    found: dict[str, list[str]] = {}
    suffix = label_of(optimizer, "", "").removeprefix("/")
    for name in layouts.tensors:
        if name.endswith(suffix):
            base, _, slot = name.removesuffix(suffix).rpartition("/")
            found.setdefault(base, []).append(slot)
    tied = {alias: found[name] for alias, name in layouts.aliases.items() if name in found}
    return {**tied, **found}


def make_states(
    named: Iterable[tuple[str, Tensor]],
    optimizer_name: str,
    optimizer: torch.optim.Optimizer,
    layouts: Layouts,
) -> None:
    """Create the optimizer state that these parameters had in the old layouts, without memory.

    A tensor that was sharded like its parameter is sharded like it again. Every rank gets the
    whole of any other tensor. The tensors are hollow, so only `reshard` may use them.
    """
    slots = slots_in(layouts, optimizer_name)
    on_device = {
        id(param)
        for group in optimizer.param_groups
        for param in group["params"]
        if group.get("capturable") or group.get("fused")
    }
    for name, param in named:
        for key in slots.get(name, ()):
            listed = layouts.find(label_of(optimizer_name, name, key))
            assert listed is not None
            layout = layouts.tensors[listed]
            grid, dtype = layout.grid, dtype_of(layout.dtype)
            if key in optimizer.state[param]:
                continue
            was_like_param = grid.is_cut == layouts.grid_of_param(listed).is_cut
            if was_like_param and grid.shape == tuple(param.shape):
                tensor = torch.empty_like(param, dtype=dtype).detach()
            else:
                # Most optimizers keep their step counter, which has no dims, on the CPU.
                is_with_param = grid.shape or id(param) in on_device
                device = local_of(param).device if is_with_param else torch.device("cpu")
                tensor = torch.empty(grid.shape, dtype=dtype, device=device)
            local_of(tensor).untyped_storage().resize_(0)
            optimizer.state[param][key] = tensor
