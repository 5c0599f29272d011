"""Predicts whether a script writes to its parameters between its optimizers and the commit.

The gate withholds only the update of an optimizer. Such a *late write*, as that of an average of
the weights, would spoil the step to which a bad verdict returns. So a script with late writes waits
for each verdict instead. Four signs show them:

* Most trained parameters have an untrained twin. An average has this form before it begins. So has
  a frozen teacher. Therefore a twin counts only in the first steps of a job, or if it has changed.
* The version counter of a parameter has moved. Each step looks for this.
* A checksum has changed, which also shows a write through `.data`. Only a few steps look for this.
* A return to the step before has failed; see `Protected.state_copies`.

A wrong prediction costs time, but never a bit; see state/committed.py.
"""

from collections import Counter
from itertools import filterfalse
from typing import Any

from torch import Tensor

from resilient.core.state.committed import CommittedState, KnownWrites
from resilient.core.state.encoding import is_pinned
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.owners import object_of
from resilient.core.state.watch import WriteWatch
from resilient.core.torch_private.tensors import version_of

TWIN_STEPS = 128
"""A twin that has not changed in this number of steps is taken for frozen, until it changes."""


class LateWrites:
    """Looks for the late writes to the parameters of one registry.

    Attributes:
        is_watching: the script has a fused optimizer, and no tensor state in pinned memory. The
            host reads such state at the commit, so the GPU must have written it by then.
        looks_closely: the step in progress also compares checksums, and waits for the device.
    """

    def __init__(self, registry: ProtectedObjects, known: KnownWrites) -> None:
        self._parameters, self._known = registry.parameters, known
        groups = (group for entry in registry.optimizers for group in entry.optimizer.param_groups)
        self.is_watching = any(group.get("fused") for group in groups)
        self._untrained: dict[str, Tensor] = {}  # only if there are twins
        if self.is_watching and not known.late and has_twins(registry):
            trained = _trained_in(registry)
            self._untrained = {k: p for k, p in self._parameters.items() if k not in trained}
        self._twins = WriteWatch(self._untrained) if self._untrained else None
        self.looks_closely = False
        self._versions: int | None = None
        self._watch: WriteWatch | None = None

    @property
    def are_expected(self) -> bool:
        return bool(self._known.late) or not self.is_watching

    def are_possible_in(self, step: int) -> bool:
        """Return whether there is any sign of a late write in this step."""
        return self.are_expected or (self._twins is not None and step <= TWIN_STEPS)

    def look(self, committed: CommittedState, *, is_first: bool) -> None:
        """Look for the signs that last, before the first optimizer of a step."""
        if self.are_expected or not (is_first or self.looks_closely):
            return
        self.is_watching = not any(map(is_pinned, committed.tensors().values()))
        if self._twins is not None and self.looks_closely:
            self._known.learn(late=bool(self._twins.written(self._untrained)))

    def begin(self) -> None:
        """Begin to watch, because an optimizer has ended."""
        if not self.are_expected:
            self._versions = self._read_versions()
            self._watch = WriteWatch(self._parameters) if self.looks_closely else None

    def end(self) -> None:
        """Learn from the code since `begin`, because an optimizer or the commit comes next."""
        versions, watch, self._versions, self._watch = self._versions, self._watch, None, None
        if versions is not None:
            has_moved = versions != self._read_versions()
            self._known.learn(late=has_moved or bool(watch and watch.written(self._parameters)))

    def _read_versions(self) -> int:
        try:
            return sum(map(version_of, self._parameters.values()))
        except RuntimeError:  # a tensor from inference mode has no version
            return sum(map(version_of, filterfalse(Tensor.is_inference, self._parameters.values())))


def _trained_in(registry: ProtectedObjects) -> dict[str, Tensor]:
    optimized = {name for entry in registry.optimizers for name in entry.names}
    parameters = registry.parameters.items()
    return {key: param for key, param in parameters if key in optimized and param.requires_grad}


def has_twins(registry: ProtectedObjects) -> bool:
    """Return whether more than half of the trained elements have an untrained counterpart.

    In an object without trained parameters, the same shape is enough. Otherwise the numbers in the
    names must be equal, too, so that a frozen layer is no twin of a trained one.
    """
    parameters, trained = registry.parameters.items(), _trained_in(registry)
    owners = set(map(object_of, trained))

    def form_of(key: str, param: Tensor) -> Any:
        return param.shape, *filter(str.isdigit, key.split("."))

    untrained = Counter(
        form_of(key, param) if object_of(key) in owners else param.shape
        for key, param in parameters
        if key not in trained
    )
    num_matched = 0
    for key, param in trained.items():
        form = param.shape if untrained[param.shape] else form_of(key, param)
        if untrained[form]:
            untrained[form] -= 1
            num_matched += param.numel()
    return 2 * num_matched > sum(param.numel() for param in trained.values())
