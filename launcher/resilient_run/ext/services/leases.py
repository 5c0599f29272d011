"""Decides which order may use which instance of a service, and when. This module is pure.

An instance has one version at a time. Any number of *turns* may use this version together. Another
version is loaded only when all of them have ended, and its load is the only turn until it is over.
So the weights of an instance never change under an order.

A turn waits at the instance that has the fewest. The instance first serves all turns for the
version that it has, and then loads the oldest version that is asked for, for which the training
waits.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field


@dataclass(eq=False)
class Turn:
    """The use of an instance for one order. See `AskTurn` for the version and its step.

    Attributes:
        number: of the instance at which it waits or runs. None: no instance is ready.
    """

    version: str
    version_step: int
    number: int | None = None


@dataclass
class Occupancy:
    """The turns of one instance.

    Attributes:
        version: the one that it is known to have, or "".
        loading: the running turn that loads its version, if there is one.
    """

    is_ready: bool = False
    version: str = ""
    loading: Turn | None = None
    running: set[Turn] = field(default_factory=set)
    waiting: dict[Turn, None] = field(default_factory=dict)  # in the order of their arrival


class Turns:
    """The turns of one service. Call `take_due` after each change."""

    def __init__(self, num_instances: int) -> None:
        self.instances = [Occupancy() for _ in range(num_instances)]
        self._unplaced: dict[Turn, None] = {}
        self._changed: set[int] = set()  # the instances at which a turn may be due

    def add(self, turn: Turn) -> None:
        """Let a new turn wait."""
        ready = [number for number, one in enumerate(self.instances) if one.is_ready]

        def cost(number: int) -> tuple[int, bool]:
            one = self.instances[number]
            return len(one.running) + len(one.waiting), one.version != turn.version

        turn.number = min(ready, key=cost, default=None)
        if turn.number is None:
            self._unplaced[turn] = None
        else:
            self.instances[turn.number].waiting[turn] = None
            self._changed.add(turn.number)

    def is_running(self, turn: Turn) -> bool:
        """Return whether the turn has begun, and its instance has not been lost since."""
        return turn.number is not None and turn in self.instances[turn.number].running

    def is_loading(self, turn: Turn) -> bool:
        return turn.number is not None and self.instances[turn.number].loading is turn

    def end_load(self, turn: Turn) -> None:
        """Note that the instance has the version of this turn."""
        if turn.number is not None and self.is_loading(turn):
            one = self.instances[turn.number]
            one.version, one.loading = turn.version, None
            self._changed.add(turn.number)

    def end(self, turn: Turn) -> None:
        """Forget a turn, whether it waits or runs. A load that has begun needs `lose` first."""
        self._unplaced.pop(turn, None)
        if turn.number is None:
            return
        one = self.instances[turn.number]
        one.loading = None if one.loading is turn else one.loading
        one.waiting.pop(turn, None)
        one.running.discard(turn)
        if not one.running:
            self._changed.add(turn.number)
            if not one.waiting:
                self._place_again()

    def set_ready(self, number: int) -> None:
        """Note that an instance answers, and has unknown weights."""
        self.instances[number].is_ready = True
        self._place_again()

    def lose(self, number: int) -> set[Turn]:
        """Note that an instance is gone, and return its running turns, which do not count."""
        lost = self.instances[number]
        self.instances[number] = Occupancy(waiting=lost.waiting)
        self._place_again()
        return lost.running

    def _place_again(self) -> None:
        turns = [*self._unplaced, *(turn for one in self.instances for turn in one.waiting)]
        self._unplaced = {}
        for one in self.instances:
            one.waiting = {}
        for turn in sorted(turns, key=lambda turn: turn.version_step):
            self.add(turn)

    def take_due(self) -> Iterator[Turn]:
        """Begin the turns that may run now, and yield them."""
        while self._changed:
            one = self.instances[self._changed.pop()]
            if one.loading is not None:
                continue
            due = [turn for turn in one.waiting if turn.version in ("", one.version)]
            if one.waiting and not due and not one.running:
                one.version, one.loading = "", min(one.waiting, key=lambda turn: turn.version_step)
                due = [one.loading]
            for turn in due:
                del one.waiting[turn]
                one.running.add(turn)
            yield from due
