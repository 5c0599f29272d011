"""Starts the jobs of the benchmarks, waits for them, and reads what their ranks have logged.

Run a benchmark as a module at the top of the repository: `python -m bench.recovery.real_size`.
"""

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import psutil

ROOT = Path(__file__).resolve().parents[1]
WORKLOAD = ROOT / "bench" / "workloads" / "small.py"
TRANSFORMER = ROOT / "bench" / "workloads" / "transformer.py"
OUTPUT = "output.txt"
"""The file in the directory of a job to which its launchers print."""
FRESH_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
"""Without this variable, a restart of torchrun may read the keys of the previous attempt."""
RUN_TIMEOUT_S = 180
STEPS_PER_TURN = 5  # two workloads that run at the same time take turns of this length


def parser_for(docstring: str | None) -> argparse.ArgumentParser:
    """Return the parser of a benchmark, whose help has the first paragraph of its docstring."""
    return argparse.ArgumentParser(description=(docstring or "").partition("\n\n")[0])


@contextmanager
def scratch() -> Iterator[Path]:
    """Yield a directory that is removed after the block."""
    with tempfile.TemporaryDirectory(prefix="resilient-bench-") as name:
        yield Path(name)


def remove(out: Path) -> None:
    shutil.rmtree(out, ignore_errors=True)


# ---------------------------------------------------------------- jobs


def environment(**more: str) -> dict[str, str]:
    """Return the environment of a job: one thread per rank, and this tree first in sys.path."""
    path = os.pathsep.join([str(ROOT), str(ROOT / "launcher"), os.environ.get("PYTHONPATH", "")])
    return {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": path, **more}


def command_of(launcher: str) -> list[str]:
    """Return the command that starts resilient-run or torchrun with this interpreter."""
    module = {"resilient-run": "resilient_run.commands.run", "torchrun": "torch.distributed.run"}[
        launcher
    ]
    return [sys.executable, "-m", module, "--standalone"]


def start(
    command: Sequence[str], out: Path, variables: dict[str, str] | None = None, **options: Any
) -> subprocess.Popen[bytes]:
    """Start a command, whose output is appended to the file `OUTPUT` in the directory `out`.

    Args:
        variables: the arguments of `environment`.
        options: further arguments of `Popen`.
    """
    options.setdefault("stdin", subprocess.DEVNULL)
    with (out / OUTPUT).open("ab") as output:
        return subprocess.Popen(
            list(command),
            env=environment(**variables or {}),
            stdout=output,
            stderr=output,
            **options,
        )


def stop(process: subprocess.Popen[bytes], timeout_s: float = 60.0) -> None:
    """Ask a launcher to stop, and kill it if it has not ended in time."""
    process.terminate()
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def fail(out: Path, problem: str) -> NoReturn:
    """End the benchmark with the last output of a job."""
    sys.exit(f"{(out / OUTPUT).read_text(errors='replace')[-6000:]}\n{problem}")


def run(
    command: Sequence[str], out: Path, *, timeout_s: float = RUN_TIMEOUT_S, **more_environment: str
) -> None:
    """Run a command to its end, with the new directory `out` for its output.

    Raises:
        SystemExit: the command failed, or took longer than `timeout_s`.
    """
    out.mkdir(parents=True)
    process = start(command, out, more_environment)
    try:
        code = process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        stop(process)
        fail(out, f"{' '.join(command)}\ntook more than {timeout_s} s")
    if code != 0:
        fail(out, f"{' '.join(command)}\nended with {code}")


def wait_for[Found](
    find: Callable[[], Found],
    out: Path,
    what: str,
    *,
    timeout_s: float = RUN_TIMEOUT_S,
    poll_s: float = 0.01,
    has_failed: Callable[[], object] = lambda: False,
) -> Found:
    """Return the first result of `find` that is true.

    Args:
        what: completes "the job has not come to ...".

    Raises:
        SystemExit: the job has failed, or the time is over.
    """
    deadline_s = time.monotonic() + timeout_s
    while True:
        is_over = has_failed() or time.monotonic() > deadline_s  # a job may log just before its end
        if found := find():
            return found
        if is_over:
            fail(out, f"the job has not come to {what}")
        time.sleep(poll_s)


class LocalNodes:
    """The agents of a job on this machine. The first one serves the rendezvous, so it must live.

    Args:
        script: further options of the launcher, the script, and its arguments other than `--out`.
        timeout_s: the limit of each wait.
    """

    def __init__(
        self, out: Path, script: Sequence[str], num_nodes: int = 2, timeout_s: float = 1800.0
    ) -> None:
        out.mkdir()
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.out, self._timeout_s = out, timeout_s
        self.agents: list[subprocess.Popen[bytes]] = []
        self._command = [
            sys.executable, "-m", "resilient_run", f"--nnodes={num_nodes}", "--rdzv-backend=c10d",
            f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=bench", *script, f"--out={out}",
        ]  # fmt: skip

    def start_node(self) -> None:
        variables = {"TMPDIR": str(self.out), "CUDA_VISIBLE_DEVICES": ""}
        # Linux divides the processors among sessions, so the agents must not share one.
        self.agents.append(start(self._command, self.out, variables, start_new_session=True))

    def kill_node(self, index: int) -> None:
        agent = self.agents.pop(index)
        if agent.poll() is None:
            top = psutil.Process(agent.pid)
            for process in top, *top.children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        agent.wait()

    def output(self) -> str:
        return (self.out / OUTPUT).read_text(errors="replace")

    def wait(self, condition: Callable[[], bool], what: str = "its next point") -> None:
        has_failed = self.agents[0].poll
        wait_for(
            condition, self.out, what, timeout_s=self._timeout_s, poll_s=0.2, has_failed=has_failed
        )

    def wait_step(self, step: int) -> None:
        def has_begun() -> bool:
            return any(event.step >= step for event in logged_events(self.out, "batch"))

        self.wait(has_begun, f"step {step}")


# ---------------------------------------------------------------- the logs of the ranks


class Step(NamedTuple):
    """A step that one rank has committed. `processor_ns` is the CPU time of its process so far."""

    ns: int
    num_steps: int
    generation: int
    processor_ns: int


def logged_steps(out: Path) -> list[Step]:
    """Return the commits of all ranks, sorted by time."""
    return sorted(
        Step(*map(int, line.split()))
        for path in out.glob("steps-*.txt")
        for line in path.read_text().split("\n")[:-1]  # the last one may be incomplete
    )


def first_times_ns(out: Path) -> dict[int, int]:
    """Return when each number of steps was committed for the first time."""
    return {step.num_steps: step.ns for step in reversed(logged_steps(out))}


def wait_step(out: Path, num_steps: int, timeout_s: float) -> int:
    """Wait until this number of steps is committed, and return the actual number."""

    def reached() -> int:
        newest = max((step.num_steps for step in logged_steps(out)), default=0)
        return newest if newest >= num_steps else 0

    return wait_for(reached, out, f"step {num_steps}", timeout_s=timeout_s)


class Event(NamedTuple):
    """A point that a rank of transformer.py has passed.

    Attributes:
        step: the number of committed steps, at the point "batch".
        time_s: the time of CLOCK_MONOTONIC, which all processes of a machine share.
        processor_s: the CPU time of the process so far.
        gpu_bytes: the peak of the allocated memory of the GPU since the last event of the process.
        host_bytes: how much the process has copied between the emulated GPU and the host so far.
        digest, num_params: describe the final state, at the point "ended".
        num_requests: what the rank has sent to the store of this generation so far.
    """

    point: str
    step: int
    rank: int
    pid: int
    time_s: float
    processor_s: float
    gpu_bytes: int = 0
    host_bytes: int = 0
    digest: int = 0
    num_params: int = 0
    num_requests: int = 0


def logged_events(out: Path, point: str | None = None) -> list[Event]:
    """Return the events of all ranks, or those at one point, in the order of their logging."""
    path = out / "events.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    events = (Event(*json.loads(line)) for line in lines)
    return [event for event in events if point in (None, event.point)]
