"""As process 1 of a container the agent leaves no zombies."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.warm import ROOT

SCRIPT = """
import os
from tests.support.waiting import wait_until
reading, writing = os.pipe()
if os.fork() == 0:              # ends at once, and leaves a child behind
    if os.fork() == 0:
        os.setsid()             # out of the worker's process group: nobody kills it
        wait_until(lambda: os.getppid() == 1, "a child of process 1")
        os.write(writing, b"%d" % os.getpid())
        os._exit(0)
    os._exit(0)
os.wait()
orphan = f"/proc/{int(os.read(reading, 20))}"  # also there while the orphan is a zombie
wait_until(lambda: not os.path.exists(orphan), "process 1 buries the orphan", timeout_s=10)
print("no zombies, below process", os.getppid(), flush=True)
"""


@pytest.mark.skipif(os.getuid() != 0, reason="a process-number namespace of its own needs root")
@pytest.mark.slow
def test_process_1_leaves_no_zombies(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    path = os.pathsep.join((str(ROOT), str(ROOT / "launcher")))
    run = subprocess.run(
        ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", sys.executable, "-m",
         "resilient_run.cli", "--standalone", "--log-dir", str(tmp_path / "logs"), str(script)],
        env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True, timeout=60,
        check=False,
    )  # fmt: skip
    assert run.returncode == 0, run.stderr
    assert "no zombies, below process" in run.stdout
