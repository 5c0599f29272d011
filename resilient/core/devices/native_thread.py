"""A thread that calls C functions one after another, and never needs the GIL.

A thread of Python needs the GIL between any two calls, even if each call releases it. A
subinterpreter has a GIL of its own, but it disables `PyGILState_Check`, on which torch relies. So
the C library runs the calls by itself: `makecontext` binds a function to its arguments, and names
the context that follows when the function returns.
"""

import ctypes
import mmap
import os
import signal
from collections.abc import Sequence
from typing import Any, ClassVar

type Call = tuple[Any, *tuple[int, ...]]
"""A function of a `ctypes.CDLL`, followed by its arguments, which are integers or addresses."""

libc = ctypes.CDLL(None)
_with_gil = ctypes.PyDLL(None)
_STACK_BYTES = 8 << 20  # the usual size. Only the pages that a call touches take memory


class _Context(ctypes.Structure):
    """`ucontext_t`, whose first members are the same on x86-64 and on Arm."""

    _fields_ = (
        ("flags", ctypes.c_ulong),
        ("link", ctypes.c_void_p),
        ("stack", ctypes.c_void_p),
        ("stack_flags", ctypes.c_int),
        ("stack_bytes", ctypes.c_size_t),
        ("registers", ctypes.c_longdouble * 512),  # more than either needs, and aligned as they ask
    )


class NativeThread:
    """Waits, and then makes either all of its calls or, if it was disarmed meanwhile, none of them.

    The owner must call `close`, and keep alive what the arguments point to until then. Only one
    thread may use this object at a time.

    Args:
        waits: calls that are safe under `pthread_cancel`, such as `sem_wait` and `usleep`.
    """

    _open: ClassVar[set[NativeThread]] = set()  # their stacks must outlast an owner's exception

    def __init__(self, waits: Sequence[Call], calls: Sequence[Call]) -> None:
        self._pid, self._id = os.getpid(), ctypes.c_ulong()
        self._steps: list[tuple[_Context, mmap.mmap]] = []  # the last one first
        self._turn = (ctypes.c_int64 * 4)()  # a semaphore, which the thread or `disarm` takes
        self._has_called: bool | None = None
        libc.sem_init(self._turn, 0, 1)
        take_turn = libc.sem_wait, ctypes.addressof(self._turn)
        self._open.add(self)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        try:
            # Each context keeps this mask. Otherwise a signal would end a wait too early.
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            for call in reversed([*waits, take_turn, *calls, (libc.pthread_exit, 0)]):
                self._prepend(call)
            first = ctypes.byref(self._steps[-1][0])
            if code := libc.pthread_create(ctypes.byref(self._id), None, libc.setcontext, first):
                raise OSError(code, os.strerror(code))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def disarm(self) -> bool:
        """Prevent the calls, or else wait for their end. Return whether the thread has made them.

        In the first case, this neither blocks nor releases the GIL. So the caller can make the
        calls in its place before another thread takes the GIL.
        """
        if self._has_called is None:
            is_here = self._pid == os.getpid()  # a fork does not have the thread
            self._has_called = is_here and _with_gil.sem_trywait(self._turn) != 0
            if self._has_called:
                libc.pthread_join(self._id, None)
        return self._has_called

    def close(self) -> bool:
        """Do the same, and also end the thread."""
        has_called, is_open = self.disarm(), self in self._open
        self._open.discard(self)
        if is_open and not has_called and self._pid == os.getpid():
            libc.pthread_cancel(self._id)
            libc.pthread_join(self._id, None)
        return has_called

    def _prepend(self, call: Call) -> None:
        function, *arguments = call
        context, stack = _Context(), mmap.mmap(-1, _STACK_BYTES, mmap.MAP_PRIVATE)
        _with_gil.getcontext(ctypes.byref(context))
        context.link = ctypes.addressof(self._steps[-1][0]) if self._steps else None
        context.stack = ctypes.addressof(ctypes.c_char.from_buffer(stack))
        context.stack_bytes = _STACK_BYTES
        words = map(ctypes.c_void_p, arguments)
        _with_gil.makecontext(ctypes.byref(context), function, len(arguments), *words)
        self._steps.append((context, stack))
