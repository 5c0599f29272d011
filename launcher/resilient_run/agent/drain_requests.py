"""Serves `resilient drain` through a Unix socket in the run directory.

A client sends the name of a node as one line. The agent passes the request on to the leader, and
sends the answer of the leader back as JSON. The rendezvous does not keep the request, or a later
leader could carry out one that was refused long ago. Instead the agent repeats it while the client
waits.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress

import msgspec

from resilient.protocol import events as ev
from resilient_run.output.status import OwnSocket

SOCKET_NAME = "drain.sock"

REPEAT_S = 2.0


class DrainRequests:
    """The socket, from `start` to `close`.

    Args:
        node: the name of this node.
        see: takes the events for the leader.
    """

    def __init__(self, directory: str, node: str, see: Callable[[ev.Event], None]) -> None:
        self._socket = OwnSocket(directory, SOCKET_NAME, self._accept)
        self._node, self._see = node, see
        self._clients: dict[socket.socket, int] = {}  # each with the number of its command
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._socket.start(loop)

    def _accept(self, client: socket.socket) -> None:
        task = asyncio.create_task(self._serve(client))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, client: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with client, suppress(OSError):
            line = await loop.sock_recv(client, 1024)
            if not line.endswith(b"\n"):
                return
            name = line[:-1].decode(errors="replace")
            command = self._clients[client] = secrets.randbits(53)
            is_gone = loop.create_task(loop.sock_recv(client, 1))
            try:
                while client in self._clients and not is_gone.done():
                    self._see(ev.ReleaseRequested(name, self._node, command))
                    await asyncio.wait([is_gone], timeout=REPEAT_S)
            finally:
                self._clients.pop(client, None)
                is_gone.cancel()
                await asyncio.gather(is_gone, return_exceptions=True)

    def answer(self, answer: ev.AnswerRelease) -> None:
        """Send the answer of the leader to the client that waits for it."""
        for client in [key for key, command in self._clients.items() if command == answer.command]:
            del self._clients[client]
            with suppress(OSError):
                client.send(msgspec.json.encode(answer) + b"\n")

    def close(self, loop: asyncio.AbstractEventLoop) -> None:
        self._socket.close(loop)
        for task in self._tasks:
            task.cancel()
