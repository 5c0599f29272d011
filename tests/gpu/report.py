"""The report of `--gpu-report=FILE`: the machine, the outcome of each test, and its figures.

Each result is written when it arrives. So the report is also useful if pytest hangs or crashes,
and its last line then names the test that was running.
"""

import shlex
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.gpu import IS_EMULATED
from tests.support.commands import run

# Another process asks, because pytest forks ranks and so must not initialise CUDA.
_ASK_TORCH = """
import platform, torch
print(f"Python {platform.python_version()} on {platform.platform()}")
print(f"torch {torch.__version__}, CUDA {torch.version.cuda}")
has_nccl = torch.distributed.is_nccl_available()
print("NCCL", ".".join(map(str, torch.cuda.nccl.version())) if has_nccl else "is missing")
print(f"torch sees {torch.cuda.device_count()} GPUs")
for index in range(torch.cuda.device_count()):
    gpu = torch.cuda.get_device_properties(index)
    print(f"GPU {index}: {gpu.name}, {gpu.total_memory >> 20} MiB, sm_{gpu.major}{gpu.minor}")
if has_nccl and torch.cuda.is_available():
    import torch.distributed as dist
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    print("back end:", type(dist.group.WORLD._get_backend(torch.device("cuda"))).__name__)
    dist.destroy_process_group()
"""
QUESTIONS = {
    "commit": ("git", "describe", "--always", "--dirty"),
    "versions and GPUs": (sys.executable, "-uc", _ASK_TORCH),
    "driver": ("nvidia-smi", "--query-gpu=index,name,driver_version", "--format=csv"),
    "links between the GPUs": ("nvidia-smi", "topo", "-m"),
}
ANSWER_TIMEOUT_S = 120


class Report:
    """The plug-in of pytest that writes the report."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._outcomes: Counter[str] = Counter()
        self._left_out: dict[str, set[str]] = {}  # the names of the skipped tests, by reason

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        self._session = session
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text(f"pytest {shlex.join(session.config.invocation_params.args)}\n")
        if IS_EMULATED:
            self._write("The GPUs are EMULATED. This report says nothing about real ones.")
        for title, command in QUESTIONS.items():
            self._write(f"\n== {title}\n{_answer_of(command)}")
        self._write("\n== tests")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._add(report)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._write(f"started {nodeid}")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._add(report)
        if report.when == "call":
            for name, value in report.user_properties:
                self._write(f"figure: {name}: {value}")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        lines = [
            f"Left out ({reason}): {', '.join(sorted(names))}"
            for reason, names in sorted(self._left_out.items())
        ]
        self._write("\n== left out\n" + ("\n".join(lines) or "nothing"))
        if lines:
            num_tests = sum(map(len, self._left_out.values()))
            terminalreporter.write_line(f"This machine has left out {num_tests} tests.")
        terminalreporter.write_line(f"The report is in {self._path}.")

    def pytest_unconfigure(self) -> None:
        # Only now is the exit code final, because a leftover process also fails the run.
        counts = ", ".join(f"{count} {outcome}" for outcome, count in self._outcomes.items())
        self._write(f"\n== end\n{counts or 'no tests'}; exit code {int(self._session.exitstatus)}")

    def _add(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        self._outcomes[report.outcome] += 1
        self._write(f"{report.outcome.upper()} {report.nodeid}")
        if isinstance(report.longrepr, tuple):  # the file, the line and the reason of a skip
            self._write(reason := report.longrepr[2])
            name = report.nodeid.rpartition("/")[2].partition("[")[0]
            self._left_out.setdefault(reason.removeprefix("Skipped: "), set()).add(name)
        if report.failed:
            self._write(report.longreprtext)
            for title, text in report.sections:
                self._write(f"-- {title}\n{text}")

    def _write(self, text: str) -> None:
        with self._path.open("a", encoding="utf-8", errors="backslashreplace") as file:
            print(text, file=file)


def _answer_of(command: tuple[str, ...]) -> str:
    """Return the output of a command, or why there is none."""
    try:
        done = run(command, capture_output=True, text=True, timeout_s=ANSWER_TIMEOUT_S)
    except (OSError, AssertionError) as error:
        return f"no answer: {error}"
    return (done.stdout + done.stderr).rstrip()
