"""Real loaders without a job around them."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from resilient.core.data.base import LoaderContext
from resilient.core.data.beside.passes import Passes
from resilient.core.data.kept import KeptLoader
from resilient.core.data.loader import JobLoader
from resilient.core.data.streams.shards import Shards
from resilient.core.data.variables import Writes
from resilient.core.gradients.batches import GlobalBatch
from resilient.core.protocol.steps import StepSpans, next_run
from resilient.core.state.small_state.rng import RandomState, set_seed
from resilient.errors import ConfigError, Interrupted
from resilient.ext.exact.loading import exact_options


class Hooks:
    """Takes the place of the job for a protected loader, and records what it is told."""

    protected = trains = expects_checkpoint = True
    has_unused_batch = is_after_batches = has_peers = is_tentative = is_accepted = may_join = False
    is_last_epoch = False
    step = way = 0
    may_resize, why_fixed = True, ""
    skipped: StepSpans = ()

    def __init__(self) -> None:
        self.epoch, self.own_state, self.writes = 0, b"", Writes()
        self.passes, self.own_passes = Passes(), b""
        self.batches: list[GlobalBatch] = []
        self.num_skipped = self.num_passes = 0
        self.is_aborted = False

    def begin_pass(self) -> bool:
        return True

    ask = begin_pass

    def is_first_pass(self) -> bool:
        self.num_passes += 1
        return self.num_passes == 1

    def begin_step(self, batch: GlobalBatch) -> None:
        self.batches.append(batch)

    @property
    def next_skips(self) -> range:
        return next_run(self.skipped, self.step)

    def blame(self, error: Exception, samples: str, num_ahead: int | None = 0) -> None:
        self.blamed = samples, None if num_ahead is None else self.step + num_ahead

    def deliver(self, data: Any, weight: float = 1.0) -> tuple[Any, float]:
        return data, weight

    def progress(self) -> None:
        self.num_skipped += 1

    def check_interrupted(self) -> None:
        if self.is_aborted:
            raise Interrupted

    def _ignore(self, *_: Any) -> None:
        pass

    begin_microbatch = end_pass = abandon_pass = loaded = show_step = withdraw_end = _ignore
    ask_after_end = open_pass = ask_to_peek = is_in_loop = _ignore
    newest_epoch = current_epoch = property(lambda self: self.epoch)

    def call_before_records(self, update: Callable[[], None]) -> None:
        self.update = update

    def ends_within(self, num_steps: int) -> bool:
        return self.is_last_epoch

    def keep_size(self, why: str) -> None:
        self.may_resize, self.why_fixed = False, self.why_fixed or why

    def refuse(self, line: str) -> None:
        raise ConfigError(line)

    def is_handled(self, name: str = "") -> bool:
        return self.is_accepted

    def refuse_unless_handled(self, line: str) -> None:
        if not self.is_accepted:
            raise ConfigError(line)

    def must_not_draw(self, dataset: Any) -> bool:
        return False

    def read_again(self, way: int, why: str) -> None:
        self.way = way
        raise Interrupted


def make_loader(
    dataset: Any,
    batch_size: int | None,
    hooks: Hooks | None = None,
    *,
    rank: int = 0,
    world_size: int = 1,
    exact: bool = False,
    is_shared: bool = False,
    shards: Shards | None = None,
    **options: Any,
) -> JobLoader:
    """Return the loader of one rank.

    Args:
        shards: what the process has kept from an earlier generation.
    """
    kept = {} if shards is None else shards
    context = LoaderContext(
        hooks or Hooks(), (rank, world_size), True, world_size, {}, lambda: kept
    )._replace(is_shared=is_shared)
    return JobLoader(context, dataset, batch_size, **(exact_options(options) if exact else options))


def steps_of(loader: JobLoader, num_epochs: int = 1) -> Iterator[list[Any]]:
    """Yield the batches of each remaining step, without the padding."""
    hooks: Any = loader._hooks
    while hooks.epoch < num_epochs:
        batches = []
        for data in loader:
            batches += [data] if loader.batch_weight else []
            if loader.step_due:
                yield batches
                batches = []
        hooks.epoch += 1
        loader.end_epoch()


def joined(lists: Iterable[Any]) -> list[Any]:
    return [item for items in lists for item in items]


def hand_over(old: JobLoader, new: JobLoader) -> JobLoader:
    """Let a new loader continue at the position of the old one, and return it."""
    new._hooks.epoch = old._hooks.epoch  # type: ignore[misc]
    new._hooks.own_state = old._hooks.own_state
    new.load_state_dict(old.state_dict())
    return new


class KeptTraining:
    """Trains on a kept loader, with a new loader and new generators after each fault.

    Attributes:
        ways: the number of the way with which each call has succeeded; 0 at the first attempt.

    Args:
        make: returns the loader of the script.
        train: gets the loader and a batch, and returns what is compared.
        before_epoch: gets the loader and the epoch.
    """

    def __init__(self, make: Any, train: Any, before_epoch: Any = None, **options: Any) -> None:
        self.ways: list[int] = []
        self.hooks = Hooks()
        self._make, self._train, self._options = make, train, options
        self._before_epoch = before_epoch or (lambda *_: None)
        self._committed: Any = None

    def plain(self, num_epochs: int) -> list[Any]:
        """Return the results of the script without the job."""
        set_seed(0)
        loader, found = self._make(), []
        for epoch in range(num_epochs):
            self._before_epoch(loader, epoch)
            batches = loader() if callable(loader) else loader
            found += [self._train(loader, batch) for batch in batches]
        return found

    def until(self, num_epochs: int, step: int | None = None) -> list[Any]:
        """Return the results of the steps from the last fault to the next one."""
        self.hooks.way = 0
        while True:
            set_seed(0)
            context = LoaderContext(self.hooks, (0, 1), True, 1, {}, dict)
            loader = KeptLoader(context, self._make(), **self._options)
            try:
                found = list(self._call(loader, num_epochs, step))
            except Interrupted:
                continue
            finally:
                loader.release()
            self.ways.append(self.hooks.way)
            return found

    def _call(self, loader: KeptLoader, num_epochs: int, step: int | None) -> Iterator[Any]:
        hooks = self.hooks
        if self._committed is not None:
            loader.load_state_dict(self._committed[0])
            RandomState().write(self._committed[1])
        loader.begin_training("loader")
        while hooks.epoch < num_epochs:
            self._before_epoch(loader, hooks.epoch)
            for batch in loader:
                yield self._train(loader, batch)
                hooks.step += loader.step_due
                if hooks.step == step:
                    return self._commit(loader)
            hooks.epoch += 1
            loader.end_epoch()
        return self._commit(loader)

    def _commit(self, loader: KeptLoader) -> None:
        self.hooks.update()
        self._committed = loader.state_dict(), RandomState().read()
