"""A URL of fsspec, such as `s3://bucket/run`. fsspec is imported when such a place is used.

Each request takes tens of milliseconds. So the sizes of many files come from one listing, and the
requests for many files, or for the ranges of a large one, run concurrently.
"""

from __future__ import annotations

import errno
import io
import os
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

from resilient.core.transient_errors import transient_cause_of
from resilient.ext.storage.places.place import (
    MAX_REQUESTS,
    MAX_WHOLE_BYTES,
    FileStatus,
    Place,
)

_RANGE_BYTES = 8 << 20


class BucketPlace(Place):
    @contextmanager
    def _using(self, name: str = "") -> Iterator[tuple[Any, str]]:
        """Yield the client and the path of a name. Any error of the block becomes an OSError.

        Each client has errors of its own. None of them may be taken for a damaged file.
        """
        try:
            client, root = _client_of(self.location)
            yield client, f"{root}/{name}".rstrip("/")
        except FileNotFoundError as error:
            raise FileNotFoundError(errno.ENOENT, _text_of(error)) from error
        except MemoryError:
            raise
        except Exception as error:
            number = errno.EIO if transient_cause_of(error) else errno.EACCES
            raise OSError(number, _text_of(error)) from error

    # ------------------------------------------------------------ reading

    def exists(self) -> bool:
        return bool(self.names())

    def names(self) -> list[str]:
        with suppress(FileNotFoundError), self._using() as (client, path):
            found = (entry.rstrip("/") for entry in client.ls(path, detail=False))
            return [os.path.basename(entry) for entry in found if entry != path]
        return []

    def _all_sizes(self) -> dict[str, int]:
        with suppress(FileNotFoundError), self._using() as (client, path):
            found = client.find(path, detail=True).items()
            return {entry.removeprefix(f"{path}/"): details["size"] for entry, details in found}
        return {}

    def files(self) -> list[str]:
        return list(self._all_sizes())

    def sizes(self, names: Iterable[str]) -> dict[str, int]:
        found = self._all_sizes()
        return {name: found[name] for name in names if name in found}

    def has(self, name: str) -> bool:
        with suppress(FileNotFoundError):
            self._size(name)
            return True
        return False

    def _size(self, name: str) -> int:
        with self._using(name) as (client, path):
            return int(client.size(path))

    def status(self, name: str) -> FileStatus:
        with self._using(name) as (client, path):
            return FileStatus(client.size(path), client.modified(path).timestamp())

    def open(self, name: str) -> BinaryIO:
        size = self._size(name)
        return io.BufferedReader(_Ranges(self, name, size), min(size + 1, _RANGE_BYTES))

    def read(self, name: str) -> bytes:
        if (size := self._size(name)) > MAX_WHOLE_BYTES:
            raise OSError(errno.EFBIG, "it is too large", str(self / name))
        with self._using(name) as (client, path):
            # Without a range, the client of S3 would ask for the size again.
            return bytes(client.cat_file(path, start=0, end=MAX_WHOLE_BYTES)) if size else b""

    # ------------------------------------------------------------ writing

    @contextmanager
    def _writing(self, name: str) -> Iterator[tuple[Any, str]]:
        with self._using(name) as (client, path):
            if not _has_objects(client):  # there, this would create a misspelt bucket
                client.makedirs(os.path.dirname(path), exist_ok=True)
            yield client, path

    def make(self) -> None:
        self.put(".directory", b"")

    def create(self, name: str, chunks: Iterable[bytes | memoryview]) -> None:
        with self._writing(name) as (client, path), client.open(path, "wb") as file:
            for chunk in chunks:
                file.write(chunk)

    def take(self, name: str, file: BinaryIO) -> None:
        if isinstance(getattr(file, "raw", None), _Ranges):
            super().take(name, file)
            return
        # From a local file, the client sends several parts at a time. This path stays valid if
        # the file is removed meanwhile.
        with self._writing(name) as (client, path):
            client.put_file(f"/proc/self/fd/{file.fileno()}", path)

    def duplicate(self, name: str, source: Place) -> None:
        with self._writing(name) as (client, path):
            client.cp_file(f"{_client_of(source.location)[1]}/{name}", path)

    def put(self, name: str, data: bytes, *, is_durable: bool = True) -> None:
        with self._writing(name) as (client, path):
            if _has_objects(client):
                client.pipe_file(path, data)
            else:
                client.pipe_file(unfinished := f"{path}-{secrets.token_hex(8)}", data)
                client.mv(unfinished, path)

    def sync(self) -> None:
        """Do nothing, because the storage has confirmed each write."""

    def remove(self, *names: str) -> None:
        def remove(name: str) -> None:
            # `rm` would take a `*` or a `[` in the URL for a pattern, and hide some errors.
            with suppress(FileNotFoundError), self._using(name) as (client, path):
                client.rm_file(path)

        self.each(remove, names)

    def clear(self) -> None:
        self.remove(*self.files())
        with suppress(FileNotFoundError), self._using() as (client, path):
            if not _has_objects(client):
                for directory, _, _ in client.walk(path, topdown=False):
                    client.rmdir(directory)

    def remove_if_empty(self) -> None:
        with suppress(OSError), self._using() as (client, path):
            if not _has_objects(client):
                client.rmdir(path)

    def each[Item, Result](
        self,
        function: Callable[[Item], Result],
        items: Iterable[Item],
        max_calls: int = MAX_REQUESTS,
    ) -> list[Result]:
        with self._using() as (client, _):
            items, is_concurrent = list(items), _has_objects(client)
        if len(items) < 2 or not is_concurrent:
            return super().each(function, items)
        with ThreadPoolExecutor(max_calls) as pool:
            return list(pool.map(function, items))


class _Ranges(io.RawIOBase):
    """A file in a bucket, of which each read fetches only the bytes that it returns."""

    def __init__(self, bucket: BucketPlace, name: str, size: int) -> None:
        self._bucket, self._name, self._size, self._position = bucket, name, size, 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readall(self) -> bytes:
        self.readinto(data := bytearray(max(self._size - self._position, 0)))
        return bytes(data)

    def readinto(self, buffer: Any) -> int:
        target, first = memoryview(buffer).cast("B"), self._position
        length = max(min(len(target), self._size - first), 0)

        def fetch(start: int) -> None:
            end = min(start + _RANGE_BYTES, length)
            with self._bucket._using(self._name) as (client, path):
                target[start:end] = client.cat_file(path, start=first + start, end=first + end)

        self._bucket.each(fetch, range(0, length, _RANGE_BYTES))
        self._position += length
        return length


def _has_objects(client: Any) -> bool:
    """Return whether this is an object storage: it has no directories, a file appears at once, and
    threads may share the client. The clients of SFTP or HDFS, for example, are synchronous."""
    return bool(client.async_impl)


_clients: dict[tuple[str, int, int], Any] = {}  # by the server, the process and the thread


def _client_of(url: str) -> tuple[Any, str]:
    """Return the client for a URL, and the path that it expects."""
    server, path = _split(url)
    shared, own = ((server, os.getpid(), thread) for thread in (0, threading.get_ident()))
    if (client := _clients.get(shared) or _clients.get(own)) is None:
        import fsspec

        # The script may have a client for the same storage, whose settings must not change.
        client = fsspec.url_to_fs(url, skip_instance_cache=True)[0]
        client.dircache.use_listings_cache = False
        _clients[shared if _has_objects(client) else own] = client
    return client, client._strip_protocol(path).rstrip("/")


def _split(url: str) -> tuple[str, str]:
    """Return a URL up to its host or its bucket, and its last link if it is a chain of fsspec."""
    protocols, _, rest = url.partition("://")
    return f"{protocols}://{rest.partition('/')[0]}", url.rpartition("::")[2]


def _text_of(error: Exception) -> str:
    text = getattr(error, "strerror", None) or str(error) or type(error).__name__
    if isinstance(error, FileNotFoundError) and "/" in text:  # it is only the path
        return os.strerror(errno.ENOENT)
    advice = " (pip install s3fs)" if isinstance(error, ImportError) and "s3fs" in text else ""
    return " ".join(text.split()) + advice
