"""Gives each later set-up the small text files that the first one has read.

A user may edit `params.json` for the next run while this one trains. Under torchrun, this has no
effect, because the set-up runs once. So the preamble and the set-up note which of these files they
open, and the source cache keeps their contents. The first call always reads the disk.

A file is not kept if the job seems to make it: it is newer than the code version, it changes during
the first set-up, or its name suggests an output. Only the node that has read a file keeps it. So
the ranks compare what a later node has found on disk; see comparison.py.

Any other file is read from disk. If its change matters, the first repeated step shows this.
"""

import builtins
import io
import os
import re
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

from resilient.core.imports import is_library
from resilient.core.patches import around, patch
from resilient.core.read_files import descriptor_with
from resilient.ext.updates.source_cache import (
    SourceCache,
    changed_inputs_of,
    inputs_of,
)
from resilient.ext.updates.version import MAX_FILE_BYTES, Folders, checksum

KEPT, NEWER = " (kept)", " (newer)"
"""The ends of the names in `SetUpFiles.seen`."""

MAX_FILES, MAX_BYTES = 256, 16 << 20
"""The limits for a preamble, and for a set-up. Further files are probably samples."""

_SUFFIXES = (
    *(".json", ".jsonc", ".json5", ".jsonnet", ".yaml", ".yml", ".toml", ".gin", ".ini", ".cfg"),
    *(".conf", ".env", ".xml", ".txt", ".csv", ".tsv", ".jsonl", ".jinja"),
)
# An old content of such a file may name a checkpoint that the script has removed since.
_OUTPUT = re.compile(r"(?<![a-z])(logs?|results?|metrics|history|latest|last|state)(?![a-z])")


class Keeping(NamedTuple):
    """The place at which a node keeps the files, and the code version to which they belong."""

    cache: SourceCache
    digest: str
    taken_ns: int


class SetUpFiles:
    """The text files that this process reads before its training.

    Attributes:
        seen: the checksums of the files that this process has got in repeated code. The script
            may rewrite a file between two trainings, so each name begins with a training's number.

    Args:
        keeping: returns None as long as the process has no code version.
    """

    def __init__(self, folders: Folders, keeping: Callable[[], Keeping | None]) -> None:
        self.seen: dict[str, str] = {}
        self._folders, self._keeping = folders, keeping
        self._patches = ExitStack()
        self._training, self._is_repeated = 0, False
        self._opened: set[str] = set()
        self._written: set[str] = set()
        self._num_bytes = 0
        self._of_preamble: dict[str, bytes] = {}

    def begin(self, training: int, *, is_repeated: bool) -> None:
        """Watch the set-up of the training with this number, or the preamble for 0."""
        self.end()
        self._training, self._is_repeated = training, is_repeated
        self._opened, self._written, self._num_bytes = set(), set(), 0
        patch(builtins, "open", around(self._open), until=self._patches)
        patch(io, "open", around(self._open), until=self._patches)

    def end(self) -> None:
        """Let all further reads go to the disk."""
        self._patches.close()

    def keep_preamble(self, keeping: Keeping) -> None:
        """Keep what the preamble has read before it had this version, unless it has changed."""
        for name, content in self._of_preamble.items():
            with suppress(OSError):
                if _read(self._folders.path_of(name))[0] == content:
                    keeping.cache.put(inputs_of(keeping.digest), {f"0 {name}": content})

    def _open(self, below: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        kept = None
        with suppress(OSError, TypeError, ValueError):  # `open` itself names a wrong argument
            kept = self._choose(os.fsdecode(file), is_read=set(mode) <= set("rbt"))
        if kept is None or "opener" in kwargs:
            return below(file, mode, *args, **kwargs)
        return below(file, mode, *args, **kwargs, opener=lambda *_: descriptor_with(kept))

    def _choose(self, path: str, *, is_read: bool) -> bytes | None:
        """Return the content that takes the place of a file, or None if the disk counts."""
        if not path.endswith(_SUFFIXES) or _OUTPUT.search(os.path.basename(path).lower()):
            return None
        is_full = len(self._opened) >= MAX_FILES or self._num_bytes >= MAX_BYTES
        if is_full or is_library(os.path.abspath(path)):
            return None
        self._opened.add(name := self._folders.name_of(path))
        if not is_read or name in self._written:
            self._written.add(name)
            return None
        content, modified_ns = _read(path)
        self._num_bytes += len(content or b"")
        if (keeping := self._keeping()) is not None:
            return self._compare(name, content, modified_ns < keeping.taken_ns, keeping)
        if content is not None:
            self._of_preamble.setdefault(name, content)
        return None

    def _compare(
        self, name: str, content: bytes | None, is_old: bool, keeping: Keeping
    ) -> bytes | None:
        """Keep the content that the disk has, or return another one that is kept."""
        (cache, digest, _), key = keeping, f"{self._training} {name}"
        if is_old and content is not None:
            cache.put(inputs_of(digest), {key: content})
        kept = cache.get(inputs_of(digest), key)
        if kept not in (None, content) and not self._is_repeated:
            cache.put(changed_inputs_of(digest), {key: ""})
        if not self._is_repeated or cache.has(changed_inputs_of(digest), key):
            return None
        if (used := content if kept is None else kept) is not None:
            self.seen[key + (NEWER if kept is None else KEPT)] = checksum(used)[:16]
        return None if kept == content else kept


def _read(path: str) -> tuple[bytes | None, int]:
    """Return the content of a small regular file or None, and the time of its last change."""
    if not os.path.isfile(path):
        return None, 0
    with io.FileIO(path) as file:  # `open` has our patch
        status = os.fstat(file.fileno())
        return file.readall() if status.st_size <= MAX_FILE_BYTES else None, status.st_mtime_ns
