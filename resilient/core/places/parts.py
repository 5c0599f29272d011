"""Sends and fetches a large object in parts, over several connections at once.

One connection to an object storage carries less than 100 MB/s, so a shard would take longer than
the notice of a spot machine. Only `MAX_REQUESTS` parts are under way, which bounds the memory. The
parts have equal sizes, because some storages demand this, such as Cloudflare R2.
"""

import io
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import Any

from resilient.core.places.place import MAX_REQUESTS

PART_BYTES = 8 << 20
MAX_PARTS = 10_000  # the limit of S3


def part_bytes_for(num_bytes: int) -> int:
    """Return the size of the parts for an object of this size."""
    return max(PART_BYTES, -(-num_bytes // MAX_PARTS))


def equal_parts(chunks: Iterable[bytes | memoryview], part_bytes: int) -> Iterator[bytes]:
    """Yield copies of the data in parts of this size. The last one may be smaller."""
    part = io.BytesIO()
    for chunk in chunks:
        rest = memoryview(chunk).cast("B") if len(chunk) else b""
        while rest:
            rest = rest[part.write(rest[: part_bytes - part.tell()]) :]
            if part.tell() == part_bytes:
                yield part.getvalue()
                part = io.BytesIO()
    if part.tell():
        yield part.getvalue()


def send_parts[Result](
    send: Callable[[int, bytes], Result], parts: Iterable[bytes]
) -> list[Result]:
    """Call `send` with the number of each part, from 1, and its data. Return the results in order.

    A part is taken only when a connection is about to be free, and none after an error.
    """
    sent, running = [], set[Future[Result]]()
    with ThreadPoolExecutor(MAX_REQUESTS) as pool:
        for number, part in enumerate(parts, 1):
            if len(running) == MAX_REQUESTS:
                done, running = wait(running, return_when=FIRST_COMPLETED)
                for future in done:
                    future.result()
            sent.append(pool.submit(send, number, part))
            running.add(sent[-1])
    return [future.result() for future in sent]


class RemoteFile(io.RawIOBase):
    """A remote file whose next parts are fetched while the reader works on the present one.

    Most tensors are smaller than a few parts, so the parts of one read would keep few connections
    busy. The window grows as long as the file is read in order, so a reader that skips most of it
    fetches little.

    Args:
        fetch: returns the bytes from a start to an end.
        is_concurrent: several threads may call `fetch`.
    """

    def __init__(
        self, fetch: Callable[[int, int], bytes], size: int, *, is_concurrent: bool
    ) -> None:
        self._fetch, self._size, self._position = fetch, size, 0
        self._pool = ThreadPoolExecutor(MAX_REQUESTS) if is_concurrent else None
        self._number, self._part = -2, b""  # the part that is being read
        self._ahead: dict[int, Future[bytes]] = {}
        self._window = 1

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._size:
            return 0
        number, offset = divmod(self._position, PART_BYTES)
        if number != self._number:
            self._part, self._number = self._take(number), number
        data = memoryview(self._part)[offset : offset + memoryview(buffer).nbytes]
        memoryview(buffer).cast("B")[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _take(self, number: int) -> bytes:
        """Return a part, and request those that follow it."""
        if self._pool is None:
            return self._fetch_part(number)
        is_in_order = number == self._number + 1 or number in self._ahead
        self._window = min(4 * self._window, MAX_REQUESTS) if is_in_order else 1
        wanted = range(number, min(number + self._window, -(-self._size // PART_BYTES)))
        for other in self._ahead.keys() - wanted:
            self._ahead.pop(other).cancel()
        for other in wanted:
            if other not in self._ahead:
                self._ahead[other] = self._pool.submit(self._fetch_part, other)
        return self._ahead.pop(number).result()

    def _fetch_part(self, number: int) -> bytes:
        start = number * PART_BYTES
        return self._fetch(start, min(start + PART_BYTES, self._size))

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)
        self._ahead, self._part = {}, b""
        super().close()
