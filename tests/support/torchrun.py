"""Runs a script under plain torchrun, which gives many tests their expected values.

The agent of torchrun is forked from the warm server, and it forks its ranks. So no process imports
torch. The server has also imported modules of `resilient`, but these imports change nothing in
torch. tests/jobs/equivalence does not rely on this, and uses an interpreter without them.
"""

import math
import os
import signal
import tempfile
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.waiting import wait_until
from tests.support.warm import ROOT, WarmServer


def run_agent(command: list[str]) -> None:
    """Run torchrun in this process. Its ranks keep their gloo back ends, because plain torch can
    hang in their destructor on a busy machine. This changes nothing that the ranks compute."""
    from torch import multiprocessing
    from torch.distributed.run import main

    from resilient.core.torch_private.gloo import keep_back_ends

    keep_back_ends(True)
    multiprocessing.start_processes = partial(_start_together, multiprocessing.start_processes)
    main(command)


def _start_together(start_processes: Callable[..., Any], fn: Callable[..., None], **options: Any):
    """Let no rank begin before all are forked.

    Otherwise an early rank connects to the agent's store, whose thread then resolves its address. A
    rank that is forked at this moment inherits the resolver's lock, and waits for it for ever.
    """
    read_end, write_end = os.pipe()

    def run_rank(*arguments: Any) -> None:
        os.close(write_end)
        os.read(read_end, 1)  # this returns when all processes have closed the other end
        os.close(read_end)
        fn(*arguments)

    try:
        return start_processes(run_rank, **options)
    finally:
        os.close(write_end)
        os.close(read_end)


def torchrun(
    *arguments: object,
    num_ranks: int = 2,
    env: Mapping[str, str] | None = None,
    timeout_s: float = math.inf,
) -> str:
    """Run torchrun with these further variables to its successful end, and return its stdout.

    The script imports its neighbours by their full names, because its folder is not in `sys.path`.
    """
    command = ["--standalone", f"--nproc-per-node={num_ranks}", "--run-path", "--start-method=fork"]
    command += map(str, arguments)
    with (
        closing(WarmServer()) as warm,
        tempfile.NamedTemporaryFile() as stdout,
        tempfile.NamedTemporaryFile() as stderr,
    ):
        fds = [stdout.fileno(), stderr.fileno()]
        pid = warm.fork(f"{__name__}:run_agent", [command], fds, ROOT, env)

        def has_ended() -> bool:
            return warm.status_of(pid) is not None

        def output() -> str:
            return Path(stdout.name).read_text() + Path(stderr.name).read_text()

        try:
            wait_until(has_ended, "torchrun ends", output, timeout_s, warm)
            assert warm.status_of(pid) == 0, output()
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            raise
        return Path(stdout.name).read_text()
