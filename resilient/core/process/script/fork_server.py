"""Lets the fork server that imports this module outlast SIGTERM.

A data worker ends with its fork server, but the rank still needs it after SIGTERM to all processes.
The server ends with its rank anyway.
"""

import os
import signal
import sys


def _outlast(signum: int, frame: object) -> None:
    """Do nothing. Unlike SIG_IGN, this does not pass to other programs."""


def _restore() -> None:
    if signal.getsignal(signal.SIGTERM) is _outlast:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


_is_server = any("multiprocessing.forkserver" in word for word in sys.orig_argv)
if _is_server and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
    signal.signal(signal.SIGTERM, _outlast)
    os.register_at_fork(after_in_child=_restore)
