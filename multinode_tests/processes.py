"""Commands on hosts: started, watched by the end of a process, their output in files.

The one idea: a command is the same whether it is begun anew or forked from a process that has its
imports already (`WarmServer`); tests ask for conditions, with a bound, and say what was seen.
"""

import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from multinode_tests import enter
from multinode_tests.hosts import SCRATCH, TRAINING, Host, children_of
from tests.support.waiting import WAIT_S, wait_until
from tests.support.warm import ROOT, WarmServer


def environment() -> dict[str, str]:
    """For commands on hosts: this tree first on the import path, one thread, temporary files
    apart."""
    path = os.pathsep.join([str(ROOT), str(ROOT / "launcher")])
    return {"OMP_NUM_THREADS": "1", "PYTHONPATH": path, "TMPDIR": SCRATCH}


def _environment_on(host: Host) -> dict[str, str]:
    """The same, with the training on the second interface if the host has one."""
    return environment() | ({"GLOO_SOCKET_IFNAME": TRAINING} if host.training_port else {})


class Process:
    """One command on a host. `status` is its exit code, or minus the signal, once it has ended."""

    def __init__(self, host: Host, name: str, directory: Path) -> None:
        self.host = host
        self.name = name
        directory.mkdir(parents=True, exist_ok=True)
        self.out, self.err = directory / f"{name}.out", directory / f"{name}.err"
        self.pid = 0
        self.status: int | None = None

    @property
    def stdout(self) -> str:
        return self.out.read_text(errors="replace")

    @property
    def stderr(self) -> str:
        return self.err.read_text(errors="replace")

    def _wait_begun(self, outside_pid: int) -> None:
        """Until the process outside (see `enter`) has a child on the host, or has ended."""

        def begun() -> bool:
            if self.is_running:
                self.pid = next(iter(children_of(outside_pid)), 0)
            return self.pid > 0 or not self.is_running

        wait_until(begun, f"{self} begins", self.seen)

    def poll(self) -> int | None:
        """The status; None while it runs."""
        raise NotImplementedError

    @property
    def is_running(self) -> bool:
        return self.poll() is None

    def wait(self, timeout_s: float = WAIT_S) -> int:
        wait_until(lambda: not self.is_running, f"{self} ends", self.seen, timeout_s)
        assert self.status is not None
        return self.status

    def signal(self, signum: int) -> None:
        assert self.pid > 1
        if self.is_running:
            os.kill(self.pid, signum)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self.wait()

    def seen(self) -> str:
        """For messages."""
        self.poll()
        return f"\n--- {self}, status {self.status}\n{self.stdout[-3000:]}{self.stderr[-6000:]}"

    def __str__(self) -> str:
        return f"{self.name} on {self.host.name}"


class Command(Process):
    """Begun anew."""

    def __init__(
        self,
        host: Host,
        name: str,
        command: Sequence[object],
        directory: Path,
        *,
        env: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(host, name, directory)
        with self.out.open("ab") as out, self.err.open("ab") as err:
            self._process = subprocess.Popen(
                [*host.enter_command(), *map(str, command)],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                cwd=directory,
                env={**os.environ, **_environment_on(host), **(env or {})},
                preexec_fn=enter.die_with_parent,
            )
        self._wait_begun(self._process.pid)

    def poll(self) -> int | None:
        self.status = self._process.poll()
        return self.status


class WarmProcess(Process):
    """`resilient-run` with these arguments, forked from the warm server."""

    function = "multinode_tests.enter:run_agent"

    def __init__(
        self, warm: WarmServer, host: Host, name: str, argv: Sequence[object], directory: Path
    ) -> None:
        super().__init__(host, name, directory)
        self._warm = warm
        with self.out.open("ab") as out, self.err.open("ab") as err:
            self._outside_pid = warm.fork(
                self.function,
                [host.init_pid, list(map(str, argv))],
                [out.fileno(), err.fileno()],
                directory,
                _environment_on(host),
            )
        self._wait_begun(self._outside_pid)

    def poll(self) -> int | None:
        if self.status is None:
            self.status = self._warm.status_of(self._outside_pid)
        return self.status
