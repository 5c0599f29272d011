"""The client of the warm server, which has imported torch and forks processes for the tests.

Importing torch takes 5 s of processor time, but a fork takes almost none. `tests/conftest.py`
starts the server. The server imports torch when the first test connects to it.
"""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOCKET_VARIABLE = "RESILIENT_WARM_SERVER"
"""The environment variable with the socket name of the server, for the workers of pytest-xdist."""
REPLY_TIMEOUT_S = 30.0


def start_server() -> subprocess.Popen[bytes]:
    """Start the server. It dies with this process, and its children die with the server."""
    os.environ[SOCKET_VARIABLE] = f"resilient-warm-server-{uuid.uuid4().hex}"
    path = [str(ROOT), str(ROOT / "launcher"), os.environ.get("PYTHONPATH", "")]
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"\0{os.environ[SOCKET_VARIABLE]}")
        listener.listen()
        return subprocess.Popen(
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
                **os.environ,
                "PYTHONPATH": os.pathsep.join(filter(None, path)),
                "OMP_NUM_THREADS": "1",
            },
            cwd=ROOT,
        )


class WarmServer:
    """A connection to the warm server. Closing the connection does not end any process."""

    def __init__(self) -> None:
        self._statuses: dict[int, int] = {}  # the exit status of each exited process, by pid
        self._channel = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.connect(f"\0{os.environ[SOCKET_VARIABLE]}")
        # The server imports torch before it answers. Only pytest's timeout limits this wait.
        # If the server dies, the connection is closed.
        self._receive()
        self._channel.settimeout(REPLY_TIMEOUT_S)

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
        """
        emulator_settings = {k: v for k, v in os.environ.items() if k.startswith("EMULATOR_")}
        request = {
            "function": function,
            "arguments": arguments,
            "cwd": str(cwd),
            "env": {**emulator_settings, **(env or {})},
        }
        socket.send_fds(self._channel, [json.dumps(request).encode()], fds)
        while "status" in (answer := self._receive()):
            pass
        self._statuses.pop(answer["pid"], None)
        return answer["pid"]

    def status_of(self, pid: int) -> int | None:
        """Return the exit code, or the negative signal number, or None while the process runs."""
        while select.select([self._channel], [], [], 0)[0]:
            self._receive()
        return self._statuses.get(pid)

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when a process has ended."""
        return self._channel.fileno()

    def close(self) -> None:
        self._channel.close()

    def _receive(self) -> dict[str, int]:
        data = self._channel.recv(10_000)
        assert data, "the warm server has ended"
        answer: dict[str, int] = json.loads(data)
        if "status" in answer:
            self._statuses[answer["pid"]] = answer["status"]
        return answer
