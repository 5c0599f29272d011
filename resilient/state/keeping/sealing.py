"""Decides when the committed step is sealed in the arena, so that it outlives this process.

The arena is unsealed before the optimizer step, and sealed at the commit. If a rank dies in
between, its state comes from a replica or from a memory checkpoint. places/arena.py has the memory
and the checksum.
"""

from __future__ import annotations

import torch

from resilient.errors import CheckpointError
from resilient.state.committed import CommittedState
from resilient.state.keeping.context import RankContext
from resilient.state.keeping.live import FIRST_STEPS, LiveState
from resilient.state.keeping.result import KeptResult
from resilient.state.places.arena import Arena
from resilient.state.small.rank_state import is_comparison_due
from resilient.torch_private.interception import unobserved
from resilient.torch_private.tensors import local_tensor


class Sealing:
    """Seals each committed step. Only a rank without a replica pays for a checksum."""

    def __init__(self, context: RankContext, live: LiveState, result: KeptResult) -> None:
        self._context = context
        self._live = live
        self._result = result
        self._num_failures = 0  # since the last seal

    def seal(self) -> None:
        """Seal the state that was just restored or committed. No copy of it may be in progress."""
        context, live = self._context, self._live
        arena, committed = context.arena, live.committed
        if arena is None or committed is None:
            return
        arena.unseal()
        if live.num_commits == 1:  # all ranks have restored their shards
            arena.sweep(lambda label: label.generation >= live.placement.generation)
        # After an early write, the checksum would be wrong for most of each step.
        is_useful = not live.known_writes.early and not self._result.is_kept
        if context.trains_in_arena and is_useful and self._num_failures <= FIRST_STEPS:
            try:
                self._seal(arena, committed)
            except (CheckpointError, OSError, torch.OutOfMemoryError) as error:
                self._fail(error)
        arena.drop_inherited()

    def _seal(self, arena: Arena, committed: CommittedState) -> None:
        live, has_replicas, step = self._live, self._context.has_replicas, committed.step
        if has_replicas and live.num_commits > FIRST_STEPS and not is_comparison_due(step):
            arena.renew(step)  # a replica notices if the description is out of date
            return
        with unobserved(), torch.inference_mode(False), torch.no_grad():
            label = live.label_of(committed.snapshot, "arena")
            if has_replicas:
                tensors = committed.tensors().items()
                arena.seal_for_replica(label, {key: local_tensor(its) for key, its in tensors})
            elif step < FIRST_STEPS:  # these steps show whether there are early writes
                arena.move_in(live.part_of(committed.snapshot).tensors)
                return
            else:
                arena.seal(label, live.part_of(committed.snapshot))
                committed.is_sealed = True
        self._num_failures = 0

    def _fail(self, error: Exception) -> None:
        """Give up if the failure lasts. A script may replace its tensors once or twice."""
        self._num_failures += 1
        if self._num_failures > FIRST_STEPS and not self._context.has_replicas:
            self._context.note(
                f"if rank {self._context.rank} dies, the job returns to a checkpoint, because its "
                f"state cannot outlive it: {error}"
            )
