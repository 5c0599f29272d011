"""What all kinds of loaders have in common, which is all that the job knows of them.

A *built* loader (loader.py) divides map-style or iterable data among the ranks, so the job may
change its size. A *kept* loader (kept.py) leaves the script's own pipeline as it is. The module of
a kind is imported when a script creates its first loader of this kind.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from resilient.core.data.interfaces import Hooks
from resilient.core.state.objects.protectable import Replicated
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.data.prefetch import Prefetcher
    from resilient.core.data.streams.shards import Shards

READ_TWICE = (
    "the script reads the protected loader a second time in the same epoch, but it may train on it "
    "only once. To evaluate, create another loader. To repeat it, or to train on two datasets, "
    "protect a single loader, such as job.loader(lambda: itertools.chain(loader_a, loader_b))"
)

SAME_DATA = (
    "To get the same data in each call, sort lists of files, give a random split or random data a "
    "fixed seed, and shuffle no global list in place. An attribute of the dataset is not compared "
    'if its name contains "cache"'
)


NOT_PREPARED = (
    "lookahead= does not work with a loader that Accelerate has prepared: leave this loader out of "
    "accelerator.prepare(), and move its batches to the device in the loop"
)


class LoaderContext(NamedTuple):
    """The arguments of a loader that the job sets, and not the script.

    Attributes:
        replica: the number of the replica of this rank, and the number of all replicas.
        is_first_of_replica: no rank with a lower number belongs to the same replica.
        first_world_size: the number of replicas with which this start of the job began.
        saved: the metadata of the newest checkpoint, or {}. It shows with how many replicas the job
            began.
        claim_shards: returns the open shards that the protected loader had in the last generation.
        note_changes: takes the options that differ from the restored ones, in words. It is set if
            an earlier start has made the restored step. Otherwise no option may differ.
        is_shared: see `Division`.
    """

    hooks: Hooks
    replica: tuple[int, int]
    is_first_of_replica: bool
    first_world_size: int
    saved: Mapping[str, Any]
    claim_shards: Callable[[], Shards]
    note_changes: Callable[[list[str]], None] | None = None
    is_shared: bool = False
    rank: int = 0
    world_size: int = 1


class BaseLoader(Replicated):
    """The calls from the job to a result of `Job.loader`.

    Attributes:
        is_kept: it is the script's own pipeline, which divides the data itself.
        is_of_framework: a framework reads it, and has its own loop over the epochs.
        is_at_end: the loop has received the last global batch of the epoch.
        num_restored: `num_done` of a loader of the epoch whose restored pass has not begun yet.
    """

    is_kept: ClassVar[bool] = False
    is_of_framework: ClassVar[bool] = False
    is_at_end: bool
    num_restored = 0

    @property
    def first_world_size(self) -> int:
        """The number of replicas on which each local batch has `batch_size` samples."""
        raise NotImplementedError

    @property
    def num_done(self) -> int:
        """The number of local batches of the current epoch for which the optimizer has stepped."""
        raise NotImplementedError

    @property
    def is_beside(self) -> bool:
        """Whether the loader repeats beside another one, which ends the epoch."""
        raise NotImplementedError

    @property
    def has_prepared_order(self) -> bool:
        """Whether a framework arranges the order of the samples, and the job divides them."""
        return False

    @property
    def is_padded_stream(self) -> bool:
        """Whether the job divides iterable data, and pads the shards that have ended."""
        return False

    def starts_over(self) -> bool:
        """Return whether a new iterator would certainly begin again without the job."""
        raise NotImplementedError

    def watch_writes(self, name: str, protected: dict[int, Any]) -> None:
        """Begin `Hooks.writes`, because the loader is being protected."""
        raise NotImplementedError

    def begin_training(self, name: str, *, is_over: bool = False) -> None:
        """Continue from the restored state, and compare the data with it. Collective.

        Args:
            is_over: no further batch will be read.
        """
        raise NotImplementedError

    def seek(self) -> None:
        """Find the position in the current epoch, if this runs code of the script."""

    def compare_data(self) -> None:
        """Raise ConfigError if only the job divides the data, but the ranks have different data.
        Call this only if there are other ranks. Collective."""

    def why_fixed(self) -> str:
        """Say why this loader can serve no other size, as the rest of a sentence that begins with
        its name. Return "" if it can."""
        raise NotImplementedError

    def take_back(self) -> None:
        """Return to the position before the last global batch, because no step has used it."""
        raise NotImplementedError

    def describe_batch(self, name: str) -> str:
        """Return in words this rank's share of the newest global batch. name: of this loader."""
        raise NotImplementedError

    def steps_until(self, num_epochs: int) -> int | None:
        """Return the number of steps until `num_epochs` epochs are complete, if it is known."""
        raise NotImplementedError

    def largest_batch(self, num_replicas: int | None = None) -> int:
        """Return the number of samples in the largest local batch that any replica gets.

        Args:
            num_replicas: the number of replicas that share a global batch. None: the current one.
        """
        raise NotImplementedError

    def end_epoch(self) -> None:
        """Skip the remaining batches, because the next epoch begins, unless the pass goes on."""
        raise NotImplementedError

    def restart(self) -> None:
        """Begin a further pass in the same epoch, because the loader repeats beside another one."""
        raise NotImplementedError

    def check_cycled(self) -> None:
        """Raise ConfigError if `earlier_batches` could not serve an `itertools.cycle`."""
        raise NotImplementedError

    def earlier_batches(self) -> list[Any]:
        """Return the batches that the restored pass has given before the fault."""
        raise NotImplementedError

    def release(self) -> None:
        """Stop all data workers, because the call of the train function is over."""
        raise NotImplementedError


class StandIn:
    """Has the further attributes of the object `iterable`, whose place it takes in the script.

    The attributes that exist before `iterable` is set, and those of the class, are its own.
    """

    iterable: Any

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "iterable" not in vars(self):
            return object.__getattribute__(self, name)  # raises the usual AttributeError
        return getattr(self.iterable, name)

    def __setattr__(self, name: str, value: Any) -> None:
        own = vars(self)
        if name in own or "iterable" not in own or hasattr(type(self), name):
            super().__setattr__(name, value)
        else:
            setattr(self.iterable, name, value)

    def __len__(self) -> int:
        return len(self.iterable)

    def __bool__(self) -> bool:
        return True

    def stand_for(self, prepared: Any) -> None:
        """Take the loader that a framework has made of `iterable`."""
        self.iterable = prepared


class WithPrefetcher:
    """Gives a loader the further attributes of its prefetcher, because it takes its place in the
    script."""

    prefetcher: Prefetcher | None = None

    def __getattr__(self, name: str) -> Any:
        if self.prefetcher is None or name.startswith("__"):
            return object.__getattribute__(self, name)  # raises the usual AttributeError
        return getattr(self.prefetcher.iterable, name)

    def __setattr__(self, name: str, value: Any) -> None:
        is_own = self.prefetcher is None or name in vars(self) or hasattr(type(self), name)
        if is_own or not hasattr(self, name):
            super().__setattr__(name, value)
        else:
            setattr(self.prefetcher.iterable, name, value)  # type: ignore[union-attr]


class PassIterator(Iterator[Any]):
    """The batches of one pass. Unlike a generator, it notices the requests after its end."""

    def __init__(self, batches: Iterator[Any], hooks: Hooks) -> None:
        self._batches, self._hooks, self._has_failed = batches, hooks, False

    def __next__(self) -> Any:
        if self._has_failed:  # the rest of the epoch would be missing
            self._has_failed = False
            self._hooks.refuse(
                "the script reads on after an error that has ended the pass over its loader: catch "
                "the error in the dataset, or pass your own DataLoader with rebuild=False"
            )
        try:
            return next(self._batches)
        except StopIteration:
            pass
        except Exception:
            self._has_failed = True
            raise
        self._hooks.ask_after_end()
        raise StopIteration


class ShardCache:
    """Keeps the open shards of protected streams from one generation to the next."""

    def __init__(self) -> None:
        self._streams: dict[str, Shards] = {}

    def claim(self, key: str) -> Shards:
        """Return the open shards of the stream that has this key in each generation."""
        return self._streams.setdefault(key, {})

    def close(self) -> None:
        for shards in self._streams.values():
            for shard in shards.values():
                shard.close()
        self._streams.clear()


def check_numbers(**numbers: int | None) -> None:
    for name, value in numbers.items():
        if value is not None and (type(value) is not int or value < 1):
            raise ConfigError(f"{name} must be a whole number of at least 1, not {value!r}")


def check_lookahead(lookahead: int | None) -> None:
    if lookahead is not None and (type(lookahead) is not int or lookahead < 0):
        raise ConfigError(f"lookahead must be a whole number of at least 0, not {lookahead!r}")


def num_in_sight(lookahead: int, skips: range, index: int, num_per_step: int) -> int:
    """Return the largest number of later batches that the current list may have.

    Args:
        skips: see `Hooks.next_skips`.
        index: the place of the current batch among the `num_per_step` batches of its step.
    """
    return max(0, min(lookahead, skips.start * num_per_step - index - 1)) if skips else lookahead
