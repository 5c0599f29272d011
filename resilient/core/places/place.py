"""The interface of a place, which has only what a disk, NFS, a mounted bucket and S3 all offer.

Nothing appends to a file or changes it. A large file gets a name that nobody else writes, and a
small file that appears at once tells the readers that it is complete. Renaming is optional.

Each method raises OSError if the storage fails, and FileNotFoundError only if a file is not there.
No method answers from a cache, because other nodes change the place, too.
"""

import errno
import os
import secrets
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import BinaryIO, NamedTuple, Self

MAX_WHOLE_BYTES = 2**30
"""The largest file that `Place.read` returns, such as an index, a manifest or a record."""

MAX_REQUESTS = 16

_BLOCK_BYTES = 16 << 20


class FileStatus(NamedTuple):
    num_bytes: int
    written_unix_s: float


@dataclass(frozen=True)
class Place(ABC):
    """A directory, which need not exist. The name of a file in it may have slashes.

    Attributes:
        location: an absolute path or a URL.
    """

    location: str

    def __str__(self) -> str:
        return self.location

    def __truediv__(self, name: str) -> Self:
        return type(self)(f"{self.location.rstrip('/')}/{name}")

    @property
    def name(self) -> str:
        return os.path.basename(self.location)

    @property
    def parent(self) -> Self:
        return type(self)(os.path.dirname(self.location))

    @property
    def part_bytes(self) -> int:
        """The size from which a file is written in parts. 0: none is."""
        return 0

    # ------------------------------------------------------------ reading

    @abstractmethod
    def exists(self) -> bool: ...

    @abstractmethod
    def names(self) -> list[str]:
        """Return the names of the files and directories; none if the place does not exist."""

    @abstractmethod
    def files(self) -> list[str]:
        """Return the names of all files, also of those in directories."""

    @abstractmethod
    def sizes(self, names: Iterable[str]) -> dict[str, int]:
        """Return the size of each of these files that exists."""

    @abstractmethod
    def status(self, name: str) -> FileStatus: ...

    @abstractmethod
    def open(self, name: str) -> BinaryIO:
        """Open a file for reading. It supports `seek` and `readinto`."""

    @abstractmethod
    def read(self, name: str) -> bytes:
        """Return the content of a file of at most MAX_WHOLE_BYTES."""

    def has(self, name: str) -> bool:
        try:
            self.status(name)
        except FileNotFoundError, NotADirectoryError:
            return False
        return True

    # ------------------------------------------------------------ writing

    @abstractmethod
    def make(self) -> None:
        """Make the place exist. Writing a file also does so."""

    @abstractmethod
    def create(self, name: str, chunks: Iterable[bytes | memoryview], num_bytes: int = 0) -> None:
        """Write a large file durably. After a failure, a part of it may be there.

        Args:
            chunks: each one is valid until the next one.
            num_bytes: their total size, which a bucket must know for a file of over 80 GB.
        """

    def take(self, name: str, file: BinaryIO) -> None:
        """Write a large file with the content of one that a place has opened."""
        num_bytes = file.seek(0, os.SEEK_END)
        file.seek(0)
        self.create(name, blocks_of(file), num_bytes)

    @abstractmethod
    def duplicate(self, name: str, source: Place) -> None:
        """Take a file from another directory of the same storage, without sending its content."""

    @abstractmethod
    def put(self, name: str, data: bytes, *, is_durable: bool = True) -> None:
        """Write or replace a small file. No reader sees a part of it."""

    @abstractmethod
    def sync(self) -> None:
        """Make the names in this directory durable."""

    @abstractmethod
    def remove(self, *names: str) -> None:
        """Remove those of these files that exist."""

    @abstractmethod
    def clear(self) -> None:
        """Remove the place with everything in it."""

    @abstractmethod
    def remove_if_empty(self) -> None:
        """Remove the place if it has no names."""

    def can_rename(self) -> bool:
        """Return whether the directories in this place can be renamed."""
        return False

    def rename(self, name: str, target: str) -> bool:
        """Give a directory a name that no directory with files has. Return False if the storage
        refuses to rename it. Some do so only for a directory with many files."""
        return False

    def each[Result, Item](
        self,
        function: Callable[[Item], Result],
        items: Iterable[Item],
        max_calls: int = MAX_REQUESTS,
    ) -> list[Result]:
        """Call a function that uses this place for each item, and up to `max_calls` times at once
        if that saves time."""
        return list(map(function, items))


def blocks_of(file: BinaryIO) -> Iterator[bytes]:
    """Yield the rest of a file."""
    while block := file.read(_BLOCK_BYTES):
        yield block


def try_out(place: Place) -> None:
    """Run each operation that a checkpoint needs, and leave nothing behind.

    Raises:
        OSError: one of them fails. The message names it.
    """
    trial, data = place / f".trial-{secrets.token_hex(8)}", secrets.token_bytes(4096)

    def read() -> bool:
        with trial.open("large") as file:
            return file.read() == data and trial.read("small") == data[1:]

    def write_parts() -> bool:
        trial.create("parts", [bytes(place.part_bytes), data])
        return trial.sizes(["parts"]) == {"parts": place.part_bytes + len(data)}

    def remove() -> bool:
        trial.remove("small", "large", "parts")
        return not trial.names()

    operations: dict[str, Callable[[], object]] = {
        "write a file": lambda: trial.create("large", [data]),
        "write a small file": lambda: trial.put("small", data),
        "replace a file": lambda: trial.put("small", data[1:]),
        "list its files": lambda: trial.name in place.names() and len(trial.names()) == 2,
        "tell the size of a file": lambda: trial.sizes(["large"]) == {"large": len(data)},
        "tell that a file is missing": lambda: not trial.has("missing"),
        "read a file": read,
        "write a file in parts": lambda: not place.part_bytes or write_parts(),
        "try to rename a directory": lambda: [place.can_rename()],
        "remove a file": remove,
    }
    is_written = False
    try:
        for what, operation in operations.items():
            try:
                if operation() is False:
                    raise OSError(errno.EINVAL, "the result is wrong")
            except OSError as error:
                problem = f"it cannot {what}: {error.strerror or error}"
                raise OSError(error.errno, problem) from error
            is_written = True
    finally:
        if is_written:  # a storage that does not answer would take as long again
            with suppress(OSError):
                trial.clear()
