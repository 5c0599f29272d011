"""Runs tests in a copy of the repository, and reports how each of them has ended.

The warm server forks the process, so torch is not imported again. The process forgets the modules
of this repository, and imports those of the copy. If a test there starts jobs, they come from a
warm server of the copy, which is forked in the same way.
"""

import gc
import importlib
import json
import logging
import os
import re
import select
import shutil
import signal
import socket
import sys
import uuid
from collections.abc import Generator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.waiting import WAIT_S, wait_until
from tests.support.warm import PID_VARIABLE, ROOT, SOCKET_VARIABLE, WarmServer

PASSED = "passed"
FAILED_AT_OWN_ASSERTION = "failed at its own assertion"


def copy_repository(copy: Path) -> None:
    """Copy the product and its tests. The bytecode is copied, too, which saves its compilation.

    The files are hard links if possible, so a file of the copy must be replaced, and never written.
    """
    link = os.link if os.stat(ROOT).st_dev == os.stat(copy).st_dev else shutil.copy2
    # Python gives a file of bytecode a temporary name first, which may be gone at any moment.
    ignore = shutil.ignore_patterns("*.pyc.*")
    for name in ("resilient", "launcher", "tests", "docs", "examples"):
        shutil.copytree(ROOT / name, copy / name, ignore=ignore, copy_function=link)
    shutil.copy(ROOT / "pyproject.toml", copy)


def replace_file(path: Path, text: str) -> None:
    """Give a file of the copy another content, and leave the original as it is."""
    path.unlink()
    path.write_text(text)


def run_tests(warm: WarmServer, copy: Path, tests: Sequence[str]) -> tuple[dict[str, str], str]:
    """Return the outcome of each of these tests, and the output of pytest.

    A test has the time limit of a single wait, so it cannot fail by sitting one out. A test of
    whole jobs needs several waits even if all is well.
    """
    log, outcomes = copy / "log.txt", copy / "outcomes.json"
    with log.open("w") as output:
        fds, env = [output.fileno()] * 2, {PID_VARIABLE: os.environ[PID_VARIABLE]}
        pid = warm.fork(f"{__name__}:main", [str(outcomes), *tests], fds, copy, env)
    try:
        wait_until(
            lambda: warm.status_of(pid) is not None,
            "the end of pytest",
            log.read_text,
            timeout_s=WAIT_S * sum(4 if "/jobs/" in test else 1 for test in tests),
        )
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
    path = error.traceback.filter(error)[-1].path
    if path == item.config.rootpath / "tests/components/ranks.py":
        tracebacks = re.split(r"rank \d+ raised:", str(error.value))
        return any(_is_assertion_in(item.path, traceback) for traceback in tracebacks)
    return path == item.path


def _is_assertion_in(path: Path, traceback: str) -> bool:
    """Return whether the traceback of a forked rank ends at an assertion in this file."""
    frames = list(re.finditer(r'File "(.+)", line', traceback))
    own = [frame[1] for frame in frames if "/site-packages/" not in frame[1]]
    if own[-1:] != [str(path)]:
        return False
    return bool(re.search(r"^ *(AssertionError|Failed)\b", traceback[frames[-1].end() :], re.M))


def _enter_copy() -> None:
    """Let all further imports of this repository come from the copy in the working directory."""
    for name in list(sys.modules):
        if name.partition(".")[0] in ("resilient", "resilient_run", "tests"):
            del sys.modules[name]
    logging.getLogger("resilient").handlers.clear()  # or each line would be printed twice
    own = [os.getcwd(), os.path.abspath("launcher")]
    # `tests` is a namespace package, so Python would otherwise join both directories.
    sys.path[:] = own + [its for its in sys.path if Path(its) not in (ROOT, ROOT / "launcher")]
    os.environ["PYTHONPATH"] = os.pathsep.join([*own, os.environ["PYTHONPATH"]])
    # The warm server has done this for most of the heap. A repetition would copy all of it.
    importlib.import_module("resilient_run.core.zygote.hugepages").collapse_heap = lambda: None


def _fork_server() -> psutil.Process:
    """Take the place of `warm.start_server`, whose new interpreter would import torch again."""
    # The module of the copy must count this fork, or a job would get the mark of the server.
    with (
        closing(importlib.import_module("tests.support.warm").WarmServer()) as warm,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
    ):
        os.environ[SOCKET_VARIABLE] = f"resilient-warm-server-{uuid.uuid4().hex}"
        listener.bind(f"\0{os.environ[SOCKET_VARIABLE]}")
        listener.listen()
        fds = [1, 2, listener.fileno()]
        pid = warm.fork(f"{__name__}:serve", [], fds, os.getcwd(), dict(os.environ))
    os.environ[PID_VARIABLE] = str(pid)
    return psutil.Process(pid)


def serve(fd: int) -> Any:
    """Be the warm server of the copy. This returns only in a process that it has forked."""
    listener = socket.socket(fileno=fd)
    select.select([listener], [], [])  # most killers need no server
    _enter_copy()
    server = importlib.import_module("tests.support.warm_server")
    server.import_once()
    call = server.serve(listener)
    module, _, name = call.function.partition(":")
    return getattr(importlib.import_module(module), name)(*call.arguments)


def main(result: str, *tests: str) -> None:
    """Run the tests of the copy in the working directory, and write their outcomes to a file."""
    gc.disable()  # until the tests are collected
    _enter_copy()
    importlib.import_module("tests.support.warm").start_server = _fork_server
    outcomes = Outcomes()
    # The limit of pytest would raise an error in a frame of the test, as an assertion does.
    options = ["--timeout=0", "--tb=short", "--basetemp=tmp"]
    # The search for plug-ins, and the garbage collections of this one, take longer than most tests.
    options += ["--disable-plugin-autoload", "-p", "timeout", "-p", "no:unraisableexception"]
    pytest.main([*options, *tests], plugins=[outcomes])
    Path(result).write_text(json.dumps(outcomes.by_test))
