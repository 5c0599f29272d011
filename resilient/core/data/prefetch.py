"""Prefetchers: objects of the script that read a DataLoader ahead, usually to copy to the GPU.

A request for a batch ends a step, so nothing may read the loader of the job ahead. Therefore the
loader of the job wraps the prefetcher, and not the other way round. During a pass, a *feed* takes
the place of the DataLoader in the prefetcher. The position in the data counts only the batches that
have come out of the prefetcher. So the batches that are still in it are loaded again after a fault.

Loading such a batch may have drawn random numbers in an earlier step. So the rank keeps the states
of the generators with which each of these batches began, and repeats the draws after a fault. The
draws of a batch are those up to the next fetch. If a prefetcher draws for a batch at a later time,
the last batches of an epoch can get other numbers after a fault.
"""

import copy
import threading
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Any

from torch.utils.data import DataLoader

from resilient.core.data.interfaces import TooFewBatches
from resilient.core.data.kinds import places_of_loaders
from resilient.core.data.sampling import parts_of
from resilient.core.state.objects.values import is_generator
from resilient.core.state.objects.walk import attributes_of
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.errors import ConfigError

_END = object()


class Prefetcher:
    """An iterable of the script that makes one batch of each batch of its DataLoader.

    Attributes:
        iterable: this object.
        plain: its DataLoader.
    """

    def __init__(self, iterable: Any, owner: Any, attribute: str) -> None:
        self.iterable, self._owner, self._attribute = iterable, owner, attribute
        self.plain: DataLoader = getattr(owner, attribute)

    @classmethod
    def find(cls, value: Any) -> Prefetcher | None:
        """Return the prefetcher if the value is an iterable with a DataLoader in an attribute.

        Raises:
            ConfigError: it has several DataLoaders, another length than its DataLoader, or state
                that a recovery would lose.
        """
        places = list(places_of_loaders(value))
        if len(places) > 1:
            raise ConfigError(
                f"job.loader() cannot divide the {len(places)} DataLoaders in this "
                f"{type(value).__name__}: pass each of them to a job.loader() of its own, or join "
                "their data with torch.utils.data.ConcatDataset"
            )
        if not places:
            return None
        found = cls(value, *places[0])
        with suppress(TypeError):  # either one may have no length
            if len(value) != len(found.plain):
                raise found.mistake()
        found._check_has_no_state()
        return found

    def _check_has_no_state(self) -> None:
        if type(self._owner).__name__ == "_FabricDataLoader":
            raise ConfigError(
                "a loader of Fabric counts the epochs itself, which a recovery could not repeat: "
                "change the order of the calls to fabric.setup_dataloaders(job.loader(...))"
            )
        for name, part in attributes_of(self.iterable).items():
            if is_generator(part) and part is not self.plain.generator:
                raise ConfigError(
                    f"the generator {type(self.iterable).__name__}.{name} would begin again after "
                    "a fault: remove it, and let the prefetcher draw from the global generators"
                )

    def over(self, batches: Iterator[Any], length: int) -> Generator[Any]:
        """Yield the results of the wrapper for these batches, of which there are `length`.

        Raises:
            ConfigError: the wrapper sets the epoch of its sampler. The order is drawn before it
                begins, and its count of the epochs would begin again after a fault.
        """
        setattr(self._owner, self._attribute, feed := _Feed(self, batches, length))
        try:
            yield from takewhile(lambda _: not feed.sets_epoch, self.iterable)
        finally:
            feed.end_watch()
            setattr(self._owner, self._attribute, self.plain)
            if feed.sets_epoch:  # this also explains an error that the empty feed has caused
                raise ConfigError(
                    f"{type(self.iterable).__name__} calls set_epoch() of its sampler, which a "
                    "recovery could not repeat: move this call to the loop over the epochs"
                )

    def apply(self, data: Any) -> Any:
        """Return the result of the wrapper for one batch. Nothing is read ahead."""
        results = list(self.over(iter([data]), 1))
        if len(results) != 1:
            raise self.mistake()
        return results[0]

    def mistake(self) -> ConfigError:
        """Return the error for a wrapper that is no prefetcher."""
        return ConfigError(
            f"job.loader() takes this {type(self.iterable).__name__} for a prefetcher, but it does "
            "not read its DataLoader anew in each __iter__, and make exactly one batch of each "
            "batch. Change this, or pass the DataLoader itself and do this work in the loop"
        )


class _Feed:
    """Takes the place of the DataLoader in a prefetcher for one pass.

    Attributes:
        sets_epoch: the prefetcher has called `set_epoch` of a sampler before it began to read. It
            then gets no batch, because an error in its thread would leave the loop waiting.
    """

    def __init__(self, prefetcher: Prefetcher, batches: Iterator[Any], length: int) -> None:
        self._prefetcher, self._unread, self._length = prefetcher, [batches], length
        self.sets_epoch, plain = False, prefetcher.plain
        sampler = plain.sampler if plain.batch_sampler is None else plain.batch_sampler
        parts = parts_of(sampler, plain.dataset)
        with_epochs = (part for part in parts if hasattr(type(part), "set_epoch"))
        attributes = (getattr(part, "__dict__", {}) for part in with_epochs)
        self._watched = [variables for variables in attributes if "set_epoch" not in variables]
        for variables in self._watched:
            variables["set_epoch"] = lambda *args, **kwargs: setattr(self, "sets_epoch", True)

    def end_watch(self) -> None:
        """Give the samplers their own `set_epoch` back."""
        while self._watched:
            self._watched.pop().pop("set_epoch", None)

    def __iter__(self) -> Iterator[Any]:
        self.end_watch()
        if not self._unread:
            raise self._prefetcher.mistake()
        return iter(()) if self.sets_epoch else self._unread.pop()

    def __len__(self) -> int:
        return self._length

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["_prefetcher"].plain, name)


@dataclass
class _Fetched[Tag]:
    """A batch that is in the prefetcher.

    Attributes:
        generators: the states from which the loader and the prefetcher have drawn for this batch.
    """

    tag: Tag
    generators: Generators


class ReadAhead[Tag]:
    """One pass through a prefetcher, which may read its feed in a thread of its own.

    Args:
        loads: yields each remaining batch with a tag. There are `length` of them.
        earlier: the last result of `generators` before the first of these batches was taken.
        num_fillers: up to this many copies of the last batch follow it, if the prefetcher reads
            them at its start. Their results are never taken.
    """

    def __init__(
        self,
        prefetcher: Prefetcher,
        loads: Iterator[tuple[Any, Tag]],
        length: int,
        earlier: Iterable[Generators],
        num_fillers: int = 0,
    ) -> None:
        self._length, self._num_fillers = length, num_fillers
        self._filler: Any = None
        self._prefetcher, self._loads = prefetcher, loads
        self._results = prefetcher.over(self._feed(), length)
        self._fetched: deque[_Fetched[Tag]] = deque()
        self._random, self._earlier = RandomState(), deque(earlier)
        # The states with which the training continues after the repeated draws.
        self._resumed = self._random.read() if self._earlier else None
        self._drawing: tuple[_Fetched[Tag], Generators] | None = None
        self._thread, self._lock = threading.current_thread(), threading.RLock()
        self._num_left, self.has_thread = length, False
        self._error: BaseException | None = None  # of a load in another thread

    @property
    def generators(self) -> Sequence[Generators]:
        """The states with which each batch in the prefetcher began, or () if none has drawn."""
        found = [fetched.generators for fetched in self._fetched.copy()]
        return found if any(map(any, found)) else ()

    def take(self) -> tuple[Any, Tag]:
        """Return the next result of the prefetcher, and the tag of its batch.

        Raises:
            ConfigError: the prefetcher has dropped or added a batch.
            TooFewBatches: the pass needs fillers.
        """
        try:
            data = next(self._results, _END)
        except RuntimeError as error:
            if isinstance(error.__cause__, StopIteration) and self._num_left == self._length:
                name = type(self._prefetcher.iterable).__name__
                raise TooFewBatches(f"{name} reads more batches than its loader has") from error
            raise
        finally:
            self._num_fillers, self._filler = 0, None
            self._earlier.clear()
            self._end_draws()
        if data is _END or not self._fetched:
            raise self._error or self._prefetcher.mistake()
        self._num_left -= 1
        return data, self._fetched.popleft().tag

    def close(self) -> None:
        """End the pass. A thread of the prefetcher loads nothing afterwards.

        The prefetcher runs to its end if it has no batch left, because it may reset itself there.
        One with a thread does so in any case, or this thread would wait for its queue for ever.
        """
        self._loads = iter(())
        with self._lock:
            self._error = None
        with closing(self._results), suppress(Exception):  # the pass is over in any case
            if self.has_thread or not self._num_left:
                deque(islice(self._results, len(self._fetched) + 1), 0)

    def _feed(self) -> Iterator[Any]:
        while True:
            with self._lock:
                data = self._fetch()
            if data is _END:
                return
            yield data

    def _fetch(self) -> Any:
        # The draws of another thread have no fixed place among those of the training.
        is_in_turn = threading.current_thread() is self._thread
        self.has_thread |= not is_in_turn
        if is_in_turn:
            self._end_draws()
            if self._earlier:
                self._random.write(self._earlier.popleft())
            before = self._random.read()
        try:
            data, tag = next(self._loads)
        except StopIteration:
            if not (self._num_fillers and is_in_turn):
                return _END
            self._num_fillers, self._resumed = self._num_fillers - 1, before  # undo its draws
            return copy.deepcopy(self._filler)
        except BaseException as error:
            if is_in_turn:
                raise
            self._error = error  # the end of its thread would leave the prefetcher waiting
            return _END
        if self._num_fillers:
            self._filler = copy.deepcopy(data)
        self._fetched.append(fetched := _Fetched(tag, Generators()))
        if is_in_turn:
            self._drawing = fetched, before
        return data

    def _end_draws(self) -> None:
        """Note from which generators the newest batch has drawn, because its work is done."""
        if self._drawing is not None:
            (fetched, before), self._drawing = self._drawing, None
            fetched.generators = before.without(self._random.read())
        if self._resumed is not None and not self._earlier:
            self._random.write(self._resumed)
            self._resumed = None
