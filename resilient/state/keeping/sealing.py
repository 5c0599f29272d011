"""Decides when the committed step is sealed in the arena, so that it outlives this process.

The arena is unsealed before the optimizer step, and sealed at the commit. If a rank dies in
between, the job returns to a memory checkpoint. places/arena.py has the memory and the checksum.
"""

from __future__ import annotations

import torch

from resilient.errors import CheckpointError
from resilient.state.committed import CommittedState
from resilient.state.keeping.context import RankContext
from resilient.state.keeping.live import FIRST_STEPS, LiveState
from resilient.state.keeping.result import KeptResult
from resilient.torch_private.interception import unobserved


class Sealing:
    """Seals each committed step of a shard that has no replica."""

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
        is_only_copy = live.placement.num_shards > 1 and not context.has_replicas
        # After an early write, the checksum would be wrong for most of each step.
        is_useful = is_only_copy and not live.known_writes.early and not self._result.is_kept
        if not is_useful or self._num_failures > FIRST_STEPS:
            return
        try:
            with unobserved(), torch.inference_mode(False), torch.no_grad():
                part = live.part_of(committed.snapshot)
                if committed.step < FIRST_STEPS:  # these steps show whether there are early writes
                    arena.move_in(part.tensors)
                    return
                arena.seal(live.label_of(committed.snapshot, "arena"), part)
        except (CheckpointError, OSError) as error:
            self._fail(error)
        else:
            committed.is_sealed, self._num_failures = True, 0

    def _fail(self, error: Exception) -> None:
        """Give up if the failure lasts. A script may replace its tensors once or twice."""
        self._num_failures += 1
        if self._num_failures > FIRST_STEPS:
            self._context.note(
                f"if rank {self._context.rank} dies, the job returns to a checkpoint, because its "
                f"state cannot outlive it: {error}"
            )

    def check(self, committed: CommittedState) -> None:
        """Give up the committed step if it differs from its seal, after a fault.

        A rank may have died just before a write that nothing else has noticed here. This write
        would then reach only some shards twice. For the same reason, a restore does not combine an
        arena with the state of a survivor that has no seal.
        """
        if (arena := self._context.arena) is None:
            return
        if committed.is_sealed and committed.is_intact():
            committed.is_dirty = arena.has_changed(committed.tensors())
        if not committed.is_intact():
            arena.unseal()
