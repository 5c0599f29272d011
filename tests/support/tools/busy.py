"""Runs a command beside busy loops: `python -m tests.support.tools.busy NUM_LOOPS COMMAND...`."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator

from resilient_run.core.zygote.zygote import die_with_parent


@contextlib.contextmanager
def busy_loops(count: int) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Keep the processors busy. The loops also end if this process is killed."""
    parent, loops = os.getpid(), []
    try:
        for _ in range(count):
            # Linux may share the processors among sessions, so each loop gets one of its own.
            loop = subprocess.Popen(
                ["sh", "-c", "while :; do :; done"],
                start_new_session=True,
                preexec_fn=lambda: die_with_parent(parent),
            )
            loops.append(loop)
        yield loops
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


if __name__ == "__main__":
    with busy_loops(int(sys.argv[1])):
        sys.exit(subprocess.call(sys.argv[2:]))
