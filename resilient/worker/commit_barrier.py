"""The vote of all ranks before each optimizer step, for jobs in which a shard has no replica.

Each rank keeps only one rollback copy. If a rank were two steps ahead of another one, no step would
have all of its shards. So before any rank changes its state, each rank votes that its gradients are
complete. The vote is an all-reduce of one number.

The number also shows what the rank is about to do. If the ranks do different things, the vote
raises an error, and the ranks do not wait for each other.
"""

from __future__ import annotations

from typing import Any

import torch

from resilient.errors import ConfigError


class CommitBarrier:
    """The votes of one generation. Call the object to vote.

    Args:
        group: process group of all ranks.

    Attributes:
        num_votes: number of votes since the last commit.
    """

    def __init__(self, group: Any, world_size: int, device: torch.device) -> None:
        self._group, self._world_size = group, world_size
        self._vote = torch.zeros(1, dtype=torch.int64, device=device)
        self.num_votes = 0

    def __call__(self, *, skips: bool = False) -> None:
        """Vote, and wait until every rank has voted.

        If this rank raises an exception before it has voted, no other rank makes the step.

        Args:
            skips: the step ends without a step of the optimizer, for example because a GradScaler
                has found infinite gradients.

        Raises:
            ConfigError: the ranks do different things.
        """
        self.num_votes += 1
        vote = 2 * self.num_votes + skips
        self._vote.fill_(vote)
        self._group.allreduce([self._vote]).wait()
        if int(self._vote) != vote * self._world_size:
            raise ConfigError(
                "the ranks do different things at the end of a step, and a shard of the state has "
                "no replica: every rank must step the same number of protected optimizers, or skip "
                "them together (all-reduce what a GradScaler has found)"
            )
