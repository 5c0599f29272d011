"""A full disk costs messages, journal lines and checkpoints. It never costs the training state."""

import ctypes
import io
import itertools
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from resilient.core import stderr
from resilient.core.protocol.model import Config
from resilient.core.state.disk.checkpoint_catalog import steps_in
from resilient.core.state.disk.checkpoint_reader import load_record
from resilient_run.core.journal.lines import VERSION, Header
from resilient_run.core.journal.writer import JournalWriter
from resilient_run.report.journal import read_journal
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import assert_same_samples, assert_same_state, at_gate, open_gate
from tests.support.forms import slow
from tests.support.incidents import causes_in
from tests.support.waiting import wait_until

SIZE = {"size": "4m", "nr_inodes": "200"}
FSOPEN, FSCONFIG, FSMOUNT = 430, 431, 432  # system calls; these numbers are the same everywhere
SET_STRING, CREATE = 1, 6


@pytest.fixture
def disk() -> Iterator[Path]:
    """A small file system that is mounted nowhere: it is gone when its descriptor is closed."""
    call = ctypes.CDLL(None, use_errno=True).syscall
    context = call(FSOPEN, b"tmpfs", 1)
    if context < 0:
        pytest.skip(f"cannot make a file system: {os.strerror(ctypes.get_errno())}")
    for name, value in SIZE.items():
        call(FSCONFIG, context, SET_STRING, name.encode(), value.encode(), 0)
    call(FSCONFIG, context, CREATE, None, None, 0)
    mount = call(FSMOUNT, context, 1, 0)
    os.close(context)
    assert mount >= 0, os.strerror(ctypes.get_errno())
    yield Path(f"/proc/{os.getpid()}/fd/{mount}")
    os.close(mount)


def fill(disk: Path, *, except_bytes: int = 0) -> Path:
    """Use all space except at most so many bytes, and all names. Return the file that uses it."""
    path = disk / "fill"
    with suppress(OSError), open(path, "wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    os.truncate(path, max(0, path.stat().st_size - except_bytes))
    with suppress(OSError):
        for number in itertools.count():
            (disk / f"name-{number}").touch()
    return path


EVERYTHING = ("--log-dir", "--checkpoint-dir")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("full", "except_bytes"),
    [
        (EVERYTHING, 0),
        (EVERYTHING[:1], 0),
        (EVERYTHING[1:], 0),
        (EVERYTHING, 8192),  # full in the middle of the recovery
        (EVERYTHING, 65536),
    ],
)
def test_a_recovery_on_a_full_disk(
    launch: Callable, unbroken: Callable, disk: Path, tmp_path: Path, full: tuple, except_bytes: int
) -> None:
    places = {option: (disk if option in full else tmp_path) / option for option in EVERYTHING}
    options = [f"{option}={place}" for option, place in places.items()]
    options += ["--redirects=3", "--checkpoint-every=3"]
    job = at_gate(launch, *options, arguments=("--talks",), num_ranks=2)
    (job.out / "logs").symlink_to(places["--log-dir"])
    fill(disk, except_bytes=except_bytes)
    os.kill(job.process.pids()[1], signal.SIGKILL)
    (job.out / "go").touch()
    if "--checkpoint-dir" in full:  # the job keeps its state until a person has freed space
        job.wait_until(lambda: "tries again" in job.output(), "a write that fails")
        for path in [disk / "fill", *disk.glob("name-*"), *disk.rglob("stdout.log")]:
            os.truncate(path, 0)  # the agent keeps the logs open
            path.unlink()
    run = job.wait()
    assert run.code == 0 and steps_in(places["--checkpoint-dir"])[0] == 20, run.text()
    assert all(load_record(places["--checkpoint-dir"], 20, rank) for rank in range(2))
    assert ": rank 1 died" in causes_in(run.stderr)[0], run.text()
    assert_same_state(run, unbroken(num_ranks=2))
    assert_same_samples(run, unbroken(num_ranks=2))
    job.assert_nothing_left()


@pytest.mark.parametrize("is_stopped", [False, slow(True)], ids=["finished", "stopped"])
def test_the_exit_code_says_that_the_last_step_is_not_on_disk(launch, disk, is_stopped) -> None:
    options = (f"--checkpoint-dir={disk}/c", "--checkpoint-every=8", "--spares=0")
    limit = "--shutdown-timeout=3" if is_stopped else "--last-write-timeout=1"
    job = at_gate(launch, *options, limit, num_ranks=1)
    only_one = {".claims", ".lock", "step-00000008", ".after-step-00000008"}
    job.wait_until(lambda: {*os.listdir(disk / "c")} == only_one, "a checkpoint")
    fill(disk)
    if is_stopped:
        job.signal(signal.SIGTERM)
        job.wait_until(lambda: job.process.events("DrainRequested"), "the agent is asked to stop")
    run = open_gate(job)
    assert run.code == 74 and "on disk is 8" in run.stderr, run.text()
    assert steps_in(disk / "c") == [8]


@pytest.mark.slow
def test_a_restart_on_a_full_disk(launcher: Launcher, disk: Path) -> None:
    """torchrun's restarts of an unmodified script need a directory for each attempt."""
    script = launcher.script(
        "import os, pathlib, sys, time\n"
        "rank, attempt = os.environ['RANK'], int(os.environ['TORCHELASTIC_RESTART_COUNT'])\n"
        "pathlib.Path(f'ready{rank}').touch()\n"
        "while not os.path.exists('go'): time.sleep(0.01)\n"
        "print('attempt', attempt, '.' * 9999, flush=True)\n"
        "sys.exit(3 if attempt == 0 else 0)\n"
    )
    options = ("--nproc-per-node", 2, "--max-restarts", 1, "--redirects", 3, "--log-dir", disk)
    run = launcher(*options, script)
    wait_until(lambda: len(list(launcher.base.glob("ready?"))) == 2, "two ranks", run._seen)
    fill(disk)
    (launcher.base / "go").touch()
    assert run.wait() == 0, run.stderr


def test_the_journal_escapes_bytes_that_are_no_text(tmp_path: Path) -> None:
    journal = JournalWriter(str(tmp_path), print)
    journal.begin(Header(VERSION, Config(), 0.0, 0.0, os.fsdecode(b"caf\xe9")))
    journal.close()
    assert read_journal(journal.path).header.script == "caf\\udce9"


def test_the_journal_is_complete_when_there_is_space_again(disk: Path) -> None:
    said: list[str] = []
    journal = JournalWriter(str(disk), said.append)
    filling = fill(disk, except_bytes=4096)
    lines = [f"argument {number}" for number in range(3)]
    for line in lines:
        journal.begin(Header(VERSION, Config(), 0.0, 0.0, line * 200))
    assert len(said) == 1 and "journal" in said[0] and "No space left" in said[0]
    in_memory = read_journal(journal.path, journal.unwritten)
    filling.unlink()
    journal.begin(Header(VERSION, Config(), 0.0, 0.0, "the last line"))
    journal.close()
    assert read_journal(journal.path).header == in_memory.header
    written = (disk / "journal.jsonl").read_text().splitlines()
    assert [line for line in lines if line in "".join(written)] == lines and len(written) == 4


def test_a_message_that_cannot_be_written_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    closed = io.StringIO()
    closed.close()
    with open("/dev/full", "wb", buffering=0) as full:
        streams = [io.TextIOWrapper(full, "utf-8", write_through=True)]
        streams += [io.TextIOWrapper(io.BytesIO(), "ascii"), closed, None]
        for stream in streams:
            monkeypatch.setattr(sys, "stderr", stream)
            stderr.say("größer")
        monkeypatch.undo()
