"""Stores what the ranks of a node have done to the script's files, so that it outlives them.

The journal is in the temporary directory of the node. If its disk is full, a later process
knows less, but the training goes on. backup.py keeps a copy outside of the node.
"""

import enum
import os
import stat
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from resilient.core.protocol.model import Version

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
        is_note: the change has created a file for a crash on purpose; see notes.py.
        absent: the versions of the newest deletion and of the creation that has followed it.
        is_unconfirmed: it has replaced a file, and no vote has confirmed the collectives before it.
    """

    path: str
    kind: Kind
    version: Version
    created: Version | None = None
    abandoned: Stamp | None = None
    is_note: bool = False
    absent: tuple[Version, Version] | None = None
    is_unconfirmed: bool = False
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


class Attendance(NamedTuple):
    """The last generation whose steps are in the journal of a node, and its number of nodes."""

    generation: int = -1
    num_nodes: int = 0

    @classmethod
    def read(cls, directory: Path) -> Attendance:
        with suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode((directory / "attendance").read_bytes(), type=cls)
        return cls()

    def write(self, directory: Path) -> None:
        with suppress(OSError):
            (directory / "attendance").write_bytes(msgspec.json.encode(self))


def has_all_journals(nodes: Sequence[Attendance]) -> bool:
    """Return whether these are the nodes that have made the last steps, no more and no fewer."""
    return len(set(nodes)) == 1 and nodes[0].num_nodes == len(nodes)


def _apply(change: Change, changes: dict[str, Change]) -> None:
    """Add a change. A temporary file, which one step creates and deletes, leaves no entry."""
    if (old := changes.pop(change.path, None)) is not None:
        is_back = old.kind is Kind.DELETED and change.kind is not Kind.DELETED
        absent = (old.version, change.version) if is_back else old.absent
        created = old.created and min(old.created, change.version)
        change = replace(change, created=created, absent=absent)
    if change.kind is not Kind.DELETED or change.created != change.version:
        changes[change.path] = change
