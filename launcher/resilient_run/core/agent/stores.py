"""Keeps a TCPStore for each generation, each in a process of its own.

With a store of its own, a generation can never read an address that an older one has written. The
death of a worker does not affect a store. The store for the next generation is opened in advance,
so a recovery does not wait for it. Closing an old store ends its connections, which releases any
worker that still waits in it.

A TCPStore cannot tell a rank from a stranger. So the agent never accepts a connection to it. The
agent only owns the listening socket, and a store process with limits of its own serves this socket
(zygote/store_process.py). The address therefore outlives the process, and the coordinator need not
know these rules:

1. A store process that has ended is replaced by one with an empty store.
2. So is a process that is full or stopped, until a plan names its store. At this moment, half of
   its descriptors and of its memory must be free for the ranks.
3. After that, a living process stays, because the ranks need their connections and their keys. If
   the generation fails because its store is full, the next generation has another store.
"""

import asyncio
import copy
import socket
from collections.abc import Callable
from contextlib import suppress

import psutil

from resilient.errors import ConfigError
from resilient_run.core.network.ports import listen
from resilient_run.core.workers.process import ZygoteChannel
from resilient_run.core.zygote import store_process
from resilient_run.core.zygote.zygote import ForkStore

LOOK_S = 0.25
"""Seconds until the first look at a store, which starts its process: a store is opened during a
recovery, which a fork would delay. Until then, the kernel holds the connections."""
MAX_LOOK_FACTOR = 8
"""The time between two looks grows up to this multiple of LOOK_S."""
BASE_BYTES = 2**30
BYTES_PER_RANK = 2**20
"""The memory that a store may take is BASE_BYTES, and this much for each rank."""
FULL = 0.9
"""The share of a limit from which on a store counts as full."""


class Stores:
    """The open stores, by generation. Use them in a running event loop.

    Args:
        say: prints one line for the user.
        max_ranks: the largest number of ranks that the job can have.
        host: the address to which the workers connect.
        first_port: the port of the first store (`--master-port`). 0: any free port.
        ports: the ports for all other stores. None: any free port.
    """

    def __init__(
        self,
        zygote: ZygoteChannel,
        say: Callable[[str], None],
        max_ranks: int,
        host: str,
        first_port: int = 0,
        ports: range | None = None,
    ) -> None:
        self._zygote, self._say = zygote, say
        self._max_bytes = BASE_BYTES + max_ranks * BYTES_PER_RANK
        self._host = host
        self._first_port = first_port
        self._ports = ports
        self._stores: dict[int, _Store] = {}

    def open(self, generation: int) -> tuple[str, int]:
        """Open the store of a generation, and return its numeric address and its port.

        Raises:
            ConfigError: the store cannot use this address, or one of these ports.
            OSError: no file descriptor is left.
        """
        port, self._first_port = self._first_port, 0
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
        if generation in self._stores:  # this node has opened it in an earlier term
            self._stores[generation].close()
        self._stores[generation] = _Store(listening, self._zygote, self._max_bytes, self._say)
        host, port = listening.getsockname()[:2]
        return host, port

    def hand_out(self, generation: int) -> None:
        """Make the store ready for the ranks of a plan. Call this before they get the plan.

        A second call does nothing, and neither does a call for the store of another node.

        Raises:
            OSError: no file descriptor is left.
        """
        store = self._stores.get(generation)
        if store is not None and not store.is_handed_out:
            store.repair(max_share=0.5)
            store.is_handed_out = True

    def detach(self) -> Stores:
        """Return an object that takes over the open stores, so that they outlive this one."""
        other = copy.copy(self)
        self._stores = {}
        return other

    def close_before(self, generation: float) -> None:
        """Close the stores of all older generations."""
        for old in [g for g in self._stores if g < generation]:
            self._stores.pop(old).close()


class _Store:
    """A listening socket, and the process that serves it.

    Attributes:
        is_handed_out: a plan names this store.
    """

    def __init__(
        self,
        listening: socket.socket,
        zygote: ZygoteChannel,
        max_bytes: int,
        say: Callable[[str], None],
    ) -> None:
        self.is_handed_out = False
        self._listening, self._zygote, self._max_bytes = listening, zygote, max_bytes
        self._say = say
        self._said: set[str] = set()
        self._channel: socket.socket | None = None  # from the request for a process to its end
        self._process: psutil.Process | None = None  # from its first message to its end
        self._empty_bytes = 0
        self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)

    def _look(self, factor: float = 1.0) -> None:
        later = min(1.1 * factor, MAX_LOOK_FACTOR)
        self._timer = asyncio.get_running_loop().call_later(factor * LOOK_S, self._look, later)
        with suppress(OSError):  # the next look tries again
            self.repair(FULL)

    def repair(self, max_share: float) -> None:
        """Start or replace the process by the rules at the top of this module.

        Args:
            max_share: the share of each limit that may be in use.

        Raises:
            OSError: no file descriptor is left.
        """
        problem = self._read_channel()
        if not problem and (problem := self._obstacle(max_share)) and self.is_handed_out:
            self._tell(problem)
            return
        if problem:
            self._end_process()
        if self._channel is None:
            self._channel = self._zygote.fork_helper(
                ForkStore(self._max_bytes), [self._listening.fileno()]
            )
            self._channel.setblocking(False)
        if problem:
            self._tell(f"{problem}. An empty store takes its place")

    def _read_channel(self) -> str:
        """Take in the messages of the process. Return why it has ended, or ""."""
        with suppress(BlockingIOError):
            while self._channel is not None:
                if not (data := self._channel.recv(4096)):
                    return "has lost its process"
                message = store_process.decode(data)
                if isinstance(message, store_process.StoreFailed):
                    return f"could not be opened ({message.reason})"
                with suppress(psutil.NoSuchProcess):
                    self._process = psutil.Process(message.pid)
                self._empty_bytes = message.empty_bytes
        return ""

    def _obstacle(self, max_share: float) -> str:
        """Return why the living process may not serve further ranks, or ""."""
        process = self._process
        if process is None:
            return ""
        hint = "If the script is not the cause, block strangers with a firewall"
        with suppress(psutil.Error):  # the process is just ending, which the channel will show
            if process.memory_info().data - self._empty_bytes > max_share * self._max_bytes:
                return f"has used most of its {self._max_bytes >> 20} MiB. {hint}"
            if self.is_handed_out:
                return ""  # counting the connections of thousands of ranks would block the agent
            if process.num_fds() > max_share * process.rlimit(psutil.RLIMIT_NOFILE)[0]:
                return f"has too many connections. {hint}"
            if process.status() == psutil.STATUS_STOPPED:
                return "has a stopped process"
        return ""

    def _tell(self, problem: str) -> None:
        """Print each problem once, because strangers must not fill the log."""
        if problem not in self._said:
            self._said.add(problem)
            self._say(f"the key-value store at port {self._listening.getsockname()[1]} {problem}")

    def _end_process(self) -> None:
        if self._process is not None:
            with suppress(OSError, psutil.Error):
                self._process.kill()  # at once, or it could still accept the connection of a rank
        if self._channel is not None:
            self._channel.close()
        self._process = self._channel = None

    def close(self) -> None:
        """End all connections, and free the port."""
        self._timer.cancel()
        with suppress(OSError):  # without its pid, the process ends when the channel closes
            self._read_channel()
        self._end_process()
        with self._listening, suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)  # the dying process has the socket, too
