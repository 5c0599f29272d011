"""Real loaders without a job around them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from resilient.data.loader import JobLoader, LoaderContext
from resilient.data.sources import Shards
from resilient.errors import Interrupted
from resilient.gradients.batches import GlobalBatch


class Hooks:
    """Takes the place of the job for a protected loader, and records what it is told."""

    protected = trains = True
    has_unused_batch = False

    def __init__(self) -> None:
        self.epoch, self.random_state = 0, b""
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

    def progress(self) -> None:
        self.num_skipped += 1

    def check_interrupted(self) -> None:
        if self.is_aborted:
            raise Interrupted

    def _ignore(self, *_: Any) -> None:
        pass

    begin_microbatch = end_pass = abandon_pass = loaded = _ignore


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
        hooks or Hooks(), (rank, world_size), True, exact, world_size, {}, lambda: kept
    )._replace(is_shared=is_shared)
    return JobLoader(context, dataset, batch_size, **options)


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
    new._hooks.random_state = old._hooks.random_state
    new.load_state_dict(old.state_dict())
    return new
