"""Opens a TCPStore for each generation, in the process of the agent.

With a store of its own, a generation can never read an address that an older one has written. The
death of a worker does not affect a store. The store for the next generation is opened in advance,
so a recovery does not wait for it. Closing an old store ends its connections, which releases any
worker that still waits in it.

The server of a store is a thread, so the zygote must be forked before the first store is opened.
"""

from __future__ import annotations

import os
import socket
import threading
from datetime import timedelta
from typing import Any

from resilient.errors import ConfigError
from resilient.resolver import without_name_servers
from resilient_run.network.addresses import listen

NUM_DESCRIPTORS = 16  # more than a store needs


class Stores:
    """The open stores, by generation.

    Args:
        host: the address to which the workers connect.
        first_port: the port of the first store (`--master-port`). 0: any free port.
        ports: the ports for all other stores. None: any free port.
    """

    def __init__(self, host: str, first_port: int = 0, ports: range | None = None) -> None:
        self._host = host
        self._first_port = first_port
        self._ports = ports
        self._stores: dict[int, Any] = {}

    def open(self, generation: int) -> tuple[str, int]:
        """Open the store of a generation, and return its numeric address and its port.

        Raises:
            ConfigError: the store cannot use this address, or one of these ports.
            OSError: no file descriptor or thread is left.
        """
        from torch.distributed import TCPStore

        port, self._first_port = self._first_port, 0
        # Open the listening socket here, so that it uses only this address. Otherwise torch would
        # ask a name server for the names of its peers (see resilient.resolver).
        if port:
            family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
            try:
                listening = socket.create_server((self._host, port), family=family, backlog=2048)
            except OSError as error:
                raise ConfigError(
                    f"--master-port {port} cannot be used ({error.strerror}). Use another port, or "
                    "remove the option"
                ) from None
        else:
            listening = listen(self._host, self._ports)
        host, port = listening.getsockname()[:2]
        _check_free_descriptors(listening)
        try:
            with without_name_servers():
                store = TCPStore(
                    host,
                    port,
                    is_master=True,
                    wait_for_workers=False,
                    timeout=timedelta(seconds=60),
                    master_listen_fd=listening.detach(),
                )
        except RuntimeError as error:
            raise OSError(f"a store cannot be opened: {error}") from None
        self._stores[generation] = store
        return host, store.port

    def close_before(self, generation: int) -> None:
        """Close the stores of all older generations."""
        for old in [g for g in self._stores if g < generation]:
            # Closing a store waits for its thread, so do not do this in the event loop.
            store = self._stores.pop(old)
            thread = threading.Thread(target=_drop, args=([store],), daemon=True)
            del store
            thread.start()


def _check_free_descriptors(listening: socket.socket) -> None:
    """Raise OSError if this process has too few file descriptors left for a store.

    Without one, torch would try again for a minute, and block the event loop.
    """
    fds: list[int] = []
    try:
        while len(fds) < NUM_DESCRIPTORS:
            fds.append(os.dup(listening.fileno()))
    finally:
        for fd in fds:
            os.close(fd)


def _drop(only_reference: list[Any]) -> None:
    only_reference.clear()
