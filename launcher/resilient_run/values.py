"""Reads the values that users type, in the same way for all options and commands.

Each function takes the text of an option, and can serve as a `type` of argparse. Its
ArgumentTypeError says what is wrong with the text, and the caller adds the name of the option.
"""

import os
import re
from argparse import ArgumentTypeError

from resilient_run.core.durations import EXAMPLES, seconds_in


def one_of(choices: list[str], text: str) -> str:
    """Return the choice that a text names, in any letter case."""
    if (choice := text.strip().lower()) not in choices:
        raise ArgumentTypeError(f"invalid choice: {text!r} (choose from {', '.join(choices)})")
    return choice


def filled(text: str) -> str:
    """Return a text that is not empty. An unset variable must not turn an option off silently."""
    if not text.strip():
        raise ArgumentTypeError("the value is empty: give one, or leave the option out")
    return text


def path(text: str) -> str:
    """Return a path with ~ expanded. Shells do not expand it in `--option=~/dir` or in quotes."""
    expanded = os.path.expanduser(filled(text).strip())
    if expanded.startswith("~") and not os.path.exists(expanded):
        raise ArgumentTypeError(f"the home directory {expanded.partition('/')[0]} is not known")
    return expanded


def time_s(text: str) -> float:
    """Return the seconds of a time, which may be 0."""
    if (seconds := seconds_in(text)) is None:
        raise ArgumentTypeError(f"must be a time such as {EXAMPLES}")
    return seconds


def positive_time_s(text: str) -> float:
    if not (seconds := seconds_in(text)):
        raise ArgumentTypeError(f"must be a time above zero, such as {EXAMPLES}")
    return seconds


def size_bytes(text: str) -> float:
    """Return the bytes of a size such as 94MB, 12G or 1.5GiB, in any letter case.

    A size needs a unit, because nobody who writes 12 means twelve bytes.
    """
    found = re.fullmatch(r"(\d*\.?\d+) ?(?:b|([kmgt])(i?)b?)", text.strip().lower())
    if found is None:
        raise ArgumentTypeError("must be a size such as 94MB, 12GB or 1.5GiB")
    power = " kmgt".index(found[2] or " ")
    return float(found[1]) * float((1024 if found[3] else 1000) ** power)
