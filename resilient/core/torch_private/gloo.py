"""Frees threads that are blocked in a gloo collective.

torch has no call for this. `abort()`, `shutdown()` and `destroy_process_group()` return at once,
and the blocked thread stays blocked (torch 2.13 to 2.15). But this thread waits for sockets. If
another thread calls shutdown(2) on these sockets, the collective raises an exception within
milliseconds.

So this module finds gloo's sockets. Each gloo device has a thread with the name "gloo_tcp_loop",
which waits in epoll_wait. /proc says for which epoll instance it waits, and which sockets that
instance watches. The connection to the store is the one whose peer has the address of the store.
Sockets of the user are never touched. Neither is a listening socket, because gloo would then
terminate the process.

gloo has three weak points, and each needs a remedy:

* gloo's own thread may have to answer a message that is still in its queue. If the write of this
  answer fails, gloo loses the operation, and the thread that waits for the operation is never
  woken. So `shut_down` ends only the reading half of a connection, and keeps the connection open
  with a copy of its file descriptor until all ranks have left the generation. A rank that was
  killed keeps nothing open. So its death can still cost an operation (on two busy cores in 3 of 100
  deaths). Then `wait` frees the training thread.
* While a process group is created, gloo waits for incoming connections. If the other rank is
  frozen, this takes five times the timeout of the group, and there is no socket to shut down. Then
  `shut_down` connects to gloo's own listener as the other rank would, sends the number of the
  connection (eight bytes), and closes the connection again. This is called *knocking*. A group
  that connects lazily waits in the same way at any later time; see lazy_gloo.py.
* If two operations are in progress, the first one that fails frees its memory. A message that was
  arriving for this operation is then never read to its end. The connection stands still, its end is
  not noticed, and the second operation waits for the timeout of the group (seen in one of 50
  cases). Only a write finds out. So if a thread stays blocked, `provoke` shuts down the writing
  half, too, and makes each group send a byte to each rank. This fails, and the failure wakes all
  threads.
"""

import ctypes
import functools
import gc
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Collection, Sequence
from concurrent import futures
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import distributed_c10d

from resilient.core.patches import around, patch
from resilient.core.torch_private import lazy_gloo, waits
from resilient.core.torch_private.names import KEPT_BACK_ENDS
from resilient.core.torch_private.process_groups import (
    backend_of,
    is_single_message,
    process_groups,
)
from resilient.errors import Interrupted

_LOOP_THREAD_NAME = "gloo_tcp_loop"
_WORK_THREAD_NAME = "pt_gloo_runloop"
_KNOCK_TIMEOUT_S = 0.1
_WAIT_SLICE = timedelta(milliseconds=50)
"""How long a wait for an operation may last before it checks whether gloo has lost the
operation."""


class Aborted:
    """The gloo connections of this process that were shut down.

    They stay open until `close`, see above.
    """

    def __init__(self) -> None:
        self._sockets: dict[int, socket.socket] = {}  # by inode
        self._provocations: list[Any] = []
        self._knocked: set[tuple[int, int]] = set()  # the inode of a listener, and a lazy peer

    def shut_down(self, knocks: Sequence[int] = (), awaited: Collection[int] = ()) -> int:
        """Shut down every connected gloo socket of this process.

        gloo can open further sockets later. So call this again and again until the blocked thread
        has left its collective.

        Args:
            knocks: numbers of connections for which gloo may be waiting, see above. The first group
                of a device uses the first `world_size` numbers.
            awaited: the same for lazy groups, where the number is the other rank. gloo keeps a
                knock until it needs it, so each of these is sent once.

        Returns:
            The number of sockets that had not been shut down before.
        """
        num_new = 0
        for fd, inode in _gloo_sockets():
            if inode in self._sockets:
                continue
            sock = _duplicate(fd, inode)
            if sock is None:
                continue
            if _is_listening(sock):
                _knock(sock, knocks)
                new = [peer for peer in awaited if (inode, peer) not in self._knocked]
                if _knock(sock, new):
                    self._knocked.update((inode, peer) for peer in new)
                sock.close()
            else:
                _shut_down(sock, socket.SHUT_RD)
                self._sockets[inode] = sock
                num_new += 1
        return num_new

    def provoke(self) -> None:
        """Make every gloo group notice that its connections have ended, see above."""
        for sock in self._sockets.values():
            _shut_down(sock, socket.SHUT_RDWR)
        for group in process_groups():
            if (peers := lazy_gloo.peers_of(group)) is None:
                self._send_byte(group, range(group.size()))
            elif peers:  # a message may wait for its connection, which only a further round ends
                threading.Thread(target=self._send_byte, args=(group, peers), daemon=True).start()

    def _send_byte(self, group: Any, ranks: Sequence[int]) -> None:
        # The group itself would call its hooks, and has no lock for them. The process would crash
        # if the training thread removed the hook of the flight recorder meanwhile, as it leaves.
        if (backend := backend_of(group, "cpu")) is None:
            return
        byte, sent = torch.zeros(1, dtype=torch.uint8), self._provocations
        for rank in ranks:
            if rank != group.rank():
                with suppress(RuntimeError):  # the group has noticed it already
                    sent.append((backend.send([byte], rank, 0), byte))

    def close(self) -> None:
        """Close the connections. Call this when all ranks have left the generation."""
        self._provocations = []
        self._knocked.clear()
        while self._sockets:
            self._sockets.popitem()[1].close()


def shut_down_store(host: str, port: int) -> int:
    """Shut down the connections of this process to the store. Return their number.

    Args:
        host: a numerical address.
    """
    num_shut_down = 0
    for name in os.listdir("/proc/self/fd"):
        try:
            kind, _, inode = os.readlink(f"/proc/self/fd/{name}").partition(":")
        except OSError:  # it was closed meanwhile
            continue
        sock = _duplicate(int(name), int(inode.strip("[]"))) if kind == "socket" else None
        if sock is not None:
            if _is_peer(sock, host, port) and _shut_down(sock, socket.SHUT_RDWR):
                num_shut_down += 1
            sock.close()
    return num_shut_down


def can_find_connections() -> bool:
    """Return whether /proc shows the sockets of gloo, which some sandboxes do not allow.

    Call this when a process group exists.
    """
    try:
        return bool(_gloo_sockets())
    except OSError:
        return False


class ConnectionWatch:
    """Tells whether a gloo connection has ended since it was first seen.

    gloo closes a connection that the other rank has ended. So it is enough to look whether the file
    descriptor still belongs to the same socket, which is cheap enough for each step.

    gloo closes the connections of an earlier generation only after a while. They have been shut
    down, so they are not watched.
    """

    def __init__(self) -> None:
        self._seen = _open_connections()
        self._num_updates = 0
        self._first = select.poll()
        for fd, _ in self._seen:
            self._first.register(fd, select.POLLRDHUP)

    def add_group(self, make: Callable[[], None]) -> None:
        """Create a further group of the job, whose connections count among the first ones.

        A process that dies ends its connections one by one, so this group may be the first to fail.
        """
        before = _open_connections()
        make()
        for fd, inode in _open_connections() - before:
            self._seen.add((fd, inode))
            self._first.register(fd, select.POLLRDHUP)

    def has_new_break(self) -> bool:
        """Return whether one of the first connections has ended since the last call.

        They belong to the groups of the job, which the script never destroys. This takes one system
        call, and also sees an end that gloo has reported before it has closed the socket.
        """
        ended = self._first.poll(0)
        for fd, _ in ended:
            self._first.unregister(fd)
        return bool(ended)

    def update(self) -> None:
        """Look for new connections, at the first, second, fourth, eighth... call."""
        self._num_updates += 1
        if self._num_updates & (self._num_updates - 1) == 0:
            self._seen |= _open_connections()

    def are_open(self) -> bool:
        """Return whether all connections that were seen are still open."""
        return all(_inode_of(fd) == inode for fd, inode in self._seen)


def _open_connections() -> set[tuple[int, int]]:
    """Return the connections of gloo that have not been shut down."""
    found = set()
    for fd, inode in _gloo_sockets():
        sock = _duplicate(fd, inode)
        if sock is not None:
            with sock:
                poll = select.poll()
                poll.register(sock, select.POLLRDHUP)
                if not _is_listening(sock) and not poll.poll(0):
                    found.add((fd, inode))
    return found


# ---------------------------------------------------------------- the end of a group


def keep_back_ends(is_on: bool) -> None:
    """Never destroy the next gloo back ends of this process.

    An ordinary script can hang at its end because torch destroys them (2.13 to 2.15). The
    destructor waits for the threads of gloo, and holds the GIL meanwhile. But a thread may need the
    GIL to release the tensor of the last collective. This happens when the processors are busy.
    """
    _keeping.close()
    if is_on and KEPT_BACK_ENDS.is_usable():
        kind = distributed_c10d.ProcessGroup
        patch(kind, "_register_backend", around(_register_and_keep), until=_keeping)


_keeping = ExitStack()
_kept: set[int] = set()
_MAX_KEPT = 16
"""Each back end has threads and file descriptors, of which a process has a limited number."""


def _register_and_keep(
    register: Any, group: Any, device: Any, kind: Any, back_end: Any = None
) -> None:
    """Take the place of a method that torch calls for each type of device."""
    is_gloo = isinstance(back_end, distributed_c10d.ProcessGroupGloo)
    if is_gloo and id(back_end) not in _kept and len(_kept) < _MAX_KEPT:
        _kept.add(id(back_end))
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(back_end))
    register(group, device, kind, back_end)


@functools.cache  # the hooks cannot be removed, so they are registered only once
def freeze_gc_in_forked_children() -> None:
    """Prevent forked children, such as data-loader workers, from collecting inherited objects.

    After a recovery, an unreachable reference cycle may still hold the old process group. Its
    destructor waits for the threads of gloo, which a forked child does not have. A child that
    collects this cycle therefore hangs or crashes.
    """
    lock = threading.RLock()  # all threads share one collector, so they must fork one at a time
    was_enabled = False

    def before() -> None:
        # Disable the collector until the child has frozen its objects. Fork hooks that were
        # registered earlier run first in the child, and they could trigger a collection.
        nonlocal was_enabled
        lock.acquire()
        was_enabled = gc.isenabled()
        gc.disable()

    def after() -> None:
        if was_enabled:
            gc.enable()
        lock.release()

    def after_in_child() -> None:
        gc.freeze()
        after()

    os.register_at_fork(before=before, after_in_parent=after, after_in_child=after_in_child)


# ---------------------------------------------------------------- finding gloo's sockets


def _gloo_sockets() -> list[tuple[int, int]]:
    """Return (file descriptor, inode) of each socket that a gloo thread watches.

    These are the connections, also those that are being opened, and the listening sockets.
    """
    found: list[tuple[int, int]] = []
    tasks = os.listdir("/proc/self/task")
    for ended in _known_epolls.keys() - set(tasks):
        _known_epolls.pop(ended, None)
    for task in tasks:
        try:
            if _read(f"/proc/self/task/{task}/comm").strip() != _LOOP_THREAD_NAME:
                continue
            epoll_fd = _epoll_of(task)
            if epoll_fd is None:
                continue
            for line in _read(f"/proc/self/fdinfo/{epoll_fd}").splitlines():
                words = line.replace("tfd:", "tfd: ").replace("ino:", "ino: ").split()
                if words[:1] == ["tfd:"] and "ino:" in words:
                    found.append((int(words[1]), int(words[words.index("ino:") + 1], 16)))
        except OSError:  # the thread or its epoll instance is gone, and so are its sockets
            continue
    return found


_known_epolls: dict[str, int] = {}
"""Maps a thread to its epoll instance as last seen. A thread that is always busy shows none."""


def _epoll_of(task: str) -> int | None:
    """Return the file descriptor on which a thread waits in epoll_wait, or None if it never did."""
    for _ in range(3 if task in _known_epolls else 50):
        words = _read(f"/proc/self/task/{task}/syscall").split()
        if len(words) > 1 and words[0] != "-1":
            _known_epolls[task] = int(words[1], 16)
            break
        time.sleep(0.0005)  # the file says "running" while the thread is between two waits
    return _known_epolls.get(task)


def _read(path: str) -> str:
    with open(path, errors="replace") as file:  # the name of a thread can contain any bytes
        return file.read()


# ---------------------------------------------------------------- one socket


def _inode_of(fd: int) -> int:
    """Return 0 if the file descriptor is closed."""
    try:
        return os.fstat(fd).st_ino
    except OSError:
        return 0


def _duplicate(fd: int, inode: int) -> socket.socket | None:
    """Return a TCP socket with a copy of the file descriptor.

    Return None if the file descriptor was closed, or belongs to something else by now.
    """
    try:
        copy = os.dup(fd)
    except OSError:
        return None
    try:
        if os.fstat(copy).st_ino == inode:
            sock = socket.socket(fileno=copy)
            if sock.family in (socket.AF_INET, socket.AF_INET6):
                return sock
            sock.close()
            return None
    except OSError:  # it is no socket
        pass
    os.close(copy)
    return None


def _is_listening(sock: socket.socket) -> bool:
    try:
        return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    except OSError:
        return True  # leave an unknown socket alone


def _is_peer(sock: socket.socket, host: str, port: int) -> bool:
    try:
        address = sock.getpeername()
    except OSError:
        return False
    # A socket of IPv6 shows an IPv4 address with this prefix.
    return bool(address[1] == port and address[0].removeprefix("::ffff:") == host)


def _shut_down(sock: socket.socket, how: int) -> bool:
    try:
        sock.shutdown(how)
    except OSError:
        return False
    return True


def _knock(listener: socket.socket, numbers: Sequence[int]) -> bool:
    """Return whether all knocks have arrived."""
    try:
        address = listener.getsockname()
        for number in numbers:
            with socket.socket(listener.family, socket.SOCK_STREAM) as caller:
                caller.settimeout(_KNOCK_TIMEOUT_S)
                caller.connect(address)
                caller.sendall(struct.pack("=q", number))
    except OSError:  # it was closed meanwhile, or its queue is full: the next call tries again
        return False
    return True


# ---------------------------------------------------------------- operations that gloo has lost

_wait_below: Any = torch.distributed.Work.wait
plain_wait: Any = _wait_below
"""The wait of torch, for a thread that holds up no step, and that an abort may leave behind."""
_has_lost_operation = False
"""Whether a thread of gloo may still wait for a lost operation of this generation."""


def _is_aborting() -> bool:
    """Return False. `leave_lost_operations` replaces this function."""
    return False


def leave_lost_operations(is_aborting: Callable[[], bool], *, in_all_waits: bool = True) -> None:
    """Let `wait` raise Interrupted if gloo has lost the operation.

    Args:
        is_aborting: returns whether the connections of the generation were shut down.
        in_all_waits: replace `Work.wait` by `wait`. This must be False if there is an accelerator,
            because the timeout of a wait has another meaning with NCCL.
    """
    global _is_aborting, _wait_below
    _is_aborting = is_aborting
    if in_all_waits:
        _wait_below = _replace_wait()


@functools.cache  # only the first call has an effect
def _replace_wait() -> Any:
    return patch(torch.distributed.Work, "wait", lambda _: wait)


@waits.reported
def wait(work: Any, *args: Any, **kwargs: Any) -> bool:
    """Wait for an operation of gloo, like `Work.wait`.

    If gloo has lost the operation, a thread of gloo sleeps until the timeout of its group. But the
    caller can stop waiting for that thread.

    Raises:
        Interrupted: gloo has lost the operation.
    """
    global _has_lost_operation
    # A wait for a single message must not have a timeout: when it is over, gloo closes the
    # connections of the group.
    if args or kwargs or is_single_message(work):
        return bool(_wait_below(work, *args, **kwargs))
    was_aborting = False
    while not work.is_completed():
        try:
            return bool(_wait_below(work, _WAIT_SLICE))
        except RuntimeError:  # the timeout is over, or the operation has failed
            if work.is_completed():
                break
        if was_aborting and not _is_working():
            _has_lost_operation = True
            raise Interrupted("the connections were aborted, and gloo has lost an operation")
        was_aborting = _is_aborting()
    return bool(_wait_below(work))


@waits.reported
def wait_for_message(work: Any) -> None:
    """Wait for a single message, even if its connection ends while it arrives.

    Gloo loses such a message, and its wait can have no timeout. So another thread waits for it, and
    is left behind after an abort.

    Raises:
        Interrupted: the generation was aborted.
    """
    done: Future[None] = Future()

    def run() -> None:
        try:
            _wait_below(work)
            done.set_result(None)
        except Exception as error:
            done.set_exception(error)

    threading.Thread(target=run, name="resilient-message", daemon=True).start()
    wait_for_thread(done)


def wait_for_thread(done: Future[Any]) -> Any:
    """Return the result of a thread that waits for single messages; see `wait_for_message`."""
    global _has_lost_operation
    was_aborting = False
    while not futures.wait([done], _WAIT_SLICE.total_seconds()).done:
        if was_aborting:
            _has_lost_operation = True
            raise Interrupted("the connections were aborted, and gloo has lost a message")
        was_aborting = _is_aborting()
    if (error := done.exception()) is not None:
        raise RuntimeError(str(error))  # the error itself would be in a cycle with this frame
    return done.result()


def forget_lost_operation() -> bool:
    """Return whether gloo has lost an operation since the last call."""
    global _has_lost_operation
    has_lost, _has_lost_operation = _has_lost_operation, False
    return has_lost


def _is_working() -> bool:
    """Return whether a thread of gloo is running, and not asleep. Such a thread may still write to
    the tensors of an operation."""
    for task in os.listdir("/proc/self/task"):
        try:
            with open(f"/proc/self/task/{task}/stat", errors="replace") as file:
                name, _, rest = file.read().partition("(")[2].rpartition(")")
        except OSError:  # the thread has ended
            continue
        if name == _WORK_THREAD_NAME and not rest.startswith(" S"):
            return True
    return False
