"""Finds the checkpoint from which a job continues, and reads the state from it.

A checkpoint is read once. To find it, a worker only lists the directory. Each rank then reads the
files that it needs, and compares their checksums while it does so. If one of them is damaged, the
error names the checkpoint, and the leader chooses the one before.

`tensors.json` has the dtype, the shape and the offset of each tensor in the data file. All other
values of the state, the *metadata*, are stored in one tensor of MessagePack bytes.

This module unpickles nothing, because a pickle can run any code. `torch.distributed.checkpoint`
(DCP) can read a single shard, too. It needs the pickle `.metadata`, which a job never opens.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from math import prod
from pathlib import Path
from typing import Annotated, Any, BinaryIO, NamedTuple

import msgspec
import torch

from resilient.errors import CheckpointCorrupt, CheckpointError, CheckpointMissing
from resilient.protocol.startup import CheckpointOptions
from resilient.state.encoding import decode, dtype_of
from resilient.state.places.checkpoint_files import (
    DATA,
    INDEX,
    Manifest,
    Number,
    check_files,
    compare,
    name_in_shard,
    open_regular,
    read_checked,
    read_json,
    read_manifest,
    reading,
    record_name,
    shard_dir,
    step_dir,
    steps_in,
)
from resilient.state.snapshot import StateSnapshot, Tensors

METADATA_KEY = "resilient.small"
"""The name of the tensor with all values of the state that are not tensors."""

Shape = Annotated[tuple[Number, ...], msgspec.Meta(max_length=1000)]
"""The length is limited, because the product of a million large numbers would take minutes."""


class Place(NamedTuple):
    """The place of a tensor in the data file. Its elements are contiguous, in row-major order."""

    dtype: str
    shape: Shape
    offset: Number


# ---------------------------------------------------------------- finding


def step_to_resume(options: CheckpointOptions, damaged_steps: Container[int] = ()) -> int | None:
    """Return the step of the checkpoint from which the job would continue, or None.

    Raises:
        CheckpointUnreadable: the directory cannot be read.
    """
    chosen = options.chosen_step()
    steps = (step for step in steps_in(options.directory) if step not in damaged_steps)
    return next((step for step in steps if chosen in (0, step)), None)


def problem_of(path: Path) -> str:
    """Return how a checkpoint is damaged, or "" if it is not. This reads every byte of it.

    Raises:
        CheckpointUnreadable: the storage has failed.
    """
    try:
        check(path)
    except CheckpointCorrupt as error:
        return str(error)
    return ""


def newest_complete(
    directory: str | os.PathLike[str], note: Callable[[str], None] | None = None
) -> int | None:
    """Return the step of the newest checkpoint without a `problem_of`, or None.

    Args:
        note: takes one line for each newer checkpoint that is skipped, with the reason.
    """
    for step in steps_in(directory):
        path = step_dir(directory, step)
        if not (problem := problem_of(path)):
            return step
        if note is not None:
            note(f"checkpoint {path.name} is skipped: {problem}")
    return None


def complete_versions(directory: str | os.PathLike[str]) -> Iterator[tuple[int, int]]:
    """Yield the step and the number of sections of each checkpoint whose files are known to have
    the right sizes, newest first."""
    with suppress(CheckpointError):
        for step in steps_in(directory):
            with suppress(CheckpointError):
                yield step, check_files(step_dir(directory, step)).num_sections


def is_superseded(directory: str | os.PathLike[str], step: int, num_sections: int = 0) -> bool:
    """Return whether there is a complete checkpoint of this state or of a newer one."""
    return next(complete_versions(directory), (-1, 0)) >= (step, num_sections)


def check(path: Path, *, thorough: bool = True) -> Manifest:
    """Check that a job can continue from a checkpoint. Takes and raises the same as `check_files`.

    If `thorough` is set, this function also decodes the state.
    """
    manifest = check_files(path, thorough=thorough)
    for shard in range(manifest.num_shards):
        part = shard_dir(path, shard, manifest.num_shards)
        index = read_index(part)
        if thorough:
            _snapshot_of(part, manifest.step, {**index, **read_tensors(part, [METADATA_KEY])})
    return manifest


# ---------------------------------------------------------------- reading


def read_index(path: Path) -> dict[str, Place]:
    """Return the places of the tensors of a shard in its data file.

    Raises:
        CheckpointCorrupt: the index cannot be read, or names bytes that are not in the data file.
    """
    index: dict[str, Place] = read_json(path, INDEX, dict[str, Place])
    with reading(DATA):
        return _checked_index(index, os.stat(path / DATA).st_size)


def _checked_index(index: dict[str, Place], size: int) -> dict[str, Place]:
    """Return the index in the order of a data file of this size, or raise as `read_index`."""
    index, end = dict(sorted(index.items(), key=lambda item: item[1].offset)), 0
    for key, (dtype, shape, offset) in index.items():
        item_bytes = dtype_of(dtype).itemsize
        num_bytes = prod(shape) * item_bytes
        if offset + num_bytes > size:
            raise CheckpointCorrupt(f"{INDEX} places {key} outside {DATA}")
        # Torch also computes the strides of an empty tensor, which must not overflow.
        if num_bytes == 0 and prod(dim or 1 for dim in shape) * item_bytes >= 2**63:
            raise CheckpointCorrupt(f"{INDEX} gives {key} an impossible shape")
        if num_bytes and offset < end:  # a small file could fill the memory
            raise CheckpointCorrupt(f"{INDEX} places several tensors at the same bytes of {DATA}")
        end = offset + num_bytes if num_bytes else end
    return index


def read_tensors(path: Path, only: Container[str] | None = None) -> Tensors:
    """Return the tensors of a shard by name, without comparing their checksum.

    Args:
        only: the names of the tensors to read. None: all tensors.

    Raises:
        CheckpointCorrupt: the data file or its index cannot be read.
    """
    places = {key: its for key, its in read_index(path).items() if only is None or key in only}
    tensors = _empty(places)
    with reading(str(path / DATA)), open_regular(path / DATA) as file:
        for key, place in places.items():
            file.seek(place.offset)
            _fill(tensors[key], file)
    return tensors


def _empty(places: Mapping[str, Place]) -> Tensors:
    """Return memory for these tensors. Do not call it in `reading`: a lack of it is no damage."""
    return {
        key: torch.empty(shape, dtype=dtype_of(dtype), device="cpu")
        for key, (dtype, shape, _) in places.items()
    }


def _fill(tensor: torch.Tensor, file: BinaryIO) -> Any:
    """Read a tensor from the current position of a data file, and return its bytes."""
    content: Any = tensor.view(-1).view(torch.uint8).numpy() if tensor.nbytes else bytearray()
    if file.readinto(content) != tensor.nbytes:  # type: ignore[attr-defined]
        raise CheckpointCorrupt(f"{DATA} is cut short")
    return content


def _skip(file: BinaryIO, end: int, checksum: int) -> int:
    """Read a file up to this position, and return the CRC-32 that continues `checksum`."""
    while block := file.read(max(0, min(end - file.tell(), 1 << 20))):
        checksum = zlib.crc32(block, checksum)
    return checksum


def _snapshot_of(path: Path, step: int, tensors: Mapping[str, Any]) -> StateSnapshot:
    """Return the snapshot of a shard.

    Args:
        tensors: the tensors of the shard by name. `check` passes their places instead.

    Raises:
        CheckpointCorrupt: the metadata cannot be decoded, or belongs to another step.
    """
    with reading(f"the state in {path}"):
        saved_step, tree, sections = decode(bytes(tensors[METADATA_KEY].numpy()))
        snapshot = StateSnapshot(saved_step, dict(tree))
        for key, section in sections.items():
            snapshot.section(section)[key] = tensors[key]
    if saved_step != step:
        raise CheckpointCorrupt(f"{path} has the state of step {saved_step}")
    return snapshot


def read_tree(path: Path) -> dict[str, Any]:
    """Return the metadata of a shard, without comparing its checksum.

    Raises:
        CheckpointCorrupt: the metadata cannot be read.
    """
    tensors = read_tensors(path, [METADATA_KEY])
    with reading(f"the state in {path}"):
        _, tree, _ = decode(bytes(tensors[METADATA_KEY].numpy()))
        return dict(tree)


# ---------------------------------------------------------------- what a job reads


@contextmanager
def _opened(directory: str | os.PathLike[str], step: int) -> Iterator[tuple[Path, Manifest]]:
    """Yield the path and the manifest of a checkpoint. Errors of the block name the checkpoint.

    Raises:
        CheckpointMissing: there is no checkpoint of this step. Perhaps only this node lacks it.
        CheckpointCorrupt: the checkpoint is damaged.
        CheckpointUnreadable: the storage has failed.
    """
    path = step_dir(directory, step)
    try:
        if not os.path.lexists(path):
            raise CheckpointMissing("it is not there")
        yield path, read_manifest(path)
    except CheckpointError as error:
        what = "is skipped" if isinstance(error, CheckpointCorrupt) else "cannot be loaded"
        named = type(error)(f"checkpoint {path.name} {what}: {error}", step=step)
        named.is_on_disk = True
        raise named from None


def _index_of(path: Path, manifest: Manifest, shard: int) -> tuple[str, dict[str, Place]]:
    """Return the name of the data file of a shard, and its verified index."""
    name, of_index = (name_in_shard(its, shard, manifest.num_shards) for its in (DATA, INDEX))
    with reading(name), open_regular(path / name) as file:
        compare(manifest, name, size := os.fstat(file.fileno()).st_size)
    with reading(of_index):
        index = msgspec.json.decode(read_checked(path, manifest, of_index), type=dict[str, Place])
    return name, _checked_index(index, size)


def load(
    directory: str | os.PathLike[str],
    step: int,
    shard: int = 0,
    progress: Callable[[], None] = lambda: None,
) -> StateSnapshot:
    """Read one shard of a checkpoint into the memory of the CPU, and verify it in the same pass.

    Args:
        progress: is called after each tensor.

    Raises:
        CheckpointError: see `_opened`.
    """
    with _opened(directory, step) as (path, manifest):
        if shard >= manifest.num_shards:
            raise CheckpointCorrupt(f"it has no shard {shard}")
        name, index = _index_of(path, manifest, shard)
        tensors, checksum = _empty(index), 0
        with reading(name), open_regular(path / name) as file:
            for key, place in index.items():
                checksum = _skip(file, place.offset, checksum)
                checksum = zlib.crc32(_fill(tensors[key], file), checksum)
                progress()
            checksum = _skip(file, manifest.files[name][0], checksum)
            compare(manifest, name, file.tell(), checksum)
        return _snapshot_of((path / name).parent, step, tensors)


def load_tree(directory: str | os.PathLike[str], step: int) -> dict[str, Any]:
    """Return the verified metadata of shard 0 of a checkpoint. Raises the same as `load`."""
    with _opened(directory, step) as (path, manifest):
        name, index = _index_of(path, manifest, 0)
        with reading(name), open_regular(path / name) as file:
            _, shape, offset = index[METADATA_KEY]
            data = os.pread(file.fileno(), prod(shape), offset)
            if manifest.metadata_checksum not in (None, zlib.crc32(data)):
                raise CheckpointCorrupt(f"{name} is damaged")
            return dict(decode(data)[1])


def load_record(directory: str | os.PathLike[str], step: int, rank: int) -> bytes | None:
    """Return the small state of a rank, or None if the checkpoint was written without it. Raises
    the same as `load`."""
    with _opened(directory, step) as (path, manifest):
        name = record_name(rank)
        return read_checked(path, manifest, name) if name in manifest.files else None


def newest_tree(directory: str | os.PathLike[str], last_step: int) -> dict[str, Any]:
    """Return the metadata of the newest checkpoint up to this step; {} if none can be read."""
    with suppress(CheckpointError):
        for step in steps_in(directory):
            with suppress(CheckpointError):
                if step <= last_step:
                    return load_tree(directory, step)
    return {}
