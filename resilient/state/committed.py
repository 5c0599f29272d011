"""The state of the last committed step, and the ways to find out whether it is still intact.

The parameters and the optimizer state are kept by reference, and are never copied on their device.
So a process has a step only as long as nobody writes to these tensors. If no process has it after a
fault, the job returns to the newest memory checkpoint. That repeats steps, but changes no bit.

A write must therefore never go unnoticed. The hooks of the optimizers show their steps, and the
version counters show most other writes. But they do not show a write through `.data`. There are two
ways to find these, too:

* *Checksums* show whether a value has changed, but read the tensors. They watch sections, and a few
  steps that show whether the script changes parameters before its optimizer step.
* *Marks* on the memory cost nothing, and show each request for write access, also if no value
  changes. They watch the code before the batches of an epoch, which runs again in each recovery.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from resilient.state.fingerprint import checksum, checksums_of
from resilient.state.objects.protectable import Replicated
from resilient.state.snapshot import StateSnapshot, Tensors, local_of, same_bits, versions_of
from resilient.torch_private.tensors import mark_memory, take_marks

NOTHING, PARAMETERS, EVERYTHING = range(3)
"""How much of the tensor state some code writes to."""


class CommittedState:
    """The state of one step in this process.

    Attributes:
        snapshot: the tensor state by reference, and copies of the metadata.
        is_dirty: the tensors may have been changed, although their version counters are the same.
        is_sealed: the arena has a checksum of these values; see keeping/sealing.py.
    """

    def __init__(self, snapshot: StateSnapshot) -> None:
        self.snapshot = snapshot
        self.is_dirty = self.is_sealed = False
        self._versions = self._read_versions()
        self._checksums: tuple[int, dict[str, int]] | None = None  # of how much, and their values
        self._marks: dict[str, int] | None = None
        self._unmarked: dict[str, int] = {}  # the checksums of memory that takes no mark
        self._sample: tuple[Tensor, Tensor] | None = None  # a parameter, and some of its values

    @property
    def step(self) -> int:
        return self.snapshot.step

    def tensors(self, extent: int = EVERYTHING) -> Tensors:
        """Return NOTHING, the PARAMETERS, or EVERYTHING of the tensor state."""
        parts = (self.snapshot.parameters, self.snapshot.states)[:extent]
        return {key: tensor for part in parts for key, tensor in part.items()}

    def _read_versions(self) -> list[int]:
        return versions_of([*self.snapshot.parameters.values(), *self.snapshot.states.values()])

    def is_intact(self) -> bool:
        """Return whether nothing is known of a write. Call `look` first, if there is a watch."""
        return not self.is_dirty and self._read_versions() == self._versions

    def accept(self) -> None:
        """Take the current values of the tensors for those of the step."""
        self.is_dirty, self._versions = False, self._read_versions()

    @property
    def has_checksums(self) -> bool:
        return self._checksums is not None

    @property
    def has_marks(self) -> bool:
        return self._marks is not None

    def take_checksums(self, extent: int) -> None:
        """Watch these tensors until `look`."""
        self._checksums = extent, checksums_of(self.tensors(extent))

    def drop_checksums(self) -> None:
        self._checksums = None

    def look(self) -> bool:
        """End the watch with checksums, and return whether a value has changed.

        If the old values were written again, as after the evaluation of an average, the state is
        intact.
        """
        if self._checksums is None:
            return False
        (extent, before), self._checksums = self._checksums, None
        has_changed = checksums_of(self.tensors(extent)) != before
        self.is_dirty |= has_changed
        self._versions[: len(before)] = versions_of(self.tensors(extent).values())
        return has_changed

    def take_sample(self) -> None:
        """Keep a few values of a trained parameter. This does not wait for the device."""
        for param in reversed(self.snapshot.parameters.values()):
            if param.requires_grad and (values := _first_values(param)).numel():
                self._sample = param, values.clone()
                return

    def check_sample(self) -> None:
        """Notice if other weights have replaced those of `take_sample`, also through `.data`."""
        if self._sample is not None:
            self.is_dirty |= not same_bits(_first_values(self._sample[0]), self._sample[1])

    def mark(self) -> None:
        """Watch all tensors until `take_marks`."""
        tensors = self.tensors()
        marks = {key: mark_memory(tensor) for key, tensor in tensors.items()}
        self._marks = {key: mark for key, mark in marks.items() if mark}
        self._unmarked = {key: checksum(tensors[key]) for key in marks.keys() - self._marks.keys()}

    def take_marks(self) -> int:
        """End the watch with marks, and return how much of the state may have been written to."""
        if self._marks is None:
            return NOTHING
        marks, self._marks, tensors = self._marks, None, self.tensors()
        found = take_marks([tensors[key] for key in marks])
        written = {key for key, mark in zip(marks, found, strict=True) if mark != marks[key]}
        written |= {key for key, old in self._unmarked.items() if checksum(tensors[key]) != old}
        if not written:
            return NOTHING
        return PARAMETERS if written <= self.snapshot.parameters.keys() else EVERYTHING


def _first_values(tensor: Tensor) -> Tensor:
    """Return a view of some elements of a tensor, whatever its strides are."""
    local = local_of(tensor)
    if local.layout is not torch.strided or not local.numel():
        return torch.empty(0, device="cpu")
    return local[(slice(8),) * min(local.ndim, 2) + (0,) * (local.ndim - 2)]


class KnownWrites(Replicated):
    """Where the script writes to the tensor state, besides its optimizers.

    This is a protected object, so that a new process knows it, too. What was learned once is never
    forgotten, not even if the job returns to an older step.

    Attributes:
        early: how much the script changes between a commit and the next optimizer step.
        before_batches: how much the code before the batches of an epoch writes to.
    """

    NAME = "job.writes"

    def __init__(self) -> None:
        self.early = self.before_batches = NOTHING

    def learn(self, early: int = NOTHING, before_batches: int = NOTHING) -> None:
        self.early = max(self.early, early)
        self.before_batches = max(self.before_batches, before_batches)

    def state_dict(self) -> dict[str, Any]:
        return {"early": self.early, "before_batches": self.before_batches}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.learn(state["early"], state["before_batches"])
