"""Collectives that gather numbers and bytes from all ranks, over gloo.

In a large group, each of them takes log2(ranks) rounds of messages, and a rank talks only to the
ranks at a distance of 1, 2, 4 and so on. A result with an entry for each rank still costs time for
each rank. So prefer `reduce_words`, `add_words` and `gather_merged` in a healthy step.
"""

import hashlib
import queue
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from functools import partial, reduce
from operator import add
from typing import Any

import msgspec
import torch
import torch.distributed as dist

from resilient.core.state.encoding import decode, encode
from resilient.core.state.threads import start_thread
from resilient.core.torch_private import gloo
from resilient.core.torch_private.lazy_gloo import MAX_EAGER_RANKS, OWN_GROUP, peers_of
from resilient.core.torch_private.process_groups import (
    backend_of,
    is_group_fake,
    process_groups,
    timeout_of,
)

_LENGTH_BYTES, _HEAD_BYTES, _KEY_BYTES = 8, 128, 32
_REDUCE_TAG, _QUEUE_TAG, _ADD_TAG, _BYTES_TAG = range(0x72640000, 0x72640004)
_MAX_IN_RING = 3
"""Up to this number of ranks, a ring is as short as doubling, and needs no thread for its waits."""

Combine = Callable[[Sequence[int], Sequence[int]], Sequence[int]]


def make_own_group() -> None:
    """Create a gloo group that takes the place of the default group in `group_of`.

    A vote must not meet a collective of the script, and a thread of the script may use the default
    group at any time, as `async_save` of torch does. All ranks must call this function.
    """
    backend = None if is_group_fake() else "gloo"
    dist.new_group(backend=backend, timeout=timeout_of(dist.group.WORLD), group_desc=OWN_GROUP)
    if peers_of(group_of(None)) is not None:
        reduce_words([0], maxima, None)  # so that a later vote never waits for a connection


def is_large(group: Any) -> bool:
    """Return whether a group has so many ranks that none of them may talk to all others."""
    return group_of(group).size() > MAX_EAGER_RANKS and not is_group_fake()


def group_of(group: Any) -> Any:
    """Return the group in which the runtime talks to the ranks of a group. None: all ranks."""
    if group is not None and group is not dist.group.WORLD:
        return group
    return next((own for own in process_groups() if own.group_desc == OWN_GROUP), dist.group.WORLD)


def gather_words(words: Sequence[int], group: Any) -> list[list[int]]:
    """Return the numbers of every rank. All ranks must pass equally many."""
    group = group_of(group)
    if is_large(group):
        return [decode(data, list[int]) for data in gather(_encode_words(words), group)]
    mine = torch.tensor(words, dtype=torch.int64, device="cpu")
    gathered = [torch.empty_like(mine) for _ in range(dist.get_world_size(group))]
    gloo.wait(dist.all_gather(gathered, mine, group=group, async_op=True))
    return [numbers.tolist() for numbers in gathered]


def distinct_words(words: Sequence[int], group: Any) -> set[tuple[int, ...]]:
    """Return the different numbers that the ranks have passed. They must pass equally many."""
    if is_large(group):
        return {
            decode(data, tuple[int, ...]) for data in gather_merged(_encode_words(words), group)
        }
    return set(map(tuple, gather_words(words, group)))


def _encode_words(words: Sequence[int]) -> bytes:
    return encode([int(word) for word in words])


def maxima(some: Sequence[int], others: Sequence[int]) -> Sequence[int]:
    """Return the larger number at each position."""
    return [max(pair) for pair in zip(some, others, strict=True)]


def reduce_words(words: Sequence[int], combine: Combine, group: Any) -> Sequence[int]:
    """Return the combination of the numbers of all ranks, after log2(ranks) rounds of messages.

    The all-gather and the all-reduce of gloo both go round a ring, which takes a round for each
    rank. Here, each round doubles the number of ranks of which a rank has heard.

    Args:
        combine: its result must depend neither on the order of the ranks nor on repetitions.
    """
    group = group_of(group)
    if group.size() <= _MAX_IN_RING:
        return reduce(combine, gather_words(words, group), words)
    return _by_doubling(words, combine, lambda: group, _REDUCE_TAG, gloo.wait_for_message)


def add_words(words: Sequence[int], group: Any) -> Sequence[int]:
    """Return the sums of the numbers of all ranks, after as many rounds as `reduce_words` takes.

    A sum must count each rank once. So a rank keeps two sums over the ranks up to itself. That of
    the *window* doubles its length in each round. The other one grows by a window for each binary
    digit of the number of ranks (Bruck and Ho, "Efficient global combine operations in multi-port
    message-passing systems", 1993).
    """
    group = group_of(group)
    size, length = group.size(), len(words)
    if size <= _MAX_IN_RING or is_group_fake():
        sums = torch.tensor(words, dtype=torch.int64, device="cpu")
        return _numbers_after(dist.all_reduce(sums, group=group, async_op=True), sums)
    digits = map(int, reversed(f"{size:b}"))

    def combine(own: Sequence[int], received: Sequence[int]) -> Sequence[int]:
        window = own[:length]
        total = map(add, window, received[length:]) if next(digits) else own[length:]
        return [*map(add, window, received[:length]), *total]

    both = [*words, *[0] * length]
    found = _by_doubling(both, combine, lambda: group, _ADD_TAG, gloo.wait_for_message)
    return found[:length] if size.bit_count() == 1 else found[length:]


def is_sum_zero(number: int, group: Any) -> bool:
    """Return whether the numbers of all ranks add up to 0, modulo 2**64.

    This compares replicas in one reduction. The first holder of a value takes its digest away once
    for each other holder, and these add theirs.
    """
    high, low = add_words(divmod(number % (1 << 64), 1 << 32), group)  # so that no sum overflows
    return ((high << 32) + low) % (1 << 64) == 0


def _by_doubling(
    words: Sequence[int],
    combine: Combine,
    group: Callable[[], Any],
    tag: int,
    wait: Callable[[Any], None],
) -> Sequence[int]:
    """Do the rounds of `reduce_words`. A wait that never ends does not keep the group alive."""
    rank, size = group().rank(), group().size()
    for distance in (1 << number for number in range((size - 1).bit_length())):
        mine = torch.tensor(words, dtype=torch.int64, device="cpu")
        theirs = mine.clone()
        receiving = group().recv([theirs], (rank - distance) % size, tag)
        sending = group().send([mine], (rank + distance) % size, tag)
        wait(receiving)
        wait(sending)
        words = combine(words, theirs.tolist())
    return words


class MaximaQueue:
    """Finds maxima over all ranks like `reduce_words`, one after the other, in the background."""

    def __init__(self) -> None:
        self._backend: Any = None
        self._tasks: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def start(self, words: Sequence[int]) -> Callable[[], Sequence[int]]:
        """Give the numbers of this rank, and return a function that waits for the maxima."""
        backend = backend_of(group_of(None), "cpu")
        if backend.size() <= _MAX_IN_RING:
            found = torch.tensor(words, dtype=torch.int64, device="cpu")
            options = dist.AllreduceOptions()
            options.reduceOp = dist.ReduceOp(dist.ReduceOp.MAX)
            return partial(_numbers_after, backend.allreduce([found], options), found)
        if self._backend is None:
            start_thread("resilient-maxima", self._run)
        self._backend = backend
        done: Future[Sequence[int]] = Future()
        self._tasks.put((words, done))
        return partial(gloo.wait_for_thread, done)

    def close(self) -> None:
        """Release the group, and begin no further round."""
        self._backend = None
        self._tasks.put(None)

    def _run(self) -> None:
        failure = None  # after it, a message could meet one of another task
        for words, done in iter(self._tasks.get, None):
            if failure is None:
                try:
                    way = lambda: self._backend, _QUEUE_TAG, gloo.plain_wait
                    done.set_result(_by_doubling(words, maxima, *way))
                except Exception as error:
                    failure = RuntimeError(str(error))
            if failure is not None:
                done.set_exception(failure)


def _numbers_after(work: Any, found: torch.Tensor) -> Sequence[int]:
    gloo.wait(work)
    return found.tolist()


def is_equal_on_all_ranks(number: int) -> bool:
    """Return whether all ranks have passed the same number, which has at most 63 bits."""
    if is_large(None):
        highest, negated_lowest = reduce_words([number, -number], maxima, None)
        return highest == -negated_lowest
    extremes = torch.tensor([number, -number], dtype=torch.int64, device="cpu")
    gloo.wait(dist.all_reduce(extremes, dist.ReduceOp.MAX, group_of(None), async_op=True))
    return bool(extremes[0] == -extremes[1])


def gather(data: bytes, group: Any) -> list[bytes]:
    """Return the bytes of every rank. If all are short, this needs only one collective."""
    if is_large(own := group_of(group)):
        return _gather_by_doubling(data, own)
    data = len(data).to_bytes(_LENGTH_BYTES, "little") + data
    found = _gather_padded(data[:_HEAD_BYTES], _HEAD_BYTES, group)
    ends = [_LENGTH_BYTES + int.from_bytes(piece[:_LENGTH_BYTES], "little") for piece in found]
    if max(ends) > _HEAD_BYTES:
        found = _gather_padded(data, max(ends), group)
    return [piece[_LENGTH_BYTES:end] for piece, end in zip(found, ends, strict=True)]


def _gather_by_doubling(data: bytes, group: Any) -> list[bytes]:
    """Do the work of `gather` in a large group. A message has equal bytes only once.

    Each round doubles the window of the ranks up to this one (Bruck et al., "Efficient algorithms
    for all-to-all communications in multiport message-passing systems", 1997).
    """
    size, window = group.size(), [data]
    while len(window) < size:
        message = _encode_window(window[-(size - len(window)) :])
        blobs, order = decode(_pass_on(message, len(window), group), tuple[list[bytes], list[int]])
        window[:0] = map(blobs.__getitem__, order)
    first = size - 1 - group.rank()  # the place of rank 0
    return window[first:] + window[:first]


def _encode_window(blobs: Sequence[bytes]) -> bytes:
    """Return a message with each different blob, and with the order in which the blobs occur."""
    numbers = {blob: number for number, blob in enumerate(dict.fromkeys(blobs))}
    return encode([[*numbers], [*map(numbers.__getitem__, blobs)]])


def gather_merged(
    data: bytes, group: Any, merge: Callable[[Collection[bytes]], bytes] | None = None
) -> list[bytes]:
    """Return the different bytes that the ranks have passed, in ascending order.

    Args:
        merge: returns bytes that the caller accepts in place of several. With it, the messages stay
            short in a large group, even if all ranks differ. It may get the bytes of a rank twice.
    """
    if not is_large(group := group_of(group)):
        return sorted(set(gather(data, group)))
    found = {data}
    for number in range((group.size() - 1).bit_length()):
        found.update(decode(_pass_on(encode([*found]), 1 << number, group), list[bytes]))
        found = {merge(found)} if merge is not None and len(found) > 1 else found
    return sorted(found)


def _pass_on(data: bytes, distance: int, group: Any) -> bytes:
    """Call `pass_on` in a ring with this distance. The numbers of the ranks wrap around."""
    rank, size = group.rank(), group.size()
    return pass_on(data, (rank - distance) % size, (rank + distance) % size, group)


def pass_on(data: bytes, source: int, target: int, group: Any = None) -> bytes:
    """Send bytes to the rank `target`, and return the bytes that `source` has sent to this one.

    The length goes first, because gloo needs a buffer of the right size.
    """
    group = group_of(group)

    def exchange(mine: torch.Tensor, theirs: torch.Tensor) -> torch.Tensor:
        receiving = group.recv([theirs], source, _BYTES_TAG)
        sending = group.send([mine], target, _BYTES_TAG)
        gloo.wait_for_message(receiving)
        gloo.wait_for_message(sending)
        return theirs

    own_length = torch.tensor([len(data)], dtype=torch.int64, device="cpu")
    length = int(exchange(own_length, own_length.clone()))
    content = torch.frombuffer(bytearray(data), dtype=torch.uint8)
    return bytes(exchange(content, content.new_empty(length)).numpy())


def _gather_padded(data: bytes, size: int, group: Any) -> list[bytes]:
    group = group_of(group)
    mine = torch.frombuffer(bytearray(data.ljust(size, b"\0")), dtype=torch.uint8)
    gathered = [torch.empty_like(mine) for _ in range(dist.get_world_size(group))]
    gloo.wait(dist.all_gather(gathered, mine, group=group, async_op=True))
    return [piece.numpy().tobytes() for piece in gathered]


def gather_distinct(blobs: Sequence[bytes], group: Any) -> list[list[bytes]]:
    """Return the bytes of every rank, for each of these blobs. If several ranks have the same
    bytes, only one of them sends them."""
    if is_large(group := group_of(group)):
        return [_distinct_by_doubling(data, group) for data in blobs]
    words: list[int] = []
    for data in blobs:
        digest = hashlib.blake2b(data, digest_size=16).digest()
        halves = (int.from_bytes(digest[i : i + 8], "big", signed=True) for i in (0, 8))
        words += [len(data), *halves]
    keys = gather_words(words, group)
    return [
        _each_once(data, [tuple(key[3 * i : 3 * i + 3]) for key in keys], group)
        for i, data in enumerate(blobs)
    ]


def _distinct_by_doubling(data: bytes, group: Any) -> list[bytes]:
    """Do the work of `gather_distinct` in a large group, for one blob.

    The ranks first gather a key for each blob. A short blob is its own key, and a long one has a
    longer key with its digest. In the further rounds, the keys tell a sender which blobs its
    receiver has by now. So a rank receives each long blob at most once, and never its own one.
    """
    is_short = len(data) < _KEY_BYTES
    own = data if is_short else hashlib.blake2b(data, digest_size=_KEY_BYTES).digest()
    keys, rank, size = _gather_by_doubling(own, group), group.rank(), group.size()
    distinct = set(keys)
    found = {key: key for key in distinct if len(key) < _KEY_BYTES} | {own: data}
    if len(distinct) > 1 and _KEY_BYTES in map(len, distinct):
        for distance in (1 << number for number in range((size - 1).bit_length())):
            theirs = {keys[(rank + offset) % size] for offset in range(1, distance + 1)}
            lacking = (key for key in found.keys() - theirs if len(key) == _KEY_BYTES)
            message = encode({key: found[key] for key in lacking})
            found |= decode(_pass_on(message, distance, group), dict[bytes, bytes])
    return [found[key] for key in keys]


def broadcast(data: bytes, source: int, group: Any) -> bytes:
    """Return the bytes of one rank. The bytes of the other ranks are not sent."""
    if is_group_fake():
        return data
    is_source = group_of(group).rank() == source
    return gather_distinct([data if is_source else b""], group)[0][source]


def gather_grouped[Tag](
    own: Sequence[tuple[bytes, Tag]], kind: type[Tag], group: Any
) -> dict[bytes, list[Tag]]:
    """Return each blob that any rank has passed, with all of its tags, in the order of the ranks.

    Args:
        own: any number of blobs, each with a short tag of this kind. If several ranks have the
            same blobs, only one of them sends these.
        group: None: this process is alone.
    """
    blobs = sorted({data for data, _ in own})
    all_blobs, all_tags = [encode(blobs)], [encode([(blobs.index(data), tag) for data, tag in own])]
    if group is not None:
        (all_blobs,), all_tags = gather_distinct(all_blobs, group), gather(all_tags[0], group)
    decoded = {data: decode(data, list[bytes]) for data in set(all_blobs)}
    decoder = msgspec.msgpack.Decoder(list[tuple[int, kind]])  # type: ignore[valid-type]
    found: dict[bytes, list[Tag]] = {}
    for data, tags in zip(all_blobs, all_tags, strict=True):
        for index, tag in decoder.decode(tags):
            found.setdefault(decoded[data][index], []).append(tag)
    return found


def _each_once(data: bytes, keys: Sequence[tuple[int, ...]], group: Any) -> list[bytes]:
    """Return the bytes of every rank.

    Args:
        data: the bytes of this rank.
        keys: for each rank, the length and the digest of its bytes.
    """
    if len(set(keys)) == 1:  # this is usual
        return [data] * len(keys)
    found: dict[tuple[int, ...], bytes] = {}
    for rank, key in enumerate(keys):
        if key in found:
            continue
        content = torch.empty(key[0], dtype=torch.uint8)
        if key[0]:
            if dist.get_rank(group) == rank:
                content = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            gloo.wait(dist.broadcast(content, group=group, group_src=rank, async_op=True))
        found[key] = bytes(content.numpy())
    return [found[key] for key in keys]
