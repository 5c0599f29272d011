"""A step counts only when every rank has run the whole body of the loop, and code that runs again
leaves the files of the script as they would be without a fault."""

import pytest
import torch

from tests.jobs.recovery.harness import assert_few_steps_repeated

SAVES = """
import os, signal, sys, torch, resilient

def save(model, name):
    if os.environ["RANK"] == "0":
        torch.save(model.state_dict(), f"{name}.tmp")
        os.replace(f"{name}.tmp", name)

@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.arange(32.0).view(16, 2) / 32, 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    save(model, "first.pt")
    for phase in ("a", "b"):
        for epoch in job.epochs(1 if phase == "a" else 3):
            if job.rank == 0:
                torch.save(model.state_dict(), f"top-{epoch}.pt")
            for x in loader:
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                if job.step == 5 and job.rank == 0:
                    open("last.pt", "w").close()
                    if "kill" in sys.argv and not job.generation:
                        os.kill(os.getpid(), signal.SIGKILL)
                    torch.save(model.state_dict(), "last.pt")
        save(model, f"phase-{phase}.pt")

main()
"""


def test_the_files_of_the_script_are_those_of_a_job_without_a_fault(
    launch, unbroken, shared_script
):
    """Rank 0 dies in a save. The next fault repeats the saves before the first loop, between the
    loops, and at the top of the epoch."""
    keywords = {"script": shared_script(SAVES), "num_ranks": 2}
    run = launch("--inject=kill:rank=1,step=10", arguments=("kill",), **keywords).wait()
    assert run.code == 0 and not run.warnings, run.text()
    assert_few_steps_repeated(run, None, 10)
    assert run.plans()[1].resume_point.step <= 5, run.text()
    expected = {
        path.name: torch.load(path) for path in unbroken(**keywords).out.parent.glob("*.pt")
    }
    assert len(expected) == 7
    found = {path.name: torch.load(path) for path in run.out.parent.glob("*.pt")}
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


WITHOUT_LOADER = """
import os, signal, sys, torch, resilient

def evaluate(job, kept, place):
    with job.section(place):
        kept.seen.append([place, job.step])
        if job.rank == 1 and not os.path.exists(place):
            os.mkdir(place)
            os.kill(os.getpid(), signal.SIGKILL)

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    kept = resilient.State(seen=[])
    job.protect(model=model, optimizer=optimizer, kept=kept)
    while job.step < 14:
        if job.step in (3, 12):
            evaluate(job, kept, "top")
        optimizer.zero_grad()
        model(torch.ones(2)).backward()
        optimizer.step()
        if job.step == 5:
            evaluate(job, kept, "before")
        job.commit()
        if job.step == 8:
            evaluate(job, kept, "after")
        if job.step == 10 and job.rank == 0 and "bug" in sys.argv:
            raise KeyError("no metric")
    print(f"{kept.seen}\\n", end="")

main()
"""


def test_each_section_of_a_loop_without_a_loader_counts_once(launch, shared_script):
    """A rank dies in each kind of section. The last fault follows a section at the top."""
    options = "--memory-checkpoint-every=4", "--inject=kill:rank=0,step=12,at=optimizer"
    run = launch(*options, script=shared_script(WITHOUT_LOADER), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 5, run.text()
    expected = [["top", 3], ["before", 6], ["after", 8], ["top", 12]]
    assert run.stdout.splitlines() == [str(expected)] * 2, run.text()


FAILED_SECTION = """
import contextlib, os, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 8:
        model(torch.ones(2)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if (job.step, job.generation, job.rank) == (5, 0, 1):
            os.kill(os.getpid(), 9)
        job.commit()
        if job.step == 5:
            with contextlib.suppress(OSError), job.section("upload"):
                optimizer.param_groups[0]["lr"] /= 2
                if job.rank:
                    raise OSError
    print(f"{optimizer.param_groups[0]['lr']}\\n", end="")

main()
"""


@pytest.mark.slow
def test_no_checkpoint_lacks_the_changes_of_a_section_that_has_failed(launch, launcher, tmp_path):
    options = "--commits=all", f"--checkpoint-dir={tmp_path / 'saved'}", "--checkpoint-every=5"
    run = launch(*options, script=launcher.script(FAILED_SECTION), num_ranks=2).wait()
    assert (run.code, run.stdout) == (0, "0.5\n" * 2), run.text()
    assert not (tmp_path / "saved/step-00000005").exists(), run.text()


@pytest.mark.slow
def test_a_bug_after_the_commit_ends_the_job_although_a_checkpoint_is_due(
    launch, shared_script, tmp_path
):
    options = f"--checkpoint-dir={tmp_path / 'saved'}", "--checkpoint-every=5"
    run = launch(*options, script=shared_script(WITHOUT_LOADER), arguments=("bug",), num_ranks=2)
    run = run.wait()
    assert run.code == 1 and "KeyError: 'no metric'" in run.stderr, run.text()
