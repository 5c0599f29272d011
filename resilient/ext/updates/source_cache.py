"""The source cache: the memory of an agent in which its node keeps all code versions.

The agent and all its workers add entries, and any of them may be killed or stopped at any moment.
So there is no lock. A writer appends its values to one file, and then their places to an index. A
reader skips a line of the index that was cut off. The first entry with a key counts, so all
processes agree on its value. Only the user of the job can open these files.
"""

import errno
import json
import os
from collections.abc import Mapping
from contextlib import suppress

from resilient.core.system_calls import memfd_create

# The tables. A file has the name that `Folders.name_of` gives it.
SOURCES = "sources"  # the content of a file, by its `source_key`
VERSIONS = "versions"  # a `CodeVersion`, by its digest
REFUSALS = "refusals"  # why this node cannot get a version, by its digest
LOST = "lost"  # the digests of versions that no node has any more
IMPORTED = "imported"  # the files and the main libraries that a process of the job has imported
GENERATED = "generated"  # the first checksum of each file that is marked or was reloaded
CLAIMS = "claims"  # the process that does something for the whole node
FIRST = "first"  # under the key "", the digest of this node's files at the start of the job


def source_key(name: str, checksum: str) -> str:
    """Return the key of a content. Without the name, a false version could run any kept file in
    the place of another one."""
    return f"{checksum} {name}"


def loads_of(name: str) -> str:
    """Return the table with the checksums of what this node has run of a file that is not kept."""
    return f"loads of {name}"


def additions_to(digest: str) -> str:
    """Return the table with the checksums of imported files that the search has not found."""
    return f"additions to {digest}"


def inputs_of(digest: str) -> str:
    """Return the table with the files of inputs.py. A key has a training's number and a name."""
    return f"inputs of {digest}"


def changed_inputs_of(digest: str) -> str:
    """Return the table with the keys of those inputs that the first set-up has changed."""
    return f"changed inputs of {digest}"


class SourceCache:
    """Tables of bytes. It keeps no file open, because a script may close all descriptors."""

    def __init__(self, paths: tuple[str, ...]) -> None:
        self.paths = paths
        self._index, self._values = paths
        self._places: dict[str, dict[str, tuple[int, int]]] = {}
        self._read_bytes = 0

    @classmethod
    def create(cls) -> SourceCache:
        """Return an empty cache, which lives as long as this process."""
        fds = [memfd_create("resilient-code") for _ in range(2)]
        return cls(tuple(f"/proc/{os.getpid()}/fd/{fd}" for fd in fds))

    def keys(self, table: str) -> set[str]:
        return set(self._table(table))

    def has(self, table: str, key: str) -> bool:
        return key in self._table(table)

    def get(self, table: str, key: str) -> bytes | None:
        if (place := self._table(table).get(key)) is None:
            return None
        with open(self._values, "rb", buffering=0) as file:
            return os.pread(file.fileno(), *place)

    def text(self, table: str, key: str) -> str:
        """Return a value as text, or "" if there is none."""
        return os.fsdecode(self.get(table, key) or b"")

    def texts(self, table: str) -> dict[str, str]:
        return {key: self.text(table, key) for key in self.keys(table)}

    def put(self, table: str, values: Mapping[str, bytes | str], *, replaces: bool = False) -> None:
        """Add the entries whose keys are new. replaces: the others get new values, too."""
        known = {} if replaces else self._table(table)
        new = {key: os.fsencode(value) for key, value in values.items() if key not in known}
        if not new:
            return
        start, places = _append(self._values, b"".join(new.values())), {}
        for key, value in new.items():
            places[key] = len(value), start
            start += len(value)
        _append(self._index, f"\n{json.dumps([table, replaces, places])}\n".encode())

    def claim(self, task: str) -> int:
        """Return the pid of the first process of this node that has asked for a task."""
        self.put(CLAIMS, {task: str(os.getpid())})
        return int(self.text(CLAIMS, task))

    def _table(self, name: str) -> dict[str, tuple[int, int]]:
        with open(self._index, "rb") as file:
            start = file.seek(self._read_bytes)
            lines = file.read().rpartition(b"\n")[0]
        for line in filter(None, lines.split(b"\n")):
            with suppress(ValueError):
                table, replaces, places = json.loads(line)
                known = self._places.setdefault(table, {})
                known.update({key: places[key] for key in places if replaces or key not in known})
        self._read_bytes = start + len(lines)
        return self._places.get(name, {})


def _append(path: str, data: bytes) -> int:
    """Write the data in one piece, and return where it begins."""
    with open(path, "ab", buffering=0) as file:
        if file.write(data) != len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return file.tell() - len(data)
