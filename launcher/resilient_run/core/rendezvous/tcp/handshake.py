"""The handshake with which two agents prove to each other that they belong to the same job.

Each end of a connection sends a greeting and a random number. The end that has connected then sends
an HMAC over both numbers, and the other end checks it and sends an HMAC of its own. The key of the
HMAC is made from the job's secret and the job's id. Neither of them is ever sent. No end sends
anything about the job before it has checked the HMAC of the other end.

A job without a secret has only its id as a key. Then an id that cannot be guessed keeps strangers
out, unless they can read the network traffic.

The handshake protects the beginning of a connection. What follows is neither encrypted nor signed.
"""

import asyncio
import hmac
import resource
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from resilient_run.core.rendezvous.tcp.endpoint_probe import read_greeting
from resilient_run.core.rendezvous.tcp.protocol import GREETING

NONCE_BYTES = 32
PROOF_BYTES = 32
MAX_WAITING = 1000
"""Connections to one port that have not passed the handshake yet."""
MAX_REFUSED = 20
"""Hosts that are named to the user. Strangers must not fill the log."""
BACKLOG = 1024
"""Connections that the kernel holds until they are accepted."""


class OtherJob(Exception):
    """The other end has another job id or another secret."""


def job_key(secret: bytes, run_id: str, purpose: str) -> bytes:
    """Return the key of a job for one kind of port.

    Each kind needs its own key. Otherwise a stranger to whom an agent connects could pass that
    agent's answers on to a port of the other kind.
    """
    return hmac.digest(secret, f"{purpose} {run_id}".encode(errors="backslashreplace"), "sha256")


async def connect_to_job(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, key: bytes
) -> None:
    """Run the handshake for the end that has connected.

    Raises:
        OtherJob: the other end does not know the key, or does not accept this end's answer.
        WrongService, HungUp, EOFError: see `read_greeting`.
    """
    writer.write(GREETING)
    await read_greeting(reader)
    theirs = await reader.readexactly(NONCE_BYTES)
    ours = secrets.token_bytes(NONCE_BYTES)
    writer.write(ours + _proof(key, b"client", theirs + ours))
    answer = await reader.readexactly(PROOF_BYTES)
    if not hmac.compare_digest(answer, _proof(key, b"server", theirs + ours)):
        raise OtherJob


async def accept_from_job(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, key: bytes
) -> bool:
    """Run the handshake for the end that listens. Return whether the other end knows the key."""
    ours = secrets.token_bytes(NONCE_BYTES)
    writer.write(GREETING + ours)
    # Compare byte by byte, because another program may send fewer bytes and then wait.
    for expected in GREETING:
        if await reader.readexactly(1) != bytes((expected,)):
            return False
    theirs = await reader.readexactly(NONCE_BYTES)
    answer = await reader.readexactly(PROOF_BYTES)
    if hmac.compare_digest(answer, _proof(key, b"client", ours + theirs)):
        writer.write(_proof(key, b"server", ours + theirs))
        return True
    # The other end cannot check this number, so it learns that it was refused, and nothing else.
    writer.write(secrets.token_bytes(PROOF_BYTES))
    await writer.drain()
    writer.write_eof()
    await reader.read(1)  # wait, because closing the connection now could discard the answer
    return False


class ConnectionLimiter:
    """Limits how many connections to a port may wait before they have passed the handshake.

    Otherwise strangers who connect and stay silent could take all file descriptors of this process.
    When there are too many such connections, the host with the most of them loses its oldest one.

    Args:
        say: prints one line for the user. It is called once.
    """

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._has_logged = False
        self._refused: set[str] = set()  # the hosts that were refused
        self._num_waiting = 0
        # By host, with the oldest connection first.
        self._waiting: dict[str, dict[asyncio.StreamWriter, None]] = {}

    async def open(self, serve: Callable[..., Any], **where: Any) -> asyncio.Server:
        """Start a server; the arguments are those of `asyncio.start_server`.

        One round of the event loop accepts a tenth of the connections that may wait. With more, the
        file descriptors could run out before any connection is counted. And when thousands of
        agents start at once, later ones would push out the earlier ones, and none would get in.
        """
        server = await asyncio.start_server(serve, backlog=max(1, _max_waiting() // 10), **where)
        lengthen_queue(server)
        return server

    def report_refused(self, writer: asyncio.StreamWriter) -> None:
        """Tell the user once for each host that it did not know the job's id and secret."""
        host = writer.get_extra_info("peername")[0]
        if host not in self._refused and len(self._refused) < MAX_REFUSED:
            self._refused.add(host)
            self._say(
                f"a program on {host} was refused, because it does not know the --rdzv-id and the "
                "secret of this job"
            )

    @contextmanager
    def count_waiting(self, writer: asyncio.StreamWriter) -> Iterator[None]:
        """Count this connection as waiting while the context is open."""
        host = str((writer.get_extra_info("peername") or [""])[0])
        self._waiting.setdefault(host, {})[writer] = None
        self._num_waiting += 1
        if self._num_waiting > _max_waiting():
            most = max(self._waiting, key=lambda host: len(self._waiting[host]))
            oldest = next(iter(self._waiting[most]))
            self._remove(most, oldest)
            oldest.transport.abort()
            if not self._has_logged:
                self._has_logged = True
                port = writer.get_extra_info("sockname")[1]
                self._say(
                    f"port {port} gets many connections that do not belong to this "
                    "job: block them with a firewall"
                )
        try:
            yield
        finally:
            self._remove(host, writer)

    def _remove(self, host: str, writer: asyncio.StreamWriter) -> None:
        if writer in self._waiting.get(host, {}):
            del self._waiting[host][writer]
            self._num_waiting -= 1
            if not self._waiting[host]:
                del self._waiting[host]


def lengthen_queue(server: asyncio.Server) -> None:
    """Let the kernel hold BACKLOG connections of a server.

    The `backlog` of asyncio sets both this and the number of connections that one round of the
    event loop accepts, which must be smaller.
    """
    for known in server.sockets:
        with known.dup() as same:
            same.listen(BACKLOG)


def _max_waiting() -> int:
    """Return the limit: at most an eighth of the file descriptors, because this process needs the
    others."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return MAX_WAITING if limit == resource.RLIM_INFINITY else min(MAX_WAITING, limit // 8)


def _proof(key: bytes, end: bytes, nonces: bytes) -> bytes:
    return hmac.digest(key, end + nonces, "sha256")
