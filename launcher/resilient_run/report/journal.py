"""Finds and reads journals, also those that are damaged or come from an earlier release."""

import os
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, BinaryIO

import msgspec
from msgspec import Struct

from resilient.core import on_demand
from resilient.errors import ConfigError, UnsupportedFormat
from resilient_run.core.journal import flat_json
from resilient_run.core.journal.lines import (
    FILE_NAME,
    MAX_LINE_BYTES,
    VERSION,
    Header,
    Record,
    lines_of,
)

if TYPE_CHECKING:
    from resilient import migration
else:
    migration = on_demand.module("resilient.migration")

UNREADABLE = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""Exceptions that damaged JSON raises, when it is decoded or when a value in it is used."""


class _HeaderVersion(Struct):
    """The part of the header that is the same in all versions."""

    version: int


_record = msgspec.json.Decoder(Record)


@dataclass(frozen=True)
class Journal:
    """The journal of a job.

    Attributes:
        records: the records in their order.
        damaged_lines: the numbers of the lines that cannot be read, without an incomplete last
            line. The header is line 1.
    """

    path: str
    header: Header
    records: tuple[Record, ...] = ()
    damaged_lines: tuple[int, ...] = ()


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
            "resilient-run was given with --log-dir, or the journal that it names at its end"
        )
    return found


def newest_journal(directories: Iterable[str], owners: Collection[int]) -> str | None:
    """Return the newest journal in the directories that belong to one of these users.

    In a directory that everybody can write to, another user could otherwise leave a newer journal.
    """
    found = journals_in(directories, owners)
    return max(found, key=lambda path: (found[path], path), default=None)


def journals_in(directories: Iterable[str], owners: Collection[int]) -> dict[str, int]:
    """Return the journals in the directories of these users, each with its last change in ns."""
    found = {}
    for directory in directories:
        path = os.path.join(directory, FILE_NAME)
        try:
            owner, status = os.stat(directory).st_uid, os.stat(path)
        except OSError:
            continue  # there is none, or it has been removed
        if owner in owners and stat.S_ISREG(status.st_mode):
            found[path] = status.st_mtime_ns
    return found


def read_journal(path: str, unwritten: bytes = b"") -> Journal:
    """Read the journal of a job, which may still run.

    Args:
        unwritten: the end of the journal, if a full disk has not taken it.

    Raises:
        ConfigError: the file cannot be read, or its first line is not a journal's.
    """
    with _opened(path) as file:
        *lines, torn = lines_of(file)
    lines += (torn + unwritten).split(b"\n")
    torn = lines.pop()  # empty after a complete last line
    if not lines and torn:
        lines, torn = [torn], b""  # a header without its newline: complete or not, json tells
    header = parse_header(lines[0] if lines else b"", path)
    parsed = list(map(parse_record, lines[1:]))
    damaged = (number for number, record in enumerate(parsed, start=2) if record is None)
    return Journal(path, header, tuple(filter(None, parsed)), tuple(damaged))


def read_header(path: str) -> Header:
    """Read only the first line of a journal. The errors are those of `read_journal`."""
    with _opened(path) as file:
        return parse_header(file.readline(MAX_LINE_BYTES), path)


@contextmanager
def _opened(path: str) -> Iterator[BinaryIO]:
    try:
        if os.path.exists(path) and not os.path.isfile(path):
            raise ConfigError(_neither(path))  # to open a pipe would wait for somebody to write
        with open(path, "rb") as file:
            yield file
    except OSError as error:
        raise ConfigError(f"cannot read the journal {path!r}: {error.strerror}") from None


def _neither(path: str) -> str:
    return (
        f"{path!r} exists, and is neither a journal's file nor a directory: give the job's log "
        "directory, or the journal in it"
    )


def parse_header(line: bytes, path: str) -> Header:
    """Return the first line of a journal. Raise ConfigError if it is not one of this version."""
    try:
        version = msgspec.json.decode(line, type=_HeaderVersion).version
        if version != VERSION:
            migration.check_version(version, [VERSION], f"the journal {path!r}")
        return msgspec.json.decode(flat_json.nested(line, Header), type=Header)
    except UnsupportedFormat:
        raise
    except (msgspec.DecodeError, *UNREADABLE) as error:
        raise ConfigError(
            f"{path!r} is not a journal: its first line is damaged: {error}"
        ) from None


def parse_record(line: bytes) -> Record | None:
    """Return a line of the journal as a record, or None if the line is damaged."""
    with suppress(msgspec.DecodeError, *UNREADABLE):
        return _record.decode(flat_json.nested(line, Record))
    try:
        return _record.decode(flat_json.nested(migration.journal_line(line), Record))
    except (msgspec.DecodeError, *UNREADABLE):
        return None
