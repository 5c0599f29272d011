"""What a checkpoint knows about the script's files.

The journal has only the changes that Python reports, and its backup may lag behind. So the record
of each rank lists the files that this rank has written or read, as they were at the checkpoint. A
file of the training that differs from this list was changed by an abandoned step, whichever program
this step has used.
"""

import os
import zlib
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from resilient.core.files.journal import MISSING, Stamp, stamp_of

MAX_FILES, MAX_CONTENT_BYTES = 256, 256 << 10
"""The limits of the list of one rank."""

_NUM_BLOCKS, _BLOCK_BYTES = 16, 4 << 10


class KnownFile(msgspec.Struct, frozen=True, array_like=True):
    """A file as it was at a checkpoint. Checkpoints contain these, so the encoding must not change.

    Attributes:
        is_own: the training has written it. Otherwise it has only read it.
        is_reused: it has also replaced or read it.
        is_replaced: it has replaced it, so it is no log that only grows.
        checksum: that of `_sample`, if it is the training's own.
        content: all of it, if it is small and reused.
    """

    path: str
    is_own: bool = False
    is_reused: bool = False
    is_replaced: bool = False
    modified_ns: int = 0
    size: int = 0
    checksum: int = 0
    content: bytes | None = None


class Difference(NamedTuple):
    """A file that has another time than at the checkpoint.

    Attributes:
        stamp: its present one.
        is_abandoned: it is the training's own, and has lost its content.
    """

    known: KnownFile
    stamp: Stamp
    is_abandoned: bool


class KnownFiles:
    """The list of one rank.

    Args:
        data: the result of `dump` in the restored checkpoint.
    """

    def __init__(self, data: bytes = b"") -> None:
        files = msgspec.msgpack.decode(data, type=list[KnownFile]) if data else ()
        self._data, self._files = data, {file.path: file for file in files}  # the oldest first
        self._used: set[str] = set()  # since the last `dump`

    def __contains__(self, path: str) -> bool:
        return path in self._files

    def note_read(self, path: str) -> None:
        self._use(replace(self._files.pop(path, KnownFile(path)), is_reused=True))

    def note_change(self, path: str, *, is_own: bool, replaces: bool) -> None:
        """Note a write or a deletion. `is_own`: the next `dump` comes after it, if it counts."""
        old = self._files.pop(path, KnownFile(path))
        self._use(KnownFile(path, is_own, old.is_reused or replaces, old.is_replaced or replaces))

    def _use(self, file: KnownFile) -> None:
        self._files[file.path] = file
        self._used.add(file.path)
        if len(self._files) > MAX_FILES:  # a new sample in each step must not push out the weights
            last = min(self._files.values(), key=lambda one: one.is_own + one.is_reused)
            del self._files[last.path]
            self._used.discard(last.path)

    def dump(self) -> bytes:
        """Return the list for a checkpoint. This opens only the files that were used since."""
        if not self._used:
            return self._data
        files, room_bytes = list[KnownFile](), MAX_CONTENT_BYTES
        for old in reversed(self._files.values()):
            if (file := _as_it_is(old) if old.path in self._used else old) is not None:
                room_bytes -= len(file.content or b"")
                files.append(file if room_bytes >= 0 else replace(file, content=None))
        self._files, self._used = {file.path: file for file in reversed(files)}, set()
        self._data = msgspec.msgpack.encode(files[::-1]) if files else b""
        return self._data

    def differences(self) -> list[Difference]:
        """Return the files that have changed since the checkpoint."""
        stamps = ((file, stamp_of(file.path)) for file in self._files.values())
        return [
            Difference(file, stamp, file.is_own and not _may_have_content(file, stamp))
            for file, stamp in stamps
            if stamp.modified_ns != file.modified_ns
        ]

    def has_seen(self, difference: Difference) -> bool:
        """Return whether this rank knows a newer state of another rank's file, which it has now."""
        file = self._files.get(difference.known.path)
        return file is not None and file.modified_ns == difference.stamp.modified_ns


def _as_it_is(file: KnownFile) -> KnownFile | None:
    """Return the present state of a file, or None if it is gone."""
    with suppress(OSError, UnicodeError):
        file.path.encode()  # a record can hold no other name
        if (stamp := stamp_of(file.path)) != MISSING:
            sample = _sample(file.path, stamp.size) if file.is_own else b""
            is_whole = file.is_own and file.is_reused and len(sample) == stamp.size
            return replace(
                file,
                modified_ns=stamp.modified_ns,
                size=stamp.size,
                checksum=zlib.crc32(sample),
                content=sample if is_whole else None,
            )
    return None


def _may_have_content(file: KnownFile, stamp: Stamp) -> bool:
    """Return whether a file may only have been copied to another disk, or have grown as a log."""
    with suppress(OSError):
        if stamp.size == file.size or (stamp.size > file.size and not file.is_replaced):
            return zlib.crc32(_sample(file.path, file.size)) == file.checksum
    return False


def _sample(path: str, size: int) -> bytes:
    """Return the first `size` bytes of a file if they are few, or else blocks from among them."""
    with open(path, "rb") as file:
        if size <= _NUM_BLOCKS * _BLOCK_BYTES:
            return file.read(size)
        starts = (i * (size - _BLOCK_BYTES) // (_NUM_BLOCKS - 1) for i in range(_NUM_BLOCKS))
        return b"".join(os.pread(file.fileno(), _BLOCK_BYTES, start) for start in starts)
