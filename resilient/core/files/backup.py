"""Keeps a second copy of the journal and of the log of reads, which outlives the node and the job.

The copy is in the checkpoint directory, or on the next node if the job has none. It consists of
*segments*. Each has what one rank has done in a range of steps, and is written again as it grows,
because a bucket cannot append.

**An entry is stored before its operation begins,** as long as this takes no more than a small share
of the rank's time. If a script uses its files more often, a thread stores the entries a little
later. That thread does all writes, so a storage that hangs or fails does not stop the training.
"""

import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from resilient.core.files.journal import Change, stamp_of
from resilient.core.files.reads import Read
from resilient.core.places import Place
from resilient.core.protocol.model import Version
from resilient.errors import CheckpointUnreadable

_SEGMENT_STEPS = 256
_MAX_SHARE, _MAX_WAIT_S, _MIN_WRITE_S = 0.005, 1.0, 0.0005
"""The share of the time that the writes may take, the time that they may take at once, and the
least time that a write counts for, because it also costs the next node some."""
_RETRY_S = 5.0
_READ_WAIT_S, _NEEDED_READ_WAIT_S = 5.0, 240.0
"""The longer wait ends before the rank counts as hanging, so that the storage gets the blame."""
_MAX_CONTENT_BYTES, _MAX_SEGMENT_CONTENT_BYTES = 64 << 10, 256 << 10
_ALWAYS = 1 << 62
"""The end of the segment with the changes that a recovery has found. Each later one reads it."""
_NAME = re.compile(r"before-(\d+)-at-(\d+)-rank-\d+")


class _Segment(msgspec.Struct, array_like=True):
    """contents: those of the small files that were read, by their time of modification."""

    changes: dict[str, Change] = {}
    reads: list[Read] = []
    contents: dict[str, dict[int, bytes]] = {}


class LostRead(NamedTuple):
    """A read of an abandoned step, after which the file has changed."""

    read: Read
    content: bytes | None


class Backup:
    """Writes the segments of one rank in one generation.

    Args:
        put: writes or replaces the segment with a name, or raises OSError.
        location: where the segments are, if they outlive the job.
    """

    def __init__(self, put: Callable[[str, bytes], None], rank: int, location: str = "") -> None:
        self.location = location
        self._put, self._suffix = put, f"at-{time.time_ns()}-rank-{rank}"
        self._changed = threading.Condition()
        self._segments: dict[int, _Segment] = {}  # by the step before which they end
        self._unwritten: set[int] = set()
        self._is_writing = self._is_closed = self._has_thread = False
        self._due_s = time.monotonic() - _MAX_WAIT_S / _MAX_SHARE  # no write begins earlier

    def add_changes(self, changes: list[Change], *, is_gone: bool = False) -> None:
        """Store changes. `is_gone`: they have deleted temporary files, which need no entry."""
        with self._changed:
            for change in changes:
                segment = self._segment(None if change.abandoned else change.version)
                segment.changes[change.path] = change
                if is_gone:
                    del segment.changes[change.path]
            if changes:
                self._store()

    def add_read(self, read: Read, copy: str | None) -> None:
        """Store the first read of a file in a step. `copy` is a file with its content."""
        with self._changed:
            segment = self._segment(read.version)
            segment.reads.append(read)
            kept = (data for of_path in segment.contents.values() for data in of_path.values())
            room_bytes = min(_MAX_CONTENT_BYTES, _MAX_SEGMENT_CONTENT_BYTES - sum(map(len, kept)))
            if copy is not None and read.stamp.size <= room_bytes:
                with suppress(OSError), open(copy, "rb") as file:
                    segment.contents.setdefault(read.path, {})[read.stamp.modified_ns] = file.read()
            self._store()

    def close(self) -> None:
        """Let the thread write the rest, and end."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _segment(self, version: Version | None) -> _Segment:
        """Return the segment for a version, which the caller is about to change."""
        end = _ALWAYS if version is None else (version.step // _SEGMENT_STEPS + 1) * _SEGMENT_STEPS
        self._unwritten.add(end)
        for old in self._segments.keys() - self._unwritten:
            if end != _ALWAYS and old < end - _SEGMENT_STEPS:  # no entry is that late
                del self._segments[old]
        return self._segments.setdefault(end, _Segment())

    def _store(self) -> None:
        if not self._has_thread:
            self._has_thread = True
            threading.Thread(target=self._run, name="resilient-files", daemon=True).start()
        self._changed.notify_all()
        if self._due_s <= time.monotonic() and not self._is_writing:
            self._changed.wait_for(lambda: not (self._unwritten or self._is_writing), _MAX_WAIT_S)

    def _run(self) -> None:
        while segments := self._take_due():
            began_s = time.monotonic()
            for end, data in segments.items():
                self._write(f"before-{end}-{self._suffix}", data)
            took_s = min(max(time.monotonic() - began_s, _MIN_WRITE_S), _MAX_WAIT_S)
            with self._changed:
                earliest_s = began_s - _MAX_WAIT_S / _MAX_SHARE
                self._due_s = max(self._due_s, earliest_s) + took_s / _MAX_SHARE
                self._is_writing = False
                self._changed.notify_all()

    def _write(self, name: str, data: bytes) -> None:
        while True:
            with suppress(OSError):
                self._put(name, data)
                return
            time.sleep(_RETRY_S)

    def _take_due(self) -> dict[int, bytes]:
        """Wait until it is time to write, and return the segments that have changed."""
        with self._changed:
            self._changed.wait_for(lambda: self._unwritten or self._is_closed)
            self._changed.wait_for(lambda: self._is_closed, self._due_s - time.monotonic())
            ends, self._unwritten, self._is_writing = self._unwritten, set(), True
            return {end: msgspec.msgpack.encode(self._segments[end]) for end in ends}


def wait_for_backup(
    place: Place, restored: Version, *, is_needed: bool, clears: bool = False
) -> tuple[list[Change], list[LostRead]]:
    """Call `read_backup` with a time limit. If that fails, return nothing, unless `is_needed`.

    Args:
        clears: a new training begins, so the content is that of another one.

    Raises:
        CheckpointUnreadable: the backup is needed, and the storage hangs or has failed.
    """
    found = Future[tuple[list[Change], list[LostRead]]]()

    def read() -> None:
        try:
            if clears:
                place.clear()
            found.set_result(read_backup(place, restored))
        except Exception as error:
            found.set_exception(error)

    threading.Thread(target=read, daemon=True).start()
    try:
        return found.result(_NEEDED_READ_WAIT_S if is_needed else _READ_WAIT_S)
    except OSError as error:  # this includes the timeout
        if not is_needed:
            return [], []
        cause = error.strerror or "no answer"
        problem = f"{place}, which lists the files of the lost steps, cannot be read ({cause})"
        raise CheckpointUnreadable(problem, step=restored.step) from error


def read_backup(place: Place, restored: Version) -> tuple[list[Change], list[LostRead]]:
    """Return what all ranks have stored of the steps after a version, the oldest first.

    Raises:
        OSError: the storage has failed.
    """

    def read_segment(name: str) -> _Segment:
        with suppress(msgspec.DecodeError, FileNotFoundError):  # the power has failed in a write
            return msgspec.msgpack.decode(place.read(name), type=_Segment)
        return _Segment()

    matches = sorted(filter(None, map(_NAME.fullmatch, place.names())), key=lambda one: int(one[2]))
    segments = place.each(read_segment, [one[0] for one in matches if int(one[1]) > restored.step])
    changes = [change for segment in segments for change in segment.changes.values()]
    changes.sort(key=lambda change: (change.time_ns, change.abandoned is not None))
    reads: dict[tuple[str, Version], LostRead] = {}
    for segment in segments:
        for read in segment.reads:
            if read.version >= restored:
                content = segment.contents.get(read.path, {}).get(read.stamp.modified_ns)
                other = reads.get((read.path, read.version))
                if content is None and other is not None and other.read.stamp == read.stamp:
                    continue  # only the rank that has written a private file stores its content
                reads[read.path, read.version] = LostRead(replace(read, found=None), content)
    # The inode does not count, because a new start may have a copy of the files.
    times = {path: stamp_of(path).modified_ns for path in {path for path, _ in reads}}
    lost = [one for one in reads.values() if one.read.stamp.modified_ns != times[one.read.path]]
    return changes, lost
