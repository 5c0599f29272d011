"""Keeps the part of a rank in memory that outlives its process; see protocol/arenas.py.

Only a rank without a replica does this. The agent holds the pages of each large storage, at whose
address the script trains on; see blocks/storages.py. Each commit copies the other tensors into the
arena. A description at the start of the arena says where each tensor is.

**The values in an arena are used only after checksums have shown that they are those of the
commit.** A seal alone proves nothing, because a script may write to a tensor at any time. `unseal`
only saves an attempt that would fail. The checksums come from the `WriteWatch` of the commit. A GPU
copies them in the order of its stream, and then writes a number that only this seal has. So the
host need not wait, and the seal is void until the GPU is there.
"""

from __future__ import annotations

import os
import sys
import time
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import msgspec
import torch
from torch import Tensor, UntypedStorage

from resilient.errors import CheckpointError, CheckpointMissing
from resilient.protocol.arenas import MAX_ARENAS, ArenaRecord, NodeArenas, start_of
from resilient.protocol.model import StateCopy
from resilient.state.blocks import gpu, host, storages
from resilient.state.blocks.host import HOST
from resilient.state.blocks.storages import Block, Span, block_of, rounded_up
from resilient.state.encoding import decode, dtype_of, encode
from resilient.state.manifest import Manifest, Metadata
from resilient.state.parts import Part
from resilient.state.small.open_record import closed_part
from resilient.state.snapshot import Tensors
from resilient.state.watch import WriteWatch
from resilient.torch_private.interception import plain_storage, use_expandable_segments
from resilient.torch_private.names import ARENA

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
        sums: that of a block with the 8 bytes of the salt, which the checksums follow.
        checksums: the start and the end in this block, for _ALL_COPIES and for each other tensor.
    """

    copies: int
    sums: int
    checksums: dict[str, tuple[int, int]]


class _Description(msgspec.Struct, frozen=True, array_like=True):
    """The content of an arena.

    Attributes:
        salt: a number that only this seal has.
    """

    blocks: list[Span]
    locations: dict[str, _Location]
    devices: list[_OnDevice]
    manifest: Manifest
    metadata: Metadata
    salt: int


class _Content(NamedTuple):
    """A sealed arena that this process has mapped. `blocks` has the `Span.start` as its key."""

    description: _Description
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
        return closed_part(Part(description.manifest, description.metadata, tensors))

    def is_intact(self) -> bool:
        """Return whether all tensors have the checksums of this seal. This reads them once."""
        for device in self.description.devices:
            sums = _flat(self.blocks[device.sums], torch.uint8)
            stored = sums.to(HOST, copy=True).numpy().tobytes()
            tensors = {name: self.tensor(name) for name in device.checksums.keys() - {_ALL_COPIES}}
            tensors[_ALL_COPIES] = _flat(self.blocks[device.copies], torch.uint8)
            expected = {name: stored[start:end] for name, (start, end) in device.checksums.items()}
            has_salt = int.from_bytes(stored[:8], sys.byteorder) == self.description.salt
            if not has_salt or WriteWatch(tensors).checksums() != expected:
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
    views: list[Tensor]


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
        self._sealed: _Content | None = None
        self._copies: dict[torch.device, _Copies] = {}
        self._sums: dict[torch.device, _Bytes] = {}
        # The large tensors that the last call of `take_in` has found outside of the arena.
        self._outside_names: set[str] = set()
        self._outside: WeakSet[UntypedStorage] = WeakSet()
        # Each storage has one attempt. The value says why it is outside, if it is.
        self._tried: WeakKeyDictionary[UntypedStorage, str] = WeakKeyDictionary()

    def serve(self, device: torch.device, local_rank: int) -> bool:
        """Prepare for the device of this process. Return whether the arena can serve it."""
        if device.type == "cuda" and self._node.keeper_path:
            self._device, self._gpu = device, local_rank
            self._node.sweep()  # the model may need the room
            with ARENA.attempt():
                use_expandable_segments()
        return device == self._device and ARENA.is_usable()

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
        self._outside_names, self._outside = set(outside), WeakSet(outside.values())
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
        self._copies, self._sums, self._outside_names = {}, {}, set()
        self._tried.clear()
        with suppress(OSError):  # there is no memory now, so the next commit tries again
            for block in list(self._blocks):
                block.leave()
                self._blocks.remove(block)
                self._node.free(block.span.pages.start, block.span.pages.stop)
            self._node.free(start_of(self._index), start_of(self._index + 1))
            self._write(ArenaRecord())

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

    def _write(self, record: ArenaRecord) -> None:
        assert self._index is not None
        self._node.write(self._index, record)
        self._record = record

    # ------------------------------------------------------------ sealing

    def seal(self, label: StateCopy, part: Part, watch: WriteWatch) -> None:
        """Bring a part into the arena, and seal it. No large tensor of the watch is read again.

        Raises:
            CheckpointError: as for `take_in`, or too much would have to be copied.
            OSError: there is no memory.
        """
        self.unseal()
        if not storages.are_supported():
            raise CheckpointError("this release of torch cannot use an arena")
        gpu.unmap_unused()
        tensors, by_name = part.tensors, self.take_in(part.tensors)
        locations = {name: _Location.of(tensors[name], block) for name, block in by_name.items()}
        copied = {name: tensor for name, tensor in tensors.items() if name not in locations}
        self._check_copied(copied)
        blocks, devices = {block.span.start: block for block in by_name.values()}, []
        salt = time.monotonic_ns()
        for device in {HOST, self._device}:
            copies = self._copy(device, {k: t for k, t in copied.items() if t.device == device})
            large = {name: tensors[name] for name, b in by_name.items() if b.device == device}
            watched = large | {_ALL_COPIES: copies.memory.data}
            sums, checksums = self._store_checksums(device, watched, watch, salt)
            devices.append(_OnDevice(copies.memory.block.span.start, sums.span.start, checksums))
            locations |= copies.locations
            blocks |= {block.span.start: block for block in (copies.memory.block, sums)}
        for block in blocks.values():
            block.flush()
        spans = [block.span for block in blocks.values()]
        description = _Description(spans, locations, devices, *part[:2], salt)
        self._publish(label, description)
        self._sealed = _Content(description, blocks)

    def unseal(self) -> None:
        """Remove the seal, because the tensors are about to change, or are not needed any more."""
        if self._record.is_sealed:
            self._node.unseal(self._own_index())
            self._record = self._record._replace(is_sealed=False)
            self._sealed, self.adopted = None, []
        host.drop_copy_for_children()

    def is_sealed(self) -> bool:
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

    def _copy(self, device: torch.device, tensors: Tensors) -> _Copies:
        form = [(name, tensor.dtype, tensor.shape) for name, tensor in tensors.items()]
        if device not in self._copies or self._copies[device].form != form:
            self._copies.pop(device, None)  # frees its memory
            sizes = [rounded_up(tensor.nbytes, _ALIGNMENT) for tensor in tensors.values()]
            memory = self._new_bytes(device, sum(sizes) + _ALIGNMENT)
            rooms = memory.data[: sum(sizes)].split_with_sizes(sizes)
            pairs = zip(rooms, tensors.values(), strict=True)
            views = [room[: t.nbytes].view(t.dtype).view(t.shape) for room, t in pairs]
            places = [_Location.of(view, memory.block) for view in views]
            locations = dict(zip(tensors, places, strict=True))
            self._copies[device] = _Copies(form, memory, locations, views)
        if tensors:
            torch._foreach_copy_(self._copies[device].views, list(tensors.values()))
        return self._copies[device]

    def _store_checksums(
        self, device: torch.device, tensors: Tensors, watch: WriteWatch, salt: int
    ) -> tuple[Block, dict[str, tuple[int, int]]]:
        """Write the checksums of some tensors of a device, and return their block and places.

        Only the tensors that the watch of the commit lacks are read, such as large buffers.
        """
        places: dict[str, tuple[int, int]] = {}
        pieces, size = [], 8
        others = {name: t for name, t in tensors.items() if watch.place_of(name, t) is None}
        for source in watch, WriteWatch(others):
            if (piece := source.on_devices.get(device)) is not None:
                for name, tensor in tensors.items():
                    if name not in places and (place := source.place_of(name, tensor)):
                        places[name] = size + place[0], size + place[1]
                pieces.append(piece)
                size += len(piece)
        if unchecked := tensors.keys() - places.keys():
            raise CheckpointError(f"{min(unchecked)} has no checksum")
        if device not in self._sums or len(self._sums[device].data) != size:
            self._sums[device] = self._new_bytes(device, size)
        data, block = self._sums[device]
        torch.cat(pieces, out=data[8:])
        data[:8].view(torch.int64).fill_(salt)
        return block, places

    def _new_bytes(self, device: torch.device, num_bytes: int) -> _Bytes:
        try:
            data = torch.zeros(num_bytes, dtype=torch.uint8, device=device)
        except RuntimeError as error:
            raise OSError(f"{device} has no memory for {num_bytes} bytes") from error
        create = host.block_beside if device == HOST else gpu.block_around
        return _Bytes(data, self._add(create, data.untyped_storage()))

    def _publish(self, label: StateCopy, description: _Description) -> None:
        os.pwrite(self._node.fd, data := encode(description), start_of(self._own_index()))
        fields = msgspec.structs.asdict(label)
        del fields["source"]
        self._write(
            ArenaRecord(True, os.getpid(), len(data), zlib.crc32(data), self._gpu, **fields)
        )

    # ------------------------------------------------------------ orphans

    def labels(self) -> list[StateCopy]:
        """Return the labels of the orphans of this node, also of an adopted one."""
        return [*self.adopted, *(its.label for its in self._node.orphans().values())]

    def open(self, label: StateCopy, *, adopts: bool = False) -> Part:
        """Return the part in an orphan, after its checksum was compared. No large tensor is copied.

        Args:
            adopts: make it the arena of this process, unless this has one, or has another GPU. No
                other process may read it then. Otherwise the tensors must only be read.

        Raises:
            CheckpointMissing: the orphan is gone or damaged. No process lists it any more.
        """
        problem = f"was changed between step {label.step} and the death of its rank"
        if label in self.adopted and self._sealed is not None:
            if self._sealed.is_intact():
                return self._sealed.part()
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
                self._sealed, self.adopted = content, [label]
            return content.part()
        raise CheckpointMissing(f"shard {label.shard} {problem}", step=label.step)

    def _claim(self, index: int, record: ArenaRecord) -> bool:
        may_own = self._index is None and record.gpu == self._gpu and storages.are_supported()
        return may_own and self._node.claim(index, record)

    def _map(self, index: int, record: ArenaRecord) -> _Content:
        """Map the arena of a dead process. Raise OSError if this is not possible."""
        data = os.pread(self._node.fd, record.description_bytes, start_of(index))
        if not data or zlib.crc32(data) != record.description_crc:
            raise OSError("its description is damaged")
        description: _Description = decode(data, _Description)
        device = self._device
        if record.gpu >= 0 and device == HOST:  # this process has no rank
            device = torch.device("cuda", record.gpu % torch.cuda.device_count())
        node = self._node
        blocks = (
            gpu.open_block(node, span, device) if span.is_on_gpu else host.open_block(node, span)
            for span in description.blocks
        )
        return _Content(description, {block.span.start: block for block in blocks})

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


def _held_block(storage: UntypedStorage) -> Block | None:
    block = block_of(storage)
    return block if block is not None and block.is_held else None


def _flat(block: Block, dtype: torch.dtype) -> Tensor:
    return torch.empty(0, dtype=dtype, device=block.device).set_(block.storage())
