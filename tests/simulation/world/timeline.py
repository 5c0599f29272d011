"""Simulated time: a queue of actions, each with the time at which it happens.

Two actions for the same time happen in the order in which they were added. So a run depends only on
its seed.
"""

import heapq
from collections.abc import Callable

Action = Callable[[], None]


class Timeline:
    """A heap of (time, sequence number, action).

    Attributes:
        num_at_once: the number of actions since the time has last advanced.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self.num_at_once = 0
        self._heap: list[tuple[float, int, Action]] = []
        self._count = 0

    def at(self, time_s: float, action: Action) -> None:
        """Add an action. If its time has passed already, it happens now."""
        self._count += 1
        if time_s < self.now_s:
            time_s = self.now_s
        heapq.heappush(self._heap, (time_s, self._count, action))

    def after(self, delay_s: float, action: Action) -> None:
        self.at(self.now_s + delay_s, action)

    def run_next(self) -> bool:
        """Do the next action. Return False if there is none."""
        if not self._heap:
            return False
        time_s, _, action = heapq.heappop(self._heap)
        self.num_at_once = self.num_at_once + 1 if time_s == self.now_s else 0
        self.now_s = time_s
        action()
        return True
