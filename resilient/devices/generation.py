"""The place of this process in one generation."""

from __future__ import annotations

from dataclasses import dataclass

import torch.distributed as dist

from resilient.protocol.model import ResumePoint
from resilient.protocol.page import Page


@dataclass
class GenerationContext:
    """A call of the train function, in one generation.

    Attributes:
        resume_point: the step from which the training continues, and the ranks that have its state.
            Only `Loop.use_checkpoints` replaces it, before the state is restored.
        predecessor: the page of the process that had this rank before. It has the rank's own small
            state.
        mesh: the sizes of the axes (pp, dp, tp), if the train function needs a mesh.
    """

    generation: int
    rank: int
    local_rank: int
    world_size: int
    resume_point: ResumePoint
    predecessor: Page | None = None
    mesh: tuple[int, int, int] | None = None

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

        The data is divided among the replicas. With tensor or pipeline parallelism, a replica has
        several ranks, which all get the same data.
        """
        if self.mesh is None:
            return self.rank, self.world_size
        _, dp, tp = self.mesh
        return self.rank // tp % dp, dp

    @property
    def is_first_of_replica(self) -> bool:
        """Whether no rank with a lower number belongs to the same replica."""
        return self.mesh is None or self.rank == self.replica[0] * self.mesh[2]
