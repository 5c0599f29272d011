"""Runs a command that may hang, with a time limit, and kills all that it has started."""

import contextlib
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence

from resilient_run.core import subprocess_guard
from resilient_run.core.lifeline import Lifeline

MAX_KEPT_BYTES = 64 << 10


def run_guarded(
    command: Sequence[str],
    timeout_s: float,
    stopped: socket.socket | None = None,
    grace_s: float = 0.0,
) -> tuple[int, str, str] | None:
    """Run a command, and return its exit code, its output and its errors.

    After the timeout, kill the command and return None, even if the process cannot be killed.

    Args:
        stopped: the time is also over when this socket becomes readable.
        grace_s: the time between SIGTERM and SIGKILL. With 0, the command is killed at once.
    """
    ours, theirs = socket.socketpair()
    with ours:  # closing this socket ends the command
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-I", "-S", subprocess_guard.__file__, str(grace_s), *command],
                stdin=theirs.fileno(),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=True,
            )
        # A guard that is stopped would not see the end of the socket.
        with contextlib.closing(Lifeline(process.pid, signal.SIGCONT)):
            answer = _wait_answer(process, ours, timeout_s, stopped)
    assert process.stdout is not None and process.stderr is not None
    # The pipes stay open until now, or a last line would kill a command that cleans up.
    with process.stdout, process.stderr, contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(grace_s + 1.0)
    return answer


def _wait_answer(
    process: subprocess.Popen[bytes],
    guard: socket.socket,
    timeout_s: float,
    stopped: socket.socket | None,
) -> tuple[int, str, str] | None:
    """Return the exit code, the output and the errors of the command. None: it has not ended in
    time.

    Only the beginning and the end of the output are kept. A command with a lot of output must not
    fill the memory of this process, on which the job depends.
    """
    assert process.stdout is not None and process.stderr is not None
    by_s = time.monotonic() + timeout_s
    pipes = process.stdout, process.stderr
    kept = {pipe.fileno(): b"" for pipe in pipes}
    with selectors.DefaultSelector() as open_ones:
        for fd in (*kept, *([stopped.fileno()] if stopped else [])):
            open_ones.register(fd, selectors.EVENT_READ)
        while kept.keys() & open_ones.get_map():
            left_s = by_s - time.monotonic()
            if left_s <= 0:
                return None
            for key, _ in open_ones.select(left_s):
                if key.fd not in kept:
                    return None
                if new := os.read(key.fd, MAX_KEPT_BYTES):
                    kept[key.fd] = _shorten(kept[key.fd] + new)
                else:
                    open_ones.unregister(key.fd)
    out, err = (text.decode(errors="replace") for text in kept.values())
    process.wait()  # `subprocess_guard` holds both pipes open until it ends
    code = guard.recv(16)
    return (int(code), out, err) if code else None


def _shorten(text: bytes) -> bytes:
    """Return the beginning and the end of a long text."""
    half = MAX_KEPT_BYTES // 2
    return text if len(text) <= MAX_KEPT_BYTES else text[:half] + text[-half:]
