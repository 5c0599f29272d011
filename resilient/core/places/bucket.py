"""A URL of fsspec, such as `s3://bucket/run`. fsspec is imported when such a place is used.

Each request takes tens of milliseconds. So the sizes of many files come from one listing, and the
requests for many files, or for the parts of a large one, run concurrently; see parts.py.
"""

import errno
import io
import itertools
import os
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

from resilient.core.places import parts
from resilient.core.places.place import (
    MAX_REQUESTS,
    MAX_WHOLE_BYTES,
    FileStatus,
    Place,
)
from resilient.core.transient_errors import transient_cause_of

_MAX_CONNECTIONS = 5 * MAX_REQUESTS
"""Enough for the parts of the files that a copy sends at once, and for the signs of life."""


class BucketPlace(Place):
    def _call[Result](self, request: Callable[[Any, str], Result], name: str = "") -> Result:
        """Make a request with the client and the path of a name. Any error becomes an OSError.

        A client reads its credentials once. So a new one repeats a request that is refused.
        """
        with _as_os_error():
            client, path = _client_of(self.location, name)
            try:
                return request(client, path)
            except Exception as error:
                if isinstance(error, FileNotFoundError | MemoryError) or transient_cause_of(error):
                    raise
            return request(*_client_of(self.location, name, instead_of=client))

    def _ask_client(self, question: Callable[[Any], bool]) -> bool:
        return self._call(lambda client, _: question(client))

    @property
    def part_bytes(self) -> int:
        return parts.PART_BYTES

    # ------------------------------------------------------------ reading

    def exists(self) -> bool:
        return bool(self.names())

    def names(self) -> list[str]:
        def names(client: Any, path: str) -> list[str]:
            found = (entry.rstrip("/") for entry in client.ls(path, detail=False))
            return [os.path.basename(entry) for entry in found if entry != path]

        with suppress(FileNotFoundError):
            return self._call(names)
        return []

    def _all_sizes(self) -> dict[str, int]:
        def sizes(client: Any, path: str) -> dict[str, int]:
            found = client.find(path, detail=True).items()
            return {entry.removeprefix(f"{path}/"): details["size"] for entry, details in found}

        with suppress(FileNotFoundError):
            return self._call(sizes)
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
        return int(self._call(lambda client, path: client.size(path), name))

    def status(self, name: str) -> FileStatus:
        modified = self._call(lambda client, path: client.modified(path), name)
        return FileStatus(self._size(name), modified.timestamp())

    def _range(self, name: str, start: int, end: int) -> bytes:
        return bytes(self._call(lambda fs, path: fs.cat_file(path, start=start, end=end), name))

    def open(self, name: str) -> BinaryIO:
        def fetch(start: int, end: int) -> bytes:
            if len(data := self._range(name, start, end)) != end - start:
                raise OSError(errno.EIO, "the storage has sent another number of bytes")
            return data

        is_concurrent = self._ask_client(_has_objects)
        return io.BufferedReader(
            parts.RemoteFile(fetch, self._size(name), is_concurrent=is_concurrent)
        )

    def read(self, name: str) -> bytes:
        if (size := self._size(name)) > MAX_WHOLE_BYTES:
            raise OSError(errno.EFBIG, "it is too large", str(self / name))
        # Without a range, the client of S3 would ask for the size again.
        return self._range(name, 0, MAX_WHOLE_BYTES) if size else b""

    # ------------------------------------------------------------ writing

    def _write(self, write: Callable[[Any, str], object], name: str) -> None:
        def request(client: Any, path: str) -> None:
            _make_parent(client, path)
            write(client, path)

        self._call(request, name)

    def make(self) -> None:
        self.put(".directory", b"")

    def create(self, name: str, chunks: Iterable[bytes | memoryview], num_bytes: int = 0) -> None:
        part_bytes = parts.part_bytes_for(num_bytes)
        if not self._ask_client(_is_s3):
            self._stream(name, chunks, part_bytes)
            return
        data = parts.equal_parts(chunks, part_bytes)
        if len(first := next(data, b"")) < part_bytes:
            self.put(name, first)
        else:
            self._upload_to_s3(name, itertools.chain([first], data))

    def _upload_to_s3(self, name: str, data: Iterable[bytes]) -> None:
        """Make a multipart upload. A file of s3fs would send one part after the other."""

        def call(method: str, **arguments: Any) -> Any:
            def request(client: Any, path: str) -> Any:
                bucket, key, _ = client.split_path(path)
                return client.call_s3(method, Bucket=bucket, Key=key, **arguments)

            return self._call(request, name)

        def send(number: int, part: bytes) -> dict[str, object]:
            answer = call("upload_part", UploadId=upload, PartNumber=number, Body=part)
            return {"PartNumber": number, "ETag": answer["ETag"]}

        upload = call("create_multipart_upload")["UploadId"]
        try:
            sent = parts.send_parts(send, data)
            call("complete_multipart_upload", UploadId=upload, MultipartUpload={"Parts": sent})
        except BaseException:
            with suppress(OSError):  # the storage charges for the parts until then
                call("abort_multipart_upload", UploadId=upload)
            raise

    def _stream(self, name: str, chunks: Iterable[bytes | memoryview], part_bytes: int) -> None:
        """Write through a file of fsspec. The chunks come only once, so nothing is repeated."""
        with _as_os_error():
            client, path = _client_of(self.location, name)
            _make_parent(client, path)
            options = {}
            if "abfs" in _protocols(client):  # it sends the blocks of each write concurrently
                options = {"block_size": part_bytes}
                chunks = parts.equal_parts(chunks, MAX_REQUESTS * part_bytes)
            with client.open(path, "wb", **options) as file:
                for chunk in chunks:
                    file.write(chunk)

    def take(self, name: str, file: BinaryIO) -> None:
        if self._ask_client(_is_s3) or isinstance(getattr(file, "raw", None), parts.RemoteFile):
            super().take(name, file)
        else:
            # From a local file, a client may send several parts at a time. This path stays valid
            # if the file is removed meanwhile.
            local = f"/proc/self/fd/{file.fileno()}"
            self._write(lambda client, path: client.put_file(local, path), name)

    def duplicate(self, name: str, source: Place) -> None:
        self._write(lambda fs, path: fs.cp_file(_client_of(source.location, name)[1], path), name)

    def put(self, name: str, data: bytes, *, is_durable: bool = True) -> None:
        def put(client: Any, path: str) -> None:
            if _has_objects(client):
                client.pipe_file(path, data)
            else:
                client.pipe_file(unfinished := f"{path}-{secrets.token_hex(8)}", data)
                client.mv(unfinished, path)

        self._write(put, name)

    def sync(self) -> None:
        """Do nothing, because the storage has confirmed each write."""

    def remove(self, *names: str) -> None:
        def remove(name: str) -> None:
            # `rm` would take a `*` or a `[` in the URL for a pattern, and hide some errors.
            with suppress(FileNotFoundError):
                self._call(lambda client, path: client.rm_file(path), name)

        self.each(remove, names)

    def clear(self) -> None:
        self.remove(*self.files())
        if not self._ask_client(_is_s3):
            with suppress(OSError):  # no reader takes an empty directory for a checkpoint
                for name in self._call(_directories_under):
                    type(self)(self.location + name).remove_if_empty()

    def remove_if_empty(self) -> None:
        """Remove the directory, which a bucket with a hierarchical namespace has, too."""
        with suppress(OSError), _as_os_error():  # other buckets may refuse
            client, path = _client_of(self.location)
            if "/" in path and not _is_s3(client):  # without a slash, it is the bucket itself
                # The `rmdir` of Azure's client only removes containers.
                (client.rm_file if "abfs" in _protocols(client) else client.rmdir)(path)

    def each[Item, Result](
        self,
        function: Callable[[Item], Result],
        items: Iterable[Item],
        max_calls: int = MAX_REQUESTS,
    ) -> list[Result]:
        if len(items := list(items)) < 2 or not self._ask_client(_has_objects):
            return super().each(function, items)
        with ThreadPoolExecutor(max_calls) as pool:
            return list(pool.map(function, items))


@contextmanager
def _as_os_error() -> Iterator[None]:
    """Raise an OSError for any error of the block. Each client has errors of its own, and none of
    them may be taken for a damaged file."""
    try:
        yield
    except FileNotFoundError as error:
        raise FileNotFoundError(errno.ENOENT, _text_of(error)) from error
    except MemoryError:
        raise
    except Exception as error:
        number = errno.EIO if transient_cause_of(error) else errno.EACCES
        raise OSError(number, _text_of(error)) from error


def _make_parent(client: Any, path: str) -> None:
    if not _has_objects(client):  # there, this would create a misspelt bucket
        client.makedirs(os.path.dirname(path), exist_ok=True)


def _directories_under(client: Any, path: str) -> list[str]:
    """Return what follows the path in the name of each directory, the deepest first, and ""."""
    found = (top.rstrip("/").removeprefix(path) for top, _, _ in client.walk(path, topdown=False))
    return [*filter(None, found), ""]


def _has_objects(client: Any) -> bool:
    """Return whether this is an object storage: it needs no directories, a file appears at once,
    and threads may share the client. The clients of SFTP or HDFS, for example, are synchronous."""
    return bool(client.async_impl)


def _is_s3(client: Any) -> bool:
    return _has_objects(client) and "s3" in _protocols(client)


def _protocols(client: Any) -> tuple[str, ...]:
    return (client.protocol,) if isinstance(client.protocol, str) else tuple(client.protocol)


_clients: dict[tuple[str, int, int], Any] = {}  # by the server, the process and the thread


def _client_of(url: str, name: str = "", *, instead_of: Any = None) -> tuple[Any, str]:
    """Return the client for a URL, and the path that it expects for a name there.

    Args:
        instead_of: a client that is replaced, unless another thread has done so.
    """
    server, path = _split(url)
    shared, own = ((server, os.getpid(), thread) for thread in (0, threading.get_ident()))
    client: Any = _clients.get(shared) or _clients.get(own)
    if client is None or client is instead_of:
        import fsspec

        # The script may have a client for the same storage, whose settings must not change.
        client = fsspec.url_to_fs(url, skip_instance_cache=True)[0]
        client.dircache.use_listings_cache = False
        if _is_s3(client):  # it connects at its first request, and its default is 10
            client.config_kwargs = {"max_pool_connections": _MAX_CONNECTIONS} | client.config_kwargs
        _clients[shared if _has_objects(client) else own] = client
    return client, f"{client._strip_protocol(path).rstrip('/')}/{name}".rstrip("/")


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
