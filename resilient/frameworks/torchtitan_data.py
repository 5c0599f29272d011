"""Keeps the position in torchtitan's own loaders, and divides their batches among fewer ranks.

A *stream* is the data of one data-parallel rank at the start of the training. Its position is a
*mark*, which is a state of its loader, and the number of steps since this mark. A state may contain
buffered tokens, and several ranks may need it. So it would cost too much in each step. A restore
loads the mark, and reads the batches since then again.
"""

import dataclasses
import io
import math
import pickle
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import Any, NamedTuple

import torch
from datasets import IterableDataset
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.trainer import logger

from resilient.adapter import ConfigError, Fields, Protectable, around, dump, gather, load, patch

MARK_EVERY = 20
"""The number of steps between two marks."""

MAX_MARK_BYTES = 256 << 10
"""The size limit of a new mark, because each commit sends the mark to the next node. Within a
very long document, the state of a loader is larger, and the older mark stays."""

MAX_MARK_AGE = 10 * MARK_EVERY
"""The number of steps after which the job warns that it has not renewed a mark."""


class Portion(NamedTuple):
    """The data that a stream gives to one step."""

    num_batches: int
    num_tokens_per_microbatch: int
    max_context_length: int


class Share(NamedTuple):
    """The batches of a step on which one rank trains.

    Attributes:
        batches: their indexes. The batches of the first stream come first.
        num_passes: the number of batches that each rank must get, because FSDP2 needs the same
            number of passes on all ranks. Those that this rank lacks are padding.
    """

    batches: range
    num_passes: int

    @classmethod
    def of(cls, rank: int, num_ranks: int, num_batches: int, num_passes: int) -> Share:
        start, stop = (place * num_batches // num_ranks for place in (rank, rank + 1))
        return cls(range(start, stop), num_passes)


Mark = tuple[int, bytes, list[int]]
"""A step, the state of a loader after it, and the `Portion` of the steps since then."""


@contextmanager
def _shuffled_streams() -> Iterator[list[Any]]:
    """Collect the streams of `datasets` that get a shuffle buffer in this context."""
    found = []

    def shuffle(below: Any, stream: Any, *args: Any, **kwargs: Any) -> Any:
        found.append(stream)
        return below(stream, *args, **kwargs)

    with ExitStack() as stack:
        patch(IterableDataset, "shuffle", around(shuffle), until=stack)
        yield found


def _with_cursors(state: Any, convert: Callable[[Any], Any]) -> Any:
    """Return the state of a loader with a converted position for each stream of `datasets`.

    torchtitan pickles these positions, and would unpickle whatever a mark has in their place. So a
    mark has their plain values, and torchtitan gets only bytes that this process has pickled.
    """
    if isinstance(state, dict):
        return {
            key: convert(value) if key == "hf" else _with_cursors(value, convert)
            for key, value in state.items()
        }
    if type(state) in (list, tuple):
        return type(state)(_with_cursors(value, convert) for value in state)
    return state


class _PlainValues(pickle.Unpickler):
    """Reads only plain values, because a position may come from a checkpoint of torchtitan."""

    def find_class(self, module: str, name: str) -> Any:
        raise ConfigError(
            f"the position of a stream of datasets contains a {module}.{name}, which the job "
            "cannot keep: give the state of the stream only numbers, strings, lists and dicts"
        )


def _plain(cursor: Any) -> Any:
    return _PlainValues(io.BytesIO(cursor)).load() if isinstance(cursor, bytes) else cursor


def _padding_like(batch: Any) -> Any:
    """Return a batch that counts neither for the loss nor for the routers of the experts."""
    if type(batch) is not TokenizedTrainingMicrobatch:
        raise ConfigError(
            f"torchtitan cannot continue on this number of ranks with a {type(batch).__name__}, "
            "because the job cannot make padding for it: start with the first number of ranks"
        )
    return dataclasses.replace(
        batch,
        labels=torch.full_like(batch.labels, IGNORE_INDEX),
        padding_mask=torch.ones_like(batch.padding_mask),
        loss_token_counts=torch.zeros_like(batch.loss_token_counts),
        routing_token_counts=torch.zeros_like(batch.routing_token_counts),
    )


class Streams:
    """The loaders of this rank, in the place of torchtitan's one loader.

    Attributes:
        marks: of each stream, by its data-parallel rank.
        has_buffer: the state of a loader lacks the samples in a shuffle buffer of `datasets`. So
            the first mark stays, and a restore reads all batches since then again.

    Args:
        build: makes a loader. It takes the keywords of torchtitan for its rank and its sizes.
        shares: every rank keeps the marks of all streams, because it may take any of them over.
    """

    def __init__(
        self, build: Callable[..., Any], portion: Portion, share: Share, *, shares: bool
    ) -> None:
        self.marks: dict[int, Mark] = {}
        self._build, self._portion, self._share, self._shares = build, portion, share, shares
        # A rank without any batch reads one, because its padding needs the shapes.
        indexes = share.batches or [share.batches.start]
        streams = sorted({index // portion.num_batches for index in indexes})
        with _shuffled_streams() as shuffled:
            self._loaders = {stream: self._make(stream, portion) for stream in streams}
        self.has_buffer = bool(shuffled)
        self._iterators: dict[int, Iterator[Any]] = {}
        self._step = self._first_step = 0
        self._has_warned = False

    def _make(self, stream: int, portion: Portion) -> Any:
        return self._build(
            dp_rank=stream,
            num_tokens_per_microbatch=portion.num_tokens_per_microbatch,
            max_context_length=portion.max_context_length,
        )

    def begin(self, step: int) -> None:
        """Mark the beginning, or the position in a checkpoint that torchtitan has just loaded."""
        self._step = self._first_step = step
        self._mark(self._states())

    def _states(self) -> dict[int, Any]:
        return {stream: loader.state_dict() for stream, loader in self._loaders.items()}

    def _mark(self, states: dict[int, Any], max_bytes: float = math.inf) -> None:
        new = {}
        for stream, state in states.items():
            plain = dump(_with_cursors(state, _plain), "the state of the loader")
            if len(data := zlib.compress(plain, 1)) <= max_bytes:
                new[stream] = self._step, data, list(self._portion)
            elif self._step - self.marks[stream][0] >= MAX_MARK_AGE and not self._has_warned:
                self._has_warned = True
                logger.warning(
                    f"resilient: the state of a loader is above {MAX_MARK_BYTES >> 10} KiB, so a "
                    f"recovery reads its data again from step {self.marks[stream][0]} on. Give "
                    "the loader smaller buffers"
                )
        for marks in map(load, gather(dump(new, "marks"), None)) if self._shares else [new]:
            self.marks = self.marks | marks

    def seek(self, step: int, rewind: Callable[[], None]) -> None:
        """Continue after this step, from the restored marks.

        Args:
            rewind: restores the small state, because a loader may draw a seed.
        """
        self._step = step
        if any(Portion(*mark[2]) != self._portion for mark in self.marks.values()):
            self._mark({stream: self._state_with_old_portion(stream) for stream in self._loaders})
        self._iterators = {
            stream: self._read_again(stream, loader) for stream, loader in self._loaders.items()
        }
        marks = self.marks
        rewind()
        self.marks = marks

    def _state_with_old_portion(self, stream: int) -> Any:
        """Return the position that an earlier start has reached with other sizes of its batches."""
        old = self._make(stream, Portion(*self.marks[stream][2]))
        try:
            self._read_again(stream, old)
            return old.state_dict()
        finally:
            old.close()

    def _read_again(self, stream: int, loader: Any) -> Iterator[Any]:
        """Return an iterator that has read from the mark of this stream to the current step."""
        marked_step, data, portion = self.marks[stream]
        loader.load_state_dict(_with_cursors(load(zlib.decompress(data)), pickle.dumps))
        iterator: Iterator[Any] = iter(loader)
        for _ in range((self._step - marked_step) * Portion(*portion).num_batches):
            next(iterator)
        return iterator

    def __iter__(self) -> Iterator[Any]:
        iterators = self._iterators or {k: iter(loader) for k, loader in self._loaders.items()}
        size, share = self._portion.num_batches, self._share
        while True:
            is_due = self._step % MARK_EVERY == 0 and self._step > self._first_step
            if is_due and not self.has_buffer:
                self._mark(self._states(), MAX_MARK_BYTES)
            self._step += 1
            read = [batch for iterator in iterators.values() for batch in islice(iterator, size)]
            if len(read) < size * len(iterators):
                return
            own = read[share.batches.start % size :][: len(share.batches)]
            yield from own
            yield from (_padding_like(read[0]) for _ in range(share.num_passes - len(own)))

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint of torchtitan, as the first ranks would write it."""
        return {key: value for state in self._states().values() for key, value in state.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for loader in self._loaders.values():
            loader.load_state_dict(state)

    def close(self) -> None:
        """End the threads of the loaders."""
        for loader in self._loaders.values():
            loader.close()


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
