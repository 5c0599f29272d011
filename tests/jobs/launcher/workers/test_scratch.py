"""Whoever is killed leaves no file behind: not in the temporary directory, not in shared memory."""

import fcntl
import os
import shutil
import signal
import stat
import tempfile
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from resilient_run.core.zygote import scratch
from tests.jobs.launcher.harness import Launcher, Run, children_of
from tests.support.forms import slow
from tests.support.waiting import ENDLESS_S, wait_until

MANAGED = """
import time, torch, resilient
data = torch.utils.data.TensorDataset(torch.ones(64, 4096))
@resilient.train
def main(job):
    net = torch.nn.parallel.DistributedDataParallel(job.build(lambda: torch.nn.Linear(4096, 1)))
    optimizer = torch.optim.SGD(net.parameters(), lr=1e-9)
    loader = job.loader(data, 4, num_workers=2)
    job.protect(net=net, optimizer=optimizer, loader=loader)
    for epoch in job.epochs():
        for (inputs,) in loader:
            net(inputs).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
if __name__ == "__main__":
    print("imported", flush=True)
    main()
"""

UNMODIFIED = """
import torch
data = torch.utils.data.TensorDataset(torch.randn(64, 4096))
if __name__ == '__main__':
    print("imported", flush=True)
    loader = torch.utils.data.DataLoader(data, batch_size=8, num_workers=2, persistent_workers=True)
    while True:
        for batch in loader:
            pass
"""


@pytest.fixture
def temporary() -> Iterator[Path]:
    """A directory with a short name: sockets are made in it."""
    path = Path(tempfile.mkdtemp(prefix="r-"))
    yield path
    shutil.rmtree(path)


def left_in_shared_memory(pids: Collection[int]) -> list[str]:
    assert pids
    prefixes = "torch_{}_", "sem.mp-{}-", "sem.loky-{}-"
    mine = tuple(prefix.format(pid) for pid in pids for prefix in prefixes)
    return [name for name in os.listdir("/dev/shm") if name.startswith(mine)]


def wait_data_workers(run: Run, temporary: Path, num_ranks: int) -> Path:
    """Wait until data workers of each rank have sent something. Return the job's directory."""

    def ranks() -> set[Path]:
        return {path.parent for path in temporary.glob("resilient-*/*/*") if path.is_socket()}

    run.wait_line("imported", num_ranks)  # this alone takes long where each rank imports torch
    wait_until(lambda: len(ranks()) == num_ranks, "data workers have sockets", run._seen)
    (directory,) = temporary.iterdir()
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    return directory


@pytest.mark.parametrize(
    "options", [(), slow(("--start-method=spawn", "--spares=0"))], ids=["fork", "spawn"]
)
@pytest.mark.parametrize("text", [MANAGED, UNMODIFIED], ids=["managed", "unmodified"])
def test_nothing_is_left_of_a_rank_that_was_killed(
    launch: Launcher, temporary: Path, text: str, options: tuple[str, ...]
) -> None:
    launch.script(text)
    arguments = ("--nproc-per-node", 2, *options, "script.py")
    run = launch(*arguments, env={"TMPDIR": str(temporary)})
    directory = wait_data_workers(run, temporary, 2)
    pids = launch.left()
    pid = run.pids()[1]
    own = next(path for path in directory.iterdir() if path.name == "1")
    os.kill(pid, signal.SIGKILL)
    if text is MANAGED:
        wait_until(lambda: not own.exists(), "its directory is gone")
        wait_until(lambda: run.ask_status()["recoveries"] == 1, "recovered", run._seen)
        pids |= launch.left()
        run.signal(signal.SIGTERM)
        assert run.wait() == 75, run.stderr
    else:
        assert run.wait() == 128 + 9, run.stderr
    assert list(temporary.iterdir()) == []
    assert left_in_shared_memory(pids) == []


@pytest.mark.parametrize("victim", ["agent", "zygote"])
def test_nothing_is_left_of_a_job_that_was_killed(
    launch: Launcher, temporary: Path, victim: str
) -> None:
    launch.script(MANAGED)
    env = {"TMPDIR": str(temporary), "PYTHONHASHSEED": "wrong"}  # so that no new zygote starts
    run = launch("--nproc-per-node", 2, "--outage-timeout=0.1", "script.py", env=env)
    wait_data_workers(run, temporary, 2)
    pids = launch.left()
    os.kill(run.pid if victim == "agent" else children_of(run.pid)[0], signal.SIGKILL)
    run.wait()
    wait_until(lambda: not launch.left(), "all gone", launch.left)
    wait_until(lambda: not list(temporary.iterdir()), "nothing left", lambda: os.listdir(temporary))
    assert left_in_shared_memory(pids) == []


def test_a_path_is_short_enough_for_sockets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    long = tmp_path / ("x" * 90)
    long.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    path = scratch.new_path()
    assert os.path.dirname(path) == "/tmp" and not os.path.exists(path)
    assert len(scratch.of_worker(path, 12345) + "/listener-xxxxxxxx") <= 107


@pytest.mark.security
def test_the_next_job_removes_what_killed_jobs_left(
    temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = time.time()
    monkeypatch.setattr(
        scratch, "time", SimpleNamespace(time=lambda: now_s, monotonic=time.monotonic)
    )
    elsewhere = temporary / "elsewhere"
    elsewhere.mkdir()

    def job(number: int, age_s: float = 60.0) -> Path:
        path = temporary / f"resilient-1-{number:08x}"  # the agent was process 1 of a container
        path.mkdir()
        (path / "0").mkdir()
        (path / "link").symlink_to(elsewhere)
        made_s = now_s - age_s
        os.utime(path, (made_s, made_s))
        return path

    abandoned, alive, is_not_locked_yet = job(0), job(1), job(2, age_s=0.0)
    link = temporary / f"resilient-1-{3:08x}"
    link.symlink_to(elsewhere)
    kept = {elsewhere, alive, is_not_locked_yet, link}
    if os.getuid() == 0:
        others = job(4)
        os.chown(others, 65534, -1)
        kept.add(others)
    lock = os.open(alive, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_SH)
    new = temporary / f"resilient-{os.getpid()}-{5:08x}"
    fd = scratch.make(str(new))
    assert fd >= 0 and not abandoned.exists()
    assert set(temporary.iterdir()) == {new, *kept}
    os.close(fd)
    os.close(lock)


def test_shared_memory_that_a_killed_process_had_just_made(
    temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The moment between making a file and unlinking it, as torch does, cannot be hit at will."""
    directory = temporary / "job"
    own = directory / "3"
    own.mkdir(parents=True)
    pid = os.fork()
    if pid == 0:
        scratch._of_this_worker = str(own)
        scratch.note_this_process()
        Path(f"/dev/shm/torch_{os.getpid()}_1_0").touch()
        signal.pause()
    file = Path(f"/dev/shm/torch_{pid}_1_0")
    try:
        wait_until(file.exists, "the file is there")
        scratch.remove_of_worker(str(own))
        assert file.exists() and own.exists()  # it may still be needed
    finally:
        os.kill(pid, signal.SIGKILL)
    monkeypatch.setattr(scratch, "_WAIT_DEAD_S", ENDLESS_S)
    scratch.remove(str(directory))
    os.waitpid(pid, 0)
    assert not file.exists() and not directory.exists()
