"""The last lines of a failed job say which rank failed, at which step, where, and what to do."""

import re
from typing import NamedTuple

import pytest

from tests.jobs.launcher.harness import Launcher
from tests.support.forms import slow

SCRIPT = """
import argparse, ctypes, os, sys, time
import torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        if index == 41: SAMPLE
        return [float(index)] * 4  # the tensor of a killed data worker would give another error

def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    sampler = torch.utils.data.DistributedSampler(Samples(), shuffle=False)
    loader = DataLoader(Samples(), 4, sampler=sampler, num_workers=WORKERS, collate_fn=list)
    for step, x in enumerate(map(torch.tensor, loader)):
        if step == 3 and rank == 1: STEP
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

if __name__ == "__main__":
    main()
"""
MANAGED = """
import os, torch, resilient
from torch.nn.parallel import DistributedDataParallel

@resilient.train
def main(job):
    model = DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    loader = job.loader(torch.ones(64, 4), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for x in loader:
            if job.step == 3 and job.rank == 1: STEP
            model(x).sum().backward()
            optimizer.step()
            if job.step == 3 and job.rank == 1 and job.generation == 0: AFTER
            optimizer.zero_grad()

main()
"""


class Failure(NamedTuple):
    """A fault, and what the user reads.

    Attributes:
        code: it fails on rank 1 in step 3.
        what: the end of the line that begins with FAILED.
        place: of the code, if it is known.
        remedy: a part of the last line.
        in_sample: the code is in the data set, and runs in a process of the data loader.
        num_tracebacks: how often a traceback shows the code.
    """

    code: str
    exit_code: int
    what: str
    place: str
    remedy: str
    in_sample: bool = False
    num_tracebacks: int = 1
    options: tuple[object, ...] = ()
    script: str = SCRIPT


ERROR = Failure(
    "raise ValueError('3 heads')", 1, "rank 1 raised ValueError: 3 heads", "main", "the script"
)
FAILURES = {
    "exception": ERROR,
    "exception of a data worker": Failure(
        "{}['image']", 1, "rank 1 raised KeyError: 'image'", "__getitem__", "script", in_sample=True
    ),
    "killed": Failure("os.kill(os.getpid(), 9)", 137, "rank 1 died (SIGKILL)", "", "dmesg",
                      num_tracebacks=0),
    "crash": Failure("ctypes.string_at(0)", 139, "rank 1 died (SIGSEGV)", "main", "its stacks",
                     num_tracebacks=0),
    "managed": Failure(
        "torch.ones(2, 3).view(4)", 1, "rank 1 raised RuntimeError: shape '[4]' is invalid for "
        "input of size 6", "main", "step 0",
        script=MANAGED,
    ),
    "on all ranks": Failure(
        "raise ValueError('3 heads')", 1, "raised ValueError: 3 heads", "main", "the script",
        script=MANAGED.replace("job.rank == 1: STEP", "not torch.distributed.barrier(): STEP"),
    ),
    "collective": Failure(
        "torch.distributed.reduce_scatter_tensor(torch.ones(3), torch.ones(4))", 70,
        "Check failed: outputShape[0] * worldSize == inputShape[0] (6 vs. 4).", "main",
        "step 0", script=MANAGED,
    ),
    "log files": ERROR._replace(options=("--redirects", 3)),
    "exit": Failure("sys.exit('no data')", 1, "rank 1 raised SystemExit: no data", "main",
                    "read what", num_tracebacks=0),
    "arguments": Failure("argparse.ArgumentParser().parse_args(['--lr'])", 2,
                         "rank 1 raised SystemExit: 2", "main", "read what", num_tracebacks=0),
    "memory": Failure("bytearray(10**15)", 1, "rank 1 raised MemoryError", "main", "smaller batch"),
    "module": Failure("import no_such_module", 1, "rank 1 raised ModuleNotFoundError: No module "
                      "named 'no_such_module'", "main", "install the module"),
    "file": Failure("open('no/file')", 1, "rank 1 raised FileNotFoundError: [Errno 2] No such file "
                    "or directory: 'no/file'", "main", "relative path"),
    "full disk": Failure("open('/dev/full', 'wb', 0).write(b'x')", 1,
                         "rank 1 raised OSError: [Errno 28] No space left on device", "main",
                         "free some space"),
    "checkpoint": Failure(
        "model.module.load_state_dict({'w': 1})", 1, "rank 1 raised RuntimeError: Error(s) in "
        'loading state_dict for Linear: Missing key(s) in state_dict: "weight", "bias". '
        'Unexpected key(s) in state_dict: "w".', "main", "this model",
    ),
    "memory of a tensor": Failure("torch.empty(1 << 50)", 1, "", "main", "smaller batch"),
    "label out of range": Failure(
        "torch.nn.functional.cross_entropy(x, torch.full((4,), 9))", 1,
        "rank 1 raised IndexError: Target 9 is out of bounds.", "main", "the script",
    ),
    "samples of different sizes": Failure("return torch.ones(5)", 1, "", "main", "the script",
                                          in_sample=True, num_tracebacks=0),
    "killed data worker": Failure("os.kill(os.getpid(), 9)", 1, "", "main", "or /dev/shm was full",
                                  in_sample=True, num_tracebacks=0),
    "hang": Failure("time.sleep(99)", 137, r"rank 1 has been in main (script.py:N) for N s; rank 0 "
                    "waits for it in backward (script.py:N)", "", "--hang-timeout",
                    num_tracebacks=0, options=("--hang-timeout", 2)),
    "different collectives": Failure(
        "dist.barrier()", 137, "the ranks wait for each other at different places: rank 0 in "
        "backward (script.py:N), rank 1 in barrier (script.py:N)", "", "correct the script",
        num_tracebacks=0, options=("--hang-timeout", 2),
    ),
}  # fmt: skip
FAST = ("exception", "exception of a data worker", "killed", "crash", "managed")


@pytest.mark.parametrize("name", [name if name in FAST else slow(name) for name in FAILURES])
def test_the_last_lines_of_a_failed_job(launch: Launcher, name: str) -> None:
    failure = FAILURES[name]
    sample, step = (failure.code, "pass") if failure.in_sample else ("pass", failure.code)
    text = failure.script.replace("SAMPLE", sample).replace("STEP", step).replace("AFTER", "pass")
    launch.script(text.replace("WORKERS", str(int(failure.in_sample))))
    run = launch("--nproc-per-node", 2, *failure.options, "script.py")
    assert run.wait() == failure.exit_code, run.stderr
    last = run.stderr.splitlines()
    what, place, _, remedy, journal = last[-5:]
    assert re.search(r"FAILED (after|at) ", what), run.stderr
    assert re.sub(r":\d+\)|\d+ s\b", _hide, what).endswith(failure.what), what
    assert place.startswith("  on node "), place
    has_batch = name in ("managed", "on all ranks")
    samples = r", with the samples \d+, \d+, \d+, \d+ of loader in epoch 0" * has_batch
    ending = rf"script\.py:\d+ in {failure.place}{samples}$"
    assert re.search(ending if failure.place else "", place), place
    assert remedy.startswith("  what to do: ") and failure.remedy in remedy, remedy
    assert journal == f"resilient-run: journal: {run.logs / 'journal.jsonl'}"
    lines = [line.partition("]: ")[2] or line for line in run.stderr.splitlines()]
    shown = [line for line in lines if line.strip().endswith(f": {failure.code}")]
    assert len(shown) == failure.num_tracebacks, run.stderr


def _hide(number: re.Match[str]) -> str:
    return ":N)" if number[0].endswith(")") else "N s"


WRAPPED = "DistributedDataParallel(torch.nn.Linear(4, 1)"
MISTAKES = {
    "no DDP": (WRAPPED, "(torch.nn.Linear(4, 1)", 2, "DistributedDataParallel"),
    "mixed precision": (WRAPPED, f"{WRAPPED}, mixed_precision=object()", 2, "mixed_precision="),
    "process group": (
        WRAPPED, f"{WRAPPED}, process_group=torch.distributed.new_subgroups(1)[0]", 2,
        "2 replicas: remove process_group=",
    ),
    "dot": ("model=model", '**{"ema_0.99": model}', 2, "call it 'ema_0_99'"),
    "never called": ("\nmain()", "", 0, "main() is never called"),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_on_several_ranks_is_named_once(launch: Launcher, name: str) -> None:
    right, wrong, exit_code, message = MISTAKES[name]
    text = MANAGED.replace("torch.ones(64, 4)", "torch.arange(256.0).view(64, 4)")
    launch.script(text.replace("STEP", "pass").replace("AFTER", "pass").replace(right, wrong))
    run = launch("--nproc-per-node", 2, "script.py")
    assert run.wait() == exit_code and "Traceback" not in run.stderr, run.stderr
    (line,) = (line for line in run.stderr.splitlines() if message in line)
    assert re.search(r"script\.py:\d+", line), line


def test_a_script_may_choose_one_of_its_train_functions_by_name(launch: Launcher) -> None:
    script = "import resilient\n" + "@resilient.train\ndef {}(job): print('called')\n" * 2
    launch.script(script.format("first", "second") + "globals()['FIRST'.lower()]()\n")
    run = launch("script.py")
    assert run.wait() == 0 and "called" in run.stdout, run.stderr
    assert "never called" not in run.stderr, run.stderr


def test_a_parameter_without_a_gradient_ends_the_job_as_under_torchrun(launch: Launcher) -> None:
    """A new DDP module accepts one such step, so each recovery would make one wrong step."""
    text = MANAGED.replace("and job.rank == 1: STEP", ": model.module.bias.requires_grad_(False)")
    launch.script(text.replace("AFTER", "pass"))
    run = launch("--nproc-per-node", 2, "script.py")
    assert run.wait() == 1 and "FAILED at step 3" in run.stderr, run.stderr
    assert "find_unused_parameters=True" in run.stderr


def test_the_traceback_of_an_error_that_the_job_survives(launch: Launcher) -> None:
    """It comes after the optimizer step, so the job repeats this step."""
    launch.script(MANAGED.replace("STEP", "pass").replace("AFTER", "raise ValueError('no log')"))
    run = launch("--nproc-per-node", 2, "script.py")
    assert run.wait() == 0, run.stderr
    assert run.stderr.count("\n  ValueError: no log\n") == 1, run.stderr
    assert run.stderr.count("Traceback") == 1, run.stderr
    assert "continue from step 4" not in run.stderr, run.stderr


LATE = {
    "error": ("raise ValueError('no log')", ()),
    "crash": ("import ctypes; ctypes.string_at(0)", ()),
    "hang": ("time.sleep(3600)", ("--hang-timeout=2", "--interrupt-timeout=1")),
}


@pytest.mark.parametrize("name", ["error", slow("crash"), slow("hang")])
def test_a_bug_after_the_optimizer_ends_the_job(launch: Launcher, name: str) -> None:
    """Rank 1 fails only when rank 0 has ended the step, and has begun the next one."""
    code, options = LATE[name]
    text = MANAGED.replace("if job.step == 3 and job.rank == 1: STEP", "open(f'{job.step}', 'a')")
    fail = (
        "if job.step == 8 and job.rank == 1:\n"
        "                wait_at_gate(lambda: os.path.exists(f'{job.step + 1}'))\n"
        f"                {code}"
    )
    text = text.replace("if job.step == 3 and job.rank == 1 and job.generation == 0: AFTER", fail)
    text = text.replace("ones(64, 4)", "ones(96, 4)")
    launch.script(f"import time\nfrom tests.support.waiting import wait_at_gate{text}")
    run = launch("--nproc-per-node=2", "--checkpoint-dir=saved", *options, "script.py")
    assert run.wait() == 1, run.stderr
    assert name in run.stderr and "step 8" in run.stderr, run.stderr
    assert "The next start continues from step 9" not in run.stderr, run.stderr
    if name == "hang":
        assert run.stderr.index("rank 1 has been in") < run.stderr.index("killing rank 1")


@pytest.mark.slow
def test_the_flight_recorder_shows_a_wait_that_no_stack_shows(launch: Launcher) -> None:
    """Both ranks are at the same line of the script, and neither has a frame of torch."""
    line = (
        "(job.step, job.rank) == (3, 1) and not os.path.exists('hung') "
        "and (os.mkdir('hung'), time.sleep(3600)); "
        "torch.distributed.all_reduce(torch.ones(1), async_op=True).get_future().wait()"
    )
    text = MANAGED.replace("if job.step == 3 and job.rank == 1: STEP", line)
    launch.script("import time" + text.replace("AFTER", "pass"))
    run = launch("--nproc-per-node=2", "--hang-timeout=2", "script.py")
    assert run.wait() == 0, run.stderr
    assert re.search(r"rank 1 [^;]* main \(script.py:13\)", run.stderr), run.stderr
    assert re.search(r"rank 0 waits .* all_reduce \(script.py:13\)", run.stderr), run.stderr
