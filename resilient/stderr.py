"""Messages for people, on stderr. Writing one never raises an exception.

A full disk, a closed stream or a text that cannot be encoded must not end a process, because the
process may hold the only copy of the training state. Such a message is lost. Every module of a
worker or an agent writes its messages with these functions; tests/unit/test_imports.py checks this.
"""

from __future__ import annotations

import sys


def say(line: str) -> None:
    """Write one line that begins with the name of the package.

    A part of it may come from a file. It can neither control the terminal nor begin a line.
    """
    write(f"resilient: {one_line(line)}")


def write(text: str) -> None:
    """Write the text and a newline."""
    try:
        sys.stderr.write(f"{text}\n")  # in one piece: other processes write there, too
        sys.stderr.flush()
    except Exception:  # the script may have replaced sys.stderr by an object that raises anything
        pass


def one_line(text: str) -> str:
    """Return the text as one line that cannot control a terminal."""
    return printable(" ".join(text.splitlines()))


def printable(text: str) -> str:
    """Escape everything that could control a terminal; newlines and tabs stay."""
    return "".join(
        char if char.isprintable() or char in "\n\t" else char.encode("unicode_escape").decode()
        for char in text
    )
