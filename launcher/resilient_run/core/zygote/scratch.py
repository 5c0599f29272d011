"""The temporary directory of a job, and the removal of what killed processes have left behind.

A process usually removes its temporary files when it ends, but a killed process cannot. There are
three kinds of such files:

* multiprocessing creates a temporary directory in every process that needs a socket, such as a
  data-loader worker. So each worker gets its own directory inside that of the job, and all
  processes that it starts use it.
* torch creates a file in /dev/shm for each tensor that a process sends to another one. It unlinks
  the file as soon as the memory is allocated. If the process is killed in between, this memory is
  never freed. The name of the file has the pid of the process. So every process of a worker notes
  its pid in the directory of the worker.
* Unless it forks the worker, multiprocessing keeps a file in /dev/shm for each lock. Its process
  that would remove them is killed with the worker. So these files get the pid in their names, too.

The zygote creates the directory of the job and removes it at the end. The agent removes the
directory of a worker shortly after its end. If both are killed at once, the next job of the same
user removes the directory.
"""

import fcntl
import multiprocessing
import os
import re
import secrets
import shutil
import stat
import tempfile
import time
from collections.abc import Iterable
from contextlib import suppress

from resilient.core.protocol.startup import PID_MARK
from resilient_run.core.workers import diagnostics

# The path of a Unix socket may not be longer.
MAX_PATH_BYTES = 107 - len("/12345/listener-xxxxxxxx")
_JOB = re.compile(r"resilient-\d+-[0-9a-f]{8}")
_SHARED_MEMORY = "/dev/shm"
_PREFIXES = "torch_{}_", "ldshm_{}_", "ldw_{:x}_", "sem.mp-{}-", "sem.loky-{}-"
_WAIT_DEAD_S = 1.0
_UNLOCKED_S = 1.0
"""More than the time between making a directory and locking it."""

_of_this_worker = ""


def new_path() -> str:
    """Return an unused path for the directory of the job, or "" if every path is too long."""
    name = f"resilient-{os.getpid()}-{secrets.token_hex(4)}"
    for directory in (tempfile.gettempdir(), "/tmp"):
        path = os.path.join(directory, name)
        if len(os.fsencode(path)) <= MAX_PATH_BYTES and os.access(directory, os.W_OK):
            return path
    return ""


def make(path: str) -> int:
    """Create the directory of the job, which only this user can read. Remove those of killed jobs.

    Returns:
        A file descriptor with a lock on the directory, or -1 if this has failed. In this case, the
        job runs without the directory. The lock lasts as long as the zygote and its workers.
    """
    if not path:
        return -1
    try:
        os.mkdir(path, 0o700)
        fd = _lock(path, fcntl.LOCK_SH)
    except OSError:
        return -1
    _remove_abandoned(os.path.dirname(path))
    return fd


def keep(path: str) -> None:
    """Lock the directory again after the loss of a zygote, or the next job would remove it."""
    with suppress(OSError):
        _lock(path, fcntl.LOCK_SH)


def _lock(path: str, operation: int) -> int:
    """Lock the directory. Raise OSError if the path is a link, or if another process has a lock."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, operation | fcntl.LOCK_NB)
    except OSError:
        os.close(fd)
        raise
    return fd


def _remove_abandoned(directory: str) -> None:
    """Remove the directories of this user's jobs whose processes have ended.

    The pid in the name does not show this, because containers with different pids may share the
    directory. But a running job has locked its directory shortly after creating it.
    """
    for name in _names_in(directory):
        path = os.path.join(directory, name)
        if _JOB.fullmatch(name) is None:
            continue
        try:
            fd = _lock(path, fcntl.LOCK_EX)
        except OSError:
            continue
        status = os.fstat(fd)
        if status.st_uid == os.getuid() and time.time() - status.st_mtime > _UNLOCKED_S:
            remove(path)
        os.close(fd)


def of_worker(path: str, number: int) -> str:
    return os.path.join(path, str(number)) if path else ""


# ---------------------------------------------------------------- in a worker


def use_in_this_process(path: str) -> bool:
    """Make multiprocessing use the directory of this worker, also in all processes that it starts.

    Return False if the directory cannot be created, or if the path is "".
    """
    global _of_this_worker
    try:
        # It already exists if the worker continues in a new process.
        os.makedirs(path, 0o700, exist_ok=True)
    except OSError:
        return False
    _remove_of_last_process(path)
    # multiprocessing names its files after these values, and child processes inherit them.
    config = multiprocessing.current_process()._config  # type: ignore[attr-defined]
    config.update(tempdir=path, semprefix=f"/mp-{os.getpid()}")
    _of_this_worker = path
    note_this_process()
    return True


def _remove_of_last_process(path: str) -> None:
    """Remove the sockets and the shared memory that this worker has had in its last process."""
    _free_shared_memory(pid for pid in _pids_in(path) if not _is_alive(pid))
    for name in _names_in(path):
        with suppress(OSError):
            if stat.S_ISSOCK(os.lstat(file := os.path.join(path, name)).st_mode):
                os.unlink(file)


def note_this_process() -> None:
    """Note the pid of this process. A worker and every process that is forked from it call this."""
    if _of_this_worker:
        flags = os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC
        try:
            os.close(os.open(f"{_of_this_worker}/{PID_MARK}{os.getpid()}", flags, 0o600))
        except OSError:
            pass


# ---------------------------------------------------------------- after the end of a worker


def remove_of_worker(path: str) -> None:
    """Remove the files of a worker that has ended, unless a process that it has started is still
    running."""
    pids = _pids_in(path)
    if path and not any(map(_is_alive, pids)):
        _free_shared_memory(pids)
        shutil.rmtree(path, ignore_errors=True)


def remove(path: str) -> None:
    """Remove the directory of the job after all workers have ended or were killed. Wait up to 1 s
    for killed processes."""
    if not path or not os.path.isdir(path):
        return
    pids = {pid for entry in _names_in(path) for pid in _pids_in(os.path.join(path, entry))}
    deadline_s = time.monotonic() + _WAIT_DEAD_S
    while any(map(_is_alive, pids)) and time.monotonic() < deadline_s:
        time.sleep(0.005)
    _free_shared_memory(pid for pid in pids if not _is_alive(pid))
    shutil.rmtree(path, ignore_errors=True)


def _names_in(path: str) -> list[str]:
    try:
        return os.listdir(path)
    except OSError:
        return []


def _pids_in(path: str) -> set[int]:
    marks = [n.removeprefix(PID_MARK) for n in _names_in(path) if n.startswith(PID_MARK)]
    return {int(mark) for mark in marks if mark.isdigit()}


def _is_alive(pid: int) -> bool:
    return diagnostics.process_state(pid) not in ("", "Z", "X")


def _free_shared_memory(pids: Iterable[int]) -> None:
    """Delete the files that these processes have left in /dev/shm. torch names them
    torch_PID_NUMBER, and litdata does the same with its prefixes. The import of joblib gives
    the locks of multiprocessing the prefix of loky."""
    mine = tuple(prefix.format(pid) for pid in pids for prefix in _PREFIXES)
    if not mine:
        return
    for name in _names_in(_SHARED_MEMORY):
        if name.startswith(mine):
            try:
                os.unlink(os.path.join(_SHARED_MEMORY, name))
            except OSError:
                pass
