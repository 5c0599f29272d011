"""Names the files of a checkpoint, and compares them with its index.

A checkpoint is a directory `step-*`. Its `index.json` has the size and the checksum of every
other file. A checkpoint whose files differ from its index is damaged, and is not used. An
error of the storage is not damage, because the files may be intact.

part_files.py describes the files of a shard.

This module does not import torch, so that `resilient checkpoints` starts fast. Anybody may have
written a checkpoint. So this module opens only regular files, and none outside the checkpoint.
"""

from __future__ import annotations

import errno
import io
import os
import re
import stat
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec

from resilient import migration
from resilient.errors import (
    CheckpointCorrupt,
    CheckpointError,
    CheckpointUnreadable,
    ConfigError,
    UnsupportedFormat,
)
from resilient.protocol.wire import checkpoint_name

INDEX = "index.json"
METADATA = "metadata"
"""The directory with the values that are not tensors. Other tools need not open its files."""

STEP_DIR = re.compile(r"step-(\d{8,})")
UNFINISHED = "unfinished"
MAX_WHOLE_BYTES = 2**30
"""The largest index, manifest or record. Each of them is read in one piece."""

_STEP_OR_PENDING_DIR = re.compile(r"(\.pending-)?step-(\d{8,})(?(1)[-+].*)")
_DAMAGE = (
    errno.ENOENT,
    errno.ENOTDIR,
    errno.EISDIR,
    errno.ELOOP,
    errno.EINVAL,
    errno.EFBIG,
    errno.ENAMETOOLONG,
)
"""The errors that say something about a file, and not about the storage."""

Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""An integer that fits into the page of a worker."""


class FileIndex(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of `index.json`.

    Attributes:
        version: the format in which the checkpoint was written; see migration.py.
        files: size and CRC-32 of each file, by its path in the checkpoint.
        num_sections: the number of sections after the step that the checkpoint includes.
    """

    version: Number
    step: Number
    world_size: Number
    files: dict[str, tuple[Number, Number]]
    num_shards: Number = 1
    num_sections: Number = 0


class DiskRequest(NamedTuple):
    """Says where and how one shard of a checkpoint is written.

    Attributes:
        world_size: the number of ranks whose small state belongs to the checkpoint.
        shard, num_shards: the shard. The process that writes shard 0 also publishes the checkpoint.
        attempt: the generation. The publisher only takes shards with the same value, because a
            repeated step can differ.
        keep, keep_every: see `checkpoint_writer.prune`.
        num_sections: see `FileIndex`. All shards and all ranks must have the same value.
    """

    directory: str
    world_size: int = 1
    shard: int = 0
    num_shards: int = 1
    attempt: str = ""
    keep: int = 2
    keep_every: int = 0
    num_sections: int = 0


@dataclass(frozen=True)
class CheckpointSummary:
    """A checkpoint as `resilient checkpoints` shows it.

    Attributes:
        written_unix_s: the time at which the last file was added.
        num_bytes, num_ranks: None if the index cannot be read.
        problem: why a job cannot continue from the checkpoint. "": it can.
        is_supported: this release reads the format of the checkpoint.
    """

    step: int
    path: str
    written_unix_s: float
    num_bytes: int | None
    num_ranks: int | None
    problem: str
    is_supported: bool = True


def step_dir(directory: str | os.PathLike[str], step: int) -> Path:
    """Return the path of the checkpoint of this step."""
    return Path(directory) / checkpoint_name(step)


def manifest_name(shard: int) -> str:
    return f"shard-{shard:05d}.json"


def tensors_name(shard: int, suffix: str = "") -> str:
    return f"shard-{shard:05d}{suffix}.safetensors"


def metadata_name(shard: int) -> str:
    return f"{METADATA}/{tensors_name(shard)}"


def record_name(rank: int) -> str:
    """Return the name of the file with the small state of this rank."""
    return f"{METADATA}/rank-{rank:05d}.safetensors"


def names_in(directory: str | os.PathLike[str], pattern: re.Pattern[str]) -> list[re.Match[str]]:
    """Return the names in a directory that match a pattern; none if it cannot be read."""
    try:
        return list(filter(None, map(pattern.fullmatch, os.listdir(directory))))
    except OSError:
        return []


def steps_in(directory: str | os.PathLike[str]) -> list[int]:
    """Return the steps of the checkpoints in a directory, newest first, also of damaged ones.

    Raises:
        CheckpointUnreadable: the directory exists, but cannot be read.
    """
    try:
        matches = list(map(STEP_DIR.fullmatch, os.listdir(directory)))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise CheckpointUnreadable(f"{directory} cannot be read ({error.strerror})") from None
    return sorted((int(match[1]) for match in matches if match), reverse=True)


def summaries(
    directory: str | os.PathLike[str], check: Callable[[Path], object]
) -> Iterator[CheckpointSummary]:
    """Yield the checkpoints of a directory, newest first, also the unfinished ones.

    Args:
        check: raises a CheckpointError if a checkpoint cannot be used.

    Raises:
        ConfigError: the directory cannot be read.
    """
    try:
        names = os.listdir(directory)
    except OSError as error:
        raise ConfigError(f"cannot read {str(directory)!r}: {error.strerror}") from None
    if STEP_DIR.fullmatch(Path(directory).name):  # the directory is one checkpoint
        directory, names = Path(directory).parent, [Path(directory).name]
    matches = filter(None, map(_STEP_OR_PENDING_DIR.fullmatch, names))
    for match in sorted(matches, key=lambda match: int(match[2]), reverse=True):
        path = Path(directory) / match[0]
        num_bytes = num_ranks = None
        problem, is_supported = UNFINISHED if match[1] else "", True
        try:
            if not problem:
                index = _decode_index(path)
                num_bytes = sum(size for size, _ in index.files.values())
                num_ranks = index.world_size
                check(path)
        except (CheckpointError, UnsupportedFormat) as error:
            problem, is_supported = str(error), not isinstance(error, UnsupportedFormat)
        try:
            written_unix_s = path.stat().st_mtime
        except FileNotFoundError:
            continue  # a running job has just removed it
        yield CheckpointSummary(
            int(match[2]), str(path), written_unix_s, num_bytes, num_ranks, problem, is_supported
        )


def read_index(path: Path) -> FileIndex:
    """Return the index of a checkpoint. No other file is touched.

    Raises:
        CheckpointCorrupt: it is damaged, or does not describe a complete checkpoint.
        CheckpointUnreadable: the storage has failed.
        UnsupportedFormat: this release cannot read the checkpoint.
    """
    index = _decode_index(path)
    files = index.files
    if path != step_dir(path.parent, index.step):
        raise CheckpointCorrupt(f"{INDEX} is that of step {index.step}")
    check_names(files)
    if not 1 <= index.num_shards <= len(files):
        raise CheckpointCorrupt(f"{INDEX} has an impossible number of shards")
    for shard in range(index.num_shards):
        for name in (manifest_name(shard), tensors_name(shard), metadata_name(shard)):
            if name not in files:
                raise CheckpointCorrupt(f"{name} is missing")
    return index


def _decode_index(path: Path) -> FileIndex:
    with reading(INDEX):
        data = read_regular(path / INDEX)
        migration.version_in(data)  # comes first, because another format may have another index
        return msgspec.json.decode(data, type=FileIndex)


def check_names(names: Iterable[str]) -> None:
    """Raise CheckpointCorrupt if the name of a file leads out of its checkpoint."""
    for name in names:
        if os.path.dirname(name) not in ("", METADATA) or os.path.basename(name) in (".", ".."):
            raise CheckpointCorrupt(f"it names a file outside the checkpoint: {name!r}")


def compare(index: FileIndex, name: str, size: int, checksum: int | None = None) -> None:
    """Raise CheckpointCorrupt if a file has another size or CRC-32 than the index says."""
    wanted = index.files[name]
    if size != wanted[0] or checksum not in (None, wanted[1]):
        raise CheckpointCorrupt(f"{name} {'is cut short' if size < wanted[0] else 'is damaged'}")


def read_checked(path: Path, index: FileIndex, name: str, *, may_be_large: bool = False) -> bytes:
    """Return the content of a file of a checkpoint. Raises the same as `check_files`.

    Args:
        may_be_large: MAX_WHOLE_BYTES does not apply, because the file has arrays of the script.
    """
    if index.files[name][0] > MAX_WHOLE_BYTES and not may_be_large:
        raise CheckpointCorrupt(f"{name} is too large")
    with reading(name), open_regular(path / name) as file:
        compare(index, name, os.fstat(file.fileno()).st_size)
        data = file.read()
    compare(index, name, len(data), zlib.crc32(data))
    return data


def check_files(path: Path, *, thorough: bool = False) -> FileIndex:
    """Compare all files of a checkpoint with its index, and return the index.

    Args:
        thorough: compare the checksums, and not only the sizes.

    Raises:
        CheckpointCorrupt: the checkpoint is damaged or incomplete. The message says how.
        CheckpointUnreadable: the storage has failed.
    """
    index = read_index(path)
    for name, (size, _) in sorted(index.files.items()):
        with reading(name):
            found = measure(path / name, size) if thorough else (os.stat(path / name).st_size, None)
        compare(index, name, *found)
    return index


def open_regular(path: Path) -> io.BufferedReader:
    """Open a regular file for reading. To open a FIFO could block for ever.

    Raises:
        OSError: the file cannot be opened, or is not a regular file.
    """
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(errno.EINVAL, "not a regular file", str(path))
    return open(fd, "rb")


def read_regular(path: Path) -> bytes:
    """Return the content of a regular file.

    Raises:
        OSError: the file cannot be read, is not a regular file, or is too large.
    """
    with open_regular(path) as file:
        if os.fstat(file.fileno()).st_size > MAX_WHOLE_BYTES:
            raise OSError(errno.EFBIG, "it is too large", str(path))
        return file.read()


def measure(path: Path, expected: int | None = None) -> tuple[int, int]:
    """Return the size and the CRC-32 of a file. A file without the expected size is not read."""
    checksum = 0
    with open_regular(path) as file:
        size = os.fstat(file.fileno()).st_size
        if expected in (None, size):
            while block := file.read(1 << 20):
                checksum = zlib.crc32(block, checksum)
    return size, checksum


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Raise CheckpointCorrupt, with one line, for any error while a file is read.

    Each library has its own errors for a file with nonsense. Only an error of the storage raises
    CheckpointUnreadable instead.
    """
    try:
        yield
    except (CheckpointError, UnsupportedFormat, MemoryError):
        raise
    except Exception as error:
        first_line = str(error).partition("\n")[0]  # torch appends the frames of its C++ code
        reason = getattr(error, "strerror", None) or f"{type(error).__name__}: {first_line}"
        is_storage = isinstance(error, OSError) and error.errno not in _DAMAGE
        kind = CheckpointUnreadable if is_storage else CheckpointCorrupt
        raise kind(f"{name} cannot be read ({reason})") from None


def read_json(path: Path, name: str, kind: Any) -> Any:
    """Return the content of a JSON file as this type.

    Raises:
        CheckpointError: see `reading`.
    """
    with reading(name):
        return msgspec.json.decode(read_regular(path / name), type=kind)
