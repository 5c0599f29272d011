"""Runs the command of `--on-incident` once, and prints what has gone wrong, if anything.

`python incident_runner.py TIMEOUT COMMAND...` is a separate process, which imports nothing else of
the package. It may outlive the agent, so that a slow command still delivers the last notice, and
one that hangs is still killed. The command inherits the standard input.

Unlike subprocess_guard.py, it kills nothing after a command that ends in time, because `mail`
leaves the delivery to a process in the background.
"""

import os
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress

MAX_SHOWN_BYTES = 200
_POLL_S = 0.05


def main(timeout_s: float, command: list[str]) -> str:
    """Return the end of a sentence that begins with the command, or "" if it has succeeded."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the exit code is lost
    try:
        process = subprocess.Popen(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, process_group=0
        )
    except OSError as error:
        return f"cannot be started: {error.strerror}"
    assert process.stderr is not None
    errors, code, pipes, due_s = b"", None, [process.stderr], time.monotonic() + timeout_s
    while code is None:  # a process in the background may keep the pipe open after this
        if (code := process.poll()) is None and time.monotonic() > due_s:
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            return f"has not ended within {timeout_s:g} s, and was killed"
        if select.select(pipes, [], [], _POLL_S if code is None else 0)[0]:
            more = os.read(process.stderr.fileno(), 1 << 16)
            errors, pipes = (errors + more)[-MAX_SHOWN_BYTES:], pipes if more else []
    if not code:
        return ""
    how = f"has ended with exit code {code}" if code > 0 else f"was killed by signal {-code}"
    return f"{how}: {errors.decode(errors='replace').strip()}".removesuffix(": ")


if __name__ == "__main__":
    os.write(1, main(float(sys.argv[1]), sys.argv[2:]).encode())
