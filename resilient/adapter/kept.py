"""Keeps the loader of a framework that has its own loop; data/kept.py has the general idea.

The framework decides which batches make a step, and where an epoch ends. So this loader counts only
batches, and never reads one that the framework alone would not read.
"""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from resilient.core.data.base import LoaderContext, StandIn
from resilient.core.data.kept import KeptLoader
from resilient.core.data.loader import FrameworkLoader
from resilient.core.data.reader import END, ReadError
from resilient.core.gradients.batches import GlobalBatch
from resilient.core.state.objects.values import dump, load
from resilient.core.state.small_state.rng import RandomState
from resilient.errors import ConfigError


class KeptFrameworkLoader(KeptLoader):
    """The position in a loader that stays as its framework has prepared it.

    The adapter protects this object, and gives `for_framework()` to the framework. It calls
    `restore` before the first epoch of a call, and `seek` before the first batch. Both may run code
    of the script again, so `Loop.rewind` comes after them.

    Attributes:
        looks_ahead: read one batch ahead to find the last one, instead of the framework.
    """

    is_of_framework = True

    _REBUILD = "rebuild=True to job.adapt()"
    _WAY_ON = "To go on anyway, resume from a checkpoint of the trainer with a new --checkpoint-dir"

    def __init__(self, context: LoaderContext, iterable: Any, **options: Any) -> None:
        self.looks_ahead = False
        # These two come from a checkpoint of the framework, which only the first call loads.
        self._num_to_skip, self._first_state = 0, b""
        self._has_first_state = self._has_asked = False
        super().__init__(context, iterable, **options)

    def for_framework(self) -> Any:
        """Return the object that takes the place of the loader, with its class and its state."""
        return _Disguised(self)

    @property
    def num_done(self) -> int:
        """The number of batches of this epoch that the framework has received, or has skipped."""
        return max(self._num_given, self._num_to_skip)

    def why_fixed(self) -> str:
        return f"is kept as the trainer has made it. To allow other sizes, pass {self._REBUILD}"

    # ------------------------------------------------------------ a pass

    def __iter__(self) -> Iterator[Any]:
        """Continue the only pass of this epoch. Frameworks create iterators that they never use."""
        while self._hooks.protected and (batch := self._next_batch()) is not END:
            if isinstance(batch, ReadError):
                raise batch.error
            yield batch

    def open_pass(self) -> None:
        """Create the iterator of this epoch, unless this was done."""
        self.seek()
        if self._is_looping:
            return
        self._reader.adopt(self._reader.open())
        self._is_looping, self._began_s = True, time.monotonic()
        self._reader.held = [self._read()] if self.looks_ahead else []
        while self._num_given < self._num_to_skip and self._take() is not END:
            self._hooks.progress()
            self._hooks.check_interrupted()

    def _next_batch(self) -> Any:
        is_first = not (self._hooks.has_unused_batch and self.num_done % self._accumulate)
        if is_first:
            self._turn_to_step()
        batch = self._take()
        if is_first and batch is not END:
            self._num_done = self._num_given - 1
            self._hooks.begin_step(GlobalBatch((), 0, self.is_at_end, 0))
        return batch

    def _turn_to_step(self) -> None:
        # The first request rewinds the generators, but the adapter has done so at the right moment.
        generators = None if self._has_asked else RandomState().read()
        self._hooks.ask()
        if generators is not None:
            self._has_asked = True
            RandomState().write(generators)
        self.open_pass()
        self._compare_ranks()
        self._name_long_pass()

    def _take(self) -> Any:
        reader = self._reader
        batch = newest = reader.for_loop(reader.held[0] if reader.held else self._read())
        if isinstance(batch, ReadError):
            self._blame(batch.error)
        elif reader.held:
            newest = reader.held[0] = self._read()
        self.is_at_end = newest is END
        self._num_given += batch is not END
        return batch

    def end_epoch(self) -> None:
        super().end_epoch()
        self._num_to_skip = 0

    # ------------------------------------------------------------ after a fault

    def begin_training(self, name: str, *, is_over: bool = False) -> None:
        """Read nothing yet, because only the adapter knows whether the training is over."""
        super().begin_training(name, is_over=True)

    def restore(self) -> None:
        """Bring the loader to the beginning of the current epoch. Collective."""
        if self._first_state and not self._has_first_state:
            self.iterable.load_state_dict(load(self._first_state))
        super().begin_training(self._name)

    def seek(self, *, with_end: bool = True) -> None:
        if self._way is None:
            return
        self._reader.held = [END] if self.looks_ahead else []
        super().seek(with_end=with_end)
        self._is_looping, self.is_at_end = True, self._reader.passes[-1].has_ended
        self._num_given -= self.looks_ahead and not self.is_at_end

    # ------------------------------------------------------------ checkpoints of the framework

    def skip_to(self, num_steps: int) -> None:
        """Forget all earlier passes, and leave out this number of steps of the current epoch."""
        self._num_to_skip, self._compared_epoch = num_steps * self._accumulate, -1
        if self._reader is not None:
            self._reader.forget()

    def load_first_state(self, state: Any) -> None:
        """Load a state into the loader, now and in each later call of the train function."""
        with suppress(ConfigError):  # a recovery would then refuse the other batches
            self._first_state, self._has_first_state = dump(state, "its state"), True
        self.iterable.load_state_dict(state)

    def state_dict(self) -> dict[str, Any]:
        first = {"num_to_skip": self._num_to_skip, "first_state": self._first_state}
        return super().state_dict() | first

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._num_to_skip, self._first_state = state["num_to_skip"], state["first_state"]


class _Disguised(StandIn):
    """Looks like the loader to a framework, which saves its state if its class has one."""

    def __init__(self, kept: KeptFrameworkLoader) -> None:
        self._kept = kept
        if hasattr(kept.iterable, "load_state_dict"):
            self.load_state_dict = kept.load_first_state
        self.iterable = kept.iterable

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self.iterable.__class__

    def __iter__(self) -> Iterator[Any]:
        return iter(self._kept)


AnyFrameworkLoader = FrameworkLoader | KeptFrameworkLoader
"""A result of `Loop.make_loader` or of `Loop.keep_loader`."""
