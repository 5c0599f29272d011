"""A mesh with the slot of each rank. choice.py chooses it."""

from dataclasses import dataclass
from typing import NamedTuple

from resilient.core.protocol.model import Slot


class Mesh(NamedTuple):
    """Sizes of the axes of a mesh, equal to the plain tuple (pp, dp, tp)."""

    pp: int
    dp: int
    tp: int


@dataclass(frozen=True)
class MeshLayout:
    """A mesh, with the slot of each rank.

    The layout of a plan is `MeshLayout(pp, dp, tp, tuple(member.slot for member in plan.members))`.

    Attributes:
        pp, dp, tp: sizes of the axes.
        slots: the slot of each rank. Rank (p * dp + d) * tp + t is at (p, d, t). This is the
            row-major order of torch's init_device_mesh for the axes ("pp", "dp", "tp").
        idle: living slots that have no rank, ascending.
        throughput: the expected throughput, in slots that have the whole model.
    """

    pp: int
    dp: int
    tp: int
    slots: tuple[Slot, ...]
    idle: tuple[Slot, ...] = ()
    throughput: float = 0.0

    def __post_init__(self) -> None:
        if len(self.slots) != self.pp * self.dp * self.tp:
            raise ValueError(f"a mesh {tuple(self.mesh)} with {len(self.slots)} devices")

    @property
    def mesh(self) -> Mesh:
        return Mesh(self.pp, self.dp, self.tp)

    @property
    def world_size(self) -> int:
        return len(self.slots)

    def coordinate(self, rank: int) -> tuple[int, int, int]:
        """Return the place (p, d, t) of a rank in the mesh."""
        group, t = divmod(rank, self.tp)
        return *divmod(group, self.dp), t


@dataclass(frozen=True)
class Refusal:
    """The answer that no allowed mesh fits the living slots.

    Attributes:
        reason: one line for people, which says what would fit.
    """

    reason: str
