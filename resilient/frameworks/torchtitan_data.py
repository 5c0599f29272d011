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
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import torch
from datasets import IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchtitan.components.loss import IGNORE_INDEX

from resilient.adapter import Fields, Protectable, dump, gather, load, patch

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


class Streams:
    """The loaders of this rank, in the place of torchtitan's one loader.

    Attributes:
        marks: the step and the state of each stream, by its data-parallel rank.

    Args:
        num_batches: that each loader gives to a step.
        pads: another rank trains on the last stream. This rank only keeps pace with it, because
            FSDP2 needs the same number of passes on all ranks.
        shares: every rank keeps the marks of all streams, because it may take any of them over.
    """

    def __init__(
        self, loaders: Sequence[Any], num_batches: int, *, pads: bool = False, shares: bool = False
    ) -> None:
        self.marks: dict[int, tuple[int, bytes]] = {}
        self._loaders, self._num_batches = loaders, num_batches
        self._pads, self._shares = pads, shares
        self._iterators: list[Iterator[Any]] = []
        self._step = self._first_step = 0
        for loader in loaders:  # a state counts its batches from the newest snapshot of the workers
            every = loader.snapshot_every_n_steps or 0
            loader.snapshot_every_n_steps = math.gcd(every, MARK_EVERY * num_batches)

    def begin(self, step: int) -> None:
        """Mark the beginning, or the position in a checkpoint that torchtitan has just loaded."""
        self._step = self._first_step = step
        self._mark([its.next_iter_state for its in self._loaders])

    def _mark(self, states: Sequence[Any]) -> None:
        new = {}
        for loader, state in zip(self._loaders, states, strict=True):
            data = zlib.compress(dump(state, "the state of the loader"), 1)
            if len(data) <= MAX_MARK_BYTES or loader.dp_rank not in self.marks:
                new[loader.dp_rank] = self._step, data
        for its in map(load, gather(dump(new, "marks"), None)) if self._shares else [new]:
            self.marks = self.marks | its

    def seek(self, step: int) -> None:
        """Continue after this step, from the restored marks."""
        self._step = step
        for loader in self._loaders:
            marked_step, data = self.marks[loader.dp_rank]
            if state := load(zlib.decompress(data)):
                StatefulDataLoader.load_state_dict(loader, state)
            self._iterators.append(iterator := iter(loader))
            for _ in range((step - marked_step) * self._num_batches):
                next(iterator)

    def __iter__(self) -> Iterator[Any]:
        iterators = self._iterators or [iter(its) for its in self._loaders]
        while True:
            if self._step % MARK_EVERY == 0 and self._step > self._first_step:
                self._mark([StatefulDataLoader.state_dict(its) for its in self._loaders])
            self._step += 1
            for iterator in iterators:
                batches = list(islice(iterator, self._num_batches))
                if len(batches) < self._num_batches:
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

    def state_dict(self) -> dict[int, tuple[int, bytes]]:
        return self._streams.marks

    def load_state_dict(self, state: dict[int, tuple[int, bytes]]) -> None:
        self._streams.marks = state
