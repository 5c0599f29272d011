"""Runs a command to its end, with a limit on the clock of the tests."""

import math
import subprocess
import tempfile
from collections.abc import Sequence
from typing import Any

from tests.support.clock import SAMPLE_S, Deadline
from tests.support.waiting import wait_at_most

GRACE_S = 10.0


def run(
    command: Sequence[object],
    *,
    timeout_s: float = math.inf,
    check: bool = False,
    capture_output: bool = False,
    input: str | bytes | None = None,
    **keywords: Any,
) -> subprocess.CompletedProcess[Any]:
    """Do the same as `subprocess.run`. Without `timeout_s`, only the limit of the test holds."""
    if capture_output:
        keywords |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with tempfile.TemporaryFile() as file:
        if input is not None:  # `Popen.communicate` stops writing to a pipe at its first timeout
            file.write(input.encode() if isinstance(input, str) else input)
            file.seek(0)
            keywords["stdin"] = file
        with subprocess.Popen(list(map(str, command)), **keywords) as process:
            outputs = communicate(process, timeout_s)
    result = subprocess.CompletedProcess(process.args, process.returncode, *outputs)
    if check:
        result.check_returncode()
    return result


def communicate(process: subprocess.Popen[Any], timeout_s: float = math.inf) -> tuple[Any, Any]:
    """Wait for the end of a process, and return its stdout and its stderr.

    Raises:
        AssertionError: the limit has passed. The process is ended, as after any other exception.
    """
    deadline = Deadline(timeout_s)
    try:
        while True:
            try:
                return process.communicate(timeout=SAMPLE_S)
            except subprocess.TimeoutExpired as seen:
                if deadline.has_passed():
                    raise AssertionError(
                        f"{process.args!r} did not end within {timeout_s:g} s; "
                        f"stdout: {seen.stdout!r}; stderr: {seen.stderr!r}"
                    ) from None
    except BaseException:
        process.terminate()  # SIGKILL alone would leave the ranks of a torchrun behind
        wait_at_most(GRACE_S, lambda: process.poll() is not None)
        process.kill()
        process.wait()
        raise
