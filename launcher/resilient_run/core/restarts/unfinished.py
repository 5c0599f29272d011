"""Marks each directory that matches `{newest:PATTERN}` while the script may still be writing it.

A save begins with `os.mkdir`, and is over when the process makes its next optimizer step or ends
with exit code 0. If the attempt dies in between, the mark stays for saved_files.py, also after the
loss of the whole job.

The mark is the sticky bit of the directory. A file would disturb scripts that list their
checkpoints, or that demand an empty directory. A file system without modes keeps no mark.
An extended attribute also has the time at which the save began, and says when it is over.
"""

import fnmatch
import glob
import os
import stat
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from resilient.core.patches import around, patch

_ATTRIBUTE, _FINISHED = "user.resilient.save", b"finished"


def is_marked(directory: str) -> bool:
    return bool(os.stat(directory).st_mode & stat.S_ISVTX)


def began_ns(directory: str) -> int | None:
    """Return when the save of a marked directory began, by the clock of its file system."""
    note = _note_of(directory)
    return int(note) if note.isdigit() else None


def is_finished(directory: str) -> bool:
    """Return whether the script is known to have gone on after it saved this directory."""
    return _note_of(directory) == _FINISHED


def _note_of(directory: str) -> bytes:
    with suppress(OSError):  # it has none, or the file system cannot keep one
        return os.getxattr(directory, _ATTRIBUTE)
    return b""


def run_with_marks(pattern: str, script: Callable[[], object]) -> None:
    """Run the script, and mark the directories that it saves."""
    try:
        from resilient.core.torch_private.step_hooks import call_after_steps
    except ImportError:  # the interpreter of PYTHON_EXEC may have no torch
        script()
        return
    marks = _Marks(pattern)
    call_after_steps(marks.clear)
    patch(os, "mkdir", around(marks.make_directory), until=ExitStack())
    try:
        script()
    except SystemExit as end:
        if not end.code:
            marks.clear()
        raise
    marks.clear()


class _Marks:
    """The directories that this process has created or reused since its last step."""

    def __init__(self, pattern: str) -> None:
        absolute = os.path.join(glob.escape(os.getcwd()), os.path.expanduser(pattern))
        self._parents, self._name = os.path.split(absolute.rstrip("/"))
        self._pid, self._has_stepped = os.getpid(), False
        self._fds: list[int] = []  # the script may rename a directory

    def make_directory(self, mkdir: Callable[..., None], path: Any, *args: Any, **kw: Any) -> None:
        try:
            mkdir(path, *args, **kw)
        finally:  # a directory that exists is about to be overwritten
            # Only a process whose steps can be seen would remove the mark again.
            if self._has_stepped and os.getpid() == self._pid:
                with suppress(OSError, TypeError, ValueError):
                    self._mark(os.path.abspath(os.fsdecode(path)))

    def _mark(self, path: str) -> None:
        parent, name = os.path.split(path)
        parents = glob.iglob(self._parents, recursive=True)
        if fnmatch.fnmatch(name, self._name) and any(os.path.samefile(parent, p) for p in parents):
            self._fds.append(fd := os.open(path, os.O_RDONLY | os.O_DIRECTORY))
            os.fchmod(fd, os.fstat(fd).st_mode | stat.S_ISVTX)
            os.setxattr(fd, _ATTRIBUTE, b"%d" % os.fstat(fd).st_ctime_ns)

    def clear(self, _optimizer: object = None) -> None:
        self._has_stepped = True
        while self._fds and os.getpid() == self._pid:
            fd = self._fds.pop()
            with suppress(OSError):
                os.fchmod(fd, os.fstat(fd).st_mode & ~stat.S_ISVTX)
                os.setxattr(fd, _ATTRIBUTE, _FINISHED)
            os.close(fd)
