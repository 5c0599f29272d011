"""A directory of a file system, which may be NFS or a mounted bucket.

An NFS client remembers for 30 s or more that a name is missing, unless it opens the directory
meanwhile. So a file counts as missing only after that. A mounted bucket cannot rename a directory,
and some cannot rename a file either.

Anybody may have written the directory, so only regular files are opened.
"""

import errno
import functools
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from resilient.core.places.place import MAX_WHOLE_BYTES, FileStatus, Place

_UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EXDEV, errno.EINVAL, errno.EMFILE)
"""The errors with which file systems refuse an operation that they lack. gcsfuse gives the last one
for the rename of a directory."""


class DiskPlace(Place):
    def _path(self, name: str) -> Path:
        return Path(self.location, name)

    # ------------------------------------------------------------ reading

    def exists(self) -> bool:
        try:
            return stat.S_ISDIR(_uncached(os.stat, Path(self.location)).st_mode)
        except FileNotFoundError, NotADirectoryError:
            return False

    def names(self) -> list[str]:
        try:
            return _uncached(os.listdir, Path(self.location))
        except FileNotFoundError:
            return []

    def files(self) -> list[str]:
        top = Path(self.location)
        return [str(path.relative_to(top)) for path in top.rglob("*") if not path.is_dir()]

    def sizes(self, names: Iterable[str]) -> dict[str, int]:
        found = {}
        for name in names:
            with suppress(FileNotFoundError):
                found[name] = self.status(name).num_bytes
        return found

    def status(self, name: str) -> FileStatus:
        found = _uncached(os.stat, self._path(name))
        return FileStatus(found.st_size, found.st_mtime)

    def open(self, name: str) -> BinaryIO:
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC  # a FIFO would block for ever
        fd = _uncached(lambda path: os.open(path, flags), self._path(name))
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            os.close(fd)
            raise OSError(errno.EINVAL, "not a regular file", str(self._path(name)))
        return open(fd, "rb")

    def read(self, name: str) -> bytes:
        with self.open(name) as file:
            if os.fstat(file.fileno()).st_size > MAX_WHOLE_BYTES:
                raise OSError(errno.EFBIG, "it is too large", str(self._path(name)))
            return file.read()

    # ------------------------------------------------------------ writing

    def make(self) -> None:
        os.makedirs(self.location, exist_ok=True)

    def create(self, name: str, chunks: Iterable[bytes | memoryview], num_bytes: int = 0) -> None:
        _write(self._free(name), chunks, is_durable=True)

    def duplicate(self, name: str, source: Place) -> None:
        os.link(Path(source.location, name).resolve(), path := self._free(name))
        _sync(path)

    def _free(self, name: str) -> Path:
        """Prepare the path for a new file. An old one may be a link to that of a checkpoint."""
        (path := self._path(name)).parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        return path

    def put(self, name: str, data: bytes, *, is_durable: bool = True) -> None:
        path = self._path(name)
        # Nobody can have created a link or a FIFO under this name, because it is random.
        unfinished = self._free(f"{name}-{secrets.token_hex(8)}")
        try:
            _write(unfinished, [data], is_durable=is_durable)
            if not _move(os.replace, unfinished, path):
                # This is a mounted bucket, where a file appears only when it is closed.
                _write(self._free(name), [data], is_durable=is_durable)
        finally:
            unfinished.unlink(missing_ok=True)
        if is_durable:
            _sync(path.parent)

    def sync(self) -> None:
        _sync(Path(self.location))

    def remove(self, *names: str) -> None:
        for name in names:
            self._path(name).unlink(missing_ok=True)

    def clear(self) -> None:
        # NFS keeps a directory as long as a process has one of its files open.
        shutil.rmtree(self.location, ignore_errors=True)

    def remove_if_empty(self) -> None:
        with suppress(OSError):
            os.rmdir(self.location)

    def can_rename(self) -> bool:
        return _can_rename(self)

    def rename(self, name: str, target: str) -> bool:
        (path := self._path(target)).parent.mkdir(exist_ok=True)
        if not _move(os.rename, self._path(name), path):
            return False
        for directory in {path.parent, Path(self.location)}:
            _sync(directory)
        return True


@functools.cache
def _can_rename(disk: DiskPlace) -> bool:
    names = [f".trial-{secrets.token_hex(8)}" for _ in range(2)]
    try:
        _write(disk._free(f"{names[0]}/file"), [], is_durable=False)  # some rename only empty ones
        return _move(os.rename, *map(disk._path, names))
    finally:
        for name in names:
            (disk / name).clear()


def _move(function: Callable[[Path, Path], None], source: Path, target: Path) -> bool:
    """Rename with this function. Return False if the file system lacks this operation."""
    try:
        function(source, target)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def _uncached[Result](function: Callable[[Path], Result], path: Path) -> Result:
    """Call a function for a path, and call it again if an NFS client may have answered by itself
    that the path is missing."""
    try:
        return function(path)
    except FileNotFoundError:
        with suppress(OSError):
            _uncached(os.scandir, path.parent).close()
    return function(path)


def _write(path: Path, chunks: Iterable[bytes | memoryview], *, is_durable: bool) -> None:
    with open(path, "xb") as file:
        file.writelines(chunks)
        file.flush()
        if is_durable:
            os.fsync(file.fileno())


def _sync(path: Path) -> None:
    """Make the content of a file or a directory durable."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    finally:
        os.close(fd)
