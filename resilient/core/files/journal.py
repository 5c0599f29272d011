"""Stores what the ranks of a node have done to the script's files, so that it outlives them.

Both classes write to the temporary directory of the node. If its disk is full, a later process
knows less, but the training goes on.
"""

import enum
import hashlib
import os
import shutil
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from resilient.core.protocol.model import Version

MAX_COPY_BYTES, MAX_TOTAL_BYTES, MAX_COPIES = 16 << 20, 64 << 20, 1024
"""The limits of `ReadCopies`: for one file, and for all files of a rank."""

_MAX_OBSOLETE_LINES = 1000


class Stamp(NamedTuple):
    """Identifies the content of a file. It changes with each write, but not with a new name."""

    inode: int
    modified_ns: int
    size: int


MISSING = Stamp(0, 0, 0)


def stamp_of(path: str) -> Stamp:
    """Return the stamp of an ordinary file, or MISSING."""
    with suppress(OSError):
        if stat.S_ISREG(os.stat(path).st_mode):
            with open(path, "rb", buffering=0) as file:  # only this renews the cache of NFS
                status = os.fstat(file.fileno())
            return Stamp(status.st_ino, status.st_mtime_ns, status.st_size)
    return MISSING


class Kind(enum.Enum):
    WRITTEN = "written"
    LINKED = "linked"
    MADE_DIRECTORY = "made directory"
    MOVED_DIRECTORY = "moved directory"
    DELETED = "deleted"


class Change(msgspec.Struct, frozen=True, array_like=True):
    """The newest change of a path.

    Attributes:
        version: that of the state from which the job has gone on to make the change. A job that
            returns to this version or to an older one runs the code again.
        created: the version of the first change, if this has created the path.
        abandoned: the stamp that the file had when the job went back behind the change.
        is_unfinished: the change has created a file, in a step that its rank has not ended.
    """

    path: str
    kind: Kind
    version: Version
    created: Version | None = None
    abandoned: Stamp | None = None
    is_unfinished: bool = False
    time_ns: int = msgspec.field(default_factory=time.time_ns)


class Journal:
    """The changes of one node. Each rank appends to a log of its own in each generation.

    Attributes:
        changes: those of the earlier generations and of this rank, by their paths.
    """

    def __init__(self, directory: Path, generation: int, local_rank: int) -> None:
        self._directory, self._generation = directory, generation
        self._log = directory / f"{generation}-{local_rank}.jsonl"
        self._own: dict[str, Change] = {}
        self._num_lines = 0
        self.changes = self.read()

    def read(self) -> dict[str, Change]:
        """Return the changes in all logs. A killed rank may have left half a line."""
        found, decoder = list[Change](), msgspec.json.Decoder(Change)
        for log in self._directory.glob("*.jsonl"):
            with suppress(OSError, msgspec.MsgspecError), log.open("rb") as lines:
                found += map(decoder.decode, lines)
        changes: dict[str, Change] = {}
        for change in sorted(found, key=lambda change: change.time_ns):
            _apply(change, changes)
        return changes

    def add(self, change: Change) -> None:
        """Note a change before it is made."""
        line = msgspec.json.encode(change) + b"\n"
        _apply(change, self.changes)
        self._own.pop(change.path, None)
        if change.path in self.changes:
            self._own[change.path] = self.changes[change.path]
        self._num_lines += 1
        with suppress(OSError), self._log.open("ab", buffering=0) as log:
            log.write(line)
        if self._num_lines > 2 * len(self._own) + _MAX_OBSOLETE_LINES:
            with suppress(OSError):
                self._rewrite()

    def take_over(self, changes: dict[str, Change]) -> None:
        """Replace the logs of the earlier generations. One rank of the node does this."""
        self.changes, self._own = dict(changes), dict(changes)
        with suppress(OSError):
            self._rewrite()
            for log in self._directory.glob("*.jsonl"):
                if not log.name.startswith(f"{self._generation}-"):
                    log.unlink()

    def _rewrite(self) -> None:
        self._num_lines = len(self._own)
        unfinished = self._log.with_suffix(".unfinished")
        unfinished.write_bytes(msgspec.json.Encoder().encode_lines(self._own.values()))
        unfinished.replace(self._log)


def _apply(change: Change, changes: dict[str, Change]) -> None:
    """Add a change. A temporary file, which one step creates and deletes, leaves no entry."""
    if (old := changes.pop(change.path, None)) is not None:
        change = replace(change, created=old.created and min(old.created, change.version))
    if change.kind is not Kind.DELETED or change.created != change.version:
        changes[change.path] = change


class ReadCopies:
    """Copies of the small files that one rank has read in its newest steps."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._copies: dict[Path, Stamp] = {}  # with the stamp of the original; the oldest first
        with suppress(OSError):
            stamps = {copy: stamp_of(str(copy)) for copy in directory.iterdir()}
            self._copies = dict(sorted(stamps.items(), key=lambda item: item[1].modified_ns))
        self._renewed: set[Path] = set()  # an older copy may be of an abandoned step

    def find(self, path: str, version: Version) -> str | None:
        """Return the copy of a file as the step after this version has first read it, or None."""
        if (copy := self._name(path, version)) not in self._copies:
            return None
        self._renewed.add(copy)  # the step may write the file, and read it once more
        return str(copy)

    def keep(self, path: str, stamp: Stamp, version: Version) -> None:
        """Copy a file that the step after this version is about to read."""
        if (copy := self._name(path, version)) in self._renewed:
            return
        self._drop(copy)
        if stamp.size > MAX_COPY_BYTES:
            return
        self._directory.mkdir(exist_ok=True)
        if twin := next((other for other, its in self._copies.items() if its == stamp), None):
            os.link(twin, copy)
        else:
            os.replace(shutil.copyfile(path, self._directory / "unfinished"), copy)
        self._copies[copy] = stamp
        self._renewed.add(copy)
        while len(self._copies) > MAX_COPIES or self._num_bytes() > MAX_TOTAL_BYTES:
            self._drop(next(iter(self._copies)))

    def _num_bytes(self) -> int:
        return sum(stamp.size for stamp in set(self._copies.values()))

    def _drop(self, copy: Path) -> None:
        self._renewed.discard(copy)
        if self._copies.pop(copy, None) is not None:
            copy.unlink(missing_ok=True)

    def _name(self, path: str, version: Version) -> Path:
        """The suffix stays, because a loader may choose the format by it."""
        digest = hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
        name = f"{version.step}-{version.num_sections}-{digest}{Path(path).suffix}"
        return self._directory / name
