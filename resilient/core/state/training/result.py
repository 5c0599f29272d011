"""Sets the result of a training aside, so that the last checkpoint has it.

The *result* of a training is the state that its last step has left. A script may overwrite it, for
example with its best weights. So a job with a checkpoint directory sets the result aside first.
core/loop/final_weights.py finds the moments for this.
"""

import os
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from msgspec import structs

from resilient.core.protocol.node_memory.images import ImageKind
from resilient.core.state.checkpoint_state import CheckpointState
from resilient.core.state.encoding import encode
from resilient.core.state.fingerprint import checksums_of
from resilient.core.state.manifest import Metadata
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.parts import as_part
from resilient.core.state.small_state.record import (
    RankRecord,
    num_sections_in,
    with_values_of,
)
from resilient.core.state.snapshot import StateSnapshot, Tensors
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState
from resilient.core.state.training.replay import Replay


class _Result(NamedTuple):
    """The result of a training, if no further step follows.

    Attributes:
        checksums: of the parameters of the script, at the time when the result was set aside.
    """

    state: CheckpointState
    checksums: dict[str, int]


class KeptResult:
    """The state that is the result if no further step follows.

    Attributes:
        is_returning: the train function has returned, so the next state that is recorded is the
            result.
    """

    def __init__(self, context: RankContext, live: LiveState, replay: Replay) -> None:
        self._context = context
        self._live = live
        self._replay = replay
        self._result: _Result | None = None
        self.is_returning = False

    def release(self) -> None:
        self._result, self.is_returning = None, False

    def keep(self, *, has_checkpoint: bool, is_sure: bool = True) -> None:
        """Set the current state aside, because the script may overwrite it after its training.

        If another step follows, this has no effect. Otherwise the last checkpoint has this state.
        The first rank of each shard on a node copies its parameters into a held image for this.

        Args:
            has_checkpoint: the newest checkpoint has this state. Otherwise the newest step has
                none, or is made or held, or the code after the batches of an epoch changes it.
            is_sure: everything so far belongs to the training. Otherwise a result that was set
                aside before stays, if other weights have replaced it since.
        """
        live = self._live
        live.follow_modules()
        checkpoint, registry = live.checkpoint, live.registry
        if not self._context.checkpoint_directory or checkpoint is None or registry is None:
            return
        if has_checkpoint and self._result is not None and checkpoint is self._result.state:
            return
        if not is_sure and self.is_overwritten():
            return
        self._context.wait_for_copies()
        self._result = None  # frees its memory
        if has_checkpoint:
            self._replay.begin_batches()
            if not checkpoint.verify():
                return
            state = live.checkpoint = self._set_apart(
                checkpoint
            )  # a stop may come before the return
        else:
            state = self._set_apart(live.read(live.rank_state.read(0), is_apart=True))
        self._result = _Result(state, checksums_of(registry.parameters))

    def _set_apart(self, state: CheckpointState) -> CheckpointState:
        """Return a state that survives a write to the parameters, if the node has room for them."""
        snapshot, places, rank = state.snapshot, self._context.places, self._context.rank
        if not self._live.keeps_copy and rank == places.index(places[rank]):
            with suppress(OSError):  # a write then costs the last checkpoint, and the job says so
                snapshot = replace(snapshot, parameters=self._copy_parameters(snapshot))
        apart = CheckpointState(snapshot, state.watch)
        apart.is_confirmed = state.is_confirmed
        return apart

    def _copy_parameters(self, snapshot: StateSnapshot) -> Tensors:
        part = as_part(snapshot).select(snapshot.parameters.__contains__)
        record = RankRecord(num_sections=num_sections_in(part.metadata))  # only for the label
        part = part._replace(metadata=Metadata(record=encode(record)))
        fd, image = self._context.holder.write(ImageKind.RESULT, [part], self._context.progress)
        try:
            return image.open(fd)[0].tensors
        finally:
            os.close(fd)

    def is_overwritten(self) -> bool:
        """Return whether the parameters differ from those that `keep` has set aside."""
        result, registry = self._result, self._live.registry
        return bool(result and registry and checksums_of(registry.parameters) != result.checksums)

    @property
    def is_kept(self) -> bool:
        """Whether `keep` has set a state aside since the last optimizer step."""
        return self._result is not None

    @property
    def is_newer(self) -> bool:
        """Whether a state was set aside that the newest checkpoint does not have."""
        return self._result is not None and self._result.state is not self._live.checkpoint

    def forget(self) -> None:
        self._result = None

    def in_place_of(self, later: CheckpointState) -> CheckpointState:
        """Return the result in place of the state with which the train function has returned.

        Only the objects of the runtime come from the later state. They know that the epoch is over.
        """
        if self._result is None or not self.is_returning or self._live.registry is None:
            return later
        state = CheckpointState(self._result.state.snapshot, self._result.state.watch)
        self._result = self._result._replace(state=state)
        own = [
            name
            for name, value in self._live.registry.objects.items()
            if isinstance(value, Replicated)
        ]
        kept, newest = state.snapshot.metadata, later.snapshot.metadata
        metadata = structs.replace(
            kept,
            objects=kept.objects | {name: newest.objects[name] for name in own},
            record=with_values_of(newest.record, kept.record),
        )
        state.snapshot = replace(state.snapshot, step=later.step, metadata=metadata)
        return state

    def end_function(self) -> None:
        """Note that the train function has returned, and its last checkpoint is taken."""
        self._context.wait_for_copies()
        checkpoint = self._live.checkpoint
        if checkpoint is None or self._live.registry is None or checkpoint.is_dirty:
            return
        checkpoint.take_marks()  # there are some if no epoch was left
        if not checkpoint.verify() and not self._context.checkpoint_directory:
            checkpoint.accept()  # nothing is written, and a recovery can use the changed state
