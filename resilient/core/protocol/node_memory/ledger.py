"""The facts from which the budget of a node follows, in words that all of its processes share.

Each process writes what it wishes, and measures the host before it takes memory. The agent also
measures at intervals. All of them then ask budget.py, and get the same answer without a message or
a lock. Whoever has taken memory gives it up again, at a moment when nobody reads it:

* A rank frees its own slots while it trains, and erases the entries of the received ones.
* The writer process frees the received slots that have no entry.
* The agent has the leader end the spares.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress

from resilient.core.host_memory import total_and_free_bytes
from resilient.core.protocol.node_memory.budget import Room, Use, Wishes, admits, is_over, retain

MAX_SLOTS = 896
"""The number of slots for shards."""
LOOSE_SLOTS = range(MAX_SLOTS, MAX_SLOTS + 2176)
"""The slots for held images, which follow them; see loose.py."""

_OF_SLOTS = Use.OWN, Use.RECEIVED, Use.DURABLE, Use.EXTRA
_NO_SLOT = -1  # for the spares
# Single words are followed by arrays, which have one entry for each slot.
_LIMIT, _LEFT, _LEFT_BEFORE_RECOVERY, _HAS_TRAINED, _IS_SHORT = range(5)
_SPARES_WISHED, _SPARES_TAKEN, _TAKEN = range(5, 8)
_WISHED = {use: _TAKEN + LOOSE_SLOTS.stop + i * MAX_SLOTS for i, use in enumerate(_OF_SLOTS)}
NUM_WORDS = max(_WISHED.values()) + MAX_SLOTS


class Ledger:
    """The bytes that the uses of a node wish and have taken, and the room that is left for them.

    Args:
        words: begins with NUM_WORDS words of 64 bits, which are zero at first.
    """

    def __init__(self, words: memoryview) -> None:
        self._words = words

    # ------------------------------------------------------------ the facts

    def wish(self, use: Use, slots: Iterable[int], num_bytes: int) -> None:
        """Note that a use needs this size for each of these slots. The wish outlasts a refusal."""
        for slot in slots:
            self._words[_WISHED[use] + slot] = num_bytes

    def forget_except(self, slots: Collection[int]) -> None:
        """Forget the wishes for all other slots, unless they still have memory."""
        for use in _OF_SLOTS:
            self.wish(use, self._array(_WISHED[use]).keys() - {*slots, *self._array(_TAKEN)}, 0)

    def taken_bytes(self, slot: int) -> int:
        return self._words[_TAKEN + slot]

    def set_taken(self, slot: int, num_bytes: int) -> None:
        """Call this before a slot gets its memory, and after it has lost it. Otherwise a
        measurement in between would charge this memory to the training."""
        self._words[_TAKEN + slot] = num_bytes

    def slots(self) -> range:
        """Return the slots of shards, up to the last one that has memory."""
        return range(self._length(_TAKEN))

    def held(self) -> dict[int, int]:
        """Return the bytes of each loose slot that has memory."""
        return self._array(_TAKEN, LOOSE_SLOTS)

    def set_spares(self, wished_bytes: int, taken_bytes: int) -> None:
        self._words[_SPARES_WISHED], self._words[_SPARES_TAKEN] = wished_bytes, taken_bytes

    @property
    def total_bytes(self) -> int:
        """The memory that all uses and the held images have taken."""
        of_slots = *self._array(_TAKEN).values(), *self.held().values()
        return self._words[_SPARES_TAKEN] + sum(of_slots)

    def note_training(self) -> None:
        """Note that the training has made the first steps of its generation."""
        self.forget_recovery()
        self._words[_HAS_TRAINED], self._words[_LEFT_BEFORE_RECOVERY] = True, 0

    def forget_recovery(self) -> None:
        """Forget what the recovery in progress has needed so far; see `note_recovery`."""
        if before_bytes := self._words[_LEFT_BEFORE_RECOVERY]:
            self._words[_LEFT] = before_bytes

    def note_recovery(self) -> None:
        """Let the measurements count only until `note_training`. A recovery takes memory for a
        while, such as that of a second process, and this must not cost the copies for ever."""
        if self.has_trained and not self._words[_LEFT_BEFORE_RECOVERY]:
            self._words[_LEFT_BEFORE_RECOVERY] = self._words[_LEFT]

    @property
    def has_trained(self) -> bool:
        return bool(self._words[_HAS_TRAINED])

    def _length(self, start: int, size: int = MAX_SLOTS) -> int:
        return -(-len(self._words[start : start + size].tobytes().rstrip(b"\0")) // 8)

    def _array(self, start: int, slots: range = range(MAX_SLOTS)) -> dict[int, int]:
        start += slots.start
        values = self._words[start : start + self._length(start, len(slots))].tolist()
        return {slot: value for slot, value in enumerate(values, slots.start) if value}

    def read(self) -> tuple[Wishes, Room]:
        """Return the arguments for the functions of budget.py. A slot never shrinks."""
        words, wishes = self._words, {}
        for use in _OF_SLOTS:
            if sizes := self._array(_WISHED[use]):
                wishes[use] = {
                    slot: max(size, words[_TAKEN + slot]) for slot, size in sizes.items()
                }
        if num_bytes := words[_SPARES_WISHED]:
            wishes[Use.SPARES] = {_NO_SLOT: num_bytes}
        held_bytes = sum(self.held().values())
        return wishes, Room(words[_LIMIT], words[_LEFT], self.has_trained, held_bytes)

    # ------------------------------------------------------------ the answers

    def _measure(self) -> tuple[Wishes, Room]:
        words, before_bytes = self._words, self.total_bytes
        with suppress(OSError):  # the last measurement stays
            limit_bytes, free_bytes = total_and_free_bytes()
            left_bytes = free_bytes + max(before_bytes, self.total_bytes)
            if not words[_LIMIT] or left_bytes < words[_LEFT]:
                words[_LEFT], words[_LIMIT] = left_bytes, limit_bytes
        return self.read()

    def refused(self) -> frozenset[Use]:
        """Measure the host, and return the uses whose wishes do not fit."""
        wishes, room = self._measure()
        refused = frozenset(wishes) - retain(wishes, room)
        self._words[_IS_SHORT] = bool(refused - {Use.SPARES}) and (
            self.is_short or is_over(wishes, self._array(_TAKEN), room)
        )
        return refused

    def has_room(self, num_bytes: int) -> bool:
        """Measure the host, and return whether it can hold a further image of this size."""
        wishes, room = self._measure()
        return admits(num_bytes, wishes, self._array(_TAKEN), room)

    @property
    def is_short(self) -> bool:
        """Whether the last call of `refused`, in any process, has found slots to give up."""
        return bool(self._words[_IS_SHORT])

    def surplus(self) -> set[int]:
        """Return the slots that have memory only for refused uses. This measures nothing."""
        if not self.is_short:
            return set()
        wishes, room = self.read()
        wished = {slot for sizes in wishes.values() for slot in sizes if slot != _NO_SLOT}
        kept = {slot for use in retain(wishes, room) for slot in wishes[use]}
        return set(filter(self.taken_bytes, wished - kept))
