"""Runs the real `resilient-run`, waits for conditions, and finds processes that a run has left."""

import json
import os
import select
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from resilient_run.core.zygote import store_process
from resilient_run.output.console import NOT_SAVED
from tests.support.clock import SAMPLE_S
from tests.support.waiting import wait_at_most, wait_until
from tests.support.warm import WarmServer


def wait_while_written(
    has_ended: Callable[[], bool],
    folders: list[Path],
    seen: Callable[[], object],
    warm: WarmServer,
) -> None:
    """Wait for the end of a job, as long as the files in these folders keep changing their size."""

    def num_bytes() -> int:
        total = 0
        for path in (path for folder in folders for path in folder.iterdir()):
            with suppress(FileNotFoundError):
                total += path.stat().st_size if path.is_file() else 0
        return total

    def goes_on() -> bool:
        return has_ended() or num_bytes() != before

    while not wait_at_most(SAMPLE_S, has_ended, warm):
        before = num_bytes()
        wait_until(goes_on, "the run goes on or ends", seen, wakes=warm)


def descendants_of(pid: int) -> dict[int, str]:
    """Return the names of the living descendants by pid, each before its own children."""
    found = {}
    try:
        text = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    except OSError:
        return {}
    for child in map(int, text.split()):
        try:
            stat = Path(f"/proc/{child}/stat").read_text()
        except OSError:
            continue
        if stat.rpartition(")")[2].split()[0] != "Z":
            found[child] = stat.partition("(")[2].rpartition(")")[0]
        found.update(descendants_of(child))
    return found


def is_alive(pid: int) -> bool:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False
    return stat.rpartition(")")[2].split()[0] not in ("Z", "X")


def children_of(pid: int) -> list[int]:
    text = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    return [int(child) for child in text.split()]


def store_processes(pid: int) -> dict[int, int]:
    """Return the pids of the store processes below this process, by their ports."""
    found = {}
    for child in descendants_of(pid):
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(child)
            if " ".join(process.cmdline()).startswith(store_process.TITLE):
                sockets = process.net_connections("tcp")
                found |= {its.laddr.port: child for its in sockets if its.status == "LISTEN"}
    return found


def without_state(stderr: str) -> str:
    """Remove the lines that a busy test machine can cause: health warnings and long waits. Also
    remove the warning that each job without a checkpoint directory prints."""
    starts = "warn: host.", "still waiting after 30 s", "still importing torch after 30 s"
    causes = tuple(f"resilient-run: {start}" for start in starts)
    lines = stderr.replace(f"; {NOT_SAVED}", "").splitlines(keepends=True)
    return "".join(line for line in lines if not line.startswith(causes))


def event_of(record: dict[str, Any]) -> dict[str, Any]:
    """Return the event of a record of the journal. The header has an event without a type.

    Equal events of several ranks are merged into an `Alike` if they happen to arrive together.
    """
    event = record.get("event", {"type": None})
    return event["event"] if event["type"] == "Alike" else event


@dataclass
class Run:
    """One run of resilient-run."""

    pid: int
    directory: Path
    warm: WarmServer = field(repr=False)

    @property
    def status(self) -> int | None:
        """The exit code, or the negative signal number, or None while the run goes on."""
        return self.warm.status_of(self.pid)

    @property
    def stdout(self) -> str:
        return (self.directory / "out.txt").read_text()

    @property
    def stderr(self) -> str:
        return without_state((self.directory / "err.txt").read_text())

    @property
    def logs(self) -> Path:
        """The run directory."""
        found = [path for path in (self.directory / "logs").iterdir() if path.is_dir()]
        assert len(found) == 1, found
        return found[0]

    @property
    def journal(self) -> list[dict[str, Any]]:
        lines = (self.logs / "journal.jsonl").read_text().split("\n")
        return [json.loads(line) for line in lines[:-1]]  # the last one may be incomplete

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the records of the journal with this type of event."""
        return [record for record in self.journal[1:] if event_of(record)["type"] == name]

    def effects(self, name: str) -> list[dict[str, Any]]:
        every = [effect for record in self.journal[1:] for effect in record["effects"]]
        return [effect for effect in every if effect["type"] == name]

    def pids(self) -> dict[int, int]:
        """Return the pid of each rank. This asks the agent, as `resilient status` does."""
        return {int(rank): pid for rank, pid in self.ask_status()["pids"].items()}

    def ask_status(self, name: str = "status") -> dict[str, Any]:
        with socket.socket(socket.AF_UNIX) as client:
            directory_fd = os.open(self.logs, os.O_PATH)
            client.connect(f"/proc/self/fd/{directory_fd}/{name}.sock")
            os.close(directory_fd)

            def has_answered() -> object:
                return select.select([client], [], [], 0)[0]

            wait_until(has_answered, "the agent answers", timeout_s=10, wakes=client)
            answer: dict[str, Any] = json.loads(client.makefile().read())
            return answer

    def signal(self, signum: int) -> None:
        os.kill(self.pid, signum)

    def wait(self, out: Path | None = None, timeout_s: float = 0) -> int:
        """Wait for the end, and return the exit code or the negative signal number.

        Without `timeout_s`, the limit begins again whenever the run prints something or writes to a
        file in `out`, so that it does not depend on the number of steps, recoveries and starts.
        """
        if timeout_s:
            wait_until(self._ended, "the run ends", self._seen, timeout_s, self.warm)
        else:
            folders = [self.directory] if out is None else [self.directory, out]
            wait_while_written(self._ended, folders, self._seen, self.warm)
        assert self.status is not None
        return self.status

    def wait_line(self, text: str, count: int = 1) -> None:
        """Wait until stdout contains the text at least `count` times."""
        wait_until(lambda: self.stdout.count(text) >= count, f"{count} x {text!r}", self._seen)

    def _seen(self) -> str:
        return self.stdout[-2000:] + self.stderr[-4000:]

    def _ended(self) -> bool:
        return self.status is not None


class Launcher:
    """Starts runs, each in a directory of its own, and knows all their processes."""

    def __init__(self, warm: WarmServer, base: Path) -> None:
        self._warm = warm
        self.base = base
        self.runs: list[Run] = []

    def script(self, text: str, name: str = "script.py") -> Path:
        path = self.base / name
        path.write_text(text)
        return path

    def __call__(
        self, *argv: object, env: dict[str, str] | None = None, stderr: int | None = None
    ) -> Run:
        """Start `resilient-run`, with its logs in the directory of the run.

        stderr: a file descriptor that replaces the file that `Run.stderr` reads.
        """
        arguments = ["--log-dir", self._next_logs(), *map(str, argv)]
        return self._start("resilient_run.commands.run:main", [arguments], env, None, stderr)

    def adapt(
        self,
        options: Sequence[object],
        command: Sequence[object],
        env: dict[str, str] | None = None,
        cwd: Path | None = None,
    ) -> Run:
        """Start `resilient adapt`, with the logs of its jobs in the directory of the run."""
        words = ["adapt", "--log-dir", self._next_logs(), *options, "--", *command]
        return self._start("resilient_run.commands.tools:main", [[*map(str, words)]], env, cwd)

    def execute(
        self, command: Sequence[str], env: dict[str, str] | None = None, cwd: Path | None = None
    ) -> Run:
        """Start any command."""
        return self._start("os:execvp", [command[0], command], env, cwd)

    def call(self, function: str, *arguments: object, env: dict[str, str] | None = None) -> Run:
        """Call "module:function" in a process of its own."""
        return self._start(function, list(arguments), env, None)

    def _next_logs(self) -> str:
        return str(self.base / f"run{len(self.runs)}" / "logs")

    def _start(
        self,
        function: str,
        arguments: list[object],
        env: dict[str, str] | None,
        cwd: Path | None,
        stderr: int | None = None,
    ) -> Run:
        directory = self.base / f"run{len(self.runs)}"
        directory.mkdir()
        with open(directory / "out.txt", "w") as out, open(directory / "err.txt", "w") as err:
            fds = [out.fileno(), err.fileno() if stderr is None else stderr]
            pid = self._warm.fork(function, arguments, fds, cwd or self.base, env)
        self.runs.append(Run(pid, directory, self._warm))
        return self.runs[-1]

    def left(self) -> dict[int, str]:
        """Return the names of the descendants of all runs that are still alive, by pid."""
        found = (self._warm.descendants_of(run.pid) for run in self.runs)
        return {pid: name for names in found for pid, name in names.items()}

    def clean_up(self) -> dict[int, str]:
        """Kill all runs and their descendants. Return the descendants that outlived their run."""
        for run in self.runs:
            if run.status is None:
                with suppress(ProcessLookupError):
                    run.signal(signal.SIGKILL)
        wait_at_most(5.0, lambda: not self.left())
        left = self.left()
        for pid in left:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for run in self.runs:
            run.wait()
        return left
