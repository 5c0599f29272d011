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
from contextlib import suppress
from typing import NoReturn

MAX_SHOWN_BYTES = 200
_POLL_S = 0.1


def _time_out(signum: int, frame: object) -> NoReturn:
    raise TimeoutError


def main(timeout_s: float, command: list[str]) -> str:
    """Return the end of a sentence that begins with the command, or "" if it has succeeded."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the exit code is lost
    signal.signal(signal.SIGALRM, _time_out)
    try:
        process = subprocess.Popen(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, process_group=0
        )
    except OSError as error:
        return f"cannot be started: {error.strerror}"
    assert process.stderr is not None
    errors = b""
    try:
        signal.setitimer(signal.ITIMER_REAL, timeout_s)
        # A process in the background may keep the pipe open after the command has ended.
        while True:
            has_ended = process.poll() is not None
            if select.select([process.stderr], [], [], 0 if has_ended else _POLL_S)[0]:
                if not (more := os.read(process.stderr.fileno(), 1 << 16)):
                    break
                errors = (errors + more)[-MAX_SHOWN_BYTES:]
            if has_ended:
                break
        code = process.wait()
        signal.alarm(0)
    except TimeoutError:
        with suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
        return f"has not ended within {timeout_s:g} s, and was killed"
    if not code:
        return ""
    how = f"has ended with exit code {code}" if code > 0 else f"was killed by signal {-code}"
    return f"{how}: {errors.decode(errors='replace').strip()}".removesuffix(": ")


if __name__ == "__main__":
    os.write(1, main(float(sys.argv[1]), sys.argv[2:]).encode())
