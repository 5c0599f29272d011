"""The set-up draws the same numbers in each process that gets a rank, and in a later start. The
job notices if the set-up gives the loader other data nevertheless."""

import random
from collections import defaultdict

import pytest

from tests.jobs.recovery.harness import Run
from tests.support.forms import slow

SCRIPT = """
import random, sys, numpy, torch, resilient
from torch.nn.parallel import DistributedDataParallel as DDP

numpy.random.rand(1000), torch.rand(3)  # numbers of the preamble are no seed
if "seeded" in sys.argv:
    random.seed(7), torch.cuda.manual_seed_all(7)

@resilient.train
def main(job):
    drawn = f"{random.random()} {numpy.random.rand()} {torch.rand(1, dtype=float).item()}"
    drawn += f" {torch.rand(1, dtype=float, device=job.device).item()}"
    print(f"drawn {job.rank} {drawn}\\n", end="", flush=True)
    model = DDP(torch.nn.Linear(4, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    while job.step < int(sys.argv[1]):
        model(torch.ones(4, device=job.device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()

main()
"""


def drawn_in(*runs: Run) -> list[tuple[float, ...]]:
    """Return the numbers of each rank, and check that all its calls have drawn the same."""
    by_rank = defaultdict(set)
    for run in runs:
        assert run.code == 0 and run.generations == 2, run.text()
        for _, rank, *numbers in map(str.split, run.stdout.splitlines()):
            by_rank[rank].add(tuple(map(float, numbers)))
    assert [len(its) for its in by_rank.values()] == [1, 1], by_rank
    return [by_rank[rank].pop() for rank in "01"]


@pytest.mark.any_device
def test_the_first_random_state_belongs_to_the_rank(launch, shared_script, tmp_path, device):
    def run(*options: str, arguments: tuple[str, ...]) -> Run:
        script = shared_script(SCRIPT)
        return launch(*options, script=script, arguments=arguments, num_ranks=2).wait()

    disk, kill = f"--checkpoint-dir={tmp_path / 'disk'}", "--inject=kill:rank=0,step="
    first = run(disk, f"{kill}2", arguments=("4",))
    zero, one = drawn_in(first, run(disk, f"{kill}6", arguments=("8",)))
    other_zero, other_one = drawn_in(run(f"{kill}2", "--replace=no", arguments=("4", "seeded")))
    assert other_zero[0] == other_one[0] == random.Random(7).random()
    is_seeded = other_zero[3] == other_one[3]
    assert is_seeded == (device == "cuda"), "the seed of the GPU holds"
    assert len({*zero, *one, *other_zero, *other_one}) == 15 - is_seeded, "all other numbers differ"


SPLIT = """
import os, sys, torch, resilient
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler

@resilient.train
def main(job):
    seed = [job.rank if "rank" in sys.argv else os.getpid()]  # as if it came from the clock
    if "shared" in sys.argv:
        torch.distributed.broadcast_object_list(seed)
    draw = torch.Generator().manual_seed(seed[0])
    data, _ = torch.utils.data.random_split(torch.ones(40, 4), [16, 24], draw)
    model = DDP(torch.nn.Linear(4, 1))
    own = DataLoader(data, 2, sampler=DistributedSampler(data))
    loader = job.loader(own) if "sampler" in sys.argv else job.loader(data, 2)
    optimizer = torch.optim.SGD(model.parameters())
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

main()
"""


@pytest.mark.cpu_only
@pytest.mark.parametrize(
    ("seed", "code", "words"),
    [
        ("shared", 2, "data has other samples or another order"),
        slow("rank", 2, "the ranks have given loader different data"),
        slow("own sampler", 2, "data has other samples or another order"),
        slow("rank sampler", 0, "recovered in"),
    ],
)
def test_another_split_of_the_data_is_noticed(launch, shared_script, seed, code, words):
    script, kill = shared_script(SPLIT), "--inject=kill:rank=0,step=2"
    run = launch(kill, script=script, arguments=tuple(seed.split()), num_ranks=2).wait()
    assert run.code == code and run.stderr.count(words) == 1, run.text()
