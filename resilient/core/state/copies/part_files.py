"""Defines the bytes of a part, which are the same in a memory checkpoint and on disk.

    shard-00003.json                    the manifest
    shard-00003.safetensors             the tensors
    shard-00003-frozen-ID.safetensors   the frozen parameters, if there are any; see frozen.py
    metadata/shard-00003.safetensors    all other values, as one tensor of MessagePack bytes

The header of a file with tensors has the offset of each box in its whole tensor. So
`HuggingFaceStorageReader` of `torch.distributed.checkpoint` joins the files of all shards. A file
can have only one box of a tensor. Further boxes, which are rare, go to further files.

A tensor that may differ between the shards has its name only in a leading shard, because a script
would save that one. Elsewhere the name ends with the number of the shard, as in "model.mean@3".

An *image* has the files of a part in one buffer, one after the other. The frozen parameters come
first, then the other tensors, and a table of the files comes last. So the tensors have the same
places in the images of all replicas.

The package safetensors cannot write into given memory, or read a file piece by piece. So this
module follows its specification, https://github.com/huggingface/safetensors#format.
"""

import mmap
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import product
from math import gcd, prod
from typing import Any, BinaryIO, NamedTuple, TypeAlias

import msgspec
import torch
from torch import Tensor

from resilient.core.protocol.node_memory.images import FrozenPrefix
from resilient.core.protocol.page import MAX_OWN_SHARDS
from resilient.core.protocol.wire import FROZEN
from resilient.core.state.boxes import Box, cut, shape_of, size_of, within
from resilient.core.state.copies.file_names import manifest_name, metadata_name, tensors_name
from resilient.core.state.encoding import decode, dtype_of, encode
from resilient.core.state.fingerprint import is_in_host_memory, views_at
from resilient.core.state.manifest import (
    Entry,
    FlatRange,
    Manifest,
    Metadata,
    Placement,
    Scope,
    TensorSlice,
)
from resilient.core.state.parts import Hashes, Part
from resilient.core.state.snapshot import StateSnapshot, Tensors, narrow
from resilient.core.state.watch import addresses_of
from resilient.core.torch_private.tensors import local_tensor
from resilient.errors import CheckpointCorrupt

Piece: TypeAlias = bytes | Tensor
"""Some bytes of a file. A tensor stands for its elements in row-major order."""

_DTYPES = {
    "bool": "BOOL", "uint8": "U8", "uint16": "U16", "uint32": "U32", "uint64": "U64",
    "int8": "I8", "int16": "I16", "int32": "I32", "int64": "I64",
    "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2",
    "bfloat16": "BF16", "float16": "F16", "float32": "F32", "float64": "F64", "complex64": "C64",
}  # fmt: skip
"""A tensor with any other dtype is listed as bytes, so that other tools can read the rest."""

LENGTH_BYTES = 8
_ALIGNMENT = 64
_CHUNK_BYTES = 4 << 20
_DESCRIPTION_BYTES = 1000  # of one tensor, in all files together
_MAX_RANKS, _MAX_SPLIT_FACTOR = 1 << 20, 1 << 12  # these limit the work for a hostile manifest


class StoredBox(NamedTuple):
    """A box in a file. `box` is its place in the whole tensor."""

    name: str
    entry: Entry
    box: Box
    num_bytes: int

    def of(self, local: Tensor) -> Tensor:
        """Return a view of this box in its local tensor."""
        if not self.entry.axes or self.num_bytes == local.nbytes:
            return local
        return narrow(local, within(self.entry.spans, self.box))


def boxes_by_file(manifest: Manifest) -> dict[str, list[StoredBox]]:
    """Return the boxes in each file with tensors, in their order there.

    The format allows no gaps. So boxes with odd sizes come last, and each box is aligned.
    """
    files: dict[str, list[StoredBox]] = {"": []}
    frozen = f"{FROZEN}{manifest.frozen_id:016x}" if manifest.frozen_id else ""
    for name, entry in manifest.entries.items():
        item_bytes, suffix = dtype_of(entry.dtype).itemsize, frozen if entry.is_frozen else ""
        for index, box in enumerate(product(*entry.spans)):
            stored = StoredBox(name, entry, box, size_of(box) * item_bytes)
            files.setdefault(f"{suffix}-box-{index}" if index else suffix, []).append(stored)
    for boxes in files.values():
        boxes.sort(key=lambda stored: (-gcd(stored.num_bytes, _ALIGNMENT), stored.name))
    return {
        tensors_name(manifest.placement.shard, suffix): boxes for suffix, boxes in files.items()
    }


def files_of(part: Part) -> dict[str, list[Piece]]:
    """Return the content of each file of a part. No tensor is copied."""
    manifest, shard = part.manifest, part.manifest.placement.shard
    files: dict[str, list[Piece]] = {}
    for name, header, boxes in _layout_of(manifest):
        files[name] = [header, *(stored.of(part.tensors[stored.name].detach()) for stored in boxes)]
    files[manifest_name(shard)] = [msgspec.json.encode(manifest)]
    files[metadata_name(shard)] = wrap(encode(part.metadata))
    return files


def _layout_of(manifest: Manifest) -> list[tuple[str, bytes, list[StoredBox]]]:
    place, entries = manifest.placement, tuple(manifest.entries.items())
    return _lay_out(place.shard, place.is_leading, manifest.frozen_id, entries)


# The training waits for this, and the next checkpoint has the same layout.
@lru_cache(maxsize=MAX_OWN_SHARDS)
def _lay_out(
    shard: int, is_leading: bool, frozen_id: int, entries: tuple[tuple[str, Entry], ...]
) -> list[tuple[str, bytes, list[StoredBox]]]:
    """Return the name, the header and the boxes of each file with tensors."""
    placement = Placement(shard=shard, is_leading=is_leading)
    files = boxes_by_file(Manifest(0, placement, dict(entries), frozen_id=frozen_id))
    return [(name, _header_of(boxes, placement), boxes) for name, boxes in files.items()]


def _header_of(boxes: Sequence[StoredBox], placement: Placement) -> bytes:
    header: dict[str, Any] = {}
    offsets, end = {}, 0
    for name, entry, box, num_bytes in boxes:
        dtype = _DTYPES.get(entry.dtype)
        is_public = dtype and (entry.scope is Scope.SHARED or placement.is_leading)
        key = name if is_public else f"{name}@{placement.shard}"
        spans = box if dtype else ((0, num_bytes),)
        place = end, (end := end + num_bytes)
        header[key] = {"dtype": dtype or "U8", "shape": shape_of(spans), "data_offsets": place}
        offsets[key] = {"saved_offsets": [start for start, _ in spans]}
    notes = {"format": "pt", "DCP_SHARDING_INFO": msgspec.json.encode(offsets).decode()}
    return _encode_header({"__metadata__": notes, **header})


def _encode_header(header: Mapping[str, Any]) -> bytes:
    text = msgspec.json.encode(header)
    text += b" " * (-(LENGTH_BYTES + len(text)) % _ALIGNMENT)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


def header_bytes(beginning: bytes | memoryview) -> int:
    """Return the size of the header, given at least the first 8 bytes of a safetensors file."""
    return LENGTH_BYTES + int.from_bytes(beginning[:LENGTH_BYTES], "little")


def wrap(data: bytes) -> list[Piece]:
    """Return a safetensors file whose only tensor has these bytes of MessagePack."""
    tensor = {"dtype": "U8", "shape": [len(data)], "data_offsets": [0, len(data)]}
    return [_encode_header({"msgpack": tensor}), data]


def unwrap[Data: (bytes, memoryview)](file: Data) -> Data:
    """Return the bytes that were passed to `wrap`."""
    return file[header_bytes(file) :]


def chunks_of(pieces: Sequence[Piece]) -> Iterator[memoryview]:
    """Yield the bytes of a file. Each chunk is valid until the next one.

    The tensors may have any strides and any device. They need host memory for one chunk only,
    and none if they already have these bytes there.
    """
    memory = None
    for piece in pieces:
        if isinstance(piece, bytes):
            yield memoryview(piece)
            continue
        if _has_plain_bytes(piece):
            (data,) = views_at(addresses_of([piece]), [piece.nbytes])
            yield from (data[at : at + _CHUNK_BYTES] for at in range(0, len(data), _CHUNK_BYTES))
            continue
        if memory is None:
            memory = torch.empty(_CHUNK_BYTES, dtype=torch.uint8, device="cpu")
        for box in cut(tuple((0, size) for size in piece.shape), _CHUNK_BYTES // piece.itemsize):
            chunk = memory[: size_of(box) * piece.itemsize]
            chunk.view(piece.dtype).view(shape_of(box)).copy_(narrow(piece, box))
            yield chunk.numpy().data


def _has_plain_bytes(tensor: Tensor) -> bool:
    """Return whether the host memory at the address of a tensor has its bytes in a file."""
    if not is_in_host_memory(tensor) or tensor.is_conj() or tensor.is_neg():
        return False
    return tensor.is_contiguous() and 0 < tensor.nbytes <= tensor.untyped_storage().nbytes()


def decode_manifest(data: bytes) -> Manifest:
    """Return the manifest in a file, which anybody may have written.

    Raises:
        CheckpointCorrupt, msgspec.DecodeError: it is no manifest, or contradicts itself.
    """
    manifest = msgspec.json.decode(data, type=Manifest)
    for name, entry in manifest.entries.items():
        # Torch also computes the strides of an empty tensor, which must not overflow.
        sizes = (prod(dim or 1 for dim in shape) for shape in (entry.shape, entry.local_shape))
        is_possible = max(sizes) * dtype_of(entry.dtype).itemsize < 2**63
        is_possible &= _has_possible_axes(entry)
        if not is_possible or entry.span or not entry.is_consistent():  # only views have a span
            raise CheckpointCorrupt(f"its manifest gives {name} an impossible shape")
        for piece in manifest.ranges.get(name, ()):
            fits = (piece.offset + piece.stop - piece.start,) <= entry.local_shape
            if not (fits and len(entry.shape) == 1) or not _is_possible(piece):
                raise CheckpointCorrupt(f"its manifest gives {name} an impossible range")
    for name, whole in manifest.slices.items():
        if prod(dim or 1 for dim in whole.shape) >= 2**60 or not _has_possible_axes(whole):
            raise CheckpointCorrupt(f"its manifest gives {name} an impossible slice")
    return manifest


def _has_possible_axes(tensor: Entry | TensorSlice) -> bool:
    axes, dims = tensor.axes, range(len(tensor.shape))
    return (
        all(
            dim in dims and min(size, position + 1, factor) > 0
            for dim, size, position, factor in axes
        )
        and prod(axis.size for axis in axes) <= _MAX_RANKS
        and prod(axis.split_factor for axis in axes) <= _MAX_SPLIT_FACTOR
    )


def _is_possible(piece: FlatRange) -> bool:
    return piece.start <= piece.stop <= prod(piece.shape) < 2**60


# ---------------------------------------------------------------- images


class _ImageTable(msgspec.Struct, frozen=True, array_like=True):
    """The end of an image. `files` has the start and the end of each file."""

    shard: int
    files: dict[str, tuple[int, int]]
    attachment: bytes
    hashes: Hashes


class PartImage:
    """The plan of an image.

    Attributes:
        pieces: everything that must be written, each with the position of its first byte.
        names: for each piece, the name of the tensor to which it belongs, or "".
        files: the start and the end of each file.
        tensors_end: the end of the last file with tensors.
        frozen: describes the files at the beginning that have the frozen parameters.

    Args:
        attachment: `read_image` returns these bytes, too.
    """

    def __init__(self, part: Part, attachment: bytes = b"") -> None:
        self.pieces: list[tuple[int, Piece]] = []
        self.files: dict[str, tuple[int, int]] = {}
        self.num_bytes, self.frozen, files = 0, FrozenPrefix(), files_of(part)
        self.names: list[str] = []
        boxes = {name: stored for name, _, stored in _layout_of(part.manifest)}
        for name in sorted(files, key=lambda name: (FROZEN not in name, name not in boxes, name)):
            self.files[name] = self._add(files[name])
            if name in boxes:
                self.tensors_end = self.num_bytes
            names = [stored.name for stored in boxes.get(name, ())]
            self.names += [""] * (len(files[name]) - len(names)) + names
            if FROZEN in name:
                self.frozen = FrozenPrefix(part.manifest.frozen_id, self.num_bytes)
        shard = part.manifest.placement.shard
        table = encode(_ImageTable(shard, self.files, attachment, part.hashes))
        self._add([table + len(table).to_bytes(LENGTH_BYTES, "little")])
        self.names.append("")

    @property
    def padded_bytes(self) -> int:
        """The room that `write` needs, up to the start of a further image."""
        return self.num_bytes + -self.num_bytes % _ALIGNMENT

    def write(self, file: BinaryIO, progress: Callable[[], None] = lambda: None) -> tuple[int, int]:
        """Append the image to a file, and return its start and its end there.

        Args:
            progress: is called after each chunk.
        """
        start = file.tell() + -file.tell() % _ALIGNMENT
        for position, piece in self.pieces:
            file.seek(start + position)
            for chunk in chunks_of([piece]):
                file.write(chunk)
                progress()
        return start, start + self.num_bytes

    def _add(self, pieces: Sequence[Piece]) -> tuple[int, int]:
        start = end = self.num_bytes + -self.num_bytes % _ALIGNMENT
        for piece in pieces:
            self.pieces.append((end, piece))
            end += len(piece) if isinstance(piece, bytes) else piece.nbytes
        self.num_bytes = end
        return start, end


def estimate_bytes(snapshot: StateSnapshot) -> int:
    """Return roughly the size of the image of a state, without making a part."""
    tensors = snapshot.tensors().values()
    return sum(local_tensor(tensor).nbytes for tensor in tensors) + _DESCRIPTION_BYTES * len(
        tensors
    )


def read_image(data: memoryview) -> tuple[Part, bytes]:
    """Return the part in an image, and its attachment. A tensor with one box is not copied."""
    length = int.from_bytes(data[-LENGTH_BYTES:], "little")
    table: _ImageTable = decode(data[-LENGTH_BYTES - length : -LENGTH_BYTES], _ImageTable)
    manifest = decode_manifest(bytes(data[slice(*table.files[manifest_name(table.shard)])]))
    metadata = decode(unwrap(data[slice(*table.files[metadata_name(table.shard)])]), Metadata)
    tensors = tensors_in(data, manifest, table.files, manifest.entries)
    return Part(manifest, metadata, tensors, table.hashes), table.attachment


def tensors_in(
    data: memoryview,
    manifest: Manifest,
    files: Mapping[str, tuple[int, int]],
    names: Collection[str],
) -> Tensors:
    """Return some tensors of an image. For `files`, see `PartImage`."""
    views: dict[str, list[tuple[StoredBox, Tensor]]] = {name: [] for name in names}
    for name, boxes in boxes_by_file(manifest).items():
        start = files[name][1] - sum(stored.num_bytes for stored in boxes)
        for tensor in boxes:
            if tensor.name in views:
                view = view_of(data, start, dtype_of(tensor.entry.dtype), shape_of(tensor.box))
                views[tensor.name].append((tensor, view))
            start += tensor.num_bytes
    return {name: _local(manifest.entries[name], view) for name, view in views.items()}


def _local(entry: Entry, views: Sequence[tuple[StoredBox, Tensor]]) -> Tensor:
    """Return the local tensor that consists of these boxes."""
    if len(views) == 1:
        return views[0][1]
    local = entry.empty()
    for stored, view in views:
        stored.of(local).copy_(view)
    return local


def view_of(
    data: mmap.mmap | memoryview, start: int, dtype: torch.dtype, shape: Sequence[int]
) -> Tensor:
    """Return a tensor whose elements begin at this byte of a buffer."""
    if not (count := prod(shape)):
        return torch.empty(shape, dtype=dtype, device="cpu")
    # A view would keep a second tensor alive.
    return torch.frombuffer(data, dtype=dtype, count=count, offset=start).resize_(shape)
