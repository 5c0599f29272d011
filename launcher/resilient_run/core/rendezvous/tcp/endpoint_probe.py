"""Finds out whether another service listens at the endpoint of the rendezvous.

An agent waits for a server that is slow or has not started yet. But if another service uses the
port, waiting would never end, so the agent must say so at once. The most likely one is a TCPStore
of torchrun, which this module recognises by its protocol.
"""

import asyncio
import secrets
import time

from resilient_run.core.rendezvous.tcp.protocol import GREETING
from resilient_run.core.waits import within

HANG_UP_S = 5.0
"""A service that accepts connections but closes each of them without sending anything for this long
is not a rendezvous."""

PROBE_S = 1.0

# From torch/csrc/distributed/c10d/TCPStoreBackend.hpp: VALIDATE with its magic number, and PING,
# which returns the number that it was given.
_TORCH_VALIDATE = b"\x00" + (0x3C85F7CE).to_bytes(4, "little")
_TORCH_PING = b"\x0d"

_NOT_A_RENDEZVOUS = "no resilient-run rendezvous listens there"


class WrongService(Exception):
    """Another service listens at the endpoint. The message says which one."""


class HungUp(Exception):
    """The other end has closed the connection without sending anything."""


async def read_greeting(reader: asyncio.StreamReader) -> None:
    """Read the greeting of the server.

    Raises:
        WrongService: the server has sent something else.
        HungUp: the server has sent nothing.
        EOFError: the connection has ended within the greeting.
    """
    received = b""
    try:
        while len(received) < len(GREETING):
            more = await reader.read(len(GREETING) - len(received))
            if not more:
                break
            received += more
            if not GREETING.startswith(received):
                raise WrongService(f"{_NOT_A_RENDEZVOUS}: it answers {received!r}")
    except ConnectionError:
        pass
    if not received:
        raise HungUp
    if len(received) < len(GREETING):
        raise EOFError


class ServiceCheck:
    """Checks an endpoint that has not sent the greeting yet."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._hung_up_since_s: float | None = None

    async def check_error(self, error: Exception, address: str | None) -> None:
        """Raise WrongService if this error shows that another service listens at the endpoint.

        Args:
            error: how the last connection has ended.
            address: the address of that connection. None: no connection was accepted yet.
        """
        hung_up, is_silent = isinstance(error, HungUp), isinstance(error, TimeoutError)
        if (hung_up or is_silent) and address and await self._is_tcp_store(address):
            raise WrongService(
                f"{_NOT_A_RENDEZVOUS}, but a TCPStore, perhaps of torchrun: use another port"
            )
        if not hung_up:
            self._hung_up_since_s = None
            return
        now_s = time.monotonic()
        if self._hung_up_since_s is None:
            self._hung_up_since_s = now_s
        elif now_s - self._hung_up_since_s > HANG_UP_S:
            # It is not a load balancer whose server has not started yet.
            raise WrongService(f"{_NOT_A_RENDEZVOUS}: it closes each connection without an answer")

    async def _is_tcp_store(self, address: str) -> bool:
        try:
            return await within(PROBE_S, self._ping_tcp_store(address))
        except TimeoutError, OSError, EOFError:
            return False

    async def _ping_tcp_store(self, address: str) -> bool:
        reader, writer = await asyncio.open_connection(address, self._port)
        try:
            nonce = secrets.token_bytes(4)
            writer.write(_TORCH_VALIDATE + _TORCH_PING + nonce)
            return await reader.readexactly(4) == nonce
        finally:
            writer.transport.abort()
