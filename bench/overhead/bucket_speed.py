"""Measures how fast a shard goes to a bucket and back, if the server limits each connection.

The server runs on the loopback interface, and knows just enough of S3. It discards what it gets,
and sends zeros. The shard is written and read in pieces of 1 MiB, like a state of many small
tensors.
"""

import argparse
import multiprocessing
import os
import re
import resource
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from resilient.core.places import place_of

MIB = 1 << 20
BLOCK_BYTES = 256 << 10


class LimitedServer(ThreadingHTTPServer):
    request_queue_size = 128
    bytes_per_s = 0.0


class Handler(BaseHTTPRequestHandler):
    """The name of an object is its size."""

    protocol_version = "HTTP/1.1"
    server: LimitedServer

    def log_message(self, format: str, *arguments: object) -> None:
        pass

    def _slowly(self, num_bytes: int, move: Callable[[int], object]) -> None:
        began_s = time.monotonic()
        for start in range(0, num_bytes, BLOCK_BYTES):
            end = min(start + BLOCK_BYTES, num_bytes)
            time.sleep(max(began_s + end / self.server.bytes_per_s - time.monotonic(), 0))
            move(end - start)

    def _answer(self, num_bytes: int, status: int = 200) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(num_bytes))
        self.send_header("ETag", '"0"')
        self.end_headers()

    def do_PUT(self) -> None:
        self._slowly(int(self.headers["Content-Length"]), self.rfile.read)
        self._answer(0)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self._answer(len(body := b"<Result><UploadId>1</UploadId></Result>"))
        self.wfile.write(body)

    def do_HEAD(self) -> None:
        self._answer(int(os.path.basename(self.path)))

    def do_GET(self) -> None:
        first, last = map(int, re.findall(r"\d+", self.headers["Range"]))
        self._answer(last + 1 - first, 206)
        self._slowly(last + 1 - first, lambda size: self.wfile.write(bytes(size)))


def write(num_bytes: int) -> None:
    pieces = (bytes(MIB) for _ in range(num_bytes // MIB))
    place_of("s3://bucket/run").create(str(num_bytes), pieces, num_bytes)


def read(num_bytes: int) -> None:
    with place_of("s3://bucket/run").open(str(num_bytes)) as file:
        assert sum(iter(lambda: len(file.read(MIB)), 0)) == num_bytes


def megabytes_per_s(move: Callable[[int], None], num_bytes: int) -> float:
    began_s = time.monotonic()
    move(num_bytes)
    return num_bytes / 1e6 / (time.monotonic() - began_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--limit", type=float, default=5, help="MB/s of one connection")
    parser.add_argument("--size", type=int, default=1024, help="MiB of the shard")
    arguments = parser.parse_args()
    server = LimitedServer(("127.0.0.1", 0), Handler)
    server.bytes_per_s = 1e6 * arguments.limit
    multiprocessing.get_context("fork").Process(target=server.serve_forever, daemon=True).start()
    for name in [name for name in os.environ if re.search("(?i)^aws_|^fsspec_|proxy", name)]:
        del os.environ[name]
    os.environ.update(
        AWS_ENDPOINT_URL=f"http://127.0.0.1:{server.server_port}",
        AWS_ACCESS_KEY_ID="dummy",
        AWS_SECRET_ACCESS_KEY="dummy",
        AWS_EC2_METADATA_DISABLED="true",
        AWS_CONFIG_FILE=os.devnull,
        AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    )
    write(MIB)  # this imports the client
    before_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    for move in write, read:
        used_s = time.process_time()
        rate = megabytes_per_s(move, arguments.size * MIB)
        print(f"{move.__name__}: {rate:.0f} MB/s, {rate / arguments.limit:.1f} times the limit")
        print(f"    {(time.process_time() - used_s) * 1024 / arguments.size:.1f} s of CPU per GiB")
    grown_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib
    print(f"the peak of the memory has grown by {grown_kib / 1024:.0f} MiB")


if __name__ == "__main__":
    main()
