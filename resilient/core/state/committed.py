"""The state of the last committed step, and whether it is still intact.

The parameters and the optimizer state are kept by reference, and are never copied on their device.
So a process has a step only as long as nobody writes to these tensors. If no process has it after a
fault, the job returns to the newest memory checkpoint. That repeats steps, but changes no bit.

A script may write to them at any time, and by any means. So each commit begins a `WriteWatch`.
**A step leaves its process only after the watch has shown that it has the bits of its commit.**
This holds for a survivor that offers its state, and for the copy that becomes a checkpoint.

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


class CommittedState:
    """The state of one step in this process.

    Attributes:
        snapshot: the tensor state by reference, and copies of the metadata.
        watch: has the checksums of the tensor state at the commit.
        is_dirty: the step is known to be lost: an optimizer has begun, or `look` has found a write.

    Args:
        watch: of tensors with the same values. Otherwise the tensor state is read now.
    """

    def __init__(self, snapshot: StateSnapshot, watch: WriteWatch | None = None) -> None:
        self.snapshot = snapshot
        self.watch = watch or WriteWatch(self.tensors())
        self.is_dirty = False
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
        """Return the names of the tensors that have other bits than at the commit.

        This reads the tensor state, and waits for the device. If the old values were written again,
        as after the evaluation of an average, a tensor counts as untouched.
        """
        return self.watch.written(self.tensors(), may_use_cores=True)

    def look(self) -> bool:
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
        early: how much the script changes between a commit and the next optimizer step.
        before_batches: how much the code before the batches of an epoch writes to.
        late: 1 if the script has written after its optimizer; see committed_step/late_writes.py.
    """

    NAME = "job.writes"

    def __init__(self) -> None:
        self.early = self.before_batches = self.late = NOTHING

    def learn(self, early: int = NOTHING, before_batches: int = NOTHING, late: int = 0) -> None:
        self.early, self.late = max(self.early, early), max(self.late, int(late))
        self.before_batches = max(self.before_batches, before_batches)

    def state_dict(self) -> dict[str, Any]:
        return {"early": self.early, "before_batches": self.before_batches, "late": self.late}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.learn(state["early"], state["before_batches"], state["late"])
