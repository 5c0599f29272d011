"""Fixtures and markers for the GPU tests, and the figures that some of them measure."""

from __future__ import annotations

import json
import os
import platform
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.gpu import IS_EMULATED
from tests.jobs.recovery.conftest import launch, launcher, unbroken
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

__all__ = ["launch", "launcher", "unbroken"]  # the fixtures

FIGURES_VARIABLE = "RESILIENT_FIGURES"
Figure = Callable[[str, float, str], None]

only_emulated = pytest.mark.skipif(not IS_EMULATED, reason="needs the emulator")
only_hardware = pytest.mark.skipif(IS_EMULATED, reason="an emulated GPU has no meaningful speed")
_figures: list[tuple[str, float, str]] = []


def needs_gpus(count: int) -> pytest.MarkDecorator:
    """Skip a test if there are fewer GPUs. Counting them does not initialise CUDA."""
    return pytest.mark.skipif(torch.cuda.device_count() < count, reason=f"needs {count} GPUs")


@pytest.fixture
def figure(request: pytest.FixtureRequest) -> Figure:
    """Return a function that reports a time or a speed, unless the GPUs are emulated."""
    case = request.node.callspec.id if hasattr(request.node, "callspec") else ""

    def report(name: str, value: float, unit: str) -> None:
        if not IS_EMULATED:
            _figures.append((f"{name} [{case}]" if case else name, value, unit))

    return report


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: Any) -> None:
    if not _figures:
        return
    terminalreporter.section("figures")
    about = f"{_machine()}, torch {torch.__version__}, Python {platform.python_version()}"
    terminalreporter.write_line(f"machine: {about}")
    for name, value, unit in _figures:
        terminalreporter.write_line(f"figure: {name} {value:.6g} {unit}")
    path = os.environ.get(FIGURES_VARIABLE)
    if path:
        rows = [{"name": name, "value": value, "unit": unit} for name, value, unit in _figures]
        Path(path).write_text(json.dumps({"machine": about, "figures": rows}, indent=1))


def _machine() -> str:
    count = torch.cuda.device_count()
    return f"{count} x {torch.cuda.get_device_name(0)}" if count else f"{os.cpu_count()} CPUs"


@pytest.fixture
def python(warm: WarmServer, tmp_path: Path) -> Callable[..., str]:
    """Return a function that runs code in a process that has not initialised CUDA yet.

    The code can use os, pytest, signal and torch. The function checks the exit status, and returns
    the output.
    """

    def run(code: str, status: int = 0) -> str:
        program = f"import os, pytest, signal, torch\n{textwrap.dedent(code)}"
        log = tmp_path / "python.txt"
        with open(log, "w") as file:
            pid = warm.fork("builtins:exec", [program, {}], [file.fileno()] * 2)
        wait_until(lambda: warm.status_of(pid) is not None, "the end of the code", log.read_text)
        assert warm.status_of(pid) == status, log.read_text()
        return log.read_text()

    return run
