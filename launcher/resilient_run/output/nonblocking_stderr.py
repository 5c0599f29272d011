"""A stream for the messages of the agent that never blocks, even if nobody reads stderr.

A thread writes the messages. If it cannot keep up, new messages are dropped.

Two simpler ways do not work. With O_NONBLOCK, the workers would get the same mode, because they
share the open file. And a write to `sys.stderr` that never returns would hold the lock of its
buffer, so the interpreter could not end.
"""

import os
import threading
from collections import deque
from typing import TextIO

from resilient.core.stderr import line_start

MAX_TEXTS = 1000
CHUNK_BYTES = 4096  # A pipe takes this much at once, so lines of the workers cannot get in between.
STUCK_S = 2.0
"""If nothing was read for this long, nobody reads the stream."""


class NonblockingStream:
    """A text stream whose `write` does not block."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._texts: deque[tuple[bytes, bool]] = deque()  # and whether it begins a line
        self._changed = threading.Condition()
        # Start the thread now. When a message must be written, the machine may not be able to start
        # one.
        threading.Thread(target=self._write_all, daemon=True).start()

    def write(self, text: str, *, begins_line: bool = False) -> None:
        data = text.encode(self._stream.encoding or "utf-8", "backslashreplace")
        with self._changed:
            if len(self._texts) < MAX_TEXTS:
                self._texts.append((data, begins_line))
            self._changed.notify_all()

    def wait_written(self) -> None:
        """Wait until everything is written, or until nothing was read for STUCK_S."""
        with self._changed:
            while self._texts and self._changed.wait(STUCK_S):
                pass

    def _write_all(self) -> None:
        while True:
            with self._changed:
                while not self._texts:
                    self._changed.wait()
                data, begins_line = self._texts[0]
            try:
                if begins_line:
                    data = line_start(self._stream.fileno()).encode() + data
                num_written = os.write(self._stream.fileno(), data[:CHUNK_BYTES])
            except OSError, ValueError:
                num_written = len(data)  # the stream is closed, so drop the text
            with self._changed:
                self._texts[0] = data[num_written:], False
                if num_written == len(data):
                    self._texts.popleft()
                self._changed.notify_all()
