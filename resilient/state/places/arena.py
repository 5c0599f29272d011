"""Keeps the part of a rank in memory that outlives its process; see protocol/arenas.py.

Only a rank without a replica does this. The agent holds the pages of each large storage, at whose
address the script trains on; see blocks/storages.py. Each commit copies the other tensors into the
arena. A description at the start of the arena says where each tensor is.

**The values in an arena are used only after a checksum has shown that they are right.** A seal
alone proves nothing, because a script may write to a tensor at any time. `unseal` only saves an
attempt that would fail. A GPU writes the checksums in the order of its stream, together with a
number that only this seal has. So the host need not wait, and the seal is void until the GPU is
there.
"""

from __future__ import annotations

import os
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
from resilient.state.fingerprint import NUM_SUMS, column_sums
from resilient.state.manifest import Manifest, Metadata
from resilient.state.parts import Part
from resilient.state.snapshot import Tensors, local_of, same_bits
from resilient.torch_private.interception import plain_storage, use_expandable_segments
from resilient.torch_private.names import ARENA

MIN_BLOCK_BYTES = 16 << 10
"""A smaller tensor is copied at each commit, because it has few whole pages."""

MAX_COPIED_BYTES = 64 << 20
"""The most that a commit copies of the large tensors that stay outside of the arena."""

_DESCRIPTION_BYTES = 1 << 32  # the blocks begin after this room
_MIN_FILLED = 0.8  # the rest of a storage is taken for padding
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
        names: of the tensors that lie in their own blocks.
        copies: the `Span.start` of the block with the copies of the other tensors.
        sums: that of the block with the checksums of those tensors, and then of these copies.
    """

    names: list[str]
    copies: int
    sums: int


class _Description(msgspec.Struct, frozen=True, array_like=True):
    """The content of an arena.

    Attributes:
        salt: the number that was added to the checksums of this seal.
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

    def in_blocks(self) -> list[str]:
        return [name for device in self.description.devices for name in device.names]

    def part(self) -> Part:
        """Return the part. Its copied tensors are copied again, so that their block can go."""
        description = self.description
        tensors = {name: self.tensor(name) for name in description.manifest.entries}
        tensors |= {name: tensors[name].clone() for name in tensors.keys() - self.in_blocks()}
        return Part(description.manifest, description.metadata, tensors)

    def checksums(self, device: _OnDevice, tensors: Tensors) -> tuple[Tensor, Tensor]:
        """Return the stored checksums of a device, and those with these tensors in the blocks."""
        copies = _flat(self.blocks[device.copies], torch.uint8)
        now = torch.cat([*(_sums_of(tensors[name]) for name in device.names), _sums_of(copies)])
        return _flat(self.blocks[device.sums], now.dtype), now.add_(self.description.salt)

    def matches(self, tensors: Tensors) -> bool:
        devices = self.description.devices
        return all(torch.equal(*self.checksums(device, tensors)) for device in devices)

    def is_intact(self) -> bool:
        return self.matches({name: self.tensor(name) for name in self.in_blocks()})


class _Copies(NamedTuple):
    """The blocks that a commit writes on one device. They are replaced only if `form` changes.

    Attributes:
        memory: keeps the bytes of both blocks.
    """

    form: object
    block: Block
    sums: Block
    memory: list[Tensor]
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
        self._sealed_tensors: Tensors = {}  # those in blocks
        self._copies: dict[torch.device, _Copies] = {}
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
        each step, and one that is a small part of its storage.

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
        for name, storage in outside.items():
            is_lasting = name not in self._outside_names or storage in self._outside
            is_filled = used_bytes[storage] >= _MIN_FILLED * storage.nbytes()
            if is_lasting and is_filled and storage not in self._tried:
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
        self._copies, self._outside_names = {}, set()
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

    def seal(self, label: StateCopy, part: Part) -> None:
        """Bring a part into the arena, and seal it with its checksums. This reads all bytes once.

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
        for device in {HOST, self._device}:
            names = [name for name, block in by_name.items() if block.device == device]
            on_device = {name: tensor for name, tensor in copied.items() if tensor.device == device}
            copies = self._copy(device, on_device, len(names) + 1)
            devices.append(_OnDevice(names, copies.block.span.start, copies.sums.span.start))
            locations |= copies.locations
            blocks |= {block.span.start: block for block in (copies.block, copies.sums)}
        spans = [block.span for block in blocks.values()]
        description = _Description(spans, locations, devices, *part[:2], time.monotonic_ns())
        content = _Content(description, blocks)
        for sums in devices:
            Tensor.copy_(*content.checksums(sums, tensors))
        for block in blocks.values():
            block.flush()
        self._publish(label, description)
        self._sealed, self._sealed_tensors = content, {name: tensors[name] for name in by_name}

    def unseal(self) -> None:
        """Remove the seal, because the tensors are about to change, or are not needed any more."""
        if self._record.is_sealed:
            self._node.unseal(self._own_index())
            self._record = self._record._replace(is_sealed=False)
            self._sealed, self._sealed_tensors, self.adopted = None, {}, []
        host.drop_copy_for_children()

    def has_changed(self, tensors: Tensors) -> bool:
        """Return whether there is a seal, and these tensors of its part have other values."""
        if (sealed := self._sealed) is None:
            return False
        now = {name: local_of(tensor) for name, tensor in tensors.items()}
        for name in now.keys() - sealed.in_blocks():
            if not same_bits(now[name].to((then := sealed.tensor(name)).device), then):
                return True
        return not sealed.matches(self._sealed_tensors | now)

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

    def _copy(self, device: torch.device, tensors: Tensors, num_checksums: int) -> _Copies:
        form = num_checksums, [(name, t.dtype, t.shape) for name, t in tensors.items()]
        if device not in self._copies or self._copies[device].form != form:
            self._copies.pop(device, None)  # frees its memory
            sizes = [rounded_up(tensor.nbytes, _ALIGNMENT) for tensor in tensors.values()]
            data, block = self._new_bytes(device, sum(sizes) + _ALIGNMENT)
            words, sums = self._new_bytes(device, num_checksums * NUM_SUMS * 8)
            pairs = zip(data[: sum(sizes)].split_with_sizes(sizes), tensors.values(), strict=True)
            views = [room[: t.nbytes].view(t.dtype).view(t.shape) for room, t in pairs]
            places = [_Location.of(view, block) for view in views]
            locations = dict(zip(tensors, places, strict=True))
            self._copies[device] = _Copies(form, block, sums, [data, words], locations, views)
        if tensors:
            torch._foreach_copy_(self._copies[device].views, list(tensors.values()))
        return self._copies[device]

    def _new_bytes(self, device: torch.device, num_bytes: int) -> tuple[Tensor, Block]:
        try:
            data = torch.zeros(num_bytes, dtype=torch.uint8, device=device)
        except RuntimeError as error:
            raise OSError(f"{device} has no memory for {num_bytes} bytes") from error
        create = host.block_beside if device == HOST else gpu.block_around
        return data, self._add(create, data.untyped_storage())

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
                self._sealed_tensors = {name: content.tensor(name) for name in content.in_blocks()}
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


def _sums_of(tensor: Tensor) -> Tensor:
    """Return the NUM_SUMS words of the checksum of a tensor. This does not wait for a GPU."""
    data = local_of(tensor).contiguous().view(-1).view(torch.uint8)
    if data.numel() % 8 or data.storage_offset() % 8:
        data = torch.cat([data, data.new_zeros(-data.numel() % 8)])
    return column_sums(data.view(torch.int64), NUM_SUMS)


def _held_block(storage: UntypedStorage) -> Block | None:
    block = block_of(storage)
    return block if block is not None and block.is_held else None


def _flat(block: Block, dtype: torch.dtype) -> Tensor:
    return torch.empty(0, dtype=dtype, device=block.device).set_(block.storage())
