"""The batches of `job.stream`, for iterable data sets and other data that is only read forwards.

The data has a fixed number of shards. Microbatch p of every global batch is the next microbatch of
shard p. Each rank reads some of the shards. So the order of the data does not depend on the number
of ranks.

A rank knows the size of a microbatch, or that a shard has ended, only after it has read the shard.
So the ranks exchange these sizes at each step, in one small all-reduce.

The position in the data is the epoch and the number of batches so far. Every `state_every` steps,
the ranks also exchange a *snapshot*: the states of the sources of all shards. A rank that takes
over a shard continues from the snapshot, and skips what was already read since.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from resilient.core.batches import Microbatch, run_of
from resilient.data.indexed import NUM_MICROBATCHES_KEY, Batch, Hooks, MicrobatchSource
from resilient.data.microbatch_rng import MicrobatchRandom
from resilient.data.sources import BEGINNING, ReadContext, Saved, ShardPosition, Shards, set_apart
from resilient.errors import ConfigError
from resilient.state.encoding import decode, encode
from resilient.state.gather import group_of
from resilient.state.rng import RandomState
from resilient.torch_private import gloo
from resilient.torch_private.tensors import tree_leaves

_UNKNOWN = 1 << 62  # the length of a shard that has not ended

Make = Callable[[int, int, int], Iterable[Any]]
"""The function of the script that opens a shard: `make(shard, num_shards, epoch)`."""

Snapshot = tuple[Saved, ...]
"""For each shard, the newest saved state of its source."""


class Stream(MicrobatchSource):
    """Iterator over the global batches of iterable data."""

    def __init__(
        self,
        make: Make,
        *,
        job_hooks: Hooks,
        rank: int,
        world_size: int,
        num_microbatches: int | None = None,
        default_num_microbatches: int | None = None,
        epochs: int | None = 1,
        max_steps: int | None = None,
        state_every: int = 100,
        num_samples: Callable[[Any], int] | None = None,
        seed: int = 0,
        group: Any = None,
        claim: Callable[[], Shards] = Shards,
        random_state: RandomState | None = None,
        exact: bool = False,
    ) -> None:
        """Create the iterator. `Job.stream` describes the arguments that are not described here.

        Args:
            num_microbatches, default_num_microbatches, exact: see `Batches`.
            group: process group of the ranks. None: the default group.
            claim: returns the shards that this process has already open. It is called only if the
                stream is protected.
            random_state: the random number generators of the training.

        Raises:
            ConfigError: an argument is not valid.
        """
        if not callable(make):
            raise ConfigError(
                f"job.stream needs make(shard, num_shards, epoch), not {type(make).__name__}"
            )
        self._may_adopt_microbatches = num_microbatches is None
        if num_microbatches is None:
            num_microbatches = (
                world_size if default_num_microbatches is None else default_num_microbatches
            )
        _check_numbers(num_microbatches, epochs, max_steps, state_every)
        self.num_microbatches = num_microbatches
        super().__init__(job_hooks, MicrobatchRandom(seed) if exact else None)
        self._make, self._seed = make, seed
        self._rank, self._world_size = rank, world_size
        self._epochs, self._max_steps, self._state_every = epochs, max_steps, state_every
        self._num_samples = num_samples or num_samples_of
        self._group = group
        self._claim = claim
        self._random_state = random_state or RandomState()
        self._shards: Shards | None = None  # None until the first batch is requested
        self._context: ReadContext | None = None
        self._consumed = 0
        self._epoch, self._first_step = 0, 0
        self._ended = bytes(num_microbatches)  # for each shard, 1 if it has ended in this epoch
        self._snapshot: Snapshot | None = None  # the newest one of this epoch
        self._encoded: tuple[Snapshot | None, bytes] = (None, b"")  # a snapshot, and its bytes

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> Batch:
        self._hooks.ask()
        if self._shards is None:
            self._open()
        while not self._is_over():
            microbatches = self._read()
            sizes = self._exchange_sizes(microbatches)
            if any(sizes):
                return self._batch(microbatches, sizes)
            self._end_epoch()
        assert self._shards is not None
        self._shards.close_all()
        getattr(self._hooks, "verify", _nothing)()
        raise StopIteration

    # ------------------------------------------------------------ state

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the data, and the newest snapshot."""
        snapshot = self._snapshot
        return {
            "consumed": self._consumed,
            NUM_MICROBATCHES_KEY: self.num_microbatches,
            "seed": self._seed,
            "epoch": self._epoch,
            "first_step": self._first_step,
            "ended": self._ended,
            # This is a single value, so that it costs nothing to keep it at each commit.
            "snapshot": b"" if snapshot is None else self._encode(snapshot),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from the position of this state.

        Raises:
            ConfigError: the state belongs to another stream.
        """
        if "first_step" not in state:
            raise ConfigError(
                "job.stream cannot continue, because the saved position in the data is not a "
                "stream's: use the same kind of batches as before, or start without the old state"
            )
        num_microbatches = int(state[NUM_MICROBATCHES_KEY])
        if num_microbatches != self.num_microbatches and not self._may_adopt_microbatches:
            raise ConfigError(
                "job.stream cannot continue from the saved position: num_microbatches was "
                f"{num_microbatches} and is {self.num_microbatches}, and each microbatch is a "
                f"shard of its own: use num_microbatches={num_microbatches}, or start without the "
                "old state"
            )
        if state["seed"] != self._seed:
            raise ConfigError(
                f"job.stream cannot continue from the saved position: seed was {state['seed']!r} "
                f"and is {self._seed!r}"
            )
        self.num_microbatches = num_microbatches
        self._consumed = int(state["consumed"])
        self._epoch, self._first_step = int(state["epoch"]), int(state["first_step"])
        self._ended = bytes(state["ended"])
        data = bytes(state["snapshot"])
        self._snapshot = tuple(Saved(*entry) for entry in decode(data)) if data else None
        self._encoded = (self._snapshot, data)
        self._shards = None  # this rank may have other shards from now on

    def _encode(self, snapshot: Snapshot) -> bytes:
        """Return the snapshot as bytes. The bytes of the newest snapshot are kept."""
        if self._encoded[0] is not snapshot:
            self._encoded = (snapshot, encode(list(map(list, snapshot))))
        return self._encoded[1]

    # ------------------------------------------------------------ one step

    def _open(self) -> None:
        """Open the shards of this rank. Sources that this process has already open are used
        again."""
        if getattr(self._hooks, "protected", False):
            shards = self._claim()
        else:  # the data begins again at each call of the train function
            shards = Shards()
        hooks: Any = self._hooks
        self._context = ReadContext(
            self._make,
            self.num_microbatches,
            self._seed,
            getattr(hooks, "check_interrupted", _nothing),
            getattr(hooks, "progress", _nothing),
        )
        self._my_shards = range(*run_of(self._rank, self._world_size, self.num_microbatches))
        shards.keep_only(self._my_shards)
        self._shards = shards
        self._exchange_lengths(shards)

    def _exchange_lengths(self, shards: Shards) -> None:
        """Exchange the lengths of the shards that have already ended in this epoch.

        A fault in the first step of an epoch leads back to the end of the epoch before. The ranks
        that have seen the ends of the shards tell the others, which then need not read the shards
        again to find out.
        """
        keys = [(self._epoch, number) for number in range(self.num_microbatches)]
        known = [shards.lengths.get(key, _UNKNOWN) for key in keys]
        at_most = [self._num_taken if ended else _UNKNOWN for ended in self._ended]
        known = [min(both) for both in zip(known, at_most, strict=True)]
        for key, length in zip(keys, self._reduce(known, dist.ReduceOp.MIN), strict=True):
            if length != _UNKNOWN:
                shards.lengths[key] = length

    @property
    def _num_taken(self) -> int:
        """Number of global batches of this epoch before the current one."""
        return self._consumed - self._first_step

    @property
    def _is_snapshot_due(self) -> bool:
        return self._num_taken > 0 and self._num_taken % self._state_every == 0

    def _is_over(self) -> bool:
        if self._max_steps is not None and self._consumed >= self._max_steps:
            return True
        return self._epochs is not None and self._epoch >= self._epochs

    def _read(self) -> dict[int, tuple[Any, int]]:
        """Read the microbatches of this rank for the next global batch.

        Returns:
            (microbatch, number of samples) for each shard of this rank that has not ended.
        """
        assert self._shards is not None and self._context is not None
        position = ShardPosition(self._epoch, self._num_taken, self._first_step)
        found = {}
        began_ns = time.perf_counter_ns()
        with set_apart(self._random_state):
            for number in self._my_shards:
                base = self._base(number)
                is_saved = self._is_snapshot_due
                microbatch = self._shards.read(number, position, base, self._context, is_saved)
                if microbatch is not None:
                    found[number] = (microbatch, self._size_of(microbatch, number))
        if self._loaded is not None:
            self._loaded(began_ns, sum(size for _, size in found.values()))
        return found

    def _base(self, number: int) -> Saved:
        """Return the newest saved state of this shard."""
        return BEGINNING if self._snapshot is None else self._snapshot[number]

    def _size_of(self, microbatch: Any, number: int) -> int:
        size = self._num_samples(microbatch)
        if not isinstance(size, int) or size < 1:
            raise ConfigError(
                f"job.stream: shard {number} gave a microbatch of {size!r} samples: a microbatch "
                "has at least one; num_samples= says how they are counted"
            )
        return size

    def _exchange_sizes(self, microbatches: dict[int, tuple[Any, int]]) -> list[int]:
        """Exchange the sizes of the microbatches, and a snapshot if it is due.

        Returns:
            The number of samples in each microbatch of the global batch; 0 if its shard has ended.
        """
        assert self._shards is not None
        num_microbatches, taken = self.num_microbatches, self._num_taken
        is_due = self._is_snapshot_due
        words = [0] * (2 * num_microbatches if is_due else num_microbatches)
        for number, (_, size) in microbatches.items():
            words[number] = size
            if is_due:
                words[num_microbatches + number] = len(self._shards.saved(number, taken))
        words = self._reduce(words, dist.ReduceOp.SUM)
        sizes, lengths = words[:num_microbatches], words[num_microbatches:]
        for number, size in enumerate(sizes):
            if not size:
                self._shards.lengths.setdefault((self._epoch, number), taken)
        if any(lengths):
            self._snapshot = self._exchange_states(lengths, taken)
        return sizes

    def _exchange_states(self, lengths: list[int], taken: int) -> Snapshot:
        """Exchange the states of the sources. Each rank writes those of its shards into a buffer of
        zeros, and an all-reduce adds up the buffers.

        Args:
            lengths: number of bytes of each state.
        """
        assert self._shards is not None
        ends = list(itertools.accumulate(lengths))
        data = bytearray(ends[-1])
        for number in self._my_shards:
            if lengths[number]:
                start = ends[number] - lengths[number]
                data[start : ends[number]] = self._shards.saved(number, taken)
        if self._world_size > 1:
            tensor = torch.frombuffer(data, dtype=torch.uint8)
            gloo.wait(dist.all_reduce(tensor, group=group_of(self._group), async_op=True))
        return tuple(
            Saved(taken, bytes(data[end - length : end])) if length else self._base(number)
            for number, (end, length) in enumerate(zip(ends, lengths, strict=True))
        )

    def _reduce(self, words: list[int], operation: Any) -> list[int]:
        """Return the result of an all-reduce of these numbers."""
        if self._world_size == 1:
            return words
        tensor = torch.tensor(words, dtype=torch.int64)
        gloo.wait(dist.all_reduce(tensor, operation, group_of(self._group), async_op=True))
        return tensor.tolist()

    def _batch(self, microbatches: dict[int, tuple[Any, int]], sizes: list[int]) -> Batch:
        """Return the next global batch, and move the position past it."""
        step = self._consumed
        self._consumed = step + 1
        self._ended = bytes(0 if size else 1 for size in sizes)
        if self._handed_out is not None:
            self._handed_out()
        if self._microbatch_random is not None:
            self._microbatch_random.at_step(step)
        ranks = [
            rank
            for rank in range(self._world_size)
            if any(sizes[slice(*run_of(rank, self._world_size, self.num_microbatches))])
        ]
        mine = tuple(Microbatch(number, 0, size) for number, (_, size) in microbatches.items())
        batch = Batch(
            self, step, sum(sizes), mine, self.num_microbatches, self._my_shards.start, ranks
        )
        batch._loaded = [microbatch for microbatch, _ in microbatches.values()]
        return batch

    def _end_epoch(self) -> None:
        assert self._shards is not None
        if self._num_taken == 0:
            raise ConfigError(f"job.stream: no shard gave a microbatch in epoch {self._epoch}")
        # Keep the lengths of this epoch, because a fault may lead back to its end.
        self._shards.forget_before(self._epoch)
        self._epoch += 1
        self._first_step = self._consumed
        self._ended = bytes(self.num_microbatches)
        self._snapshot = None


def num_samples_of(microbatch: Any) -> int:
    """Return the number of samples in a microbatch: the first dimension of its first tensor.

    Raises:
        ConfigError: there is no such dimension.
    """
    for leaf in tree_leaves(microbatch):
        if isinstance(leaf, Tensor):
            if leaf.dim() == 0:
                break
            return leaf.shape[0]
    raise ConfigError(
        f"job.stream: the number of samples in a microbatch of type {type(microbatch).__name__} "
        "is unknown, because its first tensor has no dimension for them: pass num_samples="
    )


def _check_numbers(
    num_microbatches: int, epochs: int | None, max_steps: int | None, state_every: int
) -> None:
    numbers: dict[str, Any] = {
        "num_microbatches": num_microbatches,
        "epochs": epochs,
        "max_steps": max_steps,
        "state_every": state_every,
    }
    for name, value in numbers.items():
        if value is None and name in ("epochs", "max_steps"):
            continue
        if not isinstance(value, int) or isinstance(value, bool) or value < 1:
            raise ConfigError(f"{name} must be a whole number of at least 1, not {value!r}")
    if epochs is None and max_steps is None:
        raise ConfigError("epochs=None never ends: give max_steps as well")


def _nothing() -> None:
    pass
