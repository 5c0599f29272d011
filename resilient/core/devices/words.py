"""The word of a vote, and its way through NCCL; see loop/votes.py."""

import hashlib
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from resilient.core.devices import nccl, streams
from resilient.core.state.verdict import Verdict

_FLAG_BITS = 20  # the lowest bits of a sum add up the flags of the ranks
_TOKEN_BITS = 63 - _FLAG_BITS


class Word(NamedTuple):
    """The number that a rank adds to the sum of a vote, with the sum of all tokens."""

    own: int
    all_tokens: int

    def is_right(self, total: Any) -> Any:
        """Return whether a sum, as a number or as a tensor, has the token of each rank."""
        return total >> _FLAG_BITS == self.all_tokens


def word_of(vote: str, rank: int, world_size: int, *, flag: int = 0) -> Word:
    """Return the word of a rank in the vote with this unique name.

    The token of a rank is the distance between two random points, of which it shares one with each
    neighbour. So the sum is known without a loop over the ranks.
    """
    first, own, following, last = (
        int.from_bytes(hashlib.sha256(f"{vote} {point}".encode()).digest(), "big") % 2**_TOKEN_BITS
        for point in (0, rank, rank + 1, world_size)
    )
    return Word(((following - own) << _FLAG_BITS) + flag, last - first)


def flags_in(total: Tensor) -> int:
    """Return the sum of the flags in a right sum of words."""
    return int(total) % (1 << _FLAG_BITS)


class DeviceWords:
    """Queues the words of one generation in the default process group. The host does not wait."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._alive = torch.ones((), dtype=torch.int64, device="cpu", pin_memory=True)
        nccl.aborts.use_alive(self._alive.numpy())
        if nccl.coverage.is_spoiled:
            nccl.aborts.spoil_votes()
        self._sent: tuple[Word, Tensor] | None = None  # with its sum, until a verdict includes it
        self._all_streams = torch.cuda.Event()
        self._all_streams.record(torch.cuda.current_stream(device))  # this creates the event

    def add_up(self, word: Word, previous: Verdict | None, copy: Tensor | None = None) -> Verdict:
        """Vote behind the work of all streams. The current stream waits for the verdict.

        Args:
            previous: the verdict before, unless it is known to be good.
            copy: pinned memory that has the sum when the host knows the verdict.
        """
        self._follow_all_streams()
        total = self._queue(word, previous)
        if self._sent is not None:
            total.mul_(Word.is_right(*self._sent))
            self._sent = None
        dist.all_reduce(total)
        if copy is not None:
            copy.copy_(total, non_blocking=True)
        return Verdict(word.is_right(total).long())

    def send(self, word: Word, previous: Verdict | None) -> None:
        """Vote only for the sake of other ranks. No stream of this rank waits for them.

        The next vote checks the sum, because the word may have met a collective of the script.
        """
        total = self._queue(word, previous)
        dist.all_reduce(total, async_op=True)
        self._sent = word, total

    def may_give_token(self) -> bool:
        """Return whether a vote of the host gets the token of this rank. The device is idle."""
        return bool(self._alive) and (self._sent is None or bool(Word.is_right(*self._sent)))

    def _queue(self, word: Word, previous: Verdict | None) -> Tensor:
        """Return the word, or 0 if an abort has begun by the time that the device gets here."""
        own = self._alive.to(self._device, non_blocking=True).mul_(word.own)
        return own if previous is None else own.mul_(previous.on_device)

    def _follow_all_streams(self) -> None:
        """Wait for all queued work: another rank may need a collective on any of our streams."""
        streams.follow_all_streams(self._all_streams, self._device)
