"""Runs a script under plain torchrun, which gives many tests their expected values."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping

from tests.support.warm import ROOT


def torchrun(
    *arguments: object,
    num_ranks: int = 2,
    env: Mapping[str, str] | None = None,
    timeout_s: float | None = None,
) -> str:
    """Run torchrun with these further variables to its successful end, and return its stdout."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    command += [f"--nproc-per-node={num_ranks}", *map(str, arguments)]
    variables = {**os.environ, **(env or {})}
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT, env=variables) as process:
        try:
            output = process.communicate(timeout=timeout_s)[0].decode()
        finally:
            # The test may time out. SIGKILL, which `subprocess.run` sends, would leave the ranks.
            process.terminate()
    assert process.returncode == 0, output
    return output
