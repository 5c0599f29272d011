"""Messages for people, on stderr. Writing one never raises an exception.

A full disk, a closed stream or a text that cannot be encoded must not end a process, because the
process may hold the only copy of the training state. Such a message is lost. Every module of a
worker or an agent writes its messages with these functions; tests/unit/test_imports.py checks this.

Information and warnings go through the logger `resilient`. Like the loggers of torch, it has a
handler of its own and does not propagate, so that `logging.basicConfig` prints nothing twice.
"""

import logging
import os
import sys
from contextlib import suppress

MAX_TRACEBACK_CHARS = 100_000
"""The longest traceback on the console or in a file. An error may have all its data in its text."""

logger = logging.getLogger("resilient")


class _DefaultHandler(logging.Handler):
    """Writes to stderr and to the files of the root logger, unless the script lets it propagate."""

    def handle(self, record: logging.LogRecord) -> bool:
        # It takes no lock, because a signal may raise `Interrupted` at any line.
        if logger.propagate and logging.root.handlers:
            return False
        say_directly("warning: " * (record.levelno == logging.WARNING) + record.getMessage())
        for handler in logging.root.handlers:
            if isinstance(handler, logging.FileHandler) and record.levelno >= handler.level:
                handler.handle(record)
        return True


logger.addHandler(_DefaultHandler())
logger.propagate = False
logger.setLevel(logger.level or logging.INFO)


def say(line: str) -> None:
    """Log one line of information. For a warning, call `resilient.notices.warn`."""
    log(logging.INFO, line)


def log(level: int, line: str) -> None:
    """Log one line. A part of it may come from a file, so it cannot control the terminal."""
    with suppress(Exception):  # the script may have added a handler that raises anything
        logger.log(level, one_line(line))


def say_directly(line: str) -> None:
    """Write one line that begins with the name of the package.

    This is for the error that ends a process, which no configuration of logging may hide.
    """
    start = ""
    with suppress(Exception):  # as in `write`
        sys.stderr.flush()
        start = line_start(sys.stderr.fileno())
    write(f"{start}resilient: {with_rows(line)}")


def line_start(fd: int) -> str:
    """Return the text that ends an unfinished line in this file, such as a progress bar.

    It is a newline, unless the line is known to be empty. In a pipe, nobody can know this.
    """
    path = f"/proc/self/fd/{fd}"
    with suppress(OSError):
        if os.isatty(fd) and (width := os.get_terminal_size(fd).columns):
            return " " * width + "\r"  # the spaces reach the next row only if this one has text
        if os.path.isfile(path):
            with open(path, "rb") as file:
                file.seek(max(0, os.path.getsize(path) - 1))
                return "" if file.read(1) in (b"", b"\n") else "\n"
    return "\n"


def write(text: str) -> None:
    """Write the text and a newline."""
    # The script may have replaced sys.stderr by an object that raises anything.
    with suppress(Exception):
        sys.stderr.write(f"{text}\n")  # in one piece: other processes write there, too
        sys.stderr.flush()


def shortened(text: str, max_chars: int) -> str:
    """Return a long text without its middle, and a short one as it is."""
    if len(text) <= max_chars:
        return text
    half = max_chars // 2
    return f"{text[:half]}\n  [... {len(text) - 2 * half} characters ...]\n{text[-half:]}"


def one_line(text: str) -> str:
    """Return the text as one line that cannot control a terminal."""
    return printable(" ".join(text.splitlines()))


def with_rows(text: str) -> str:
    """Do the same, but keep the indented rows of a list, which cannot pass for other messages."""
    return "\n  ".join(map(one_line, text.split("\n  ")))


def printable(text: str) -> str:
    """Escape everything that could control a terminal; newlines and tabs stay."""
    return "".join(
        char if char.isprintable() or char in "\n\t" else char.encode("unicode_escape").decode()
        for char in text
    )
