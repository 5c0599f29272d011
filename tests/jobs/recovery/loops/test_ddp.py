"""An ordinary DistributedDataParallel script goes on after a fault as if nothing had happened."""

import json
import re
from collections import Counter
from pathlib import Path

import pytest
import torch

from resilient_run.commands.export import export
from tests.jobs.recovery.harness import (
    Run,
    assert_few_steps_repeated,
    assert_same_state,
    final_state,
)
from tests.jobs.recovery.nodes import Nodes, microbatches_of
from tests.support.forms import slow
from tests.support.waiting import wait_until

pytestmark = pytest.mark.any_device

SCRIPT = Path(__file__).parents[1] / "ddp_script.py"
RANKS = 3


def logged(run: Run, kind: str) -> list[list[str]]:
    """What each rank logged last for the same epoch and batch, in order."""
    lines = []
    for rank in range(RANKS):
        path = run.out / f"log-{rank}.txt"
        newest: dict[tuple[int, int], str] = {}
        for line in path.read_text().splitlines():
            _, epoch, what, number, *_ = line.split()
            if what == kind:
                place = int(number) if kind in ("batch", "after") else 0
                newest[int(epoch), place] = line.partition(" ")[2]
        assert newest, (rank, kind)
        lines.append([newest[key] for key in sorted(newest)])
    return lines


@pytest.mark.parametrize(
    "arguments",
    [
        ("--scaler",),
        slow(("--num-workers=2",)),
        slow(("--compile",)),
        slow(("--accumulate=2", "--num-workers=1", "--validate", "--weighted")),
    ],
    ids=" ".join,
)
def test_killed_ranks_change_neither_the_model_nor_the_log(launch, unbroken, tmp_path, arguments):
    """Ranks die between batches, in a validation within an epoch, and in the code after one."""
    expected = unbroken(*arguments, script=SCRIPT, num_ranks=RANKS)
    checkpoints = tmp_path / "checkpoints"
    faults = ["--inject=kill:rank=2,step=11", f"--checkpoint-dir={checkpoints}"]
    if "--validate" not in arguments:  # else the fault in the validation is the first one
        faults.append("--inject=kill:rank=1,step=4")
    dies = ("--die=0@0", "--die=1@2", "--die=2@validation")
    run = launch(*faults, script=SCRIPT, arguments=(*arguments, *dies), num_ranks=RANKS).wait()
    assert run.code == 0 and len(re.findall(r"step \d+: rank . died", run.stderr)) == 4, run.text()
    assert run.generations == 5, run.text()
    assert "  warm_up.step()" in run.stderr, run.text()  # torch warns of a wrong order
    assert "  decay.step()" not in run.stderr, run.text()  # this order is right
    assert_same_state(run, expected)
    export(str(checkpoints), str(tmp_path / "model.pt"))
    exported = torch.load(
        tmp_path / "model.pt"
    )  # not the best weights, which are loaded at the end
    torch.testing.assert_close(exported, final_state(expected.out)["last"], rtol=0, atol=0)
    for kind in ("batch", "after", "loop", "samples", "epoch", "end"):
        assert logged(run, kind) == logged(expected, kind), kind


@pytest.mark.slow
def test_a_function_that_a_process_can_enter_only_once(launch, unbroken):
    """The processes are replaced, and the state crosses over to the new ones.

    A second rank dies meanwhile. The others have not started again yet, and one has the only copy.
    """
    expected = unbroken(script=SCRIPT, num_ranks=3)
    faults = ("--inject=kill:rank=1,step=4", "--inject=kill:rank=0,generation=2,at=joining")
    run = launch(*faults, script=SCRIPT, arguments=("--enter-once",), num_ranks=3).wait()
    assert run.code == 0 and not run.missed and run.generations in (4, 5), run.text()
    assert "called twice" in run.stderr, run.text()
    assert_same_state(run, expected)


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_machine_that_cannot_abort_a_collective(launch, unbroken):
    expected = unbroken(script=SCRIPT, num_ranks=3)
    fault = "--inject=kill:rank=1,step=4"
    run = launch(fault, script=SCRIPT, arguments=("--sandbox",), num_ranks=3).wait()
    assert run.code == 0, run.text()
    assert run.stderr.count("machine cannot abort") == 1, run.text()
    assert "cannot abort" not in expected.stderr
    assert_same_state(run, expected)


def test_a_job_ends_if_no_new_process_can_get_the_state(launch):
    arguments = ("--enter-once", "--largest-file=1000")
    run = launch("--inject=kill:rank=1,step=4", script=SCRIPT, arguments=arguments, num_ranks=2)
    ended = run.wait()
    assert ended.code == 1 and ended.generations <= 6, ended.text()
    assert "same error" in ended.stderr, ended.text()


@pytest.mark.slow
@pytest.mark.parametrize("limit", [(), ("--max-batch-size=8",)], ids=["larger", "more"])
def test_fewer_ranks_share_the_same_batches(launch, unbroken, limit):
    """Each epoch has all samples and one for padding, and the gradients are weighted."""
    arguments = ("--steady", *limit)
    expected = unbroken(*arguments, script=SCRIPT, num_ranks=RANKS)
    options = ("--replace=no", "--inject=kill:rank=1,step=12")
    run = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=RANKS).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert_same_state(run, expected, tolerance=1e-4)
    assert_few_steps_repeated(run, 12)
    first_repeated = run.plans()[1].resume_point.step // 9  # the steps of an epoch
    for epoch in range(3):
        samples = Counter(index for batch in batches_of(run, epoch) for index in batch)
        assert len(samples) == 203
        # The fault is in the second epoch. The log has the repeated steps twice.
        assert first_repeated <= epoch <= 1 or samples.total() == 204, epoch


def batches_of(run: Run, epoch: int) -> list[list[str]]:
    """Return the indexes of the samples in all local batches of an epoch."""
    found = []
    for rank in range(RANKS):
        for line in (run.out / f"log-{rank}.txt").read_text().splitlines():
            _, its, what, _, *indexes = line.split()
            if what == "batch" and int(its) == epoch:
                found.append(indexes)
    return found


ZIPPED = """
import sys, torch
from torch.nn.parallel import DistributedDataParallel
import resilient

@resilient.train
def main(job):
    model = DistributedDataParallel(torch.nn.Linear(1, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = torch.arange(12.0).reshape(12, 1)
    a, b = job.loader(data, 2), job.loader(data, 2)
    seen = []
    job.protect(model=model, optimizer=optimizer, a=a, b=b, seen=seen)
    for epoch in job.epochs(2):
        for x, y in zip(a, b):
            seen += [[*x.flatten().tolist(), *y.flatten().tolist()]]
            (model(x.to(job.device)) - model(y.to(job.device))).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    sys.stdout.write(f"{seen}\\n")

main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("fault", [(), ("--inject=raise:rank=0,step=4",)], ids=["healthy", "fault"])
def test_two_loaders_that_are_read_together(launch, tmp_path, fault):
    (tmp_path / "zipped.py").write_text(ZIPPED)
    run = launch(*fault, script=tmp_path / "zipped.py", num_ranks=1).wait()
    assert run.code == 0 and run.generations == 1 + len(fault), run.text()
    epoch = [[n, n + 1, n, n + 1] for n in range(0, 12, 2)]
    assert json.loads(run.stdout) == 2 * epoch


FORKS = """
import gc, multiprocessing, os, signal, sys, torch, resilient
from tests.support.waiting import wait_at_gate

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 48
    def __getitem__(self, index):
        if torch.utils.data.get_worker_info():
            gc.collect()
        return torch.full((4,), index / 48)

class Trainer:
    def __init__(self, model):
        self.model = model
        self.callbacks = [self.report]  # a reference cycle, which holds the process group
    def report(self):
        print(self.model.module.weight.tolist(), flush=True)

def use_other_processes():
    context = multiprocessing.get_context("fork")
    with context.Pool(1) as pool:  # the end of this block sends SIGTERM
        assert pool.map(abs, [-1]) == [1]
    ours = signal.getsignal(signal.SIGTERM)
    for handler in (lambda *args: ours(*args), ours):  # Lightning wraps the handler in this way
        signal.signal(signal.SIGTERM, handler)
        process = context.Process(target=wait_at_gate, args=(bool,))
        process.start()
        os.kill(process.pid, signal.SIGINT)
        process.terminate()
        process.join()
        assert process.exitcode == -signal.SIGTERM
    for end, status in ((sys.exit, 0), (lambda: sys.exit(3), 3), (lambda: 1 / 0, 1)):
        pid = os.fork()
        if pid == 0:
            end()
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == status

@resilient.train
def main(job):
    gc.disable()  # keep the Trainer of the first call alive until the data workers are forked
    torch.manual_seed(0)
    layer = torch.nn.Linear(4, 1).to(job.device)
    trainer = Trainer(torch.nn.parallel.DistributedDataParallel(layer))
    optimizer = torch.optim.SGD(trainer.model.parameters(), lr=0.1)
    loader = job.loader(Samples(), 2, num_workers=1, multiprocessing_context="fork")
    job.protect(model=trainer.model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for x in loader:
            trainer.model(x.to(job.device)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        use_other_processes()
    if (pid := os.fork()) == 0:
        return
    assert os.waitpid(pid, 0)[1] == 0
    if job.rank == 1:
        trainer.report()

main()
"""


@pytest.mark.slow
def test_forked_children_do_not_disturb_the_job(launch, unbroken, tmp_path):
    """A child must neither destroy an old process group, nor report its own end to the agent."""
    (tmp_path / "forks.py").write_text(FORKS)
    job = {"script": tmp_path / "forks.py", "num_ranks": 2}
    expected = unbroken(**job)
    run = launch("--inject=kill:rank=1,step=5", **job).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert not re.search(r"data worker \d", run.stderr), run.text()
    assert "ZeroDivisionError" in run.stderr, run.text()
    assert run.stdout == expected.stdout != ""


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_second_call_finds_what_the_first_one_found(launch, unbroken):
    """Options, global numbers and random numbers are not those that the first call has left."""
    script = Path(__file__).with_name("plain_script.py")
    expected = unbroken(script=script, num_ranks=2)
    faults = "--inject=kill:rank=1,step=7", "--inject=kill:rank=1,step=9"
    run = launch(*faults, script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 3, run.text()
    assert run.stderr.count("needs a new process") == run.stderr.count("changed offset") == 1
    assert sorted(run.stdout.splitlines()) == sorted(expected.stdout.splitlines()) != []
    assert run.stderr.count("reads RANK before") <= 1, run.text()


PREAMBLE = """
import os, sys, torch, resilient
import torch.distributed as dist
from torch.distributed import init_process_group

init_process_group("gloo")
dist.barrier()
RANK = int(os.environ["RANK"])
assert dist.get_rank() == RANK
try:
    dist.broadcast(torch.zeros(1), 0)
except resilient.ConfigError:
    print("refused\\n", end="", file=sys.stderr)

@resilient.train(parallel=resilient.Parallel(max_replicas=2))
def main(job):
    init_process_group("gloo")
    assert RANK == job.rank
    torch.manual_seed(RANK)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    for _ in range(job.step, 9):
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
    print(f"{RANK} {model.module.weight.tolist()}\\n", end="")

main()
"""


@pytest.mark.slow
@pytest.mark.cpu_only
def test_the_preamble_sees_the_rank_that_its_process_gets(launch, unbroken, tmp_path):
    """The third process begins as rank 2, has no place in the mesh, and later becomes rank 0."""
    (script := tmp_path / "preamble.py").write_text(PREAMBLE)
    expected = unbroken(script=script, num_ranks=2)
    faults = ("--inject=kill:rank=0,step=3", "--inject=kill:rank=1,step=6")
    run = launch(*faults, script=script, num_ranks=3).wait()
    assert run.code == 0 and run.generations == 3, run.text()
    assert sorted(run.stdout.splitlines()) == sorted(expected.stdout.splitlines()) != []
    assert "refused" in run.stderr and "refused" not in expected.stderr, run.text()


@pytest.mark.cpu_only
def test_a_train_function_without_the_job_gets_one_line(launch, tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import resilient\n@resilient.train\ndef main(): pass\nmain()\n")
    run = launch(script=script, num_ranks=2).wait()
    (line,) = run.stderr.splitlines()
    assert run.code == 2 and f"{script}:4" in line and "`def main(job):`" in line


RESIZING = Path(__file__).with_name("resizing_script.py")


def assert_two_ranks_share_the_batches(unbroken, out: Path) -> None:
    sizes = microbatches_of(out)
    assert sizes[0] != sizes[len(sizes) - 1] == ["6", "6"]
    expected = unbroken(f"--steps={len(sizes)}", script=RESIZING, num_ranks=1)
    torch.testing.assert_close(torch.load(out / "model.pt"), torch.load(expected.out / "model.pt"))


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_rank_that_joins_gets_its_share(launcher, etcd, unbroken, tmp_path):
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "nodes", script=RESIZING, is_gated=True,
        options=("--rdzv-conf=last_call_timeout=0,grow_delay=0",),
    )  # fmt: skip
    for world_size in (1, 2):
        nodes.start()
        nodes.wait_world(world_size)
        nodes.wait_steps(3)
    assert nodes.finish() == [0, 0], nodes.seen()
    assert_two_ranks_share_the_batches(unbroken, nodes.out)


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_slot_that_stays_slow_is_excluded(launch, unbroken):
    options = ("--slow-ranks=replace", "--min-world-size=2")
    job = launch(*options, script=RESIZING, arguments=("--slow-rank=2",), num_ranks=3)

    def has_shrunk() -> bool:
        return list(microbatches_of(job.out).values()).count(["6", "6"]) >= 3

    wait_until(lambda: job.ended() or has_shrunk(), "two ranks train", job.output, timeout_s=60)
    (job.out / "hurry").touch()
    run = job.wait(30)
    assert run.code == 0 and run.generations == 3, run.text()
    assert re.search("excluded: .*slow", run.stderr), run.text()
    assert_two_ranks_share_the_batches(unbroken, run.out)


SUMS = """
import torch, resilient

@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = job.loader(torch.randn(40, 4), 4)
    stats = resilient.State()
    job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
    for epoch in job.epochs(2):
        stats.total, stats.count = 0.0, 0
        for x in loader:
            loss = model(x.to(job.device)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            stats.total, stats.count = stats.total + loss.item(), stats.count + 1
        print(f"{job.rank} {epoch} {stats.total} {stats.count}\\n", end="", flush=True)

main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("step", [0, 2, 4, 5])
def test_a_sum_lacks_no_step(launch, shared_script, unbroken, step):
    """The rank dies after its optimizer step. Each epoch has five steps."""
    script, fault = shared_script(SUMS), f"--inject=kill:rank=1,step={step},at=after-step"
    expected = unbroken(script=script, num_ranks=2)
    run = launch(fault, script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert len(expected.stdout.splitlines()) == 4
    assert set(run.stdout.splitlines()) == set(expected.stdout.splitlines()), run.text()


SCHEDULE = """
import os, sys, torch, resilient

@resilient.train
def main(job):
    if "enter-once" in sys.argv:
        torch.multiprocessing.set_start_method("fork")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters())
    loader = job.loader(torch.randn(40, 4), 4)
    stats = resilient.State(total=0.0, count=0)
    job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
    if job.generation == 1 and "second-fault" in sys.argv:
        torch.distributed.barrier()
        if str(job.rank) in sys.argv:
            os.kill(os.getpid(), 9)
        torch.distributed.barrier()
    for epoch in job.epochs(2):
        for x in loader:
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + stats.count)
            loss = model(x.to(job.device)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            stats.total, stats.count = stats.total + loss.item(), stats.count + 1
    print(f"{job.rank} {stats.count} {model.module.weight.tolist()}\\n", end="", flush=True)

main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("arguments", ["enter-once", "second-fault 0", "second-fault 1"])
def test_a_step_is_repeated_after_a_second_fault(launch, shared_script, unbroken, arguments):
    """The rank misses the code after its optimizer step, and the next generation makes no step.

    The counter sets the learning rate, so the replicas differ if the counter lacks this step.
    """
    script, fault = shared_script(SCHEDULE), "--inject=kill:rank=1,step=2,at=after-step"
    expected = unbroken(script=script, num_ranks=2)
    run = launch(fault, script=script, arguments=tuple(arguments.split()), num_ranks=2).wait()
    assert run.code == 0 and run.generations >= 3, run.text()
    assert set(run.stdout.splitlines()) == set(expected.stdout.splitlines()) != set(), run.text()


SECTION = """
import os, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = job.loader(torch.randn(40, 4, generator=torch.Generator().manual_seed(0)), 4)
    steps = []
    job.protect(model=model, optimizer=optimizer, loader=loader, steps=steps)
    for epoch in job.epochs(1):
        for x in loader:
            model(x.to(job.device)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            with job.section("log"):
                steps.append(job.step)
            if (job.generation, job.rank, job.step) == (0, 1, 3):
                os.kill(os.getpid(), 9)
            if (job.generation, job.rank, job.step) == (0, 0, 3):
                torch.distributed.barrier()  # rank 1 does not come
    print(f"{steps}\\n", end="", flush=True)

main()
"""


@pytest.mark.slow
def test_a_rank_dies_between_a_section_and_the_end_of_the_body(launch, launcher):
    """No rank has finished the step, so both repeat it with its section."""
    run = launch(script=launcher.script(SECTION), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert run.stdout.splitlines() == ["[1, 2, 3, 4, 5]"] * 2, run.text()


@pytest.mark.slow
@pytest.mark.parametrize("replace", ["no", "yes"])
def test_sums_are_named_if_the_number_of_ranks_changes(launch, launcher, replace):
    options = (f"--replace={replace}", "--inject=kill:rank=1,step=2")
    run = launch(*options, script=launcher.script(SUMS), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    named = re.findall(r"has changed, .*?ranks: (.*?)\. ", run.stderr)
    assert named == ["stats.total"] * (replace == "no"), run.text()
