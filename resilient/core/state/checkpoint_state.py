"""The state that was read for the newest checkpoint, and whether the tensors still have it.

The parameters and the optimizer state are read by reference, and are never copied on their device.
A script may write to them at any time, and by any means, so each read begins a `WriteWatch`.
**These tensors leave their process only after the watch has shown that they are unchanged.** This
holds for a copy that a device makes in the background, and for a rank that offers its tensors.

`KnownWrites` predicts where the script writes, so that the job can prepare for it. A wrong
prediction costs time, but never a bit.
"""

from typing import Any

from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.snapshot import StateSnapshot, Tensors
from resilient.core.state.watch import WriteWatch
from resilient.core.torch_private.tensors import mark_memory, take_marks

NOTHING, PARAMETERS, EVERYTHING = range(3)
"""How much of the tensor state some code writes to."""


class CheckpointState:
    """The state of one step in this process.

    Attributes:
        snapshot: the tensor state by reference, and copies of the metadata.
        watch: has the checksums of the tensor state when it was read.
        is_dirty: the step is known to be lost: an optimizer has begun, or `verify` has failed.
        is_confirmed: all ranks have voted for this state, or have restored it.
    """

    def __init__(self, snapshot: StateSnapshot, watch: WriteWatch) -> None:
        self.snapshot, self.watch = snapshot, watch
        self.is_dirty = self.is_confirmed = False
        self._marks: dict[str, int] | None = None

    @property
    def step(self) -> int:
        return self.snapshot.step

    def tensors(self, extent: int = EVERYTHING) -> Tensors:
        """Return NOTHING, the PARAMETERS, or EVERYTHING of the tensor state."""
        tensors: Tensors = {}
        for part in (self.snapshot.parameters, self.snapshot.states)[:extent]:
            tensors |= part
        return tensors

    def written(self) -> set[str]:
        """Return the names of the tensors that have changed since they were read.

        This reads the tensor state, and waits for the device. If the old values were written again,
        as after the evaluation of an average, a tensor counts as untouched.
        """
        return self.watch.written(self.tensors(), may_use_cores=True)

    def verify(self) -> bool:
        """Return whether the step is intact, and give it up otherwise; see `written`."""
        self.is_dirty = self.is_dirty or bool(self.written())
        return not self.is_dirty

    def accept(self) -> None:
        """Take the current values of the tensors for those of the step."""
        self.is_dirty, self.watch = False, WriteWatch(self.tensors())

    def extent_of(self, names: set[str]) -> int:
        """Return how much of the tensor state is needed to include these tensors."""
        if not names:
            return NOTHING
        return PARAMETERS if names <= self.snapshot.parameters.keys() else EVERYTHING

    @property
    def has_marks(self) -> bool:
        return self._marks is not None

    def mark(self) -> None:
        """Mark the memory of all tensors until `take_marks`, to predict what some code writes to.

        A mark shows a request for write access, also if no value changes this time.
        """
        self._marks = {key: mark_memory(tensor) for key, tensor in self.tensors().items()}

    def take_marks(self) -> set[str]:
        """Remove the marks. Return the tensors that have lost theirs, or changed without one."""
        marks, self._marks, tensors = self._marks or {}, None, self.tensors()
        marked = [key for key, mark in marks.items() if mark]
        found = zip(marked, take_marks([tensors[key] for key in marked]), strict=True)
        unmarked = {key: tensors[key] for key, mark in marks.items() if not mark}
        return {key for key, mark in found if mark != marks[key]} | self.watch.written(unmarked)


class KnownWrites(Replicated):
    """The known writes of the script to the tensor state, besides those of its optimizers.

    This is a protected object, so that a new process knows it, too. What was learned once is never
    forgotten, not even if the job returns to an older step.

    Attributes:
        early: how much the script changes between a checkpoint and the next optimizer step.
        before_batches: how much the code before the batches of an epoch writes to.
    """

    NAME = "job.writes"

    def __init__(self) -> None:
        self.early = self.before_batches = NOTHING

    def learn(self, early: int = NOTHING, before_batches: int = NOTHING) -> None:
        self.early = max(self.early, early)
        self.before_batches = max(self.before_batches, before_batches)

    def state_dict(self) -> dict[str, Any]:
        # The format of the checkpoints has the last key.
        return {"early": self.early, "before_batches": self.before_batches, "late": NOTHING}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.learn(state["early"], state["before_batches"])
