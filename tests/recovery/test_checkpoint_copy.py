"""Copies of checkpoints in object storage: complete after each kill, enough to continue from."""

from __future__ import annotations

import importlib.util
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import fsspec
import pytest
import torch

from resilient import cli
from resilient.state import checkpoint_writer
from resilient.state.snapshot import StateSnapshot
from resilient_run.checkpoint_copy import MANIFEST, Storage
from tests.recovery.harness import Launch, assert_same_state, at_gate, open_gate

NUM_KILLS = 25

KEEP = 2


@pytest.fixture(params=["file", "s3"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """An empty place in a storage."""
    if request.param == "file":
        yield f"file://{tmp_path}/storage"
        return
    if not all(map(importlib.util.find_spec, ("s3fs", "moto", "flask_cors"))):
        pytest.skip("needs s3fs and an S3 server: pip install s3fs 'moto[server]'")
    environment = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", "0"]
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment.items():
            patch.setenv(name, value)
        server = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        try:
            assert server.stderr is not None
            address = next(line for line in server.stderr if "Running on http" in line).split()[-1]
            patch.setenv("AWS_ENDPOINT_URL", address)
            fsspec.filesystem("s3").mkdir("bucket")
            yield "s3://bucket/runs/a"
        finally:
            server.kill()
            server.wait()


def save(directory: Path, step: int) -> None:
    """Write a checkpoint, as a job with one rank does."""
    checkpoint_writer.write_rng(directory, step, 0, b"generators")
    snapshot = StateSnapshot(step, {}, parameters={"weight": torch.full((100, 100), float(step))})
    checkpoint_writer.save(directory, snapshot, 1)
    checkpoint_writer.prune(directory, 2)


def downloaded_step(url: str, directory: Path) -> int | None:
    """Download to an empty disk, and load the checkpoint."""
    Storage(url, KEEP).download(directory)
    step = checkpoint_writer.newest_complete(directory)
    if step is not None:
        snapshot, _ = checkpoint_writer.load(directory, step, 0)
        assert torch.equal(snapshot.parameters["weight"], torch.full((100, 100), float(step)))
    return step


def killed(function: Callable[[], None], after_s: float) -> bool:
    """Call the function in another process. Return whether this time was too short for it."""
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # ends the process as SIGKILL does
        signal.setitimer(signal.ITIMER_REAL, after_s)
        try:
            function()
        finally:
            os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != 0


def test_uploads_that_are_killed(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    disk = tmp_path / "disk"
    save(disk, 1)
    began_s = time.monotonic()
    Storage(url, KEEP).upload(disk)
    took_s = time.monotonic() - began_s
    newest, num_killed = 1, 0
    for step in range(2, 2 + NUM_KILLS):
        save(disk, step)
        num_killed += killed(lambda: Storage(url, KEEP).upload(disk), random.uniform(0, took_s))
        found = downloaded_step(url, tmp_path / f"empty-{step}")
        assert found is not None and newest <= found <= step
        newest = found
    assert num_killed > 0
    assert "skipped" not in capsys.readouterr().out
    Storage(url, KEEP).upload(disk)
    copies = Storage(url, KEEP).copies()
    assert copies[0][0] == 1 + NUM_KILLS
    assert len(copies) == KEEP, "what was left from killed uploads is removed"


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
    data = bytearray((copies[1] / "__0_0.distcp").read_bytes())
    data[-1] ^= 1
    (copies[1] / "__0_0.distcp").write_bytes(data)
    (copies[2] / "tensors.json").unlink()
    manifest = json.loads((copies[3] / MANIFEST).read_bytes())
    manifest["files"]["../../outside"] = [1, 0]
    (copies[3] / MANIFEST).write_text(json.dumps(manifest))
    (copies[3].parent / "outside").write_text("x")
    assert downloaded_step(f"file://{tmp_path}/all", tmp_path / "empty") == 1
    said = capsys.readouterr().out
    assert "names a file outside the checkpoint: '../../outside'" in said
    assert "__0_0.distcp is damaged" in said and "tensors.json" in said
    assert sorted(os.listdir(tmp_path)) == ["all", "disk", "empty", "storage"]


def test_a_job_on_an_empty_disk_continues(
    launch: Callable[..., Launch], unbroken: Callable, tmp_path: Path
) -> None:
    disk, storage = tmp_path / "disk", tmp_path / "storage"
    options = (f"--checkpoint-dir={disk}", f"--checkpoint-copy-to=file://{storage}")
    job = launch(*options, "--checkpoint-every=3", arguments=("--gate", "5"), num_ranks=2)
    job.wait_until(lambda: list(storage.glob(f"step-*/{MANIFEST}")), "an upload during the job")
    job.signal(signal.SIGKILL)
    job.wait()
    job.assert_nothing_left()
    shutil.rmtree(disk)
    run = launch(*options, num_ranks=2).wait()
    assert run.code == 0, run.text()
    assert run.effects("PublishPlan")[0]["plan"]["resume_point"]["step"] == 3
    assert "downloads checkpoint step-00000003" in run.stderr, run.text()
    assert_same_state(run, unbroken(num_ranks=2))
    step, copy = Storage(f"file://{storage}", KEEP).copies()[0]
    assert step == 20 and Path(copy, MANIFEST).exists(), "the job waits for its last upload"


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
        assert cli.main([*command, str(job.out / "logs")]) == 0
        return capsys.readouterr().out

    copies = {"memory": 9, "disk": 7, "bucket": 7}
    job.wait_until(lambda: job.process.ask_status()["copies"] == copies, "all copies are complete")
    expected = (
        "copies of the state: memory 9, disk 7, bucket 7\n"
        "  if a rank with a replica dies: no step is lost\n"
        "  if all ranks die: 1 step back (memory)\n"
        "  if all nodes are lost: 3 steps back (disk)\n"
        "  if the disk is lost, too: 3 steps back (bucket)\n"
    )
    assert expected in show("status") and expected in show("report")
    for pid in job.process.pids().values():
        os.kill(pid, signal.SIGKILL)
    job.wait_until(lambda: job.process.ask_status()["generation"] > 0, "the recovery")
    assert job.process.ask_status()["copies"] == copies
    assert_same_state(open_gate(job), unbroken())
    assert "1 step repeated, from step 9 on" in show("report")
    assert "newest step on disk: 20\nnewest step in the bucket: 20\n" in show("report")
    assert "note:" not in show("sim", "replay")
