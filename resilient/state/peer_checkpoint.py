"""Copies shards of the state to the host memory of other ranks, so that they survive the loss of a
node.

This is done for shards that only one node has. If there is only one node, it is done for shards
that only one rank has. core/peer_placement.py chooses the rank that keeps each copy.

In a *round*, every rank copies its own part of the state to host memory, at the same step. Then it
sends the copy in the background. A round ends when the copies of all ranks have arrived. Only then
is the memory of the round before used again. So if a fault interrupts a round, all copies of the
round before are still there.

Rounds begin at the same step on every rank, because at the end of each round, the ranks agree on
the interval after the next one. If a round has not ended when the next one is due, the rank waits.
"""

from __future__ import annotations

import math
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from resilient.core import peer_placement as core
from resilient.errors import CheckpointCorrupt
from resilient.state.encoding import decode, encode
from resilient.state.sharding import Part, ShardPlacement, StateTensor, dtype_of
from resilient.state.snapshot import Tensors, ToHost, local_of

CHUNK_BYTES = 16 << 20
FIRST_INTERVAL = 8  # steps
SHARE = 0.01  # of the training time that the copies may cost
_ALIGNMENT = 16
_END_TIMEOUT_S = 10.0


class Spec(NamedTuple):
    """The place of a tensor in a flat memory. `start` is the position of its first byte."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    start: int


def lay_out(tensors: Mapping[str, Tensor]) -> tuple[list[Spec], int]:
    """Return where these tensors are in a flat memory, and the size of the memory in bytes."""
    specs, end = [], 0
    for name, t in tensors.items():
        specs.append(Spec(name, str(t.dtype).removeprefix("torch."), tuple(t.shape), end))
        end += -(-t.nbytes // _ALIGNMENT) * _ALIGNMENT
    return specs, end


def views_of(flat: Tensor, specs: Iterable[Spec]) -> Tensors:
    """Return the tensors in a flat memory, by name."""
    views = {}
    for spec in specs:
        dtype = dtype_of(spec.dtype)
        num_bytes = dtype.itemsize * math.prod(spec.shape)
        part = flat[spec.start : spec.start + num_bytes]
        views[spec.name] = part.view(dtype).view(spec.shape)
    return views


class Stored:
    """Host memory for one part of the state.

    Attributes:
        copying: copies from a device that are still in progress.
        flat: the memory.
        specs: the tensors in it.
    """

    def __init__(self) -> None:
        self.copying = ToHost()
        self.flat = torch.empty(0, dtype=torch.uint8)
        self.specs: list[Spec] = []
        self._layout: list[Any] = []

    def take(self, tensors: Mapping[str, Tensor]) -> None:
        """Copy tensors into this memory. For a DTensor, copy the part of this rank.

        Copies from a device may still be in progress when this returns; see `copying`.
        """
        locals_ = {name: local_of(tensor) for name, tensor in tensors.items()}
        layout = [(name, t.dtype, t.shape) for name, t in locals_.items()]
        if layout != self._layout:
            self.specs, end = lay_out(locals_)
            on_device = any(t.device.type != "cpu" for t in locals_.values())
            self.flat = torch.zeros(end, dtype=torch.uint8, pin_memory=on_device)
            self._layout = layout
        self.copying.start(list(zip(self.tensors().values(), locals_.values(), strict=True)))

    def tensors(self) -> Tensors:
        """Return the tensors in this memory, by name."""
        return views_of(self.flat, self.specs)


@dataclass
class Copy:
    """A copy of one rank's part of the state.

    Attributes:
        placement: the sharding of the state, and the rank that the part belongs to.
        stored: the tensors.
        metadata: everything else, encoded by `encode_metadata`.
    """

    placement: ShardPlacement
    step: int
    generation: int
    stored: Stored
    metadata: bytes = b""

    def part(self) -> Part:
        """Return the part itself. It uses the memory of the copy."""
        tree, others, states, rng = decode(self.metadata)
        found = {
            key: torch.frombuffer(bytearray(content), dtype=dtype_of(dtype)).view(shape)
            if content
            else torch.empty(shape, dtype=dtype_of(dtype))
            for key, dtype, shape, content in others
        }
        described = tuple(StateTensor(name, dtype, tuple(shape)) for name, dtype, shape in states)
        return Part(self.stored.tensors(), described, tree, found, rng or None)


def encode_metadata(part: Part) -> bytes:
    """Encode everything in a part except its tensors."""
    others = [
        [
            key,
            str(t.dtype).removeprefix("torch."),
            list(t.shape),
            bytes(t.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()),
        ]
        for key, t in part.others.items()
    ]
    states = [[name, dtype, list(shape)] for name, dtype, shape in part.states]
    return encode([dict(part.tree), others, states, part.rng or b""])


def send_copy(copy: Copy, put: Callable[[Tensor], object]) -> None:
    """Send a copy to another process.

    Args:
        put: sends a tensor to this process.
    """
    copy.stored.copying.wait()
    specs = encode([list(spec) for spec in copy.stored.specs])
    flat = copy.stored.flat
    checksum = _checksum(flat, copy.metadata)
    put(torch.tensor([copy.step, len(copy.metadata), len(specs), flat.numel(), checksum]))
    put(torch.frombuffer(bytearray(copy.metadata + specs), dtype=torch.uint8))
    for chunk in flat.split(CHUNK_BYTES) if flat.numel() else ():
        put(chunk)


def receive_copy(
    get: Callable[[Tensor], object], placement: ShardPlacement, generation: int, stored: Stored
) -> Copy:
    """Receive a copy that another process sends with `send_copy`.

    Args:
        get: receives into a tensor.
        placement: the sharding of the state, and the rank that the part belongs to.
        stored: memory for the copy.

    Raises:
        CheckpointCorrupt: the checksum is wrong.
    """
    head = torch.zeros(5, dtype=torch.int64)
    get(head)
    step, num_metadata, num_specs, num_flat, checksum = head.tolist()
    metadata = torch.empty(num_metadata + num_specs, dtype=torch.uint8)
    get(metadata)
    data = bytes(metadata.numpy())
    stored.specs = [
        Spec(name, dtype, tuple(shape), start)
        for name, dtype, shape, start in decode(data[num_metadata:])
    ]
    if stored.flat.numel() != num_flat:
        stored.flat = torch.empty(num_flat, dtype=torch.uint8)
    for chunk in stored.flat.split(CHUNK_BYTES) if num_flat else ():
        get(chunk)
    if _checksum(stored.flat, data[:num_metadata]) != checksum:
        raise CheckpointCorrupt(
            f"the copy of rank {placement.rank}'s state at step {step} was damaged on its way",
            step=step,
        )
    return Copy(placement, step, generation, stored, data[:num_metadata])


def _checksum(flat: Tensor, metadata: bytes) -> int:
    data: Any = flat.numpy()
    return zlib.crc32(metadata, zlib.crc32(data))


class _Ring(NamedTuple):
    """The ranks to which this rank sends its copy, and those whose copies it keeps."""

    to: tuple[int, ...]
    sources: tuple[int, ...]


class PeerCopies:
    """The peer checkpoints of one generation. All ranks create this object together. Collective.

    Args:
        placements: for each rank, its place in the sharding.
        nodes: for each rank, a number for its node.
        num_bytes: for each rank, the size of its part of the state.
        every: steps between two rounds. None: this is computed, so that rounds cost at most 1 % of
            the time.
        last: the interval of the generation before, which must be equal on all ranks. None: there
            was none.

    Attributes:
        is_needed: some shard needs a copy. Otherwise, there must be no rounds.
        num_bytes: the bytes that this rank sends in a round.
    """

    def __init__(
        self,
        placements: Sequence[ShardPlacement],
        nodes: Sequence[int],
        num_bytes: Sequence[int],
        *,
        rank: int,
        generation: int,
        every: int | None,
        last: int | None,
    ) -> None:
        self._placements, self._rank, self._generation = placements, rank, generation
        self._every = every
        source_ranks: dict[int, list[int]] = {}
        for other, placement in enumerate(placements):
            source_ranks.setdefault(placement.shard, []).append(other)
        sizes = {shard: num_bytes[ranks[0]] for shard, ranks in source_ranks.items()}
        copies = core.place(source_ranks, [str(node) for node in nodes], num_bytes=sizes)
        self.is_needed = bool(copies)
        self.num_bytes = sum(copy.num_bytes for copy in copies if copy.source == rank)
        self._ring = _Ring(
            tuple(copy.target for copy in copies if copy.source == rank),
            tuple(copy.source for copy in copies if copy.target == rank),
        )
        self._group: Any = None
        self._interval = every or last or FIRST_INTERVAL
        if self.is_needed:
            self._group = dist.new_group(backend="gloo")
        self._due = 0  # the step of the next round
        self._whole: list[Copy] = []  # the copies of the last complete round
        self._fresh: list[Copy] = []  # copies of the round in progress that are complete here
        self._free: dict[int, list[Stored]] = {}  # memory to use again, by the rank that is copied
        self._lock = threading.Lock()
        self._round: threading.Thread | None = None
        self._error: BaseException | None = None
        self._ended = False
        self._foreground_s = 0.0
        self._step_began_s = time.monotonic()
        self._step_s = 0.0

    # ------------------------------------------------------------ at each commit

    @property
    def interval(self) -> int:
        """Steps between two rounds."""
        return self._interval

    @property
    def is_whole(self) -> bool:
        """Whether a round is complete, so that copies from older generations are not needed any
        more."""
        return bool(self._whole)

    def is_due(self, step: int) -> bool:
        """Return whether a round begins at this step. Call this once at each step, because it also
        measures the time between two steps."""
        now_s = time.monotonic()
        self._step_s, self._step_began_s = now_s - self._step_began_s, now_s
        return step >= self._due

    def begin(self, step: int, part: Part) -> None:
        """Begin a round. If the last one is still in progress, wait for it, and raise its error if
        it has failed.

        Copies from a device may still be in progress when this returns; see `wait_for_copies`.
        """
        began_s = time.monotonic()
        self.wait()
        self._due = step + self._interval
        stored = self._memory(self._rank)
        stored.take(part.tensors)
        own = Copy(
            self._placements[self._rank], step, self._generation, stored, encode_metadata(part)
        )
        with self._lock:
            self._fresh = [own]
        self._foreground_s = time.monotonic() - began_s
        self._round = threading.Thread(
            target=self._run, args=(own,), name="resilient-copies", daemon=True
        )
        self._round.start()

    def wait_for_copies(self) -> None:
        """Make each device wait for the copies that are in progress, so that the state may be
        modified."""
        for copy in self._fresh:
            copy.stored.copying.wait_for_copies()

    def wait(self) -> None:
        """Wait for the round in progress, and raise its error if it has failed."""
        if self._round is not None:
            self._round.join()
            self._round = None
        if self._error is not None:
            raise self._error

    def _memory(self, source: int) -> Stored:
        """Return memory for a copy of this rank's part."""
        free = self._free.setdefault(source, [])
        return free.pop() if free else Stored()

    # ------------------------------------------------------------ in the background

    def _run(self, own: Copy) -> None:
        """Send this rank's copy and receive those of others, in a background thread."""
        try:
            began_s = time.monotonic()
            receivers = [
                threading.Thread(target=self._receive, args=(source, own.step), daemon=True)
                for source in self._ring.sources
            ]
            for thread in receivers:
                thread.start()
            for target in self._ring.to:
                send_copy(own, partial(self._put, target))
            for thread in receivers:
                thread.join()
            if self._error is not None:
                return
            cost_s = self._foreground_s + time.monotonic() - began_s
            self._close_round(cost_s)
        except BaseException as error:
            self._error = error

    def _close_round(self, cost_s: float) -> None:
        """Wait until all copies have arrived on all ranks, and agree on the interval. After that,
        the memory of the round before can be used again."""
        words = torch.tensor([cost_s, -max(self._step_s, 1e-6)], dtype=torch.float64)
        dist.all_reduce(words, op=dist.ReduceOp.MAX, group=self._group)
        cost_s, step_s = float(words[0]), -float(words[1])
        if self._every is None:
            self._interval = core.interval(cost_s, step_s, SHARE, last=self._interval)
        with self._lock:
            if self._ended:
                return
            old, self._whole, self._fresh = self._whole, self._fresh, []
            for copy in old:
                self._free.setdefault(copy.placement.rank, []).append(copy.stored)

    def _put(self, target: int, data: Tensor) -> None:
        dist.send(data, group=self._group, group_dst=target)

    def _receive(self, source: int, step: int) -> None:
        try:
            copy = receive_copy(
                lambda data: dist.recv(data, group=self._group, group_src=source),
                self._placements[source],
                self._generation,
                self._memory(source),
            )
            if copy.step != step:
                raise CheckpointCorrupt(
                    f"rank {source} copied step {copy.step}, and this rank step {step}", step=step
                )
            with self._lock:
                if not self._ended:
                    self._fresh.append(copy)
        except BaseException as error:
            self._error = error

    # ------------------------------------------------------------ the end

    def held(self) -> list[Copy]:
        """Return the complete copies, newest first. No further round begins or ends after this."""
        with self._lock:
            self._ended = True
            found = [*self._fresh, *self._whole]
        for copy in found:
            copy.stored.copying.wait()
        return found

    def leave(self) -> None:
        """End the rounds, because the generation has ended."""
        with self._lock:
            self._ended = True
        if self._round is not None:
            self._round.join(_END_TIMEOUT_S)
        self._round = self._group = None
