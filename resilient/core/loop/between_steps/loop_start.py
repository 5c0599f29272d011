"""Finds the moment at which a loop without `job.epochs` begins; see loop_scope.py.

Such a loop shows itself only with its first `job.commit`. So the first call of the train function
takes the scope anew at each outermost loop that it enters until then. The checkpoints have the
*place* of the loop that has trained, and a recovery waits for this place alone.

A checkpoint of a later loop has that place, too. The code between the two loops runs again, and the
checkpoint includes its changes. So the later loop restores the scope once more.
"""

import dis
import functools
import linecache
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from sys import monitoring
from types import CodeType
from typing import Any

from resilient.core.loop.between_steps.body import take_tool
from resilient.core.loop.between_steps.call_sites import (
    CallSite,
    loop_around,
    outermost_loop,
    site_of,
)
from resilient.core.state.objects.bytecode import names_in
from resilient.core.state.small_state.loop_scope import LoopScope
from resilient.errors import ConfigError

type _Loop = tuple[CodeType, range]  # with its lines
type Place = tuple[str, str, int]
"""The function of a loop, its first line as text, and the number of earlier loops with this text.
Unlike the number of its line, this survives most edits of the script."""


class LoopStart:
    """Begins the scope of one call of the train function."""

    def __init__(self, scope: LoopScope) -> None:
        self._scope = scope
        self._tool: int | None = None
        self._codes: list[CodeType] = []
        self._entered: _Loop | None = None  # the newest outermost loop
        self._first: _Loop | None = None  # a recovery waits for these two loops
        self._newest: _Loop | None = None
        self._fields: dict[str, Any] | None = None  # those that the newest loop restores
        self._site: CallSite | None = None  # of the newest `job.commit`

    def approach(self, *, is_restored: bool, run_tasks: Callable[[], None] | None) -> None:
        """Prepare for the loop, at the end of `job.protect`.

        Args:
            run_tasks: runs the due tasks of `job.every`, which need the restored objects.
        """
        scope = self._scope
        first, newest = map(self._find, scope.places) if scope.places else (None, None)
        if first is None or run_tasks is not None:
            scope.begin(is_final=first is None)
        if run_tasks is not None:
            run_tasks()
        if not is_restored:
            self._watch(self._candidates(), self._enter_any)
        elif first is not None:
            if scope.scope is not None:
                scope.undo_begin()
            self._first, self._newest = first, None if newest == first else newest
            self._watch([loop[0] for loop in (first, newest) if loop], self._enter_known)

    def _candidates(self) -> list[CodeType]:
        """Return the code of the script from which a call may lead to `job.commit`."""
        running = [frame.f_code for frame in self._scope.frames()]
        functions = (function.__code__ for function in self._scope.functions())
        others = list(_with_inner([*running, *functions]))
        found, names = dict.fromkeys(running), {"commit", "skip"}
        while new := [one for one in others if one not in found and names & _mentions(one)]:
            found |= dict.fromkeys(new)
            names.update(code.co_name for code in new)
        return list(found)

    def _find(self, place: tuple[object, ...]) -> _Loop | None:
        """Return the loop at a place. If its first line was edited, take the longest one."""
        for find_codes in (lambda: (f.f_code for f in self._scope.frames())), self._candidates:
            for code in (one for one in find_codes() if one.co_qualname == place[0]):
                loops = _loops_in(code)
                same = [lines for lines in loops if _place_of(code, lines) == tuple(place)]
                if lines := max(same or loops, key=len, default=None):
                    return code, lines
        return None

    def _watch(self, codes: list[CodeType], call: Callable[[CodeType, int], None]) -> None:
        thread = threading.get_ident()

        def at_line(code: CodeType, line: int) -> object:
            if threading.get_ident() != thread:
                return None
            call(code, line)
            return monitoring.DISABLE

        self._tool, self._codes = take_tool(), codes
        monitoring.register_callback(self._tool, monitoring.events.LINE, at_line)
        for code in codes:
            monitoring.set_local_events(self._tool, code, monitoring.events.LINE)

    def _enter_any(self, code: CodeType, line: int) -> None:
        lines = next((lines for lines in _loops_in(code) if line in lines), None)
        if lines is None or (code, lines) == self._entered:
            return
        callers = site_of(sys._getframe(3))  # after this function, `at_line` and the script
        if outermost_loop(callers[: len(callers) - self._scope.depth]) is None:
            self._entered = code, lines
            self._scope.begin()

    def _enter_known(self, code: CodeType, line: int) -> None:
        # A condition may skip a loop, and lead to a later one.
        first, newest = (
            loop is not None and code is loop[0] and line >= loop[1].start
            for loop in (self._first, self._newest)
        )
        if self._first is not None and (first or newest):
            self._first = None
            self._scope.begin()
            self._fields = self._scope.copy_fields() if self._newest and not newest else None
        if newest and self._fields is not None:
            self._scope.write(self._fields, ())
            self._fields = None

    def note_commit(self, site: CallSite) -> None:
        """Note the loop in which the script has made a step.

        Raises:
            ConfigError: it has trained without its restored objects.
        """
        if site == self._site:
            return
        scope, self._site = self._scope, site
        self.close()
        if self._first is not None and scope.is_waiting:
            raise ConfigError(
                f"the script has made a step without passing its loop in {scope.places[0][0]}(), "
                "where its variables are restored: enter this loop in each call of the train "
                "function, even if it has no step left"
            )
        if self._first is not None:
            scope.begin()
        entered, self._entered, self._first, self._fields = self._entered, None, None, None
        loop = outermost_loop(site[: max(0, len(site) - scope.depth)])
        lines = loop and next((one for one in _loops_in(loop[0]) if loop[1].start in one), None)
        if loop and lines and (scope.places or (loop[0], lines) == entered):
            place = _place_of(loop[0], lines)
            scope.places = scope.places[0] if scope.places else place, place

    def close(self) -> None:
        if self._tool is not None:
            for code in self._codes:
                monitoring.set_local_events(self._tool, code, 0)
            monitoring.register_callback(self._tool, monitoring.events.LINE, None)
            monitoring.free_tool_id(self._tool)
        self._tool, self._codes = None, []


def _with_inner(codes: Iterable[CodeType]) -> Iterator[CodeType]:
    for code in codes:
        yield code
        yield from _with_inner(part for part in code.co_consts if type(part) is CodeType)


def _mentions(code: CodeType) -> frozenset[str]:
    return names_in(code).union(code.co_freevars)


@functools.lru_cache(maxsize=256)
def _loops_in(code: CodeType) -> list[range]:
    """Return the lines of each outermost loop of a function, in their order."""
    heads = {one.argval for one in dis.get_instructions(code) if one.opname == "JUMP_BACKWARD"}
    loops = {loop_around(code, head) for head in heads} - {range(0)}
    return sorted(loops, key=lambda lines: lines.start)


def _place_of(code: CodeType, lines: range) -> Place:
    texts = [linecache.getline(code.co_filename, one.start).strip() for one in _loops_in(code)]
    index = _loops_in(code).index(lines)
    return code.co_qualname, texts[index], texts[:index].count(texts[index])
