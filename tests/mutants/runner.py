"""Runs tests in a copy of the repository, and reports how each of them has ended.

The warm server forks the process, so torch is not imported again. The process forgets the modules
of this repository, and imports those of the copy. If a test there starts jobs, they come from a
warm server of the copy.
"""

import json
import os
import shutil
import signal
import sys
from collections.abc import Generator, Sequence
from pathlib import Path

import pytest

from tests.support.waiting import wait_until
from tests.support.warm import ROOT, WarmServer

PASSED = "passed"
FAILED_AT_OWN_ASSERTION = "failed at its own assertion"


def copy_repository(copy: Path) -> None:
    """Copy the product and its tests. The bytecode is copied, too, which saves its compilation."""
    for name in ("resilient", "launcher", "tests"):
        # Python gives a file of bytecode a temporary name first, which may be gone at any moment.
        shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("*.pyc.*"))
    shutil.copy(ROOT / "pyproject.toml", copy)


def run_tests(warm: WarmServer, copy: Path, tests: Sequence[str]) -> tuple[dict[str, str], str]:
    """Return the outcome of each of these tests that `make test` runs, and the output of pytest.

    The whole run has the time limit of a single wait. So a test cannot fail by sitting one out.
    """
    log, outcomes = copy / "log.txt", copy / "outcomes.json"
    with log.open("w") as output:
        pid = warm.fork(f"{__name__}:main", [str(outcomes), *tests], [output.fileno()] * 2, copy)
    try:
        wait_until(lambda: warm.status_of(pid) is not None, "the end of pytest", log.read_text)
    finally:
        if warm.status_of(pid) is None:
            os.killpg(pid, signal.SIGKILL)
    assert warm.status_of(pid) == 0, log.read_text()
    return json.loads(outcomes.read_text()), log.read_text()


# ---------------------------------------------------------------- in the forked process


class Outcomes:
    """A plug-in of pytest that describes how each test has ended."""

    def __init__(self) -> None:
        self.by_test: dict[str, str] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if call.when == "call" and report.failed and _is_own_assertion(item, call):
            self.by_test[item.nodeid] = FAILED_AT_OWN_ASSERTION
        elif not report.passed:
            self.by_test[item.nodeid] = f"{report.outcome} otherwise, in its {call.when}"
        elif call.when == "call":
            self.by_test[item.nodeid] = PASSED
        return report


def _is_own_assertion(item: pytest.Item, call: pytest.CallInfo[None]) -> bool:
    error = call.excinfo
    if error is None or not error.errisinstance((AssertionError, pytest.fail.Exception)):
        return False
    # The filter hides the frames of `pytest.raises` and of `torch.testing.assert_close`.
    return error.traceback.filter(error)[-1].path == item.path


def main(result: str, *tests: str) -> None:
    """Run the tests of the copy in the working directory, and write their outcomes to a file."""
    for name in list(sys.modules):
        if name.partition(".")[0] in ("resilient", "resilient_run", "tests"):
            del sys.modules[name]
    # `tests` is a namespace package, so Python would otherwise join both directories.
    sys.path[:] = [its for its in sys.path if Path(its) not in (ROOT, ROOT / "launcher")]
    outcomes = Outcomes()
    # The limit of pytest would raise an error in a frame of the test, as an assertion does.
    options = ["-m", "not slow", "--timeout=0", "--tb=short", "--basetemp=tmp"]
    pytest.main([*options, *tests], plugins=[outcomes])
    Path(result).write_text(json.dumps(outcomes.by_test))
