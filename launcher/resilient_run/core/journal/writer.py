"""Writes the journal of a job: one line of JSON for each event, with the decision that followed.

Each line is written with a single call to a file that is open for appending. So lines never mix,
and if the agent is killed, only the last line can be incomplete. Readers skip such a line. The
first line has the options of the job.

There is no fsync, because a recovery must not wait for the disk. So the journal survives the agent,
but not always a power failure.

Lines that do not fit on a full disk stay in memory, and are written before the next line. So the
journal is complete as soon as there is space again.
"""

import hashlib
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future

from resilient.core.protocol.events import Event
from resilient.core.protocol.messages import Remark
from resilient.core.protocol.model import Outcome
from resilient_run.core.decisions.job.failover import FailoverInputs
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.journal import flat_json
from resilient_run.core.journal.lines import (
    FILE_NAME,
    GaveUp,
    Header,
    Record,
    StepSeen,
    TookOver,
)
from resilient_run.core.serialization import serialize
from resilient_run.core.threads import in_thread

MAX_UNWRITTEN_BYTES = 16 << 20
MIN_STEP_PAUSE_S, MAX_STEP_PAUSE_S, STEP_PAUSE_SHARE = 2.0, 60.0, 0.01
"""A leader notes its step after this share of its agent's age, within these limits."""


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
        self._lock = threading.Lock()
        self._began_s = self._noted_s = 0.0
        self._noted: tuple[int, int] | None = None  # the generation and the step
        self._noting: Future[OSError | None] | None = None

    def begin(self, header: Header) -> None:
        """Write the first line."""
        self._began_s = self._noted_s = header.now_s
        self._write(header)

    def add(self, now_s: float, event: Event, decision: Decision) -> None:
        self._write(Record.of(now_s, event, decision))

    def add_failover(
        self, now_s: float, inputs: FailoverInputs, term: int, state: JobState, predecessor: str
    ) -> None:
        """Write what a new leader has found, so that its decisions can be repeated."""
        self._write(Record(now_s, TookOver.of(term, inputs, predecessor), state.phase, ()))

    def add_remark(self, now_s: float, remark: Remark) -> None:
        self._write(Record(now_s, remark, None, ()))

    def add_step_if_due(self, now_s: float, seen: StepSeen) -> None:
        """Write a new step from time to time, for the picture of the pace.

        A thread does so, because a disk that hangs must not stop a healthy job.
        """
        pause_s = STEP_PAUSE_SHARE * (now_s - self._began_s)
        is_due = now_s - self._noted_s >= min(max(pause_s, MIN_STEP_PAUSE_S), MAX_STEP_PAUSE_S)
        is_idle = self._noting is None or self._noting.done()
        if is_due and is_idle and self._noted != (seen.generation, seen.step):
            self._noted_s, self._noted = now_s, (seen.generation, seen.step)
            self._noting = in_thread(self._append, _line(Record(now_s, seen, None, ())))

    def add_giving_up(self, now_s: float, reason: str, outcome: Outcome) -> None:
        """Write why the agent ends without a decision. Otherwise the job would seem to run."""
        self._write(Record(now_s, GaveUp(outcome), None, (), reason))

    def _write(self, line: Header | Record) -> None:
        error = self._append(_line(line))
        if error is not None and not self._has_logged:  # a full disk must not end the training
            self._has_logged = True
            self._say(f"the journal cannot be written: {error.strerror}")

    def _append(self, data: bytes) -> OSError | None:
        """Write a line after those that wait, and return the error. Any thread may call this."""
        with self._lock:
            if len(self.unwritten) <= MAX_UNWRITTEN_BYTES:  # only a full disk loses lines
                self.unwritten += data
            try:
                # A disk that becomes full takes only a part of the bytes. The rest follows later.
                self.unwritten = self.unwritten[os.write(self._fd, self.unwritten) :]
            except OSError as error:
                return error
        return None

    def close(self) -> None:
        with self._lock:
            os.close(self._fd)
            self._fd = -1  # a late thread must not write to the next file with this number


def _line(line: Header | Record) -> bytes:
    return serialize(line, flat_json.encode) + b"\n"


def digest_of(text: str) -> str:
    """Return a name that does not show the text. The id of a job can be enough to join it."""
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:16]
