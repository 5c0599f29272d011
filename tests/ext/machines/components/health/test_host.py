"""The readers on this machine, and whatever hangs in them."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from resilient.core import host_memory
from resilient.core.host_memory import memory_cgroups
from resilient_run.ext.machines.health import host as reader
from resilient_run.ext.machines.health.checks import is_fit
from resilient_run.ext.machines.health.host import read_host
from resilient_run.ext.machines.health.host_verdicts import Host, judge
from tests.support.waiting import wait_until


def test_this_machine_is_read_in_time(tmp_path: Path) -> None:
    directory = tmp_path / "not" / "there"
    found = read_host(str(directory))
    assert found.memory_bytes and 0 < (found.memory_free_bytes or 0) <= found.memory_bytes
    assert found.shm_bytes
    assert found.disk is not None and found.disk.write_s is not None and not found.disk.error
    assert list(directory.iterdir()) == [], "the probe is left over"
    again = read_host(str(directory))
    checks = judge(again, found)
    assert is_fit(checks), checks


def test_a_reader_that_hangs_or_fails_is_not_known_and_holds_up_nothing(monkeypatch) -> None:
    is_over = threading.Event()
    monkeypatch.setattr(reader, "_shm", is_over.wait)
    monkeypatch.setattr(reader, "_disk", lambda directory, writes: is_over.wait())
    monkeypatch.setattr(reader, "_oom", lambda: 1 / 0)

    def read() -> Host | None:
        """Return None if the machine was too busy for the other readers."""
        found = read_host("/anywhere", timeout_s=0.3)
        return found if found.memory_bytes else None

    found = wait_until(read, "the other readers answer")
    is_over.set()
    assert (found.shm_bytes, found.oom_kills) == (None, None)
    assert found.disk is not None and found.disk.write_s is None and not found.disk.error


def test_a_directory_that_cannot_be_written_is_said(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    found = read_host(str(tmp_path / "file" / "below"))
    assert found.disk is not None and found.disk.error


def test_a_directory_is_looked_at_without_a_write_while_a_job_runs(tmp_path: Path) -> None:
    found = read_host(str(tmp_path), writes=False).disk
    assert found is not None and found.free_bytes and found.write_s is None and not found.error
    found = read_host(str(tmp_path / "gone"), writes=False).disk
    assert found is not None and found.error and not found.is_needed
    assert not (tmp_path / "gone").exists()


@pytest.mark.parametrize("is_v2", [True, False])
def test_files_in_memory_are_free_memory(tmp_path: Path, monkeypatch, is_v2: bool) -> None:
    """Those that are read again and again, too."""
    names = (
        ("memory.max", "memory.current")
        if is_v2
        else ("memory.limit_in_bytes", "memory.usage_in_bytes")
    )
    for name, value in zip(names, (64 << 20, 63 << 20), strict=True):
        (tmp_path / name).write_text(f"{value}\n")
    prefix = "" if is_v2 else "total_"
    text = f"anon {3 << 20}\n{prefix}inactive_file {10 << 20}\n{prefix}active_file {50 << 20}\n"
    (tmp_path / "memory.stat").write_text(text)
    monkeypatch.setattr(
        host_memory, "memory_cgroups", lambda: [host_memory.Cgroup(tmp_path, is_v2)]
    )
    found = read_host()
    assert (found.memory_bytes, found.memory_free_bytes) == (64 << 20, 61 << 20)


@pytest.mark.parametrize(
    ("of_job", "of_step", "expected_mib"),
    [
        ({"max": 100, "current": 80}, {"max": 100, "current": 10}, (100, 20)),
        ({"max": 120, "current": 90}, {"max": 100, "current": 10}, (100, 30)),
        ({"max": 120, "current": 10}, {"max": 100, "current": 10}, (100, 90)),
        ({"max": 120, "high": 90, "current": 10}, {"current": 10}, (90, 80)),
    ],
)
def test_each_cgroup_around_a_process_counts(tmp_path, monkeypatch, of_job, of_step, expected_mib):
    """The cgroup of a Slurm job also has the files that its batch script has put in /dev/shm."""
    groups = [host_memory.Cgroup(tmp_path / name, True) for name in ("step", "job")]
    for group, values in zip(groups, (of_step, of_job), strict=True):
        group.path.mkdir()
        for name in ("max", "high", "current"):
            text = f"{values[name] << 20}\n" if name in values else "max\n"
            (group.path / f"memory.{name}").write_text(text)
    monkeypatch.setattr(host_memory, "memory_cgroups", lambda: groups)
    assert tuple(size >> 20 for size in host_memory.total_and_free_bytes()) == expected_mib


EATER = "data = bytearray(1)\nwhile True: data += b'x' * (1 << 20)\n"


def test_the_kernel_tells_whom_it_killed_for_memory() -> None:
    """A process in a cgroup of its own that eats more than it may."""
    found = memory_cgroups()
    if os.geteuid() != 0 or not found:
        pytest.skip("needs root and a cgroup for memory")
    group = found[-1].path / f"resilient-test-{os.getpid()}"
    limit = "memory.max" if found[-1].is_v2 else "memory.limit_in_bytes"
    try:
        group.mkdir()
    except OSError as error:
        pytest.skip(f"no cgroup can be made here: {error}")
    try:
        (group / limit).write_text(str(64 << 20))
    except OSError as error:
        group.rmdir()
        pytest.skip(f"no limit can be set here: {error}")
    try:
        enter = f"open('{group}/cgroup.procs', 'w').write('0')\n"
        eater = subprocess.Popen([sys.executable, "-c", enter + "input()\n" + EATER], stdin=-1)
        wait_until(
            lambda: memory_cgroups(str(eater.pid))[0].path == group,
            "the process is in its cgroup",
            eater.poll,
            timeout_s=20,
        )
        assert eater.stdin is not None
        eater.stdin.write(b"\n")
        eater.stdin.close()
        try:
            assert wait_until(eater.poll, "the kernel kills it") == -9
        finally:
            eater.kill()
            eater.wait()
        name = "memory.events" if found[-1].is_v2 else "memory.oom_control"
        assert host_memory._counter(group / name, "oom_kill") == 1
    finally:
        group.rmdir()
