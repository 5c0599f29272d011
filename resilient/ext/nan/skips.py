"""Leaves out the batches of some steps.

**A skipped step runs as usual, but its optimizers change nothing, and its buffers are put back.**
A gradient scaler skips a step in nearly the same way. So each later step keeps its number, its
samples and its learning rate. This works in any loop. If the loader held the step back instead, the
schedulers and the counters of the script and of its framework would no longer fit the data.

**A protected loader gives such a step a substitute in place of its batch,** which may be damaged or
too large. The substitute comes from the last step before the skipped ones, which has worked. At the
beginning of an epoch, it comes from the first step after them. A fault does not change this choice,
because the random numbers that the step draws may depend on the shape of its batch.
"""

from typing import Any

from resilient.core.protocol.model import ResumePoint
from resilient.core.protocol.steps import StepSpans, has_step, joined_steps
from resilient.core.state.encoding import decode, encode
from resilient.core.state.extension import StateExtension
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.snapshot import local_of, same_bits
from resilient.core.state.training.live import LiveState
from resilient.ext.nan.messages import NanPrecautions


class SkippedSteps(Replicated, StateExtension):
    """The steps that the training leaves out. This is a protected object, so each checkpoint has
    them. After a return to an older step, the leader names those that have been added since.

    Attributes:
        loaded: those that the restored state had.
    """

    NAME = "job.skipped"

    def __init__(self, live: LiveState) -> None:
        self._live = live
        self.steps: StepSpans = ()
        self.loaded: StepSpans = ()

    def own_objects(self) -> dict[str, Replicated]:
        return {self.NAME: self}

    def enter(self, resume_point: ResumePoint) -> None:
        """Begin a generation with the steps of its plan. A roll-back may have been given up."""
        self.steps, self.loaded = (
            NanPrecautions.of(resume_point.precautions).skipped_from(resume_point.step),
            (),
        )

    def __contains__(self, step: int) -> bool:
        return has_step(self.steps, step)

    def rewind_buffers(self) -> None:
        """Undo what the forward passes of a skipped step have written, as in a batch norm."""
        registry, checkpoint = self._live.registry, self._live.checkpoint
        if registry is None or checkpoint is None:
            return
        for name, buffer in registry.read_buffers().items():
            now, before = local_of(buffer), checkpoint.snapshot.buffers.get(name)
            if before is not None and before.shape == now.shape and not same_bits(now, before):
                now.data.copy_(before)  # a later backward pass would refuse a new version

    def state_dict(self) -> dict[str, Any]:
        return {"steps": encode(self.steps)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.loaded = decode(state["steps"], StepSpans)
        self.steps = joined_steps(self.steps, self.loaded)
