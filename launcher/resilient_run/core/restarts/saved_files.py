"""Finds the newest checkpoint of a script that no fault has cut short.

Nothing here unpickles a file, or reads its tensors. `torch.save` and `numpy.savez` write the index
of their archive last, safetensors names its size in its header, and torch.distributed.checkpoint
writes its metadata last. A file of another format only must not be empty.

A directory does not show that a file is missing, so it must have the files of the newest complete
one before it, or of one after which the script went on. One with the mark of unfinished.py counts
only if this comparison shows that each of its files was written to the end, and in this save.
"""

import glob
import json
import math
import os
import zipfile
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from safetensors import SafetensorError, safe_open

from resilient_run.core.restarts import unfinished

_ZIP = b"PK\x03\x04"


class Newest(NamedTuple):
    """The newest complete match, or "", and the newer ones, from the newest on."""

    path: str
    incomplete: tuple[str, ...]


class _Match(NamedTuple):
    """A file or a directory, with the time at which each of its files was written."""

    path: str
    written_ns: dict[Path, int]

    @property
    def times_ns(self) -> list[int]:
        return sorted(self.written_ns.values()) or [os.stat(self.path).st_mtime_ns]


def newest(pattern: str, world_size: int = 1) -> Newest:
    """Return the file or directory that matches a pattern of the shell, and was begun last."""
    paths = filter(os.path.exists, glob.glob(os.path.expanduser(pattern), recursive=True))
    # The oldest file dates a directory, so a file that is added or replaced later does not make it
    # newer. A coarse clock gives several files one time. Then `step-10` must follow `step-9`.
    matches = sorted(map(_read, paths), key=lambda its: (its.times_ns, len(its.path), its.path))
    lacking = _lacking_files(matches, world_size)
    incomplete: list[str] = []
    for path, files in reversed(matches):
        if path not in lacking and all(map(_is_whole, files)):
            return Newest(path, tuple(incomplete))
        incomplete.append(path)
    return Newest("", tuple(incomplete))


def _read(path: str) -> _Match:
    """Return a match without its empty files, which may only mark or lock a directory."""
    files = Path(path).rglob("*") if os.path.isdir(path) else [Path(path)]
    stats = {file: file.stat() for file in files if file.is_file()}
    return _Match(path, {file: its.st_mtime_ns for file, its in stats.items() if its.st_size})


def _lacking_files(matches: list[_Match], world_size: int) -> set[str]:
    """Return the matches that lack something, or may do so. They are given from the oldest on."""
    lacking = {match.path for match in matches if not match.written_ns}
    directories = [its for its in matches if its.written_ns and os.path.isdir(its.path)]
    expected: list[Path] = []
    for index, (path, written_ns) in enumerate(directories):
        if unfinished.is_marked(path):
            began_ns = (
                unfinished.began_ns(path) or math.inf
            )  # older files are those of another save
            new = (file for file, time_ns in written_ns.items() if time_ns >= began_ns)
            found, needed = Counter(map(_form_of, new)), Counter(map(_form_of, expected))
            has_all = bool(needed) and found >= needed
        else:
            # Names may contain the step, so the files of each kind are counted. One for each rank
            # is enough, because a job may shrink.
            kinds, counts = Counter(map(_kind_of, written_ns)), Counter(map(_kind_of, expected))
            has_all = all(kinds[kind] >= min(num, world_size) for kind, num in counts.items())
        if not has_all:
            lacking.add(path)
        # Otherwise a file that only one old directory has would be missed in all later ones.
        if (has_all or unfinished.is_finished(path)) and index + 1 < len(directories):
            expected = _saved_together(written_ns, directories[index + 1].times_ns)
    return lacking


def _saved_together(written_ns: dict[Path, int], next_times_ns: list[int]) -> list[Path]:
    """Return the files of a directory, without those that were added after the next one began."""
    own = set(written_ns.values())  # both may have a copy of an old file, with its time
    began_ns = min(set(next_times_ns) - own, default=max(own))
    return [file for file, time_ns in written_ns.items() if time_ns <= began_ns]


def _form_of(file: Path) -> tuple[str, int | None]:
    """Return the kind of a file, and its size unless its format shows where it ends."""
    if file.suffix in (".safetensors", ".distcp") or file.name == ".metadata" or _is_zip(file):
        return _kind_of(file), None
    if file.suffix == ".json":
        with suppress(ValueError, RecursionError):
            json.loads(file.read_bytes())
            return _kind_of(file), None
    return _kind_of(file), file.stat().st_size


def _kind_of(file: Path) -> str:
    return "".join(letter for letter in file.name if not letter.isdigit())


def _is_zip(file: Path) -> bool:
    with file.open("rb") as stream:
        return _ZIP.startswith(stream.read(len(_ZIP)))


def _is_whole(file: Path) -> bool:
    if file.suffix == ".distcp":
        return any(file.parent.glob("*.metadata"))
    try:
        if file.suffix == ".safetensors":
            safe_open(file, "numpy")
        elif _is_zip(file):
            zipfile.ZipFile(file).close()
    except SafetensorError, zipfile.BadZipFile:
        return False
    return True
