"""Finds the checkpoint from which a job continues, and reads the state from it.

A checkpoint is read once. To find it, a worker only lists the directory. Each rank then reads the
files that it needs, and compares their checksums while it does so. If one of them is damaged, the
error names the checkpoint, and the leader chooses the one before.

No file of a checkpoint is a pickle, because a pickle can run any code; see part_files.py.
"""

import ctypes
import os
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

import torch

from resilient import migration
from resilient.core.places import Location, Place, place_of
from resilient.core.protocol.storage import CheckpointOptions, checkpoint_name
from resilient.core.state.copies.file_names import manifest_name, metadata_name
from resilient.core.state.copies.part_files import (
    LENGTH_BYTES,
    boxes_by_file,
    decode_manifest,
    header_bytes,
    unwrap,
)
from resilient.core.state.disk.checkpoint_catalog import checkpoints_in, find
from resilient.core.state.disk.checkpoint_files import (
    FileChecksum,
    FileIndex,
    check_files,
    compare,
    read_checked,
    read_index,
    reading,
    record_name,
    size_of,
)
from resilient.core.state.encoding import Node, decode
from resilient.core.state.manifest import Manifest, Metadata
from resilient.core.state.parts import Part
from resilient.core.state.snapshot import Tensors
from resilient.errors import (
    CheckpointCorrupt,
    CheckpointError,
    CheckpointMissing,
    UnsupportedFormat,
)

# ---------------------------------------------------------------- finding


def step_to_resume(
    options: CheckpointOptions, damaged_steps: Container[int] = (), last_step: int | None = None
) -> int | None:
    """Return the step of the checkpoint from which the job would continue, or None.

    Raises:
        CheckpointUnreadable: the directory cannot be read.
    """
    chosen = options.chosen_step()
    steps = (
        folder.step
        for folder in checkpoints_in(options.directory)
        if folder.step not in damaged_steps
    )
    steps = (step for step in steps if last_step is None or step <= last_step)
    return next((step for step in steps if chosen in (0, step)), None)


def problem_of(folder: Place) -> str:
    """Return how a checkpoint is damaged, or "" if it is not. This reads every byte of it.

    Raises:
        CheckpointUnreadable: the storage has failed.
    """
    try:
        check(folder)
    except CheckpointCorrupt as error:
        return str(error)
    return ""


def newest_complete(directory: Location, note: Callable[[str], None] | None = None) -> int | None:
    """Return the step of the newest checkpoint without a `problem_of`, or None.

    Args:
        note: takes one line for each newer checkpoint that is skipped, with the reason.
    """
    for step, folder in checkpoints_in(directory):
        if not (problem := problem_of(folder)):
            return step
        if note is not None:
            note(f"checkpoint {checkpoint_name(step)} is skipped: {problem}")
    return None


def check(folder: Place, *, thorough: bool = True) -> FileIndex:
    """Check that a job can continue from a checkpoint. Takes and raises the same as `check_files`.

    If `thorough` is set, this function also decodes the state.
    """
    index = check_files(folder, thorough=thorough)
    for shard in range(index.num_shards):
        manifest = read_manifest(folder, index, shard)
        if thorough:
            read_tensors(folder, index, manifest, only=())
            read_metadata(folder, index, shard)
    return index


# ---------------------------------------------------------------- reading


def read_manifest(folder: Place, index: FileIndex, shard: int) -> Manifest:
    """Return the verified manifest of a shard. Raises the same as `check_files`."""
    with reading(name := manifest_name(shard)):
        manifest = decode_manifest(
            migration.manifest(read_checked(folder, index, name), index.version)
        )
    place = manifest.placement
    if (manifest.step, place.shard, place.num_shards) != (index.step, shard, index.num_shards):
        raise CheckpointCorrupt(f"{name} describes another step or another shard")
    for file, boxes in boxes_by_file(manifest).items():  # else a small file could fill the memory
        if (
            file not in index.files
            or sum(stored.num_bytes for stored in boxes) > index.files[file][0]
        ):
            raise CheckpointCorrupt(f"{name} describes more tensors than {file} has")
    return manifest


def read_metadata(folder: Place, index: FileIndex, shard: int) -> Metadata:
    """Return the verified metadata of a shard. Raises the same as `check_files`."""
    with reading(name := metadata_name(shard)):
        data = read_checked(folder, index, name, may_be_large=True)
        metadata: Metadata = decode(migration.metadata(unwrap(data), index.version), Metadata)
    return metadata


def read_record(folder: Place, index: FileIndex, rank: int) -> bytes | None:
    """Return the small state of a rank, or None if the checkpoint was written without it."""
    if (name := record_name(rank)) not in index.files:
        return None

    def read(file: str) -> bytes:
        return unwrap(read_checked(folder, index, file, may_be_large=file != name))

    with reading(name):
        return migration.record(read(name), index.version, lambda: read(metadata_name(0)))


def read_tensors(
    folder: Place,
    index: FileIndex,
    manifest: Manifest,
    only: Container[str] | None = None,
    progress: Callable[[], None] = lambda: None,
) -> Tensors:
    """Read the tensors of a shard into host memory. Raises the same as `check_files`.

    Args:
        only: the names of the tensors to read. None: all of them, and their files are verified in
            the same pass.
        progress: is called after each tensor.
    """
    files = boxes_by_file(manifest)
    for name in files:
        with reading(name), folder.open(name) as file:
            compare(index, name, size_of(file))
    # A lack of memory is no damage, so this is outside of `reading`.
    tensors = {
        k: entry.empty() for k, entry in manifest.entries.items() if only is None or k in only
    }
    for name, boxes in files.items():
        with reading(name), folder.open(name) as file:
            start = index.files[name][0] - sum(stored.num_bytes for stored in boxes)
            if header_bytes(length := file.read(LENGTH_BYTES)) != start:
                raise CheckpointCorrupt(f"{name} is damaged")
            checksum = FileChecksum(like=index.files[name][1])
            checksum.add(length + file.read(start - LENGTH_BYTES))
            for stored in boxes:
                if stored.name in tensors:
                    checksum.add(_fill(stored.of(tensors[stored.name]), file))
                    progress()
                else:
                    file.seek(stored.num_bytes, os.SEEK_CUR)
            compare(index, name, file.tell(), checksum.measures[1] if only is None else None)
    return tensors


def _fill(tensor: torch.Tensor, file: BinaryIO) -> Any:
    """Read a tensor from the current position of a file, and return its bytes."""
    if not tensor.numel():  # its address is 0, at which zlib begins a new checksum
        return b""
    dense = tensor.contiguous()
    # After `numpy()`, the storage would not be resizable, and a restore would copy it again.
    content: Any = (ctypes.c_char * dense.nbytes).from_address(dense.data_ptr())
    content.owner = dense
    file.readinto(content)  # type: ignore[attr-defined]
    if dense is not tensor:
        tensor.copy_(dense)
    return content


# ---------------------------------------------------------------- what a job reads


@contextmanager
def _opened(directory: Location, step: int) -> Iterator[tuple[Place, FileIndex]]:
    """Yield the folder and the index of a checkpoint. Errors of the block name the checkpoint.

    Raises:
        CheckpointMissing: there is no checkpoint of this step. Perhaps only this node lacks it.
        CheckpointCorrupt: the checkpoint is damaged.
        CheckpointUnreadable: the storage has failed.
        UnsupportedFormat: this release cannot read the checkpoint.
    """
    name = checkpoint_name(step)
    try:
        if (folder := find(directory, step)) is None:
            raise CheckpointMissing("it is not there")
        try:
            yield folder.place, read_index(folder.place)
        except CheckpointCorrupt:
            if find(directory, step) != folder:  # a writer has renamed, replaced or removed it
                raise CheckpointMissing("it is not there any more") from None
            raise
    except UnsupportedFormat as error:
        path = place_of(directory) / name
        raise UnsupportedFormat(f"{path} cannot be loaded: {error}", step=step) from None
    except CheckpointError as error:
        what = "is skipped" if isinstance(error, CheckpointCorrupt) else "cannot be loaded"
        named = type(error)(f"checkpoint {name} {what}: {error}", step=step)
        named.is_on_disk = True
        raise named from None


def load(
    directory: Location,
    step: int,
    shard: int = 0,
    progress: Callable[[], None] = lambda: None,
) -> Part:
    """Read one shard of a checkpoint into the memory of the CPU, and verify it in the same pass.

    Args:
        progress: is called after each tensor.

    Raises:
        CheckpointError: see `_opened`.
    """
    with _opened(directory, step) as (folder, index):
        if shard >= index.num_shards:
            raise CheckpointCorrupt(f"it has no shard {shard}")
        manifest, metadata = (
            read_manifest(folder, index, shard),
            read_metadata(folder, index, shard),
        )
        return Part(manifest, metadata, read_tensors(folder, index, manifest, progress=progress))


def load_manifest(directory: Location, step: int) -> Manifest:
    """Return the manifest of shard 0 of a checkpoint. Raises the same as `load`."""
    with _opened(directory, step) as (folder, index):
        return read_manifest(folder, index, 0)


def load_record(directory: Location, step: int, rank: int) -> bytes | None:
    """Return the result of `read_record`. Raises the same as `load`."""
    with _opened(directory, step) as (folder, index):
        return read_record(folder, index, rank)


def newest_objects(directory: Location, last_step: int) -> dict[str, Node]:
    """Return `Metadata.objects` of the newest checkpoint up to this step; {} if none can be
    read."""
    with suppress(CheckpointError):
        for step in (
            folder.step for folder in checkpoints_in(directory) if folder.step <= last_step
        ):
            with suppress(CheckpointError), _opened(directory, step) as (folder, index):
                return read_metadata(folder, index, 0).objects
    return {}
