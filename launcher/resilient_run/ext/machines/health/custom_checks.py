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

import contextlib
import os
import pkgutil
import re
import socket
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import msgspec

from resilient.errors import ConfigError
from resilient_run import values
from resilient_run.core import subprocess_guard
from resilient_run.core.guarded import MAX_KEPT_BYTES, run_guarded
from resilient_run.core.threads import in_thread
from resilient_run.ext.machines.health.plugins import PREFIX
from resilient_run.health.checks import Check, HealthVerdict

TIMEOUT_S = 10.0
LONG_GRACE_S = 10.0
"""A long check that must end gets SIGTERM, and this time. The work of `dcgmi`, for example, runs in
a daemon, and would continue after SIGKILL."""
MAX_TEXT = 300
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
        answer = run_guarded(command, timeout_s, stopped, LONG_GRACE_S if stopped else 0.0)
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
    hint = _why_not_run(what, code, out, err) if is_script(what) else ""
    if hint is None:
        why = (lines[1:] or errors or last_resort)[-1][:MAX_TEXT] if code else ""
        return [Check(name, reading, _BY_CODE[code], why)]
    why = (errors or lines[1:] or last_resort)[-1][:MAX_TEXT]
    return [FailedRun(name, reading, HealthVerdict.UNKNOWN, why + hint)]


def _why_not_run(path: str, code: int, out: str, err: str) -> str | None:
    """Return None if the exit code of a script is its verdict, or else what to add to its error.

    An interpreter that cannot run a script exits with 1 or 2, like a check with a verdict. But
    it writes only to the standard error, whereas a check prints its reading.
    """
    if code and err and _has_windows_line_endings(path):
        return " (the script has Windows line endings: save it with Unix line endings)"
    has_crashed = _OF_INTERPRETER.search(err) or (err.strip() and not out.strip())
    if code in _BY_CODE and not (code in (1, 2) and has_crashed):
        return None
    return f" ({_HOW_TO_EXECUTE})" if code in _NOT_EXECUTED else ""


def _has_windows_line_endings(path: str) -> bool:
    """Return whether a script has them where they do harm: in its first line, or for a shell."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        first, rest = file.readline(MAX_TEXT), file.read(MAX_KEPT_BYTES)
        is_shell = re.search(rb"sh\b", first) is not None
        return first.startswith(b"#!") and b"\r\n" in first + rest * is_shell
    return False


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
