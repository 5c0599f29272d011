"""Follows the body of a loop that calls `job.commit`; see call_sites.py.

Most of these calls only count the step. The state of the last step must still be set aside before
the code after the loop changes it, so the job asks the interpreter for the end of the loop.
"""

import sys
import threading
from collections.abc import Callable
from sys import monitoring
from types import CodeType

from resilient.core.imports import OWN_DIRECTORY
from resilient.core.loop.between_steps.call_sites import (
    CallSite,
    has_code_after,
    is_before,
    outermost_loop,
    site_of,
    within,
)

_TOOLS = (4, 3, 5, 2)
"""The ids of `sys.monitoring`. The first two are reserved for no other kind of tool."""


def take_tool() -> int:
    """Reserve an id of `sys.monitoring`, and return it."""
    tool = next(tool for tool in _TOOLS if monitoring.get_tool(tool) is None)
    monitoring.use_tool_id(tool, "resilient")
    return tool


class LoopBody:
    """The place of the script in the body of its loop. Steps are counted as `job.step` does."""

    def __init__(self) -> None:
        self._origin = site_of(sys._getframe())  # the loops around it do not train
        self._commit: tuple[int, CallSite] = -1, ()  # of the newest `job.commit`
        self._known: tuple[CallSite, bool] = (), False  # the newest result of `goes_on_after`
        self._tool: int | None = None
        self._watched: tuple[CallSite, CodeType] | None = None

    def depth(self) -> int:
        """Return the number of the running frames that lie outside of the train function."""
        site = site_of(sys._getframe())
        return len(site) - len(within(site, self._origin)) + 1

    def goes_on_after(self, site: CallSite) -> bool:
        """Return whether more code follows a call in the training loop."""
        if site != self._known[0]:
            self._known = site, has_code_after(within(site, self._origin))
        return self._known[1]

    @property
    def has_commits(self) -> bool:
        """Whether the script has called `job.commit` in this call."""
        return bool(self._commit[1])

    def part_of_script(self, site: CallSite) -> CallSite:
        """Return a site without the frames from its outermost call into this library on."""
        own = [code.co_filename.startswith(OWN_DIRECTORY) for code, _ in within(site, self._origin)]
        while own and own[-1]:  # these have called the train function
            own.pop()
        return site[max((index + 1 for index, is_own in enumerate(own) if is_own), default=0) :]

    def note_commit(self, step: int, site: CallSite) -> None:
        """Note that a call of `job.commit` returns to the script."""
        self._commit = step, site

    def follows(self, step: int, site: CallSite) -> bool:
        """Return whether a call after the end of a step is in the same pass of the loop."""
        is_next_pass = self._commit[0] == step and is_before(site, self._commit[1])
        return not is_next_pass and outermost_loop(within(site, self._origin)) is not None

    def call_at_end(self, site: CallSite, call: Callable[[bool], None]) -> None:
        """Call a function once, when the script has left the outermost loop around a call.

        The interpreter reports each line of the loop only once, so the steps pay nothing.

        Args:
            call: learns whether an error is being handled. Such code may be a part of the loop.
        """
        if self._watched is not None and self._watched[0] == site:
            return
        self._stop_watching()
        if (loop := outermost_loop(within(site, self._origin))) is None:
            return
        (code, lines), thread, handled = loop, threading.get_ident(), sys.exception()

        def at_end(*_: object) -> None:
            if threading.get_ident() == thread:
                self._stop_watching()
                call(sys.exception() not in (None, handled))

        def at_line(_: CodeType, line: int) -> object:
            if line in lines:
                return monitoring.DISABLE
            at_end()
            return None

        if self._tool is None:
            self._tool = take_tool()
        events = monitoring.events
        monitoring.register_callback(self._tool, events.LINE, at_line)
        monitoring.register_callback(self._tool, events.PY_RETURN, at_end)
        monitoring.set_local_events(self._tool, code, events.LINE | events.PY_RETURN)
        self._watched = site, code

    def _stop_watching(self) -> None:
        if self._tool is not None and self._watched is not None:
            monitoring.set_local_events(self._tool, self._watched[1], 0)
        self._watched = None

    def close(self) -> None:
        self._stop_watching()
        if self._tool is not None:
            monitoring.free_tool_id(self._tool)
            self._tool = None
