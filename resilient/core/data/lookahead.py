"""The lists of `job.loader(..., lookahead=N)`: the current batch, and the next batches of its rank.

Only the first batch of a list counts for the position. Each later one is a promise that the loop
will get this batch, also after a fault. So a list ends where no promise is possible: at the end of
the epoch, and before a skipped step, whose batch may be damaged. The list of a skipped step has
only its substitute.

The loop gets copies of the later batches. Otherwise a change in place would reach the next list,
unless a fault came between the two.

The later batches are in no checkpoint, so each kind of loader must produce them again:

* Map-style data is loaded again by `Window`, with the inputs of the first time.
* A batch of iterable data depends only on its position, so `Stream` needs nothing else.
* A kept loader is read through a `BatchQueue`, which its reader fills when it repeats the reads.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext, suppress
from itertools import islice, takewhile
from typing import Any, NamedTuple

from resilient.core.data.contents import BatchChecksum, checksum_of, own_copy
from resilient.core.data.interfaces import Hooks, LoadInputs
from resilient.core.data.processes import LoadRequest, WorkerRandom
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.core.torch_private.data_loader import DataWorkerDied

# ---------------------------------------------------------------- map-style data


class _Loaded(NamedTuple):
    """A batch in a `Window`, with the random state of the data workers after it."""

    data: Any
    workers: WorkerRandom | None
    inputs: LoadInputs


Load = Callable[[LoadRequest, WorkerRandom | None], tuple[Any, WorkerRandom | None]]
"""Takes and returns the random state of the data workers, and returns a batch before it."""


class Window:
    """The batches of map-style data that the loop has seen, but has not got as its current one.

    Args:
        is_seeded: each load seeds the global generators, so their states need not be kept.
    """

    def __init__(self, hooks: Hooks, *, is_seeded: bool) -> None:
        self._hooks, self._is_seeded, self._random = hooks, is_seeded, RandomState()
        self._later: dict[int, _Loaded] = {}

    @property
    def inputs(self) -> list[LoadInputs]:
        """What another window needs in order to load the later batches of the newest list."""
        return [loaded.inputs for loaded in self._later.values()]

    def take(
        self,
        requests: Sequence[LoadRequest],
        load: Load,
        workers: WorkerRandom | None,
        earlier: Sequence[LoadInputs],
    ) -> tuple[list[Any], WorkerRandom | None]:
        """Return the list for these requests, and the state of the workers after its first batch.

        Args:
            workers: their state before the first request.
            earlier: the value of `inputs` after the last list, which may be from before a fault.
        """
        known, found = {inputs.key: inputs for inputs in earlier}, []
        for request in requests:
            key = request.number << 32 | checksum_of(request.indices)
            if key in self._later:
                loaded = self._later[key]
            elif key in known:
                loaded = self._load_again(request, load, workers, known[key])
            else:
                loaded = self._load_first(request, load, workers, key)
            found.append(loaded)
            workers = loaded.workers
        first, *later = found
        self._later = {loaded.inputs.key: loaded for loaded in later}
        return [first.data, *(own_copy(loaded.data) for loaded in later)], first.workers

    def _load_first(
        self, request: LoadRequest, load: Load, workers: WorkerRandom | None, key: int
    ) -> _Loaded:
        hooks, before = self._hooks, self._random.read()
        variables = hooks.writes.copied() if workers is None else {}
        data, workers = load(request, workers)
        drawn = Generators() if self._is_seeded else before.without(self._random.read())
        inputs = LoadInputs(key, hooks.step, drawn, variables, _checksum(data))
        return _Loaded(own_copy(data), workers, inputs)  # the next load may fill the same buffer

    def _load_again(
        self, request: LoadRequest, load: Load, workers: WorkerRandom | None, inputs: LoadInputs
    ) -> _Loaded:
        """Repeat a load. The restored generators and variables are those after it, so they stay."""
        hooks, before = self._hooks, self._random.read()
        self._random.write(inputs.generators)
        hooks.show_step(inputs.step if workers is None else None)
        try:
            with hooks.writes.as_at(inputs.variables) if workers is None else nullcontext():
                data, workers = load(request, workers)
                data, checksum = own_copy(data), _checksum(data)
        finally:
            hooks.show_step(None)
            self._random.write(before)
        if checksum != inputs.checksum:
            hooks.refuse_unless_handled(
                "a batch differs from the one that lookahead= has shown before the interruption: "
                "let no batch depend on the model, a protected object, a counter or an unseeded "
                "generator"
            )
        return _Loaded(data, workers, inputs)


def _checksum(data: Any) -> int:
    with suppress(Exception):  # a batch can be anything
        return BatchChecksum(data).value()
    return 0


# ---------------------------------------------------------------- the script's own loader


class _Outcome(NamedTuple):
    """The result of one read. The end of the batches is a `StopIteration`."""

    data: Any = None
    error: Exception | None = None


class BatchQueue:
    """Reads an iterator ahead. An error waits for its turn, so the right step gets the blame."""

    def __init__(self, lookahead: int) -> None:
        self._lookahead, self._outcomes = lookahead, deque[_Outcome]()

    @property
    def has_ended(self) -> bool:
        """Whether the iterator has ended, although some of its batches may still be here."""
        return bool(self._outcomes) and isinstance(self._outcomes[-1].error, StopIteration)

    def take(self, batches: Iterator[Any], end: Any) -> Any:
        """Return what `next(batches, end)` would return without the queue, or raise its error."""
        while len(self._outcomes) <= self._lookahead and not self.has_ended:
            self._outcomes.append(_read(batches))
        data, error = self._outcomes.popleft()
        if error is not None and not isinstance(error, StopIteration):
            raise error
        return end if error is not None else data

    def later(self, limit: int | None = None) -> list[Any]:
        """Return copies of the next batches, up to the first error."""
        good = takewhile(lambda outcome: outcome.error is None, islice(self._outcomes, limit))
        return [own_copy(outcome.data) for outcome in good]

    def clear(self) -> int:
        """Drop the batches, and return their number."""
        outcomes, self._outcomes = self._outcomes, deque()
        return sum(outcome.error is None for outcome in outcomes)

    def lists(self, batches: Iterator[Any]) -> Iterator[list[Any]]:
        """Yield the lists of a pass that has no skipped steps."""
        end = object()
        while (data := self.take(batches, end)) is not end:
            yield [data, *self.later()]


def _read(batches: Iterator[Any]) -> _Outcome:
    try:
        data = next(batches)
    except StopIteration:
        return _Outcome(error=StopIteration())  # a traceback would keep the iterator alive
    except DataWorkerDied:
        raise  # the iterator cannot go on
    except Exception as error:
        return _Outcome(error=error)
    return _Outcome(own_copy(data))  # the next read may fill the same buffer


def as_lists(batches: Iterator[Any], lookahead: int | None) -> Iterator[Any]:
    """Return the items of a loop that needs no recovery. Without `lookahead`, they are batches."""
    return batches if lookahead is None else BatchQueue(lookahead).lists(batches)
