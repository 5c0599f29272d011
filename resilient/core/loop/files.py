"""Connects the tracker of the script's files (core/files) with the steps and the other ranks."""

import sys
from pathlib import Path
from types import GenericAlias
from typing import NamedTuple

import torch.distributed as dist

from resilient.core.devices.generation import GenerationContext
from resilient.core.files import notes
from resilient.core.files.backup import Backup, LostRead, wait_for_backup
from resilient.core.files.journal import Attendance, Change, Stamp, has_all_journals
from resilient.core.files.known import Difference, KnownFiles
from resilient.core.files.operations import notify
from resilient.core.files.tracker import FileTracker
from resilient.core.loop.between_steps.call_sites import site_of
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.epochs import Epochs
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.loop.steps import Steps
from resilient.core.places import DiskPlace, place_of
from resilient.core.protocol import startup
from resilient.core.protocol.model import ResumeKind, Version
from resilient.core.protocol.storage import FILE_JOURNAL
from resilient.core.state.encoding import decode, encode
from resilient.core.state.gather import gather_merged
from resilient.core.torch_private.process_groups import backend_of
from resilient.errors import ConfigError


class _Node(NamedTuple):
    first_rank: int  # `_of_all` would merge equal items
    attendance: Attendance


class ScriptFiles(CallExtension):
    """The files of the script in one call of the train function."""

    def __init__(
        self, context: ProcessContext, place: GenerationContext, steps: Steps, epochs: Epochs
    ) -> None:
        self._context, self._place, self._steps, self._epochs = context, place, steps, epochs
        self._tracker: FileTracker | None = None

    @property
    def _directory(self) -> Path:
        return Path(self._context.node_directory, f"files-{startup.read_settings().job_number}")

    def begin_call(self) -> None:
        place = self._place
        self._tracker = tracker = FileTracker(
            self,
            self._directory,
            generation=place.generation,
            rank=place.rank,
            local_rank=place.local_rank,
        )
        made = self._of_all(tracker.directories_of_set_up(), Change) if place.generation else ()
        tracker.begin_set_up(made)

    def begin_training(self, objects: Objects) -> None:
        if (tracker := self._tracker) is None:
            return
        restored = Version(self._context.step, self._context.protected.live.num_sections)
        nodes = self._attendances()
        backed_up, lost_reads = self._open_backup(tracker, restored, nodes)
        changes = tracker.go_back(restored, backed_up) if self._place.local_rank == 0 else []
        changes = sorted(self._of_all(changes, Change), key=lambda change: change.time_ns)
        rank_state = self._context.protected.rank_state
        tracker.known = known = KnownFiles(rank_state.files)
        differences = self._differences(known) if restored.step else ()
        if self._place.generation or restored.step:
            lost_reads = self._of_all(lost_reads, LostRead)
        tracker.begin_steps(restored, changes, differences, lost_reads)
        if self._place.local_rank == 0:
            Attendance(self._place.generation, len(nodes)).write(self._directory)
        rank_state.before_record.append(lambda: setattr(rank_state, "files", tracker.record()))
        memory, wishes = self._context.protected.memory, self._steps.checkpoints.wishes
        wishes.append(lambda: tracker.wanted_step > memory.step and memory.is_on)

    def after_step(self) -> None:
        if self._tracker is not None:
            self._tracker.end_step()

    def note_error(self, error: BaseException) -> None:
        """Treat a `raise` in the script as a crash on purpose."""
        if (tracker := self._tracker) is not None:
            notify(lambda: tracker.keep_note(notes.calls_of_raise(error)))

    def finish(self) -> None:
        if self._tracker is not None and self._place.local_rank == 0:
            self._tracker.check_end()

    def _attendances(self) -> list[Attendance]:
        """Return that of each node. Collective."""
        place = self._place
        own = [] if place.local_rank else [_Node(place.rank, Attendance.read(self._directory))]
        return [node.attendance for node in self._of_all(own, _Node)]

    def _open_backup(
        self, tracker: FileTracker, restored: Version, nodes: list[Attendance]
    ) -> tuple[list[Change], list[LostRead]]:
        """Let the tracker write its backup. Return the content, if this rank has to read it."""
        protected, own, settings = self._context.protected, self._place, startup.read_settings()
        if (disk := protected.disk) is not None:
            place, is_reader = place_of(disk.directory) / FILE_JOURNAL, own.rank == 0
            tracker.backup = Backup(
                lambda name, data: disk.put(f"{FILE_JOURNAL}/{name}", data), own.rank, str(place)
            )
        else:
            folder = f"{FILE_JOURNAL}-{settings.job_number}"
            place = DiskPlace(settings.job_directory) / folder
            is_reader = own.local_rank == 0 and bool(settings.job_directory)
            if (sender := protected.records.sender) is not None:
                tracker.backup = Backup(
                    lambda name, data: sender.send_file(f"{folder}/{name}", data), own.rank
                )
        if not is_reader:
            return [], []
        if not (own.generation or restored.step):
            return wait_for_backup(place, restored, is_needed=False, clears=True)
        is_needed = own.resume_point.kind is ResumeKind.DURABLE or not has_all_journals(nodes)
        return wait_for_backup(place, restored, is_needed=is_needed)

    def _differences(self, known: KnownFiles) -> list[Difference]:
        """Return the files that no rank has known in their present state. Collective."""
        if not (found := self._of_all(known.differences(), Difference)):
            return []
        seen = set(self._of_all([one.stamp for one in found if known.has_seen(one)], Stamp))
        return [one for one in found if one.stamp not in seen]

    def _of_all[Item](self, items: list[Item], kind: type[Item]) -> list[Item]:
        """Return the items that any rank has passed. Collective."""
        if not self._place.has_peers or backend_of(dist.group.WORLD, "cpu") is None:
            return items
        lists = gather_merged(encode(items), None)
        return [item for data in lists for item in decode(data, GenericAlias(list, kind))]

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

    def follows_record(self) -> bool:
        if self._steps.has_loaders or self._steps.sections.is_running:
            return False
        return self._steps.is_in_ended_step(site_of(sys._getframe()))

    def before_replacing(self) -> bool:
        return self._steps.votes.before_replacing()

    def refuse(self, error: ConfigError) -> None:
        self._steps.leave_with(error)
