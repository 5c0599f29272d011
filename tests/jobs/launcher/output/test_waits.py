"""Each long wait of the agent gets a line. Only a helper process that is stuck is given up."""

import fcntl
import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

import pytest

from resilient_run.core.workers.diagnostics import is_stopped
from tests.jobs.launcher.harness import Launcher, Run, children_of, is_alive
from tests.support.forms import slow
from tests.support.waiting import ENDLESS_S, wait_until
from tests.support.warm import WarmServer

COPIES = "--checkpoint-dir=checkpoints", "--checkpoint-copy-to=storage"
WAITS_TWICE = """
import os, resilient
from tests.support.waiting import wait_at_gate

@resilient.train
def main(job):
    pass

wait_at_gate(lambda: os.path.exists("call"))
main()
wait_at_gate(lambda: os.path.exists("end"))
"""


@pytest.fixture(autouse=True)
def impatient(warm: WarmServer, monkeypatch: pytest.MonkeyPatch) -> None:
    fork, main = warm.fork, "tests.jobs.launcher.output.impatient:main"
    monkeypatch.setattr(warm, "fork", lambda _, *rest, **more: fork(main, *rest, **more))


@pytest.fixture
def download_lock(tmp_path: Path) -> Iterator[TextIO]:
    """Block each download, as another node with the same directory would."""
    (tmp_path / "checkpoints").mkdir()
    with open(tmp_path / "checkpoints/.download-lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield lock


def wait_reminded(run: Run, what: str, after_s: float = 0.4) -> None:
    line = f"resilient-run: still waiting after {after_s} s for {what}"
    wait_until(lambda: line in run.stderr, line, run._seen)


@pytest.mark.parametrize("is_frozen", [False, slow(True)])
def test_a_zygote_that_is_stuck_in_its_imports(launch: Launcher, is_frozen: bool) -> None:
    launch.script("print('the script runs')")
    launch.script(f"import time\nprint('imports', flush=True)\ntime.sleep({ENDLESS_S})", "hangs.py")
    run = launch(f"--start-timeout={ENDLESS_S if is_frozen else 1}", "--preload=hangs", "script.py")
    run.wait_line("imports")
    if is_frozen:
        os.kill(children_of(run.pid)[0], signal.SIGSTOP)
    assert run.wait() == 70 and run.stdout == "imports\n", run.stderr
    how = "SIGSTOP" if is_frozen else "1 s (--start-timeout)"
    assert "import torch, hangs" in run.stderr and how in run.stderr


@pytest.mark.slow
def test_a_slow_import_and_an_unmodified_script_may_take_any_time(launch: Launcher) -> None:
    launch.script("import time\ntime.sleep(1)\nprint('the script runs')")
    launch.script("import os\nwhile not os.path.exists('go'): pass", "works.py")
    run = launch("--start-timeout=1", "--preload=works", "script.py")
    line = "resilient-run: still importing torch, works after"
    wait_until(lambda: f"{line} 1.6 s" in run.stderr, line, run._seen)
    (launch.base / "go").touch()
    assert run.wait() == 0 and run.stdout == "the script runs\n", run.stderr
    assert run.stderr.count(f"{line} 0.4 s") == 1 and "train function" not in run.stderr


@pytest.mark.slow
def test_the_waits_of_a_job_from_its_download_to_its_end(launch: Launcher, download_lock) -> None:
    launch.script(WAITS_TWICE)
    run = launch("--spares=0", *COPIES, "script.py")
    wait_reminded(run, "the storage of the checkpoints")
    download_lock.close()
    wait_reminded(run, "the script to call its train function")
    (launch.base / "call").touch()
    wait_reminded(run, "the scripts to end after the training")
    (launch.base / "end").touch()
    assert run.wait() == 0, run.stderr


@pytest.mark.slow
def test_a_transfer_that_is_stuck(launch: Launcher, download_lock) -> None:
    launch.script("pass")
    run = launch("--start-timeout=1", *COPIES, "script.py")
    assert run.wait() == 2, run.stderr
    assert "transfer" in run.stderr and "nothing for 1 s" in run.stderr


@pytest.mark.slow
def test_a_stopped_transfer_ends_with_a_killed_agent(launch: Launcher, download_lock) -> None:
    launch.script("pass")
    run = launch(*COPIES, "script.py")

    def transfers() -> list[int]:
        commands = {pid: Path(f"/proc/{pid}/cmdline") for pid in children_of(run.pid)[1:]}
        return [pid for pid, path in commands.items() if b"download" in path.read_bytes()]

    wait_reminded(run, "the storage of the checkpoints")
    (transfer,) = wait_until(transfers, "the download has begun")
    run.signal(signal.SIGSTOP)  # otherwise the agent would give the transfer up
    os.kill(transfer, signal.SIGSTOP)
    wait_until(lambda: is_stopped(transfer), "the transfer is stopped")
    run.signal(signal.SIGKILL)
    wait_until(lambda: not launch.left(), "all gone", launch.left)


def test_a_child_in_its_own_session_ends_with_a_killed_agent(launch: Launcher) -> None:
    launch.script(
        "import subprocess\n"
        "child = subprocess.Popen(['sleep', 'inf'], start_new_session=True)\n"
        "print(child.pid, flush=True)\n"
        "child.wait()"
    )
    run = launch("script.py")
    child = int(wait_until(lambda: run.stdout, "the child has started"))
    run.signal(signal.SIGKILL)
    wait_until(lambda: not is_alive(child), "its end", launch.left)


@pytest.mark.slow
def test_a_rendezvous_that_does_not_answer(launch: Launcher) -> None:
    launch.script("pass")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"--rdzv-endpoint=127.0.0.1:{silent.getsockname()[1]}"
        run = launch("--nnodes=2", "--rdzv-backend=c10d", endpoint, "script.py")
        wait_reminded(run, "the rendezvous to accept this node")


@pytest.mark.slow
def test_a_file_that_blocks_the_agent_before_it_has_a_zygote(launch: Launcher) -> None:
    """To find a module, the agent imports its package."""
    (launch.base / "package").mkdir()
    os.mkfifo(launch.base / "blocks")
    launch.script("open('blocks')", "package/__init__.py")
    wait_reminded(launch("--module", "package.script"), "the import of torch, and the devices")
