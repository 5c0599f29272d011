"""Finds the moment at which a loop without `job.epochs` begins; see loop_scope.py.

Such a loop shows itself only with its first `job.commit`. So the first call of the train function
takes the scope anew at each outermost loop that it enters until then. The checkpoints have the
*place* of the loop that has trained, and a recovery waits for this place alone.
"""

import dis
import functools
import linecache
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from sys import monitoring
from types import CodeType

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

type Place = tuple[str, str, int]
"""The function of a loop, its first line as text, and the number of earlier loops with this text.
Unlike the number of its line, this survives most edits of the script."""


class LoopStart:
    """Begins the scope of one call of the train function."""

    def __init__(self, scope: LoopScope) -> None:
        self._scope = scope
        self._tool: int | None = None
        self._codes: list[CodeType] = []
        self._entered: tuple[CodeType, range] | None = None  # the newest outermost loop
        self._is_awaited = self._is_settled = False

    def approach(self, *, is_restored: bool, has_tasks: bool) -> None:
        """Prepare for the loop, at the end of `job.protect`.

        Args:
            has_tasks: tasks of `job.every` run next, and need the restored objects.
        """
        scope = self._scope
        if not is_restored:
            scope.begin()
            self._watch(self._candidates(), self._enter_any)
            return
        loop = self._find(scope.place) if scope.place else None
        if loop is None or has_tasks:
            scope.begin(is_final=loop is None)
        if loop is not None:
            self._entered, self._is_awaited = loop, True
            self._watch([loop[0]], self._enter_known)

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

    def _find(self, place: tuple[object, ...]) -> tuple[CodeType, range] | None:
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
        # A condition may skip this loop, and lead to a later one.
        if self._is_awaited and self._entered and line >= self._entered[1].start:
            self._is_awaited = False
            self._scope.begin(keeps_changes=True)

    def settle(self, site: CallSite) -> None:
        """End the search, because the script has made a step.

        Raises:
            ConfigError: it has trained without its restored objects.
        """
        if self._is_settled:
            return
        self._is_settled = True
        self.close()
        scope = self._scope
        if self._is_awaited and scope.is_waiting:
            raise ConfigError(
                f"the script has made a step without passing its first loop in {scope.place[0]}(), "
                "where its variables are restored: enter this loop in each call of the train "
                "function, even if it has no step left"
            )
        if self._is_awaited:
            scope.begin(keeps_changes=True)
        loop = outermost_loop(site[: max(0, len(site) - scope.depth)])
        entered = None if scope.place else self._entered
        if loop and entered and loop[0] is entered[0] and loop[1].start in entered[1]:
            scope.place = _place_of(*entered)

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
