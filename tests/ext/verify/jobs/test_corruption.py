"""--verify-every finds a flipped bit, and the job ends with the bits of an unbroken run."""

import re
from itertools import pairwise
from pathlib import Path

import pytest
import torch

from resilient.core.protocol.model import Plan
from resilient.core.state.fingerprint import checksums_of
from resilient.ext.verify.messages import VerifyPrecautions
from tests.jobs.recovery.harness import EXACT, Run, assert_same_state, launched
from tests.jobs.recovery.nodes import Nodes
from tests.support.incidents import causes_in

pytestmark = pytest.mark.any_device

DDP_SCRIPT = Path(__file__).parents[3] / "jobs" / "recovery" / "ddp_script.py"


def first_result(plan: Plan) -> object:
    return VerifyPrecautions.of(plan.resume_point.precautions).first_result


def generations(run: Run) -> list[tuple[int, list[int]]]:
    """Return the first step and the local ranks of each generation that follows a fault."""
    return [
        (plan.resume_point.step, sorted(member.slot.local_rank for member in plan.members))
        for before, plan in pairwise(run.plans())
        if first_result(plan) in (None, first_result(before))
    ]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint8])
def test_a_checksum_depends_on_every_bit_but_not_on_the_layout(dtype):
    tensor = torch.arange(16).to(dtype)[1:].view(3, 5)
    others = {"empty": tensor[:0], "scalar": tensor[0, 0], "strided": tensor[:1, 0]}
    expected = checksums_of({"x": tensor, **others})["x"]
    assert checksums_of({"x": tensor.T.contiguous().T}) == {"x": expected}
    for bit in range(8 * tensor.nbytes):
        flipped = tensor.clone()
        flipped.view(-1).view(torch.uint8)[bit // 8] ^= 1 << bit % 8
        assert checksums_of({"x": flipped}) != {"x": expected}, bit


def test_a_checksum_notices_two_flipped_signs_and_exchanged_rows():
    tensor = torch.arange(4096.0).view(8, 512)
    flipped = tensor.clone()
    flipped[2:4, 1] *= -1
    variants = {"original": tensor, "flipped": flipped, "exchanged": tensor.flip(0)}
    assert len(set(checksums_of(variants).values())) == 3


@pytest.mark.slow
def test_the_majority_names_the_wrong_rank(launch, exact_unbroken):
    """Rank 0 writes the checkpoints. The second flip comes after the last regular comparison."""
    flips = ("--inject=flip-bit:rank=0,step=6", "--inject=flip-bit:rank=2,step=19")
    run = launched(launch, "--verify-every=6", "--min-world-size=2", *flips)
    assert generations(run) == [(6, [1, 2, 3]), (18, [1, 3])], run.text()
    assert ": rank 0 had wrong values" in causes_in(run.stderr)[0], run.text()
    assert "hung" not in run.stderr and "Traceback" not in run.stderr, run.text()
    assert_same_state(run, exact_unbroken())


@pytest.mark.slow
def test_without_the_option_the_flipped_bit_changes_the_result(launch, exact_unbroken):
    run, expected = launched(launch, "--inject=flip-bit:rank=2,step=14"), exact_unbroken()
    with pytest.raises(AssertionError, match="differs"):
        assert_same_state(run, expected)


@pytest.mark.slow
def test_two_ranks_recompute_the_step_to_name_the_wrong_one(launch, exact_unbroken):
    flip = "--inject=flip-bit:rank=0,step=7,at=after-step,times=2"
    run = launched(launch, "--verify-every=5", "--min-world-size=1", flip, num_ranks=2)
    assert generations(run) == [(5, [0, 1]), (5, [0, 1]), (5, [1])], run.text()
    assert re.search("1 rank continues from step 14 .*of rank 0.*to verify", run.stderr)
    assert_same_state(run, exact_unbroken())


@pytest.mark.slow
def test_an_ordinary_script_repeats_the_steps_with_the_same_random_numbers(launch, unbroken):
    """The first flip comes before the first checkpoint."""
    flips = ("--inject=flip-bit:rank=1,step=3", "--inject=flip-bit:rank=0,step=15")
    run = launch("--verify-every=6", *flips, script=DDP_SCRIPT, num_ranks=2).wait()
    assert run.code == 0 and generations(run) == [(0, [0, 1]), (12, [0, 1])], run.text()
    assert run.stderr.count("It is not known") == 2, run.text()
    assert "is corrupted, too" not in run.stderr, run.text()
    assert_same_state(run, unbroken(script=DDP_SCRIPT, num_ranks=2))


@pytest.mark.slow
def test_a_wrong_state_that_a_replacement_has_copied_is_no_majority(launch, unbroken):
    faults = ("--inject=flip-bit:rank=0,step=6", "--inject=kill:rank=1,step=8")
    run = launch("--verify-every=5", *faults, arguments=("--steps=12",), num_ranks=3).wait()
    assert run.code == 0 and generations(run)[1:] == [(5, [0, 1, 2])], run.text()
    assert_same_state(run, unbroken("--steps=12", num_ranks=3))


@pytest.mark.slow
def test_recoveries_between_two_comparisons_keep_the_verified_checkpoint(
    launcher, etcd, exact_unbroken, tmp_path
):
    """A node with a single rank is ready for a checkpoint in the first step after a recovery."""
    faults = ("raise:rank=1,step=10", "raise:rank=1,step=12", "flip-bit:rank=0,step=14")
    options = ("--verify-every=8", *(f"--inject={fault}" for fault in faults))
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", max_nodes=2, num_slots=1, options=options
    )
    nodes.start(), nodes.start()
    assert nodes.finish() == [0, 0], nodes.seen()
    assert re.search("2 ranks continue from step 8 .*memory checkpoint", nodes.seen())
    assert_same_state(Run.of_agents(nodes.agents, nodes.out), exact_unbroken())


@pytest.mark.slow
@pytest.mark.parametrize(("step", "code"), [(13, 70), (14, 1)])
def test_a_fault_that_always_returns_ends_the_job_with_a_sound_checkpoint(
    launch, exact_unbroken, tmp_path, step, code
):
    """In the verified step 14, the partners see the flip before the replicas do."""
    options = ("--verify-every=5", "--checkpoint-every=5", f"--checkpoint-dir={tmp_path / 'c'}")
    flip = f"--inject=flip-bit:rank=0,step={step},times=inf"
    run = launch(*options, flip, script=EXACT, num_ranks=2).wait()
    assert run.code == code and "dcgmi diag" in run.stderr, run.text()
    run = launched(launch, *options)
    assert run.plans()[0].resume_point.step == 10, run.text()
    assert_same_state(run, exact_unbroken())


@pytest.mark.slow
def test_a_wrong_rank_on_one_of_two_nodes(launcher, etcd, exact_unbroken, tmp_path):
    options = ("--verify-every=5", "--inject=flip-bit:rank=3,step=7")
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", max_nodes=2, num_slots=2, options=options
    )
    nodes.start(), nodes.start()
    assert nodes.finish() == [0, 0], nodes.seen()
    run = Run.of_agents(nodes.agents, nodes.out)
    assert re.search("3 ranks continue from step 5 .*memory checkpoint", run.stderr), run.text()
    assert_same_state(run, exact_unbroken())


SAVES_AND_ENDS_EARLY = """
import torch, resilient

@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.every(6, lambda: print(f"saved {model.module.weight.tolist()}\\n", end=""))
    job.protect(model=model, optimizer=optimizer)
    while job.step < 9:
        model(torch.ones(2, device=job.device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()

main()
"""


def test_a_task_saves_no_wrong_model_and_an_unverified_end_is_named(launch, launcher, unbroken):
    script = launcher.script(SAVES_AND_ENDS_EARLY)
    expected = unbroken(script=script, num_ranks=2)
    flip = "--inject=flip-bit:rank=0,step=4"
    run = launch("--verify-every=4", "--min-world-size=1", flip, script=script, num_ranks=2).wait()
    assert run.code == 0 and generations(run), run.text()
    assert set(run.stdout.splitlines()) == set(expected.stdout.splitlines()) != set(), run.text()
    assert re.search("compared step 8.* step 9", run.stderr), run.text()


LOOPS = """
import sys, torch, resilient

@resilient.train
def main(job):
    torch.manual_seed(0)
    loop, data = sys.argv[1], torch.randn(200, 2)
    net = torch.nn.Linear(2, 1).to(job.device)
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def step(x):
        model(x.to(job.device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    if loop == "stream":
        make = lambda shard, num_shards, epoch: data[shard::num_shards].split(10)
        loader = job.loader(make, batch_size=None)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for epoch in job.epochs(1):
            for x in loader:
                assert loader.step_due
                step(x)
    elif loop == "skip":
        job.protect(model=model, optimizer=optimizer)
        while job.step < 12:
            if job.step == 11:
                job.skip()
                continue
            step(data)
            job.commit()
    else:
        loader = job.loader(data, batch_size=4)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for epoch in job.epochs(1):
            for x in loader:
                step(x)
                if job.step == 9:
                    if loop == "one rank" and job.rank == 0:
                        net.bias.data += 1
                    break
    if job.rank == 0:
        print(net.weight.tolist(), flush=True)

main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["break", "stream", "skip"])
def test_the_last_step_of_each_kind_of_loop_is_verified(launch, launcher, unbroken, loop):
    common = {"script": launcher.script(LOOPS), "num_ranks": 2}
    expected = unbroken(loop, **common)
    options = ("--verify-every=6", "--inject=flip-bit:rank=0,step=8")
    run = launch(*options, arguments=(loop,), **common).wait()
    assert run.code == 0 and generations(run) == [(6, [0, 1])], run.text()
    assert run.stdout.splitlines()[-1:] == expected.stdout.splitlines() != [], run.text()
    assert "not verified" not in run.stderr and "Traceback" not in run.stderr, run.text()


@pytest.mark.slow
def test_a_script_that_changes_one_rank_does_not_use_up_the_devices(launch, launcher):
    options = ("--verify-every=6", "--min-world-size=1")
    run = launch(*options, script=launcher.script(LOOPS), arguments=("one rank",)).wait()
    assert run.code == 2 and generations(run) == [(6, [1, 2, 3])], run.text()
    assert re.search("bias at step 10 .*different devices", run.stderr), run.text()
