"""Gives up slots while the rank trains, because the budget of its node may shrink between two
steps, as in an evaluation."""

import threading
from collections.abc import Callable

from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies.slots import CopySlots
from resilient.core.state.threads import start_thread

_WATCH_S = 0.1  # the agent measures a nearly full node as often


class BudgetWatch:
    """A thread that watches the budget.

    Attributes:
        lock: no slot is given up while another thread holds it.
    """

    def __init__(
        self, memory: NodeMemory, slots: CopySlots, is_aborted: Callable[[], bool]
    ) -> None:
        self.lock = threading.RLock()
        self._memory, self._slots, self._is_aborted = memory, slots, is_aborted
        self._running: tuple[threading.Thread, threading.Event] | None = None  # and its end

    def begin(self) -> None:
        """Start the thread, unless it runs."""
        if self._running is None:
            has_ended = threading.Event()
            self._running = start_thread("resilient-budget", self._watch, has_ended), has_ended

    def end(self) -> None:
        if self._running is not None:
            (thread, has_ended), self._running = self._running, None
            has_ended.set()
            thread.join()

    def give_up_surplus(self) -> None:
        with self.lock:
            if not self._slots.is_reserving():
                self._slots.give_up_surplus()

    def _watch(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(_WATCH_S) and not self._is_aborted():
            if self._memory.ledger.is_short or self._slots.stale():
                self.give_up_surplus()
