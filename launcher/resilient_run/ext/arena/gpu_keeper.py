"""Holds the file descriptors of the GPU memory in the arenas; see ext/arena/node_arenas.py.

Such a descriptor cannot be opened through /proc, so the workers send and fetch it through a socket.
The agent never starts the driver, and so takes no memory on a GPU.
"""

import array
import os
import socket
import sys
import tempfile
import threading
from contextlib import suppress

from resilient.ext.arena.node_arenas import DONE, FETCH, FREE, KEEP, REQUEST
from resilient_run.core.guarded import run_guarded
from resilient_run.core.network.ports import allow_many_files

PROBE_MODULE = "resilient_run.ext.arena.probe"
PROBE_TIMEOUT_S = 120


def start_if_possible() -> GpuKeeper | None:
    """Return a keeper after the probe has passed, or None if there is no GPU. This takes seconds.

    Raises:
        OSError: GPU memory does not survive its process on this machine.
    """
    answer = run_guarded([sys.executable, "-m", PROBE_MODULE], PROBE_TIMEOUT_S)
    code, has_survived, errors = answer or (
        1,
        "",
        f"the probe has not ended in {PROBE_TIMEOUT_S} s",
    )
    if code:
        raise OSError(errors.strip().rpartition("\n")[2] or f"the probe has ended with code {code}")
    return GpuKeeper() if has_survived else None


class GpuKeeper:
    """Answers requests in a thread, because closing the descriptor of a broken GPU may hang.

    Attributes:
        path: of its socket. As with the memory of the node, only processes that may look into this
            one can open it.
    """

    def __init__(self) -> None:
        allow_many_files()
        self._fds: dict[int, int] = {}  # by the position of the page
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        with tempfile.TemporaryDirectory() as directory:
            parent = os.open(directory, os.O_PATH)  # the path of a socket must be short
            self._socket.bind(name := f"/proc/self/fd/{parent}/keeper")
            self.path = f"/proc/{os.getpid()}/fd/{os.open(name, os.O_PATH)}"
            os.close(parent)
        threading.Thread(target=self._serve, name="gpu-keeper", daemon=True).start()

    def clear(self) -> None:
        """Let go of all memory, because the next job has other arenas."""
        fds, self._fds = self._fds, {}

        def close() -> None:
            while fds:
                os.close(fds.popitem()[1])

        threading.Thread(target=close, name="gpu-keeper", daemon=True).start()

    def _serve(self) -> None:
        room = socket.CMSG_LEN(array.array("i").itemsize)
        while True:
            data, rights, _, peer = self._socket.recvmsg(
                REQUEST.size, room, socket.MSG_CMSG_CLOEXEC
            )
            received = [fd for *_, payload in rights for fd in array.array("i", payload)]
            fds = self._answer(data, received)
            attached = (
                [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
            )
            with suppress(OSError):  # the worker has died, or does not wait for an answer
                text = b"" if fds is None else DONE
                self._socket.sendmsg([text], attached, socket.MSG_DONTWAIT, peer)

    def _answer(self, request: bytes, received: list[int]) -> list[int] | None:
        """Carry out a request. Return the descriptors for the answer, or None if it has failed."""
        kind, start, end = REQUEST.unpack(request)
        if kind == KEEP and received:  # there is none if this process has too many open files
            self._fds[start] = received[0]
            return []
        if kind == FREE:
            for kept in [position for position in self._fds if start <= position < end]:
                os.close(self._fds.pop(kept))
            return []
        return [self._fds[start]] if kind == FETCH and start in self._fds else None
