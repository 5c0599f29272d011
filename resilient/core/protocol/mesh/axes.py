"""Describes a mesh by the names and the sizes of its axes, and lists the meshes of a function.

The leader chooses the mesh of a generation, but it never runs code of the script. So a worker calls
the script's function for each number of ranks that the job can have, and sends the results. Each
plan contains them. They are therefore stored as a few *series*, whose number does not grow with the
number of ranks for a usual function.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from math import prod
from typing import NamedTuple, TypeAlias

from resilient.errors import ConfigError

MeshFunction: TypeAlias = Callable[[int], Mapping[str, int] | None]
"""Returns the size of each axis for a number of ranks, or None if this number does not fit."""

_EXAMPLE = 'mesh=lambda n: None if n % 2 else {"dp": n // 2, "cp": 2}, data_axes=("dp",)'


class Axes(NamedTuple):
    """The axes of a mesh. The ranks are in row-major order, as with torch's `init_device_mesh`.

    Attributes:
        data_axes: the names of the axes that divide the samples. The ranks with the same position
            on these axes get the same samples, and form a *replica*.
    """

    names: tuple[str, ...]
    sizes: tuple[int, ...]
    data_axes: tuple[str, ...]

    @classmethod
    def usual(cls, mesh: tuple[int, int, int]) -> Axes:
        """Return the axes of `parallel=` with the sizes (pp, dp, tp)."""
        return cls(("pp", "dp", "tp"), tuple(mesh), ("dp",))

    def __str__(self) -> str:
        return " x ".join(f"{name} {size}" for name, size in self.by_name.items())

    @property
    def by_name(self) -> dict[str, int]:
        return dict(zip(self.names, self.sizes, strict=True))

    @property
    def world_size(self) -> int:
        return prod(self.sizes)

    @property
    def num_replicas(self) -> int:
        return prod(self.by_name[name] for name in self.data_axes)

    @property
    def mesh(self) -> tuple[int, int, int]:
        """The sizes (pp, dp, tp). All axes between a first one called "pp" and a last one called
        "tp" count as dp."""
        pp, tp = (
            self.sizes[index] if self.names[index] == name and name not in self.data_axes else 1
            for index, name in ((0, "pp"), (-1, "tp"))
        )
        return pp, self.world_size // (pp * tp), tp

    def place_of(self, rank: int) -> tuple[int, int]:
        """Return the number of the replica of a rank, and its number within this replica."""
        replica = within = 0
        stride = self.world_size
        for name, size in self.by_name.items():
            stride //= size
            if name in self.data_axes:
                replica = replica * size + rank // stride % size
            else:
                within = within * size + rank // stride % size
        return replica, within

    def rank_at(self, replica: int, within: int) -> int:
        """Return the rank for a result of `place_of`."""
        rank, stride = 0, 1
        for name, size in reversed(self.by_name.items()):
            if name in self.data_axes:
                replica, position = divmod(replica, size)
            else:
                within, position = divmod(within, size)
            rank, stride = rank + position * stride, stride * size
        return rank

    def first_of_group(self, rank: int) -> int:
        """Return the first rank with the same samples and the same pipeline stage as this one."""
        first, stride = 0, self.world_size
        for name, size in self.by_name.items():
            stride //= size
            if name == "pp" or name in self.data_axes:
                first += rank // stride % size * stride
        return first


class MeshSeries(NamedTuple):
    """Meshes that differ only in the size of one axis, which grows in equal steps.

    Attributes:
        axis: the index of this axis.
        length: the number of meshes.
        group_size: so many consecutive ranks must be on one node.
    """

    first: Axes
    axis: int
    stride: int
    length: int
    group_size: int

    def largest(self, num_ranks: int) -> Axes | None:
        """Return the largest mesh with at most so many ranks, or None."""
        sizes, size = list(self.first.sizes), self.first.sizes[self.axis]
        room = num_ranks // (self.first.world_size // size)
        if room < size:
            return None
        sizes[self.axis] += self.stride * min((room - size) // self.stride, self.length - 1)
        return self.first._replace(sizes=tuple(sizes))


def list_meshes(
    function: MeshFunction | None, data_axes: Sequence[str] | None, max_ranks: int, node_size: int
) -> tuple[MeshSeries, ...]:
    """Return the meshes of a function for up to so many ranks.

    Args:
        node_size: the number of ranks on a node. A tensor-parallel group stays on one node if such
            groups fill the node.

    Raises:
        ConfigError: the function has failed, has returned no valid mesh, or allows none.
    """
    if not callable(function):
        raise ConfigError(f"mesh={function!r} must be a function, as in {_EXAMPLE}")
    if not isinstance(data_axes, (tuple, list)):
        raise ConfigError(f"data_axes={data_axes!r} must be a tuple of names, as in {_EXAMPLE}")
    results = (_axes_for(function, tuple(data_axes), n) for n in range(1, max_ranks + 1))
    meshes = [axes for axes in results if axes is not None]
    pairs = {pair for axes in meshes for pair in axes.by_name.items()}
    num_sizes = Counter(name for name, _ in pairs)
    found: list[MeshSeries] = []
    newest: dict[object, int] = {}  # the index of the series that a mesh may continue
    for axes in meshes:
        (_, _, tp), sizes = axes.mesh, axes.sizes
        axis = axes.names.index(max(axes.names, key=num_sizes.__getitem__))
        group_size = 1 if node_size % tp else tp
        key = axes.names, sizes[:axis], sizes[axis + 1 :], group_size
        if key in newest:
            series = found[newest[key]]
            growth = sizes[axis] - series.first.sizes[axis]
            if series.length == 1 or growth == series.stride * series.length:
                stride, length = growth // series.length, series.length + 1
                found[newest[key]] = series._replace(stride=stride, length=length)
                continue
        newest[key] = len(found)
        found.append(MeshSeries(axes, axis, 1, 1, group_size))
    if not found:
        raise ConfigError(
            f"mesh= returns None for each number of ranks up to {max_ranks}: start more ranks, or "
            "allow a smaller mesh"
        )
    return tuple(found)


def _axes_for(function: MeshFunction, data_axes: tuple[str, ...], num_ranks: int) -> Axes | None:
    call = f"mesh({num_ranks})"
    try:
        sizes = function(num_ranks)
    except Exception as error:
        raise ConfigError(
            f"{call} has raised {error!r}. The job asks for each number of ranks in advance: "
            "return None for one that does not fit, and use no process group there"
        ) from None
    if sizes is None:
        return None
    is_valid = isinstance(sizes, Mapping) and all(
        isinstance(name, str) and type(size) is int and size > 0 for name, size in sizes.items()
    )
    if not is_valid or not sizes or prod(sizes.values()) != num_ranks:
        raise ConfigError(
            f"{call} has returned {sizes!r}. The job asks for each number of ranks in advance: "
            f"return the size of each axis by its name, with the product {num_ranks}, or None, as "
            f"in {_EXAMPLE}"
        )
    if missing := [name for name in data_axes if name not in sizes]:
        raise ConfigError(
            f"data_axes names {missing[0]!r}, but {call} has only the axes {', '.join(sizes)}: "
            "use the same names in both, and the size 1 for an unused axis"
        )
    return Axes(tuple(sizes), tuple(sizes.values()), tuple(n for n in sizes if n in data_axes))
