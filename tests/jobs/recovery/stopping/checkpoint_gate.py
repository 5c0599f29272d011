"""Holds the process that writes a checkpoint at one of its calls of `fsync`. It is for --preload.

The test writes a number to the file `hold` in the directory that CHECKPOINT_GATE names. A writer
skips so many calls, renames the file to `held`, and waits until the test has removed it.
"""

import itertools
import os
from contextlib import suppress
from pathlib import Path

from tests.support.waiting import wait_at_gate

_directory = Path(os.environ["CHECKPOINT_GATE"])
_fsync, _calls = os.fsync, itertools.count()


def _fsync_at_gate(fd: int) -> None:
    global _calls
    with suppress(FileNotFoundError):
        is_unpublished = "/.pending-step-" in os.readlink(f"/proc/self/fd/{fd}")
        if is_unpublished and int((_directory / "hold").read_text()) <= next(_calls):
            _calls = itertools.count()
            (_directory / "hold").rename(_directory / "held")
            wait_at_gate(lambda: not (_directory / "held").exists())
    _fsync(fd)


os.fsync = _fsync_at_gate
