"""Runs a script under plain torchrun, which gives many tests their expected values."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Mapping
from subprocess import PIPE

from tests.support.commands import run
from tests.support.warm import ROOT


def torchrun(
    *arguments: object,
    num_ranks: int = 2,
    env: Mapping[str, str] | None = None,
    timeout_s: float = math.inf,
) -> str:
    """Run torchrun with these further variables to its successful end, and return its stdout."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    command += [f"--nproc-per-node={num_ranks}", *map(str, arguments)]
    variables = {**os.environ, **(env or {})}
    result = run(command, timeout_s=timeout_s, stdout=PIPE, text=True, cwd=ROOT, env=variables)
    assert result.returncode == 0, result.stdout
    return result.stdout
