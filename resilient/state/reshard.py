"""Moves the state to the ranks of a new mesh, in bounded memory. The old state stays intact.

Each rank knows the old and the new sharding of all tensors (sharding.py). From these, it computes
which boxes of which tensors it sends, receives and copies (core/reshard.py). `reshard` carries out
this plan.

All messages of a plan have one common order. Every rank starts its messages in this order, and
waits for the oldest one first. So the oldest unfinished message has always been started by both of
its ranks, and there is no deadlock, however few messages fit into the memory. Small boxes for the
same rank share a message. Large boxes are sent directly from the old tensor, and received directly
into the new one, if they are contiguous there.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from resilient.core import reshard as core
from resilient.core.reshard import Box, ReshardPlan, TensorLayout, Transfer
from resilient.errors import CheckpointMissing, ConfigError
from resilient.state.encoding import dtype_of
from resilient.state.gather import gather, gather_words, group_of
from resilient.state.sharding import Layouts, State, exchange, layouts_of, memory_of
from resilient.state.snapshot import local_of

BUDGET_BYTES = 64 << 20
ALONE_BYTES = 256 << 10  # larger boxes get their own message, without a copy if possible
_ALIGNMENT = 16  # of boxes that share a message: the largest itemsize
_NAMES_SHOWN = 5


@dataclass(frozen=True)
class Held:
    """The parts of the old state that a rank has.

    Attributes:
        rank: its rank in the old generation. -1: it has no part of its own.
        state: its own part, with the tensors that the old sharding metadata describes.
        copies: the parts of other old ranks, by old rank. They may have local tensors instead of
            DTensors.
    """

    rank: int
    state: State
    copies: Mapping[int, State] = field(default_factory=dict)


class Moved(NamedTuple):
    """The result of `reshard` on this rank.

    Attributes:
        tables: the sharding metadata of the new state.
    """

    sent_bytes: int
    received_bytes: int
    copied_bytes: int
    tables: bytes = b""


class _Header(msgspec.Struct, frozen=True, array_like=True):
    """The report of a rank: its old rank, and the old ranks of which it has copies."""

    old_rank: int
    copies: list[int]
    node: int
    budget_bytes: int


def reshard(
    old: Layouts,
    held: Held | None,
    state: State,
    group: Any = None,
    *,
    node: int = 0,
    budget_bytes: int = BUDGET_BYTES,
    progress: Callable[[], None] = lambda: None,
) -> Moved:
    """Fill the new state from the parts that the ranks of the group have of the old one.
    Collective.

    Args:
        old: the old sharding, which must be the same on every rank.
        held: the parts that this rank has. None: it is a new rank.
        state: the new tensors, which are overwritten. They may use memory of the old state. Then
            they are first written to other memory of the same size, and copied at the end. Nothing
            is copied if a tensor keeps its part.
        node: the same number on all ranks of a node. A rank prefers to receive from its own node.
        budget_bytes: the largest size of all messages in flight on a rank, which is also the
            additional memory. The smallest value of all ranks is used.
        progress: is called after each message.

    Raises:
        ConfigError: the names or shapes differ from the old ones. All ranks raise this error.
        CheckpointMissing: no rank has some box. All ranks raise this error before anything is sent.
    Invariant: if this raises an error, the old state is unchanged, and the new state is unusable.
    """
    group = group_of(group)
    rank = dist.get_rank(group)
    tables = exchange(state, group)
    new = layouts_of(tables)
    sources = _match(old, new)
    header = _Header(
        -1 if held is None else held.rank,
        [] if held is None else sorted(held.copies),
        node,
        budget_bytes,
    )
    headers = [
        msgspec.msgpack.decode(data, type=_Header)
        for data in gather(msgspec.msgpack.encode(header), group)
    ]
    where: dict[int, list[int]] = {
        h.old_rank: [r] for r, h in enumerate(headers) if h.old_rank >= 0
    }
    for other, header in enumerate(headers):
        for copied in header.copies:
            where.setdefault(copied, []).append(other)
    plan = core.plan(
        {name: old.tensors[source] for name, source in sources.items()},
        new.tensors,
        core.World([h.node for h in headers], where),
        rank,
    )
    _refuse_missing(plan, group)
    memory = _Memory(old, new, sources, held, state, rank)
    moved = _carry_out(plan, memory, group, min(h.budget_bytes for h in headers), progress)
    gather_words([0], group)  # all ranks have received everything, so old tensors may be written
    memory.finish()
    return moved._replace(tables=tables)


def _match(old: Layouts, new: Layouts) -> dict[str, str]:
    """Return the old name of each new tensor.

    Raises:
        ConfigError: there are other names or shapes than before.
    """
    found = {name: old.find(name) for name in new.tensors}
    fresh = sorted(name for name, source in found.items() if source is None)
    used = set(found.values())
    gone = sorted(name for name in old.tensors if name not in used and new.find(name) is None)
    if fresh or gone:
        problems = [
            f"{text} {_some(names)}" for text, names in (("new:", fresh), ("gone:", gone)) if names
        ]
        raise ConfigError(
            "the model or its optimizer has other tensors than the state that is to be resharded: "
            f"{'; '.join(problems)}; build the same model, under the same names"
        )
    for name, source in found.items():
        assert source is not None
        was, now = old.tensors[source].grid.shape, new.tensors[name].grid.shape
        if was != now:
            raise ConfigError(
                f"{name} was of shape {was} and is now of shape {now}: build the same model"
            )
    return {name: source for name, source in found.items() if source is not None}


def _some(names: Sequence[str]) -> str:
    """Return a text with the first names."""
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(names[:_NAMES_SHOWN]) + more


def _refuse_missing(plan: ReshardPlan, group: Any) -> None:
    """Raise CheckpointMissing on all ranks if a rank needs a box that no rank has."""
    text = ""
    if plan.missing:
        name, box = plan.missing[0]
        more = f" and {len(plan.missing) - 1} more" if len(plan.missing) > 1 else ""
        text = f"no remaining rank has {name}{core.show(box)}{more}"
    for rank, problem in enumerate(gather(text.encode(), group)):
        if problem:
            raise CheckpointMissing(f"{problem.decode()}, which rank {rank} needs")


class _Memory:
    """Finds the memory of boxes in the old and new tensors of this rank."""

    def __init__(
        self,
        old: Layouts,
        new: Layouts,
        sources: Mapping[str, str],
        held: Held | None,
        state: State,
        rank: int,
    ) -> None:
        self._old, self._new, self._sources, self._rank = old, new, sources, rank
        self._held: dict[int, State] = {}
        if held is not None:
            self._held = {**held.copies, held.rank: held.state}
        self._old_locals: dict[tuple[int, str], Tensor] = {}
        self._state = state
        self._targets: dict[str, Tensor] = {}
        self._shadows: list[tuple[Tensor, Tensor]] = []
        self._old_memory = {
            local_of(tensor).untyped_storage().data_ptr()
            for part in self._held.values()
            for tensor in part.values()
        }

    def dtype(self, name: str) -> torch.dtype:
        """Return the dtype in which a tensor is sent, which is its old one."""
        return dtype_of(self._old.tensors[self._sources[name]].dtype)

    def source(self, name: str, box: Box, held: int) -> Tensor:
        """Return a box of an old tensor.

        Args:
            held: the old rank whose part contains the box.
        """
        return _narrow(
            self._old_local(name, held),
            core.within(self._layout(name).grid.spans_of(held), box),
        )

    def target(self, name: str, box: Box) -> Tensor:
        """Return the memory of a box in a new tensor."""
        spans = self._new.tensors[name].grid.spans_of(self._rank)
        return _narrow(self._target(name), core.within(spans, box))

    def keep(self, name: str, held: int) -> int:
        """Use the part of an old rank for a new tensor with the same elements.

        Returns:
            The number of bytes that had to be copied. 0: the new tensor already uses the same
            memory.
        """
        was, now = self._old_local(name, held), local_of(self._state[name])
        if memory_of(was) == memory_of(now) or not now.numel():
            return 0
        self._target(name).copy_(was)
        return now.nbytes

    def finish(self) -> None:
        """Copy the new tensors that use memory of the old state to their place."""
        for tensor, shadow in self._shadows:
            tensor.copy_(shadow)

    def _layout(self, name: str) -> TensorLayout:
        return self._old.tensors[self._sources[name]]

    def _old_local(self, name: str, held: int) -> Tensor:
        found = self._old_locals.get((held, name))
        if found is None:
            found = local_of(self._held[held][self._sources[name]])
            self._old_locals[held, name] = found
        return found

    def _target(self, name: str) -> Tensor:
        """Return the memory into which a new tensor is written. If the tensor uses memory of the
        old state, this is other memory, until `finish`."""
        found = self._targets.get(name)
        if found is None:
            found = local_of(self._state[name])
            if found.numel() and found.untyped_storage().data_ptr() in self._old_memory:
                shadow = torch.empty_like(found)
                self._shadows.append((found, shadow))
                found = shadow
            self._targets[name] = found
        return found


def _narrow(tensor: Tensor, box: Box) -> Tensor:
    """Return a view of a box in a tensor."""
    for dim, (start, stop) in enumerate(box):
        if stop - start != tensor.shape[dim]:
            tensor = tensor.narrow(dim, start, stop - start)
    return tensor


class _BoxInMessage(NamedTuple):
    """A box in a message. `offset` is the position of its first byte there."""

    name: str
    box: Box
    held: int
    offset: int
    num_bytes: int


@dataclass
class _Message:
    """A message to or from another rank. `order` is the same on both ranks."""

    order: tuple[tuple[int, ...], int]
    peer: int
    is_send: bool
    parts: list[_BoxInMessage]
    num_bytes: int


def _messages(
    transfers: Sequence[Transfer], is_send: bool, itemsize: Callable[[str], int], most: int
) -> Iterator[_Message]:
    """Combine the sends, or the receives, of a rank into messages.

    Both ranks of a message call this with the same boxes in the same order, so they get the same
    messages.

    Args:
        itemsize: returns the size of an element of a tensor.
        most: the largest size of a message in bytes.
    """
    open_to: dict[int, _Message] = {}
    for transfer in transfers:
        size = itemsize(transfer.name)
        for index, box in enumerate(core.cut(transfer.box, max(1, most // size))):
            num_bytes = core.size_of(box) * size
            order = transfer.order, index
            part = _BoxInMessage(transfer.name, box, transfer.held, 0, num_bytes)
            if num_bytes >= min(ALONE_BYTES, most):
                yield _Message(order, transfer.peer, is_send, [part], num_bytes)
                continue
            message = open_to.get(transfer.peer)
            if message is not None:
                offset = -(-message.num_bytes // _ALIGNMENT) * _ALIGNMENT
                if offset + num_bytes <= most:
                    message.parts.append(part._replace(offset=offset))
                    message.num_bytes = offset + num_bytes
                    continue
                yield message
            open_to[transfer.peer] = _Message(order, transfer.peer, is_send, [part], num_bytes)
    yield from open_to.values()


def _carry_out(
    plan: ReshardPlan, memory: _Memory, group: Any, budget_bytes: int, progress: Callable[[], None]
) -> Moved:
    """Send, receive and copy all boxes of the plan."""
    most = max(budget_bytes // 8, _ALIGNMENT)

    def itemsize(name: str) -> int:
        return memory.dtype(name).itemsize

    messages = [
        *_messages(plan.sends, True, itemsize, most),
        *_messages(plan.receives, False, itemsize, most),
    ]
    messages.sort(key=lambda message: message.order)
    wire = _MessageSender(group, memory, most)
    in_flight: deque[tuple[_Message, Any, Tensor | None]] = deque()
    num_bytes = 0
    copied = 0
    copies = _copies(plan, memory, most)
    todo = deque(messages)
    with torch.no_grad():
        while todo or in_flight:
            while todo and (not in_flight or num_bytes + todo[0].num_bytes <= budget_bytes):
                message = todo.popleft()
                in_flight.append((message, *wire.post(message)))
                num_bytes += message.num_bytes
            copied += next(copies, 0)  # while messages are in flight
            message, work, staged = in_flight.popleft()
            work.wait()
            wire.done(message, staged)
            num_bytes -= message.num_bytes
            progress()
        copied += sum(copies)
    sent, received = (
        sum(part.num_bytes for m in messages if m.is_send is is_send for part in m.parts)
        for is_send in (True, False)
    )
    return Moved(sent, received, copied)


def _copies(plan: ReshardPlan, memory: _Memory, most: int) -> Iterator[int]:
    """Copy the boxes that the rank already has, about `most` bytes at a time. Yield the number of
    bytes."""
    copied = 0
    for name, held in plan.kept.items():
        copied += memory.keep(name, held)
        if copied >= most // 2:
            yield copied
            copied = 0
    for copy in plan.copies:
        for box in core.cut(copy.box, max(1, most // memory.dtype(copy.name).itemsize)):
            target = memory.target(copy.name, box)
            target.copy_(memory.source(copy.name, box, copy.held))
            copied += target.nbytes
            if copied >= most // 2:
                yield copied
                copied = 0
    yield copied


class _MessageSender:
    """Starts messages, and completes them. If a message needs a copy, the copy is in host
    memory."""

    def __init__(self, group: Any, memory: _Memory, most: int) -> None:
        self._group = group
        self._memory = memory
        self._most = most
        self._free: list[Tensor] = []

    def post(self, message: _Message) -> tuple[Any, Tensor | None]:
        """Start a message. Return its work object, and the memory of the copy if there is one."""
        direct = self._direct(message)
        staged = None if direct is not None else self._stage()
        data = direct if staged is None else staged[: message.num_bytes]
        assert data is not None
        if not message.is_send:
            return dist.irecv(data, group=self._group, group_src=message.peer), staged
        if staged is not None:
            for part in message.parts:
                source = self._memory.source(part.name, part.box, part.held)
                _view(staged, part, source.dtype, source.shape).copy_(source)
        return dist.isend(data, group=self._group, group_dst=message.peer), staged

    def done(self, message: _Message, staged: Tensor | None) -> None:
        """Complete a message: write received boxes to their tensors, and free the copy."""
        if staged is None:
            return
        if not message.is_send:
            for part in message.parts:
                target = self._memory.target(part.name, part.box)
                target.copy_(_view(staged, part, self._memory.dtype(part.name), target.shape))
        self._free.append(staged)

    def _stage(self) -> Tensor:
        """Return memory for the copy of a message."""
        if self._free:
            return self._free.pop()
        return torch.empty(self._most, dtype=torch.uint8, device="cpu")

    def _direct(self, message: _Message) -> Tensor | None:
        """Return the memory of the only box in a message as bytes. None: the message needs a
        copy."""
        if len(message.parts) > 1:
            return None
        (part,) = message.parts
        if message.is_send:
            tensor = self._memory.source(part.name, part.box, part.held)
        else:
            tensor = self._memory.target(part.name, part.box)
            if tensor.dtype != self._memory.dtype(part.name):
                return None
        if not tensor.is_cpu or not tensor.is_contiguous():
            return None
        if tensor.is_conj() or tensor.is_neg():
            return None
        # `reshape` may keep the stride of a single element. Then `view` would raise an error.
        return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def _view(staged: Tensor, part: _BoxInMessage, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    """Return a box in the copy of a message as a tensor."""
    return staged[part.offset : part.offset + part.num_bytes].view(dtype).view(shape)
