"""Decides when the committed step is sealed in the arena, so that it outlives this process.

The arena is unsealed before the optimizer step, and sealed at the commit. If a rank dies in
between, its state comes from a memory checkpoint. arena.py has the memory and the checksums.
A gated step leaves the old seal, because the GPU may be far from its update, or may withhold it.

Only a shard without a replica is sealed. A shard may lose its replica later, when the job shrinks
or when the states turn out to differ. Its tensors then enter the arena.
"""

import os

import torch

from resilient.core.protocol.startup import WorkerSettings
from resilient.core.state.committed import CommittedState
from resilient.core.state.committed_step.live import FIRST_STEPS
from resilient.core.state.extension import StateExtension
from resilient.core.state.protect import Protected
from resilient.core.state.small_state.open_record import without_waiting
from resilient.core.torch_private.tensors import unobserved
from resilient.errors import CheckpointError
from resilient.ext.arena.arena import Arena
from resilient.ext.arena.messages import ArenaSettings
from resilient.ext.arena.node_arenas import NodeArenas
from resilient.ext.arena.torch_private import ARENA


class Sealing(StateExtension):
    """Seals each committed step of a rank that trains in an arena.

    Attributes:
        arena: None: it cannot serve the device of this process.
    """

    def __init__(self, protected: Protected, arena: Arena) -> None:
        self._context, self._live, self._result = (
            protected.context,
            protected.live,
            protected.result,
        )
        self.arena: Arena | None = arena
        self._num_failures = 0  # since the last seal

    def serve(self, device: torch.device, local_rank: int) -> None:
        """Prepare the arena for the device of this process, or do without it."""
        if self.arena is not None and not self.arena.serve(device, local_rank):
            self.arena = None

    def orphans(self) -> Arena | None:
        return self.arena

    def invalidate(self) -> None:
        if self.arena is not None:
            self.arena.unseal()

    @property
    def _trains_in_arena(self) -> bool:
        """Whether the agent holds the memory of the tensors.

        A replica has each step that an arena could save. With DiLoCo, the tensors never have a
        committed step. With `--verify-every`, memory is under suspicion, and must not pass to a
        replacement. Frozen weights would be copied in each fork, although a memory checkpoint does
        not need them.
        """
        context = self._context
        is_unfit = self._live.keeps_copy or context.has_own_comparison or context.is_mostly_frozen
        return context.lone_shard is not None and not is_unfit

    def recorded(self) -> None:
        """Seal the state that was just restored or committed."""
        context, live = self._context, self._live
        arena, committed = self.arena, live.committed
        if arena is None or committed is None:
            return
        if live.num_commits == 1:  # all ranks have restored their shards
            arena.sweep(lambda label: label.generation >= live.placement.generation)
        # After an early write, the checksum would be wrong for most of each step. The first steps
        # show whether there are such writes.
        is_useful = committed.step >= FIRST_STEPS and not live.known_writes.early
        is_useful &= context.may_publish(committed.step) and not self._result.is_kept
        if not self._trains_in_arena:
            committed.fits_orphans = is_useful and context.lone_shard is None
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
        committed.fits_orphans, self._num_failures = True, 0

    def _fail(self, error: Exception) -> None:
        """Give up if the failure lasts. A script may replace its tensors once or twice."""
        self._num_failures += 1
        if self._num_failures > FIRST_STEPS:
            self._context.note(
                f"if rank {self._context.rank} dies, the job returns to a checkpoint, because its "
                f"state cannot outlive it: {error}"
            )


def open_sealing(protected: Protected, settings: WorkerSettings) -> list[Sealing]:
    """Return the sealing of this process, or nothing if it cannot use an arena."""
    if not ARENA.is_usable():
        return []
    try:
        fd = os.open(ArenaSettings.of(settings).arenas_path, os.O_RDWR | os.O_CLOEXEC)
        return [Sealing(protected, Arena(NodeArenas(fd, ArenaSettings.of(settings).keeper_path)))]
    except OSError:  # a security policy may hide the files of the agent
        return []


def arena_of(protected: Protected) -> Arena | None:
    """Return the arena of a process, or None if it has none that serves its device."""
    sealing = protected.extensions.get(Sealing)
    return None if sealing is None else sealing.arena
