"""Answers `resilient status` through a Unix socket in the run directory.

Each connection gets one JSON object with data that the agent has anyway. A client cannot delay the
agent. Only the same user and root get an answer.
"""

import asyncio
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

SOCKET_NAME = "status.sock"


class OwnSocket:
    """A Unix socket for the same user and root, from `start` to `close`.

    serve: takes each connection, which does not block, and closes it.
    """

    def __init__(self, directory: str, name: str, serve: Callable[[socket.socket], None]) -> None:
        self.path = os.path.join(directory, name)
        self._serve = serve
        self._listener: socket.socket | None = None

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Open the socket. If this fails, for example because the file system has no sockets, the
        job runs without it."""
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        # The path of a socket is limited to 107 bytes. A path with a file descriptor is always
        # short enough.
        directory_fd = os.open(os.path.dirname(self.path), os.O_PATH | os.O_DIRECTORY)
        try:
            listener.bind(f"/proc/self/fd/{directory_fd}/{os.path.basename(self.path)}")
            os.chmod(self.path, 0o600)
            listener.listen(8)
        except OSError:
            listener.close()
            return
        finally:
            os.close(directory_fd)
        self._listener = listener
        loop.add_reader(listener, self._accept)

    def _accept(self) -> None:
        assert self._listener is not None
        try:
            client, _ = self._listener.accept()
        except OSError:
            return
        client.setblocking(False)
        credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        if struct.unpack("3i", credentials)[1] in (0, os.getuid()):
            self._serve(client)
        else:
            client.close()

    def close(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._listener is not None:
            loop.remove_reader(self._listener)
            self._listener.close()
            with suppress(OSError):
                os.unlink(self.path)


class StatusServer(OwnSocket):
    """The socket of `resilient status`. describe: returns the JSON object."""

    def __init__(self, directory: str, describe: Callable[[], dict[str, Any]]) -> None:
        super().__init__(directory, SOCKET_NAME, self._answer)
        self._describe = describe

    def _answer(self, client: socket.socket) -> None:
        with client, suppress(OSError):  # the client has gone, or does not read
            client.send(msgspec.json.encode(self._describe()) + b"\n")
