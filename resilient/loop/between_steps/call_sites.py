"""Finds out where the calls of `job.commit` and `job.section` stand in a loop without a loader.

Such a loop tells the job only when a step is made, and not when its body begins or ends. Code that
follows `job.commit()` in the body, its *tail*, would not run again if the job continued from this
step. Code that precedes it would.
"""

from __future__ import annotations

import dis
import functools
import os
from itertools import takewhile
from types import CodeType, FrameType

CallSite = tuple[tuple[CodeType, int], ...]
"""The code and the offset of the instruction in each frame of a call, innermost first."""

_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
_PACKAGE = __file__.rpartition(f"{os.sep}loop{os.sep}")[0] + os.sep


def site_of(frame: FrameType | None) -> CallSite:
    found = []
    while frame is not None:
        found.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return tuple(found)


def is_before(first: CallSite, second: CallSite) -> bool:
    """Return whether a call stands before another one, in the function that contains both."""
    for (code, offset), (other, other_offset) in zip(first[::-1], second[::-1], strict=False):
        if code is not other or offset != other_offset:
            return code is other and offset < other_offset
    return False


def is_in_loop(site: CallSite) -> bool:
    """Return whether a loop of the train function, or of one of its callees, surrounds a call."""
    frames = takewhile(lambda its: not its[0].co_filename.startswith(_PACKAGE), site)
    return any(_is_in_loop(code, offset) for code, offset in frames)


@functools.lru_cache(maxsize=256)
def _is_in_loop(code: CodeType, offset: int) -> bool:
    jumps = (its for its in dis.get_instructions(code) if its.opcode in _JUMPS)
    return any(jump.argval <= offset < jump.offset for jump in jumps)


def has_tail(site: CallSite) -> bool:
    """Return whether a further line may run after a call, before its loop begins again."""
    answers = (_has_later_line(code, offset) for code, offset in site)
    return next((answer for answer in answers if answer is not None), False)


@functools.lru_cache(maxsize=256)
def _has_later_line(code: CodeType, offset: int) -> bool | None:
    """Return the answer of `has_tail` for one frame, or None if it returns to its caller first."""
    lines = {at: line for start, end, line in code.co_lines() for at in range(start, end, 2)}
    for instruction in dis.get_instructions(code):
        if instruction.offset <= offset:
            continue
        # A jump back to the head of the loop has the line of the head, or of the call.
        if (lines.get(instruction.offset) or 0) > (lines.get(offset) or 0):
            return True
        if instruction.opcode in _JUMPS and instruction.argval <= offset:
            return False
        if instruction.opname.startswith("RETURN"):
            return None
    return None
