"""Forks the launchers of a check from one process, so that they need not import torch again.

The imports take longer than a short run. But forks share the seeds that libraries such as NumPy
draw when they are imported. So the check calls `close` before each run that must show whether a
script depends on these. The next run then gets a new server.
"""

import gc
import os
import runpy
import signal
import subprocess
import sys
from multiprocessing import connection
from subprocess import DEVNULL

import msgspec

from resilient.core.imports import import_all
from resilient.core.system_calls import pidfd_open
from resilient_run.core.hash_seed import with_hash_seed


class RunRequest(msgspec.Struct, frozen=True):
    """A run of `resilient-run`. The texts are bytes, because a name need not be UTF-8."""

    arguments: list[bytes]
    environment: dict[bytes, bytes]
    directory: bytes
    output: bytes


_server: tuple[subprocess.Popen[bytes], connection.Connection] | None = None


def run(request: RunRequest, timeout_s: float) -> int | None:
    """Run a launcher, and return its exit code. Return None if it has not ended in time."""
    global _server
    if _server is None:
        ours, theirs = connection.Pipe()
        with theirs:
            command = [sys.executable, "-m", __name__, str(theirs.fileno())]
            variables, fds = with_hash_seed(os.environ), [theirs.fileno()]
            _server = subprocess.Popen(command, stdin=DEVNULL, pass_fds=fds, env=variables), ours
    (process, channel), code = _server, None
    try:
        channel.send_bytes(msgspec.msgpack.encode(request))
        if channel.poll(min(timeout_s, 1e6)):
            code = int(channel.recv_bytes())
    except EOFError, ConnectionError:
        close()
        return process.returncode or os.EX_SOFTWARE
    finally:
        if code is None:
            close()
    return code


def close() -> None:
    """End the server and its launcher, and wait for them."""
    global _server
    server, _server = _server, None
    if server is not None:
        server[1].close()
        server[0].wait()


def _serve(channel: connection.Connection) -> RunRequest | None:
    """Return the request in each fork. In the server, return None at the end of the channel."""
    from resilient_run.core.zygote import zygote

    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # see commands/run.py
    gc.disable()
    with zygote.without_threads():
        import_all([*zygote.DEFAULT_PRELOAD, "resilient_run.commands.run", "torch.distributed.run"])
    gc.freeze()
    while True:
        try:
            request = msgspec.msgpack.decode(channel.recv_bytes(), type=RunRequest)
        except EOFError:
            return None
        if not (pid := os.fork()):
            return request
        is_given_up = (pidfd := pidfd_open(pid)) not in connection.wait([pidfd, channel])
        if is_given_up:
            os.kill(pid, signal.SIGTERM)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        os.close(pidfd)
        try:
            channel.send_bytes(b"%d" % code)
        except ConnectionError:
            return None


def _main(fd: int) -> None:
    # A terminal signals all processes. The check then closes the channel, and waits for this one.
    usual = signal.signal(signal.SIGINT, signal.SIG_IGN)
    with connection.Connection(fd) as channel:
        request = _serve(channel)
    if request is None:
        os._exit(0)  # the end of torch takes a second
    signal.signal(signal.SIGINT, usual)
    with open(request.output, "wb") as file:
        for stream in sys.stdout, sys.stderr:
            os.dup2(file.fileno(), stream.fileno())
    os.environb.clear()
    os.environb.update(request.environment)
    os.chdir(request.directory)
    if not sys.flags.safe_path:
        sys.path[0] = os.getcwd()
    sys.argv[1:] = map(os.fsdecode, request.arguments)
    runpy.run_module("resilient_run", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main(int(sys.argv[1]))
