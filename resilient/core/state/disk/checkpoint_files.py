"""Names the files of a checkpoint, and compares them with its index.

A checkpoint is a folder; see checkpoint_catalog.py. Its `index.json` has the size and the checksum
of every other file. A checkpoint whose files differ from its index is damaged, and is not used. An
error of the storage is not damage, because the files may be intact.

part_files.py describes the files of a shard.

This module does not import torch, so that `resilient checkpoints` starts fast. Anybody may have
written a checkpoint. So this module opens no file outside the checkpoint.
"""

import errno
import os
import re
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Annotated, BinaryIO, NamedTuple

import msgspec
import xxhash

from resilient import migration
from resilient.core.places import Place
from resilient.core.places.place import MAX_WHOLE_BYTES, blocks_of
from resilient.core.state.copies.file_names import (
    METADATA,
    manifest_name,
    metadata_name,
    tensors_name,
)
from resilient.errors import (
    CheckpointCorrupt,
    CheckpointError,
    CheckpointUnreadable,
    UnsupportedFormat,
)

INDEX = "index.json"

LAST = "end"
"""The detail in the `attempt_name` of the last checkpoint of a job."""
HIDDEN = ".pending-"
FOLDER = re.compile(
    r"(?P<hidden>\.pending-)?step-(?P<step>\d{8,})(?:\+(?P<sections>\d+))?"
    r"(?(hidden)-.*|(?:-[0-9a-f]{16}-\w+|-\d{19,})?)"
)
"""The name of a folder, which may end with `attempt_name` or with the nanoseconds of a copy. It
does not match a copy that a user has made, such as `step-00000500-20250101`."""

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

Measures = tuple[int, int]
"""The size and the `FileChecksum` of a file."""

_IS_XXH3 = 1 << 52  # a reader of JSON may round a larger number


class FileChecksum:
    """The checksum of a file: 52 bits of XXH3 after a leading 1, or the CRC-32 of older files.

    The CRC-32 of zlib takes longer than all other work of a reader.

    Args:
        like: a checksum of the wanted kind.
    """

    def __init__(self, like: int = _IS_XXH3) -> None:
        self._xxh3 = xxhash.xxh3_64() if like >= _IS_XXH3 else None
        self._num_bytes = self._crc = 0

    def add(self, data: bytes | memoryview) -> None:
        self._num_bytes += len(data)
        if self._xxh3 is None:
            self._crc = zlib.crc32(data, self._crc)
        else:
            self._xxh3.update(data)

    @property
    def measures(self) -> Measures:
        checksum = self._crc if self._xxh3 is None else _IS_XXH3 | self._xxh3.intdigest() >> 12
        return self._num_bytes, checksum


class FileIndex(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of `index.json`.

    Attributes:
        version: the format in which the checkpoint was written; see migration.py.
        files: the `Measures` of each file, by its path in the checkpoint.
        num_sections: the number of sections after the step that the checkpoint includes.
        keep: the checkpoint may be removed when so many newer steps are complete. 0: never.
    """

    version: Number
    step: Number
    world_size: Number
    files: dict[str, tuple[Number, Number]]
    num_shards: Number = 1
    num_sections: Number = 0
    keep: Number = 0


def attempt_name(number: int, detail: int | str) -> str:
    """Return the end of the name of a folder, from a number that no other start has."""
    return f"{number % 2**64:016x}-{detail}"


class DiskRequest(NamedTuple):
    """Says where and how one shard of a checkpoint is written.

    Attributes:
        world_size: the number of ranks whose small state belongs to the checkpoint.
        shard, num_shards: the shard. The process that writes shard 0 also publishes the checkpoint.
        attempt: the `attempt_name` of the generation, or of the order for the last write. A
            checkpoint has only shards with the same value, because a repeated step can differ.
        keep, keep_every: see `checkpoint_retention.prune`.
        num_sections: see `FileIndex`. All shards and all ranks must have the same value.
        start_id: see fence.py. 0: the location is not claimed.
    """

    directory: str
    world_size: int = 1
    shard: int = 0
    num_shards: int = 1
    attempt: str = attempt_name(0, 0)
    keep: int = 2
    keep_every: int = 0
    num_sections: int = 0
    start_id: int = 0


def record_name(rank: int) -> str:
    """Return the name of the file with the small state of this rank."""
    return f"{METADATA}/rank-{rank:05d}.safetensors"


def read_index(folder: Place) -> FileIndex:
    """Return the index of a checkpoint. No other file is touched.

    Raises:
        CheckpointCorrupt: it is damaged, or does not describe a complete checkpoint.
        CheckpointUnreadable: the storage has failed.
        UnsupportedFormat: this release cannot read the checkpoint.
    """
    index = decode_index(folder)
    files, match = index.files, FOLDER.fullmatch(folder.name)
    if match is None or int(match["step"]) != index.step:
        raise CheckpointCorrupt(f"{INDEX} is that of step {index.step}")
    check_names(files)
    if not 1 <= index.num_shards <= len(files):
        raise CheckpointCorrupt(f"{INDEX} has an impossible number of shards")
    for shard in range(index.num_shards):
        for name in (manifest_name(shard), tensors_name(shard), metadata_name(shard)):
            if name not in files:
                raise CheckpointCorrupt(f"{name} is missing")
    return index


def decode_index(folder: Place) -> FileIndex:
    with reading(INDEX):
        data = folder.read(INDEX)
        migration.version_in(data)  # comes first, because another format may have another index
        return msgspec.json.decode(data, type=FileIndex)


def check_names(names: Iterable[str]) -> None:
    """Raise CheckpointCorrupt if the name of a file leads out of its checkpoint."""
    for name in names:
        if os.path.dirname(name) not in ("", METADATA) or os.path.basename(name) in (".", ".."):
            raise CheckpointCorrupt(f"it names a file outside the checkpoint: {name!r}")


def compare(index: FileIndex, name: str, size: int, checksum: int | None = None) -> None:
    """Raise CheckpointCorrupt if a file has another size or checksum than the index says."""
    wanted = index.files[name]
    if size != wanted[0] or checksum not in (None, wanted[1]):
        raise CheckpointCorrupt(f"{name} {'is cut short' if size < wanted[0] else 'is damaged'}")


def read_checked(
    folder: Place, index: FileIndex, name: str, *, may_be_large: bool = False
) -> bytes:
    """Return the content of a file of a checkpoint. Raises the same as `check_files`.

    Args:
        may_be_large: MAX_WHOLE_BYTES does not apply, because the file has arrays of the script.
    """
    if index.files[name][0] > MAX_WHOLE_BYTES and not may_be_large:
        raise CheckpointCorrupt(f"{name} is too large")
    with reading(name), folder.open(name) as file:
        compare(index, name, size_of(file))
        data = file.read()
    compare(index, name, *measure_chunks([data], like=index.files[name][1]))
    return data


def check_files(folder: Place, *, thorough: bool = False) -> FileIndex:
    """Compare all files of a checkpoint with its index, and return the index.

    Args:
        thorough: compare the checksums, and not only the sizes.

    Raises:
        CheckpointCorrupt: the checkpoint is damaged or incomplete. The message says how.
        CheckpointUnreadable: the storage has failed.
        UnsupportedFormat: this release cannot read the checkpoint.
    """
    index = read_index(folder)
    if not thorough:
        check_sizes(folder, index)
        return index
    for name, expected in sorted(index.files.items()):
        with reading(name), folder.open(name) as file:
            compare(index, name, *measure(file, expected))
    return index


def check_sizes(folder: Place, index: FileIndex) -> None:
    """Compare the sizes of all files with an index. Raises the same as `check_files`."""
    with reading("a file"):
        sizes = folder.sizes(index.files)
    for name in sorted(index.files):
        if name not in sizes:
            raise CheckpointCorrupt(f"{name} is missing")
        compare(index, name, sizes[name])


def size_of(file: BinaryIO) -> int:
    """Return the size of an open file, and go to its beginning."""
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    return size


def measure(file: BinaryIO, expected: Measures) -> Measures:
    """Return the measures of an open file. A file without the expected size is not read."""
    size = size_of(file)
    return measure_chunks(blocks_of(file), like=expected[1]) if size == expected[0] else (size, 0)


def measure_chunks(chunks: Iterable[bytes | memoryview], *, like: int = _IS_XXH3) -> Measures:
    """Return the measures of a file with this content; see `FileChecksum`."""
    checksum = FileChecksum(like)
    for chunk in chunks:
        checksum.add(chunk)
    return checksum.measures


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Raise CheckpointCorrupt, with one line, for any error while a file is read.

    Each library has its own errors for a file with nonsense. Only an error of the storage raises
    CheckpointUnreadable instead.
    """
    try:
        yield
    except CheckpointError, UnsupportedFormat, MemoryError:
        raise
    except Exception as error:
        first_line = str(error).partition("\n")[0]  # torch appends the frames of its C++ code
        reason = getattr(error, "strerror", None) or f"{type(error).__name__}: {first_line}"
        is_storage = isinstance(error, OSError) and error.errno not in _DAMAGE
        kind = CheckpointUnreadable if is_storage else CheckpointCorrupt
        raise kind(f"{name} cannot be read ({reason})") from None


@contextmanager
def storage_errors(place: Place) -> Iterator[None]:
    """Raise CheckpointUnreadable if the storage fails while a directory is examined."""
    try:
        yield
    except OSError as error:
        raise CheckpointUnreadable(f"{place} cannot be read ({error.strerror})") from None
