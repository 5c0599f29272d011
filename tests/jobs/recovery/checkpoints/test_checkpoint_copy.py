"""Copies of checkpoints in object storage: complete after each kill, enough to continue from."""

from __future__ import annotations

import ctypes
import importlib.util
import json
import mmap
import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path

import fsspec
import pytest
import torch

from resilient.state.copies import checkpoint_reader, checkpoint_writer
from resilient.state.copies.checkpoint_files import DiskRequest
from resilient_run.checkpoints.upload import INDEX, Storage
from resilient_run.commands import tools
from resilient_run.report.journal import find_journal, read_journal
from tests.components.state.copies.test_frozen import BASE_BYTES, Tuning, num_written
from tests.components.state.writing import part_of
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import SCRIPT, Launch, assert_same_state, at_gate, open_gate
from tests.support.forms import NUM_KILLS, slow
from tests.support.seeds import SEED
from tests.support.waiting import wait_until

KEEP = 2


class S3Server:
    """MinIO on the loopback interface. Its objects are on disk, so they survive a restart."""

    url = "s3://bucket/runs/a"

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = f"127.0.0.1:{free.getsockname()[1]}"

    def start(self) -> None:
        command = [
            "minio",
            "server",
            "--quiet",
            "--address",
            self.address,
            self._directory / "data",
        ]
        environment = {"HOME": str(self._directory), "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
        self._process = subprocess.Popen(command, env={**os.environ, **environment})
        wait_until(self._is_ready, "the S3 server is ready")

    def _is_ready(self) -> bool:
        with suppress(OSError), closing(HTTPConnection(self.address, timeout=10)) as connection:
            connection.request("GET", "/minio/health/cluster")
            return connection.getresponse().status == 200
        return False

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    if not (importlib.util.find_spec("s3fs") and shutil.which("minio")):
        pytest.skip("needs the package s3fs, and the S3 server `minio` in the PATH")
    server, key = S3Server(tmp_path / "s3"), secrets.token_hex(8)
    for name in (
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "MINIO_ROOT_USER",
        "MINIO_ROOT_PASSWORD",
    ):
        monkeypatch.setenv(name, key)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{server.address}")
    fsspec.get_filesystem_class("s3").clear_instance_cache()  # of clients for an earlier server
    try:
        server.start()
        fsspec.filesystem("s3").mkdir("bucket")
        yield server
    finally:
        server.kill()


@pytest.fixture(params=["file", slow("s3")])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """An empty place in a storage."""
    if request.param == "file":
        return f"file://{tmp_path}/storage"
    return request.getfixturevalue("s3").url


def save(directory: Path, step: int) -> None:
    """Write a checkpoint, as a job with one rank does."""
    checkpoint_writer.write_record(directory, step, 0, b"generators")
    part = part_of(step, {"weight": torch.full((100, 100), float(step))})
    checkpoint_writer.save(DiskRequest(str(directory)), part)
    checkpoint_writer.prune(directory, 2)


def downloaded_step(url: str, directory: Path) -> int | None:
    """Download to an empty disk, and load the checkpoint."""
    Storage(url, KEEP).download(directory)
    step = checkpoint_reader.newest_complete(directory)
    if step is not None:
        snapshot = checkpoint_reader.load(directory, step).snapshot()
        assert torch.equal(snapshot.parameters["weight"], torch.full((100, 100), float(step)))
    return step


def killed(function: Callable[[], None], at_call: int) -> int:
    """Call the function in another process, which dies at this one of its calls of C functions.

    Each access to a file or a socket is such a call, and their number does not depend on the load
    of the machine. Return the number of calls, which is less than `at_call` if the function ends.
    """
    num_calls = ctypes.c_int64.from_buffer(mmap.mmap(-1, 8))  # shared with the child

    def count(frame: object, event: str, argument: object) -> None:
        num_calls.value += event == "c_call"
        if num_calls.value >= at_call:
            os.kill(os.getpid(), signal.SIGKILL)

    if (pid := os.fork()) == 0:
        try:
            threading.setprofile(count)
            sys.setprofile(count)
            function()
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) in (0, -signal.SIGKILL)
    return num_calls.value


def test_frozen_parameters_are_uploaded_once(url: str, tmp_path: Path, monkeypatch) -> None:
    job, storage, copies = Tuning(directory=tmp_path / "disk"), Storage(url, 1), []
    put = storage.fs.put

    def counted(paths: list[str], targets: list[str]) -> None:
        copies.append(sum(map(os.path.getsize, paths)) // BASE_BYTES)
        put(paths, targets)

    monkeypatch.setattr(storage.fs, "put", counted)
    num_written(job, tmp_path / "disk")
    with next(tmp_path.glob("disk/*/*-frozen-*")).open("r+b") as file:
        file.write(b"damage")
    with pytest.raises(ValueError, match=r"-frozen-.* is damaged"):
        storage.upload(tmp_path / "disk")
    for step in range(2, 7):
        num_written(job, tmp_path / "disk")
        storage.upload(tmp_path / "disk")
        ((_, copy),) = storage.copies()
        storage.download(tmp_path / str(step))
        job.assert_current(checkpoint_reader.load(tmp_path / str(step), step))
        if step == 4:
            storage.fs.pipe_file(*storage.fs.glob(f"{copy}/*-frozen-*"), b"damaged")
    assert copies == [1, 0, 0, 1, 0]


def test_uploads_that_are_killed(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    disk, dice = tmp_path / "disk", random.Random(SEED)

    def upload() -> None:
        Storage(url, KEEP).upload(disk)

    for step in (1, 2):  # from now on, each upload also removes an old copy
        save(disk, step)
        upload()
    save(disk, 3)
    num_calls, num_killed, newest = killed(upload, sys.maxsize), 0, 3
    for step in range(4, 4 + NUM_KILLS):
        save(disk, step)
        at_call = dice.randint(1, num_calls)
        num_killed += killed(upload, at_call) >= at_call
        found = downloaded_step(url, tmp_path / f"empty-{step}")
        assert found is not None and newest <= found <= step
        newest = found
    assert num_killed > 0
    assert "skipped" not in capsys.readouterr().out
    upload()
    copies = Storage(url, KEEP).copies()
    assert copies[0][0] == 3 + NUM_KILLS
    assert len(copies) == KEEP, "what was left from killed uploads is removed"


@pytest.mark.slow
def test_an_s3_server_that_is_killed(
    s3: S3Server, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch
) -> None:
    """The storage keeps only one checkpoint. The client does not retry, so a kill ends uploads."""
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    disk, storage = tmp_path / "disk", Storage(s3.url, 1)
    storage.fs.retries = 1
    for newest in (1, 2):
        save(disk, newest)
        began_s = time.monotonic()
        storage.upload(disk)
        took_s = time.monotonic() - began_s
    num_failed, dice = 0, random.Random(SEED)
    for step in range(3, 3 + NUM_KILLS):
        save(disk, step)
        with ThreadPoolExecutor() as pool:
            upload = pool.submit(storage.upload, disk)
            time.sleep(dice.uniform(0, 1.5 * took_s))  # the random moment
            s3.kill()
        num_failed += upload.exception() is not None
        if not num_failed and step >= 8:  # the measured upload may have waited for a processor
            took_s /= 2
        s3.start()
        found = downloaded_step(s3.url, tmp_path / f"empty-{step}")
        assert found == step or (found == newest and upload.exception())
        newest = found
    assert num_failed > 0 and "skipped" not in capsys.readouterr().out
    storage.upload(disk)
    assert [step for step, _ in storage.copies()] == [2 + NUM_KILLS]


def test_a_checkpoint_that_the_job_removes_during_its_upload(tmp_path: Path) -> None:
    storage = Storage(f"file://{tmp_path}/storage", KEEP)
    save(tmp_path / "disk", 1)
    put = storage.fs.put

    def remove_and_put(*arguments: object) -> None:
        shutil.rmtree(tmp_path / "disk")
        put(*arguments)

    storage.fs.put = remove_and_put
    try:
        storage.upload(tmp_path / "disk")
    finally:
        del storage.fs.put  # fsspec returns the same object for the same URL
    assert downloaded_step(storage.url, tmp_path / "empty") == 1


@pytest.mark.security
def test_damaged_copies_are_skipped(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    storage, copies = Storage(f"file://{tmp_path}/storage", KEEP), []
    for step in (1, 2, 3, 4):
        save(tmp_path / "disk", step)
        storage.upload(tmp_path / "disk")
        copies.append(Path(storage.copies()[0][1]))
        shutil.copytree(copies[-1], tmp_path / "all" / copies[-1].name)
    copies = [tmp_path / "all" / copy.name for copy in copies]
    data = bytearray((copies[1] / "shard-00000.safetensors").read_bytes())
    data[-1] ^= 1
    (copies[1] / "shard-00000.safetensors").write_bytes(data)
    (copies[2] / "shard-00000.json").unlink()
    index = json.loads((copies[3] / INDEX).read_bytes())
    index["files"]["../../outside"] = [1, 0]
    (copies[3] / INDEX).write_text(json.dumps(index))
    (copies[3].parent / "outside").write_text("x")
    assert downloaded_step(f"file://{tmp_path}/all", tmp_path / "empty") == 1
    said = capsys.readouterr().out
    assert "names a file outside the checkpoint: '../../outside'" in said
    assert "shard-00000.safetensors is damaged" in said and "shard-00000.json" in said
    assert sorted(os.listdir(tmp_path)) == ["all", "disk", "empty", "storage"]


def test_a_damaged_copy_does_not_displace_an_intact_one(tmp_path: Path) -> None:
    storage = Storage(f"file://{tmp_path}/storage", 2)
    for step in (1, 2):
        save(tmp_path / "disk", step)
        storage.upload(tmp_path / "disk")
    (Path(storage.copies()[0][1]) / "shard-00000.safetensors").write_bytes(b"damaged")
    assert downloaded_step(storage.url, tmp_path / "empty") == 1
    save(tmp_path / "empty", 3)
    storage.upload(tmp_path / "empty")
    assert [step for step, _ in storage.copies()] == [3, 1]


@pytest.mark.slow
def test_a_job_on_an_empty_disk_continues(
    launch: Callable[..., Launch], unbroken: Callable, tmp_path: Path
) -> None:
    disk, storage = tmp_path / "disk", tmp_path / "storage"
    options = (f"--checkpoint-dir={disk}", f"--checkpoint-copy-to=file://{storage}")
    job = launch(*options, "--checkpoint-every=3", arguments=("--gate", "5"), num_ranks=2)
    job.wait_until(lambda: list(storage.glob(f"step-*/{INDEX}")), "an upload during the job")
    job.signal(signal.SIGKILL)
    job.wait()
    job.assert_nothing_left()
    shutil.rmtree(disk)
    run = launch(*options, num_ranks=2).wait()
    assert run.code == 0, run.text()
    assert run.effects("PublishPlan")[0]["plan"]["resume_point"]["step"] == 3
    assert "downloading step 3 from file://" in run.stderr, run.text()
    assert_same_state(run, unbroken(num_ranks=2))
    step, copy = Storage(f"file://{storage}", KEEP).copies()[0]
    assert step == 20 and Path(copy, INDEX).exists(), "the job waits for its last upload"


@pytest.mark.slow
def test_a_job_continues_from_s3(
    s3: S3Server, launcher: Launcher, unbroken: Callable, tmp_path: Path
) -> None:
    environment = {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
    for num_steps in (7, 20):
        disk = tmp_path / f"disk-{num_steps}"
        options = ("--standalone", f"--checkpoint-dir={disk}", f"--checkpoint-copy-to={s3.url}")
        run = launcher(*options, SCRIPT, "--out", tmp_path, "--steps", num_steps, env=environment)
        assert run.wait() == 0, run.stderr
    assert run.effects("PublishPlan")[0]["plan"]["resume_point"]["step"] == 7, run.stderr
    expected = unbroken(num_ranks=1)
    assert_same_state(replace(expected, out=tmp_path), expected)


def test_a_storage_that_cannot_be_used(launch: Callable[..., Launch], tmp_path: Path) -> None:
    options = (f"--checkpoint-dir={tmp_path / 'disk'}", "--checkpoint-copy-to=file:///proc/x")
    run = launch(*options, num_ranks=1).wait()
    assert run.code == 2, run.text()
    assert "error: --checkpoint-copy-to file:///proc/x: [Errno 2] No such file" in run.stderr


@pytest.mark.slow
def test_the_status_predicts_how_far_a_fault_sets_the_job_back(
    launch: Callable[..., Launch], unbroken, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = [
        f"--checkpoint-dir={tmp_path}/disk",
        f"--checkpoint-copy-to=file://{tmp_path}/bucket",
    ]
    job = at_gate(launch, *options, "--checkpoint-every=7", "--memory-checkpoint-every=3")

    def show(*command: str) -> str:
        assert tools.main([*command, str(job.out / "logs")]) == 0
        return capsys.readouterr().out

    copies = {"memory": 9, "disk": 7, "bucket": 7}
    job.wait_until(
        lambda: job.process.ask_status("copies")["copies"] == copies, "all copies are complete"
    )
    expected = (
        "newest step in each copy: memory 9, disk 7, bucket 7\n"
        "  if a rank dies: no step is lost\n"
        "  if all ranks die: 1 step back (memory)\n"
        "  if all nodes are lost: 3 steps back (disk)\n"
        "  if the disk is lost, too: 3 steps back (bucket)\n"
    )
    for command in ("status", "report"):
        assert expected in (shown := show(command)) and "running: 10 steps" in shown, shown
    for pid in job.process.pids().values():
        os.kill(pid, signal.SIGKILL)
    job.wait_until(lambda: job.process.ask_status()["generation"] > 0, "the recovery")
    assert job.process.ask_status("copies")["copies"] == copies
    assert_same_state(open_gate(job), unbroken())
    assert "1 step repeated, from step 9 on" in show("report")
    assert "newest step on disk: 20\nnewest step in the bucket: 20\n" in show("report")
    assert not read_journal(find_journal(str(job.out / "logs"))).damaged_lines
