"""As process 1 of a container the agent leaves no zombies, and obeys SIGTERM."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.support import commands
from tests.support.calls import wait_result
from tests.support.waiting import wait_until
from tests.support.warm import ROOT

SCRIPT = """
import os
from tests.support.waiting import wait_at_gate
reading, writing = os.pipe()
if os.fork() == 0:              # ends at once, and leaves a child behind
    if os.fork() == 0:
        os.setsid()             # out of the worker's process group: nobody kills it
        wait_at_gate(lambda: os.getppid() == 1)
        os.write(writing, b"%d" % os.getpid())
        os._exit(0)
    os._exit(0)
os.wait()
orphan = f"/proc/{int(os.read(reading, 20))}"  # also there while the orphan is a zombie
print("the orphan ends", flush=True)
wait_at_gate(lambda: not os.path.exists(orphan))
print("no zombies, below process", os.getppid(), flush=True)
"""

UNSHARE = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def may_make_namespaces() -> None:
    if not shutil.which("unshare") or commands.run([*UNSHARE, "true"]).returncode != 0:
        pytest.skip("a namespace of process numbers needs unshare, and root with CAP_SYS_ADMIN")


@contextmanager
def as_process_1(script_text: str, directory: Path) -> Iterator[subprocess.Popen[str]]:
    """Start resilient-run in a namespace of its own. The process is that of `unshare`."""
    script = directory / "script.py"
    script.write_text(script_text)
    path = os.pathsep.join((str(ROOT), str(ROOT / "launcher")))
    with subprocess.Popen(
        [*UNSHARE, sys.executable, "-m", "resilient_run", "--standalone",
         "--log-dir", str(directory / "logs"), str(script)],
        env={**os.environ, "PYTHONPATH": path}, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            process.kill()


def test_process_1_leaves_no_zombies(tmp_path: Path) -> None:
    with as_process_1(SCRIPT, tmp_path) as process:
        assert process.stdout is not None
        lines = (line for line in process.stdout if "orphan" in line or "zombies" in line)
        assert "the orphan ends" in wait_result(next, lines, "", timeout_s=60)
        assert "no zombies, below process" in wait_result(next, lines, "", timeout_s=10)
        printed, _ = commands.communicate(process, 60)
    assert process.returncode == 0, printed


def test_process_1_obeys_sigterm_during_its_imports(tmp_path: Path) -> None:
    with as_process_1("print('the script runs')", tmp_path) as process:
        wait_until(psutil.Process(process.pid).children, "process 1 exists")
        (agent,) = psutil.Process(process.pid).children()
        maps = Path(f"/proc/{agent.pid}/maps")
        wait_until(lambda: "libtorch" in maps.read_text(), "it imports torch")
        agent.send_signal(signal.SIGTERM)
        printed, _ = commands.communicate(process, 60)
    assert process.returncode == 143 and "the script runs" not in printed, printed
