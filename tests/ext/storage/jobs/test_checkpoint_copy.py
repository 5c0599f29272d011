"""Copies of checkpoints in object storage: complete after each kill, enough to continue from."""

import ctypes
import json
import mmap
import os
import random
import re
import shutil
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from resilient.core.places import Place, place_of
from resilient.core.protocol.storage import GIVEN_UP, CheckpointOptions
from resilient.core.state.copies.file_names import tensors_name
from resilient.core.state.disk import checkpoint_reader, checkpoint_retention
from resilient.core.state.disk.checkpoint_catalog import find, folders_in, steps_in
from resilient.core.state.disk.checkpoint_files import INDEX
from resilient.errors import CheckpointCorrupt, ConfigError
from resilient_run.commands import tools
from resilient_run.ext.storage import transfer
from resilient_run.report.journal import find_journal, read_journal
from tests.components.state.copies.test_frozen import Tuning, num_written
from tests.ext.storage.components.places import (
    KINDS,
    content_of,
    flip_byte,
    make_place,
    save,
    value_in,
)
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import SCRIPT, Launch, assert_same_state, at_gate, open_gate
from tests.support.forms import NUM_KILLS, slow
from tests.support.seeds import SEED

KEEP = 2


@pytest.fixture(params=KINDS)
def storage(request: pytest.FixtureRequest) -> Place:
    return make_place(request, request.param)


def upload(directory: Path, storage: Place, keep: int = KEEP) -> None:
    transfer.upload(CheckpointOptions(str(directory), 0, keep), storage)


def download(storage: Place, directory: Path) -> None:
    transfer.download(CheckpointOptions(str(directory), 0), storage)


def downloaded_step(storage: Place, directory: Path) -> int | None:
    """Download to an empty disk, and load the checkpoint."""
    download(storage, directory)
    step = checkpoint_reader.newest_complete(directory)
    assert step is None or value_in(directory, step) == step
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


def test_frozen_parameters_are_uploaded_once(storage, tmp_path: Path, monkeypatch) -> None:
    job, sent, take = Tuning(directory=(disk := tmp_path / "own")), [], type(storage).take

    def noted(place: Place, name: str, file) -> None:
        if "-frozen-" in name and place.parent == storage:
            sent.append(job.step)
        take(place, name, file)

    monkeypatch.setattr(type(storage), "take", noted)
    num_written(job, disk)
    with next(disk.glob("*/*-frozen-*")).open("r+b") as file:
        file.write(b"damage")
    with pytest.raises(CheckpointCorrupt, match=r"-frozen-.* is damaged"):
        upload(disk, storage, 1)
    for step in range(2, 7):
        num_written(job, disk)
        upload(disk, storage, 1)
        ((_, copy),) = folders_in(storage)
        download(storage, tmp_path / str(step))
        job.assert_current(checkpoint_reader.load(tmp_path / str(step), step))
        if step == 4:  # the size stays the same
            flip_byte(copy, next(name for name in copy.names() if "-frozen-" in name))
    assert sent == ([2, 3, 4, 5, 6] if storage.name == "mount" else [2, 5])


def test_uploads_that_are_killed(storage, tmp_path: Path, capsys) -> None:
    disk, dice = tmp_path / "own", random.Random(SEED)

    def run() -> None:
        upload(disk, storage)

    for step in (1, 2):  # from now on, each upload also removes an old copy
        save(disk, step)
        run()
    save(disk, 3)
    num_calls, num_killed, newest = killed(run, sys.maxsize), 0, 3
    for step in range(4, 4 + NUM_KILLS):
        save(disk, step)
        at_call = dice.randint(1, num_calls)
        num_killed += killed(run, at_call) >= at_call
        found = downloaded_step(storage, tmp_path / f"empty-{step}")
        assert found is not None and newest <= found <= step
        newest = found
    assert num_killed > 0
    assert "skipped" not in capsys.readouterr().out
    save(disk, 100)
    run()
    copies = folders_in(storage)
    assert copies[0].step == 100
    assert len(copies) == KEEP, "what was left from killed uploads is removed"


def test_a_checkpoint_that_the_job_removes_during_its_upload(
    storage, tmp_path, monkeypatch
) -> None:
    save(tmp_path / "own", 1)
    take = type(storage).take

    def remove_and_take(*arguments: object) -> None:
        shutil.rmtree(tmp_path / "own", ignore_errors=True)
        take(*arguments)

    monkeypatch.setattr(type(storage), "take", remove_and_take)
    upload(tmp_path / "own", storage)
    assert downloaded_step(storage, tmp_path / "empty") == 1


@pytest.mark.security
def test_damaged_copies_are_skipped(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    storage = place_of(f"file://{tmp_path}/storage")
    for step in (1, 2, 3, 4):
        save(tmp_path / "own", step)
        upload(tmp_path / "own", storage, 4)
    copies = dict(folders_in(storage))
    flip_byte(copies[2], tensors_name(0))
    copies[3].remove("shard-00000.json")
    index = json.loads(copies[4].read(INDEX))
    index["files"]["../../outside"] = [1, 0]
    copies[4].put(INDEX, json.dumps(index).encode())
    storage.put("outside", b"x")
    assert downloaded_step(storage, tmp_path / "empty") == 1
    said = capsys.readouterr().out
    assert "outside the checkpoint: '../../outside'" in said
    assert "shard-00000.safetensors is damaged" in said and "shard-00000.json" in said
    assert sorted(os.listdir(tmp_path)) == ["empty", "own", "storage"]


def test_a_damaged_copy_neither_displaces_an_intact_one_nor_goes(storage, tmp_path: Path) -> None:
    for step in (1, 2):
        save(tmp_path / "own", step)
        upload(tmp_path / "own", storage)
    flip_byte(find(storage, 2).place, tensors_name(0))
    damaged = find(storage, 2).place.read(tensors_name(0))
    assert downloaded_step(storage, tmp_path / "empty") == 1
    for step, expected in (3, [3, 1]), (4, [4, 3]), (5, [5, 4]):
        save(tmp_path / "empty", step)
        upload(tmp_path / "empty", storage)
        assert steps_in(storage) == expected
    assert damaged in content_of(storage).values()


def test_a_storage_with_only_damaged_copies_forbids_step_0(storage, tmp_path: Path) -> None:
    for step in (1, 2):
        save(tmp_path / "own", step)
        upload(tmp_path / "own", storage)
    flip_byte(find(storage, 1).place, tensors_name(0))
    find(storage, 2).place.remove(INDEX)
    before = content_of(storage)
    with pytest.raises(ConfigError, match=r"no checkpoint .*\(tried: step 1, 2\)"):
        download(storage, tmp_path / "empty")
    assert content_of(storage) == before and not os.listdir(tmp_path / "empty")


def test_the_copies_that_a_roll_back_gives_up_are_set_aside(storage, tmp_path: Path) -> None:
    disk = tmp_path / "own"
    for step in (1, 2, 3):
        save(disk, step, value=-step, keep=3)
        upload(disk, storage, 3)
    before = set(content_of(storage).values())
    checkpoint_retention.set_aside(folders_in(disk)[:2], 1)
    (disk / GIVEN_UP).write_text("1\n")
    save(disk, 2)
    upload(disk, storage, 3)
    assert downloaded_step(storage, tmp_path / "empty") == 2 and not (disk / GIVEN_UP).exists()
    assert before <= set(content_of(storage).values())


def test_another_state_of_the_same_step_does_not_pass_for_the_upload(storage, tmp_path) -> None:
    for name, value in ("other", -1), ("own", 5):
        save(tmp_path / name, 5, value=value)
        upload(tmp_path / name, storage)
    assert downloaded_step(storage, tmp_path / "empty") == 5
    other = find(tmp_path / "other", 5).place.read(tensors_name(0))
    assert other in content_of(storage).values()


def test_a_kept_step_that_a_newer_one_has_overtaken_is_uploaded(storage, tmp_path) -> None:
    for step in (2, 3, 4, 5):
        save(tmp_path / "own", step, keep_every=2)
    transfer.upload(CheckpointOptions(str(tmp_path / "own"), 1, 1, 2), storage)
    assert steps_in(storage) == [5, 4, 2]


@pytest.mark.slow
def test_a_job_that_goes_back_uploads_its_result(launch: Callable[..., Launch], tmp_path) -> None:
    options = (f"--checkpoint-dir={tmp_path}/own", f"--checkpoint-copy-to={tmp_path}/storage")
    for more, steps in ((), 3), (("--resume-from=3", "--checkpoint-keep=1"), 5):
        run = launch(*options, *more, arguments=(f"--steps={steps}",), num_ranks=1).wait()
        assert run.code == 0 and steps_in(tmp_path / "storage")[0] == steps, run.text()
    assert find(tmp_path / "storage", 3).place.has("keep")


def test_the_uploads_of_an_earlier_release_are_used_and_stay(storage, tmp_path: Path) -> None:
    """It has named them by the time, and has renamed the index of those that no longer count."""
    for step, index_name in (1, INDEX), (2, f"{INDEX}.given-up"), (3, f"{INDEX}.damaged"):
        save(tmp_path / "own", step, keep_every=1)  # its index has no rule, like an old one
        for name, data in content_of(find(tmp_path / "own", step).place).items():
            name = index_name if name == INDEX else name
            storage.put(f"step-{step:08d}-179800000000000000{step}/{name}", data)
    before = content_of(storage)
    assert downloaded_step(storage, tmp_path / "empty") == 1
    for step in (4, 5, 6):
        save(tmp_path / "empty", step)
        upload(tmp_path / "empty", storage)
    assert steps_in(storage) == [6, 5, 1] and before.items() <= content_of(storage).items()


@pytest.mark.parametrize("is_repaired", [False, slow(True)])
def test_a_failed_last_upload_is_tried_again_and_then_ends_with_74(
    launch: Callable[..., Launch], tmp_path: Path, is_repaired: bool
) -> None:
    storage = tmp_path / "storage"
    options = (f"--checkpoint-dir={tmp_path}/own", f"--checkpoint-copy-to=file://{storage}/run")
    job = at_gate(
        launch, *options, f"--last-write-timeout={600 if is_repaired else 2}", num_ranks=1
    )
    shutil.rmtree(storage)
    storage.touch()
    (job.out / "go").touch()
    job.wait_until(lambda: "tries again" in job.output(), "a failed upload")
    if not is_repaired:
        run = job.wait()
        assert run.code == 74 and "was not copied" in run.stderr, run.text()
    storage.unlink()
    job = job if is_repaired else launch(*options, num_ranks=1)
    assert job.wait().code == 0 and steps_in(storage / "run") == [20], job.output()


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
    assert f"downloading step 3 from {storage}" in run.stderr, run.text()
    assert_same_state(run, unbroken(num_ranks=2))
    assert steps_in(storage)[0] == 20, "the job waits for its last upload"


@pytest.mark.slow
def test_a_job_continues_from_s3(
    s3, launcher: Launcher, unbroken: Callable, tmp_path: Path
) -> None:
    for num_steps in (7, 20):
        disk = tmp_path / f"disk-{num_steps}"
        options = ("--standalone", f"--checkpoint-dir={disk}", f"--checkpoint-copy-to={s3.url}")
        run = launcher(
            *options, SCRIPT, "--out", tmp_path, "--steps", num_steps, env=s3.environment
        )
        assert run.wait() == 0, run.stderr
    assert run.effects("PublishPlan")[0]["plan"]["resume_point"]["step"] == 7, run.stderr
    expected = unbroken(num_ranks=1)
    assert_same_state(replace(expected, out=tmp_path), expected)


def test_a_storage_that_cannot_be_used(launch: Callable[..., Launch], tmp_path: Path) -> None:
    options = (f"--checkpoint-dir={tmp_path / 'disk'}", "--checkpoint-copy-to=file:///proc/x")
    run = launch(*options, num_ranks=1).wait()
    assert run.code == 2, run.text()
    assert re.search("--checkpoint-copy-to /proc/x: .*No such file", run.stderr)


@pytest.mark.slow
def test_the_status_predicts_how_far_a_fault_sets_the_job_back(
    launch: Callable[..., Launch], unbroken, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = [
        f"--checkpoint-dir={tmp_path}/disk",
        f"--checkpoint-copy-to=file://{tmp_path}/bucket",
    ]
    job = at_gate(launch, *options, "--checkpoint-every=7", "--memory-checkpoint-every=3", step=13)

    def show(*command: str) -> str:
        assert tools.main([*command, str(job.out / "logs")]) == 0
        return capsys.readouterr().out

    copies = {"memory": 12, "disk": 7, "bucket": 7}
    job.wait_until(
        lambda: job.process.ask_status("copies")["copies"] == copies, "all copies are complete"
    )
    expected = (
        "latest checkpoints: memory 12, disk 7, bucket 7\n"
        "  if a rank dies: 1 step back (memory)\n"
        "  if all ranks die: 1 step back (memory)\n"
        "  if all nodes are lost: 6 steps back (disk)\n"
        "  if the disk is lost, too: 6 steps back (bucket)\n"
    )
    for command in ("status", "report"):
        assert expected in (shown := show(command)) and "running: 13 steps" in shown, shown
    for pid in job.process.pids().values():
        os.kill(pid, signal.SIGKILL)
    job.wait_until(lambda: job.process.ask_status()["generation"] > 0, "the recovery")
    assert job.process.ask_status("copies")["copies"] == copies
    assert_same_state(open_gate(job), unbroken())
    assert "1 step repeated, from step 12 on" in show("report")
    assert "latest step on disk: 20\nlatest step in the bucket: 20\n" in show("report")
    assert not read_journal(find_journal(str(job.out / "logs"))).damaged_lines
