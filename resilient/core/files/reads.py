"""Stores what the newest steps of a rank have read, in the temporary directory of its node.

A repeated step can then tell that a file has changed, whoever has changed it, and can get the
earlier content of a small file.
"""

import hashlib
import os
import shutil
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from resilient.core.files.journal import Stamp, stamp_of
from resilient.core.protocol.model import Version

MAX_COPY_BYTES, MAX_TOTAL_BYTES, MAX_READS = 16 << 20, 64 << 20, 1024
"""The limits for the copy of one file, for all copies of a rank, and for the number of reads."""

MAX_COUNT = 16
"""A repeated step may wait for a change. After so many attempts, it gets the file as it is."""


class Read(msgspec.Struct, frozen=True, array_like=True):
    """The first read of a file in the step after a version.

    Attributes:
        count: how often the step has opened the file with this stamp, up to a limit.
        found: the stamp that the file had at the first recovery after this read. Once a repeated
            step has written the file, the read says nothing about it any more.
    """

    path: str
    version: Version
    stamp: Stamp
    has_copy: bool
    count: int = 1
    found: Stamp | None = None


class ReadLog:
    """The newest reads of one rank, also those of its earlier processes."""

    def __init__(self, directory: Path) -> None:
        self._directory, found = directory, list[Read]()
        for entry in directory.glob("*/read"):
            with suppress(OSError, msgspec.MsgspecError):  # a kill may have left half of it
                found.append(msgspec.json.decode(entry.read_bytes(), type=Read))
        found.sort(key=lambda read: read.version)
        self._reads = {(read.path, read.version): read for read in found}  # the oldest first
        self._renewed: set[tuple[str, Version]] = set()  # any other may be of an abandoned step
        self._unrepeated: dict[tuple[str, Version], Read] = {}

    def adopt(self, read: Read, content: bytes | None) -> None:
        """Add the read of an abandoned step from the backup, unless this node knows of it."""
        if (read.path, read.version) not in self._reads:
            (copy := self._copy_of(read)).parent.mkdir(parents=True, exist_ok=True)
            if content is not None:
                copy.write_bytes(content)
            self._store(replace(read, has_copy=content is not None, count=MAX_COUNT))

    def go_back(self, restored: Version) -> set[str]:
        """Find and return the files that have changed since an abandoned step has read them."""
        reads = [read for read in self._reads.values() if read.version >= restored]
        stamps = {path: stamp_of(path) for path in {read.path for read in reads}}
        for old in reads:
            if (read := replace(old, found=old.found or stamps[old.path])) != old:
                with suppress(OSError):
                    self._store(read)
            if read.stamp != read.found == stamps[read.path]:
                self._unrepeated[read.path, read.version] = read
        return {path for path, _ in self._unrepeated}

    def has_read_other(self, path: str, stamp: Stamp, version: Version) -> bool:
        """Return whether the first attempt of this step has read other content than the recovery
        has found, and count this read. The step may wait for a change, so the answer becomes False
        when it has opened the file as often as the first time."""
        if (read := self._unrepeated.get((path, version))) is None or read.found != stamp:
            return False
        self._unrepeated[path, version] = replace(read, count=read.count - 1)
        if (path, version) in self._reads:
            self._store(replace(self._reads[path, version], found=None))
        return read.count > 0

    def find(self, path: str, version: Version) -> str | None:
        """Return the copy of a file as the step after this version has first read it, or None."""
        if (read := self._reads.get((path, version))) is None or not read.has_copy:
            return None
        self._renewed.add((path, version))  # the step may write the file, and read it once more
        return str(self._copy_of(read))

    def add(self, path: str, stamp: Stamp, version: Version) -> Read | None:
        """Note that the step after this version is about to read a file. Return the first read."""
        if (key := (path, version)) in self._renewed:
            if (read := self._reads[key]).stamp == stamp and read.count < MAX_COUNT:
                self._store(replace(read, count=read.count + 1))
            return None
        self._drop(key)
        read = Read(path, version, stamp, has_copy=stamp.size <= MAX_COPY_BYTES)
        shutil.rmtree((copy := self._copy_of(read)).parent, ignore_errors=True)
        copy.parent.mkdir(parents=True)
        if read.has_copy:
            twins = (one for one in self._reads.values() if one.has_copy and one.stamp == stamp)
            if twin := next(twins, None):
                os.link(self._copy_of(twin), copy)
            else:
                shutil.copyfile(path, copy)
        self._store(read)
        self._renewed.add(key)
        while len(self._reads) > MAX_READS or self._num_bytes() > MAX_TOTAL_BYTES:
            self._drop(next(iter(self._reads)))
        return read

    def copy_with(self, path: str, content: bytes) -> str:
        """Return a file with this content, which can be read in place of another one."""
        copy = self._directory / f"{_digest(path)}{Path(path).suffix}"
        self._directory.mkdir(exist_ok=True)
        copy.unlink(missing_ok=True)  # the script may have mapped it
        copy.write_bytes(content)
        return str(copy)

    def _store(self, read: Read) -> None:
        unfinished = self._copy_of(read).with_name("unfinished")
        unfinished.write_bytes(msgspec.json.encode(read))
        unfinished.replace(unfinished.with_name("read"))
        self._reads[read.path, read.version] = read

    def _num_bytes(self) -> int:
        return sum(stamp.size for stamp in {r.stamp for r in self._reads.values() if r.has_copy})

    def _drop(self, key: tuple[str, Version]) -> None:
        self._renewed.discard(key)
        if (read := self._reads.pop(key, None)) is not None:
            (folder := self._copy_of(read).parent).joinpath("read").unlink(missing_ok=True)
            shutil.rmtree(folder, ignore_errors=True)

    def _copy_of(self, read: Read) -> Path:
        """The suffix stays, because a loader may choose the format by it."""
        folder = f"{read.version.step}-{read.version.num_sections}-{_digest(read.path)}"
        return self._directory / folder / f"copy{Path(read.path).suffix}"


def _digest(path: str) -> str:
    return hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
