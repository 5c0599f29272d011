"""The lines of a journal, and how to find and read it.

A journal has a `Header`, and then a `Record` for each decision of the coordinator. Each line is one
of these structs as JSON. A record has the facts that the coordinator has established, such as the
faults and their root cause. So no reader has to derive them from the events.

The agent appends each line with one write, and can be killed at any byte. So only the last line can
be incomplete, and it is ignored. The report says how many other lines are damaged.

The journals of earlier releases stay readable. So a new field of an event or an effect needs a
default, and no name may change.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import BinaryIO

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from resilient import migration
from resilient.errors import ConfigError, UnsupportedFormat
from resilient.protocol import installed
from resilient.protocol.events import Event
from resilient.protocol.messages import Message
from resilient.protocol.model import Config, Fault, Outcome, Phase, Wait
from resilient_run.decisions.cluster.log import Published
from resilient_run.decisions.job.failover import FailoverInputs
from resilient_run.decisions.state import Decision
from resilient_run.report import flat_json

METRICS_FOLDER = "metrics"
"""The folder beside the journal that has the values of `job.log`."""
FILE_NAME = "journal.jsonl"
VERSION = 4
MAX_LINE_BYTES = 64 * 2**20
"""No file in a log directory has a longer line, unless it is damaged."""
UNREADABLE = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""Exceptions that damaged JSON raises, when it is decoded or when a value in it is used."""


class Header(Struct, frozen=True):
    """The first line of a journal.

    Attributes:
        start_unix_s, now_s: the start of the agent, since the epoch and on its monotonic clock.
        script: the name of the script without its directory. The command line is left out, because
            it may contain passwords, and users attach journals to bug reports.
        node: the name of the node.
        job, checkpoints: digests of the job id and of the checkpoint directory, by which history.py
            finds the other journals of a training. "": there is none.
    """

    version: int
    config: Config
    start_unix_s: float
    now_s: float = field(name="now")
    script: str = ""
    node: str = ""
    job: str = ""
    checkpoints: str = ""

    def unix_s(self, now_s: float) -> float:
        """Convert a time of the agent's monotonic clock to seconds since the epoch."""
        return self.start_unix_s + (now_s - self.now_s)


class TookOver(Message, frozen=True):
    """The first state of a leader follows from `inputs`. It continues the work of another leader
    only if `inputs.has_predecessor`.

    Attributes:
        reported: the inputs without the last plan.
        published: the last plan with its archive, in MessagePack. JSON could not hold the archive,
            because it allows only texts as keys.
        predecessor: the node that has led before; "" if this node has not seen it.
    """

    term: int
    reported: FailoverInputs
    published: bytes
    predecessor: str = ""

    @classmethod
    def of(cls, term: int, inputs: FailoverInputs, predecessor: str = "") -> TookOver:
        published = msgspec.msgpack.encode(inputs.published)
        return cls(term, replace(inputs, published=None), published, predecessor)

    def __post_init__(self) -> None:
        _ = self.inputs  # a damaged plan must make the line unreadable, and not fail in a reader

    @property
    def inputs(self) -> FailoverInputs:
        return replace(self.reported, published=_published.decode(self.published))


class InBucket(Message, frozen=True):
    """This step is the newest one in the object storage. No decision depends on it."""

    step: int


class StepSeen(Message, frozen=True):
    """The ranks have committed this many steps. No decision depends on it.

    age_s: how long ago they have committed the last one. None: the leader's node has no ranks, so
        it knows the steps only from the rare summaries of other nodes.
    """

    generation: int
    step: int
    age_s: float | None


class GaveUp(Message, frozen=True):
    """The agent ends without a decision of the coordinator. The record has the reason."""

    outcome: Outcome = Outcome.UNRECOVERABLE


class Record(Struct, frozen=True, omit_defaults=True):
    """An event, and the `Decision` that followed. Fields with their default are not written.

    Attributes:
        now_s: the time of the event, on the monotonic clock of the agent.
        phase: the phase after the event. None: the coordinator has no part in this record.
    """

    now_s: float = field(name="now")
    event: installed.Event | TookOver | InBucket | StepSeen | GaveUp
    phase: Phase | None
    effects: tuple[installed.Effect, ...]
    reason: str = ""
    faults: tuple[Fault, ...] = ()
    cause: Fault | None = None
    wait: Wait | None = None
    has_more: bool = False

    @classmethod
    def of(cls, now_s: float, event: Event, decision: Decision) -> Record:
        return cls(
            now_s,
            event,
            decision.state.phase,
            decision.effects,
            reason=decision.reason,
            faults=decision.faults,
            cause=decision.cause,
            wait=decision.wait,
            has_more=decision.has_more,
        )


class _HeaderVersion(Struct):
    """The part of the header that is the same in all versions."""

    version: int


_published = msgspec.msgpack.Decoder(Published | None)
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
            "resilient-run was given with --log-dir, or the one that it names at its start"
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
        migration.check_version(version, VERSION, VERSION, f"the journal {path!r}")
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
