"""Keeps torch's TCPStore from asking a name server for the name of the loopback address.

torch looks up the names of both ends of each store connection, only to print them. /etc/hosts has
no answer for an IPv4 address that is mapped into IPv6, so the query goes to a name server. If this
server is slow or loses a packet, connecting takes 5 s instead of 1 ms. This was observed in one of
25 starts of a generation. torch has no option that disables the lookup.

In glibc, each thread has its own resolver state. If this state lists no name server, the lookup
fails at once. torch then logs a warning, so the launcher sets TORCH_CPP_LOG_LEVEL=ERROR unless the
user has set this variable.
"""

import contextlib
import ctypes
import functools
from collections.abc import Iterator
from typing import Any

_RES_INIT = 1
_MAX_RETRANS_S = 30  # RES_MAXRETRANS of resolv.h
_MAX_TRIES = 5  # RES_MAXRETRY
_MAX_SERVERS = 3  # MAXNS


class _State(ctypes.Structure):
    """The beginning of glibc's `struct __res_state`; it is part of its ABI."""

    _fields_ = (
        ("retrans", ctypes.c_int),
        ("retry", ctypes.c_int),
        ("options", ctypes.c_ulong),
        ("nscount", ctypes.c_int),
    )


@contextlib.contextmanager
def without_name_servers() -> Iterator[None]:
    """Let this thread resolve names and addresses only from /etc/hosts.

    Use this only to connect to numeric addresses. It has no effect with a C library other than
    glibc.
    """
    state = _state_of_thread()
    if state is None:
        yield
        return
    before = state.nscount
    state.nscount = 0
    try:
        yield
    finally:
        state.nscount = before


def give_up_name_servers() -> None:
    """Do the same for all threads of this process, and for good.

    The server of a store looks its clients up in a thread of its own, and answers nobody meanwhile.
    """
    if (libc := _glibc()) is not None:
        libc.__nss_configure_lookup(b"hosts", b"files")


@functools.cache
def _glibc() -> Any:
    libc = ctypes.CDLL(None)
    if not all(hasattr(libc, name) for name in ("gnu_get_libc_version", "__res_state")):
        return None
    libc.__res_state.restype = ctypes.POINTER(_State)
    return libc


def _state_of_thread() -> _State | None:
    libc = _glibc()
    if libc is None:
        return None
    pointer = libc.__res_state()
    state: _State = pointer.contents
    if not state.options & _RES_INIT and hasattr(libc, "__res_ninit"):
        libc.__res_ninit(pointer)
    # Before writing to this memory, check that it looks like a resolver state.
    looks_right = (
        state.options & _RES_INIT
        and 0 < state.retrans <= _MAX_RETRANS_S
        and 0 < state.retry <= _MAX_TRIES
        and 0 <= state.nscount <= _MAX_SERVERS
    )
    return state if looks_right else None
