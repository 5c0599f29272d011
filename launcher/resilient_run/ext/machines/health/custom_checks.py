"""Runs the health checks that users write: a function, an entry point, or a script.

    module:function    returns nothing or True (fit), False (not fit), a text (a warning), or one or
                       more `Check` objects
    ./script           has the exit code 0 (fit), 1 (warning) or 2 (not fit), like a plugin for
                       Nagios; the first line of its output is the reading
    entry points       of the group `resilient.health`: functions of installed packages, as above

Each check runs in a process of its own, with a time limit. So it cannot block or harm the caller.
`subprocess_guard` kills everything that the check has started. For a function, the process is
`python -m resilient_run.ext.machines.health.custom_checks WHAT`.

A check that crashes or cannot be started returns a `FailedRun`. At the start of a job this is an
error, because the user relies on a check that would never exclude anything.

A *long check* has the same forms, but may take minutes, and may use the GPUs.
"""

from __future__ import annotations

import contextlib
import os
import pkgutil
import re
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import msgspec

from resilient.errors import ConfigError
from resilient_run import values
from resilient_run.ext.machines.health.checks import Check, HealthVerdict
from resilient_run.ext.machines.health.plugins import PREFIX
from resilient_run.ext.machines.health.probes import subprocess_guard
from resilient_run.lifeline import Lifeline
from resilient_run.threads import in_thread

TIMEOUT_S = 10.0
LONG_GRACE_S = 10.0
"""A long check that must end gets SIGTERM, and this time. The work of `dcgmi`, for example, runs in
a daemon, and would continue after SIGKILL."""
MAX_TEXT = 300
MAX_KEPT_BYTES = 64 << 10
_BY_CODE = {
    0: HealthVerdict.OK,
    1: HealthVerdict.WARN,
    2: HealthVerdict.EXCLUDE,
    3: HealthVerdict.UNKNOWN,
}
_NOT_EXECUTED = (126, subprocess_guard.NOT_STARTED)
_OF_INTERPRETER = re.compile(
    r"^Traceback \(most recent|^(Syntax|Indentation)Error: |\d: [Ss]yntax error", re.MULTILINE
)
_HOW_TO_EXECUTE = (
    "a script needs a first line such as #!/bin/sh, Unix line endings, no byte order mark, and the "
    "programs that it calls"
)


class FailedRun(Check):
    """The result of a check that has crashed, could not be started, or has an invalid answer."""


def refuse_failed(checks: Iterable[Check]) -> None:
    """Raise ConfigError if one of these checks could not run."""
    for check in checks:
        if isinstance(check, FailedRun):
            name = check.name.removeprefix(PREFIX)
            raise ConfigError(f"the health check {name} cannot run: {check.reason}")


def is_script(what: str) -> bool:
    return os.sep in what


def read_name(text: str) -> str:
    """Return the check that the value of an option names."""
    return values.path(text) if is_script(text) else text.strip()


def refuse(what: str, option: str = "--health-check") -> None:
    """Raise ConfigError if this is neither a script nor the name of a function."""
    if is_script(what):
        if not os.access(what, os.X_OK) or not os.path.isfile(what):
            raise ConfigError(f"{option} {what}: there is no executable file with this path")
    elif what.count(":") != 1 or not all(map(str.isidentifier, re.split("[:.]", what))):
        raise ConfigError(f"{option} {what!r}: must be module:function, or a script like ./script")


def start(what: str, timeout_s: float = TIMEOUT_S) -> Future[list[Check]]:
    """Start a check. Its time limit counts from now, and not from the wait for its result."""
    return in_thread(_run, what, timeout_s)


class LongChecks:
    """Runs the long checks once. Each needs the GPUs for itself, so they run in turn.

    Args:
        timeout_s: the time limit of each check.

    Attributes:
        result: the checks of each; None if `stop` has ended the run.
    """

    def __init__(self, whats: Sequence[str], timeout_s: float) -> None:
        self._stopper, stopped = socket.socketpair()
        self.result = in_thread(self._run_all, whats, timeout_s, stopped)

    def stop(self) -> None:
        """End the run, without waiting for that. Call this in any case."""
        self._stopper.close()

    def _run_all(
        self, whats: Sequence[str], timeout_s: float, stopped: socket.socket
    ) -> dict[str, list[Check]] | None:
        found = {}
        with stopped:
            for what in whats:
                found[what] = _run(what, timeout_s, stopped)
                if self._stopper.fileno() < 0:
                    return None
        return found


def _run(what: str, timeout_s: float, stopped: socket.socket | None = None) -> list[Check]:
    name = PREFIX + (os.path.basename(what) if is_script(what) else what)
    command = [what] if is_script(what) else [sys.executable, "-m", __name__, what]
    try:
        answer = run_guarded(command, timeout_s, stopped)
    except OSError as error:
        return [FailedRun(name, "not run", HealthVerdict.UNKNOWN, error.strerror or str(error))]
    if answer is None:
        why = f"the check has not answered in {timeout_s:g} s, and was killed"
        return [Check(name, "no answer", HealthVerdict.UNKNOWN, why)]
    code, out, err = answer
    if not is_script(what) and code == 0:
        return _read(name, out)
    lines = [line for line in out.splitlines() if line.strip()]
    reading = (lines[0] if lines else f"exit code {code}")[:MAX_TEXT]
    errors, last_resort = err.strip().splitlines(), [f"exit code {code}"]
    hint = _why_not_run(what, code, err) if is_script(what) else ""
    if hint is None:
        why = (lines[1:] or errors or last_resort)[-1][:MAX_TEXT] if code else ""
        return [Check(name, reading, _BY_CODE[code], why)]
    why = (errors or lines[1:] or last_resort)[-1][:MAX_TEXT]
    return [FailedRun(name, reading, HealthVerdict.UNKNOWN, why + hint)]


def _why_not_run(path: str, code: int, err: str) -> str | None:
    """Return None if the exit code of a script is its verdict, or else what to add to its error.

    An interpreter that cannot run a script exits with 1 or 2, like a check with a verdict.
    """
    if code and err and _has_windows_line_endings(path):
        return " (the script has Windows line endings: save it with Unix line endings)"
    if code in _BY_CODE and not (code and _OF_INTERPRETER.search(err)):
        return None
    return f" ({_HOW_TO_EXECUTE})" if code in _NOT_EXECUTED else ""


def _has_windows_line_endings(path: str) -> bool:
    """Return whether a script has them where they do harm: in its first line, or for a shell."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        first, rest = file.readline(MAX_TEXT), file.read(MAX_KEPT_BYTES)
        is_shell = re.search(rb"sh\b", first) is not None
        return first.startswith(b"#!") and b"\r\n" in first + rest * is_shell
    return False


def run_guarded(
    command: Sequence[str], timeout_s: float, stopped: socket.socket | None = None
) -> tuple[int, str, str] | None:
    """Run a command, and return its exit code, its output and its errors.

    After the timeout, kill the command and return None, even if the process cannot be killed.

    Args:
        stopped: only for a long check. The time is over when this socket becomes readable.
    """
    grace_s = 0.0 if stopped is None else LONG_GRACE_S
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
    # The pipes stay open until now, or a last line would kill a check that cleans up.
    with process.stdout, process.stderr, contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(grace_s + 1.0)
    return answer


def _wait_answer(
    process: subprocess.Popen[bytes],
    guard: socket.socket,
    timeout_s: float,
    stopped: socket.socket | None,
) -> tuple[int, str, str] | None:
    """Return the exit code, the output and the errors of the check. None: it has not ended in time.

    Only the beginning and the end of the output are kept. A check with a lot of output must not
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


def _read(name: str, out: str) -> list[Check]:
    """Return the checks that a function has returned. They are in the last line of the output."""
    try:
        checks = msgspec.json.decode(out.strip().rpartition("\n")[2], type=list[Check])
        return [replace(check, name=check.name or name) for check in checks]
    except msgspec.DecodeError as error:
        why = f"the output of the check is invalid: {error}"
        return [FailedRun(name, "no answer", HealthVerdict.UNKNOWN, why)]


def _checks_of(answer: Any) -> list[Check]:
    """Convert the result of a function to checks. The name "" stands for the name of the
    function."""
    if getattr(answer, "shape", None) == ():  # a comparison of numpy or torch gives no bool
        answer = answer.item()
    if answer is None or answer is True:
        return [Check("", "fit", HealthVerdict.OK)]
    if answer is False:
        return [Check("", "not fit", HealthVerdict.EXCLUDE, "the check has returned False")]
    if isinstance(answer, str):
        return [Check("", "warning", HealthVerdict.WARN, answer)]
    if isinstance(answer, Check):
        return [answer]
    checks = list(answer) if isinstance(answer, Iterable) else [answer]
    if not all(isinstance(check, Check) for check in checks):
        raise TypeError("the check must return a bool, a text, or Check objects")
    return [replace(check, reading=str(check.reading)) for check in checks]  # it may be a number


def main(arguments: Sequence[str]) -> int:
    """Call one function, and print its result."""
    sys.path.insert(0, os.getcwd())
    checks = _checks_of(pkgutil.resolve_name(arguments[0])())
    print(msgspec.json.encode(checks).decode())
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
