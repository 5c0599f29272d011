"""Connects the tracker of the script's files (core/files) with the steps and the other ranks."""

import sys
from pathlib import Path

import torch.distributed as dist

from resilient.core.devices.generation import GenerationContext
from resilient.core.files.journal import Change
from resilient.core.files.tracker import FileTracker
from resilient.core.loop.between_steps.call_sites import site_of
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.epochs import Epochs
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.loop.steps import Steps
from resilient.core.protocol import startup
from resilient.core.protocol.model import Version
from resilient.core.state.encoding import decode, encode
from resilient.core.state.gather import gather_merged
from resilient.core.torch_private.process_groups import backend_of
from resilient.errors import ConfigError


class ScriptFiles(CallExtension):
    """The files of the script in one call of the train function.

    Attributes:
        verified_step: see `FileTracker`. Set it before the training begins.
    """

    def __init__(
        self, context: ProcessContext, place: GenerationContext, steps: Steps, epochs: Epochs
    ) -> None:
        self.verified_step = 0
        self._context, self._place, self._steps, self._epochs = context, place, steps, epochs
        self._tracker: FileTracker | None = None

    def begin_call(self) -> None:
        context, place = self._context, self._place
        self._tracker = tracker = FileTracker(
            self,
            Path(context.node_directory, f"files-{startup.read_settings().job_number}"),
            generation=place.generation,
            rank=place.rank,
            local_rank=place.local_rank,
        )
        tracker.begin_set_up(
            self._of_all_nodes(tracker.directories_of_set_up()) if place.generation else ()
        )

    def begin_training(self, objects: Objects) -> None:
        if (tracker := self._tracker) is None:
            return
        restored = Version(self._context.step, self._context.protected.live.num_sections)
        tracker.verified_step = self.verified_step
        changes = tracker.go_back(restored) if self._place.local_rank == 0 else []
        tracker.begin_steps(restored, self._of_all_nodes(changes))
        memory, wishes = self._context.protected.memory, self._steps.checkpoints.wishes
        wishes.append(lambda: tracker.wanted_step > memory.step and memory.is_on)

    def after_step(self) -> None:
        if self._tracker is not None:
            self._tracker.end_step()

    def _of_all_nodes(self, changes: list[Change]) -> list[Change]:
        """Return the changes that any rank has passed, the newest last. Collective."""
        if self._place.has_peers and backend_of(dist.group.WORLD, "cpu") is not None:
            found = gather_merged(encode(changes), None)
            changes = [change for data in found for change in decode(data, list[Change])]
        return sorted(changes, key=lambda change: change.time_ns)

    def close(self) -> None:
        if self._tracker is not None:
            self._tracker.close()
        self._tracker = None

    # ------------------------------------------------------------ `tracker.Loop`

    def version(self) -> Version:
        step, repeated = self._context.step, self._epochs.repeated_step
        if self._steps.is_in_ended_step(site_of(sys._getframe())):
            return Version.last_of(step - 1)  # each checkpoint of this step includes the code
        if repeated is not None:
            return Version(repeated)
        return Version(step, self._context.protected.live.num_sections)

    def repeats_code(self) -> bool:
        if self._steps.has_loaders:
            return self._epochs.repeats_code
        return not self._steps.has_stepped  # nothing shows where such a loop begins

    def refuse(self, error: ConfigError) -> None:
        self._steps.leave_with(error)
