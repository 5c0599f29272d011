"""Describes a mesh by the names and the sizes of its axes.

Each plan contains all meshes that the script allows. They are therefore stored as a few *series*,
whose number does not grow with the number of ranks for a usual function.
"""

from collections.abc import Callable, Mapping
from math import prod
from typing import NamedTuple, TypeAlias

MeshFunction: TypeAlias = Callable[[int], Mapping[str, int] | None]
"""Returns the size of each axis for a number of ranks, or None if this number does not fit."""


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
