"""Serves commands, such as `resilient drain`, through a Unix socket in the run directory.

A client sends its command as one line of JSON, and gets lines of `ControlReply`. No code passes
through this socket. The rendezvous does not keep a request, or a later leader could carry out one
that was refused long ago. Instead the agent repeats it while the client waits.
"""

import asyncio
import functools
import operator
import socket
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from resilient_run.core.network.status import OwnSocket

SOCKET_NAME = "control.sock"

REPEAT_S = 2.0
UNKNOWN = 3
"""The exit code of a command whose result this node does not know."""


class DrainCommand(msgspec.Struct, frozen=True, tag=True):
    """The name of the node that should leave, or of its machine."""

    name: str


class SaveCommand(msgspec.Struct, frozen=True, tag=True):
    """Write a checkpoint, and reply with its path."""


class ControlReply(msgspec.Struct, frozen=True):
    """A line for the user. Only the last one has an exit code."""

    text: str
    exit_code: int | None = None


Respond = Callable[[ControlReply], None]
CommandHandler = Callable[[Any, Respond], Coroutine[Any, Any, None]]
"""Carries out a command. It is cancelled when its client has gone."""


class ControlSocket:
    """The socket, from `start` to `close`. handlers: by the class of the command."""

    def __init__(self, directory: str, handlers: Mapping[type[Any], CommandHandler]) -> None:
        self._socket = OwnSocket(directory, SOCKET_NAME, self._accept)
        self._handlers = handlers
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._socket.start(loop)

    def _accept(self, client: socket.socket) -> None:
        task = asyncio.create_task(self._serve(client))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, client: socket.socket) -> None:
        def respond(reply: ControlReply) -> None:
            with suppress(OSError):
                client.send(msgspec.json.encode(reply) + b"\n")

        loop = asyncio.get_running_loop()
        with client, suppress(OSError, ValueError, msgspec.DecodeError):
            line = await loop.sock_recv(client, 4096)
            command = msgspec.json.decode(line, type=functools.reduce(operator.or_, self._handlers))
            work = loop.create_task(self._handlers[type(command)](command, respond))
            tasks: list[asyncio.Task[Any]] = [work, loop.create_task(loop.sock_recv(client, 1))]
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in tasks:
                    task.cancel()
                error, _ = await asyncio.gather(*tasks, return_exceptions=True)
            if isinstance(error, Exception):  # a command must not end the job
                respond(ControlReply(f"resilient-run has failed with {error!r}", UNKNOWN))

    def close(self, loop: asyncio.AbstractEventLoop) -> None:
        self._socket.close(loop)
        for task in self._tasks:
            task.cancel()
