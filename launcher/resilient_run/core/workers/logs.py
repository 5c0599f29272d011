"""The log files of the workers: the options of torchrun, and separate files for each replacement.

    <log dir>/<run id>_xxxx/             the run directory, also with journal.jsonl and two sockets
        attempt_0/                       one for each restart of an unmodified script
            0/ 1/ ...                    by local rank: the first processes of the attempt
                stdout.log  stderr.log   if they are redirected or teed
                error.json               the exception that has ended the process
                stacks.txt               the stacks of a crash or a hang
            worker_7/                    a spare or a replacement, by the number of the worker
            2/worker_7 -> ../worker_7    a link to the worker that has replaced local rank 2

No file is overwritten, and no two workers share a file. A spare does not know yet which local rank
it will get. So its output goes to files if that of any local rank does. Once the spare has a rank,
its output is shown in the same way as that of the local rank.
"""

import os
import socket
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from string import Template
from typing import TextIO

from torch.distributed.elastic.multiprocessing import LogsDest
from torch.distributed.elastic.multiprocessing.tail_log import TailLog

from resilient_run.core.agent_options import AgentOptions

NUM_LAST_LINES = 12
LAST_BYTES = 16_384


@dataclass(frozen=True)
class WorkerLogs:
    """The files of one worker. stdout and stderr are "" if the worker uses the stream of the agent.

    is_shown: what the worker writes to stderr is also shown on stderr of the agent.
    """

    directory: str
    stdout: str = ""
    stderr: str = ""
    error_file: str = ""
    is_shown: bool = True

    @property
    def stacks(self) -> str:
        return os.path.join(self.directory, "stacks.txt")

    def last_lines(self) -> str:
        """Return the last lines of stderr, or "" if stderr is not in a file."""
        try:
            with open(self.stderr, "rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - LAST_BYTES))
                text = file.read().decode(errors="replace")
        except OSError:
            return ""
        return "\n".join(text.splitlines()[-NUM_LAST_LINES:])


@dataclass
class _Attempt:
    """The log files of one start of all processes."""

    destinations: LogsDest
    directory: str


class Logs:
    """All the log files of a run."""

    def __init__(self, options: AgentOptions) -> None:
        self._options = options
        self._attempts: dict[int, _Attempt] = {}
        self._tails: list[TailLog] = []
        self._filtered_files: list[TextIO] = []
        self.run_directory = os.path.dirname(self._begin_attempt(0).directory)

    def _attempt(self, number: int) -> _Attempt:
        """Return the files of an attempt. A node that had no ranks may have missed its start."""
        return self._attempts.get(number) or self._begin_attempt(number)

    def _begin_attempt(self, number: int) -> _Attempt:
        environments: dict[int, dict[str, str]] = {
            local_rank: {
                "TORCHELASTIC_RUN_ID": self._options.run_id + self._options.log_suffix,
                "TORCHELASTIC_RESTART_COUNT": str(number),
                "RANK": str(local_rank),
                "LOCAL_RANK": str(local_rank),
            }
            for local_rank in range(self._options.num_slots)
        }
        try:
            destinations = self._options.logs.reify(environments)
        except OSError:
            if not self._attempts:
                raise
            # The disk is full, so the processes write to the streams of the agent.
            newest = self._attempts[max(self._attempts)]
            self._attempts[number] = _Attempt(LogsDest(), newest.directory)
            return self._attempts[number]
        error_file = destinations.error_files.get(0, "")
        if error_file and error_file != os.devnull:
            directory = os.path.dirname(os.path.dirname(error_file))
        else:  # --log-dir is /dev/null, but the journal and the error files are still needed.
            directory = os.path.join(tempfile.mkdtemp(prefix="resilient_"), f"attempt_{number}")
            os.makedirs(directory)
        attempt = _Attempt(destinations, directory)
        self._attempts[number] = attempt
        options = self._options
        for name, filters, console, files in (
            ("stdout", options.duplicate_stdout_filters, sys.stdout, destinations.tee_stdouts),
            ("stderr", options.duplicate_stderr_filters, sys.stderr, destinations.tee_stderrs),
        ):
            self._tails.append(TailLog(options.role, files, console, self._prefixes(files)).start())
            path = getattr(destinations, f"filtered_{name}")
            if filters and path and not path.startswith(os.devnull):
                file = open(path, "w", errors="replace", buffering=1)
                self._filtered_files.append(file)
                tail = TailLog(
                    options.role,
                    files,
                    file,
                    self._prefixes(files),
                    log_line_filter=lambda line, wanted=filters: any(w in line for w in wanted),  # type: ignore[misc]
                )
                self._tails.append(tail.start())
        return attempt

    def _prefixes(self, local_ranks: Mapping[int, object]) -> dict[int, str] | None:
        """Return the prefixes of teed lines. None: those of torchrun, such as `[role0]:`."""
        template = Template(self._options.log_line_prefix_template)
        if not template.template:
            return None
        names = {"role_name": self._options.role, "hostname": socket.gethostname()}
        return {n: template.safe_substitute(names, rank=n, local_rank=n) for n in local_ranks}

    # ------------------------------------------------------------ files of one worker

    def of_slot(self, attempt_number: int, local_rank: int) -> WorkerLogs:
        """Return the files of the first process that an attempt starts for this local rank."""
        attempt = self._attempt(attempt_number)
        directory = os.path.join(attempt.directory, str(local_rank))
        with suppress(OSError):  # a full disk
            os.makedirs(directory, exist_ok=True)
        destinations = attempt.destinations
        return WorkerLogs(
            directory,
            destinations.stdouts.get(local_rank, ""),
            destinations.stderrs.get(local_rank, ""),
            destinations.error_files.get(local_rank, ""),
            is_shown=local_rank in destinations.tee_stderrs
            or not destinations.stderrs.get(local_rank),
        )

    def of_worker(self, attempt_number: int, number: int) -> WorkerLogs:
        """Return the files of a spare or a replacement, in a directory named after its number."""
        attempt = self._attempt(attempt_number)
        directory = os.path.join(attempt.directory, f"worker_{number}")
        try:
            os.makedirs(directory, exist_ok=True)
        except OSError:
            pass  # the disk is full; the worker runs without these files
        files = {}
        for name in ("stdout", "stderr"):
            paths = getattr(attempt.destinations, name + "s")
            to_file = any(path and path != os.devnull for path in paths.values())
            nowhere = bool(paths) and all(path == os.devnull for path in paths.values())
            files[name] = os.path.join(directory, f"{name}.log") if to_file else ""
            files[name] = os.devnull if nowhere else files[name]
        return WorkerLogs(
            directory,
            **files,
            error_file=os.path.join(directory, "error.json"),
            is_shown=not files["stderr"] or bool(attempt.destinations.tee_stderrs),
        )

    def take_slot(self, attempt_number: int, logs: WorkerLogs, local_rank: int) -> None:
        """Link the files of a spare or a replacement to its local rank, and show its output like
        that of the rank."""
        attempt = self._attempt(attempt_number)
        link = os.path.join(attempt.directory, str(local_rank), os.path.basename(logs.directory))
        try:
            os.symlink(os.path.join("..", os.path.basename(logs.directory)), link)
        except OSError:
            pass  # nothing depends on the link
        destinations = attempt.destinations
        for path, teed, original, console in (
            (logs.stdout, destinations.tee_stdouts, destinations.stdouts, sys.stdout),
            (logs.stderr, destinations.tee_stderrs, destinations.stderrs, sys.stderr),
        ):
            if not path or path == os.devnull:
                continue
            if local_rank in teed:
                prefixes = self._prefixes({local_rank: path})
            elif original.get(local_rank, "") == "":
                prefixes = {local_rank: ""}
            else:
                continue
            tail = TailLog(self._options.role, {local_rank: path}, console, prefixes)
            self._tails.append(tail.start())

    def close(self) -> None:
        """Show the rest of the output, and close the files. All workers must have ended. This may
        take 0.1 s."""
        for tail in self._tails:
            tail.stop()
        for file in self._filtered_files:
            with suppress(OSError):  # the disk is full, so the last lines are lost
                file.close()
        self._tails, self._filtered_files = [], []
