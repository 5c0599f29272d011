"""Reads the journal of a job: a header, and a record for each decision of the coordinator.

The agent appends each line with one write, and can be killed at any byte. So only the last line can
be incomplete, and it is ignored. The report says how many other lines are damaged.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, BinaryIO

from resilient.control.events import Event
from resilient.errors import ConfigError
from resilient.ipc import wire

FILE_NAME = "journal.jsonl"
VERSION = 3
IN_BUCKET = "InBucket"
"""The type of the record with the newest step in the object storage. It contains no decision."""
GAVE_UP = "GaveUp"
"""The type of the record of an agent that has ended without a decision of the coordinator."""
MAX_LINE_BYTES = 64 * 2**20
"""No file in a log directory has a longer line, unless it is damaged."""
UNREADABLE = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""Exceptions that damaged JSON raises, when it is decoded or when a value in it is used."""


@dataclass(frozen=True)
class Record:
    """One decision.

    Attributes:
        now_s: time of the decision, on the monotonic clock of the agent.
        event: the event. None: its type is unknown, because a newer release wrote it, or its
            content is damaged.
        phase: value of the coordinator's phase after the decision, such as "running".
        effects: the effects of the decision, as JSON objects with a "type".
        reason: the reason of the decision, as text.
        line: number of the line in the file. The header is line 1.
        event_json: the event as a JSON object with a "type"; empty if it is not an object.
        unread: what is wrong with the content of an event whose type is known; "" if nothing is.
    """

    now_s: float
    event: Event | None
    phase: str
    effects: tuple[dict[str, Any], ...] = ()
    reason: str = ""
    line: int = 0
    event_json: dict[str, Any] = field(default_factory=dict)
    unread: str = ""

    def effects_of(self, *names: str) -> list[dict[str, Any]]:
        """The effects of these types, in order."""
        return [effect for effect in self.effects if effect.get("type") in names]


@dataclass(frozen=True)
class Journal:
    """The journal of a job.

    Attributes:
        header: the first line, with the configuration, the command line and the time of the start.
        records: the records in their order.
        num_unreadable: number of damaged lines, without the last one.
    """

    path: str = ""
    header: dict[str, Any] = field(default_factory=dict)
    records: tuple[Record, ...] = ()
    num_unreadable: int = 0


def find_journal(directory: str) -> str:
    """Return the path of the newest journal in a log directory, or in a run directory in it.

    Args:
        directory: the directory, or the journal itself.

    Raises:
        ConfigError: there is no journal.
    """
    if os.path.isfile(directory):
        return directory
    if not os.path.exists(directory):
        raise ConfigError(f"there is no directory {directory!r}: give the job's log directory")
    if not os.path.isdir(directory):
        raise ConfigError(_neither(directory))
    candidates = [directory]
    try:
        with os.scandir(directory) as entries:
            candidates += [entry.path for entry in entries if entry.is_dir()]
        owners = {os.getuid(), os.stat(directory).st_uid}
    except OSError as error:
        raise ConfigError(f"cannot read the directory {directory!r}: {error.strerror}") from None
    found = newest_journal(candidates, owners)
    if found is None:
        raise ConfigError(
            f"no {FILE_NAME} in {directory!r} or in a directory in it: give the directory that "
            "resilient-run was given with --log-dir, or the one that it names at its start"
        )
    return found


def newest_journal(directories: Iterable[str], owners: Collection[int]) -> str | None:
    """Return the newest journal in the directories that belong to one of these users.

    In a directory that everybody can write to, another user could otherwise leave a newer journal.
    """
    found = []
    for directory in directories:
        path = os.path.join(directory, FILE_NAME)
        try:
            owner, status = os.stat(directory).st_uid, os.stat(path)
        except OSError:
            continue  # there is none, or it has been removed
        if owner in owners and stat.S_ISREG(status.st_mode):
            found.append((status.st_mtime_ns, path))
    return max(found)[1] if found else None


def lines_of(file: BinaryIO) -> Iterator[bytes]:
    """Yield the lines, and then the text after the last newline, which is "" or an incomplete line.

    A damaged file can have any size. So reading ends at a line that is too long.
    """
    line = b"\n"
    while line.endswith(b"\n"):
        line = file.readline(MAX_LINE_BYTES)
        yield line
    if len(line) == MAX_LINE_BYTES:
        yield b""


class GrowingFile:
    """A file that a running job appends lines to."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._offset = 0

    def new_lines(self, num_bytes: int = 2**20) -> list[bytes]:
        """Return the complete lines that follow the last call's, of about so many bytes."""
        try:
            with open(self.path, "rb") as file:
                file.seek(self._offset)
                lines = file.readlines(num_bytes)
        except OSError:
            return []
        if lines and not lines[-1].endswith(b"\n"):
            lines.pop()  # the rest of it is still to come
        self._offset += sum(map(len, lines))
        return lines


def read_journal(path: str, unwritten: bytes = b"") -> Journal:
    """Read the journal of a job, which may still run.

    Args:
        unwritten: the end of the journal, if a full disk has not taken it.

    Raises:
        ConfigError: the file cannot be read, or its first line is not a journal's.
    """
    try:
        if os.path.exists(path) and not os.path.isfile(path):
            raise ConfigError(_neither(path))  # to open a pipe would wait for somebody to write
        with open(path, "rb") as file:
            *lines, torn = lines_of(file)
    except OSError as error:
        raise ConfigError(f"cannot read the journal {path!r}: {error.strerror}") from None
    lines += (torn + unwritten).split(b"\n")
    torn = lines.pop()  # empty after a complete last line
    if not lines and torn:
        lines, torn = [torn], b""  # a header without its newline: complete or not, json tells
    try:
        header = json.loads(lines[0]) if lines else None
    except UNREADABLE:
        header = None
    if not isinstance(header, dict) or "version" not in header:
        raise ConfigError(f"{path!r} is not a journal: its first line says nothing of a version")
    version = header["version"]
    if type(version) is not int or version != VERSION:
        raise ConfigError(
            f"{path!r} is a journal of version {version!r}; this release reads {VERSION}"
        )
    records, num_unreadable = [], 0
    for number, line in enumerate(lines[1:], start=2):
        record = parse_record(line, number)
        if record is None:
            num_unreadable += 1
        else:
            records.append(record)
    return Journal(path, header, tuple(records), num_unreadable)


def _neither(path: str) -> str:
    return (
        f"{path!r} exists, and is neither a journal's file nor a directory: give the job's log "
        "directory, or the journal in it"
    )


def parse_record(line: bytes, number: int) -> Record | None:
    """Return a line of the journal as a record, or None if the line is damaged."""
    try:
        value = json.loads(line)
        now_s = float(value["now"])
        event_value = value["event"]
        phase = str(value["phase"])
        effects = tuple(effect for effect in value.get("effects", ()) if isinstance(effect, dict))
        reason = str(value.get("reason", ""))
    except UNREADABLE:
        return None
    event, unread = None, ""
    try:
        event = wire.event_from_json(event_value)
    except wire.UnknownEvent:
        pass
    except (wire.WireError, TypeError, ValueError, AttributeError) as error:
        unread = str(error)
    event_json = event_value if isinstance(event_value, dict) else {}
    return Record(now_s, event, phase, effects, reason, number, event_json, unread)
