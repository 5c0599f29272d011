"""Finds the newest checkpoint of a script that no fault has cut short.

Nothing here unpickles a file, or reads its tensors. `torch.save` and `numpy.savez` write the index
of their archive last, and safetensors names its size in its header. A file of another format only
must not be empty.
"""

from __future__ import annotations

import glob
import os
import zipfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from safetensors import SafetensorError, safe_open

_ZIP = b"PK\x03\x04"


class Newest(NamedTuple):
    """The newest complete match, or "", and the newer ones, from the newest on."""

    path: str
    incomplete: tuple[str, ...]


def newest(pattern: str, world_size: int = 1) -> Newest:
    """Return the file or directory that matches a pattern of the shell, and was changed last."""
    matches = filter(os.path.exists, glob.glob(os.path.expanduser(pattern), recursive=True))
    # A coarse clock gives several files one time. Then `step-10` must follow `step-9`.
    paths = sorted(matches, key=lambda path: (os.stat(path).st_mtime_ns, len(path), path))
    incomplete: list[str] = []
    while paths:
        path = paths.pop()
        if _is_complete(Path(path), Path(paths[-1]) if paths else None, world_size):
            return Newest(path, tuple(incomplete))
        incomplete.append(path)
    return Newest("", tuple(incomplete))


def _is_complete(path: Path, earlier: Path | None, world_size: int) -> bool:
    if not path.is_dir():
        return _is_whole(path)
    # A missing file shows only beside an earlier directory. Their names may contain the step, so
    # the files of each kind are counted. One for each rank is enough, because a job may shrink.
    files = _files_in(path)
    expected = _files_in(earlier) if earlier is not None and earlier.is_dir() else []
    found, needed = Counter(map(_kind_of, files)), Counter(map(_kind_of, expected))
    has_all = all(found[kind] >= min(number, world_size) for kind, number in needed.items())
    return bool(files) and has_all and all(map(_is_whole, files))


def _files_in(directory: Path) -> list[Path]:
    """Return the files in a directory, without the empty ones that only mark or lock it."""
    files = filter(Path.is_file, directory.rglob("*"))
    return [file for file in files if file.stat().st_size]


def _kind_of(file: Path) -> str:
    return "".join(letter for letter in file.name if not letter.isdigit())


def _is_whole(file: Path) -> bool:
    with file.open("rb") as stream:
        head = stream.read(len(_ZIP))
    try:
        if file.suffix == ".safetensors":
            safe_open(file, "numpy")
        elif _ZIP.startswith(head):
            zipfile.ZipFile(file).close()
    except SafetensorError, zipfile.BadZipFile:
        return False
    return True
