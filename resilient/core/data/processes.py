"""The data workers of a map-style data set: processes that load microbatches in advance.

A data worker draws the same random numbers as under torchrun. It returns the states of its
generators with each microbatch, and the rank keeps those of the last microbatch that it has used.
This includes the generators in its copy of the data set.
So new data workers can continue from there after a fault. If the numbers must not depend on the
rank, each request has a seed instead.

workers.py starts the processes.
"""

import contextlib
import operator
import pickle
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from multiprocessing.pool import ExceptionWithTraceback  # type: ignore[attr-defined]
from multiprocessing.reduction import ForkingPickler
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from resilient.core import on_demand
from resilient.core.data.contents import BatchChecksum, checksum_of
from resilient.core.data.order import set_epoch
from resilient.core.data.variables import Values, VariableWatch
from resilient.core.patches import around, patch
from resilient.core.state.objects.plain import Fields
from resilient.core.state.small_state.rng import Generators, RandomState, set_seed
from resilient.core.torch_private.iterators import around_new_iterators
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.torch_private import data_loader
else:
    data_loader = on_demand.module("resilient.core.torch_private.data_loader")

MAX_DEATHS = 3
"""If data workers die this often while they load the same microbatch, this is an error."""

_NUM_REPEATED = 8
"""Number of samples that `_check_repeats` compares. With fewer samples, random values could be
equal by chance."""


FORK = "data workers"
"""The key of `Writes.moments` at which torch would have started the data workers."""


class Drawn(NamedTuple):
    """The generators from which a data worker has drawn: the global ones, and those of its data."""

    of_process: Generators = Generators()
    of_data: Values = {}  # noqa: RUF012  it is never changed


class LoadRequest(NamedTuple):
    """A request to load one microbatch.

    Attributes:
        number: its place among the requests of this rank in the pass.
        seed: seed for the random numbers that are drawn while it is loaded. None: the generators
            continue.
        indices: indices of its samples in the data set, or the index of a ready batch.
        is_checked: the data set must return the same samples twice for this seed.
        generators: the data worker returns to these states first; see `WorkerRandom.states`.
    """

    number: int
    seed: int | None
    indices: Any
    is_checked: bool = False
    generators: Drawn | None = None


class WorkerRandom(NamedTuple):
    """The random state of all data workers, after some microbatch.

    Attributes:
        base_seed: the seed that torch draws for the data workers.
        states: for each data worker, the generators from which it has drawn since its start. None:
            they are not kept, because no fault repeats these microbatches.
    """

    base_seed: int
    states: dict[int, Drawn] | None

    def after(self, worker: int, generators: Drawn) -> WorkerRandom:
        """Return the state after a microbatch that has left a data worker with these generators."""
        if self.states is None or generators == Drawn():
            return self
        return self._replace(states=self.states | {worker: generators})


Requests = Callable[[int], Iterator[LoadRequest]]
"""A function that yields the requests of a pass, from the one with this number on."""


class Loading:
    """Loads microbatches from a data set.

    The `DataLoader` of the data workers gets this object as its data set. The index is a
    `LoadRequest`, and the item is the microbatch.

    Attributes:
        is_batched: False: each item of the data set is a ready batch.
        must_not_draw: the data workers outlast a pass, but no recovery restores their generators.
    """

    def __init__(self, dataset: Any, collate_fn: Callable[[Any], Any], is_batched: bool) -> None:
        self.dataset, self.collate_fn, self.is_batched = dataset, collate_fn, is_batched
        self._is_join_checked = self.must_not_draw = False
        self._random: RandomState  # these three are set in a data worker
        self._watch: VariableWatch
        self._first: Drawn
        self._has_loaded = False

    @property
    def pipeline(self) -> dict[str, Any]:
        """The objects of the script that make a batch."""
        return {"dataset": self.dataset, "collate_fn": self.collate_fn}

    def begin(self) -> None:
        """Note the generators with which this data worker begins."""
        self._random, self._watch = RandomState(), VariableWatch(self.pipeline)
        self._first = Drawn(self._random.read(), self._watch.generators())

    def load(self, request: LoadRequest) -> Any:
        """Return the microbatch of a request."""
        if request.is_checked and request.seed is not None:
            self._check_repeats(request.indices, request.seed)
        return self.collate_fn(self._samples(request.indices))

    def _samples(self, indices: Any) -> Any:
        if not self.is_batched:
            return self.dataset[indices]
        if get_many := getattr(self.dataset, "__getitems__", None):
            return get_many(indices)
        return [self.dataset[index] for index in indices]

    def _check_repeats(self, indices: Any, seed: int) -> None:
        """Raise ConfigError if the data set returns other values for the same index and seed."""
        checksums = set()
        for _ in range(2):
            few = indices[:_NUM_REPEATED] if self.is_batched else indices
            checksums.add(checksum_of(self._samples(few)))
            set_seed(seed)
        if len(checksums) > 1:
            raise ConfigError(
                f"the dataset {type(self.dataset).__name__} returns other values for the same "
                "index, also after a fault: it probably has its own generator (numpy.random."
                "default_rng, torch.Generator). Use the global generators, which are restored"
            )

    def check_joins(self, indices: list[Any]) -> None:
        """Raise ConfigError if `collate_fn` was written for one sample, and ignores the others."""
        if self._is_join_checked or len(indices) < 2:
            return
        self._is_join_checked, generators = True, RandomState()
        before = generators.read()
        checksums = []
        for count in (1, 2):
            checksums.append(checksum_of(self.collate_fn(self._samples(indices[:1] * count))))
            generators.write(before)
        if checksums[0] == checksums[1] != 0:
            raise ConfigError(
                "collate_fn uses only one sample, but a batch has more on fewer ranks: pass "
                "whole_batches=True to job.loader(), and write `if loader.step_due:` before "
                "optimizer.step()"
            )

    def __getitem__(self, request: LoadRequest) -> bytes:
        """Load a microbatch. This runs in a data worker.

        Returns:
            The pickled tuple (number of the request, microbatch or exception, `report`). The
            tuple is pickled here and not in the thread of the queue, because this thread ignores
            errors of pickle. The rank would then wait for ever. Tensors are still sent through
            shared memory. The cause of an exception is its traceback as text.
        """
        if request.generators is not None:
            self._return_to(request.generators, request)
        if request.seed is not None:
            set_seed(request.seed)
        self._has_loaded |= request.number >= 0
        try:
            data = None if request.number < 0 else self.load(request)
            self.check_draws()
            return bytes(ForkingPickler.dumps((request.number, data, self.report(request.seed))))
        except Exception as error:
            return pickle.dumps((request.number, sendable(error), self.report(request.seed)))

    def check_draws(self) -> None:
        """Raise ConfigError if the batches depend on generators, although it `must_not_draw`.

        Many transforms draw without an effect, as for a probability of 1. So some samples are
        loaded twice, after which the generators return to their states.
        """
        if not self.must_not_draw or (drawn := self.report()[0]) == Drawn():
            return
        self.must_not_draw, self._has_loaded, name = False, True, type(self.dataset).__name__
        with contextlib.suppress(Exception):  # a stream has no indices
            indices = list(range(min(_NUM_REPEATED, len(self.dataset))))
            request = LoadRequest(0, None, indices if self.is_batched else 0)
            first, second = (BatchChecksum(self.load(request)).value() for _ in range(2))
            self._return_to(drawn, request)
            if first == second:
                return
        raise ConfigError(
            f"the persistent data workers of {name} would draw other random numbers after a fault, "
            "because their loader is not protected: pass persistent_workers=False. To accept "
            f'other batches, call job.mark_handled("{name}")'
        )

    def _return_to(self, drawn: Drawn, request: LoadRequest) -> None:
        if drawn.of_data and not self._has_loaded:  # the first load may create or seed them
            with contextlib.suppress(Exception):
                self.load(request)
        self._watch.fill_generators(self._first.of_data | drawn.of_data)
        self._random.write(self._first.of_process)
        self._random.write(drawn.of_process)

    def report(self, seed: int | None = None) -> tuple[Drawn, set[str]]:
        """Return the generators on which the next microbatch of this data worker depends, and the
        variables that have changed since the last call. seed: that of the last request."""
        changed, first = self._watch.take_changed(), self._first
        of_process = self._random.read().without(first.of_process) if seed is None else Generators()
        of_data = dict(sorted(self._watch.generators().items() - first.of_data.items()))
        return Drawn(of_process, of_data), changed


# ---------------------------------------------------------------- data workers


def sendable(error: Exception) -> Any:
    """Return what a data worker sends, so that its rank gets this error with its traceback."""
    raised = ExceptionWithTraceback(error, error.__traceback__)
    try:  # keep the class of the error, so that the script can handle it
        pickle.loads(pickle.dumps(raised))
    except Exception:
        raised.exc = RuntimeError(f"{type(error).__qualname__} in a data worker: {error}")
    return raised


# ---------------------------------------------------------------- persistent data workers

_LATE = "a loader of the loop"


class FirstPasses(Fields):
    """The loaders with persistent data workers that have drawn their seed. This is a protected
    object, for any DataLoader of the script.

    Torch draws this seed only in the first pass. So a loader must not draw it after a fault, if the
    same loader has done so before. The order in which the set-up creates them shows which loaders
    are the same. A loader of the loop draws its seed again, so it may serve only one step.

    Attributes:
        protected: the ids of the protected objects. Any other generator begins again anyway.

    Args:
        is_set_up: returns whether the running code draws the same numbers in each call.
        is_repeated: returns whether a loader is in a protected one, which repeats its draws.
        is_of_framework: returns whether a framework runs the loop.
        step: returns `job.step`.
        handled: the arguments of `job.mark_handled`.
    """

    NAME = "job.first_passes"

    def __init__(
        self,
        is_set_up: Callable[[], bool],
        is_repeated: Callable[[Any], bool],
        is_of_framework: Callable[[], bool],
        step: Callable[[], int],
        handled: Collection[str],
    ) -> None:
        self._is_of_framework, self._step, self._handled = is_of_framework, step, handled
        self._first_steps = weakref.WeakKeyDictionary[Any, int]()  # of the loaders of the loop
        self.protected: set[int] = set()
        self._is_set_up, self._is_repeated = is_set_up, is_repeated
        self._keys = weakref.WeakKeyDictionary[Any, str]()
        self._begun, self._counts = weakref.WeakSet[Any](), Counter[str]()
        self._has_late = False
        self._drawn: set[str] = set()
        self._noted: set[str] = set()  # see `note_drawn`
        self._patches = contextlib.ExitStack()
        patch(DataLoader, "__init__", around(self._create), until=self._patches)
        around_new_iterators(self._begin, self._patches)
        set_epoch.watch()  # the script may call it before `job.loader`

    def _create(self, usual: Any, loader: DataLoader, /, *args: Any, **kwargs: Any) -> None:
        usual(loader, *args, **kwargs)
        if _has_first_pass(loader):
            self._keys[loader] = self._new_key(loader, "") if self._is_set_up() else _LATE
            if self._keys[loader] == _LATE and not (self._has_late or self._is_of_framework()):
                self._has_late = True
                patch(DataLoader, "__iter__", around(self._iterate), until=self._patches)

    def _iterate(self, usual: Any, loader: DataLoader, /) -> Any:
        if _has_first_pass(loader) and not self._is_repeated(loader):
            self.check_late(loader)
        return usual(loader)

    def check_late(self, loader: DataLoader) -> None:
        """Raise ConfigError if a pass begins over a loader that the loop has created, and has read
        in an earlier step."""
        name, is_late = type(loader.dataset).__name__, self._keys.get(loader) == _LATE
        if not is_late or loader.generator or self._is_of_framework() or name in self._handled:
            return
        if self._first_steps.setdefault(loader, self._step()) != self._step():
            raise ConfigError(
                f"the loop has created a DataLoader over {name} with persistent_workers=True, and "
                "reads it again. After a fault, it would draw its seed a second time, which "
                "changes the random numbers of the training: create it before job.protect()"
            )

    def _new_key(self, loader: DataLoader, more: str) -> str:
        kind = f"{type(loader).__name__}({type(loader.dataset).__name__}{more})"
        self._counts[kind] += 1
        return f"{kind} {self._counts[kind]}"

    def note_drawn(self, loader: DataLoader) -> None:
        """Count the first pass over a new loader as made, whichever values a restore writes."""
        if self._keys.get(loader, _LATE) != _LATE:
            self._noted.add(self._keys[loader])
            self._drawn |= self._noted

    def is_first(self, loader: DataLoader) -> bool:
        """Return whether this is the first pass over a loader, also before a fault."""
        if loader in self._begun:
            return False
        self._begun.add(loader)
        if loader not in self._keys:  # it is older than this call, or has a constructor of its own
            is_indexed = not isinstance(loader.dataset, IterableDataset)
            size = operator.length_hint(loader.dataset) if is_indexed else 0
            self._keys[loader] = self._new_key(loader, f", {size}, {loader.batch_size}")
        key = self._keys[loader]
        if key != _LATE:
            is_first = key not in self._drawn or self._is_set_up()
            self._drawn.add(key)
            return is_first
        return True

    def must_not_draw(self, dataset: Any) -> bool:
        """Return whether to refuse random batches from the persistent data workers of a loader that
        is not protected. A framework does not restore those of its evaluation either."""
        is_exempt = self._is_set_up() or self._is_of_framework()
        return not is_exempt and type(dataset).__name__ not in self._handled

    def _begin(self, usual: Any, iterator: Any, loader: Any, *args: Any, **kwargs: Any) -> None:
        """Replaces the constructor of torch's iterators, which draws the seed."""
        if not _has_first_pass(loader) or loader in self._begun or self._is_repeated(loader):
            usual(iterator, loader, *args, **kwargs)
            return
        given = loader.generator, loader.collate_fn, loader.worker_init_fn
        if not self.is_first(loader) and (given[0] is None or id(given[0]) in self.protected):
            loader.generator = torch.Generator()
        # A loader of the loop usually has only one pass, which a recovery repeats as a whole.
        if self._keys[loader] != _LATE and self.must_not_draw(loader.dataset):
            checking = _CheckingDraws(loader)
            loader.collate_fn, loader.worker_init_fn = checking, checking.begin
        try:
            usual(iterator, loader, *args, **kwargs)
        finally:
            loader.generator, loader.collate_fn, loader.worker_init_fn = given

    def read(self) -> dict[str, Any]:
        return dict.fromkeys(sorted(self._drawn), True)

    def write(self, values: dict[str, Any]) -> None:
        self._drawn = self._noted.union(values)

    def close(self, *, is_interrupted: bool) -> None:
        """End the patches. A loader that outlives an interrupted call begins as a new one does."""
        self._patches.close()
        if is_interrupted:
            for loader in self._begun:
                data_loader.kill_persistent_workers(loader)


def _has_first_pass(loader: Any) -> bool:
    # This imports data_loader.py for each loader whose data workers a recovery may have to kill.
    kind = type(loader)
    return (
        loader.persistent_workers
        and kind is not data_loader.CarefulLoader
        and kind.__hash__ is not None
    )


class _CheckingDraws:
    """Calls `Loading.check_draws` in the first data worker of a plain DataLoader."""

    def __init__(self, loader: DataLoader) -> None:
        self._collate_fn, self._init_fn = loader.collate_fn, loader.worker_init_fn
        self._is_batched = loader.batch_sampler is not None
        self._loading: Loading | None = None

    def begin(self, worker_id: int) -> None:
        if self._init_fn is not None:
            self._init_fn(worker_id)
        if not worker_id and (info := get_worker_info()) is not None:
            self._loading = Loading(info.dataset, self._collate_fn, self._is_batched)
            self._loading.must_not_draw = True
            self._loading.begin()

    def __call__(self, samples: Any) -> Any:
        batch = self._collate_fn(samples)
        if self._loading is not None:
            self._loading.check_draws()
        return batch


def skip_first_draw(loader: DataLoader) -> None:
    """Keep a loader with persistent data workers from drawing their seed from the global generator,
    because the same loader has drawn it before a fault. Torch draws it only in the first pass."""
    if loader.persistent_workers and loader.generator is None:
        loader.generator = torch.Generator()
