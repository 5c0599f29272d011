"""Runs `resilient check` with launchers that are forked from the warm server."""

import os
import signal
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from resilient.ext.inject.check_records import Recording
from resilient.ext.inject.messages import CHECK_VARIABLE as VARIABLE
from resilient_run.commands.check import command
from resilient_run.commands.tools import main
from tests.support.waiting import wait_at_most
from tests.support.warm import WarmServer

_MAINS = {"resilient_run": "resilient_run.commands.run:main"}
_COMPARE = command.Checkup._compare


class Verdict(NamedTuple):
    """The result of a check. `rows` has the results of the table by the first words of the runs."""

    code: int
    rows: dict[str, str]
    text: str


def _row_of(title: str) -> str:
    return " ".join(title.split()[:2])


def _once_each(launch: Callable[..., Recording]) -> Callable[..., Recording]:
    known: dict[str, Recording] = {}

    def once(checkup: command.Checkup, *arguments: Any) -> Recording:
        if repr(arguments) not in known:
            known[repr(arguments)] = launch(checkup, *arguments)
        return known[repr(arguments)]

    return once


@pytest.fixture(name="check")
def check_fixture(
    warm: WarmServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Callable[..., Verdict]:
    """Return a function that checks a script in an empty directory, which must stay empty."""

    def execute(module, arguments, environment, directory, output, timeout_s):
        # torchrun forks its ranks, so that they need not import torch.
        if module not in _MAINS and "-m" not in arguments:
            arguments = ["--run-path", "--start-method=fork", *arguments]
        with open(output, "w") as file:
            function, trial = _MAINS.get(module, f"{module}:main"), environment[VARIABLE]
            pid = warm.fork(
                function, [arguments], [file.fileno()] * 2, directory, {VARIABLE: trial}
            )
        if not wait_at_most(timeout_s, lambda: warm.status_of(pid) is not None, warm):
            os.killpg(pid, signal.SIGKILL)
        return warm.status_of(pid)

    def check(*arguments: object, only: Collection[str] | None = None) -> Verdict:
        """Check a script. `only` has the rows whose runs are made after the first run."""

        def compare(checkup: command.Checkup, title: str, *more: Any) -> None:
            if only is None or _row_of(title) in only:
                _COMPARE(checkup, title, *more)

        monkeypatch.setattr(command.Checkup, "_compare", compare)
        if only is not None and not {"a second", "twice with"} & set(only):
            # The second run has the arguments of the first one, and so gets its result.
            monkeypatch.setattr(command.Checkup, "_launch", _once_each(command.Checkup._launch))
        if only is not None and "one rank" not in only:
            arguments = ("--fixed-size", *arguments)  # this row may have a reference of its own
        code = main(["check", "--timeout=100", *map(str, arguments)])
        captured = capsys.readouterr()
        assert not list(Path.cwd().iterdir())
        table = captured.out.split("\n\n")[1].splitlines()
        rows = {_row_of(line): line[30:] for line in table}
        return Verdict(code, rows, " ".join((captured.out + captured.err).split()))

    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(command, "execute", execute)
    return check
