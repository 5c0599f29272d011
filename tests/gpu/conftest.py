"""Fixtures and markers for the GPU tests, and the figures that some of them measure."""

import os
import signal
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from tests.gpu import IS_EMULATED
from tests.jobs.recovery.conftest import launch, launcher, unbroken
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

__all__ = ["launch", "launcher", "unbroken"]  # the fixtures

Figure = Callable[[str, float, str], None]

IS_NEW_BY_DEFAULT = torch.__version__ >= "2.15.0.dev0"
HAS_OLD = torch.__version__ < "2.16.0.dev0"
"""Whether torch still has its old back end for NCCL."""
IS_NEW = not HAS_OLD or os.environ.get("TORCH_DIST_USE_NCCL2", str(int(IS_NEW_BY_DEFAULT))) == "1"
"""Whether "nccl" means the new back end of torch in this run."""
IS_PREVIEW = IS_NEW and not IS_NEW_BY_DEFAULT
"""Whether it is that of torch 2.14, which cannot be revoked and has no flight recorder."""

only_emulated = pytest.mark.skipif(not IS_EMULATED, reason="needs the emulator")
only_hardware = pytest.mark.skipif(IS_EMULATED, reason="needs a real GPU")


def needs_gpus(count: int) -> pytest.MarkDecorator:
    """Skip a test whose ranks cannot share a GPU. Counting the GPUs does not initialise CUDA."""
    return pytest.mark.skipif(torch.cuda.device_count() < count, reason=f"needs {count} GPUs")


@pytest.fixture
def figure(request: pytest.FixtureRequest) -> Figure:
    """Return a function that adds a time or a speed to the report, unless the GPUs are emulated."""

    def report(name: str, value: float, unit: str) -> None:
        if not IS_EMULATED:
            request.node.user_properties.append((name, f"{value:.6g} {unit}".rstrip()))

    return report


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

        def has_ended() -> bool:
            return warm.status_of(pid) is not None

        try:
            wait_until(has_ended, "the end of the code", log.read_text, wakes=warm)
        finally:
            if not has_ended():
                os.killpg(pid, signal.SIGKILL)
        assert warm.status_of(pid) == status, log.read_text()
        return log.read_text()

    return run
