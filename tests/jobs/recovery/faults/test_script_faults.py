"""A fault that the script causes ends the job, and no slot is blamed for it. A script that stops by
itself loses no batch."""

import re

import pytest

from tests.support.forms import slow

SCRIPT = """
import ctypes, os, sys, time, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.arange(24.0).view(24, 1) / 24, batch_size=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for x in loader:
            if job.step == 5:
                BEFORE
            model(x).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if job.step == 5:
                torch.distributed.barrier()
                AFTER
    if job.rank == 0:
        print(job.step, model.module.weight.item(), flush=True)

torch.manual_seed(0)
main()
"""
LINE = SCRIPT.splitlines().index("                BEFORE") + 1


def script_with(before: str = "pass", after: str = "pass") -> str:
    """Return the script, with these lines before and after its step 5."""
    return SCRIPT.replace("BEFORE", before).replace("AFTER", after)


@pytest.mark.parametrize(
    ("line", "how"),
    [
        ("job.rank == 1 and os.abort()", "died (SIGABRT)"),
        slow("ctypes.string_at(0)", "died (SIGSEGV)"),
        slow("job.rank == 1 and os._exit(3)", "exited with 3"),
    ],
)
def test_the_same_crash_twice_ends_the_job(launch, launcher, line, how):
    options = ("--min-world-size=1", "--memory-checkpoint-every=2")
    run = launch(*options, script=launcher.script(script_with(line)), num_ranks=2).wait()
    # If all ranks crash, the second crash may come only in a process that has escaped the first.
    assert run.code == 1 and run.generations in ((2,) if "rank" in line else (2, 3)), run.text()
    assert re.search(rf"FAILED at step 5: rank \d .*{re.escape(how)}", run.stderr), run.text()
    assert re.search("same crash .*step 5", run.stderr), run.text()
    assert (f"crashed at script.py:{LINE} in main" in run.stderr) == ("SIG" in how), run.text()
    assert not run.effects("ExcludeSlot") and "hardware" not in run.stderr, run.text()


@pytest.mark.slow
def test_deaths_that_follow_the_rank_to_another_slot_end_the_job(launch, launcher):
    script = launcher.script(script_with("job.rank == 1 and os.kill(os.getpid(), 9)"))
    run = launch("--min-world-size=1", script=script, num_ranks=3).wait()
    assert run.code == 1 and "not the hardware" in run.stderr, run.text()
    assert len(run.effects("ExcludeSlot")) == 1, run.text()


@pytest.mark.slow
def test_a_hang_that_returns_ends_the_job_before_the_timeout_of_the_first_step(launch, launcher):
    options = ("--hang-timeout=2", "--interrupt-timeout=1", "--first-step-timeout=3600")
    script = launcher.script(script_with("job.rank == 1 and time.sleep(3600)"))
    run = launch(*options, script=script, num_ranks=2).wait()
    assert run.code == 1 and run.generations in (2, 3), run.text()  # one may be a false alarm
    assert re.search("hung twice .*step 5", run.stderr), run.text()


@pytest.mark.slow
@pytest.mark.parametrize(("line", "code"), [("return job.stop()", 75), ("sys.exit(99)", 99)])
def test_the_next_start_trains_on_the_batches_that_the_script_has_left(
    launch, shared_script, unbroken, tmp_path, line, code
):
    option = f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    whole, leaving = shared_script(script_with()), shared_script(script_with(after=line))
    more = ["--memory-checkpoint-every=1"] if "exit" in line else []  # an exit commits no step
    first = launch(option, *more, script=leaving, num_ranks=2).wait()
    assert (first.code, first.stdout) == (code, ""), first.text()
    second = launch(option, script=whole, num_ranks=2).wait()
    assert re.search("continuing from step [56], from disk", second.stderr), second.text()
    assert second.stdout == unbroken(script=whole, num_ranks=2).stdout != "", second.text()
