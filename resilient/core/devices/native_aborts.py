"""Ends the kernels of NCCL after a fault, even if no thread of Python can run.

A GPU queues about 1,000 launches. Behind a collective that waits for a dead rank, the next launch
blocks. Torch releases the GIL for its own operators, but Inductor's launcher and most extensions do
not. The threads that would abort the collective then never run, and the launch never returns.

So **each communicator has a native thread, which waits for the agent's abort as well.** The agent
posts a semaphore in the progress page. Usually the abort of nccl.py begins a moment later, and
disarms the native thread first. Otherwise the native thread spoils the votes and revokes its
communicator. The launch then returns, and the usual abort follows.

A native thread has only the address of its communicator. So it must be disarmed before anybody
frees this communicator.
"""

import threading
from typing import Any

from resilient.core.devices import libnccl
from resilient.core.devices.native_thread import Call, NativeThread, libc
from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE

REVOKE_AFTER_S = 0.1
"""How long the abort of nccl.py may take to begin. It comes first, as it has torch's locks."""
EXIT_AFTER_S = 1.0
"""The same, if the native thread could only end the process."""


class NativeAborts:
    """The native threads of one generation. All methods are thread-safe.

    Args:
        semaphore: the address of the semaphore that the agent posts.
    """

    def __init__(self, semaphore: int) -> None:
        self._semaphore = semaphore
        self._lock = threading.Lock()
        # id of a backend -> the backend, the address of its communicator, and its thread
        self._watched: dict[int, tuple[Any, int, NativeThread]] = {}
        self._disarmed: list[NativeThread] = []
        self._alive: Any = None
        self._may_revoke = True

    def configure(self, alive: Any, *, may_revoke: bool) -> None:
        """Set what the threads do.

        Args:
            alive: the array that the votes read, or None; see `Aborts.alive`.
            may_revoke: False: a revocation would be unsafe or useless, so they end the process.
        """
        with self._lock:
            if alive is self._alive and may_revoke == self._may_revoke:
                return
            has_revoked = [thread.close() for _, _, thread in self._watched.values()]
            self._alive, self._may_revoke = alive, may_revoke
            if any(has_revoked) and alive is not None:
                alive.fill(0)
            for key, (backend, address, _) in self._watched.items():
                self._watched[key] = backend, address, self._start(address)

    def watch(self, backend: Any) -> None:
        """Start the thread for the communicator of a backend, unless it has one or is not ready."""
        with self._lock:
            self._close_disarmed()
            if id(backend) not in self._watched and (address := libnccl.address_of(backend)):
                self._watched[id(backend)] = backend, address, self._start(address)

    def release(self, backend: Any) -> None:
        """Disarm the thread of a backend. If it revokes the communicator now, wait for this."""
        with self._lock:
            # Another caller must not free the communicator meanwhile, so the lock stays taken.
            if (entry := self._watched.pop(id(backend), None)) is not None:
                self._disarmed.append(entry[2])
                entry[2].disarm()

    def close(self) -> None:
        """Close all threads."""
        for backend, _, _ in list(self._watched.values()):
            self.release(backend)
        with self._lock:
            self._close_disarmed()

    def _close_disarmed(self) -> None:
        while self._disarmed:
            self._disarmed.pop().close()

    def _start(self, address: int) -> NativeThread:
        calls: list[Call] = [(libc._exit, DEVICE_LOST_EXIT_CODE)]
        delay_s = EXIT_AFTER_S
        if self._may_revoke:
            calls, delay_s = [(libnccl.library().ncclCommRevoke, address, 0)], REVOKE_AFTER_S
            if self._alive is not None:
                calls.insert(0, (libc.memset, self._alive.ctypes.data, 0, self._alive.nbytes))
        waits: list[Call] = [
            (libc.sem_wait, self._semaphore),
            (libc.sem_post, self._semaphore),  # for the next thread
            (libc.usleep, round(1e6 * delay_s)),
        ]
        return NativeThread(waits, calls)
