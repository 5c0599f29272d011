"""Asks a question about the GPUs in a fork, because a process that has started CUDA cannot fork."""

import os
import select
import signal
from collections.abc import Callable

from resilient_run.core.zygote.zygote import die_with_parent

_FAILED = "error: "


def ask_in_fork(question: Callable[[], object], timeout_s: float | None = None) -> str:
    """Return the result of a function as text.

    Raises:
        ValueError: with the text of the function's exception.
        TimeoutError: there is no answer in this time.
    """
    read_fd, write_fd = os.pipe()
    parent_pid = os.getpid()
    if not (pid := os.fork()):
        die_with_parent(parent_pid)  # the driver may hang
        try:
            answer = str(question())
        except Exception as error:
            answer = f"{_FAILED}{error}"
        os.write(write_fd, answer.encode(errors="replace")[: select.PIPE_BUF])
        os._exit(0)
    os.close(write_fd)
    with open(read_fd, errors="replace") as file:
        if not select.select([file], [], [], timeout_s)[0]:
            os.kill(pid, signal.SIGKILL)  # it may not end either, so nobody waits for it
            raise TimeoutError
        answer = file.read()
    os.waitpid(pid, 0)
    if not answer or answer.startswith(_FAILED):
        raise ValueError(answer.removeprefix(_FAILED) or "the process that asked has crashed")
    return answer
