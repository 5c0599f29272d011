"""Keeps the position in torchtitan's own loaders.

A *stream* is the data of one data-parallel rank. Its position is a *mark*, which is a state of its
loader, and the number of steps since this mark. A state contains buffered tokens, so it would cost
too much in each step. A restore loads the mark, and reads the batches since then again.

torchtitan pickles the state of its loader. The marks use the methods of the base class instead.
"""

from __future__ import annotations

import copy
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import Any, NamedTuple

import torch
from datasets import IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchtitan.components.loss import IGNORE_INDEX

from resilient.adapter import Fields, Protectable, around, dump, gather, load, patch

MARK_EVERY = 20
"""The number of steps between two marks."""

MAX_MARK_BYTES = 256 << 10
"""Within a very long document, the older mark stays. Each commit sends it to the next node."""


def show_loaded_positions() -> None:
    """Let a stream of `datasets` show a loaded position at once, and not after its next sample.

    A data worker reads the position directly after the load. The next marks and checkpoints would
    then have the beginning of the stream.
    """

    def load_state_dict(stream: Any, state: dict[str, Any]) -> None:
        below(stream, state)
        stream._state_dict = copy.deepcopy(state)

    below = patch(IterableDataset, "load_state_dict", lambda _: load_state_dict)


class Portion(NamedTuple):
    """The data that a stream gives to one step."""

    num_batches: int
    batch_size: int
    seq_len: int


Mark = tuple[int, bytes, list[int]]
"""A step, the state of a loader after it, and the `Portion` of the steps since then."""


@contextmanager
def shuffled_streams() -> Iterator[list[Any]]:
    """Collect the streams of `datasets` that get a shuffle buffer in this context."""
    found = []

    def shuffle(below: Any, stream: Any, *args: Any, **kwargs: Any) -> Any:
        found.append(stream)
        return below(stream, *args, **kwargs)

    with ExitStack() as stack:
        patch(IterableDataset, "shuffle", around(shuffle), until=stack)
        yield found


class Streams:
    """The loaders of this rank, in the place of torchtitan's one loader.

    Attributes:
        marks: of each stream, by its data-parallel rank.
        has_buffer: the state of a loader lacks the samples in its shuffle buffer. So the first mark
            stays, and a restore reads all batches since then again.

    Args:
        build: makes another loader, and takes the keywords of torchtitan for its place and sizes.
        pads: another rank trains on the last stream. This rank only keeps pace with it, because
            FSDP2 needs the same number of passes on all ranks.
        shares: every rank keeps the marks of all streams, because it may take any of them over.
    """

    def __init__(
        self,
        loaders: Sequence[Any],
        portion: Portion,
        build: Callable[..., Any],
        *,
        pads: bool = False,
        shares: bool = False,
    ) -> None:
        self.marks: dict[int, Mark] = {}
        self.has_buffer = False
        self._loaders, self._portion, self._build = loaders, portion, build
        self._pads, self._shares = pads, shares
        self._iterators: list[Iterator[Any]] = []
        self._step = self._first_step = 0
        for loader in loaders:  # a state counts its batches from the newest snapshot of the workers
            every = loader.snapshot_every_n_steps or 0
            loader.snapshot_every_n_steps = math.gcd(every, MARK_EVERY * portion.num_batches)

    def begin(self, step: int) -> None:
        """Mark the beginning, or the position in a checkpoint that torchtitan has just loaded."""
        self._step = self._first_step = step
        self._mark([its.next_iter_state for its in self._loaders])

    def _mark(self, states: Sequence[Any], max_bytes: float = math.inf) -> None:
        new = {}
        for loader, state in zip(self._loaders, states, strict=True):
            data = zlib.compress(dump(state, "the state of the loader"), 1)
            if len(data) <= max_bytes:
                new[loader.dp_rank] = self._step, data, list(self._portion)
        for its in map(load, gather(dump(new, "marks"), None)) if self._shares else [new]:
            self.marks = self.marks | its

    def seek(self, step: int, rewind: Callable[[], None]) -> None:
        """Continue after this step, from the restored marks.

        Args:
            rewind: restores the small state, because a loader draws a seed.
        """
        self._step = step
        if any(Portion(*its[2]) != self._portion for its in self.marks.values()):
            self._mark([self._state_with_old_portion(its) for its in self._loaders])
        self._iterators, marks = [self._read_again(its) for its in self._loaders], self.marks
        rewind()
        self.marks = marks

    def _state_with_old_portion(self, loader: Any) -> Any:
        """Return the position that an earlier start has reached with other sizes of its batches."""
        portion = Portion(*self.marks[loader.dp_rank][2])
        old = self._build(
            dp_world_size=loader.dp_world_size,
            dp_rank=loader.dp_rank,
            seq_len=portion.seq_len,
            local_batch_size=portion.batch_size,
            snapshot_every_n_steps=1,
        )
        self._read_again(old)
        return StatefulDataLoader.state_dict(old)

    def _read_again(self, loader: Any) -> Iterator[Any]:
        """Return an iterator that has read from the mark of this loader to the current step."""
        marked_step, data, portion = self.marks[loader.dp_rank]
        if state := load(zlib.decompress(data)):
            StatefulDataLoader.load_state_dict(loader, state)
        iterator: Iterator[Any] = iter(loader)
        for _ in range((self._step - marked_step) * Portion(*portion).num_batches):
            next(iterator)
        return iterator

    def __iter__(self) -> Iterator[Any]:
        iterators = self._iterators or [iter(its) for its in self._loaders]
        while True:
            if (
                self._step % MARK_EVERY == 0
                and self._step > self._first_step
                and not self.has_buffer
            ):
                states = [StatefulDataLoader.state_dict(its) for its in self._loaders]
                self._mark(states, MAX_MARK_BYTES)
            self._step += 1
            for iterator in iterators:
                batches = list(islice(iterator, self._portion.num_batches))
                if len(batches) < self._portion.num_batches:
                    return
                is_padding = self._pads and iterator is iterators[-1]
                for inputs, labels in batches:
                    yield inputs, torch.full_like(labels, IGNORE_INDEX) if is_padding else labels

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint of torchtitan, as the first ranks would write it."""
        return {key: value for its in self._loaders for key, value in its.state_dict().items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for loader in self._loaders:
            loader.load_state_dict(state)


class OwnPosition(Fields):
    """Protects the mark as small state, so that a replica never gives a rank its own position."""

    def __init__(self, streams: Streams) -> None:
        self._streams = streams

    def read(self) -> dict[str, Any]:
        return {"marks": dump(self._streams.marks, "marks")}

    def write(self, values: dict[str, Any]) -> None:
        # If the record of this rank is lost, its stream is read again from the beginning.
        self._streams.marks = self._streams.marks | load(values["marks"])


class AllPositions(Protectable):
    """Protects the marks of all streams."""

    def __init__(self, streams: Streams) -> None:
        self._streams = streams

    def state_dict(self) -> dict[int, Mark]:
        return self._streams.marks

    def load_state_dict(self, state: dict[int, Mark]) -> None:
        self._streams.marks = state
