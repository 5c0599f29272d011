"""Lists the checkpoints of a place, and says which of them count.

Each attempt to write a checkpoint has a *folder* of its own, `step-00000500-ATTEMPT`, so two
writers never touch the same file. **A folder is published when it has `index.json`.** Until then,
it has the directory `.unfinished`. A folder with neither is a damaged checkpoint.

Where directories can be renamed, a folder is hidden while it is written, and is called
`step-00000500` afterwards. It counts under either name.

This module does not import torch.
"""

import enum
import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from resilient import migration
from resilient.core.places import Location, Place, place_of
from resilient.core.protocol.storage import checkpoint_name
from resilient.core.state.disk.checkpoint_files import (
    FOLDER,
    HIDDEN,
    INDEX,
    FileIndex,
    check_files,
    decode_index,
    read_index,
    storage_errors,
)
from resilient.errors import CheckpointCorrupt, CheckpointError, ConfigError, UnsupportedFormat

UNFINISHED = ".unfinished"
"""In a folder, the directory through which its writers speak to each other."""
SET_ASIDE = "set-aside"
"""In a folder that cannot be moved, a file that keeps each job from using or removing it. It also
begins the name of a directory to which such folders were moved."""
KEEP = "keep"
"""In a folder, a file that keeps each job from removing it."""


class FolderStatus(enum.Enum):
    UNFINISHED = "unfinished"
    PUBLISHED = ""
    """The checkpoint counts. It may still be damaged."""
    SET_ASIDE = "set aside"


class Folder(NamedTuple):
    """The directory of one attempt to write a checkpoint."""

    step: int
    place: Place

    @property
    def has_plain_name(self) -> bool:
        return self.place.name == checkpoint_name(self.step)

    def status(self) -> FolderStatus:
        """Raises CheckpointUnreadable."""
        with storage_errors(self.place):
            if self.place.has(SET_ASIDE):
                return FolderStatus.SET_ASIDE
            if self.place.has(INDEX):
                return FolderStatus.PUBLISHED
            if self.place.name.startswith(HIDDEN):
                return FolderStatus.UNFINISHED
            # Some servers list a directory long after its last file has been removed.
            names = [name.partition("/")[0] for name in self.place.files()]
        if migration.is_set_aside(names):
            return FolderStatus.SET_ASIDE
        is_gone = not names and not self.has_plain_name
        if INDEX not in names and (UNFINISHED in names or is_gone):
            return FolderStatus.UNFINISHED
        return FolderStatus.PUBLISHED

    def index_if_complete(self) -> FileIndex | None:
        """Return the index if all files are known to have the right sizes."""
        with suppress(CheckpointError, UnsupportedFormat):
            return check_files(self.place)
        return None


def folders_in(directory: Location) -> list[Folder]:
    """Return all folders, newest first. This only lists the directory.

    Raises:
        CheckpointUnreadable: the directory exists, but cannot be read.
    """
    place = place_of(directory)
    with storage_errors(place):
        matches = filter(None, map(FOLDER.fullmatch, place.names()))
    folders = [Folder(int(match["step"]), place / match[0]) for match in matches]
    return sorted(
        folders,
        key=lambda folder: (folder.step, folder.has_plain_name, folder.place.name),
        reverse=True,
    )


def published(folders: list[Folder], step: int) -> list[Folder]:
    """Return the published folders of a step. All processes use the first one, which has the most
    sections. Raises CheckpointUnreadable."""
    found = [
        folder
        for folder in folders
        if folder.step == step and folder.status() is FolderStatus.PUBLISHED
    ]
    return sorted(found, key=_num_sections, reverse=True) if len(found) > 1 else found


def _num_sections(folder: Folder) -> float:
    try:
        return read_index(folder.place).num_sections
    except UnsupportedFormat:
        return math.inf  # the job must not pass it over
    except CheckpointCorrupt:
        return -1


def checkpoints_in(directory: Location) -> Iterator[Folder]:
    """Yield the checkpoint of each step, newest first, also damaged ones.

    Raises:
        CheckpointUnreadable: the storage has failed.
    """
    for step, folders in itertools.groupby(folders_in(directory), lambda folder: folder.step):
        yield from published(list(folders), step)[:1]


def steps_in(directory: Location) -> list[int]:
    """Return the steps of `checkpoints_in`."""
    return [folder.step for folder in checkpoints_in(directory)]


def find(directory: Location, step: int) -> Folder | None:
    """Return the checkpoint of a step. Raises CheckpointUnreadable."""
    return next(iter(published(folders_in(directory), step)), None)


def complete_versions(directory: Location) -> Iterator[tuple[int, int]]:
    """Yield the step and the number of sections of each checkpoint whose files are known to have
    the right sizes, newest first."""
    with suppress(CheckpointError):
        for folder in checkpoints_in(directory):
            if index := folder.index_if_complete():
                yield folder.step, index.num_sections


def is_superseded(directory: Location, step: int, num_sections: int = 0) -> bool:
    """Return whether there is a complete checkpoint of this state or of a newer one."""
    # The first look misses a folder that its writer renames just then.
    newest = (next(complete_versions(directory), (-1, 0)) for _ in range(2))
    return any(version >= (step, num_sections) for version in newest)


def refuse_step_0_after_set_aside(directory: Place) -> None:
    """Raise ConfigError if a directory without a usable checkpoint has one that is set aside.

    Raises:
        CheckpointUnreadable: the storage has failed.
    """
    with storage_errors(directory):
        names = sorted(name for name in directory.names() if name.startswith(f"{SET_ASIDE}-"))
    moved = (folder for name in names for folder in folders_in(directory / name))
    marked = (
        folder for folder in folders_in(directory) if folder.status() is FolderStatus.SET_ASIDE
    )
    if found := next(itertools.chain(moved, marked), None):
        raise ConfigError(
            f"this training has had checkpoints, such as {found.place}, but all of them are set "
            "aside. So it does not begin at step 0: restore one, or choose another place for a "
            "new training"
        )


def folder_at(location: Location) -> Folder | None:
    """Return the folder that a user means by a path or a URL; None if it names a directory of
    checkpoints. `step-00000500` stands for the checkpoint of this step, whatever its folder is
    called. Raises CheckpointUnreadable."""
    place = place_of(location)
    if (match := FOLDER.fullmatch(place.name)) is None:
        return None
    folder = Folder(int(match["step"]), place)
    return (folder.has_plain_name and find(place.parent, folder.step)) or folder


# ---------------------------------------------------------------- for the user


@dataclass(frozen=True)
class CheckpointSummary:
    """A checkpoint as `resilient checkpoints` shows it.

    Attributes:
        written_unix_s: the time at which the last file was added. None: it is not known.
        num_bytes, num_ranks: None if the index cannot be read.
        problem: why a job cannot continue from the checkpoint. "": it can.
        is_supported: this release reads the format of the checkpoint.
    """

    step: int
    path: str
    written_unix_s: float | None
    num_bytes: int | None
    num_ranks: int | None
    problem: str
    is_supported: bool = True


def summaries(directory: Location, check: Callable[[Place], object]) -> Iterator[CheckpointSummary]:
    """Yield the folders of a directory, newest first, or the one folder that it names.

    Args:
        check: raises a CheckpointError if a checkpoint cannot be used.

    Raises:
        ConfigError: the directory cannot be read.
    """
    try:
        only = folder_at(directory)
        for folder in [only] if only and only.place.exists() else folders_in(directory):
            summary = _summary_of(folder, check)
            with storage_errors(folder.place):
                # A running job may just have removed it.
                is_there = not summary.problem or folder.has_plain_name or folder.place.files()
            if is_there:
                yield summary
    except CheckpointError as error:
        raise ConfigError(str(error)) from None


def _summary_of(folder: Folder, check: Callable[[Place], object]) -> CheckpointSummary:
    place, is_supported = folder.place, True
    written_unix_s = num_bytes = num_ranks = None
    with suppress(OSError):
        written_unix_s = place.status(INDEX).written_unix_s
    try:
        if not (problem := folder.status().value):
            index = decode_index(place)
            num_bytes, num_ranks = sum(size for size, _ in index.files.values()), index.world_size
            check(place)
    except (CheckpointError, UnsupportedFormat) as error:
        problem, is_supported = str(error), not isinstance(error, UnsupportedFormat)
    return CheckpointSummary(
        folder.step, str(place), written_unix_s, num_bytes, num_ranks, problem, is_supported
    )
