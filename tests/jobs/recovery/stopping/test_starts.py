"""A job can be stopped, changed and continued. It never loses a training, and never claims one that
it has not saved. The expected states come from plain torch under torchrun."""

import json
import random
import shutil
import signal
from pathlib import Path

import pytest
import torch

from resilient.core.state.copies.part_files import header_bytes
from resilient.core.state.disk import checkpoint_reader
from resilient.core.state.disk.checkpoint_catalog import complete_versions, steps_in
from resilient.core.state.disk.checkpoint_files import INDEX, record_name
from tests.components.state.writing import step_dir
from tests.jobs.recovery.harness import (
    GATE,
    Launch,
    Run,
    assert_same_state,
    at_gate,
    final_state,
    kill_at_once,
    open_gate,
)
from tests.jobs.recovery.stopping import stops
from tests.support.forms import nightly, slow
from tests.support.seeds import SEED
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("starts_script.py")


class Starts:
    """Starts the script again and again with one checkpoint directory, and with these arguments."""

    def __init__(self, launch, references, directory: Path, *arguments: str) -> None:
        self._launch, self._references, self._arguments = launch, references, arguments
        self.directory, self.script = directory, SCRIPT

    def launch(self, settings: dict, *options: str, more=(), env=None) -> Launch:
        arguments = (f"--settings={json.dumps(settings)}", *self._arguments, *more)
        options = (f"--checkpoint-dir={self.directory}", "--spares=0", *options)
        return self._launch(*options, script=self.script, arguments=arguments, num_ranks=2, env=env)

    def __call__(self, settings: dict, *options: str, more=(), code: int = 0) -> Run:
        run = self.launch(settings, *options, more=more).wait()
        assert run.code == code and not run.missed, run.text()
        assert "Traceback" not in run.stderr, run.text()
        return run

    def assert_same_as_torch(self, out: Path, *starts: dict) -> None:
        """Compare the final state of both ranks with that of these starts of plain torch."""
        arguments = ("--torchrun", f"--settings={json.dumps(starts)}", *self._arguments)
        expected = self._references(
            (SCRIPT, arguments), lambda out: torchrun(SCRIPT, f"--out={out}", *arguments)
        )
        for rank in range(2):
            right = final_state(expected / str(len(starts) - 1), rank)
            assert len(right["tensors"]) == 16
            torch.testing.assert_close(final_state(out, rank), right, rtol=0, atol=0)

    def files(self) -> dict[Path, bytes]:
        """Return all files but the one in which each start leaves its own name."""
        paths = (path for path in self.directory.rglob("*") if path.name != "last-call")
        return {
            path: path.read_bytes() for path in paths if not path.is_symlink() and path.is_file()
        }


@pytest.fixture
def start(request, launch, references, tmp_path) -> Starts:
    arguments = ["--fsdp"] if getattr(request, "param", "") == "fsdp" else []
    return Starts(launch, references, tmp_path / "checkpoints", *arguments)


def lines_with(text: str, run: Run) -> list[str]:
    return [line for line in run.stderr.splitlines() if text in line]


# ---------------------------------------------------------------- other settings


def test_a_checkpoint_of_ddp_continues_under_fsdp_and_the_other_way_round(start):
    starts = {"stop_at": 5}, {"stop_at": 14, "other_wrapper": True}, {}
    start(starts[0], code=75)
    runs = [start(starts[1], code=75), start(starts[2], "--inject=kill:rank=0,step=14")]
    assert not [line for run in runs for line in lines_with("changed since", run)]
    start.assert_same_as_torch(runs[-1].out, *starts)


@pytest.mark.parametrize("start", ["ddp", slow("fsdp")], indirect=True)
def test_a_job_continues_with_other_settings_as_torch_does(start):
    first = {"epochs": 1, "stop_at": 5}
    start(first, code=75)
    # Within the epoch, other data would skip or repeat samples.
    before = start.files()
    (line,) = lines_with("num_samples is 80", start({"num_samples": 80}, code=2))
    assert "between two epochs" in line and "new name" in line and start.files() == before
    (line,) = lines_with("optimizer is SGD, but", start({"kind": "SGD"}, code=2))
    assert "that of AdamW" in line and "new name" in line and start.files() == before
    # The fault comes before the new settings are in a checkpoint.
    second = {"epochs": 1, "batch_size": 2, "accumulate": 2, "counts": True}
    second |= {"rate": 0.5, "new_rate": 0.003}
    run = start(second, "--inject=kill:rank=1,step=5")
    (line,) = lines_with("changed since the checkpoint of step 5", run)
    assert "lr is 0.003 and was 0.01" in line, line
    assert 'group["lr"] =' in lines_with("optimizer.lr is 0.5 and was 0.01", run)[0]
    # The script has loaded its best weights at the end. They are not in the checkpoint.
    third = {"epochs": 2, "num_samples": 80}
    run = start(third)
    (line,) = lines_with("changed since the checkpoint of step 12", run)
    for change in ("epochs is 2 and was 1", "num_samples is 80", "counter is not"):
        assert change in line, line
    start.assert_same_as_torch(run.out, first, second, third)


@pytest.mark.slow
def test_the_rate_of_an_epoch_can_be_changed_within_the_epoch(start):
    first, second = {"epoch_rate": 0.02, "stop_at": 15}, {"epoch_rate": 0.004, "new_rate": 0.5}
    start(first, code=75)
    run = start(second)
    assert lines_with("lr is 0.002 and was 0.01", run), run.text()
    start.assert_same_as_torch(run.out, first, second)
    before = start.files()
    run = start({})
    assert lines_with("step 24", run) and lines_with("no step was left", run), run.text()
    assert not lines_with("changed since", run) and start.files() == before
    (line,) = lines_with("under a new name", start({"width": 6}, code=2))
    assert "(6, 4)" in line and start.files() == before
    run = start({}, f"--checkpoint-dir={start.directory / 'step-00000024'}", code=2)
    assert lines_with("single checkpoint", run) and start.files() == before


@pytest.mark.slow
def test_an_older_checkpoint_is_chosen_once_and_no_newer_one_is_lost(start, tmp_path):
    options = ("--checkpoint-keep=10",)
    start({"stop_at": 7}, *options, code=75)
    start({}, *options)
    newest = sorted(data for path, data in start.files().items() if "00024" in str(path))
    run = start({}, "--resume-from=8", code=2)
    assert lines_with("steps (7, 24)", run), run.text()
    # A scheduler repeats the same command after a stop. A script elsewhere gets no new --out.
    start.script, more = shutil.copy(SCRIPT, tmp_path), [f"--out={tmp_path}"]
    settings = {"new_rate": 0.002, "stop_at": 15}
    run = start(settings, "--resume-from=7", more=more, code=75)
    (aside,) = start.directory.glob("set-aside-*")
    assert lines_with(f"(step 24) are now in {aside}", run), run.text()
    run = start(settings, "--resume-from=7", more=more)
    assert run.plans()[0].resume_point.step == 15 and lines_with("back to step 7", run)
    start.assert_same_as_torch(tmp_path, {"stop_at": 7}, {"new_rate": 0.002})
    assert sorted(path.read_bytes() for path in step_dir(aside, 24).rglob("*.*")) == newest


# ---------------------------------------------------------------- bad checkpoints


def flip_weight(checkpoint: Path) -> None:
    path = max(checkpoint.glob("*.safetensors"))
    data = bytearray(path.read_bytes())
    data[header_bytes(data)] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("start", ["ddp", slow("fsdp")], indirect=True)
def test_a_job_never_discards_a_training_by_itself(start, tmp_path):
    start({"stop_at": 3}, code=75)
    start({"stop_at": 6}, code=75)
    older, newer = (step_dir(start.directory, step) for step in (3, 6))
    shutil.copytree(older, tmp_path / "intact")
    flip_weight(newer)
    (older / record_name(1)).write_bytes((older / record_name(0)).read_bytes())
    before = start.files()
    run = start({}, code=2)
    assert lines_with("tried: step 3, 6", run), run.text()
    assert start.files() == before
    shutil.copytree(tmp_path / "intact", older, dirs_exist_ok=True)
    run = start({})
    assert lines_with(f"{newer.name} is skipped: ", run), run.text()
    assert steps_in(start.directory) == [24, 3]
    assert steps_in(start.directory / f"set-aside-after-{older.name}") == [6]
    start.assert_same_as_torch(run.out, {})


@pytest.mark.slow
def test_an_error_of_the_storage_is_not_damage(start):
    """Reading /proc/self/mem at its beginning gives the error EIO."""
    start({"stop_at": 3}, code=75)
    start({"stop_at": 6}, code=75)
    index = step_dir(start.directory, 6) / INDEX
    index.unlink()
    index.symlink_to("/proc/self/mem")
    before = start.files()
    run = start({}, "--outage-timeout=2", code=74)
    assert lines_with("an outage", run), run.text()
    assert lines_with("Input/output error", run) and start.files() == before, run.text()
    assert {plan.resume_point.step for plan in run.plans()} == {6}


@pytest.mark.slow
def test_a_checkpoint_that_proves_damaged_later_gives_way_to_the_one_before(
    launch, unbroken, tmp_path
):
    directory = tmp_path / "checkpoints"
    options = (f"--checkpoint-dir={directory}", "--memory-checkpoint-every=0")
    for steps in (3, 6):
        assert launch(options[0], arguments=(f"--steps={steps}",), num_ranks=2).wait().code == 0
    job = at_gate(launch, *options, num_ranks=2, step=8)  # before the last step of the epoch
    flip_weight(step_dir(directory, 6))
    kill_at_once(job, 0, 1)
    run = open_gate(job)
    assert run.code == 0 and [its.resume_point.step for its in run.plans()] == [6, 6, 3], run.text()
    assert_same_state(run, unbroken(num_ranks=2))


@pytest.mark.slow
@pytest.mark.parametrize("start", ["ddp", "fsdp"], indirect=True)
def test_each_byte_of_a_checkpoint_is_read_once(start):
    """The first start shows what a rank reads besides the checkpoint, such as modules of Python.

    A rank also reads its own shared memory, and does so more often when it waits longer. This can
    add a megabyte, so the checkpoint is much larger.
    """

    def bytes_read(run: Run) -> torch.Tensor:
        return torch.tensor([int((run.out / f"read-{rank}").read_text()) for rank in range(2)])

    usual = bytes_read(start({"width": 2048, "stop_at": 2}, code=75))
    sizes = [path.stat().st_size for path in sorted(start.directory.glob("*/*.safetensors"))]
    assert sum(sizes) > 48 << 20
    more = bytes_read(start({"width": 2048, "stop_at": 3}, code=75)) - usual
    assert more.tolist() == pytest.approx([*sizes, 0][:2], abs=4 << 20)
    options = ("--inject=kill:rank=1,step=5", "--memory-checkpoint-every=1")
    more = bytes_read(start({"width": 2048, "stop_at": 7}, *options, code=75)) - usual
    assert more[1] < 4 << 20, "a recovery from memory has read the checkpoint"


# ---------------------------------------------------------------- stops


@pytest.mark.parametrize("num_stops", [slow(6), nightly(100, timeout_s=1200)])
@pytest.mark.parametrize("start", ["ddp", "fsdp"], indirect=True)
def test_stops_at_random_moments_change_no_bit(start, tmp_path, num_stops):
    settings, out = (
        {"varies": True, "epochs": num_stops * stops.STEPS_PER_STOP // 12 + 1},
        tmp_path / "out",
    )
    stops.stop_again_and_again(
        lambda env: start.launch(settings, more=[f"--out={out}"], env=env),
        out,
        num_stops,
        random.Random(SEED),
    )
    start.assert_same_as_torch(out, settings)


@pytest.mark.parametrize("start", ["ddp", slow("fsdp")], indirect=True)
def test_a_stop_in_an_evaluation_repeats_one_step_without_memory_checkpoints(start):
    start({"stop_in_evaluation": True}, "--memory-checkpoint-every=0", code=75)
    run = start({})
    assert "step 11, from disk" in run.stderr, run.text()
    start.assert_same_as_torch(run.out, {})


@pytest.mark.slow
def test_a_stop_writes_the_memory_checkpoint_if_the_ranks_die(launch, unbroken, tmp_path):
    directory = tmp_path / "checkpoints"
    options = (f"--checkpoint-dir={directory}", "--memory-checkpoint-every=4", "--spares=0")
    job = at_gate(launch, *options, num_ranks=2)
    job.signal(signal.SIGTERM)
    job.wait_until(lambda: job.process.events("DrainRequested"), "the agent is asked to stop")
    kill_at_once(job, 0, 1)
    run = job.wait()
    assert len(steps := steps_in(directory)) == 1, run.text()
    # A slow step gets a checkpoint outside of the interval, and then the stop loses nothing.
    assert run.code == (75 if steps[0] == GATE else 74), run.text()
    run = launch(*options, num_ranks=2).wait()
    assert run.code == 0 and run.plans()[0].resume_point.step == steps[0] > 0, run.text()
    assert_same_state(run, unbroken(num_ranks=2))


@pytest.mark.slow
def test_a_job_begins_again_if_all_ranks_die_before_the_first_copy(launch, unbroken):
    job = at_gate(launch, "--memory-checkpoint-every=0", num_ranks=2, step=8)
    kill_at_once(job, 0, 1)
    run = open_gate(job)
    assert run.code == 0 and [its.resume_point.step for its in run.plans()] == [0, 0], run.text()
    assert "the training begins again" in run.stderr, run.text()
    assert_same_state(run, unbroken(num_ranks=2))


# ---------------------------------------------------------------- sections

SECTIONS_SCRIPT = """
import os, signal, sys, torch, resilient
from tests.support.waiting import wait_at_gate

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    seen = resilient.State(sections=[])
    job.protect(model=model, optimizer=optimizer, seen=seen)
    while job.step < 6:
        model(torch.ones(2)).backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
        for name in {2: "ab", 3: "c", 5: "d"}.get(job.step, ""):
            try:
                with job.section(name):
                    optimizer.param_groups[0]["lr"] /= 2
                    seen.sections.append(f"{name}{job.rank}")
                    if (name, job.rank, job.generation, sys.argv[1]) == ("b", 1, 0, "stop"):
                        os.kill(os.getpid(), signal.SIGKILL)
                    if (name, job.rank, sys.argv[1]) == ("d", 0, "stop"):
                        open("in d", "w").close()
                        wait_at_gate(lambda: False)
                    if (name, job.rank) == ("c", 0):
                        raise KeyError
            except KeyError:
                pass
    print(f"{optimizer.param_groups[0]['lr']} {' '.join(seen.sections)}\\n", end="")
    with job.section("test"):
        model.module.load_state_dict({"weight": torch.zeros(1, 2), "bias": torch.zeros(1)})

main()
"""


def test_a_checkpoint_has_the_sections_that_all_ranks_have_completed(launcher, tmp_path):
    """A rank dies in section b, the script handles an error in c, and a stop interrupts d."""
    directory, script = tmp_path / "checkpoints", launcher.script(SECTIONS_SCRIPT)
    options = ("--standalone", "--nproc-per-node=2", f"--checkpoint-dir={directory}")
    run = launcher(*options, "--checkpoint-every=5", "--memory-checkpoint-every=2", script, "stop")
    wait_until((tmp_path / "in d").exists, "section d", lambda: run.stderr)
    run.signal(signal.SIGTERM)
    assert run.wait() == 75, run.stderr
    assert not list(directory.glob("step-*5")), "a start would leave out the section"
    run = launcher(*options, script, "go on")
    assert run.wait() == 0, run.stderr
    assert sorted(run.stdout.splitlines()) == ["0.0625 a0 b0 c0 d0", "0.0625 a1 b1 c1 d1"]
    assert checkpoint_reader.load(directory, 6).tensors["model.bias"] < -1, "not the last weights"


REWRITTEN_SCRIPT = """
import os, torch, resilient
from torch.distributed.fsdp import fully_shard
from tests.support.waiting import wait_at_gate

@resilient.train
def main(job):
    model = fully_shard(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 6:
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
        if job.step == 5:
            with job.section("evaluation"):
                optimizer.param_groups[0]["lr"] = 0.5
    wait_at_gate(lambda: False)

main()
"""


@pytest.mark.slow
def test_a_checkpoint_has_a_section_after_the_commit_of_its_step(launcher, tmp_path):
    directory, script = tmp_path / "checkpoints", launcher.script(REWRITTEN_SCRIPT)
    run = launcher(
        "--nproc-per-node=2", f"--checkpoint-dir={directory}", "--checkpoint-every=5", script
    )
    wait_until((directory / "step-00000005").exists, "the last name of the folder", run._seen)
    assert [*complete_versions(directory)] == [(5, 1)]
    for shard in range(2):
        (group,) = (
            checkpoint_reader.load(directory, 5, shard).metadata.optimizers["optimizer"].groups
        )
        assert group.hyperparameters["lr"] == 0.5


VOTING_SCRIPT = """
import os, sys, torch, resilient
from torch.distributed.fsdp import fully_shard
from tests.support.waiting import wait_at_gate

def interrupt(protected):
    del protected.confirm
    wait_at_gate(lambda: os.path.exists("stopping" if sys.argv[1:] else "ended"))
    raise RuntimeError("this rank does not learn the result of the vote")

@resilient.train
def main(job):
    model = fully_shard(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    def evaluate():
        optimizer.param_groups[0]["lr"] = 0.5
        if (job.rank, job.generation) == (1, 0):
            protected = job._call.context.protected
            protected.confirm = interrupt.__get__(protected)
    job.every(3, evaluate)
    job.protect(model=model, optimizer=optimizer)
    if job.step:
        print(f"step {job.step}: {optimizer.param_groups[0]['lr']}\\n", end="", flush=True)
    while job.step < 4:
        if job.step == 3:
            open("ended", "w").close()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()

main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("ends", [False, True])
def test_a_task_runs_again_if_one_shard_has_missed_the_vote_after_it(launcher, tmp_path, ends):
    """The job continues with the checkpoint before the task, or writes that one to disk."""
    options = "--nproc-per-node=2", f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    script = launcher.script(VOTING_SCRIPT)
    if ends:
        run = launcher(*options, script, "stop")
        wait_until((tmp_path / "ended").exists, "the end of the section", lambda: run.stderr)
        run.signal(signal.SIGTERM)
        wait_until(lambda: run.events("DrainRequested"), "the agent is asked to stop")
        (tmp_path / "stopping").touch()
        assert run.wait() == 75, run.stderr
    run = launcher(*options, script)
    assert run.wait() == 0, run.stderr
    assert set(run.stdout.splitlines()) == {"step 3: 0.5"}, run.stderr


# ---------------------------------------------------------------- the code after the training

ENDINGS_SCRIPT = """
import copy, sys, torch, resilient

@resilient.train
def main(job, ending):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
    best = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    head = torch.nn.Linear(1, 1)
    more = {"head": head, "of_head": torch.optim.Adagrad(head.parameters())} if job.step else {}
    loader = job.loader(torch.ones(2, 1), 1)
    job.protect(model=model, optimizer=optimizer, loader=loader, **more)
    epochs = job.epochs(2 + job.step)  # as a progress bar keeps it. Only a new limit undoes a break
    for epoch in epochs:
        for x in loader:
            model(x).backward()
            optimizer.step()
            optimizer.zero_grad()
        if ending == "loads":
            optimizer.load_state_dict(best[1])
            model.load_state_dict(best[0])
        break
    model.weight.data.zero_()

main(sys.argv[1])
"""


@pytest.mark.slow
def test_the_last_checkpoint_has_the_last_step_whatever_the_script_does_next(launcher, tmp_path):
    """Each start makes two steps with the gradient 1. The second one adds a module."""
    directory, script = tmp_path / "checkpoints", launcher.script(ENDINGS_SCRIPT)
    for ending, step, weight, momentum in [("loads", 2, -2.5, 1.5), ("writes", 4, -6.125, 1.875)]:
        run = launcher("--standalone", f"--checkpoint-dir={directory}", script, ending)
        assert run.wait() == 0, run.stderr
        saved = checkpoint_reader.load(directory, step).snapshot()
        assert saved.parameters["model.weight"] == weight
        assert saved.states["optimizer.state.model.weight.momentum_buffer"] == momentum
    assert "head is new; of_head is new" in run.stderr, run.stderr


WITHIN_A_STEP = """
import copy, sys, torch, resilient
from torch.distributed.fsdp import fully_shard

@resilient.train
def main(job, leaves, does):
    model = torch.nn.Linear(1, job.world_size, bias=False)
    torch.nn.init.zeros_(model.weight)
    if job.world_size > 1:
        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    best = copy.deepcopy(model.state_dict())
    loader = job.loader(torch.ones(86 if leaves == "after" else 200, 1), 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)

    def end():
        if does != "nothing":
            model.load_state_dict(best) if does == "loads" else model.weight.data.zero_()

    try:
        for epoch in job.epochs(2):
            for x in loader:
                if job.step == 43 and leaves == "returns":
                    return end()
                if job.step == 43:
                    raise KeyError
                model(x).sum(1).mean().backward()
                is_last = job.step == 42
                optimizer.step()
                optimizer.zero_grad()
                if is_last and leaves == "updated":
                    raise KeyError
            raise KeyError
    except KeyError:
        end()

main(*sys.argv[1:])
"""
ENDINGS = [
    *("returns loads", "raises loads", "raises nothing", "raises writes"),
    *("updated nothing", "updated writes", "after nothing", "after writes"),
]


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.parametrize("commits", ["all", "auto"])
@pytest.mark.parametrize(
    ("ending", "num_ranks"),
    [*((ending, 1) for ending in ENDINGS), ("raises loads", 2), ("updated writes", 2)],
)
def test_a_training_that_ends_before_a_step_saves_no_other_weights(
    launcher, tmp_path, commits, ending, num_ranks
):
    """Each of the 43 steps has the gradient 1. The script leaves its loop before an update, after
    an update or after the batches. Two ranks use FSDP2.

    `--commits` is a subject here, because it decides whether step 43 has a checkpoint.
    """
    directory, script = tmp_path / "checkpoints", launcher.script(WITHIN_A_STEP)
    options = (
        f"--nproc-per-node={num_ranks}",
        f"--checkpoint-dir={directory}",
        f"--checkpoint-every={1000 if ending.startswith(('returns', 'raises')) else 43}",
        f"--commits={commits}",
        "--memory-checkpoint-every=10",
    )
    run = launcher("--standalone", *options, script, *ending.split())
    assert run.wait() == (74 if ending.endswith("writes") else 0), run.stderr
    if run.status:
        assert not list(directory.glob("step-*43")), run.stderr
    else:
        for shard in range(num_ranks):
            assert checkpoint_reader.load(directory, 43, shard).tensors["model.weight"] == -43


RATE_OF_STEP = """
import sys, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    loader = job.loader(torch.ones(4, 1), 1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        optimizer.param_groups[0]["weight_decay"] = float(sys.argv[1])
        print("from", job.step)
        optimizer.param_groups[0]["lr"] = 1 / (1 + job.step)
        for x in loader:
            print(optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["weight_decay"])
            if job.step == 1:
                job.stop()
            model(x).backward()
            optimizer.step()
            optimizer.zero_grad()

main()
"""


@pytest.mark.cpu_only
def test_a_rate_that_follows_from_the_newer_step_is_no_new_setting(launch, shared_script, tmp_path):
    script, disk = shared_script(RATE_OF_STEP), f"--checkpoint-dir={tmp_path / 'disk'}"
    runs = [launch(disk, script=script, arguments=(its,), num_ranks=1).wait() for its in "12"]
    outputs = [run.stdout for run in runs]
    assert outputs == ["from 0\n1.0 1.0\n1.0 1.0\n", "from 2\n1.0 2.0\n1.0 2.0\n"]
    (line,) = lines_with("until the next epoch", runs[1])
    assert "lr is 0.3333333333333333 and was 1.0" in line and "weight_decay" not in line
