"""Keeps the part of a rank in memory that outlives its process; see protocol/arenas.py.

Each large storage moves into a block of the arena once, and the script trains in it from then on.
All other tensors are copied at each commit. The commit also writes a description of the part, and
then the seal with a checksum of everything.

**An arena is used only if its checksum is right.** A seal alone proves nothing: a script may write
to a tensor at any time, and the version counters die with their process. `unseal` only saves an
attempt that would fail.
"""

from __future__ import annotations

import os
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple
from weakref import WeakSet

import msgspec
import torch
from torch import Tensor, UntypedStorage

from resilient.errors import CheckpointError, CheckpointMissing
from resilient.protocol.arenas import MAX_ARENAS, ArenaRecord, NodeArenas, start_of
from resilient.protocol.model import StateCopy
from resilient.state import blocks
from resilient.state.blocks import HUGE_PAGE_BYTES, Block, block_of, rounded_up
from resilient.state.encoding import decode, dtype_of, encode
from resilient.state.fingerprint import digest_of
from resilient.state.manifest import Entry, Manifest, Metadata
from resilient.state.parts import Part
from resilient.state.snapshot import Tensors, same_bits
from resilient.torch_private.interception import plain_storage, swap_memory
from resilient.torch_private.tensors import local_tensor

MIN_BLOCK_BYTES = 16 << 10
"""A smaller tensor is copied at each commit, which is as fast as the checksum of a block."""

MAX_COPIED_BYTES = 64 << 20
"""The most that a commit copies of the large tensors that cannot move."""

_DESCRIPTION_BYTES = 1 << 32  # the blocks begin after this room
_TRIM_BYTES = 32 << 20  # how much of the state exists twice while it moves
_MIN_FILLED = 0.8  # the rest of a storage is taken for padding
_ALIGNMENT = 64


class _Location(NamedTuple):
    """The place of a tensor. `block` is a `Block.start`, and the other fields count elements."""

    block: int
    offset: int
    stride: tuple[int, ...]


class _Description(msgspec.Struct, frozen=True, array_like=True):
    """The part in an arena.

    Attributes:
        sizes: `Block.num_bytes` of each block, by its start.
        copies: the start of the block with the copied tensors.
    """

    manifest: Manifest
    metadata: Metadata
    locations: dict[str, _Location]
    sizes: dict[int, int]
    copies: int


class _Content(NamedTuple):
    """A sealed arena that this process has mapped. `sums` is the checksum of its blocks."""

    description: _Description
    blocks: dict[int, Block]
    sums: int

    def tensor(self, name: str) -> Tensor:
        place, entry = self.description.locations[name], self.description.manifest.entries[name]
        return _view(self.blocks[place.block], entry, place)

    def part(self) -> Part:
        """Return the part. Its copied tensors are copied again, because a seal overwrites them."""
        description = self.description
        tensors = {name: self.tensor(name) for name in description.manifest.entries}
        for name, place in description.locations.items():
            if place.block == description.copies:
                tensors[name] = tensors[name].clone()
        return Part(description.manifest, description.metadata, tensors)

    def is_intact(self) -> bool:
        return _sums_of(self.blocks.values()) == self.sums


class _Copies(NamedTuple):
    """The block with the copied tensors. It is laid out again only if their `forms` change."""

    forms: list[Any]
    block: Block
    locations: dict[str, _Location]
    views: list[Tensor]


class Arena:
    """The arena of this process, and the `StateSource` for the orphans of its node.

    Attributes:
        moved_bytes: the size of all storages that this process has moved into blocks.
        adopted: the label of the orphan that this process has taken over, until `unseal`. So the
            part is not lost if a further fault interrupts the restore.
    """

    def __init__(self, node: NodeArenas) -> None:
        self.moved_bytes = 0
        self.adopted: list[StateCopy] = []
        self._node = node
        self._index: int | None = None  # of the arena that this process owns
        self._end = 0  # of its last block
        self._sealed: _Content | None = None
        self._copies: _Copies | None = None
        # The large tensors that the last call of `move_in` has found outside of the arena.
        self._outside_names: set[str] = set()
        self._outside: WeakSet[UntypedStorage] = WeakSet()

    # ------------------------------------------------------------ the own arena

    def move_in(self, tensors: Tensors) -> dict[str, Block]:
        """Move the large storages into the arena, and return the block of each tensor that has one.

        No other thread may use the tensors. A tensor that the script replaces in each step stays
        outside, because new memory costs more than a copy. So does a storage that also has much
        else, such as gradients, because these would spoil the checksum.

        Raises:
            CheckpointError: a tensor is not an ordinary one on the CPU.
            OSError: there is no memory.
        """
        found, outside, trimmed = {}, {}, self.moved_bytes
        used_bytes: Counter[UntypedStorage] = Counter()
        for name, tensor in tensors.items():
            if (storage := plain_storage(tensor)) is None or not tensor.is_cpu:
                raise CheckpointError(f"{name} is not an ordinary tensor on the CPU")
            used_bytes[storage] += tensor.nbytes
        for name, tensor in tensors.items():
            if tensor.nbytes < MIN_BLOCK_BYTES or tensor.is_conj() or tensor.is_neg():
                continue
            if (block := block_of(storage := tensor.untyped_storage())) is None:
                outside[name] = storage
                is_lasting = name not in self._outside_names or storage in self._outside
                is_filled = used_bytes[storage] >= _MIN_FILLED * storage.nbytes()
                if not (is_lasting and is_filled and blocks.may_move(storage)):
                    continue
                block = self._new_block(storage.nbytes())
                swap_memory(storage, block.storage().copy_(storage))
                self.moved_bytes += block.num_bytes
                if self.moved_bytes - trimmed >= _TRIM_BYTES:
                    blocks.trim_heap()
                    trimmed = self.moved_bytes
            found[name] = block
        self._outside_names, self._outside = set(outside), WeakSet(outside.values())
        return found

    def seal(self, label: StateCopy, part: Part) -> None:
        """Bring a part into the arena, and seal it. This reads all of its bytes once.

        Raises:
            CheckpointError, OSError: as for `move_in`, or too much would have to be copied.
        """
        self.unseal()
        resident = self.move_in(part.tensors)
        copies = self._copy({k: its for k, its in part.tensors.items() if k not in resident}, part)
        locations, used = dict(copies.locations), {copies.block.start: copies.block}
        for name, block in resident.items():
            tensor, used[block.start] = part.tensors[name], block
            locations[name] = _Location(block.start, int(tensor.storage_offset()), tensor.stride())
        sizes = {start: its.num_bytes for start, its in used.items()}
        description = _Description(*part[:2], locations, sizes, copies.block.start)
        data, sums, index = encode(description), _sums_of(used.values()), self._own_index()
        os.pwrite(self._node.fd, data, start_of(index))
        fields = msgspec.structs.asdict(label)
        del fields["source"]
        record = ArenaRecord(True, os.getpid(), zlib.crc32(data), sums, len(data), **fields)
        self._node.write(index, record)
        self._sealed = _Content(description, used, sums)

    def unseal(self) -> None:
        """Remove the seal, because the tensors are about to change, or are not needed any more."""
        if self._sealed is not None:
            self._node.unseal(self._own_index())
            self._sealed, self.adopted = None, []
        blocks.drop_copies_for_children()

    def has_changed(self, tensors: Tensors) -> bool:
        """Return whether there is a seal, and these tensors of its part have other values now."""
        if (sealed := self._sealed) is None:
            return False
        for name, tensor in tensors.items():
            now, then = local_tensor(tensor), sealed.tensor(name)
            if now.data_ptr() != then.data_ptr() and not same_bits(now, then):
                return True
        return not sealed.is_intact()

    def _copy(self, tensors: Tensors, part: Part) -> _Copies:
        large = {name: its.nbytes for name, its in tensors.items() if its.nbytes >= MIN_BLOCK_BYTES}
        if sum(large.values()) > MAX_COPIED_BYTES:
            raise CheckpointError(
                f"{max(large, key=large.__getitem__)} gets new memory in each step, comes from "
                "a file, or shares its memory with something else, such as a NumPy array"
            )
        forms = [(name, its.dtype, its.shape) for name, its in tensors.items()]
        if self._copies is None or self._copies.forms != forms:
            self._copies = None  # frees its memory
            self._copies = self._lay_out(forms, {k: part.manifest.entries[k] for k in tensors})
        if tensors:
            torch._foreach_copy_(self._copies.views, list(tensors.values()))
        return self._copies

    def _lay_out(self, forms: list[Any], entries: Mapping[str, Entry]) -> _Copies:
        sizes = [rounded_up(its.num_bytes, _ALIGNMENT) for its in entries.values()]
        block, locations, start = self._new_block(max(sum(sizes), _ALIGNMENT)), {}, 0
        for (name, entry), size in zip(entries.items(), sizes, strict=True):
            stride = torch.empty(entry.local_shape, device="meta").stride()
            locations[name] = _Location(
                block.start, start // dtype_of(entry.dtype).itemsize, stride
            )
            start += size
        views = [_view(block, entries[name], its) for name, its in locations.items()]
        return _Copies(forms, block, locations, views)

    def _new_block(self, num_bytes: int) -> Block:
        self._own_index()
        block = Block.create(self._node.fd, rounded_up(self._end, HUGE_PAGE_BYTES), num_bytes)
        self._end = block.end
        return block

    def _own_index(self) -> int:
        """Return the index of the own arena. The first call claims an empty one."""
        if self._index is not None:
            return self._index
        node = self._node
        for index in sorted(set(range(MAX_ARENAS)) - node.records().keys()):
            # A system that cannot free a part of a file fails here, before any tensor has moved.
            if self._claim(index, None):
                blocks.free(node.fd, start_of(index), start_of(index + 1))
                node.write(index, ArenaRecord(pid=os.getpid()))
                self._index, self._end = index, start_of(index) + _DESCRIPTION_BYTES
                return index
        raise CheckpointError(f"this node has more than {MAX_ARENAS} processes with shards")

    def _claim(self, index: int, record: ArenaRecord | None) -> bool:
        """Become the owner of an arena, if it has none, and still has this record."""
        if self._node.claim(index):
            if self._node.records().get(index) == record:
                return True
            self._node.disown(index)
        return False

    # ------------------------------------------------------------ orphans

    def labels(self) -> list[StateCopy]:
        """Return the labels of the orphans of this node, also of an adopted one."""
        return [*self.adopted, *(its.label for its in self._node.orphans().values())]

    def open(self, label: StateCopy, *, adopts: bool = False) -> Part:
        """Return the part in an orphan, after its checksum was compared. No large tensor is copied.

        Args:
            adopts: make it the arena of this process, unless this has one. No other process may
                read it then. Otherwise the tensors must only be read.

        Raises:
            CheckpointMissing: the orphan is gone or damaged. No process lists it any more.
        """
        if label in self.adopted and self._sealed is not None:
            if self._sealed.is_intact():
                return self._sealed.part()
            self.unseal()
        for index, record in self._node.orphans().items():
            if record.label != label:
                continue
            self._node.note_reader(index)
            if (content := self._read(index, record)) is None:
                self._node.unseal(index)
                continue
            if adopts and self._index is None and self._node.claim(index):
                self._adopt(index, content)
                self.adopted = [label]
            return content.part()
        raise CheckpointMissing(
            f"shard {label.shard} was changed between step {label.step} and the death of its rank",
            step=label.step,
        )

    def _read(self, index: int, record: ArenaRecord) -> _Content | None:
        """Map a sealed arena. Return None if a checksum is wrong."""
        data = os.pread(self._node.fd, record.description_bytes, start_of(index))
        if zlib.crc32(data) != record.description_crc:
            return None
        description: _Description = decode(data, _Description)
        mapped = {start: Block(self._node.fd, start, n) for start, n in description.sizes.items()}
        content = _Content(description, mapped, record.checksum)
        return content if content.is_intact() else None

    def _adopt(self, index: int, content: _Content) -> None:
        """Take the blocks of the part, and free those that the last owner had besides."""
        self._index, self._sealed = index, content
        self._end = start_of(index) + _DESCRIPTION_BYTES
        for start, block in sorted(content.blocks.items()):
            blocks.free(self._node.fd, self._end, start)
            block.own()
            self._end = block.end
        blocks.free(self._node.fd, self._end, start_of(index + 1))

    def refuse(self) -> None:
        """Give up all orphans of this node, also an adopted one."""
        if self.adopted:
            self.unseal()
        for index in self._node.orphans():
            self._node.unseal(index)

    def sweep(self, is_needed: Callable[[StateCopy], bool]) -> None:
        """Free the arenas of dead processes, except for the orphans that are still needed."""
        node = self._node
        for index, record in node.abandoned().items():
            if not (record.is_sealed and is_needed(record.label)) and self._claim(index, record):
                node.unseal(index)
                blocks.free(node.fd, start_of(index), start_of(index + 1))
                node.write(index, ArenaRecord())
                node.disown(index)


def _view(block: Block, entry: Entry, place: _Location) -> Tensor:
    empty = torch.empty(0, dtype=dtype_of(entry.dtype), device="cpu")
    return empty.set_(block.storage(), place.offset, entry.local_shape, place.stride)


def _sums_of(some: Iterable[Block]) -> int:
    return digest_of(torch.stack([its.column_sums() for its in some]).numpy().tobytes())
