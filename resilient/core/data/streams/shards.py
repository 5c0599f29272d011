"""The open shards of a stream: sources that can only be read forwards, and their positions.

The position of a shard is the epoch, and the index of a batch in this epoch. Open sources stay open
from one generation to the next. After a fault, a shard reaches its position in one of three ways:

* It has read this batch a moment ago, and still has it.
* It reads on.
* Its source is created again. It begins with a saved state, or at the beginning, and reads on.

A source is not trusted to repeat itself. So the checksum of a batch is saved from time to time,
with the state of the source before it. A state may be incomplete: that of `datasets` lacks the
shuffle buffer. If a restored source fails or gives another batch, it is read from the beginning
instead. If it still gives another batch, the job ends. stream.py checks the newest batch, too.

Random numbers that this process draws while it reads a batch depend only on the seed, the position
and the shard.
"""

import time
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace
from torch import Tensor

from resilient.core.data.contents import checksum_of, leaves_of
from resilient.core.data.interfaces import Hooks
from resilient.core.data.libraries.library_states import is_at_its_end
from resilient.core.data.processes import MAX_DEATHS
from resilient.core.data.streams.splitting import Cut, ShardBatch, Splitter
from resilient.core.gradients.batches import mix
from resilient.core.state.objects.values import dump, load
from resilient.core.state.small_state.rng import set_seed
from resilient.core.torch_private.data_loader import (
    DataWorkerDied,
    data_workers,
    kill_data_workers,
    watching,
)
from resilient.core.torch_private.tensors import version_of
from resilient.errors import ConfigError, Interrupted
from resilient.notices import warn

_HANGS_S = 1.0
"""If a wait for a data worker was interrupted after this time, the data worker may hang, so it is
not used again."""
_SOURCE = 0x50CE
"""Makes the seeds of a source differ from other seeds."""
_END = object()


class Saved(msgspec.Struct, frozen=True, array_like=True):
    """A position from which a source can continue. The default is the beginning of an epoch.

    Attributes:
        index: number of batches that the source had returned in this epoch.
        state: its encoded state; b"" if it has none.
        checksum: of the batch that it returned next, if it is known.
    """

    index: int = 0
    state: bytes = b""
    checksum: int | None = None


class ReadOptions(NamedTuple):
    """The options with which shards are created and read, during one call of the train function.

    Attributes:
        num_kept: a shard keeps this number of its newest batches.
        save_every: a shard saves the state of its source after each multiple of this number of
            batches.
    """

    splitter: Splitter
    cut: Cut
    seed: int
    num_kept: int
    save_every: int
    hooks: Hooks


class OpenShard:
    """Reads the batches of one shard, and creates its source when it is needed.

    Attributes:
        length: the number of batches in the epoch. None: the end was not reached yet.
    """

    def __init__(self, number: int) -> None:
        self.length: int | None = None
        self._number = number
        self._opened_for: tuple[int, Cut] | None = None  # the epoch, and the division
        self._source: Any = None
        self._iterator: Any = None
        self._stateful: Any = None  # the object that has the position of the source
        self._num_read = 0
        self._doubted_until = 0  # an error before this index is blamed on the loaded state
        self._kept: dict[int, _KeptBatch] = {}  # by index
        self._waiting_since_s = 0.0

    def read(self, epoch: int, index: int, base: Saved, options: ReadOptions) -> ShardBatch | None:
        """Return the batch at this position, or None if the shard has ended before it.

        The caller must not change the containers of the batch. A change of a tensor is noticed.

        Args:
            base: a position of this epoch that is not after `index`.

        Raises:
            Exception: any error of the source.
            ConfigError: the source does not repeat itself.
            RuntimeError: the data workers of the source have died again and again.
        """
        try:
            return self._insist(epoch, index, base, options)
        except Exception as error:
            options.hooks.blame(error, f"batch {index} in shard {self._number}", None)
            raise

    def _insist(
        self, epoch: int, index: int, base: Saved, options: ReadOptions
    ) -> ShardBatch | None:
        """Read again after the death of a data worker, or after a wrong state."""
        num_deaths = 0
        while True:
            try:
                return self._read(epoch, index, base, options)
            except DataWorkerDied as died:
                self.close()
                if (num_deaths := num_deaths + 1) == MAX_DEATHS:
                    raise RuntimeError(
                        f"data workers of shard {self._number} died {num_deaths} times at batch "
                        f"{index} of epoch {epoch} (the last one: {died.how}): look for a lack of "
                        "memory"
                    ) from died
                warn(
                    "dead data worker",
                    f"a data worker of shard {self._number} died ({died.how}); it is replaced",
                )
            except BaseException as error:
                is_brief = time.monotonic() - self._waiting_since_s < _HANGS_S
                if isinstance(error, Interrupted) and is_brief and data_workers(self._iterator):
                    raise  # the position has not changed, and the next call can continue
                is_doubted = isinstance(error, Exception) and self._num_read < self._doubted_until
                self.close()
                if not is_doubted:
                    raise
                self._warn_of_wrong_state()
                base = replace(base, state=b"")

    def discard_loaded_state(self) -> None:
        """Close the source if it has continued from a saved state, which may be incomplete."""
        if self._doubted_until:
            self._warn_of_wrong_state()
            self.close()

    def _warn_of_wrong_state(self) -> None:
        warn(
            "incomplete state of a stream",
            f"shard {self._number} of the data does not continue correctly after "
            "load_state_dict(), for example because of a shuffle buffer. So it is read again from "
            "the beginning of the epoch",
        )

    def saved_at(self, index: int) -> Saved | None:
        """Return what was saved before a batch that was just read, if anything."""
        return self._kept[index].saved if index in self._kept else None

    def _read(self, epoch: int, index: int, base: Saved, options: ReadOptions) -> ShardBatch | None:
        is_open = self._opened_for == (epoch, options.cut)
        if is_open and index in self._kept and self._kept[index].is_unchanged():
            return self._kept[index].batch
        if not (is_open and (base.index if base.state else 0) <= self._num_read <= index):
            self._open(epoch, base, options)
        while self.length is None:
            batch = self._next(epoch, base, options)
            if self._num_read > index:
                return batch
            if batch is not None:
                options.hooks.progress()
                options.hooks.check_interrupted()
        return None

    def _open(self, epoch: int, base: Saved, options: ReadOptions) -> None:
        """Create the source, and load its saved state if there is one."""
        self.close()
        seed = mix(_SOURCE, options.seed, epoch)
        self._source, self._stateful = options.splitter.open(self._number, epoch, options.cut, seed)
        if base.state and self._stateful is not None:
            self._num_read = base.index
            self._doubted_until = base.index + max(1, getattr(self._source, "num_workers", 0))
            self._stateful.load_state_dict(load(base.state))
        self._iterator, self._opened_for = iter(self._source), (epoch, options.cut)

    def _next(self, epoch: int, base: Saved, options: ReadOptions) -> ShardBatch | None:
        """Return the next batch of the source, or None at its end."""
        index = self._num_read
        is_known = base.checksum is not None and index <= base.index
        is_saved = index % options.save_every == 0 and not is_known
        state = self._state() if is_saved and index else b""
        set_seed(mix(_SOURCE, options.seed, epoch, self._number, index))
        self._waiting_since_s = time.monotonic()
        with watching(self._iterator, options.hooks.check_interrupted):
            item = next(self._iterator, _END)
        batch = item if isinstance(item, ShardBatch) else ShardBatch(item, 1, checksum_of(item))
        is_compared = is_known and (index == base.index or item is _END)
        if is_compared and (item is _END or batch.checksum != base.checksum):
            raise ConfigError(
                f"shard {self._number} gives other samples than before the fault, so samples would "
                "be skipped or repeated: give its shuffling a fixed seed"
            )
        if item is _END:
            # Do not kill the data workers: a function of the script may return the same loader
            # in the next epoch.
            self.length, self._iterator, self._source, self._stateful = index, None, None, None
            return None
        saved = Saved(index, state, batch.checksum) if is_saved else None
        self._num_read += 1
        self._kept[index] = _KeptBatch(batch, saved)
        self._kept.pop(index - options.num_kept, None)
        return batch

    def _state(self) -> bytes:
        """Return the encoded state of the source, or b"" if it has none that can be used."""
        if self._stateful is None:
            return b""
        state = self._stateful.state_dict()
        if is_at_its_end(state, self._iterator):
            return b""
        return dump(state, f"the state of shard {self._number}")

    def close(self) -> None:
        """Kill the data workers of the source, and release it."""
        iterator, source = self._iterator, self._source
        self._iterator = self._source = self._stateful = self._opened_for = None
        self._kept, self._num_read, self._doubted_until, self.length = {}, 0, 0, None
        kill_data_workers(iterator, source)

    def __del__(self) -> None:
        self.close()  # torch would wait for data workers that hang


class _KeptBatch:
    """A batch that may be needed again. The script has its tensors, and may have changed them."""

    def __init__(self, batch: ShardBatch, saved: Saved | None) -> None:
        self.batch, self.saved = batch, saved
        self._tensors = [leaf for leaf in leaves_of(batch.data) if isinstance(leaf, Tensor)]
        self._versions = self._read_versions()

    def is_unchanged(self) -> bool:
        return self._versions == self._read_versions()

    def _read_versions(self) -> list[int]:
        return [version_of(tensor) for tensor in self._tensors if not tensor.is_inference()]


Shards = dict[int, OpenShard]
"""The open shards of one stream in this process."""
