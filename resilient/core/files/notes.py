"""Recognizes the file with which a script remembers that it has crashed on purpose.

Users try a recovery with a script that crashes only while a file is missing. So this *note* must
exist in the repeated step. Any other file of an abandoned step must not, because it may mark work
that the recovery has undone.

**A file is a note if each way from its creation leads to the crash.** A run without a crash then
never has this file, so it cannot mark any of that run's work.
"""

import dis
import sys
import traceback
from collections.abc import Iterator
from types import CodeType, TracebackType

from resilient.core import imports

Calls = list[tuple[CodeType, int]]
"""The code of each frame of the script, the outermost first, with the offset at which it stands."""


def present_calls() -> Calls:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return [(frame.f_code, frame.f_lasti) for frame in frames if imports.is_of_script(frame)][::-1]


def calls_of_raise(error: BaseException) -> Calls:
    """Return the calls of a `raise` in the script, or none if something else has raised it."""

    def walk(entry: TracebackType | None) -> Iterator[TracebackType]:
        while entry is not None:
            yield entry
            entry = entry.tb_next

    entries = list(walk(error.__traceback__))
    calls = [(e.tb_frame.f_code, e.tb_lasti) for e in entries if imports.is_of_script(e.tb_frame)]
    if not calls or not imports.is_of_script(entries[-1].tb_frame):
        return []
    code, offset = calls[-1]
    return calls if code.co_code[offset] == dis.opmap["RAISE_VARARGS"] else []


def always_leads_to(creation: Calls, crash: Calls) -> bool:
    """Return whether the script cannot avoid a crash once it has created a file.

    A helper that creates the file may return whether it has done so, as in `if is_first(): crash`.
    """
    creation, crash = (
        [(code, imports.instruction_at(code, offset)) for code, offset in calls]
        for calls in (creation, crash)
    )
    while creation and crash and creation[0][0] is not crash[0][0]:
        del creation[0]  # a traceback lacks the callers of the train function
    while creation and crash and creation[0] == crash[0]:
        del creation[0], crash[0]
    if not (creation and crash) or creation[0][0] is not crash[0][0]:
        return False
    (code, start), (_, end) = creation[0], crash[0]
    first, *rest = [one for one in dis.get_instructions(code) if one.offset >= start]
    if len(creation) > 1:  # the test of a result has the position of its call
        rest = [one for one in rest if one.positions != first.positions]
    ways = [(rest, end), *((list(dis.get_instructions(inner)), at) for inner, at in crash[1:])]
    return start < end and all(_reaches(instructions, at) for instructions, at in ways)


def _reaches(instructions: list[dis.Instruction], end: int) -> bool:
    """Return whether none of these instructions returns or jumps away before an offset."""
    before = [one for one in instructions if one.offset < end]
    return not any(
        one.opname == "RETURN_VALUE"
        or (one.jump_target is not None and not before[0].offset <= one.jump_target <= end)
        for one in before
    )
