"""A fault repeats the steps since the newest memory checkpoint, and changes no bit. A stop
repeats none. tests/jobs/equivalence has further kinds of scripts."""

import json
import os
import signal
from pathlib import Path

import pytest
import torch

from tests.jobs.recovery.harness import assert_few_steps_repeated

SCRIPT = Path(__file__).with_name("interval_script.py")
EVERY_TEN = "--memory-checkpoint-every=10"
slow = pytest.mark.slow


@pytest.fixture
def start(launch):
    def start(*options, arguments=(), env=None):
        return launch(*options, script=SCRIPT, arguments=arguments, num_ranks=2, env=env)

    return start


@pytest.fixture
def assert_right(unbroken):
    """Return a function that compares a run with the script on plain torch."""

    def check(run, *arguments):
        assert run.code == 0 and not run.missed and not run.warnings, run.text()
        plain = unbroken("--plain", *arguments, script=SCRIPT, num_ranks=2)
        for name in "final-0.pt", "final-1.pt":
            (*found, seen), (*expected, right) = (
                torch.load(one.out / name, "cpu") for one in (run, plain)
            )
            torch.testing.assert_close(found, expected, rtol=0, atol=0)
            assert seen == right

    return check


def steps_of(run):
    return list(map(int, (run.out / "steps-0.txt").read_text().split()))


def resumed(run):
    return [plan.resume_point.step for plan in run.plans()[1:]]


@pytest.mark.any_device
@pytest.mark.parametrize(
    "arguments",
    [(), pytest.param(("--fsdp",), marks=slow), pytest.param(("--fused",), marks=slow)],
    ids=["ddp", "fsdp", "fused"],
)
def test_a_fault_returns_to_the_newest_copy(start, assert_right, arguments):
    """The faults follow the section, and the task, and come in the second epoch."""
    faults = "kill:rank=1,step=29", "kill:rank=0,step=47,at=after-step", "raise:rank=1,step=76"
    run = start(EVERY_TEN, *(f"--inject={fault}" for fault in faults), arguments=arguments).wait()
    assert_right(run, *arguments)
    assert_few_steps_repeated(run, 29, 47, 76, at_most=10)
    assert resumed(run) != [29, 47, 76], "each step has had a checkpoint"


@pytest.mark.any_device
@pytest.mark.parametrize("arguments", [(), pytest.param(("--fsdp",), marks=slow)], ids=str)
def test_a_signal_loses_no_step(start, assert_right, tmp_path, arguments):
    options = (f"--checkpoint-dir={tmp_path / 'saved'}",)
    job = start(*options, arguments=("--gate=70", *arguments))
    job.wait_until(lambda: len(list(job.out.glob("at-gate-*"))) == 2, "the gate")
    job.signal(signal.SIGTERM)
    job.wait_until(lambda: '"Pause' in (next(job.out.glob("logs/*/journal.jsonl")).read_text()), "")
    (job.out / "go").touch()
    first = job.wait()
    assert first.code == os.EX_TEMPFAIL, first.text()
    second = start(*options, arguments=arguments).wait()
    assert steps_of(first) + steps_of(second) == list(range(1, 101))
    assert_right(second, *arguments)


@slow
@pytest.mark.any_device
@pytest.mark.parametrize("who", [(), ("--stop-rank=1",)], ids=["all", "one"])
def test_the_script_stops_the_job(start, assert_right, tmp_path, who):
    options = (f"--checkpoint-dir={tmp_path / 'saved'}",)
    first = start(*options, arguments=("--stop-at=53", *who)).wait()
    assert first.code == os.EX_TEMPFAIL, first.text()
    last = steps_of(first)[-1]
    assert 53 <= last <= 53 + 16 * len(who)
    second = start(*options).wait()
    assert steps_of(second) == list(range(last + 1, 101))
    assert_right(second)


@slow
@pytest.mark.any_device
def test_an_epoch_that_ends_without_notice_keeps_its_counted_steps(start, assert_right):
    arguments = "--leave-at=37", "--die-after-batches"
    run = start(EVERY_TEN, "--inject=kill:rank=0,step=37,generation=1", arguments=arguments).wait()
    assert resumed(run)[0] == 30
    assert_right(run, "--leave-at=37")


@slow
@pytest.mark.any_device
def test_a_stop_in_a_section_before_the_optimizer_loses_no_step(start, assert_right, tmp_path):
    options = (f"--checkpoint-dir={tmp_path / 'saved'}",)
    job = start(*options, "--shutdown-timeout=15", arguments=("--evaluates", "--gate=70"))
    job.wait_until(lambda: len(list(job.out.glob("at-gate-*"))) == 2, "the gate")
    job.signal(signal.SIGTERM)
    assert (first := job.wait()).code == os.EX_TEMPFAIL, first.text()
    second = start(*options, arguments=("--evaluates",)).wait()
    assert steps_of(second)[0] == 71
    assert_right(second)


@slow
@pytest.mark.any_device
def test_ranks_that_leave_out_different_batches_take_the_same_checkpoints(start, assert_right):
    assert_right(start(arguments=("--skips",)).wait(), "--skips")


@slow
def test_a_fault_does_not_repeat_a_save_that_has_removed_a_file(start, assert_right):
    options = "--memory-checkpoint-every=25", "--inject=kill:rank=1,step=97"
    assert_right(start(*options, arguments=("--rotates",)).wait())


@slow
def test_a_bug_that_comes_again_leaves_the_last_good_step(start, tmp_path):
    run = start(
        EVERY_TEN, f"--checkpoint-dir={tmp_path / 'saved'}", arguments=("--bug-at=57",)
    ).wait()
    assert run.code == 1 and "KeyError: 'a bug'" in run.stderr, run.text()
    run = start(EVERY_TEN, f"--checkpoint-dir={tmp_path / 'saved'}").wait()
    assert run.code == 0 and steps_of(run)[0] == 58, run.text()


COUNTING = """
import collections, json, sys, torch, resilient

calls = collections.Counter()

def count(frame, event, _):
    if event == "call" and frame.f_globals.get("__name__", "").startswith("resilient."):
        calls[frame.f_code.co_qualname] += 1

@resilient.train
def main(job):
    layers = [torch.nn.Linear(4, 4) for _ in range(50)]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    loaders = {"loader": job.loader(torch.ones(1000, 4), 2)} if sys.argv[1] == "loader" else {}
    job.mark_handled("calls")
    job.protect(model=model, optimizer=optimizer, **loaders)

    def make_step(x):
        if job.step in (100, 116):
            sys.setprofile(count if job.step == 100 else None)
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    if loaders:
        for _ in job.epochs(max_steps=120):
            for x in loaders["loader"]:
                make_step(x)
    else:
        for _ in range(job.step, 120):
            make_step(torch.ones(2, 4))
            job.commit()
    if job.rank == 0:
        print(json.dumps(calls))

main()
"""


@pytest.mark.parametrize("loop", ["loader", "commit"])
def test_a_counted_step_reads_no_state_and_has_no_call_for_each_tensor(launch, shared_script, loop):
    options = (
        "--memory-checkpoint-every=40",
        "--spares=0",
        "--shutdown-timeout=1h",
    )  # no step is slow
    run = launch(*options, script=shared_script(COUNTING), arguments=(loop,), num_ranks=2).wait()
    assert run.code == 0, run.text()
    calls = json.loads(run.stdout)
    assert calls["Steps._count"] == 16 and calls["BackwardHooks._hook"] == 2 * 16
    assert not {"WriteWatch.__init__", "RankState.read", "RandomState.read"} & calls.keys()
    # The number of votes depends on the time of a step.
    of_votes = calls["Votes._cast"] * 40
    assert sum(calls.values()) - of_votes < 16 * 450, calls
