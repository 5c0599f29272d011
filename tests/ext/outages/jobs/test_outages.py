"""A job outlasts the errors of a storage, wherever they come, and keeps the bits of plain torch."""

import pytest

from tests.support.forms import slow

SCRIPT = """
import errno, os, pathlib, torch, resilient
from torch.nn.parallel import DistributedDataParallel
HERE = pathlib.Path(__file__).parent

def is_due(place):
    '''Return whether this is the place of the next fault. Only one process gets each fault.'''
    number = len(list(HERE.glob("fault-*")))
    if FAULTS[number : number + 1] != [place]:
        return False
    try:
        (HERE / f"fault-{number}").mkdir()
    except FileExistsError:
        return False
    return True

def read(place):
    if is_due(place):
        raise OSError(errno.ECONNRESET, "The storage has gone")

class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        read(f"sample {index}")
        return torch.tensor([index / 16])

def build():
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(1, 1))
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

def step(model, optimizer, x):
    model(x).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()

@resilient.train
def main(job):
    read("set-up")
    model, optimizer = build()
    loader = job.loader(Data(), batch_size=1, num_workers=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    print(f"begins at step {job.step}\\n", end="")
    for _ in job.epochs(1):
        for x in loader:
            read(f"step {job.step}")
            if job.step == 5 and is_due("kill"):
                os.kill(os.getpid(), 9)
            step(model, optimizer, x)
    if job.rank == 0:
        print("weight", model.module.weight.item(), flush=True)

if __name__ == "__main__":
    read("preamble")
    main()
"""
WAITING = "end of an outage"
ONLY_IN_PROCESSES = "--new-processes", "--spares=0", "--memory-checkpoint-every=0"


def line_of_plain_torch(num_ranks: int = 2) -> str:
    import torch

    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for batches in torch.arange(16.0).view(-1, num_ranks, 1, 1) / 16:
        for x in batches:
            (model(x).square().sum() / num_ranks).backward()
        optimizer.step()
        optimizer.zero_grad()
    return f"weight {model.weight.item()}"


@pytest.mark.parametrize(
    "faults",
    [
        ["sample 11", "sample 11"],
        slow(["sample 11", "set-up", "set-up", "sample 11"]),
        slow(["kill", "preamble", "preamble", "preamble"]),
    ],
    ids=str,
)
def test_a_job_outlasts_an_outage(launch, launcher, faults):
    script = launcher.script(SCRIPT.replace("FAULTS", repr(faults)))
    run = launch("--spares=0", script=script, num_ranks=2).wait()
    assert run.code == 0 and line_of_plain_torch() in run.stdout, run.text()
    assert len(list(script.parent.glob("fault-*"))) == len(faults), run.text()
    assert run.stderr.count(WAITING) == 1 and "called twice" not in run.stderr, run.text()
    assert "gives other values" not in run.stderr, run.text()
    assert not run.effects("ExcludeSlot"), run.text()


def test_the_only_copy_outlasts_the_preambles_of_new_processes(launch, launcher):
    faults = ["step 4", "preamble", "preamble"]  # the tensors have the checkpoint of this step
    script = launcher.script(SCRIPT.replace("FAULTS", repr(faults)))
    run = launch(*ONLY_IN_PROCESSES, script=script, num_ranks=1).wait()
    assert run.code == 0 and line_of_plain_torch(num_ranks=1) in run.stdout, run.text()
    assert len(list(script.parent.glob("fault-*"))) == len(faults), run.text()
    assert run.stdout.count("begins at step 0") == 1, run.text()


@pytest.mark.slow
@pytest.mark.parametrize(("line", "code"), [("raise TimeoutError", 74), ("raise SystemExit(3)", 1)])
def test_a_step_is_saved_if_no_new_process_starts(launch, launcher, tmp_path, line, code):
    text = SCRIPT.replace("FAULTS", "['step 4']")
    broken = text.replace('read("preamble")', f'if (HERE / "fault-0").exists(): {line}')
    options = (*ONLY_IN_PROCESSES, f"--checkpoint-dir={tmp_path / 'saved'}", "--outage-timeout=3")
    run = launch(*options, script=launcher.script(broken), num_ranks=2).wait()
    assert run.code == code and "start continues from step 4" in run.stderr, run.text()
    assert "another rank has failed" not in run.stderr, run.text()
    run = launch(*options, script=launcher.script(text), num_ranks=2).wait()
    assert run.code == 0 and line_of_plain_torch() in run.stdout, run.text()


@pytest.mark.slow
def test_shards_outlast_the_preambles_of_new_processes(launch, launcher):
    faults = ["step 5", "preamble", "preamble", "preamble"]
    text = SCRIPT.replace("FAULTS", repr(faults)).replace("if job.rank == 0", "if True")
    text = text.replace("nn.parallel", "distributed.fsdp")
    text = text.replace("DistributedDataParallel", "fully_shard")
    script = launcher.script(text.replace("module.weight", "weight.full_tensor()"))
    run = launch("--new-processes", "--spares=0", script=script, num_ranks=2).wait()
    assert run.code == 0 and line_of_plain_torch().split()[1] in run.stdout, run.text()
    assert len(list(script.parent.glob("fault-*"))) == len(faults), run.text()
    assert run.stdout.count("begins at step 0") == 2, run.text()


@pytest.mark.slow
def test_a_job_saves_its_step_when_the_time_is_over(launch, launcher, tmp_path):
    script = launcher.script(SCRIPT.replace("FAULTS", "[]"))
    options = ("--spares=0", f"--checkpoint-dir={tmp_path / 'checkpoints'}", "--outage-timeout=2")
    run = launch(*options, "--inject=bad-mount:rank=1,step=5", script=script, num_ranks=2).wait()
    assert run.code == 74 and "start continues from step 5" in run.stderr, run.text()
    assert "another rank has failed" not in run.stderr, run.text()
    assert WAITING in run.stderr and "correct the script" not in run.stderr, run.text()
    run = launch(*options, script=script, num_ranks=2).wait()
    assert run.code == 0 and line_of_plain_torch() in run.stdout, run.text()
