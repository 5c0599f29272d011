"""Moves tensors between ranks, in bounded memory. Every state that a rank receives comes this way.

`carry_out` follows a plan of state/moving/reshard_plan.py, which says which boxes of which tensors
a rank sends, receives and copies. `copy_parts` makes the plan if nothing has to be cut: some ranks
have a part of the state, and others get it as a whole. reshard.py makes the plan for a new mesh.

All messages of a plan have one common order. Every rank starts its messages in this order, and
waits for the oldest one first. So the oldest unfinished message has always been started by both of
its ranks, and there is no deadlock, however few messages fit into the memory. Small boxes for the
same rank share a message. Large boxes are sent directly from the old tensor, and received directly
into the new one, if they are contiguous there. On GPUs, they go from device to device.

Within a node, `copy_parts` lets the receiver read host memory by itself; see direct.py.
"""

from collections import Counter, deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, compress, groupby
from typing import Any, NamedTuple

import torch
from torch import Tensor

from resilient.core.state.boxes import Box, Even, cut, size_of, within
from resilient.core.state.encoding import decode, dtype_of, encode
from resilient.core.state.gather import group_of
from resilient.core.state.manifest import Entry, Manifest, Metadata, Scope
from resilient.core.state.moving import direct, reshard_plan
from resilient.core.state.moving.reshard_plan import (
    Grid,
    Holders,
    ReshardPlan,
    TensorLayout,
    Transfer,
)
from resilient.core.state.moving.routes import Route
from resilient.core.state.parts import Hashes, Part
from resilient.core.state.snapshot import Tensors, local_of, narrow
from resilient.core.state.tensor_memory import is_own_memory, take_over
from resilient.core.torch_private import gloo
from resilient.core.torch_private.process_groups import backend_of
from resilient.core.torch_private.tensors import local_tensor

BUDGET_BYTES = 64 << 20
"""The largest size of all messages in flight on a rank, which is also the additional memory."""

ALONE_BYTES = 256 << 10  # larger boxes get their own message, without a copy if possible
MIN_READ_BYTES = 1 << 20  # for less, a shared message is faster than the three of direct.py
READ_BYTES = 256 << 20  # after about this much, the ranks show progress, and notice an abort
_ALIGNMENT = 16  # of boxes that share a message: the largest itemsize

Memory = Callable[[str, Entry], Tensor]
"""A function that returns the tensor to receive into, given its name and its entry."""


def new_memory(name: str, entry: Entry) -> Tensor:
    """Return a new tensor in host memory; see `Memory`."""
    return entry.empty()


class Link(NamedTuple):
    """The connections between the ranks of a group.

    Attributes:
        host: a backend of gloo. None: this process is alone.
        device: a backend of NCCL. None: the tensors go through gloo, too.
        confirm: all ranks call this after their messages. It raises an exception if NCCL may have
            delivered wrong values, because it was aborted.
        progress: is called after each message.
    """

    host: Any
    device: Any = None
    confirm: Callable[[], None] = lambda: None
    progress: Callable[[], None] = lambda: None

    @property
    def rank(self) -> int:
        return 0 if self.host is None else int(self.host.rank())

    @staticmethod
    def of(group: Any) -> Link:
        """Return the link of a process group."""
        device = None if group is None else backend_of(group, "cuda")
        has_nccl = device is not None and device.name() != "gloo"
        return Link(backend_of(group_of(group), "cpu"), device if has_nccl else None)


class Moved(NamedTuple):
    """The bytes that one rank has moved."""

    sent_bytes: int
    received_bytes: int
    copied_bytes: int


def copy_parts(
    parts: Mapping[int, Part],
    routes: Mapping[int, Route],
    link: Link,
    memory: Memory = new_memory,
    nodes: Sequence[int] = (),
) -> dict[int, Part]:
    """Send whole parts on their routes, all at once. Return those that this rank has received.

    The senders share the work for the tensors with the scope SHARED. Everything else may differ
    between them, so it comes from the first one. Call `link.confirm` afterwards.

    Args:
        parts, routes: by shard. Nobody may write to the tensors of the parts until this returns.
        memory: returns the place of each tensor on a receiver. It is called for all tensors before
            the first one is overwritten, and its errors are raised here.
        nodes: the node of each rank. A rank prefers to receive from its own node.
    """
    rank, received = link.rank, {}
    old, new, held, targets = {}, {}, {}, {}
    for shard, (senders, receivers) in sorted(routes.items()):
        if rank not in senders and rank not in receivers:
            continue
        if rank == senders[0]:
            manifest, metadata, _, hashes = parts[shard]
            _send_bytes(encode([manifest, metadata, hashes]), [*senders[1:], *receivers], link.host)
        else:
            description = _receive_bytes(senders[0], link.host)
            manifest, metadata, hashes = decode(description, tuple[Manifest, Metadata, Hashes])
        if rank in receivers:
            tensors = {name: memory(name, entry) for name, entry in manifest.entries.items()}
            received[shard] = Part(manifest, metadata, tensors, hashes)
        own = (received if rank in receivers else parts)[shard].tensors
        of_all, of_first, wanting = (
            Holders([ranks]) for ranks in (senders, senders[:1], receivers)
        )
        for name, entry in manifest.entries.items():
            label, itemsize = f"{name} {shard}", dtype_of(entry.dtype).itemsize
            splits = [Even(size, 1) for size in entry.local_shape]
            holders = of_all if entry.scope is Scope.SHARED else of_first
            old[label] = TensorLayout(entry.dtype, itemsize, Grid(splits, holders))
            new[label] = TensorLayout(entry.dtype, itemsize, Grid(splits, wanting))
            if rank in receivers:
                targets[label] = own[name]
            elif name in own:
                held[label] = own[name]
    where = {sender: [sender] for senders, _ in routes.values() for sender in senders}
    nodes = nodes or [0] * link.host.size()
    plan = reshard_plan.plan(old, new, reshard_plan.World(nodes, where), rank)
    boxes = Boxes(old, new, {rank: held}, targets, rank)
    carry_out(_read_within_node(plan, boxes, link, nodes), boxes, link)
    return received


def _read_within_node(
    plan: ReshardPlan, boxes: Boxes, link: Link, nodes: Sequence[int]
) -> ReshardPlan:
    """Move what a rank can read from another one of its node, and return the rest of the plan."""
    if link.device is not None:
        return plan
    rank, done = link.rank, set[tuple[int, ...]]()
    by_pair: dict[tuple[int, int], list[Transfer]] = {}
    for transfer in plan.sends:
        by_pair.setdefault((rank, transfer.peer), []).append(transfer)
    for transfer in plan.receives:
        by_pair.setdefault((transfer.peer, rank), []).append(transfer)

    def size(transfer: Transfer) -> int:
        return size_of(transfer.box) * boxes.dtype(transfer.name).itemsize

    # Any common order prevents a deadlock. In this one, different pairs work at the same time.
    for sender, receiver in sorted(by_pair, key=lambda pair: (pair[1] - pair[0], pair)):
        transfers, is_send = by_pair[sender, receiver], sender == rank
        ends = list(accumulate(map(size, transfers)))
        if nodes[sender] != nodes[receiver] or ends[-1] < MIN_READ_BYTES:
            continue
        move = direct.offer if is_send else direct.take
        for _, pairs in groupby(zip(ends, transfers, strict=True), lambda p: p[0] // READ_BYTES):
            some = [transfer for _, transfer in pairs]
            tensors = [_bytes_of(transfer, is_send, boxes, "cpu") for transfer in some]
            are_read = move(tensors, some[0].peer, link.host)
            done.update(transfer.order for transfer in compress(some, are_read))
            link.progress()
    sends, receives = (
        [one for one in transfers if one.order not in done]
        for transfers in (plan.sends, plan.receives)
    )
    return plan._replace(sends=sends, receives=receives)


def _send_bytes(data: bytes, ranks: Sequence[int], backend: Any) -> None:
    content = torch.frombuffer(bytearray(data), dtype=torch.uint8)
    parts = torch.tensor([len(data)], device="cpu"), content
    for work in [backend.send([part], rank, 0) for rank in ranks for part in parts]:
        gloo.wait_for_message(work)


def _receive_bytes(rank: int, backend: Any) -> bytes:
    length = torch.zeros(1, dtype=torch.int64, device="cpu")
    gloo.wait_for_message(backend.recv([length], rank, 0))
    content = torch.empty(int(length), dtype=torch.uint8, device="cpu")
    gloo.wait_for_message(backend.recv([content], rank, 0))
    return bytes(content.numpy())


# ---------------------------------------------------------------- the memory of boxes


def is_hollow(tensor: Tensor) -> bool:
    """Return whether a tensor has elements, but no memory yet. It gets some when it is filled."""
    return bool(tensor.numel()) and not tensor.untyped_storage().nbytes()


class Boxes:
    """Finds the memory of boxes in the old and new tensors of this rank.

    Args:
        old, new: the sharding of each tensor, by its new name.
        held: the old tensors by their new names, for each old rank whose part this rank has. A
            tensor is removed when it is not needed any more.
        state: the new tensors. They may be hollow, or use memory of the old state.
    """

    def __init__(
        self,
        old: Mapping[str, TensorLayout],
        new: Mapping[str, TensorLayout],
        held: Mapping[int, Tensors],
        state: Mapping[str, Tensor],
        rank: int,
    ) -> None:
        self._old, self._new, self._held, self._state, self._rank = old, new, held, state, rank
        self._targets: Tensors = {}
        self._shadows: list[tuple[Tensor, Tensor]] = []
        olds = (local_of(tensor) for part in held.values() for tensor in part.values())
        news = {local_of(tensor).untyped_storage().data_ptr() for tensor in state.values()}
        self._in_both = news.intersection(
            tensor.untyped_storage().data_ptr() for tensor in olds
        ) - {0}

    def dtype(self, name: str) -> torch.dtype:
        """Return the dtype in which a tensor is sent, which is its old one."""
        return dtype_of(self._old[name].dtype)

    def source(self, name: str, box: Box, held: int) -> Tensor:
        """Return a box of an old tensor, from the part of the old rank `held`."""
        spans = self._old[name].grid.spans_of(held)
        return narrow(local_of(self._held[held][name]), within(spans, box))

    def target(self, name: str, box: Box) -> Tensor:
        """Return the memory of a box in a new tensor."""
        spans = self._new[name].grid.spans_of(self._rank)
        return narrow(self._target(name), within(spans, box))

    def keep(self, name: str, held: int) -> int:
        """Use the part of an old rank for a new tensor with the same elements.

        Returns:
            The number of bytes that had to be copied. 0: the new tensor uses the old memory.
        """
        was, now = local_of(self._held[held][name]), local_tensor(self._state[name])
        is_alike = (was.device, was.shape, was.stride()) == (now.device, now.shape, now.stride())
        if not now.numel() or (is_alike and was.data_ptr() == now.data_ptr()):
            return 0
        if is_hollow(now) and is_alike and is_own_memory(was):
            now.set_(was)
            return 0
        target = self._target(name)
        take_over(target, was)
        return 0 if target.data_ptr() == was.data_ptr() else target.nbytes

    def release(self, name: str) -> None:
        """Forget an old tensor, which frees its memory if the caller has forgotten it, too."""
        for part in self._held.values():
            part.pop(name, None)

    def release_except(self, names: Container[str]) -> None:
        """Forget all old tensors but these."""
        for name in self._old:
            if name not in names:
                self.release(name)

    def finish(self) -> None:
        """Copy the new tensors that use memory of the old state to their place. Call this when all
        ranks have received everything."""
        for tensor, shadow in self._shadows:
            tensor.copy_(shadow)

    def _target(self, name: str) -> Tensor:
        """Return the memory into which a new tensor is written. If the tensor uses memory of the
        old state, this is other memory, until `finish`."""
        found = self._targets.get(name)
        if found is None:
            found = local_of(self._state[name])
            if is_hollow(found):
                found.untyped_storage().resize_(found.nbytes)
            elif found.untyped_storage().data_ptr() in self._in_both:
                self._shadows.append((found, torch.empty_like(found)))
                found = self._shadows[-1][1]
            self._targets[name] = found
        return found


# ---------------------------------------------------------------- messages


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
        for index, box in enumerate(cut(transfer.box, max(1, most // size))):
            num_bytes = size_of(box) * size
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


@torch.no_grad()
def carry_out(
    plan: ReshardPlan, boxes: Boxes, link: Link, budget_bytes: int = BUDGET_BYTES
) -> Moved:
    """Send, receive and copy all boxes of the plan, one tensor after the other.

    Args:
        budget_bytes: see BUDGET_BYTES. It must be the same on all ranks.
    """
    most = max(budget_bytes // 8, _ALIGNMENT)

    def itemsize(name: str) -> int:
        return boxes.dtype(name).itemsize

    sends = list(_messages(plan.sends, True, itemsize, most))
    receives = list(_messages(plan.receives, False, itemsize, most))
    todo = deque(sorted([*sends, *receives], key=lambda message: message.order))
    local = _LocalWork(plan, boxes, sends)
    in_flight: deque[tuple[_Message, Any, Tensor | None]] = deque()
    num_bytes = 0
    while todo or in_flight:
        while todo and (not in_flight or num_bytes + todo[0].num_bytes <= budget_bytes):
            message = todo.popleft()
            in_flight.append((message, *_post(message, boxes, link)))
            num_bytes += message.num_bytes
        message, work, staged = in_flight.popleft()
        local.do(until=message.parts[0].name)  # while messages are in flight
        if link.device is None:
            gloo.wait_for_message(work)
        else:
            work.wait()  # only the stream waits
        for part in message.parts:
            if message.is_send:
                local.used(part.name)
            elif staged is not None:
                target = boxes.target(part.name, part.box)
                target.copy_(_view(staged, part, boxes.dtype(part.name), target.shape))
        num_bytes -= message.num_bytes
        link.progress()
    local.do()
    sent, received = (
        sum(p.num_bytes for m in routes for p in m.parts) for routes in (sends, receives)
    )
    return Moved(sent, received, local.copied_bytes)


class _LocalWork:
    """Copies what a rank has already, and releases each old tensor after its last use."""

    def __init__(self, plan: ReshardPlan, boxes: Boxes, sends: Sequence[_Message]) -> None:
        self.copied_bytes = 0
        self._boxes = boxes
        kept = [(name, None, held) for name, held in plan.kept.items()]
        self._todo = deque(sorted([*kept, *plan.copies], key=lambda pair: pair[0]))
        self._num_uses = Counter(part.name for message in sends for part in message.parts)
        self._num_uses.update(name for name, _, _ in self._todo)
        boxes.release_except(self._num_uses)

    def do(self, until: str | None = None) -> None:
        """Do the work for the tensors up to this name, or for all of them."""
        while self._todo and (until is None or self._todo[0][0] <= until):
            name, box, held = self._todo.popleft()
            if box is None:
                self.copied_bytes += self._boxes.keep(name, held)
            else:
                target = self._boxes.target(name, box)
                self.copied_bytes += target.copy_(self._boxes.source(name, box, held)).nbytes
            self.used(name)

    def used(self, name: str) -> None:
        self._num_uses[name] -= 1
        if not self._num_uses[name]:
            self._boxes.release(name)


def _post(message: _Message, boxes: Boxes, link: Link) -> tuple[Any, Tensor | None]:
    """Start a message. Return its work object, and the copy of its boxes if it needs one."""
    backend, kind = (link.host, "cpu") if link.device is None else (link.device, "cuda")
    first, *others = message.parts
    data, staged = None if others else _bytes_of(first, message.is_send, boxes, kind), None
    if data is None:
        data = staged = torch.empty(message.num_bytes, dtype=torch.uint8, device=kind)
        if message.is_send:
            for part in message.parts:
                source = boxes.source(part.name, part.box, part.held)
                _view(staged, part, source.dtype, source.shape).copy_(source)
    return (backend.send if message.is_send else backend.recv)([data], message.peer, 0), staged


def _bytes_of(
    part: Transfer | _BoxInMessage, is_send: bool, boxes: Boxes, kind: str
) -> Tensor | None:
    """Return the memory of a box as bytes. None: the box needs a copy.

    Args:
        kind: the type of the device on which the bytes must be.
    """
    name, box = part.name, part.box
    tensor = boxes.source(name, box, part.held) if is_send else boxes.target(name, box)
    is_plain = tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())
    if not is_plain or tensor.device.type != kind or tensor.dtype != boxes.dtype(name):
        return None
    # `reshape` may keep the stride of a single element. Then `view` would raise an error.
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def _view(staged: Tensor, part: _BoxInMessage, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    """Return a box in the copy of a message as a tensor."""
    return staged[part.offset : part.offset + part.num_bytes].view(dtype).view(shape)
