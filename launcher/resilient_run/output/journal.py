"""Writes the journal of a job: one line of JSON for each event, with the decision that followed.

Each line is written with a single call to a file that is open for appending. So lines never mix,
and if the agent is killed, only the last line can be incomplete. Readers skip such a line. The
first line has the options of the job.

There is no fsync, because a recovery must not wait for the disk. So the journal survives the agent,
but not always a power failure.

Lines that do not fit on a full disk stay in memory, and are written before the next line. So the
journal is complete as soon as there is space again.
"""

from __future__ import annotations

import os
from collections.abc import Callable

import msgspec

from resilient.protocol.events import Event
from resilient.protocol.model import Config, Outcome
from resilient_run.decisions.job.failover import FailoverInputs
from resilient_run.decisions.state import Decision, JobState
from resilient_run.rendezvous.codec import serialize
from resilient_run.report.journal import (
    FILE_NAME,
    VERSION,
    GaveUp,
    Header,
    InBucket,
    Record,
    TookOver,
)

MAX_UNWRITTEN_BYTES = 16 << 20


class JournalWriter:
    """The journal of one run.

    Attributes:
        unwritten: the end of the journal that could not be written to the disk yet.
    """

    def __init__(self, directory: str, say: Callable[[str], None]) -> None:
        """say: prints one line for the user. It is called once, if the journal cannot be
        written."""
        self.path = os.path.join(directory, FILE_NAME)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
        self._fd = os.open(self.path, flags, 0o644)
        self.unwritten = b""
        self._say = say
        self._has_logged = False

    def begin(self, config: Config, now_s: float, unix_s: float, script: str = "") -> None:
        """Write the first line. script: the name of the script without its directory."""
        self._write(Header(VERSION, config, unix_s, now_s, script))

    def add(self, now_s: float, event: Event, decision: Decision) -> None:
        self._write(Record.of(now_s, event, decision))

    def add_failover(
        self, now_s: float, inputs: FailoverInputs, term: int, state: JobState
    ) -> None:
        """Write what a new leader knows of the job when it takes over from another leader."""
        self._write(Record(now_s, TookOver.of(term, inputs), state.phase, ()))

    def add_bucket_step(self, now_s: float, step: int) -> None:
        """Write which step is the newest one in the object storage."""
        self._write(Record(now_s, InBucket(step), None, ()))

    def add_giving_up(self, now_s: float, reason: str, outcome: Outcome) -> None:
        """Write why the agent ends without a decision. Otherwise the job would seem to run."""
        self._write(Record(now_s, GaveUp(outcome), None, (), reason))

    def _write(self, line: Header | Record) -> None:
        data = serialize(line, msgspec.json.encode) + b"\n"
        if len(self.unwritten) <= MAX_UNWRITTEN_BYTES:  # only a full disk loses lines
            self.unwritten += data
        try:
            # A disk that becomes full takes only a part of the bytes. The rest follows later.
            self.unwritten = self.unwritten[os.write(self._fd, self.unwritten) :]
        except OSError as error:  # a full disk must not end the training
            if not self._has_logged:
                self._has_logged = True
                self._say(f"the journal cannot be written: {error.strerror}")

    def close(self) -> None:
        os.close(self._fd)
