"""Lets data workers serve their rank for a while after SIGTERM.

A scheduler sends this signal to all processes of a job. The ranks then need a few more batches to
reach their next checkpoint, so their data workers must not end at once.

`Process.terminate` sends SIGTERM, too, and Python does not tell a handler who has sent a signal. So
the rank uses another signal to end its data workers.
"""

import contextlib
import functools
import os
import signal
import threading
import weakref
from collections.abc import Callable
from typing import Any

from resilient.core.patches import patch
from resilient.core.torch_private.iterators import around_new_iterators

DELAY_S = 10.0
"""The time from SIGTERM to the end of a data worker."""
_END_SIGNAL = signal.SIGRTMIN + 6
_END_TIMEOUT_S = 1.0  # a handler does not run while the data set is blocked in C code


def delay_in_data_workers() -> None:
    """Apply this to the data workers of each DataLoader that starts them from now on."""
    around_new_iterators(_start)


def _start(usual: Any, iterator: Any, loader: Any, *args: Any, **kwargs: Any) -> None:
    of_script = patch(loader, "worker_init_fn", lambda below: functools.partial(_begin, below))
    try:
        usual(iterator, loader, *args, **kwargs)
    finally:
        loader.worker_init_fn = of_script
        for worker in getattr(iterator, "_workers", ()):
            _replace_terminate(weakref.proxy(worker._popen))  # a cycle would keep its pipes open


def _replace_terminate(child: Any) -> None:
    patch(child, "terminate", lambda _: functools.partial(_terminate, child))


def _terminate(child: Any) -> None:
    if child.poll() is None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(child.pid, _END_SIGNAL)
        if child.wait(_END_TIMEOUT_S) is None:
            child.kill()


def _begin(of_script: Callable[[int], object] | None, worker_id: int) -> None:
    """Replace the handler of SIGTERM that torch has installed in this data worker."""
    signal.signal(_END_SIGNAL, lambda *_: os._exit(0))
    signal.signal(signal.SIGTERM, functools.partial(_end_later, os.getpid()))
    signal.siginterrupt(signal.SIGTERM, False)
    if of_script is not None:
        of_script(worker_id)


def _end_later(pid: int, signum: int, frame: object) -> None:
    if os.getpid() != pid:  # a fork of the data set
        os._exit(128 + signum)
    timer = threading.Timer(DELAY_S, os._exit, [128 + signum])
    timer.daemon = True
    timer.start()
