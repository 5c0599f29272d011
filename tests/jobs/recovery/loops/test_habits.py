"""What a fault does to evaluations, sections and output: how often they run, and what the job says.

A habit that only has to keep its bits, or to be refused, is a row of tests/jobs/equivalence.
"""

from pathlib import Path

import pytest

from tests.jobs.recovery.harness import assert_few_steps_repeated, assert_same_state

SCRIPT = Path(__file__).with_name("evaluating_script.py")


def test_only_the_evaluations_after_the_checkpoint_are_made_again(launch, unbroken):
    expected = unbroken(script=SCRIPT, num_ranks=2)
    run = launch("--inject=kill:rank=1,step=10", script=SCRIPT, num_ranks=2).wait()
    assert run.code == 0, run.text()
    assert_few_steps_repeated(run, 10)
    repeated = [step for step in (4, 8) if step >= run.plans()[1].resume_point.step]
    for one, steps in (expected, [4, 8, 12]), (run, [4, 8, *repeated, 12]):
        told = [(one.out / f"evaluated-{rank}").read_text().splitlines() for rank in range(2)]
        assert told == [[f"{step} 26" for step in steps]] * 2  # each rank reads half of the samples
    assert_same_state(run, expected)


@pytest.mark.slow
def test_a_mistake_in_an_evaluation_ends_the_job(launch):
    """The evaluation runs again, and fails again at the same step."""
    run = launch(script=SCRIPT, arguments=("--broken",), num_ranks=2).wait()
    assert run.code == 1, run.text()
    assert "raised AttributeError: no such metric" in run.stderr, run.text()
    assert max(plan.resume_point.step for plan in run.plans()) < 4, run.text()


OUTPUT = """
import builtins, logging, os, sys, torch, resilient
from torch.nn.parallel import DistributedDataParallel as DDP

def set_up(rank):
    os.makedirs("results", exist_ok=True)
    os.chdir("results")
    handler = logging.FileHandler(f"{os.environ['LOCAL_RANK']}.log")
    logging.getLogger("train").addHandler(handler)
    show = print
    builtins.print = lambda *words: show(*words, flush=True) if rank == 0 else None
    if rank:
        sys.stdout = open(os.devnull, "w")

@resilient.train
def main(job):
    set_up(job.rank)
    model = DDP(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.utils.data.TensorDataset(torch.ones(64, 4)), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for (x,) in loader:
            logging.getLogger("train").error(f"step {job.step}")
            model(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        print("the end of rank", job.rank)
        sys.stdout.write(f"also written by rank {job.rank}\\n")

os.chdir(os.path.dirname(__file__))
main()
"""


def test_the_output_after_a_fault_is_that_of_the_new_ranks(launch, tmp_path):
    """Rank 0 is lost for good. So rank 1, which did not print before, is now rank 0."""
    script = tmp_path / "output.py"
    script.write_text(OUTPUT)
    run = launch("--replace=no", "--inject=kill:rank=0,step=4", script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert "the end of rank 0\nalso written by rank 0\n" in run.stdout, run.text()
    assert {path.name for path in (tmp_path / "results").iterdir()} == {"0.log", "1.log"}
    steps = (tmp_path / "results" / "1.log").read_text().splitlines()
    assert steps[-2:] == ["step 6", "step 7"], steps


MOVES = """
import multiprocessing, os, torch, resilient
os.makedirs("results", exist_ok=True)
os.chdir("results")
@resilient.train
def main(job):
    multiprocessing.set_start_method("fork")  # possible only once in a process
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.utils.data.TensorDataset(torch.ones(32, 1)), 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for x, in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    return job.step
print(f"steps: {main()}\\n", end="")  # in one piece
"""


@pytest.mark.slow
def test_the_script_is_found_after_it_has_changed_its_directory(launcher, launch):
    """Each rank continues in a new process. The path of the script is relative."""
    launcher.script(MOVES)
    run = launch("--inject=kill:rank=1,step=3", script="script.py", num_ranks=2).wait()
    assert run.code == 0 and not run.missed and run.stdout.count("steps: 8") == 2, run.text()


VALIDATED = """
import os, signal, numpy, torch, resilient
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

@resilient.train
def main(job):
    rank = job.rank
    model = DDP(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.utils.data.TensorDataset(torch.ones(64, 4)), 4)
    stats, noise = resilient.State(num_validations=0), numpy.random.default_rng(0)
    job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats, noise=noise)
    for epoch in job.epochs(2):
        for (x,) in loader:
            (model(x).mean() * noise.random()).backward()
            optimizer.step()
            optimizer.zero_grad()
            if (job.step + 1) % 3 == 0:
                with job.section("validation"):
                    dist.all_reduce(torch.ones(1))
                    stats.num_validations += 1
                    if rank == 0 and stats.num_validations == 2 and job.generation == 0:
                        dist.recv(torch.ones(1))  # rank 1 is at the end of its section
                        os.kill(os.getpid(), signal.SIGKILL)
                    if rank == 1 and stats.num_validations == 2 and job.generation == 0:
                        dist.send(torch.ones(1), 0)
    return stats.num_validations

print(f"rank {os.environ['RANK']}: {main()} validations\\n", end="", flush=True)
"""


def test_an_interrupted_section_runs_again_and_counts_once(launch, tmp_path):
    """Rank 0 dies in a validation that rank 1 has completed."""
    script = tmp_path / "validated.py"
    script.write_text(VALIDATED)
    run = launch(script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    for rank in range(2):
        assert f"rank {rank}: 5 validations\n" in run.stdout, run.text()


ALONE = """
import torch, resilient
from torch.nn.parallel import DistributedDataParallel as DDP

@resilient.train
def main(job):
    model = DDP(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 6:
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        job.commit()
        if job.step == 3 and job.rank == 0:
            with job.section("save", timeout_s=1):
                pass

main()
"""


@pytest.mark.cpu_only
def test_a_section_of_one_rank_is_named_and_ends_the_job(launch, tmp_path):
    script = tmp_path / "alone.py"
    script.write_text(ALONE)
    run = launch(script=script, num_ranks=2).wait()
    assert run.code == 1, run.text()
    assert "different places: rank 0 at alone.py:15," in run.stderr, run.text()
