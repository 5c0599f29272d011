"""exact=True: whatever happens to the world, the bits are those of an unbroken run."""

import random
import signal
from collections import Counter

import pytest

from tests.jobs.recovery.harness import assert_same_state, launched
from tests.jobs.recovery.nodes import Nodes, assert_same_training, microbatches_of
from tests.support.forms import nightly, slow
from tests.support.seeds import SEED
from tests.support.waiting import wait_until

pytestmark = pytest.mark.any_device

KILLS = ((1, 3), (2, 7), (0, 11))
SHRINK = ("--replace=no", *(f"--inject=kill:rank={rank},step={step}" for rank, step in KILLS))


@pytest.mark.parametrize("net", ["transformer", slow("convolutional")])
def test_four_ranks_become_three_two_and_one(launch, exact_unbroken, net):
    arguments = ("--net", net) if net == "transformer" else ()
    run = launched(launch, *SHRINK, arguments=arguments)
    assert [plan.world_size for plan in run.plans()] == [4, 3, 2, 1]
    assert_same_training(run, exact_unbroken(*arguments))


@pytest.mark.slow
@pytest.mark.parametrize(("num_ranks", "microbatches"), [(3, 4), (1, 4), (5, 4), (2, 12), (4, 12)])
def test_launched_on_another_number_of_ranks(launch, exact_unbroken, num_ranks, microbatches):
    arguments = ("--microbatches=12", "--steps=14") if microbatches == 12 else ()
    run = launched(launch, arguments=arguments, num_ranks=num_ranks)
    assert_same_training(run, exact_unbroken(*arguments))


@pytest.mark.slow
def test_data_workers_and_replaced_ranks(launch, exact_unbroken):
    """What data workers draw is what the rank itself would draw: their number does not matter."""
    injections = ("--inject=kill:rank=3,step=5", "--inject=kill:rank=0,step=15")
    run = launched(launch, *injections, arguments=("--num-workers", "2"))
    assert run.generations == 3
    assert_same_training(run, exact_unbroken())


@pytest.mark.slow
def test_stopped_and_started_again_on_other_ranks(launch, exact_unbroken, tmp_path):
    options = (f"--checkpoint-dir={tmp_path / 'c'}", "--checkpoint-every=4")
    outs = []
    for num_ranks, first_step, steps in ((4, 0, "6"), (3, 6, "15"), (2, 15, "20")):
        run = launched(launch, *options, arguments=("--steps", steps), num_ranks=num_ranks)
        assert min(microbatches_of(run.out)) == first_step
        outs.append(run)
    expected = exact_unbroken()
    assert_same_state(outs[-1], expected)
    seen: dict[int, list[str]] = {}
    for run in outs:
        seen.update(microbatches_of(run.out))
    assert seen == microbatches_of(expected.out)


TOLERANCE = 2e-6
"""Without exact, relative and absolute, after 20 steps of AdamW that shrink from four ranks to one:
what another order of the same sums makes of them."""


@pytest.mark.slow
def test_without_exact_the_batches_are_the_same_and_the_sums_in_another_order(
    launch, exact_unbroken
):
    arguments = ("--net", "transformer", "--inexact", "--plain")
    unbroken = exact_unbroken(*arguments)
    run = launched(launch, *SHRINK, arguments=arguments)
    assert run.generations == 4
    samples = [
        {
            step: sorted(index for line in lines for index in line.split()[1:])
            for step, lines in microbatches_of(out).items()
        }
        for out in (run.out, unbroken.out)
    ]
    assert samples[0] == samples[1] != {}
    assert_same_state(run, unbroken, tolerance=TOLERANCE)


@pytest.mark.parametrize(
    ("num_faults", "net"),
    [slow(8, "transformer"), nightly(100, "convolutional", timeout_s=1200)],
)
def test_random_faults(launcher, etcd, unbroken, tmp_path, num_faults, net):
    """Ranks are killed, frozen and told to raise; nodes are lost, down to one, and come back."""
    draw = random.Random(SEED)
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--net", net, "--steps=0",
        options=("--hang-timeout=2", "--max-restarts=1000"), is_gated=True,
    )  # fmt: skip
    for _ in range(4):
        nodes.start()
    nodes.wait_world(4)
    done: Counter[str] = Counter()
    while done.total() < num_faults and not nodes.ended():
        nodes.wait_steps(draw.randint(2, 5))
        if kind := nodes.random_fault(draw, done):
            done[kind] += 1
    nodes.wait_steps(2)
    nodes.assert_ends_like(unbroken, "--net", net)
    assert set(done) == {"raise", "kill", "freeze", "shrink", "grow"}


@pytest.mark.slow  # tests/scenarios/hangs/stopped_heard_late.txt is the decision
def test_a_frozen_rank_is_not_waited_for_whichever_node_tells_first(launcher, etcd, tmp_path):
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--steps=0", max_nodes=3,
        options=("--hang-timeout=2",), is_gated=True,
    )  # fmt: skip
    agents = [nodes.start() for _ in range(3)]
    nodes.wait_world(3)
    nodes.wait_steps(3)
    for agent in agents:
        assert nodes.signal_worker(agent, signal.SIGSTOP)
        nodes.wait_steps(4)
    assert set(nodes.finish()) == {0}, nodes.seen()
    said = "".join(agent.stderr for agent in agents)
    assert said.count("is stopped (SIGSTOP)") >= 3, said
    assert "did not stop in time" not in said, said


@pytest.mark.slow
def test_a_scale_up_beside_a_checkpoint_directory(launcher, etcd, unbroken, tmp_path):
    """Who comes has no random numbers of its own; the disk is asked for them, too."""
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--steps=0", max_nodes=2, is_gated=True,
        options=("--checkpoint-dir", str(tmp_path / "disk"), "--checkpoint-every", "4"),
    )  # fmt: skip
    agents = [nodes.start(), nodes.start()]
    nodes.wait_world(2)
    nodes.wait_steps(6)
    wait_until(lambda: list(tmp_path.glob("disk/step-*")), "a checkpoint", nodes.seen)
    nodes.kill(agents[1])
    nodes.wait_world(1)
    nodes.wait_steps(2)
    nodes.start()
    nodes.wait_world(2)
    nodes.assert_ends_like(unbroken)


REFUSED = """
import torch, resilient
from torch import nn

class Net(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += {counts}
        return super().forward(x) * (1 + self.calls)

@resilient.train(exact=True)
def main(job):
    torch.set_num_threads(1)
    model = job.build(lambda: Net(4, 4))
    if {parallel}:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.randn(64, 4, generator=torch.Generator().manual_seed(0)), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(max_steps=4):
        for x in loader:
            model(x.to(job.device)).square().mean().backward()
            if loader.step_due:
                optimizer.step()
                optimizer.zero_grad()

main()
"""


@pytest.mark.parametrize(
    ("values", "code", "line"),
    [
        ({"counts": 0, "parallel": True}, 0, ""),
        ({"counts": 0, "parallel": False}, 2, "no DistributedDataParallel"),
        ({"counts": 1, "parallel": True}, 2, "output 0 differs"),
    ],
    ids=["exact", "alone", "not-deterministic"],
)
def test_what_cannot_be_exact_ends_the_job_with_a_line(launch, tmp_path, values, code, line):
    script = tmp_path / "refused.py"
    script.write_text(REFUSED.format(**values))
    run = launch(script=script, num_ranks=2).wait()
    assert run.code == code, run.text()
    assert line in run.stderr, run.text()
    assert run.generations == 1, run.text()
