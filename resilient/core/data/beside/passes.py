"""The passes over a protected loader that repeats beside another one.

A loader *leads* if the `for` statement of the steps reads it, also through `zip` or a progress bar.
The first leader that ends also ends the epoch. Any other protected loader is then read *beside* it:
with `next`, through a generator that begins it again, or through `itertools.cycle`. **Such a loader
has passes of its own, which neither end an epoch nor end with it.** Its requests belong to the step
in progress, and the leader decides the weights and the seeds. If no loader leads, each one does.

After a fault, the script creates its iterators again, and one of them must *resume* the restored
pass. This is the one that the script would still have had:

* An iterator from before the loop over the epochs resumes any pass that was open.
* An iterator that this epoch creates resumes only a pass of this epoch.
* An iterator that a step creates resumes no pass that has ended.

A generator creates its iterator only at the first request, so its own age counts instead.

`itertools.cycle` reads one pass, and then repeats its batches without showing its position. So its
iterator never ends, and repeats the batches itself. A resumed pass loads its earlier ones again.
"""

import itertools
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, NoReturn, Protocol

import msgspec

from resilient.core.data.beside import consumers
from resilient.core.data.beside.consumers import IteratorCall, Place
from resilient.core.state.small_state.rng import RandomState
from resilient.errors import ConfigError

NO_CYCLE = "write a generator with `while True: yield from loader` in place of itertools.cycle"


class Repeatable(Protocol):
    """The calls to a loader that is read beside another one."""

    def restart(self) -> None:
        """Drop the rest of the pass, because the next one begins."""

    def check_cycled(self) -> None:
        """Raise ConfigError if `earlier_batches` could not repeat the batches so far."""

    def earlier_batches(self) -> list[Any]:
        """Return the batches that the restored pass has given before the fault."""


class _SavedPass(NamedTuple):
    """The newest pass over a loader.

    Attributes:
        epoch: the one in which it has begun. None: the current one.
        is_open: the script has not dropped its iterator before the end.
        in_cycle: the index of the next batch of a cycle that has all batches. None: it is no cycle.
        is_next_unread: a step has created the iterator of the next pass, and has not read it.
    """

    epoch: int | None = None
    is_open: bool = True
    has_ended: bool = False
    in_cycle: int | None = None
    is_next_unread: bool = False


class PassGroup:
    """The protected loaders of one call of the train function, if there are several.

    Attributes:
        epoch: the number of the current epoch; None before the first one of this call.
        head: the `for` statement that reads the leaders, once it has begun in this epoch.
        before_epoch, before_steps: the generators that existed at these moments, as long as a
            restored pass needs them.

    Args:
        is_in_steps: returns whether the batches of the current epoch have begun.
    """

    def __init__(self, is_in_steps: Callable[[], bool]) -> None:
        self.members: list[Passes] = []
        self.is_in_steps = is_in_steps
        self.epoch: int | None = None
        self.head: Place | None = None
        self.before_epoch: list[Any] = []
        self.before_steps: list[Any] = []

    def begin_epoch(self, epoch: int) -> None:
        is_first, self.epoch, self.head = self.epoch is None, epoch, None
        for member in self.members:
            member.was_read = member.has_led = False
        if is_first and any(member.is_from_earlier_epoch for member in self.members):
            self.before_epoch = consumers.all_generators()

    def begin_batches(self) -> None:
        if any(member.resumes_its_end for member in self.members):
            self.before_steps = consumers.all_generators()

    def before_optimizer(self) -> None:
        """Note the place of each cycle. At a checkpoint, it may have given its next batch.

        Raises:
            ConfigError: no loader shows where the epoch ends.
        """
        for member in self.members:
            member.note_cycle()
            if self.head is None and member.is_beside and member.was_read:
                raise ConfigError(
                    f"{member.name} repeats, but no protected loader ends the epoch, so a recovery "
                    "would not find its end: read one of them directly in the `for` statement"
                )

    def check_read(self) -> None:
        """Refuse an iterator that a recovery would not create again, because a step begins."""
        for member in self.members:
            member.check_read()

    def close(self) -> None:
        """Release the objects of the script, because the call of the train function is over."""
        for member in self.members:
            member.cycle = None
        self.members, self.before_epoch, self.before_steps = [], [], []


class Passes:
    """The passes over one loader. Before `join`, it leaves the iterators as they are.

    Attributes:
        is_beside: the loader does not lead, or has not led in the newest epoch that has read it.
        is_peek: the request in progress is the first one of an iterator that may only show batches.
        is_at_head: the `for` statement of the steps makes this request.
        was_read, has_led: the script has read the loader in this epoch, without or as a leader.
        cycle: the iterator of the newest pass, if a cycle has read all of it.
        has_seeded_loads: each load of the loader seeds the global generators.
    """

    def __init__(self) -> None:
        self.name = ""
        self.is_beside = self.is_peek = self.is_at_head = self.was_read = self.has_led = False
        self.has_seeded_loads = False
        self.cycle: _CycledPass | None = None
        self._group: PassGroup | None = None
        self._pass = _SavedPass()
        self._is_restored = True  # no iterator has taken over the pass, or has begun another one
        self._has_heir = self._is_heir = False  # any iterator may resume it; the requesting one may
        self._is_cycled = False  # the requesting iterator is read by a cycle
        self._early: weakref.ref[Any] | None = None  # `next` has read it before any leader
        self._requester: weakref.ref[_WatchedPass] | None = None  # it has had its first request
        self._owner: weakref.ref[_WatchedPass] | None = None  # it has the pass
        self._are_cycled: dict[Place, bool] = {}  # by the place of `iter`

    def join(self, group: PassGroup, name: str, hooks: Any) -> None:
        """Watch the passes from now on, because the script has protected several loaders."""
        self._group, self.name, self._hooks = group, name, hooks
        group.members.append(self)

    @property
    def epoch(self) -> int | None:
        """The epoch in which the pass has begun, if this need not be the current one."""
        return self._pass.epoch if self.is_beside else None

    @property
    def is_cycled(self) -> bool:
        return self.is_beside and self._pass.in_cycle is not None

    @property
    def is_repeated(self) -> bool:
        """Whether code that resumes the pass now is that which has begun it. Such code runs again
        with its first random numbers. Any other one has those from after the draws of `iter`."""
        group = self._group
        if group is None or group.epoch is None:
            return True
        return not group.is_in_steps() and not self.is_from_earlier_epoch

    @property
    def has_leader(self) -> bool:
        """Whether the loader is read beside one whose batches have begun in this epoch."""
        return self.is_beside and self._group is not None and self._group.head is not None

    @property
    def is_from_earlier_epoch(self) -> bool:
        is_open = self._is_restored and self._pass.is_open and self._group is not None
        return is_open and self.epoch not in (None, self._hooks.current_epoch)

    @property
    def resumes_its_end(self) -> bool:
        return self._is_restored and self._pass.has_ended

    # ------------------------------------------------------------ an iterator

    def open(self) -> bool:
        """Return whether the iterator that the script now creates resumes the restored pass."""
        group, self._is_heir = self._group, False
        if group is None:
            return False
        request, is_in_steps = IteratorCall.of(sys._getframe(2)), group.is_in_steps()
        self._is_heir = self._is_restored and self._pass.is_open and self._may_resume(request)
        self._has_heir |= self._is_heir
        if is_in_steps and not self._is_heir:
            self._pass = self._pass._replace(is_next_unread=True)
        return self._is_heir and self.is_beside

    def _may_resume(self, request: IteratorCall) -> bool:
        group = self._group
        assert group is not None
        if group.epoch is None:
            return True
        frames = request.generators
        if self.is_from_earlier_epoch and frames and not self._has_heir:
            return any(old.gi_frame is frames[0] for old in group.before_epoch)
        if not group.is_in_steps():
            return not self.is_from_earlier_epoch
        if self._has_heir:
            return False
        if self._pass.has_ended:
            return bool(frames) and any(old.gi_frame is frames[0] for old in group.before_steps)
        return True

    def watch(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Return what the script gets for the iterator of the last call of `open`."""
        if self._group is None:
            return batches
        return _WatchedPass(self, batches, consumers.place_of(sys._getframe(2)), self._is_heir)

    def begin(self, iterator: _WatchedPass, request: IteratorCall) -> None:
        """Find out from the first request to an iterator whether the loader leads."""
        group, repeaters = self._group, request.repeaters
        assert group is not None
        is_driven = request.is_of_loop and not repeaters
        self._is_cycled = self._has_cycle(iterator, is_driven=is_driven)
        is_driven &= not self._is_cycled
        self._is_heir = iterator.is_heir and self._is_restored
        self._pass = self._pass._replace(is_next_unread=False)
        if is_driven and self._hooks.is_after_batches:
            self.is_peek = self.is_beside
        elif is_driven and group.head in (None, request.place):
            self._lead(group, request.place)
        elif not self.has_led:  # else this pass is an evaluation
            is_in_step = group.head is not None and not self._hooks.is_after_batches
            self.is_beside |= self._is_cycled or is_in_step
            is_early = group.head is None and not request.is_of_loop
            # Debuggers and tracebacks can keep an old iterator alive. So that alone makes no peek.
            is_for_steps = iterator.is_before_steps or self._is_cycled or bool(repeaters)
            is_second = self._is_cycle_in_use and not is_for_steps
            self.is_peek = self.is_beside and (is_early or is_second)
            if is_for_steps and not self.is_peek:
                self._retire_iterator()
            self._requester = weakref.ref(iterator)
            self.was_read |= not self.is_peek
            self._early = weakref.ref(iterator) if is_early else None
            self._check_generators(repeaters)
        self._has_heir &= not (self.is_peek and iterator.is_heir)

    def _retire_iterator(self) -> None:
        if self.is_beside and self._owner is not None and (old := self._owner()) is not None:
            old.retire()

    def _has_cycle(self, iterator: _WatchedPass, *, is_driven: bool) -> bool:
        if iterator.place not in self._are_cycled:
            is_cycled = self._are_cycled[iterator.place] = bool(consumers.cycle_over(iterator))
            if not (is_cycled or is_driven) and consumers.cycle_over(iterator, is_direct=False):
                raise ConfigError(f"a cycle reads {self.name} through another iterator: {NO_CYCLE}")
        return self._are_cycled[iterator.place]

    def _lead(self, group: PassGroup, head: Place) -> None:
        if self.is_beside:
            self._hooks.loader.restart()
        group.head, self.is_beside, self._pass, self.cycle = head, False, _SavedPass(), None
        self.was_read, self.has_led, self._requester = False, True, None
        for other in group.members:
            if other.was_read and not other.is_beside:
                other._follow_leader()

    def _follow_leader(self) -> None:
        """Handle the first request to a leader, before which the script has read this loader."""
        if self._early is None:  # it comes first in a `zip`
            self.is_beside = True
            self._hooks.leave_step()
        elif self._early() is None:
            self._hooks.end_peek()
        else:
            raise ConfigError(
                f"the script has read an iterator over {self.name} before the batches, "
                f"and still has it. To look at a batch, write next(iter({self.name}))"
            )

    def _check_generators(self, repeaters: list[Any]) -> None:
        """Refuse the generators around an iterator that have a state of their own."""
        for frame in repeaters:
            if counters := consumers.counters_of(frame):
                self._hooks.refuse_unless_handled(
                    f"{frame.f_code.co_name}() repeats {self.name}, and a fault would reset its "
                    f"variable {counters[0]}: keep it in a protected resilient.State, and change "
                    "it after each pass"
                )

    def check_read(self) -> None:
        """See `PassGroup.check_read`."""
        if self.is_beside and self._pass.is_next_unread:
            self._hooks.refuse_unless_handled(
                f"a step has created an iterator over {self.name} for a later step, so a recovery "
                "would continue the old one: create it directly before its first batch is needed"
            )

    def take_over(self) -> None:
        """Let the iterator that has its first request resume the pass, or begin another one."""
        if self._group is None:
            return
        if self.is_beside and not self._is_heir:
            self._hooks.loader.restart()
            self._pass, self.cycle = _SavedPass(), None
        if self._pass.epoch is None:
            self._pass = self._pass._replace(epoch=self._hooks.current_epoch)
        if self._is_cycled and self._pass.in_cycle is None:
            self._pass = self._pass._replace(in_cycle=0)
        self._is_restored, self._owner = False, self._requester

    def end(self, *, is_dropped: bool) -> None:
        self._pass = self._pass._replace(is_open=not is_dropped, has_ended=not is_dropped)

    def end_epoch(self) -> bool:
        """Return whether the pass goes on in the next epoch."""
        self.note_cycle()
        is_dropped = self.cycle is not None and not self._is_cycle_in_use
        if self.is_beside and self._pass.is_open and self.epoch is not None and not is_dropped:
            return True
        self._pass, self.cycle = _SavedPass(is_open=not self.is_beside), None
        return False

    # ------------------------------------------------------------ a cycle

    @property
    def _is_cycle_in_use(self) -> bool:
        """Whether the script still has the cycle."""
        return self.cycle is not None and self.cycle.is_in_use

    def note_cycle(self) -> None:
        if self.cycle is not None:
            self._pass = self._pass._replace(in_cycle=self.cycle.next_index)

    def as_cycled(self, batches: Any) -> Any:
        """Return the batches for an iterator after `begin`, which a cycle may read."""
        if not self._is_cycled or self.is_peek:
            return batches
        self._hooks.keep_size(f"itertools.cycle keeps the batches of {self.name}: {NO_CYCLE}")
        first = (self._pass.in_cycle or 0) if self._is_heir else None
        return _CycledPass(self, self._hooks.loader, batches, first)

    # ------------------------------------------------------------ the state

    def encode(self) -> bytes:
        """Return b"" for a loader that leads."""
        return msgspec.msgpack.encode(self._pass) if self.is_beside else b""

    def restore(self, data: bytes) -> None:
        """Take a result of `encode`, unless the script has created an iterator in this call."""
        if not data or self.is_beside or not self._is_restored:
            return
        self.is_beside, self._pass = True, msgspec.msgpack.decode(data, type=_SavedPass)


class _WatchedPass(Iterator[Any]):
    """An iterator of one among several protected loaders."""

    def __init__(self, passes: Passes, batches: Iterator[Any], place: Place, is_heir: bool) -> None:
        self.passes, self.place, self.is_heir = passes, place, is_heir
        self._batches, self._is_new = batches, True
        self.is_before_steps = not (passes._group and passes._group.is_in_steps())

    def retire(self) -> None:
        """End the pass, because another iterator takes the place of this one."""
        self._batches = map(_refuse_second_pass, itertools.repeat(self.passes.name))

    def __next__(self) -> Any:
        passes, request = self.passes, IteratorCall.of(sys._getframe(1))
        if (group := passes._group) is None or passes not in group.members:
            return self._read()
        passes.is_peek = False
        if self._is_new:
            self._is_new = False
            passes.begin(self, request)
            self._batches = passes.as_cycled(self._batches)
        passes.is_at_head = request.place == group.head
        if not (passes.has_seeded_loads and passes.has_leader):
            return self._read()
        generators = RandomState()  # the load must not replace the seed of the leader's batch
        before = generators.read()
        try:
            return self._read()
        finally:
            generators.write(before)

    def _read(self) -> Any:
        if isinstance(self._batches, _CycledPass):
            return self._batches.read(self)
        return next(self._batches)


def _refuse_second_pass(name: str) -> NoReturn:
    raise ConfigError(
        f"the steps read two iterators over {name} in turns, but it has only one position: create "
        "and protect a loader for each of them"
    )


class _CycledPass:
    """The batches that an `itertools.cycle` gets.

    Attributes:
        next_index: that of the next batch, once the loader has ended.

    Args:
        first: the index of the batch that follows the end of a resumed pass. None: it is a new one.
    """

    def __init__(
        self, passes: Passes, loader: Repeatable, batches: Iterator[Any], first: int | None
    ) -> None:
        self._passes, self._loader = passes, loader
        self.next_index, self._lacks_earlier = first or 0, first is not None
        self._rest: Iterator[Any] | None = batches
        self._batches: list[Any] = []  # in the order of the pass
        self._iterator: weakref.ref[Any] | None = None  # a cycle allows no weak reference

    def read(self, iterator: Iterator[Any]) -> Any:
        """Return the next batch for the cycle over this iterator.

        Raises:
            StopIteration: the loader is empty.
        """
        new = [] if self._rest is None else list(itertools.islice(self._rest, 1))
        if self._lacks_earlier:  # the first request has found the position
            self._lacks_earlier, self._batches = False, self._loader.earlier_batches()
        if new:
            self._loader.check_cycled()
            self._batches += new
            return new[0]
        if self._rest is not None:
            self._rest, self._iterator, self._passes.cycle = None, weakref.ref(iterator), self
        if not self._batches:
            raise StopIteration
        index = self.next_index % len(self._batches)
        self.next_index = (index + 1) % len(self._batches)
        return self._batches[index]

    @property
    def is_in_use(self) -> bool:
        return self._iterator is not None and self._iterator() is not None
