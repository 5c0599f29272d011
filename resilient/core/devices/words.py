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
        self._all_streams = torch.cuda.Event()
        self._all_streams.record(torch.cuda.current_stream(device))  # this creates the event

    def add_up(self, word: Word, copy: Tensor) -> Verdict:
        """Vote behind the work of all streams, because another rank may need a collective on any
        of them. The word is 0 if an abort has begun by the time that the device gets here.

        Args:
            copy: pinned memory that has the sum when the host knows the verdict.
        """
        streams.follow_all_streams(self._all_streams, self._device)
        total = self._alive.to(self._device, non_blocking=True).mul_(word.own)
        dist.all_reduce(total)
        copy.copy_(total, non_blocking=True)
        return Verdict(word.is_right(total).long())

    def may_give_token(self) -> bool:
        """Return whether a vote of the host gets the token of this rank. The device is idle."""
        return bool(self._alive)
