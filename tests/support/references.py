"""The one cache of reference runs, which all processes of a run of pytest share."""

import fcntl
import hashlib
import shutil
from collections.abc import Callable
from pathlib import Path

from tests.support import clock


class References:
    """Makes each reference run once. The fixture `references` is an instance."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(exist_ok=True)

    def __call__(self, key: object, make: Callable[[Path], object]) -> Path:
        """Return the directory of a reference run, which the test must not change.

        Args:
            key: everything that decides the result, such as the script, its arguments, the
                variables and the number of ranks. Its `repr` must be the same in all processes.
            make: fills an empty directory, or raises. Only the first test that asks calls it.
        """
        directory = self._directory / hashlib.sha256(repr(key).encode()).hexdigest()[:12]
        complete = directory.with_suffix(".complete")
        with directory.with_suffix(".lock").open("w") as lock:
            with clock.stopped():
                fcntl.lockf(lock, fcntl.LOCK_EX)  # unlike `flock`, no forked child inherits this
            if not complete.exists():
                shutil.rmtree(directory, ignore_errors=True)  # an earlier attempt has failed
                directory.mkdir()
                make(directory)
                complete.touch()
        return directory
