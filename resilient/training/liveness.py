"""Which local variables a function reads before it sets them again.

Compilers call these variables *live*. In a training loop, they are the ones that carry something
from one step to the next. The others, such as the loss or the outputs of the model, get a new value
in each step before anybody reads them.
"""

from __future__ import annotations

import dis
import functools
import re
from bisect import bisect_right
from types import CodeType, FrameType

_JUMPS = frozenset(dis.hasjrel) | frozenset(dis.hasjabs)
_ENDS = re.compile(r"RETURN_|RAISE_|RERAISE|JUMP_(FORWARD|BACKWARD|ABSOLUTE)")
"""After these instructions, the function does not continue with the next one."""
_ACCESS = re.compile(r"(LOAD|STORE|DELETE)_FAST(_AND_CLEAR)?")


def live_variables(frame: FrameType, *, ends_loop: bool = False) -> frozenset[str]:
    """Return the variables that the function may read, after the call that it makes now.

    A `for` loop counts as one that has at least one item.

    Args:
        ends_loop: the call is that of a `for` loop for its next item, and there is none.
    """
    offsets, found = _analyze(frame.f_code)
    # Within a call, `f_lasti` can also point behind the instruction, to its inline cache.
    after, at_end = found[bisect_right(offsets, frame.f_lasti) - 1]
    return at_end if ends_loop and at_end is not None else after


@functools.lru_cache(maxsize=64)
def _analyze(
    code: CodeType,
) -> tuple[list[int], list[tuple[frozenset[str], frozenset[str] | None]]]:
    """Return the offset of each instruction, and what is live after it.

    The second set is for a `for` loop that has ended.
    """
    instructions: list[dis.Instruction] = []
    places = {}  # by offset; an instruction begins with its prefixes
    for instruction in dis.get_instructions(code):
        places[instruction.offset] = len(instructions)
        if instruction.opname != "EXTENDED_ARG":
            instructions.append(instruction)
    successors: list[list[int]] = []
    for place, instruction in enumerate(instructions):
        follows = [] if _ENDS.match(instruction.opname) else [place + 1]
        if instruction.opcode in _JUMPS and instruction.argval in places:
            follows.append(places[instruction.argval])
        successors.append([each for each in follows if each < len(instructions)])
    # The handler of an exception can follow any instruction. What it reads is always live.
    reached, to_do = {0}, [0]
    while to_do:
        new = set(successors[to_do.pop()]) - reached
        reached |= new
        to_do += new
    always = set(code.co_cellvars) | set(code.co_freevars)
    for place, instruction in enumerate(instructions):
        if place not in reached:
            always |= _accesses(instruction)[0]
    before: list[set[str]] = [set(always) for _ in instructions]

    def live_after(place: int) -> set[str]:
        found: set[str] = set()
        for each in successors[place]:
            if instructions[each].opname == "FOR_ITER" and place < each:  # it begins a loop
                each = successors[each][0]
            found |= before[each]
        return found

    has_changed = True
    while has_changed:
        has_changed = False
        for place in reversed(range(len(instructions))):
            read, written = _accesses(instructions[place])
            live = live_after(place) - written | read
            if not live <= before[place]:
                before[place] |= live
                has_changed = True
    found = []
    for place, (instruction, follows) in enumerate(zip(instructions, successors, strict=True)):
        after = frozenset(always | live_after(place))
        at_end = None
        if instruction.opname == "FOR_ITER" and len(follows) == 2:
            after, at_end = (frozenset(before[each]) for each in follows)
        found.append((after, at_end))
    return [instruction.offset for instruction in instructions], found


def _accesses(instruction: dis.Instruction) -> tuple[set[str], set[str]]:
    """Return the variables that an instruction reads, and those that it sets or deletes."""
    accesses = [match[1] for match in _ACCESS.finditer(instruction.opname)]
    names = instruction.argval if len(accesses) > 1 else (instruction.argval,)
    read: set[str] = set()
    written: set[str] = set()
    for access, name in zip(accesses, names, strict=False):
        if access == "LOAD" and name not in written:
            read.add(name)
        elif access != "LOAD":
            written.add(name)
    return read, written
