"""Finds out where the calls of `job.commit` and `job.section` stand in a loop without a loader.

Such a loop tells the job only when a step is made, and not when its body begins or ends. Code that
follows `job.commit()` in the body would not run again if the job continued from this step. Code
that precedes it would.
"""

import dis
import functools
from collections.abc import Iterator
from itertools import starmap, takewhile
from types import CodeType, FrameType
from typing import NamedTuple

from resilient.core.imports import OWN_DIRECTORY, instruction_at

CallSite = tuple[tuple[CodeType, int], ...]
"""The code and the offset of the instruction in each frame of a call, innermost first."""

_JUMPS = frozenset(dis.hasjump)
_LEAVING = ("JUMP", "RETURN_VALUE", "RAISE_VARARGS", "RERAISE")
"""The instructions that the next one never follows."""


def site_of(frame: FrameType | None) -> CallSite:
    found = []
    while frame is not None:
        found.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return tuple(found)


def is_before(first: CallSite, second: CallSite) -> bool:
    """Return whether a call stands before another one, in the function that contains both."""
    for (code, own), (other_code, other) in zip(first[::-1], second[::-1], strict=False):
        if code is not other_code:
            return False
        if own != other and instruction_at(code, own) != instruction_at(code, other):
            return own < other
    return False


def within(site: CallSite, origin: CallSite) -> CallSite:
    """Return a site up to the innermost frame that it shares with another one."""
    pairs = zip(site[::-1], origin[::-1], strict=False)
    num_shared = sum(1 for _ in takewhile(lambda pair: pair[0][0] is pair[1][0], pairs))
    return site[: len(site) - num_shared + 1]


def outermost_loop(site: CallSite) -> tuple[CodeType, range] | None:
    """Return the code and the lines of the outermost loop around a call, if there is a loop."""
    loops = [(rest.code, rest.loop_lines) for rest in _rests(site) if rest.loop_lines]
    return loops[-1] if loops else None


def loop_around(code: CodeType, offset: int) -> range:
    """Return the lines of the outermost loop around an instruction, which may be none."""
    return _rest_of(code, offset).loop_lines


def has_code_after(site: CallSite) -> bool:
    """Return whether a further line may run after a call, before a loop around it begins again.
    This may be an outer loop, as with an evaluation after the steps of each epoch."""
    has_line = False
    for rest in _rests(site):
        if rest.loop_lines and (has_line or rest.has_line_in_loop):
            return True
        has_line |= rest.has_line
    return False


class _Rest(NamedTuple):
    """What follows a call in its function.

    Attributes:
        loop_lines: those of the outermost loop around the call. Without a loop, there are none.
    """

    code: CodeType
    loop_lines: range
    has_line_in_loop: bool
    has_line: bool


def _rests(site: CallSite) -> Iterator[_Rest]:
    frames = takewhile(lambda frame: not frame[0].co_filename.startswith(OWN_DIRECTORY), site)
    return starmap(_rest_of, frames)


@functools.lru_cache(maxsize=256)
def _rest_of(code: CodeType, offset: int) -> _Rest:
    lines = {at: line or 0 for start, end, line in code.co_lines() for at in range(start, end, 2)}
    first = last = offset
    has_line_in_loop = has_line = False
    for instruction in _instructions_after(code, offset):
        # A jump back to the head of a loop has the line of the head, or of the call.
        has_line |= lines.get(instruction.offset, 0) > lines.get(offset, 0)
        if instruction.opcode in _JUMPS and instruction.argval <= offset:
            first, last = min(first, instruction.argval), instruction.offset
            has_line_in_loop = has_line
    # A handler in the loop stands at the end of the function, and jumps back from there.
    jumps = (one for one in dis.get_instructions(code) if one.opcode in _JUMPS)
    entries = [one.offset for one in jumps if first <= one.argval < last < one.offset]
    in_loop = [line for at in (*range(first, last, 2), *entries) if (line := lines.get(at, 0))]
    loop_lines = range(min(in_loop), max(in_loop) + 1) if in_loop else range(0)
    return _Rest(code, loop_lines, has_line_in_loop, has_line)


def _instructions_after(code: CodeType, offset: int) -> Iterator[dis.Instruction]:
    """Yield the later instructions, except those that only an exception reaches. Its handlers
    stand at the end of the function, and jump back into the loops from there."""
    targets, is_reached = {0, instruction_at(code, offset)}, False
    for instruction in dis.get_instructions(code):
        if is_reached or instruction.offset in targets:
            is_reached = not instruction.opname.startswith(_LEAVING)
            if instruction.opcode in _JUMPS:
                targets.add(instruction.argval)
            if instruction.offset > offset:
                yield instruction
