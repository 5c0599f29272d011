"""Keeps a poisoned state out of all checkpoints.

A state is *poisoned* if a parameter or a tensor of an optimizer has a NaN, or an infinity if it
had none at the start. Buffers and small values do not count. They often have such values on
purpose, as masks, observers and best losses do. A batch that the script skips also writes to them.

**Each copy is scanned before it counts as a checkpoint,** in memory or on disk. The next node and
the bucket get only such copies. So a healthy step pays nothing, and only the state with which the
ranks train can be poisoned. ext/nan/call.py tells what the job does then.
"""

from collections.abc import Container, Mapping
from typing import Any

from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.state.encoding import decode, encode
from resilient.core.state.extension import StateExtension
from resilient.core.state.gather import gather_merged
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.parts import Part
from resilient.core.state.snapshot import StateSnapshot, Tensors
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState
from resilient.ext.nan.finite import NAN, Scan
from resilient.ext.nan.messages import Poison


class PoisonCheck(Replicated, StateExtension):
    """Tells poison from the values that were there from the start. This is a protected object.

    Attributes:
        is_on: False: no state counts as poisoned.
        accepted: the names of the tensors that had infinities from the start.
        at_start: a NaN in the state with which this start of the job begins.
    """

    NAME = "job.infinities"

    def __init__(self, context: RankContext, live: LiveState, *, is_on: bool) -> None:
        self._context, self._live, self.is_on = context, live, is_on
        self.accepted: set[str] = set()
        self.at_start: Poison | None = None

    def own_objects(self) -> dict[str, Replicated]:
        return {self.NAME: self}

    def restored(self, resume_point: ResumePoint) -> None:
        """Accept the restored infinities, if this start has made no step yet. Collective."""
        point, checkpoint = resume_point, self._live.checkpoint
        self._context.refused_copy = self.at_start = None
        is_initial = not point.step or point.kind is ResumeKind.INITIAL
        if self.is_on and checkpoint is not None and (point.is_start or is_initial):
            self.accepted.update(grades := Scan(checkpoint.tensors()).grades())
            self.at_start = _first(point.step, grades, self.accepted)
            self.share()
            checkpoint.snapshot.metadata.objects[self.NAME] = self.state_dict()

    def share(self) -> None:
        """Accept what any rank has accepted, because its shard may come to this one. Collective."""
        if self.is_on and (group := self._context.peers()) is not None:
            for data in gather_merged(encode(sorted(self.accepted)), group):
                self.accepted.update(decode(data, list[str]))

    def in_objects(self, step: int) -> Poison | None:
        """Return the poison that the protected objects have now. This waits for the device."""
        registry, checkpoint = self._live.registry, self._live.checkpoint
        if not self.is_on or registry is None or checkpoint is None:
            return None
        now = registry.read_tensors()
        grades = Scan(_trained_in(now)).grades()
        if not checkpoint.step:  # the state of an optimizer has its start in the first step
            self.accepted |= grades.keys() - checkpoint.tensors().keys()
        return _first(step, grades, self.accepted)

    def in_checkpoint(self) -> Poison | None:
        """Return the poison in the committed step, unless that is lost. This waits, too."""
        checkpoint = self._live.checkpoint
        if not self.is_on or checkpoint is None or checkpoint.is_dirty:
            return None
        grades = Scan(_trained_in(checkpoint.snapshot)).grades()
        poison = _first(checkpoint.step, grades, self.accepted)
        return poison if poison and checkpoint.verify() else None

    def check_copy(self, part: Part) -> CopyScan | None:
        return CopyScan(self._context, part) if self.is_on else None

    def state_dict(self) -> dict[str, Any]:
        return dict.fromkeys(sorted(self.accepted), True)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.accepted.update(state)


class CopyScan(Scan):
    """The scan of a part. It needs nothing else, because a process without a rank may write it."""

    def __init__(self, context: RankContext, part: Part) -> None:
        snapshot = part.snapshot()
        super().__init__(_trained_in(snapshot))
        self._context, self._step = context, snapshot.step
        self._accepted: Any = part.metadata.objects.get(PoisonCheck.NAME, {})

    def objection(self) -> Poison | None:
        """Wait for the scan, and return why the part must not become a checkpoint, or None."""
        poison = _first(self._step, self.grades(), self._accepted)
        self._context.refused_copy = self._context.refused_copy or poison
        return poison


def _trained_in(snapshot: StateSnapshot) -> Tensors:
    """Return the tensors to scan. An attribute of an optimizer may be uninitialised memory."""
    entries, states = snapshot.entries, snapshot.states.items()
    kept = {k: tensor for k, tensor in states if k not in entries or not entries[k].is_attribute}
    return snapshot.parameters | kept


def _first(step: int, grades: Mapping[str, int], accepted: Container[str]) -> Poison | None:
    worse = (name for name, grade in grades.items() if grade == NAN or name not in accepted)
    return next((Poison(step, name) for name in worse), None)
