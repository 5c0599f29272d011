"""Finds the newest complete checkpoint on disk, and reads the state from it.

`tensors.json` has the dtype, the shape and the offset of each tensor in the data file. All other
values of the state are stored in one tensor of MessagePack bytes.

This module unpickles nothing, because a pickle can run any code. `torch.distributed.checkpoint`
(DCP) can read a single shard, too. It needs the pickle `.metadata`, of which this module only
computes the checksum.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from math import prod
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
import torch

from resilient.errors import CheckpointCorrupt, CheckpointError, CheckpointMissing
from resilient.state.checkpoint_files import (
    DATA,
    INDEX,
    Manifest,
    Number,
    check_files,
    open_regular,
    read_json,
    read_regular,
    reading,
    record_name,
    shard_dir,
    step_dir,
    steps_in,
)
from resilient.state.encoding import decode, dtype_of
from resilient.state.parts import Placement, placement_of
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


def problem_of(path: Path, thorough: bool = True) -> str:
    """Return why a checkpoint cannot be used, or "" if it can."""
    try:
        check(path, thorough=thorough)
    except CheckpointError as error:
        return str(error)
    return ""


_damaged: dict[str, set[int]] = {}
"""The steps of damaged checkpoints by directory, as the first call of `newest_complete` has found
them."""


def newest_complete(
    directory: str | os.PathLike[str], note: Callable[[str], None] | None = None
) -> int | None:
    """Return the step of the newest complete checkpoint, or None.

    The first call in a process reads every byte of the checkpoints, until it finds one that is
    complete. Later calls happen during a recovery, and must be fast. So they compare only the sizes
    of the files.

    Args:
        note: takes one line for each newer checkpoint that is skipped, with the reason.
    """
    key = os.path.realpath(directory)
    first = key not in _damaged
    damaged = _damaged.setdefault(key, set())
    for step in steps_in(directory):
        if step in damaged:
            continue
        path = step_dir(directory, step)
        if not (problem := problem_of(path, thorough=first)):
            return step
        if first:
            damaged.add(step)
        if note is not None:
            note(f"checkpoint {path.name} is skipped: {problem}")
    return None


def complete_steps(directory: str | os.PathLike[str]) -> Iterator[int]:
    """Yield the steps of all checkpoints that are not known to be damaged, newest first."""
    damaged = _damaged.get(os.path.realpath(directory), set())
    for step in steps_in(directory):
        if step not in damaged and not problem_of(step_dir(directory, step), thorough=False):
            yield step


def is_superseded(directory: str | os.PathLike[str], step: int) -> bool:
    """Return whether there is a complete checkpoint of this step or of a newer one."""
    return next(complete_steps(directory), -1) >= step


def mark_replaced(directory: str | os.PathLike[str], step: int) -> None:
    """Forget that the checkpoint of this step was damaged, because a new one has replaced it."""
    _damaged.get(os.path.realpath(directory), set()).discard(step)


def check(path: Path, *, thorough: bool = True, of: str = "") -> Manifest:
    """Check that a job can continue from a checkpoint. Takes and raises the same as `check_files`.

    If `thorough` is set for all files, this function also decodes the state. Otherwise a job could
    choose a checkpoint that `load` refuses at each start.
    """
    manifest = check_files(path, thorough=thorough, of=of)
    for shard in range(manifest.num_shards):
        part = shard_dir(path, shard, manifest.num_shards)
        index = read_index(part)
        if thorough and not of:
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
        size = os.stat(path / DATA).st_size
    total = 0
    for key, (dtype, shape, offset) in index.items():
        item_bytes = dtype_of(dtype).itemsize
        num_bytes = prod(shape) * item_bytes
        if offset + num_bytes > size:
            raise CheckpointCorrupt(f"{INDEX} places {key} outside {DATA}")
        # Torch also computes the strides of an empty tensor, which must not overflow.
        if num_bytes == 0 and prod(dim or 1 for dim in shape) * item_bytes >= 2**63:
            raise CheckpointCorrupt(f"{INDEX} gives {key} an impossible shape")
        total += num_bytes
    if total > size:  # a small file could fill the memory
        raise CheckpointCorrupt(f"{INDEX} places several tensors at the same bytes of {DATA}")
    return index


def read_tensors(path: Path, only: Container[str] | None = None) -> Tensors:
    """Return the tensors of a shard by name.

    Args:
        only: the names of the tensors to read. None: all tensors.

    Raises:
        CheckpointCorrupt: the data file or its index cannot be read.
    """
    tensors: Tensors = {}
    with reading(str(path / DATA)), open_regular(path / DATA) as file:
        for key, (dtype, shape, offset) in read_index(path).items():
            if only is None or key in only:
                tensors[key] = tensor = torch.empty(shape, dtype=dtype_of(dtype))
                content: Any = tensor.view(-1).view(torch.uint8).numpy()
                file.seek(offset)
                if tensor.nbytes and file.readinto(content) != tensor.nbytes:
                    raise CheckpointCorrupt(f"{path / DATA} is cut short")
    return tensors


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


def _existing(directory: str | os.PathLike[str], step: int) -> Path:
    path = step_dir(directory, step)
    if not path.is_dir():
        raise CheckpointMissing(f"there is no checkpoint {path}", step=step)
    return path


def load(directory: str | os.PathLike[str], step: int, shard: int = 0) -> StateSnapshot:
    """Read one shard of a checkpoint into the memory of the CPU.

    Raises:
        CheckpointMissing: there is no checkpoint of this step.
        CheckpointCorrupt: the checkpoint is damaged.
    """
    path = _existing(directory, step)
    part = shard_dir(path, shard, check_files(path).num_shards)
    check(path, of="" if part == path else f"{part.name}/")
    return _snapshot_of(part, step, read_tensors(part))


def load_placement(directory: str | os.PathLike[str], step: int) -> Placement:
    """Return the placement of shard 0 of a checkpoint. Raises the same errors as `load`."""
    path = _existing(directory, step)
    num_shards = check(path, thorough=False).num_shards
    return placement_of(read_tree(shard_dir(path, 0, num_shards)))


def saved_batch_size(directory: str | os.PathLike[str], wanted: dict[str, Any]) -> int | None:
    """Return the global batch size of a loader in the newest checkpoint, or None.

    The job may have begun with another number of ranks. Scripts read the length of the loader, and
    plan the learning rates with it, before the checkpoint is loaded.

    Args:
        wanted: items by which the `state_dict()` of the loader is recognized.
    """
    for state in newest_tree(directory).values():
        if isinstance(state, dict) and wanted.items() <= state.items():
            return int(state["global_batch_size"])
    return None


def newest_tree(directory: str | os.PathLike[str]) -> dict[str, Any]:
    """Return the metadata of the newest checkpoint; {} if there is none that can be read."""
    with suppress(CheckpointError, OSError):
        for step in complete_steps(directory):
            path = step_dir(directory, step)
            return read_tree(shard_dir(path, 0, check(path, thorough=False).num_shards))
    return {}


def read_tree(path: Path) -> dict[str, Any]:
    """Return the metadata of a shard, which is everything except its tensors.

    Raises:
        CheckpointCorrupt: the metadata cannot be read.
    """
    with reading(f"the state in {path}"):
        _, tree, _ = decode(bytes(read_tensors(path, [METADATA_KEY])[METADATA_KEY].numpy()))
        return dict(tree)


def read_record(directory: str | os.PathLike[str], step: int, rank: int) -> bytes | None:
    """Return the small state of a rank, or None if it is not in the checkpoint."""
    try:
        return read_regular(step_dir(directory, step) / record_name(rank))
    except OSError:
        return None
