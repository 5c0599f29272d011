"""Makes sure that a job can use its checkpoint directory, before it trains.

claims.py keeps two jobs from using one directory. A job on one node also locks it, because a lock
refuses the second job at once, and holds while the first one is suspended. The lock is on a file,
because NFS does not lock directories between machines. A bucket has no locks.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from resilient.core.places import DiskPlace, Place, place_of
from resilient.core.places.place import try_out
from resilient.core.protocol.model import Outcome
from resilient.core.transient_errors import transient_cause_of
from resilient.errors import ConfigError
from resilient_run.core.exit_codes import CannotBegin
from resilient_run.ext.storage.claims import wait_vacant

_JOB_LOCK = ".lock"


@contextmanager
def naming_errors(directory: str, *, has_peers: bool = False) -> Iterator[None]:
    """Raise CannotBegin if the storage of `--checkpoint-dir` fails in the block."""
    try:
        yield
    except OSError as error:
        if has_peers and isinstance(place_of(directory), DiskPlace):
            outcome = Outcome.UNFIT  # perhaps only the mount of this node is broken
        else:
            outcome = Outcome.OUTAGE if transient_cause_of(error) else Outcome.MISCONFIGURED
        problem = f"--checkpoint-dir {directory}: {error.strerror or error}"
        raise CannotBegin(problem, outcome) from None


def try_directory(directory: str, has_peers: bool) -> None:
    """Raise CannotBegin unless the storage can do all that a checkpoint needs. Wait for a job that
    is stopping, because it may still write a checkpoint.

    Raises:
        ConfigError: another job uses the directory.
    """
    with naming_errors(directory, has_peers=has_peers):
        try_out(place := place_of(directory))
        # A node that has peers cannot tell yet whether a claim is that of its own job.
        wait_vacant(place, lambda claim: claim.is_stopping or not has_peers)


@contextmanager
def lock_directory(directory: str) -> Iterator[None]:
    """Lock the directory for this job. The agents of several nodes share it, and do not call this.

    Raises:
        ConfigError: another job has the lock.
    """
    try:
        with locked(place_of(directory), _JOB_LOCK, waits=False):
            yield
    except _IsLocked:
        raise ConfigError(
            f"--checkpoint-dir {directory}: another job uses this directory. Wait until that "
            "job has ended, or give each job its own directory"
        ) from None


class _IsLocked(Exception):
    pass


@contextmanager
def locked(place: Place, name: str, *, waits: bool) -> Iterator[None]:
    """Hold a lock on a file of this name, and remove the file afterwards. The block also runs if
    the place has no locks."""
    path, fd = os.path.join(place.location, name), None
    if isinstance(place, DiskPlace):
        with suppress(OSError):
            place.make()
            fd = _lock(path, waits)
    try:
        yield
    finally:
        if fd is not None:
            with suppress(OSError):
                os.unlink(path)
            with suppress(OSError):  # a mounted bucket uploads the file now
                os.close(fd)


def _lock(path: str, waits: bool) -> int:
    while True:
        # NFS gives an exclusive lock only on a file that is open for writing.
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o666)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
        except BlockingIOError:
            os.close(fd)
            raise _IsLocked from None
        except OSError:
            return fd  # this file system has no locks
        with suppress(OSError):  # the last holder may have removed the file meanwhile
            if os.path.samestat(os.fstat(fd), os.stat(path)):
                return fd
        os.close(fd)
