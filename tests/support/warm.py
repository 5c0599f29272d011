"""The client of the warm server, which has imported torch and forks processes for the tests.

Importing torch takes 5 s of processor time, but a fork takes almost none. `tests/conftest.py`
starts the server. The server imports torch when the first test connects to it.
"""

import contextlib
import itertools
import json
import math
import os
import resource
import select
import socket
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from resilient_run.core.hash_seed import with_hash_seed
from tests.support import clock, reach
from tests.support.waiting import WAIT_S, wait_until

ROOT = Path(__file__).resolve().parents[2]
SOCKET_VARIABLE = "RESILIENT_WARM_SERVER"
"""The environment variable with the socket name of the server, for the workers of pytest-xdist."""
PID_VARIABLE = "RESILIENT_WARM_SERVER_PID"
MARK_LIMIT = 10
"""RLIMIT_LOCKS. See `WarmServer.descendants_of`."""
_numbers = itertools.count()

processor_s = 0.0
"""The processor time of all ended processes that the server has forked for this process."""


def start_server() -> subprocess.Popen[bytes]:
    """Start the server. It dies with this process, and its children die with the server."""
    os.environ[SOCKET_VARIABLE] = f"resilient-warm-server-{uuid.uuid4().hex}"
    path = [str(ROOT), str(ROOT / "launcher"), os.environ.get("PYTHONPATH", "")]
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"\0{os.environ[SOCKET_VARIABLE]}")
        listener.listen()
        server = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "tests.support.warm_server",
                str(listener.fileno()),
                str(os.getpid()),
            ],
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            env={
                **with_hash_seed(os.environ),
                "PYTHONPATH": os.pathsep.join(filter(None, path)),
                "OMP_NUM_THREADS": "1",
            },
            cwd=ROOT,
        )
    os.environ[PID_VARIABLE] = str(server.pid)
    return server


class WarmServer:
    """A connection to the warm server. Closing the connection does not end any process."""

    def __init__(self) -> None:
        self._statuses: dict[int, int] = {}  # the exit status of each exited process, by pid
        self._marks: dict[int, int] = {}
        self._channel = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.connect(f"\0{os.environ[SOCKET_VARIABLE]}")
        # The server imports torch before it answers. Only pytest's timeout limits this wait.
        # If the server dies, the connection is closed.
        clock.follow(int(os.environ[PID_VARIABLE]), with_descendants=False)
        self._wait_for_answer(math.inf)

    def fork(
        self,
        function: str,
        arguments: Sequence[object],
        fds: Sequence[int],
        cwd: Path | str = "/",
        env: Mapping[str, str] | None = None,
    ) -> int:
        """Fork a process that calls "module:function" and exits with the result. Return its pid.

        fds: the stdout and the stderr of the process. Any further descriptors are passed to the
        function after `arguments`.
        env: a name such as RLIMIT_NOFILE also sets this soft limit.
        """
        emulator_settings = {k: v for k, v in os.environ.items() if k.startswith("EMULATOR_")}
        if "EMULATOR_DIR" in emulator_settings:  # the limit that most hosts with GPUs have
            emulator_settings["RLIMIT_NOFILE"] = "1024"
        request: dict[str, Any] = {
            "function": function,
            "arguments": arguments,
            "cwd": str(cwd),
            "mark": os.getpid() << 32 | next(_numbers),
            "reach": os.environ.get(reach.VARIABLE),
            "env": {**emulator_settings, **(env or {})},
        }
        socket.send_fds(self._channel, [json.dumps(request).encode()], fds)
        while "status" in (answer := self._wait_for_answer(WAIT_S)):
            pass
        pid: int = answer["pid"]
        self._statuses.pop(pid, None)
        self._marks[pid] = request["mark"]
        clock.follow(pid)
        return pid

    def descendants_of(self, pid: int) -> dict[int, str]:
        """Return the names of the living descendants of a forked process by pid, with its orphans.

        They are recognised by a limit that Linux does not enforce, and that children inherit. A
        variable would not do, because /proc shows the server's environment for a forked process.
        """
        found = {}
        for other in (int(name) for name in os.listdir("/proc") if name.isdigit()):
            with contextlib.suppress(OSError):  # the process has ended, or is of another user
                if other != pid and resource.prlimit(other, MARK_LIMIT)[0] == self._marks[pid]:
                    head, _, tail = Path(f"/proc/{other}/stat").read_text().rpartition(")")
                    if tail.split()[0] not in ("Z", "X"):
                        found[other] = head.partition("(")[2]
        return found

    def status_of(self, pid: int) -> int | None:
        """Return the exit code, or the negative signal number, or None while the process runs."""
        while self._is_readable():
            self._receive()
        return self._statuses.get(pid)

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when a process has ended."""
        return self._channel.fileno()

    def close(self) -> None:
        self._channel.close()

    def _is_readable(self) -> bool:
        return bool(select.select([self._channel], [], [], 0)[0])

    def _wait_for_answer(self, timeout_s: float) -> dict[str, Any]:
        wait_until(self._is_readable, "the warm server answers", timeout_s=timeout_s, wakes=self)
        return self._receive()

    def _receive(self) -> dict[str, Any]:
        global processor_s
        data = self._channel.recv(10_000)
        assert data, "the warm server has ended"
        answer: dict[str, Any] = json.loads(data)
        if "status" in answer:
            self._statuses[answer["pid"]] = answer["status"]
            processor_s += answer["processor_s"]
        return answer
