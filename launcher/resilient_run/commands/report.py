"""The commands `resilient report` and `resilient status`.

Each command is a function that takes the parsed arguments, prints, and returns the exit code.
"""

import argparse
import glob
import json
import os
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import psutil

from resilient.core.stderr import one_line, printable
from resilient.errors import ConfigError
from resilient_run import values
from resilient_run.core.journal.lines import FILE_NAME
from resilient_run.report.as_json import summary_to_json
from resilient_run.report.copies import JobCopies
from resilient_run.report.history import History
from resilient_run.report.journal import UNREADABLE, find_journal, newest_journal, read_header
from resilient_run.report.live import curves_data, page, page_data
from resilient_run.report.metrics import TrainingCurves
from resilient_run.report.summary import Summary, time_of_day
from resilient_run.report.text.whole import summary_text
from resilient_run.report.text.words import counted, table, update_text

STATUS_SOCKET = "status.sock"
STATUS_TIMEOUT_S = 3.0
COPIES_SOCKET = "copies.sock"
COPIES_TIMEOUT_S = 8.0  # the agent first waits for the other nodes
MAX_STATUS_BYTES = 16 * 2**20
NOT_LED = "this node has not led the job: the log directory of the leader has the report"


class _AgentWait(msgspec.Struct):
    """The wait of the job. left_s: None if it has no deadline."""

    text: str
    left_s: float | None


class _AgentInstance(msgspec.Struct):
    """An instance of a service; see `ServiceSupervisor.describe`."""

    service: str
    address: str
    pid: int | None
    state: str
    version: str
    num_orders: int
    num_restarts: int

    @property
    def text(self) -> str:
        parts = [f"pid {self.pid}"] * bool(self.pid) + [self.state]
        parts += [f"version {self.version[:12]}"] * bool(self.version)
        parts += [counted(self.num_orders, "order"), counted(self.num_restarts, "restart")]
        return f"  service {self.service} at {self.address}: {', '.join(parts)}"


class _AgentStatus(msgspec.Struct):
    """The parts of the answer of an agent that are printed. The integer keys are ranks."""

    phase: str
    generation: int
    world_size: int
    spares: int
    since_s: float
    steps: dict[int, int]
    pids: dict[int, int]
    states: dict[int, str]
    last_step_s: dict[int, float | None]
    mesh: str = ""
    wait: _AgentWait | None = None
    standby: dict[str, str] = {}
    awaited: dict[int, str] = {}
    instances: list[_AgentInstance] = []
    update: str = ""


def add_commands(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    report = commands.add_parser(
        "report",
        help="show what happened in a job",
        description="Show the incidents of a training, their machines, and what they have cost.",
    )
    report.add_argument(
        "logdir",
        type=values.path,
        metavar="LOGDIR",
        help="the log directory of the job, or its journal",
    )
    report.add_argument("--json", action="store_true", help="print the figures as one JSON object")
    report.add_argument(
        "--metric", type=values.filled, metavar="NAME", help="the first plot (default: loss)"
    )
    report.add_argument(
        "--html",
        type=values.path,
        metavar="FILE",
        help="write the dashboard of the job to this file",
    )
    report.set_defaults(command=_report)
    status = commands.add_parser(
        "status",
        help="show what a job is doing now",
        description="Show the step, the ranks and the incidents of a job.",
    )
    status.add_argument(
        "logdir",
        type=values.path,
        metavar="LOGDIR",
        nargs="?",
        help="the log directory of the job (default: your running job, or else the latest one)",
    )
    status.set_defaults(command=_status)


def _report(arguments: argparse.Namespace) -> int:
    path = find_journal(arguments.logdir)
    history = History(path)
    summary, now = _summary_of(history, path)
    if arguments.html:
        first = arguments.metric
        curves = TrainingCurves(path, first or "loss").read()
        if first and not any(curve.name == first for curve in curves):
            raise ConfigError(f"the job has not logged {first!r}: use a name from job.log()")
        data = {"past": page_data(summary), "curves": curves_data(curves)}
        try:
            Path(arguments.html).write_text(page(data), encoding="utf-8")
        except OSError as error:
            raise ConfigError(f"cannot write {arguments.html!r}: {error.strerror}") from None
    if arguments.json:
        print(json.dumps({**summary_to_json(summary), "journals": history.paths}, indent=2))
        return 0
    _print(arguments.logdir, path, history, summary, now)
    if arguments.html:
        print(printable(f"the dashboard was written to {arguments.html}"))
    return 0


def _status(arguments: argparse.Namespace) -> int:
    running = [] if arguments.logdir else sorted(set(running_jobs()))
    if len(running) > 1:  # the user may want to kill a process, which must be of the right job
        print(printable(_table_of(running)), flush=True)
        raise ConfigError(f"{len(running)} jobs are running: name one of these directories")
    path = find_journal(arguments.logdir) if arguments.logdir else _newest_default_journal(running)
    history = History(path)
    summary, now = _summary_of(history, path)
    if now is not None:
        is_reported = now.update in map(update_text, summary.updates)
        print(printable(_now_text(msgspec.structs.replace(now, update="") if is_reported else now)))
    _print(arguments.logdir, path, history, summary, now)
    return 0


def _summary_of(history: History, path: str) -> tuple[Summary, _AgentStatus | None]:
    """Return the history until now, and the answer of the agent that writes this journal."""
    now = _ask(path)
    summary = history.read(now.since_s if now else None)
    if summary.outcome is not None:
        return summary, now
    if not history.paths and history.header.config.max_nodes > 1:
        return replace(summary, missing=(NOT_LED,)), now
    if now is not None:
        # The journal has only some of the steps.
        return replace(summary, num_steps=max([summary.num_steps, *now.steps.values()])), now
    if summary.journal.path != path and _ask(summary.journal.path) is not None:
        return summary, None
    node, when = summary.journal.header.node, time_of_day(summary.unix_s(summary.until_s))
    end = (
        f"everything after {when}. The agent of node {node} does not answer here: it was killed, "
        "or it runs on another machine. A later leader may have its journal elsewhere"
    )
    return replace(summary, is_silent=True, missing=(*summary.missing, end)), None


def _print(
    logdir: str | None, path: str, history: History, summary: Summary, now: _AgentStatus | None
) -> None:
    """Print the report. For a running job, add its copies and what each fault would cost."""
    found = JobCopies()
    if now is not None and not summary.outcome:
        found = _read(path, COPIES_SOCKET, JobCopies, COPIES_TIMEOUT_S) or found
    lines = _copies_lines(found)
    if NOT_LED in summary.missing:
        print(printable("\n".join([*lines, NOT_LED])))
        return
    if found.copies:  # the agent knows newer copies than the journal
        summary = replace(summary, durable_step=None, bucket_step=None)
    print(printable("\n".join([summary_text(summary), *lines])))
    if (newest := os.path.normpath(summary.journal.path)) != os.path.normpath(logdir or "."):
        more = f" and {counted(len(history.paths) - 1, 'earlier one')}" * (len(history.paths) > 1)
        print(f"journal: {newest}{more}")


def _copies_lines(found: JobCopies) -> list[str]:
    if found.silent:
        more = f" and {len(found.silent) - 1} more" if found.silent[1:] else ""
        return [f"the checkpoints are not known: no answer from node {found.silent[0]}{more}"]
    steps = ", ".join(f"{place} {step}" for place, step in found.copies.items())
    lines = [f"  if {fault}: {text}" for fault, text in found.setbacks.items()]
    lines += filter(None, (found.disk_interval, found.interval, found.shortage))
    return [f"latest checkpoints: {steps or 'none'}", *lines] if steps or lines else []


def _now_text(now: _AgentStatus) -> str:
    """Return the answer of the agent, with a line for each rank."""
    phase = now.phase.replace("forming", "starting")
    waits = [_wait_text(now.wait)] if now.wait else []
    waits += [f"node {node} has no rank: {text}" for node, text in now.standby.items()]
    waits += [now.update] if now.update else []
    instances = [instance.text for instance in now.instances]
    if now.generation == -1:
        return "\n".join([f"now: {phase}, no rank has started yet", *waits, *instances])
    sizes = f"{counted(now.world_size, 'rank')}, {counted(now.spares, 'spare')}"
    lines = [f"now: {phase}, {sizes}", *waits]
    if now.mesh:
        lines[0] += f"; {now.mesh}"
    for rank, step in sorted(now.steps.items()):
        lines.append(f"  rank {rank}: {counted(step, 'step')}, pid {now.pids.get(rank)}")
        if state := now.states.get(rank):
            lines[-1] += f", {state}"
        if service := now.awaited.get(rank):
            lines[-1] += f", waits for the service {service}"
        if (age_s := now.last_step_s.get(rank) or 0) >= 1:
            lines[-1] += f", last step {age_s:.0f} s ago"
    return "\n".join([*lines, *instances])


def _wait_text(wait: _AgentWait) -> str:
    """Return a text like "waiting until 12:04:10 for node b, which may hold step 812"."""
    if wait.left_s is None:
        return f"waiting for {wait.text}"
    until = time.strftime("%H:%M:%S", time.localtime(time.time() + wait.left_s))
    return f"waiting until {until} for {wait.text}"


def _table_of(directories: list[str]) -> str:
    """Return a table with a row for each running job."""
    rows = [("script", "step", "ranks", "phase", "directory")]
    for directory in directories:
        path, script, cells = os.path.join(directory, FILE_NAME), "?", ("?", "?", "?")
        with suppress(ConfigError):
            script = one_line(read_header(path).script)
        if (now := _ask(path)) is not None:
            step = max(now.steps.values(), default=0)
            cells = str(step), str(now.world_size), now.phase.replace("forming", "starting")
        rows.append((script, *cells, directory))
    return "\n".join(table(rows))


def _newest_default_journal(running: list[str]) -> str:
    """Return the journal of this user's running job, or else the newest one.

    A job that has ended is found if its log directory is the default one, or in the working
    directory.

    Raises:
        ConfigError: no job was found.
    """
    pattern, owners = os.path.join(tempfile.gettempdir(), "torchelastic_*", "*"), {os.getuid()}
    found = newest_journal(running, owners) or newest_journal(
        [*glob.glob(pattern), *glob.glob("*/*/")], owners
    )
    if found is None:
        raise ConfigError("you have started no job that can be found here: name the log directory")
    return found


def running_jobs() -> list[str]:
    """Return the directories of the journals that processes of this user are writing."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if process.uids().real == os.getuid():
                paths = [Path(file.path) for file in process.open_files() if file.mode != "r"]
                found += [str(path.parent) for path in paths if path.name == FILE_NAME]
    return found


@contextmanager
def connect(directory: str, name: str, timeout_s: float | None) -> Iterator[socket.socket]:
    """Connect to a socket of the agent with this run directory. Raise OSError if none listens."""
    # The path of a socket has at most 107 bytes. A path with a descriptor is short.
    fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
            client.settimeout(timeout_s)
            client.connect(f"/proc/self/fd/{fd}/{name}")
            yield client
    finally:
        os.close(fd)


def _ask(journal: str) -> _AgentStatus | None:
    """Ask the agent that writes this journal for the state of the job. None: no agent answers."""
    return _read(journal, STATUS_SOCKET, _AgentStatus, STATUS_TIMEOUT_S)


def _read[T](journal: str, name: str, kind: type[T], timeout_s: float) -> T | None:
    """Return the answer on a socket beside this journal, or None."""
    deadline_s = time.monotonic() + timeout_s
    try:
        with connect(os.path.dirname(journal) or ".", name, timeout_s) as client:
            received = b""
            while len(received) < MAX_STATUS_BYTES:
                client.settimeout(max(deadline_s - time.monotonic(), 0))  # 0: it does not wait
                chunk = client.recv(65536)
                if not chunk:
                    break
                received += chunk
        return msgspec.json.decode(received, type=kind)
    except (OSError, msgspec.DecodeError, *UNREADABLE):
        return None
