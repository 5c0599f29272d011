"""Decides when the committed step is sealed in the arena, so that it outlives this process.

The arena is unsealed before the optimizer step, and sealed at the commit. If a rank dies in
between, its state comes from a memory checkpoint. copies/arena.py has the memory and the checksums.
A gated step leaves the old seal, because the GPU may be far from its update, or may withhold it.

Only a shard without a replica is sealed. A shard may lose its replica later, when the job shrinks
or when the states turn out to differ. Its tensors then enter the arena.
"""

from __future__ import annotations

import torch

from resilient.errors import CheckpointError
from resilient.ext.arena.arena import Arena
from resilient.state.committed import CommittedState
from resilient.state.committed_step.context import RankContext
from resilient.state.committed_step.live import FIRST_STEPS, LiveState
from resilient.state.committed_step.result import KeptResult
from resilient.state.small_state.open_record import without_waiting
from resilient.torch_private.interception import unobserved


class Sealing:
    """Seals each committed step of a rank that trains in an arena."""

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
        if live.num_commits == 1:  # all ranks have restored their shards
            arena.sweep(lambda label: label.generation >= live.placement.generation)
        # After an early write, the checksum would be wrong for most of each step. The first steps
        # show whether there are such writes.
        is_useful = committed.step >= FIRST_STEPS and not live.known_writes.early
        is_useful &= not context.withholds(committed.step) and not self._result.is_kept
        if not context.trains_in_arena:
            committed.is_sealed = is_useful and context.lone_shard is None
            arena.leave()
            return
        if is_useful and self._num_failures <= FIRST_STEPS:
            try:
                self._seal(arena, committed)
                return
            except (CheckpointError, OSError, torch.OutOfMemoryError) as error:
                self._fail(error)
        arena.unseal()

    def _seal(self, arena: Arena, committed: CommittedState) -> None:
        live, shard = self._live, self._context.lone_shard
        assert shard is not None
        snapshot = live.share_of(without_waiting(committed.snapshot), shard)
        label, verdict = live.labels_of(snapshot, "arena")[shard], self._context.verdict
        with unobserved(), torch.inference_mode(False), torch.no_grad():
            arena.seal(label, snapshot, committed.watch, live.manifest_of(shard), verdict)
        committed.is_sealed, self._num_failures = True, 0

    def _fail(self, error: Exception) -> None:
        """Give up if the failure lasts. A script may replace its tensors once or twice."""
        self._num_failures += 1
        if self._num_failures > FIRST_STEPS:
            self._context.note(
                f"if rank {self._context.rank} dies, the job returns to a checkpoint, because its "
                f"state cannot outlive it: {error}"
            )
