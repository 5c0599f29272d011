"""The place of this process in one generation."""

from dataclasses import dataclass

import torch.distributed as dist

from resilient.core.protocol.mesh.axes import Axes
from resilient.core.protocol.model import ResumePoint


@dataclass
class GenerationContext:
    """A call of the train function, in one generation.

    Attributes:
        resume_point: the step from which the training continues, and the ranks that have its state.
            Only `Loop.use_checkpoints` replaces it, before the state is restored.
        axes: the axes of the mesh, if the train function needs one.
    """

    generation: int
    rank: int
    local_rank: int
    world_size: int
    resume_point: ResumePoint
    axes: Axes | None = None

    @property
    def mesh(self) -> tuple[int, int, int] | None:
        """The sizes (pp, dp, tp) of `axes`."""
        return None if self.axes is None else self.axes.mesh

    @property
    def has_peers(self) -> bool:
        """Whether there are other ranks, and a process group in which this rank reaches them."""
        return self.world_size > 1 and dist.is_initialized()

    @property
    def sizes(self) -> tuple[int, int, int]:
        """The sizes (pp, dp, tp), also if the train function needs no mesh."""
        return self.mesh or (1, self.world_size, 1)

    @property
    def replica(self) -> tuple[int, int]:
        """The number of the replica to which this rank belongs, and the number of all replicas.

        The data is divided among the replicas. With tensor, pipeline or context parallelism, a
        replica has several ranks, which all get the same data.
        """
        return self.replica_of(self.rank), self.axes.num_replicas if self.axes else self.world_size

    def replica_of(self, rank: int) -> int:
        """Return the number of the replica to which a rank belongs."""
        return rank if self.axes is None else self.axes.place_of(rank)[0]

    def counterpart(self, distance: int) -> int:
        """Return the rank with the same place in the replica whose number is larger by `distance`.
        These numbers wrap around."""
        replica = (self.replica[0] + distance) % self.replica[1]
        axes = self.axes
        return replica if axes is None else axes.rank_at(replica, axes.place_of(self.rank)[1])

    @property
    def is_first_of_replica(self) -> bool:
        """Whether no rank with a lower number belongs to the same replica."""
        return self.axes is None or self.axes.place_of(self.rank)[1] == 0
