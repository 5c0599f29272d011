"""The way of a warning from a process of the job to the journal. resilient/notices.py explains it.

A node reports each kind once, and the leader keeps the first report of each kind.
"""

import math
import os
from collections.abc import Callable
from contextlib import suppress

import msgspec

from resilient.core.protocol.events import Warned
from resilient.notices import FILE_NAME
from resilient_run.core.journal.lines import GrowingFile

MAX_KINDS = 100
"""A node reports no more kinds than this, and a leader keeps no more."""
LOGGED_WITHIN_S = 5.0
"""The time that a leader gives the node with rank 0 to log a warning that another node has."""


class NodeWarnings:
    """Reads the warnings that the processes of this node have given."""

    def __init__(self, job_directory: str) -> None:
        self._file = GrowingFile(job_directory and os.path.join(job_directory, FILE_NAME))
        self._num_read = 0

    def read_new(self) -> list[Warned]:
        found = []
        for line in self._file.new_lines()[: MAX_KINDS - self._num_read]:
            self._num_read += 1
            with suppress(msgspec.DecodeError):  # a full disk has cut the line
                found.append(Warned(*msgspec.json.decode(line, type=tuple[str, str, bool])))
        return found


class JobWarnings:
    """The warnings that this node has heard of as a leader. It prints those that no process has."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._kinds: set[str] = set()
        self._unprinted: dict[str, tuple[float, str]] = {}  # by kind: when it is due, and its text

    def note(self, warned: Warned, now_s: float) -> bool:
        """Take in a report, and return whether it is the first one of its kind."""
        is_new = warned.kind not in self._kinds and len(self._kinds) < MAX_KINDS
        if is_new:
            self._kinds.add(warned.kind)
            self._unprinted[warned.kind] = now_s + LOGGED_WITHIN_S, warned.text
        if warned.is_logged:
            self._unprinted.pop(warned.kind, None)
        return is_new

    def print_due(self, now_s: float = math.inf) -> None:
        for kind, (due_s, text) in list(self._unprinted.items()):
            if due_s <= now_s:
                del self._unprinted[kind]
                self._say(f"warning: {text}")
