"""Reads a list of machines as people and Slurm write it: `a1,a2`, `a1 a2` or `a[01-04,9]`."""

import itertools
import math
import re

NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}"
MAX_NAMES = 10_000
"""The limit for one list. A range with a wrong digit must not fill the memory."""
_RANGE = r"[0-9]{1,9}(?:-[0-9]{1,9})?"
_PATTERN = re.compile(rf"(?:[A-Za-z0-9_.-]|\[{_RANGE}(?:,{_RANGE})*\])+")


def names_in(text: str) -> list[str]:
    """Return the names in a list. Raise ValueError with the cause if the text is no list."""
    if _PATTERN.sub("", text).replace(",", "").strip():
        raise ValueError("write names such as gpu-7 or gpu-[7-9] in UTF-8, and comments after a #")
    patterns = _PATTERN.findall(text)
    # Otherwise "gpu-7 bad fan" would list three machines.
    has_words = not all(re.match(r"[A-Za-z].*[0-9]", pattern) for pattern in patterns)
    if has_words and re.search(r"[^,\s]\s+[^,\s]", text):
        raise ValueError("separate names by commas, and write comments after a #")
    names: list[str] = []
    for pattern in patterns:
        names += _expanded(pattern, MAX_NAMES - len(names))
    if not all(re.fullmatch(NAME, name) for name in names):
        raise ValueError("each name must have the form of a host name")
    return names


def _expanded(pattern: str, max_names: int) -> list[str]:
    pieces = re.split(r"[\[\]]", pattern)  # texts and the contents of brackets alternate
    brackets = [[*map(_numbers, piece.split(","))] for piece in pieces[1::2]]
    if math.prod(sum(len(numbers) for numbers, _ in ranges) for ranges in brackets) > max_names:
        raise ValueError(f"a line may have at most {MAX_NAMES} names")
    choices = (
        [f"{number:0{width}}" for numbers, width in ranges for number in numbers]
        for ranges in brackets
    )
    template = "{}".join(pieces[::2])
    return [template.format(*numbers) for numbers in itertools.product(*choices)]


def _numbers(text: str) -> tuple[range, int]:
    """Return the numbers of a range such as 08-12, and the width to which they are padded."""
    first, _, last = text.partition("-")
    if not (numbers := range(int(first), int(last or first) + 1)):
        raise ValueError(f"the range {text} must begin with its lower end")
    return numbers, len(first)
