"""The shards of `job.stream`: sources that can only be read forwards, and the position of each one.

The position of a shard is the epoch, and the number of microbatches that were read in this epoch.
Open sources stay open from one generation to the next. After a fault, the training may continue at
an earlier step, so a shard must reach another position. There are four cases:

* The shard is already there.
* The shard has read one microbatch too many. It still has this microbatch, and returns it again.
* The shard must read on.
* The source is created again. It begins with a saved state, or at the beginning, and reads on.

So a fault costs only the few microbatches that must be read again.

Random numbers that this process draws while it reads a microbatch depend only on the seed, the step
and the shard. The random number generators of the training do not change.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from resilient.core.batches import microbatch_seed, mix
from resilient.data.workers import MAX_DEATHS
from resilient.errors import CheckpointCorrupt, ConfigError, Interrupted
from resilient.state.encoding import check_tensor, decode, dtype_name, encode, pack, unpack
from resilient.state.rng import RandomState, set_seed
from resilient.torch_private.data_loader import (
    are_all_working,
    data_workers,
    how_it_ended,
    interrupt_waits,
    keeping_child_handler,
    kill_data_workers,
)
from resilient.torch_private.tensors import tree_flatten, tree_unflatten, version_of

log = logging.getLogger("resilient")

_POLL_S = 0.01
_DEATH_TIMEOUT_S = 1.0
"""How long a data worker may take to end after its connection has broken."""
_HANGS_S = 1.0
"""If a wait for a data worker was interrupted after this time, the data worker may hang, so it is
not used again."""
_SOURCE = 0x50CE
"""Makes the seed for the creation of a source differ from other seeds."""
_CONSTANTS = (type(None), bool, int, float, complex, str, bytes)


class ShardPosition(NamedTuple):
    """The position that a shard must reach.

    Attributes:
        taken: number of microbatches that were read before it in this epoch.
        first_step: the first step of the epoch. The random numbers for a microbatch depend on its
            step, which is first_step + taken.
    """

    epoch: int
    taken: int
    first_step: int


class Saved(NamedTuple):
    """The saved state of a source.

    Attributes:
        taken: number of microbatches that the source had returned in this epoch.
        state: its encoded state; b"" if it has none.
    """

    taken: int
    state: bytes


BEGINNING = Saved(0, b"")
"""The position at the beginning of an epoch, without a saved state."""


class ReadContext:
    """The options with which shards are created and read, during one call of the train function.

    Attributes:
        make: function of the script that creates the source of a shard.
        check_interrupted: raises an exception to end a wait.
        progress: is called after each microbatch that was skipped.
    """

    def __init__(
        self,
        make: Callable[[int, int, int], Any],
        num_shards: int,
        seed: int,
        check_interrupted: Callable[[], object],
        progress: Callable[[], object],
    ) -> None:
        self.make, self.num_shards, self.seed = make, num_shards, seed
        self.check_interrupted, self.progress = check_interrupted, progress


class Shards:
    """The open shards of one stream in this process.

    Attributes:
        lengths: (epoch, shard) -> number of its microbatches, for the shards that have ended.
    """

    def __init__(self) -> None:
        self._open: dict[int, OpenShard] = {}
        self.lengths: dict[tuple[int, int], int] = {}

    def read(
        self,
        number: int,
        position: ShardPosition,
        base: Saved,
        context: ReadContext,
        is_saved: bool,
    ) -> Any:
        """Return the microbatch of a shard at this position, or None if the shard has ended.

        Args:
            number: number of the shard.
            base: a saved state of this epoch, with which a new source may begin. It is from the
                same position, or from an earlier one.
            is_saved: whether to save the state of the source at this position.

        Raises:
            Exception: any error of the source.
            RuntimeError: the data workers of the source have died again and again.
        """
        if self.lengths.get((position.epoch, number), position.taken + 1) <= position.taken:
            return None  # the open source may already be that of the next epoch, so do not close it
        for attempt in range(1, MAX_DEATHS + 1):
            shard = self._open.get(number)
            try:
                if shard is None or not shard.can_reach(position, base):
                    self.close(number)
                    shard = OpenShard(number, position, base, context)
                    self._check_is_distinct(shard)
                    self._open[number] = shard
                return shard.read(position, context, is_saved)
            except BaseException as error:
                if isinstance(error, Interrupted) and shard is not None and shard.can_wait_again:
                    raise  # the position has not changed, and the next call can continue
                died = shard is not None and shard.lost_workers(error)
                self.close(number)
                if not died:
                    raise
                if attempt == MAX_DEATHS:
                    raise RuntimeError(
                        f"data workers of shard {number} died {attempt} times at microbatch "
                        f"{position.taken} of epoch {position.epoch} (the last one: {died}): look "
                        "for a lack of memory"
                    ) from error
                log.warning(
                    "a data worker of shard %d died (%s); its source is created again", number, died
                )
        raise AssertionError("unreachable")

    def saved(self, number: int, taken: int) -> bytes:
        """Return the state that was saved at this position; b"" if there is none."""
        shard = self._open.get(number)
        return shard.saved.state if shard is not None and shard.saved.taken == taken else b""

    def close(self, number: int) -> None:
        """Close the source of this shard, if it is open."""
        shard = self._open.pop(number, None)
        if shard is not None:
            shard.close()

    def keep_only(self, numbers: range) -> None:
        """Close all other shards, because other ranks read them now."""
        for number in [number for number in self._open if number not in numbers]:
            self.close(number)

    def forget_before(self, epoch: int) -> None:
        """Forget the lengths of the shards in earlier epochs."""
        for key in [key for key in self.lengths if key[0] < epoch]:
            del self.lengths[key]

    def close_all(self) -> None:
        self.keep_only(range(0))

    def _check_is_distinct(self, shard: OpenShard) -> None:
        """Raise ConfigError if another shard has the same source object."""
        for other in self._open.values():
            if other.source is shard.source:
                shard.source = None  # `close` must not close the source of the other shard
                raise ConfigError(
                    f"job.stream: make() gave the same object for shards {other.number} and "
                    f"{shard.number}: give each shard its own, with a data set of its own"
                )


class OpenShard:
    """A shard with an open source. After an error, it must be closed, unless `can_wait_again`.

    Attributes:
        source: the object that `make` has returned.
        taken: number of microbatches that were read in this epoch.
        saved: the newest saved state.
    """

    def __init__(
        self, number: int, position: ShardPosition, base: Saved, context: ReadContext
    ) -> None:
        """Create the source, and load its saved state if there is one."""
        self.source: Any = None
        self._iterator: Any = None
        self.number = number
        self.epoch = position.epoch
        self.taken = base.taken if base.state else 0
        self.saved = base
        self._last_microbatch: _LastMicrobatch | None = None
        self._has_ended = False
        self._check_interrupted: Callable[[], object] = _no_check
        self._waiting_since_s = 0.0
        self._is_stateful = False
        set_seed(mix(_SOURCE, context.seed, position.epoch, number))
        self.source = context.make(number, context.num_shards, position.epoch)
        if not hasattr(self.source, "__iter__"):
            raise ConfigError(
                f"job.stream: make() gave {type(self.source).__name__} for shard {number}: give "
                "an iterable of microbatches"
            )
        self._is_stateful = hasattr(self.source, "state_dict") and hasattr(
            self.source, "load_state_dict"
        )
        if base.state:
            if not self._is_stateful:
                raise ConfigError(
                    f"job.stream: shard {number} is to go on from a saved state, but its source, a "
                    f"{type(self.source).__name__}, has no load_state_dict()"
                )
            self.source.load_state_dict(decode_state(base.state))
        self._iterator = iter(self.source)
        self._watch()

    def can_reach(self, position: ShardPosition, base: Saved) -> bool:
        """Return whether to continue with this source, instead of a new one that begins at `base`.

        This is not possible if the source has read too far. It is more work if the source has read
        less than `base`.
        """
        if self.epoch != position.epoch:
            return False
        if self.taken == position.taken + 1:
            return self._last_microbatch is not None and self._last_microbatch.is_unchanged()
        return (base.taken if base.state else 0) <= self.taken <= position.taken

    def read(self, position: ShardPosition, context: ReadContext, is_saved: bool) -> Any:
        """Return the microbatch at this position, or None if the shard has ended.

        `can_reach` must be true for the position.
        """
        if self.taken == position.taken + 1:
            assert self._last_microbatch is not None
            return self._last_microbatch.again()
        while self.taken < position.taken:
            context.check_interrupted()
            if self._read_next(position, context) is _END:
                raise RuntimeError(
                    f"job.stream: shard {self.number} ended after {self.taken} microbatches of "
                    f"epoch {position.epoch}, but gave {position.taken} before: make(shard, "
                    "num_shards, epoch) must give the same microbatches each time"
                )
            context.progress()
        if is_saved:
            self._save()
        microbatch = self._read_next(position, context)
        return None if microbatch is _END else microbatch

    def _save(self) -> None:
        """Save the state of the source, if it has one."""
        if not self._is_stateful or self.saved.taken == self.taken or self._has_ended:
            return
        state = self.source.state_dict()
        if are_all_working(self._iterator) and not _is_at_its_end(state):
            name = f"the state of shard {self.number}"
            self.saved = Saved(self.taken, encode_state(state, name))

    def close(self) -> None:
        """Kill the data workers of the source, and release it."""
        iterator, self._iterator = self._iterator, None
        source, self.source, self._last_microbatch = self.source, None, None
        if iterator is not None:
            kill_data_workers(iterator, source)

    def __del__(self) -> None:
        self.close()  # torch would wait for data workers that hang

    # ------------------------------------------------------------ reading

    def _read_next(self, position: ShardPosition, context: ReadContext) -> Any:
        """Return the next microbatch of the source, or `_END`."""
        if self._has_ended:
            return _END
        set_seed(microbatch_seed(context.seed, position.first_step + self.taken, self.number))
        self._last_microbatch = None
        self._check_interrupted = context.check_interrupted
        self._waiting_since_s = time.monotonic()
        try:
            microbatch = next(self._iterator, _END)
        finally:
            self._check_interrupted = _no_check  # the context belongs to one generation
        if microbatch is _END:
            # Do not close the source: `make` may return the same loader, with its data workers, in
            # the next epoch.
            self._has_ended, self._iterator, self.source = True, None, None
        else:
            self.taken += 1
            self._last_microbatch = _LastMicrobatch(microbatch)
        return microbatch

    # ------------------------------------------------------------ torch's data workers

    @property
    def _has_workers(self) -> bool:
        return bool(data_workers(self._iterator))

    @property
    def can_wait_again(self) -> bool:
        """Whether this object can still be used after an interrupted wait for data workers."""
        waited_s = time.monotonic() - self._waiting_since_s
        return self._has_workers and waited_s < _HANGS_S

    def lost_workers(self, error: BaseException) -> str:
        """Return how a data worker has ended, if this has caused the error; otherwise ""."""
        workers = data_workers(self._iterator)
        # To read a tensor, this process needs its data worker. If that fails, the data worker may
        # be about to end.
        is_breaking = isinstance(error, (OSError, EOFError))
        deadline_s = time.monotonic() + (_DEATH_TIMEOUT_S if is_breaking else 0)
        while isinstance(error, Exception) and workers:
            for worker in workers:
                if worker.exitcode:
                    return how_it_ended(worker)
            if time.monotonic() > deadline_s:
                break
            time.sleep(_POLL_S)
        return ""

    def _watch(self) -> None:
        """Let an abort of the generation end a wait for data workers."""
        weak = weakref.ref(self)

        def check() -> None:
            shard = weak()
            if shard is not None:
                shard._check_interrupted()

        interrupt_waits(self._iterator, check)


class _End:
    pass


_END = _End()


def _no_check() -> None:
    pass


class _LastMicrobatch:
    """The newest microbatch of a shard. The script has it, too, and may have changed it."""

    def __init__(self, microbatch: Any) -> None:
        self._leaves, self._spec = tree_flatten(microbatch)
        self._versions: list[int] | None = None
        if all(_shows_changes(leaf) for leaf in self._leaves):
            self._versions = self._read_versions()

    def is_unchanged(self) -> bool:
        """Return whether the script has certainly not changed the microbatch."""
        return self._versions is not None and self._versions == self._read_versions()

    def _read_versions(self) -> list[int]:
        return [version_of(leaf) for leaf in self._leaves if isinstance(leaf, Tensor)]

    def again(self) -> Any:
        """Return the microbatch again, in new containers, and without its autograd graph."""
        leaves = [leaf.detach() if isinstance(leaf, Tensor) else leaf for leaf in self._leaves]
        return tree_unflatten(leaves, self._spec)


def _shows_changes(leaf: Any) -> bool:
    """Return whether a change of this value can be noticed, or is impossible."""
    if type(leaf) is Tensor:
        return not leaf.requires_grad and not leaf.is_inference()
    return isinstance(leaf, _CONSTANTS)


@contextlib.contextmanager
def set_apart(random_state: RandomState) -> Iterator[None]:
    """Run code of a source. Afterwards, restore the random number generators of the training, and
    the handler of SIGCHLD."""
    state = random_state.read()
    try:
        with keeping_child_handler():
            yield
    finally:
        random_state.write(state)


# ---------------------------------------------------------------- the state of a source as bytes


def encode_state(state: Any, name: str) -> bytes:
    """Return the state of a source as bytes.

    Args:
        name: name of the state, for the error message.

    Raises:
        ConfigError: something in the state has a type that is not supported.
    """
    tensors: dict[str, list[Any]] = {}
    keys: dict[int, str] = {}

    def put(path: str, tensor: Tensor) -> str:
        check_tensor(tensor, path)
        key = keys.setdefault(id(tensor), path)
        if key not in tensors:
            here = tensor.detach().cpu().contiguous()
            data = ctypes.string_at(here.data_ptr(), here.nbytes) if here.nbytes else b""
            tensors[key] = [dtype_name(here.dtype), list(here.shape), data]
        return key

    return encode([pack(state, name, put), tensors])


def _is_at_its_end(state: Any) -> bool:
    """Return whether a data worker has read all its data, according to the state of a loader of
    torchdata.

    Such a state must not be saved. If the loader continued from it, the data worker would iterate
    over its data set again. Many data sets then begin again, so all data would come a second time.
    """
    if not isinstance(state, dict):
        return False
    return bool(state.get("fetcher_ended")) or any(map(_is_at_its_end, state.values()))


def decode_state(data: bytes) -> Any:
    """Return the state that `encode_state` has encoded.

    Raises:
        CheckpointCorrupt: the bytes are not such a state.
    """
    try:
        node, tensors = decode(data)
        made: dict[str, Tensor] = {}

        def get(key: str, _: str) -> Tensor:
            if key not in made:
                name, shape, content = tensors[key]
                dtype = getattr(torch, name)
                flat = torch.frombuffer(bytearray(content), dtype=dtype) if content else ()
                made[key] = torch.as_tensor(flat, dtype=dtype).reshape(shape)
            return made[key]

        return unpack(node, get)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise CheckpointCorrupt(f"the state of a shard cannot be read: {error}") from None


class ShardCache:
    """Keeps the open shards of protected streams from one generation to the next."""

    def __init__(self) -> None:
        self._streams: dict[tuple[str, int], Shards] = {}

    def claim(self, key: tuple[str, int]) -> Shards:
        """Return the open shards of a stream.

        Args:
            key: name of the function `make`, and number of the call of `job.stream` in this call of
                the train function.
        """
        return self._streams.setdefault(key, Shards())

    def close(self) -> None:
        for shards in self._streams.values():
            shards.close_all()
        self._streams.clear()
