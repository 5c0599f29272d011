"""Removes checkpoints, and sets them aside. No other module does so.

**A checkpoint is removed only if it is proved to be superseded:** it is complete, and as many newer
steps are complete as both its own index and the current job demand. So a start with other options
never removes what an earlier start was told to keep. A checkpoint that is damaged, set aside,
marked with `KEEP`, or without a rule in its index is never removed.

A directory may have thousands of checkpoints that stay, and each look at one is a request. So a
pruning decides by the names where it can, and ends its `sweep` of the folders early.

This module does not import torch.
"""

import functools
import itertools
import random
import re
from collections.abc import Callable, Sequence
from contextlib import suppress

from resilient.core.places import Location, Place, place_of
from resilient.core.protocol.storage import FILE_JOURNAL, checkpoint_name
from resilient.core.state.disk.checkpoint_catalog import (
    KEEP,
    SET_ASIDE,
    UNFINISHED,
    Folder,
    FolderStatus,
    folders_in,
    published,
)
from resilient.core.state.disk.checkpoint_files import FOLDER, INDEX, read_index
from resilient.errors import CheckpointError, UnsupportedFormat

_LEFT_RECORD = re.compile(r"\.rank-step-(?P<step>\d{8,})(?:\+(?P<sections>\d+))?-.*")
_NEXT_STEP = re.compile(r"\.after-step-(\d{8,})")  # see `next_step_name`
_SEGMENT = re.compile(r"before-(\d+)-.*")  # see files/backup.py
_REMOVING = ".removing-"

_MAX_NUM_IDLE, _NUM_SAMPLED = 8, 4


def sweep[Item](newest_first: Sequence[Item], tidy: Callable[[Item], bool]) -> None:
    """Call `tidy` for the newest items, until it has found nothing to do several times in a row.
    Then call it for a few others at random, so that no item is missed for ever.

    Args:
        tidy: returns whether it has done anything.
    """
    num_idle, items = 0, iter(newest_first)
    for item in items:
        num_idle = 0 if tidy(item) else num_idle + 1
        if num_idle == _MAX_NUM_IDLE:
            break
    others = list(items)
    # The generator of the module belongs to the script.
    for item in random.SystemRandom().sample(others, min(len(others), _NUM_SAMPLED)):
        tidy(item)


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

    def is_complete(step: int) -> bool:
        return any(map(index_of, folders_of(step)[:1]))

    def is_superseded(folder: Folder) -> bool:
        if not (own := read_index(folder.place).keep) or folder.place.has(KEEP):
            return False
        newer, count = [step for step in steps if step > folder.step], max(own, keep)
        if len(newer) < count:
            return False
        num_missing = count - sum(place_of(directory).each(is_complete, newer[:count]))
        further = itertools.islice(filter(is_complete, newer[count:]), num_missing)
        return len(list(further)) == num_missing

    def remove_superseded(step: int) -> bool:
        with suppress(CheckpointError, UnsupportedFormat):  # it stays, and the others go
            superseded = list(filter(is_superseded, folders_of(step)))
            for folder in superseded:
                _remove_unless_kept(folder)
            if superseded and step == steps[-1]:  # while the oldest one stays, all segments do
                _remove_segments(place_of(directory) / FILE_JOURNAL, step)
            return bool(superseded)
        return False

    steps = list(itertools.dropwhile(lambda step: not is_complete(step), by_step))
    if not steps:
        return
    index = index_of(folders_of(steps[0])[0])
    clear(directory, (steps[0], index.num_sections if index else 0), is_complete=True)
    left = {folder.step for folder in folders_in(directory)}
    steps = [step for step in steps if step in left]
    sweep([step for step in steps[keep:] if not keep_every or step % keep_every], remove_superseded)


def _remove_segments(backup: Place, step: int) -> None:
    """Remove the part of the backup of the script's files that only has steps before this one."""
    matches = filter(None, map(_SEGMENT.fullmatch, backup.names()))
    backup.remove(*(match[0] for match in matches if int(match[1]) <= step))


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
    if is_complete:  # no recovery returns to an older checkpoint, unless this one is damaged
        matches = filter(None, map(_NEXT_STEP.fullmatch, names))
        place.remove(*(match[0] for match in matches if int(match[1]) < last[0]))
    hidden, visible = list[Folder](), list[Folder]()
    for name in sorted(names, reverse=True):
        if name.startswith(_REMOVING):
            (place / name).clear()
        elif (match := FOLDER.fullmatch(name)) and is_old(match):
            (hidden if match["hidden"] else visible).append(
                Folder(int(match["step"]), place / name)
            )
    older = [folder for folder in visible if is_complete and folder.step < last[0]]
    for folder in hidden:
        _remove_unfinished(folder)
    sweep(older, _remove_unfinished)


def _remove_unfinished(folder: Folder) -> bool:
    if is_unfinished := folder.status() is FolderStatus.UNFINISHED:
        remove(folder.place)
    return is_unfinished


def keep_for_ever(folder: Folder) -> None:
    folder.place.put(KEEP, b"No job removes this checkpoint while it has this file.\n")


def adopt_rule(directory: Location, keep_every: int) -> None:
    """Keep the steps for ever that this start keeps, although an earlier one has written them."""

    def adopt(folder: Folder) -> None:
        with suppress(CheckpointError, UnsupportedFormat):  # such a folder stays anyway
            if read_index(folder.place).keep and not folder.place.has(KEEP):
                keep_for_ever(folder)

    if keep_every:
        kept = (folder for folder in folders_in(directory) if folder.step % keep_every == 0)
        place_of(directory).each(adopt, kept)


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
