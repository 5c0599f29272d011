"""Keeps the part of a rank in memory that outlives its process; see protocol/arenas.py.

Each large storage moves into a block of the arena once, and the script trains in it from then on.
A description at the start of the arena says where each tensor is.

**The values in an arena are used only after a checksum has shown that they are right.** A seal
alone proves nothing: a script may write to a tensor at any time, and the version counters die with
their process. `unseal` only saves an attempt that would fail. The checksum has one of two sources:

* A part without a replica is sealed with its checksum at each commit. Its other tensors are copied
  into the arena then. A GPU writes the checksum in the order of its stream, together with a number
  that only this seal has. So the host need not wait, and the seal is void until the GPU is there.
* Otherwise a replica computes the checksum after the fault; see `copy_parts`.
"""

from __future__ import annotations

import os
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakSet

import msgspec
import torch
from torch import Tensor, UntypedStorage

from resilient.errors import CheckpointError, CheckpointMissing
from resilient.protocol import arenas
from resilient.protocol.arenas import MAX_ARENAS, ArenaRecord, NodeArenas, start_of
from resilient.protocol.model import StateCopy
from resilient.state.blocks import gpu, host, storages
from resilient.state.blocks.old_memory import OldMemory
from resilient.state.blocks.storages import ROW_BYTES, Block, Extent, extent_of, rounded_up
from resilient.state.encoding import decode, dtype_of, encode
from resilient.state.manifest import Manifest, Metadata
from resilient.state.parts import Part
from resilient.state.snapshot import Tensors, same_bits
from resilient.torch_private.interception import plain_storage
from resilient.torch_private.names import ARENA
from resilient.torch_private.tensors import local_tensor

MIN_BLOCK_BYTES = 16 << 10
"""A smaller tensor is copied at each commit, which is as fast as the checksum of a block."""

MAX_COPIED_BYTES = 64 << 20
"""The most that a commit copies of the large tensors that cannot move."""

GPU_BLOCK_BYTES = 256 << 20
"""The storages on a GPU share blocks of up to this size. Each block needs whole pages of 2 MiB, a
file descriptor, and a kernel for its checksum. One block exists twice while the state moves."""

_DESCRIPTION_BYTES = 1 << 32  # the blocks begin after this room
_TRIM_BYTES = 32 << 20  # how much of the state exists twice while it moves in host memory
_MIN_FILLED = 0.8  # the rest of a storage is taken for padding
_ALIGNMENT = 512  # as in torch's allocator, because the choice of a kernel can depend on it
_HOST = torch.device("cpu")


class _Location(NamedTuple):
    """The `Extent` of a tensor, with the start of its block, and its view in elements."""

    block: int
    offset: int
    num_bytes: int
    storage_offset: int
    stride: tuple[int, ...]

    @classmethod
    def of(cls, tensor: Tensor, extent: Extent) -> _Location:
        return cls(extent.block.start, *extent[1:], int(tensor.storage_offset()), tensor.stride())


class _Description(msgspec.Struct, frozen=True, array_like=True):
    """The content of an arena. Only a seal with a checksum needs more than the first two fields.

    Attributes:
        blocks: `Block.num_bytes` of each block and whether it is on a GPU, by its start.
        copied: the names of the tensors that each commit copies.
        sums: the blocks whose checksums a block has, by the start of this one.
        salt: the number that was added to the checksums of this seal.
    """

    blocks: dict[int, tuple[int, bool]]
    locations: dict[str, _Location]
    manifest: Manifest = msgspec.field(default_factory=Manifest)
    metadata: Metadata = msgspec.field(default_factory=Metadata)
    copied: list[str] = []
    sums: dict[int, list[int]] = {}
    salt: int = 0


class _Content(NamedTuple):
    """An arena that this process has mapped."""

    description: _Description
    blocks: dict[int, Block]

    def extent(self, name: str) -> Extent:
        block, offset, num_bytes, *_ = self.description.locations[name]
        return Extent(self.blocks[block], offset, num_bytes)

    def tensor(self, name: str) -> Tensor:
        place, entry = self.description.locations[name], self.description.manifest.entries[name]
        flat = _flat(self.extent(name), dtype_of(entry.dtype))
        return flat.as_strided(entry.local_shape, place.stride, place.storage_offset)

    def part(self) -> Part:
        """Return the part. Its copied tensors are copied again, because a seal overwrites them."""
        description = self.description
        tensors = {name: self.tensor(name) for name in description.manifest.entries}
        tensors |= {name: tensors[name].clone() for name in description.copied}
        return Part(description.manifest, description.metadata, tensors)

    def checksums(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the stored checksums and the present ones, for each device."""
        for start, covered in self.description.sums.items():
            now = torch.cat([self.blocks[its].column_sums() for its in covered])
            stored = _flat(Extent(self.blocks[start], 0, now.nbytes), now.dtype)
            yield stored, now.add_(self.description.salt)

    def is_intact(self) -> bool:
        return all(torch.equal(*pair) for pair in self.checksums())


class _Copies(NamedTuple):
    """The blocks that a commit writes on one device. They are replaced only if `form` changes."""

    form: object
    block: Block
    sums: Block
    locations: dict[str, _Location]
    views: list[Tensor]


class Arena:
    """The arena of this process, and the `StateSource` for the orphans of its node.

    Attributes:
        moved_bytes: the size of all storages that this process has copied into blocks.
        adopted: the label of the orphan that this process has taken over, until `unseal`. So the
            part is not lost if a further fault interrupts the restore.
        reused: the tensors to which `place` has given their memory and values in the dead process.
    """

    def __init__(self, node: NodeArenas) -> None:
        self.moved_bytes = 0
        self.adopted: list[StateCopy] = []
        self.reused: set[str] = set()
        self._node = node
        self._device, self._gpu = _HOST, -1
        self._index: int | None = None  # of the arena that this process owns
        self._end = 0  # of its last block
        self._record = ArenaRecord()
        self._sealed: _Content | None = None  # with a checksum
        self._copies: dict[torch.device, _Copies] = {}
        self._inherited: dict[str, Extent] = {}
        self._old_memory = OldMemory()
        # The large tensors that the last call of `move_in` has found outside of the arena.
        self._outside_names: set[str] = set()
        self._outside: WeakSet[UntypedStorage] = WeakSet()

    def serve(self, device: torch.device, local_rank: int) -> bool:
        """Prepare for the device of this process. Return whether the arena can serve it."""
        storages.try_out()
        if not ARENA.is_usable():
            return False
        if device.type == "cuda" and self._node.keeper_path:
            self._device, self._gpu = device, local_rank
            self._node.sweep(lambda record: True)  # the model may need the room
        elif device.type != "cpu":
            return False
        storages.watch_addresses()
        return True

    # ------------------------------------------------------------ moving in

    def move_in(self, tensors: Tensors) -> dict[str, Extent]:
        """Move the large storages into the arena, and return the extent of each tensor there.

        Other threads may only read them. A tensor that the script replaces in each step stays
        outside, because new memory costs more than a copy. So does a storage that also has much
        else, such as gradients, because these would spoil the checksum. A block that is less than
        half used is given up.

        Raises:
            CheckpointError: a tensor is not an ordinary one on the CPU or on the rank's device.
            OSError: there is no memory.
        """
        large: dict[str, UntypedStorage] = {}
        used_bytes: Counter[UntypedStorage] = Counter()
        for name, tensor in tensors.items():
            storage = plain_storage(tensor)
            if storage is None or tensor.device not in (_HOST, self._device):
                raise CheckpointError(f"{name} is not an ordinary tensor on {self._device}")
            used_bytes[storage] += tensor.nbytes
            if tensor.nbytes >= MIN_BLOCK_BYTES and not (tensor.is_conj() or tensor.is_neg()):
                large[name] = storage
        outside = {name: its for name, its in large.items() if extent_of(its) is None}
        moving = {
            its: name
            for name, its in outside.items()
            if name not in self._outside_names or its in self._outside
            if used_bytes[its] >= _MIN_FILLED * its.nbytes()
        }
        self._outside_names, self._outside = set(outside), WeakSet(outside.values())
        moving = moving or _in_sparse_blocks(large)
        self._move({name: its for its, name in moving.items() if storages.may_move(its)})
        return {name: extent for name, its in large.items() if (extent := extent_of(its))}

    def _move(self, moving: dict[str, UntypedStorage]) -> None:
        trimmed = self.moved_bytes
        if moving and self._device != _HOST:
            torch.cuda.synchronize(self._device)  # any stream may use the old memory
        for storage, extent in self._find_room(moving):
            extent.storage().copy_(storage)
            self._old_memory.retire(extent.give_to(storage))
            self.moved_bytes += extent.num_bytes
            if self.moved_bytes - trimmed >= _TRIM_BYTES:
                host.trim_heap()
                trimmed = self.moved_bytes
                if self._old_memory.is_too_large():
                    break
        if moving and self._device != _HOST:
            torch.cuda.synchronize(self._device)  # any stream may use the new memory

    def _find_room(
        self, moving: dict[str, UntypedStorage]
    ) -> Iterator[tuple[UntypedStorage, Extent]]:
        """Yield an extent for each storage. A block is allocated only when its turn has come."""
        groups: list[list[UntypedStorage]] = []
        free_bytes = 0  # in the last group
        for name, storage in sorted(moving.items()):  # a new mesh frees them in this order
            if extent := self._take_inherited(name, storage):
                yield storage, extent
            elif storage.device == _HOST:
                groups.insert(0, [storage])
            elif (free_bytes := free_bytes - storage.nbytes()) >= 0:
                groups[-1].append(storage)
            else:
                groups.append([storage])
                free_bytes = GPU_BLOCK_BYTES - storage.nbytes()
        self.drop_inherited()
        for group in groups:
            extents = self._allocate(group[0].device, [its.nbytes() for its in group])
            yield from zip(group, extents, strict=True)

    def _allocate(self, device: torch.device, sizes: Sequence[int]) -> list[Extent]:
        """Return extents of these sizes in one new block."""
        self._own_index()
        offsets = [0]
        for size in sizes:
            offsets.append(offsets[-1] + rounded_up(size, _ALIGNMENT))
        start = rounded_up(self._end, host.HUGE_PAGE_BYTES)
        self._end = start + offsets[-1] + host.HUGE_PAGE_BYTES  # also if the allocation fails
        block = self._block(start, offsets.pop(), device, is_new=True)
        self._end = block.end
        return [Extent(block, *its) for its in zip(offsets, sizes, strict=True)]

    def _block(self, start: int, num_bytes: int, device: torch.device, *, is_new: bool) -> Block:
        if device == _HOST:
            return host.HostBlock(self._node, start, num_bytes, is_new=is_new)
        return gpu.GpuBlock(self._node, start, num_bytes, device, is_new=is_new)

    def _own_index(self) -> int:
        """Return the index of the own arena. The first call claims an empty one."""
        if self._index is not None:
            return self._index
        node = self._node
        for index in sorted(set(range(MAX_ARENAS)) - node.records().keys()):
            # A system that cannot free a part of a file fails here, before any tensor has moved.
            if node.claim(index, None):
                self._own(index, ArenaRecord(gpu=self._gpu), {})
                return index
        raise CheckpointError(f"this node has more than {MAX_ARENAS} processes with a state")

    def _own(self, index: int, record: ArenaRecord, blocks: Mapping[int, Block]) -> None:
        """Take these blocks of a claimed arena, and free those that the last owner had besides."""
        self._end = start_of(index) + _DESCRIPTION_BYTES
        for start, block in sorted(blocks.items()):
            self._node.free(self._end, start)
            block.own()
            self._end = block.end
        self._node.free(self._end, start_of(index + 1))
        self._index = index
        self._write(record._replace(pid=os.getpid()))

    # ------------------------------------------------------------ sealing

    def seal(self, label: StateCopy, part: Part) -> None:
        """Bring a part into the arena, and seal it with a checksum. This reads all bytes once.

        Raises:
            CheckpointError, OSError: as for `move_in`, or too much would have to be copied.
        """
        self.unseal()
        locations, blocks = self._locate(part.tensors)
        copied = {name: its for name, its in part.tensors.items() if name not in locations}
        _check_copied(copied)
        sums = {}
        for device in {_HOST, self._device}:
            covered = [start for start, its in blocks.items() if its.device == device]
            on_device = {name: its for name, its in copied.items() if its.device == device}
            copies = self._copy(device, on_device, len(covered) + 1)
            sums[copies.sums.start] = [*covered, copies.block.start]
            locations |= copies.locations
            blocks |= {its.start: its for its in (copies.block, copies.sums)}
        rest = *part[:2], list(copied), sums, time.monotonic_ns()
        content = _Content(_Description(_forms_of(blocks), locations, *rest), blocks)
        for stored, now in content.checksums():
            stored.copy_(now)
        self._publish(arenas.WITH_CHECKSUM, label, content.description)
        self._sealed = content

    def seal_for_replica(self, label: StateCopy, tensors: Tensors) -> None:
        """Bring the large tensors into the arena, and seal it without reading them.

        Raises:
            CheckpointError, OSError: as for `move_in`.
        """
        self.unseal()
        locations, blocks = self._locate(tensors)
        self._copies = {}
        if locations or self._index is not None:
            self._publish(arenas.FOR_REPLICA, label, _Description(_forms_of(blocks), locations))

    def renew(self, step: int) -> None:
        """Repeat `seal_for_replica` for a later step, as if no tensor had been replaced."""
        if self._record.description_bytes:
            self._write(self._record._replace(seal=arenas.FOR_REPLICA, step=step))

    def unseal(self) -> None:
        """Remove the seal, because the tensors are about to change, or are not needed any more."""
        if self._record.seal:
            self._node.unseal(self._own_index())
            self._record = self._record._replace(seal=arenas.UNSEALED)
            self._sealed, self.adopted = None, []
        host.drop_copies_for_children()
        self._old_memory.free_unused()

    def has_changed(self, tensors: Tensors) -> bool:
        """Return whether there is a checksum, and these tensors of its part have other values."""
        if (sealed := self._sealed) is None:
            return False
        for name, tensor in tensors.items():
            now, then = local_tensor(tensor), sealed.tensor(name)
            if now.data_ptr() != then.data_ptr() and not same_bits(now.to(then.device), then):
                return True
        return not sealed.is_intact()

    def is_sealed(self) -> bool:
        """Return whether another process could take the part over if this one ended now."""
        records = self._node.records()
        return self._index in records and records[self._index].is_sealed

    def _locate(self, tensors: Tensors) -> tuple[dict[str, _Location], dict[int, Block]]:
        gpu.unmap_unused()
        extents = self.move_in(tensors)
        locations = {name: _Location.of(tensors[name], its) for name, its in extents.items()}
        return locations, {its.block.start: its.block for its in extents.values()}

    def _copy(self, device: torch.device, tensors: Tensors, num_blocks: int) -> _Copies:
        form = num_blocks, [(name, its.dtype, its.shape) for name, its in tensors.items()]
        if device not in self._copies or self._copies[device].form != form:
            self._copies.pop(device, None)  # frees its memory
            *extents, end = self._allocate(device, [*(its.nbytes for its in tensors.values()), 1])
            (sums,) = self._allocate(device, [num_blocks * ROW_BYTES])
            pairs = zip(extents, tensors.values(), strict=True)
            views = [_flat(extent, its.dtype).view(its.shape) for extent, its in pairs]
            locations = dict(zip(tensors, map(_Location.of, views, extents), strict=True))
            self._copies[device] = _Copies(form, end.block, sums.block, locations, views)
        if tensors:
            torch._foreach_copy_(self._copies[device].views, list(tensors.values()))
        return self._copies[device]

    def _publish(self, seal: int, label: StateCopy, description: _Description) -> None:
        os.pwrite(self._node.fd, data := encode(description), start_of(self._own_index()))
        fields = msgspec.structs.asdict(label)
        del fields["source"]
        self._write(
            ArenaRecord(seal, len(data), os.getpid(), zlib.crc32(data), self._gpu, **fields)
        )

    def _write(self, record: ArenaRecord) -> None:
        self._node.write(self._own_index(), record)
        self._record = record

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
        return self._index is None and record.gpu == self._gpu and self._node.claim(index, record)

    def _map(self, index: int, record: ArenaRecord) -> _Content:
        """Map the arena of a dead process. Raise OSError if this is not possible."""
        data = os.pread(self._node.fd, record.description_bytes, start_of(index))
        if not data or zlib.crc32(data) != record.description_crc:
            raise OSError("its description is damaged")
        description: _Description = decode(data, _Description)
        device = self._device
        if record.gpu >= 0 and device == _HOST:  # this process has no rank
            device = torch.device("cuda", record.gpu % torch.cuda.device_count())
        blocks = {
            start: self._block(start, num_bytes, device if is_on_gpu else _HOST, is_new=False)
            for start, (num_bytes, is_on_gpu) in description.blocks.items()
        }
        return _Content(description, blocks)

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
        self._record = self._record._replace(description_bytes=0)
        self._node.distrust(lambda its: its.pid == os.getpid() or 0 <= its.gpu == self._gpu)
        self._node.sweep(lambda record: True)

    def sweep(self, is_needed: Callable[[StateCopy], bool]) -> None:
        """Free the arenas of dead processes, except for the orphans that are still needed."""
        self._node.sweep(lambda record: record.is_sealed and is_needed(record.label))

    # ------------------------------------------------------------ the memory of a dead process

    def inherit(self, wanted: StateCopy) -> bool:
        """Take the memory in which a dead process had this shard, unless an orphan can give it.

        Returns:
            Whether this process had committed the wanted step, so that a replica may vouch for it.
        """
        self.drop_inherited()
        shard = wanted.sharding_id, wanted.shard
        dead = self._node.abandoned().items()
        alike = {index: its for index, its in dead if (its.sharding_id, its.shard) == shard}
        if any(its.is_sealed and its.label.version == wanted.version for its in alike.values()):
            return False
        for index, record in alike.items():
            if not self._claim(index, record):
                continue
            try:
                content = self._map(index, record)
            except OSError:
                self._node.disown(index)
                continue
            self._own(index, record._replace(seal=arenas.UNSEALED), content.blocks)
            names = content.description.locations.keys() - set(content.description.copied)
            by_extent = {content.extent(name): name for name in names}  # each is given only once
            self._inherited = {name: extent for extent, name in by_extent.items()}
            return (record.seal, record.step) == (arenas.FOR_REPLICA, wanted.step)
        return False

    def place(self, name: str, tensor: Tensor) -> None:
        """Bring a tensor into the arena without its values, because a restore overwrites them."""
        storage = plain_storage(tensor)
        if storage is None or not MIN_BLOCK_BYTES <= tensor.nbytes == storage.nbytes():
            return
        if extent_of(storage) is not None or not storages.may_move(storage):
            return
        if extent := self._take_inherited(name, storage):
            extent.give_to(storage)
            self.reused.add(name)
        elif tensor.is_cpu:  # a GPU copies fast, and its blocks are shared
            with suppress(CheckpointError, OSError):
                self._allocate(_HOST, [tensor.nbytes])[0].give_to(storage)

    def _take_inherited(self, name: str, storage: UntypedStorage) -> Extent | None:
        extent = self._inherited.pop(name, None)
        return extent if extent is not None and extent.fits(storage) else None

    def drop_inherited(self) -> None:
        """Free the inherited memory that no tensor has taken."""
        self._inherited.clear()
        self.reused.clear()


def _in_sparse_blocks(large: Mapping[str, UntypedStorage]) -> dict[UntypedStorage, str]:
    """Return the storages that use less than half of their block together, each with a name."""
    found = {its: (name, extent) for name, its in large.items() if (extent := extent_of(its))}
    used_bytes: Counter[Block] = Counter()
    for _, extent in found.values():
        used_bytes[extent.block] += rounded_up(extent.num_bytes, _ALIGNMENT)
    sparse = {block for block, used in used_bytes.items() if 2 * used < block.num_bytes}
    return {its: name for its, (name, extent) in found.items() if extent.block in sparse}


def _check_copied(tensors: Tensors) -> None:
    large = {name: its.nbytes for name, its in tensors.items() if its.nbytes >= MIN_BLOCK_BYTES}
    if sum(large.values()) <= MAX_COPIED_BYTES:
        return
    name = max(large, key=large.__getitem__)
    if storages.may_be_in_graph(tensors[name].untyped_storage()):
        raise CheckpointError(
            f"a CUDA graph may have the address of {name}. Capture graphs after the first step"
        )
    raise CheckpointError(
        f"{name} gets new memory in each step, comes from a file, or something else has its "
        "address, such as a NumPy array or a caller of data_ptr()"
    )


def _flat(extent: Extent, dtype: torch.dtype) -> Tensor:
    return torch.empty(0, dtype=dtype, device=extent.block.device).set_(extent.storage())


def _forms_of(blocks: Mapping[int, Block]) -> dict[int, tuple[int, bool]]:
    return {start: (its.num_bytes, its.device != _HOST) for start, its in blocks.items()}
