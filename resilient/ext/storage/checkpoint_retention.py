"""Removes checkpoints, and sets them aside. No other module does so.

**A checkpoint is removed only if it is proved to be superseded:** it is complete, and as many newer
steps are complete as both its own index and the current job demand. So a start with other options
never removes what an earlier start was told to keep. A checkpoint that is damaged, set aside,
marked with `KEEP`, or without a rule in its index is never removed.

This module does not import torch.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Sequence
from contextlib import suppress

from resilient.errors import CheckpointError, UnsupportedFormat
from resilient.ext.storage.checkpoint_catalog import (
    KEEP,
    SET_ASIDE,
    UNFINISHED,
    Folder,
    FolderStatus,
    folders_in,
    published,
)
from resilient.ext.storage.checkpoint_files import FOLDER, INDEX, read_index
from resilient.ext.storage.messages import checkpoint_name
from resilient.ext.storage.places import Location, Place, place_of

_LEFT_RECORD = re.compile(r"\.rank-step-(?P<step>\d{8,})(?:\+(?P<sections>\d+))?-.*")
_REMOVING = ".removing-"


def prune(directory: Location, keep: int, keep_every: int = 0) -> None:
    """Remove the superseded checkpoints, and what is left of older attempts.

    Args:
        keep: the number of complete checkpoints that stay.
        keep_every: all checkpoints whose step is divisible by this number stay, too. 0: none.

    Raises:
        CheckpointError, OSError: the storage has failed.
    """
    by_step = {
        step: list(of_step)
        for step, of_step in itertools.groupby(folders_in(directory), lambda f: f.step)
    }
    folders_of = functools.cache(lambda step: published(by_step[step], step))
    index_of = functools.cache(Folder.index_if_complete)

    def complete_steps(count: int) -> list[int]:
        steps = (step for step in by_step if any(map(index_of, folders_of(step)[:1])))
        return list(itertools.islice(steps, count))

    def is_superseded(folder: Folder) -> bool:
        if not (own := read_index(folder.place).keep):
            return False
        newer = complete_steps(count := max(own, keep))
        return len(newer) == count and newer[-1] > folder.step

    if not (newest := complete_steps(keep)):
        return
    for step in by_step:
        if step < newest[-1] and (not keep_every or step % keep_every):
            with suppress(CheckpointError, UnsupportedFormat):  # it stays, and the others go
                for folder in filter(is_superseded, folders_of(step)):
                    _remove_unless_kept(folder)
    index = index_of(folders_of(newest[0])[0])
    clear(directory, (newest[0], index.num_sections if index else 0), is_complete=True)


def remove_replaced(directory: Location, step: int) -> None:
    """Remove the folders of a step that another one of this step makes useless."""
    folders = published(folders_in(directory), step)
    if len(folders) > 1 and (index := folders[0].index_if_complete()):
        for folder in folders[1:]:
            with suppress(CheckpointError, UnsupportedFormat):
                if read_index(folder.place).keep or not index.keep:
                    _remove_unless_kept(folder)


def _remove_unless_kept(folder: Folder) -> None:
    if not folder.place.has(KEEP) and folder.index_if_complete():
        remove(folder.place)


def remove(folder: Place) -> None:
    """Remove a folder. After a kill, what is left of it does not look like a damaged checkpoint."""
    hidden = folder.parent / f"{_REMOVING}{folder.name}"
    hidden.clear()
    try:
        is_hidden = folder.parent.rename(folder.name, hidden.name)
    except FileNotFoundError:
        return  # another writer has just removed it
    if is_hidden:
        hidden.clear()
    else:
        folder.put(f"{UNFINISHED}/removing", b"")
        folder.remove(INDEX)
        folder.remove(*(name for name in folder.files() if not name.startswith(UNFINISHED)))
        folder.clear()


def clear(directory: Location, last: tuple[float, float], *, is_complete: bool = False) -> None:
    """Remove the unfinished folders and the records that ranks have left, up to this step and this
    number of sections. Raises OSError or CheckpointError.

    A writer on another node may be about to publish one of these folders. That is harmless for a
    hidden one, which a rename takes from it. Any other goes only if a later step is complete.

    Args:
        is_complete: the checkpoint of `last` is complete.
    """
    place = place_of(directory)

    def is_old(match: re.Match[str] | None) -> bool:
        return bool(match and (int(match["step"]), int(match["sections"] or 0)) <= last)

    names = place.names()
    place.remove(*(name for name in names if is_old(_LEFT_RECORD.fullmatch(name))))
    for name in names:
        if name.startswith(_REMOVING):
            (place / name).clear()
        elif (match := FOLDER.fullmatch(name)) and is_old(match):
            folder = Folder(int(match["step"]), place / name)
            may_go = (is_complete and folder.step < last[0]) or match["hidden"]
            if may_go and folder.status() is FolderStatus.UNFINISHED:
                remove(folder.place)


def keep_for_ever(folder: Folder) -> None:
    folder.place.put(KEEP, b"No job removes this checkpoint while it has this file.\n")


def adopt_rule(directory: Location, keep_every: int) -> None:
    """Keep the steps for ever that this start keeps, although an earlier one has written them."""
    if keep_every:
        for folder in folders_in(directory):
            with suppress(CheckpointError, UnsupportedFormat):  # such a folder stays anyway
                is_new = folder.step % keep_every == 0 and not folder.place.has(KEEP)
                if is_new and read_index(folder.place).keep:
                    keep_for_ever(folder)


def set_aside(folders: Sequence[Folder], after_step: int) -> str:
    """Keep all jobs from using or removing these folders of one directory. Return where they are.

    Args:
        after_step: the older step from which the job continues.
    """
    directory = folders[0].place.parent
    first, taken = f"{SET_ASIDE}-after-{checkpoint_name(after_step)}", directory.names()
    names = itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2)))
    name = next(name for name in names if name not in taken)
    where = f"in {directory / name}"
    for folder in folders:
        old = folder.place.name
        if not (directory.can_rename() and directory.rename(old, f"{name}/{old}")):
            folder.place.put(SET_ASIDE, f"after step {after_step}\n".encode())
            where = f"marked by a file {SET_ASIDE!r} in {directory}"
    return where
