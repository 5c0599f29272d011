"""Keeps the part of a rank in memory that outlives its process; see ext/arena/node_arenas.py.

Only a rank without a replica does this. The agent holds the pages of each large storage, at whose
address the script trains on; see storages.py. Each commit copies the other tensors
into the arena. A description at the start of the arena says where each tensor is.

**The values in an arena are used only after checksums have shown that they are those of the
commit.** A seal alone proves nothing, because a script may write to a tensor at any time. `unseal`
only saves an attempt that would fail. The checksums come from the `WriteWatch` of the commit. A GPU
copies them in the order of its stream, and then writes the ticket of the seal. So the host need not
wait. The seal is void until the GPU is there, and for ever after a bad verdict.

A provisional commit keeps the seal of the step before, which the GPU may still have. So the seals
on a GPU alternate between two *sides*. Each has its own description, copies and checksums.

Python walks through the tensors only to make an `_Arrangement`, which a usual seal uses again.
"""

import os
import time
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import compress, repeat
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

import msgspec
import torch
from torch import Tensor, UntypedStorage

from resilient.core import on_demand
from resilient.core.protocol.model import StateCopy
from resilient.core.state.encoding import decode, dtype_of, encode
from resilient.core.state.fingerprint import views_at
from resilient.core.state.manifest import Manifest, Metadata
from resilient.core.state.parts import Part, as_part
from resilient.core.state.small_state.open_record import TAIL, closed_part
from resilient.core.state.snapshot import KINDS, StateSnapshot, Tensors
from resilient.core.state.verdict import Verdict
from resilient.core.state.watch import WriteWatch, addresses_of, forms_of
from resilient.core.torch_private.tensors import local_tensors, plain_storage
from resilient.errors import CheckpointError, CheckpointMissing
from resilient.ext.arena import host, storages
from resilient.ext.arena.host import HOST
from resilient.ext.arena.node_arenas import MAX_ARENAS, ArenaRecord, NodeArenas, start_of
from resilient.ext.arena.storages import Block, Span, block_of, rounded_up
from resilient.ext.arena.torch_private import ARENA, use_expandable_segments

if TYPE_CHECKING:
    from resilient.ext.arena import gpu
else:
    gpu = on_demand.module("resilient.ext.arena.gpu")

MIN_BLOCK_BYTES = 16 << 10
"""A smaller tensor is copied at each commit, because it has few whole pages."""

MAX_COPIED_BYTES = 64 << 20
"""The most that a commit copies of the large tensors that stay outside of the arena."""

_DESCRIPTION_BYTES = 1 << 32  # the blocks begin after this room
_MIN_FILLED = 0.8  # the rest of a storage is taken for padding
_ALL_COPIES = ""  # the name under which the block of the copies is watched
_ALIGNMENT = 16  # of the copied tensors: the largest itemsize


class _Location(NamedTuple):
    """The `Span.start` of the block of a tensor, and its view in elements."""

    block: int
    storage_offset: int
    stride: tuple[int, ...]

    @classmethod
    def of(cls, tensor: Tensor, block: Block) -> _Location:
        return cls(block.span.start, int(tensor.storage_offset()), tensor.stride())


class _OnDevice(NamedTuple):
    """The content of an arena on one device.

    Attributes:
        copies: the `Span.start` of the block with the tensors that have no block of their own.
        sums: that of a block with the checksums.
        checksums: the start and the end in this block, for _ALL_COPIES and for each other tensor.
    """

    copies: int
    sums: int
    checksums: dict[str, tuple[int, int]]


class _Description(msgspec.Struct, frozen=True, array_like=True):
    """The content of an arena. The file has the step and the metadata of the seal beside it."""

    blocks: list[Span]
    locations: dict[str, _Location]
    devices: list[_OnDevice]
    manifest: Manifest


class _Content(NamedTuple):
    """A sealed arena that this process has mapped. `blocks` has the `Span.start` as its key."""

    description: _Description
    step: int
    metadata: Metadata
    blocks: dict[int, Block]

    def tensor(self, name: str) -> Tensor:
        place, entry = self.description.locations[name], self.description.manifest.entries[name]
        flat = _flat(self.blocks[place.block], dtype_of(entry.dtype))
        return flat.as_strided(entry.local_shape, place.stride, place.storage_offset)

    def part(self) -> Part:
        """Return the part. Its copied tensors are copied again, so that their block can go."""
        description = self.description
        tensors = {name: self.tensor(name) for name in description.manifest.entries}
        copied = set(tensors).difference(*(device.checksums for device in description.devices))
        tensors |= {name: tensors[name].clone() for name in copied}
        manifest = msgspec.structs.replace(description.manifest, step=self.step)
        hashes = {
            name: checksum
            for device in description.devices
            if self.blocks[device.sums].device == HOST
            for name, checksum in self._checksums_on(device).items()
            if name in tensors and tensors[name].is_contiguous()
        }
        return closed_part(Part(manifest, self.metadata, tensors, hashes))

    def _checksums_on(self, device: _OnDevice) -> dict[str, bytes]:
        stored = _flat(self.blocks[device.sums], torch.uint8).to(HOST, copy=True).numpy().tobytes()
        return {name: stored[start:end] for name, (start, end) in device.checksums.items()}

    def is_intact(self) -> bool:
        """Return whether all tensors have the checksums of this seal. This reads them once."""
        for device in self.description.devices:
            tensors = {name: self.tensor(name) for name in device.checksums.keys() - {_ALL_COPIES}}
            tensors[_ALL_COPIES] = _flat(self.blocks[device.copies], torch.uint8)
            if WriteWatch(tensors).checksums() != self._checksums_on(device):
                return False
        return True


class _Bytes(NamedTuple):
    """A block that each commit writes, with a tensor of its bytes."""

    data: Tensor
    block: Block


class _Copies(NamedTuple):
    """The copied tensors of one device. Their block is replaced only if `form` changes."""

    form: object
    memory: _Bytes
    locations: dict[str, _Location]
    groups: list[tuple[list[Tensor], list[str]]]  # views and names; one kernel copies one type


class _DeviceWork(NamedTuple):
    """The work of a seal on one device.

    Attributes:
        unwatched: the tensors with a block that the watch of the commit lacks, such as buffers.
    """

    copies: _Copies
    unwatched: list[str]
    sums: _Bytes

    def run(self, tensors: Tensors, watch: WriteWatch) -> None:
        for views, names in self.copies.groups:
            torch._foreach_copy_(views, list(map(tensors.__getitem__, names)))
        watches = _watches_for(self.copies, self.unwatched, tensors, watch)
        device = self.sums.data.device
        torch.cat([source.on_devices[device] for source in watches], out=self.sums.data)


class _Arrangement(NamedTuple):
    """All that the seals of one side have in common. It keeps no memory of the script alive.

    Attributes:
        key: the result of `_key_of` for which it holds.
        is_settled: it was made twice for this key, so no further storage will enter the arena.
        description: the encoded `_Description`.
        unshared, offsets: the host memory that a seal copies, and its places in the arena's file.
    """

    key: object
    is_settled: bool
    description: msgspec.Raw
    work: list[_DeviceWork]
    blocks: list[ref[Block]]
    unshared: list[memoryview]
    offsets: list[int]


class Arena:
    """The arena of this process, and the `StateSource` for the orphans of its node.

    It changes nothing in this process until the first `seal`, or until it adopts an orphan.

    Attributes:
        entered_bytes: the size of all storages that have got a new block from this process.
        adopted: the label of the orphan that this process has taken over, until `unseal`. So the
            part is not lost if a further fault interrupts the restore.
    """

    def __init__(self, node: NodeArenas) -> None:
        self.entered_bytes = 0
        self.adopted: list[StateCopy] = []
        self._node = node
        self._device, self._gpu = HOST, -1
        self._index: int | None = None  # of the arena that this process owns
        self._end = 0  # of its last block
        self._record = ArenaRecord()
        self._blocks: WeakSet[Block] = WeakSet()  # those that the agent holds
        self._adopted: _Content | None = None
        self._tickets: Tensor | None = None
        # These have the side as their key. A seal keeps its blocks.
        self._sealed: dict[int, list[Block | None]] = {}
        self._arrangements: dict[int, _Arrangement] = {}
        self._copies: dict[tuple[int, torch.device], _Copies] = {}
        self._sums: dict[tuple[int, torch.device], _Bytes] = {}
        # The large tensors that the last call of `take_in` has found outside of the arena.
        self._outside_names: set[str] = set()
        self._outside: WeakSet[UntypedStorage] = WeakSet()  # also those of earlier calls
        # Each storage has one attempt. The value says why it is outside, if it is.
        self._tried: WeakKeyDictionary[UntypedStorage, str] = WeakKeyDictionary()

    def serve(self, device: torch.device, local_rank: int) -> bool:
        """Prepare for the device of this process. Return whether the arena can serve it."""
        if device.type == "cuda" and self._node.keeper_path:
            on_demand.load(gpu)
            self._device, self._gpu = device, local_rank
            self._node.sweep()  # the model may need the room
            with ARENA.attempt():
                use_expandable_segments()
        return device == self._device and ARENA.is_usable()

    @property
    def gpu_bytes(self) -> int:
        """An upper bound for the GPU memory that would outlive this process."""
        spans = (block.span for block in self._blocks if block.device != HOST)
        return sum(len(span.pages) * span.page_bytes for span in spans)

    # ------------------------------------------------------------ entering and leaving

    def take_in(self, tensors: Tensors) -> dict[str, Block]:
        """Give the large storages a block, and return the block of each tensor that has one.

        Some tensors stay outside only because a copy is cheaper: one that the script replaces in
        each step, and one that is a small part of its storage, unless there is too much to copy.

        Raises:
            CheckpointError: a tensor is not an ordinary one on the CPU or on the rank's device.
        """
        large: dict[str, UntypedStorage] = {}
        used_bytes: Counter[UntypedStorage] = Counter()
        for name, tensor in tensors.items():
            storage = plain_storage(tensor)
            if storage is None or tensor.device not in (HOST, self._device):
                raise CheckpointError(f"{name} is not an ordinary tensor on {self._device}")
            used_bytes[storage] += tensor.nbytes
            if tensor.nbytes >= MIN_BLOCK_BYTES and not (tensor.is_conj() or tensor.is_neg()):
                large[name] = storage
        outside = {name: storage for name, storage in large.items() if not _held_block(storage)}
        partial = {s for s in outside.values() if used_bytes[s] < _MIN_FILLED * s.nbytes()}
        if sum(used_bytes[storage] for storage in partial) > MAX_COPIED_BYTES:
            partial.clear()  # such as the share of this rank in the flat weights of ZeRO
        for name, storage in outside.items():
            is_lasting = name not in self._outside_names or storage in self._outside
            if is_lasting and storage not in partial and storage not in self._tried:
                self._tried[storage] = self._try_to_enter(tensors[name])
        self._outside_names = set(outside)
        self._outside.update(outside.values())
        return {name: block for name, storage in large.items() if (block := _held_block(storage))}

    def _try_to_enter(self, tensor: Tensor) -> str:
        """Give the storage of a tensor a block. Return the reason for finding it outside later."""
        storage = tensor.untyped_storage()
        if not storage.resizable():
            return "NumPy, a file or other code may own its memory"
        # Another process or a device would go on using the old pages.
        if tensor.is_cpu and (storage.is_shared() or (self._gpu >= 0 and tensor.is_pinned())):
            return "its memory is shared or pinned"
        try:
            self._add(host.block_around if tensor.is_cpu else gpu.block_around, storage)
        except OSError as error:
            return str(error)
        self.entered_bytes += storage.nbytes()
        return "its storage was resized or shared"

    def _add(
        self, create: Callable[[NodeArenas, int, UntypedStorage], Block], storage: UntypedStorage
    ) -> Block:
        """Return a new block. No position is used twice, not even after a failure."""
        self._own_index()
        after, self._end = self._end, self._end + storage.nbytes() + _DESCRIPTION_BYTES
        self._blocks.add(block := create(self._node, after, storage))
        self._end = block.span.pages.stop
        return block

    def leave(self) -> None:
        """Make all tensors independent of the arena, and free it, because it saves no step now."""
        if self._index is None or not self._record.pid:
            return
        self.unseal()
        self._copies, self._sums, self._arrangements, self._outside_names = {}, {}, {}, set()
        self._tried.clear()
        with suppress(OSError):  # there is no memory now, so the next commit tries again
            for block in list(self._blocks):
                block.leave()
                self._blocks.remove(block)
                self._node.free(block.span.pages.start, block.span.pages.stop)
            self._node.free(start_of(self._index), start_of(self._index + 1))
            self._write(ArenaRecord())

    def close(self) -> None:
        """Leave for good, because another training follows, which has other arenas."""
        self.leave()
        self._node.close_when_unused()

    def _own_index(self) -> int:
        """Return the index of the own arena. The first call claims an empty one."""
        node = self._node
        if self._index is None:
            empty = sorted(set(range(MAX_ARENAS)) - node.records().keys())
            if (index := next((index for index in empty if node.claim(index, None)), None)) is None:
                raise CheckpointError(f"this node has more than {MAX_ARENAS} ranks with a state")
            # A system that cannot free a part of a file fails here, before any tensor has a block.
            self._own(index, ArenaRecord(gpu=self._gpu), {})
            return index
        if not self._record.pid:  # after `leave`
            self._write(ArenaRecord(pid=os.getpid(), gpu=self._gpu))
        return self._index

    def _own(self, index: int, record: ArenaRecord, blocks: Mapping[int, Block]) -> None:
        """Take these blocks of a claimed arena, and free those that the last owner had besides."""
        self._end = start_of(index) + _DESCRIPTION_BYTES
        for _, block in sorted(blocks.items()):
            self._node.free(self._end, block.span.pages.start)
            block.own()
            self._blocks.add(block)
            self._end = block.span.pages.stop
        self._node.free(self._end, start_of(index + 1))
        self._index = index
        self._write(record._replace(pid=os.getpid()))

    def _write(self, record: ArenaRecord, before: ArenaRecord | None = None) -> None:
        assert self._index is not None
        self._node.write(self._index, record, before)
        self._record = record

    # ------------------------------------------------------------ sealing

    def seal(
        self,
        label: StateCopy,
        snapshot: StateSnapshot,
        watch: WriteWatch,
        manifest: Manifest | None = None,
        verdict: Verdict | None = None,
    ) -> None:
        """Bring a state into the arena, and seal it. No large tensor of the watch is read again.

        Args:
            manifest: see `as_part`.
            verdict: of a provisional commit. Unless it is good, the seal before this one counts.

        Raises:
            CheckpointError: as for `take_in`, or too much would have to be copied.
            OSError: there is no memory.
        """
        if verdict is None:
            self.unseal()
        elif self._device == HOST and not verdict.wait():
            return
        if not storages.are_supported():
            raise CheckpointError("this release of torch cannot use an arena")
        if self._device != HOST:
            gpu.unmap_unused()
        host.drop_copy_for_children()
        index, side = self._own_index(), 0 if self._device == HOST else 1 - self._record.side
        tensors = snapshot.tensors()
        tensors = dict(zip(tensors, local_tensors(tensors.values()), strict=True))
        key = _key_of(snapshot, tensors), manifest, watch.plan
        known = self._arrangements.pop(side, None)
        is_same = known is not None and known.key == key
        if known is None or not (is_same and known.is_settled):
            del known  # its memory may be needed
            known = self._arrange(side, as_part(snapshot, manifest), watch, key, is_same)
        self._arrangements[side] = known
        for work in known.work:
            work.run(tensors, watch)
        data = encode([known.description, snapshot.step, snapshot.metadata])
        pieces = [*known.unshared, memoryview(data)]
        fd, offset = self._node.locate(_description_at(index, side))
        if sum(map(os.pwrite, repeat(fd), pieces, [*known.offsets, offset])) < sum(
            map(len, pieces)
        ):
            raise OSError("the node has no memory for a seal")
        ticket, crc = self._send_ticket(side, verdict), zlib.crc32(data)
        record = ArenaRecord(True, os.getpid(), len(data), crc, self._gpu, side, ticket, label)
        self._write(record, self._record)
        self._sealed[side] = list(map(ref.__call__, known.blocks))

    def _send_ticket(self, side: int, verdict: Verdict | None) -> int:
        """Let the GPU write a number that only this seal has, and return it."""
        if self._device == HOST:
            return 0
        if self._tickets is None:
            self._tickets = host.map_tickets(self._node)
        number = time.monotonic_ns()
        ticket = torch.full((), number, dtype=torch.int64, device=self._device)
        ticket = ticket if verdict is None else ticket.mul_(verdict.on_device)
        self._tickets[self._own_index(), side].copy_(ticket, non_blocking=True)
        return number

    def _arrange(
        self, side: int, part: Part, watch: WriteWatch, key: object, is_settled: bool
    ) -> _Arrangement:
        tensors = part.tensors
        by_name = self.take_in({name: tensor for name, tensor in tensors.items() if name != TAIL})
        locations = {name: _Location.of(tensors[name], block) for name, block in by_name.items()}
        copied = {name: tensor for name, tensor in tensors.items() if name not in locations}
        self._check_copied(copied)
        blocks, devices, all_work = set(by_name.values()), [], []
        for device in {HOST, self._device}:
            copies = self._room_for(side, device, copied)
            large = {name: tensors[name] for name, b in by_name.items() if b.device == device}
            work, checksums = self._work_for(side, copies, large, watch)
            own = copies.memory.block, work.sums.block
            devices.append(_OnDevice(own[0].span.start, own[1].span.start, checksums))
            all_work.append(work)
            locations |= copies.locations
            blocks.update(own)
        spans = [block.span for block in blocks]
        data = msgspec.Raw(encode(_Description(spans, locations, devices, part.manifest)))
        ranges, positions = zip(*(end for block in blocks for end in block.unshared()), strict=True)
        views = list(views_at([private.start for private in ranges], list(map(len, ranges))))
        weak_blocks = [ref(block) for block in blocks]
        offsets = [self._node.locate(position)[1] for position in positions]
        return _Arrangement(key, is_settled, data, all_work, weak_blocks, views, offsets)

    def unseal(self) -> None:
        """Remove the seal, because the tensors are about to change, or are not needed any more."""
        if self._record.is_sealed:
            self._node.unseal(self._own_index())
            self._record = self._record._replace(is_sealed=False)
            self._sealed, self._adopted, self.adopted = {}, None, []
        host.drop_copy_for_children()

    def keeps_own_part(self) -> bool:
        """Return whether another process could take the part over if this one ended now."""
        records = self._node.records()
        return self._index in records and bool(records[self._index].is_sealed)

    def _check_copied(self, tensors: Tensors) -> None:
        sizes = {name: t.nbytes for name, t in tensors.items() if t.nbytes >= MIN_BLOCK_BYTES}
        if sum(sizes.values()) > MAX_COPIED_BYTES:
            name = max(sizes, key=sizes.__getitem__)
            otherwise = "it gets new memory in each step, or is a small part of its storage"
            reason = self._tried.get(tensors[name].untyped_storage(), otherwise)
            raise CheckpointError(f"{name} stays outside of the arena, because {reason}")

    def _room_for(self, side: int, device: torch.device, copied: Tensors) -> _Copies:
        tensors = {name: tensor for name, tensor in copied.items() if tensor.device == device}
        form = [(name, tensor.dtype, tensor.shape) for name, tensor in tensors.items()]
        if (side, device) not in self._copies or self._copies[side, device].form != form:
            self._copies.pop((side, device), None)  # frees its memory
            sizes = [rounded_up(tensor.nbytes, _ALIGNMENT) for tensor in tensors.values()]
            memory = self._new_bytes(device, sum(sizes) + _ALIGNMENT)
            rooms = memory.data[: sum(sizes)].split_with_sizes(sizes)
            pairs = zip(rooms, tensors.values(), strict=True)
            views = [room[: t.nbytes].view(t.dtype).view(t.shape) for room, t in pairs]
            places = [_Location.of(view, memory.block) for view in views]
            locations = dict(zip(tensors, places, strict=True))
            groups: dict[torch.dtype, tuple[list[Tensor], list[str]]] = {}
            for name, view in zip(tensors, views, strict=True):
                group, names = groups.setdefault(view.dtype, ([], []))
                group.append(view)
                names.append(name)
            self._copies[side, device] = _Copies(form, memory, locations, list(groups.values()))
        return self._copies[side, device]

    def _work_for(
        self, side: int, copies: _Copies, large: Tensors, watch: WriteWatch
    ) -> tuple[_DeviceWork, dict[str, tuple[int, int]]]:
        """Return the work for the tensors of one device, and the places of their checksums."""
        places: dict[str, tuple[int, int]] = {}
        device, size = copies.memory.data.device, 0
        unwatched = [name for name, t in large.items() if watch.place_of(name, t) is None]
        tensors = large | {_ALL_COPIES: copies.memory.data}
        for source in _watches_for(copies, unwatched, large, watch):
            for name, tensor in tensors.items():
                if name not in places and (place := source.place_of(name, tensor)):
                    places[name] = size + place[0], size + place[1]
            size += len(source.on_devices[device])
        if unchecked := tensors.keys() - places.keys():
            raise CheckpointError(f"{min(unchecked)} has no checksum")
        if (side, device) not in self._sums or len(self._sums[side, device].data) != size:
            self._sums[side, device] = self._new_bytes(device, size)
        return _DeviceWork(copies, unwatched, self._sums[side, device]), places

    def _new_bytes(self, device: torch.device, num_bytes: int) -> _Bytes:
        try:
            data = torch.zeros(num_bytes, dtype=torch.uint8, device=device)
        except RuntimeError as error:
            raise OSError(f"{device} has no memory for {num_bytes} bytes") from error
        create = host.block_beside if device == HOST else gpu.block_around
        return _Bytes(data, self._add(create, data.untyped_storage()))

    # ------------------------------------------------------------ orphans

    def labels(self) -> list[StateCopy]:
        """Return the labels of the orphans of this node, also of an adopted one."""
        return [*self.adopted, *(orphan.label for orphan in self._node.orphans().values())]

    def open(self, label: StateCopy, *, adopts: bool = False) -> Part:
        """Return the part in an orphan, after its checksum was compared. No large tensor is copied.

        Args:
            adopts: make it the arena of this process, unless this has one, or has another GPU. No
                other process may read it then. Otherwise the tensors must only be read.

        Raises:
            CheckpointMissing: the orphan is gone or damaged. No process lists it any more.
        """
        problem = f"was changed between step {label.step} and the death of its rank"
        if label in self.adopted and self._adopted is not None:
            if self._adopted.is_intact():
                return self._adopted.part()
            self.unseal()
        for index, record in self._node.orphans().items():
            if record.label != label:
                continue
            self._node.note_reader(index)
            try:
                content = self._map(index, record)
            except OSError as error:
                content, problem = None, f"of step {label.step} cannot be read: {error}"
            if content is None or not content.is_intact():
                self._node.unseal(index)
                continue
            if adopts and self._claim(index, record._replace(pid=os.getpid())):
                self._own(index, record, content.blocks)
                self._adopted, self.adopted = content, [label]
            return content.part()
        raise CheckpointMissing(f"shard {label.shard} {problem}", step=label.step)

    def _claim(self, index: int, record: ArenaRecord) -> bool:
        may_own = self._index is None and record.gpu == self._gpu and storages.are_supported()
        return may_own and self._node.claim(index, record)

    def _map(self, index: int, record: ArenaRecord) -> _Content:
        """Map the arena of a dead process. Raise OSError if this is not possible."""
        fd, offset = self._node.locate(_description_at(index, record.side))
        data = os.pread(fd, record.description_bytes, offset)
        if not data or zlib.crc32(data) != record.description_crc:
            raise OSError("its description is damaged")
        description, step, metadata = decode(data, tuple[_Description, int, Metadata])
        device = self._device
        if record.gpu >= 0 and device == HOST:  # this process has no rank
            device = torch.device("cuda", record.gpu % torch.cuda.device_count())
        node = self._node
        blocks = (
            gpu.open_block(node, span, device) if span.is_on_gpu else host.open_block(node, span)
            for span in description.blocks
        )
        return _Content(description, step, metadata, {block.span.start: block for block in blocks})

    def refuse(self) -> None:
        """Give up all orphans of this node, also an adopted one."""
        if self.adopted:
            self.unseal()
        for index in self._node.orphans():
            self._node.unseal(index)

    def distrust(self) -> None:
        """Give up the arenas that this process has used, and all others on its GPU."""
        if self.adopted:
            self.unseal()
        self._node.distrust(
            lambda record: record.pid == os.getpid() or 0 <= record.gpu == self._gpu
        )
        self._node.sweep()

    def sweep(self, is_needed: Callable[[StateCopy], bool]) -> None:
        """Free the arenas of dead processes, except for the orphans that are still needed."""
        self._node.sweep(is_needed)


def _description_at(index: int, side: int) -> int:
    return start_of(index) + side * _DESCRIPTION_BYTES // 2


def _key_of(snapshot: StateSnapshot, tensors: Tensors) -> object:
    """Return all that an arrangement needs of a snapshot with these local tensors.

    A new storage at an old address has no block. A tensor that is always copied may lie anywhere.
    """
    try:
        forms = forms_of(list(tensors.values()))
        lasting = dict(tensors)
        lasting.pop(TAIL, None)
        sizes = map(attrgetter("nbytes"), lasting.values())
        large = list(compress(lasting.values(), map(MIN_BLOCK_BYTES.__le__, sizes)))
        places = addresses_of(large), list(map(ref, map(Tensor.untyped_storage, large)))
    except RuntimeError:  # `take_in` names the tensor that is not an ordinary one
        return object()
    return [list(snapshot.of_kind(kind)) for kind in KINDS], dict(snapshot.entries), forms, places


def _watches_for(
    copies: _Copies, unwatched: list[str], tensors: Tensors, watch: WriteWatch
) -> list[WriteWatch]:
    """Return the watches with all checksums of a device. This reads what `watch` lacks."""
    rest = dict(zip(unwatched, map(tensors.__getitem__, unwatched), strict=True))
    of_rest = WriteWatch(rest | {_ALL_COPIES: copies.memory.data})
    return [watch, of_rest] if copies.memory.data.device in watch.on_devices else [of_rest]


def _held_block(storage: UntypedStorage) -> Block | None:
    block = block_of(storage)
    return block if block is not None and block.is_held else None


def _flat(block: Block, dtype: torch.dtype) -> Tensor:
    return torch.empty(0, dtype=dtype, device=block.device).set_(block.storage())
