"""Which steps the ranks of a generation only count, after resilient/core/loop/sparse.py.

After a counted step, a rank has no state to offer. So a fault returns to a checkpoint, and a pause
has to wait for the next step that is committed.
"""

from typing import TYPE_CHECKING

from resilient.core.protocol.steps import has_step
from resilient.ext.nan.messages import NanPrecautions
from resilient.ext.script_checks.messages import RecomputationPrecautions

if TYPE_CHECKING:
    from tests.simulation.world.generation_model import GenerationModel

NEAR_FAULT = 2


class SparseCommits:
    """The decisions of one generation. They are the same on all of its ranks.

    Attributes:
        counts: the step in progress will only be counted.
    """

    def __init__(self, model: GenerationModel) -> None:
        self._model = model
        self.counts = self._is_on = False
        self._num_flags = 0  # the votes in which a rank has asked for a commit, in order to pause

    def begin_step(self, step: int) -> None:
        """Decide on a step, which has the number of steps that the ranks will have after it."""
        model, settings = self._model, self._model.cluster.settings
        if not (settings.is_sparse and settings.memory_steps):
            return
        self._is_on = self._is_on or self._has_checkpoint()
        self._num_flags += any(its.paused == model.generation for its in model.ranks.values())
        # The host of a GPU reads a flag one step late, but pauses at once after a committed step.
        is_flagged = self._num_flags > (settings.has_devices and self.counts)
        self.counts = self._is_on and not (is_flagged or self._is_needed(step))

    def _has_checkpoint(self) -> bool:
        model = self._model
        return not model.is_sending and all(
            any(copy.generation == model.generation for copy in process.agent.memory)
            for process in model.ranks.values()
        )

    def _is_needed(self, step: int) -> bool:
        model, settings = self._model, self._model.cluster.settings
        point = model.plan.resume_point
        nan = NanPrecautions.of(point.precautions)
        intervals = settings.memory_steps, settings.checkpoint_steps, settings.verify_steps
        return (
            any(every and not step % every for every in intervals)
            or any(last and step >= last for last in (model.cluster.length, model.last_step))
            or any(abs(step - fault) <= NEAR_FAULT for fault in point.faults.steps[-1:])
            or step <= max(point.first_public_step, nan.watch_until, nan.wrong_step)
            or has_step(nan.skipped, step)
            or settings.num_sections > 0
            or RecomputationPrecautions.of(point.precautions).running_recomputation is not None
        )
