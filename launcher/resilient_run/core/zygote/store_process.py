"""The store process, which serves one TCPStore of torch, and nothing else.

A TCPStore accepts every connection and keeps every key. Here, the kernel limits both: torch closes
a connection for which it gets no file descriptor or no memory, and goes on with the others.
agent/stores.py starts, replaces and ends the process.
"""

import resource
import socket
from contextlib import suppress
from datetime import timedelta

import msgspec
import psutil

from resilient.core.process_title import set_process_title
from resilient.core.resolver import give_up_name_servers
from resilient_run.core.network.ports import MAX_FILES, allow_many_files

TITLE = "key-value store"
BYTES_PER_FILE = 2**16
"""A large store may open one file for so many bytes of its memory. These are 16 files for each
rank, because NCCL and the script may open further connections."""


class StoreStarted(msgspec.Struct, frozen=True, tag=True):
    """The first message to the agent.

    empty_bytes: the private memory of the process while the store has no key.
    """

    pid: int
    empty_bytes: int


class StoreFailed(msgspec.Struct, frozen=True, tag=True):
    """Torch could not open the store, and the process ends."""

    reason: str


decode = msgspec.msgpack.Decoder(StoreStarted | StoreFailed).decode


def main(channel_fd: int, listening_fd: int, max_bytes: int) -> None:
    """Serve a store until the agent closes the channel.

    Args:
        listening_fd: a socket that listens. Torch itself would listen on all addresses.
        max_bytes: by how much the memory of this process may grow. This limit grows with the ranks
            of the job, and the limit of open files follows from it.
    """
    from torch.distributed import TCPStore

    set_process_title(TITLE)
    allow_many_files(max(MAX_FILES, max_bytes // BYTES_PER_FILE))
    give_up_name_servers()
    process, channel = psutil.Process(), socket.socket(fileno=channel_fd)
    # The kernel counts the whole stack of torch's thread, and `ulimit -s` may make it huge.
    stack_bytes = max(0, resource.getrlimit(resource.RLIMIT_STACK)[0])
    empty_bytes = process.memory_info().data + stack_bytes
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if soft == resource.RLIM_INFINITY or soft > empty_bytes + max_bytes:
        resource.setrlimit(resource.RLIMIT_DATA, (empty_bytes + max_bytes, hard))
    listening = socket.socket(fileno=listening_fd)
    with suppress(OSError):  # the agent has closed this store already
        channel.send(msgspec.msgpack.encode(StoreStarted(process.pid, empty_bytes)))
        host, port = listening.getsockname()[:2]
        try:
            _store = TCPStore(
                host,
                port,
                is_master=True,
                wait_for_workers=False,
                timeout=timedelta(seconds=60),
                master_listen_fd=listening.detach(),
            )
        except RuntimeError as error:
            channel.send(msgspec.msgpack.encode(StoreFailed(str(error).partition("\n")[0])))
        else:
            channel.recv(1)
