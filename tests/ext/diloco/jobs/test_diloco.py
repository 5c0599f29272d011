"""DiLoCo trains what its paper and torchft train, also after any fault."""

import json
import signal
from pathlib import Path

import pytest
import torch

import resilient
from tests.ext.diloco.jobs import diloco_script
from tests.ext.diloco.jobs.diloco_script import NUM_EPOCHS, NUM_SAMPLES, simulate
from tests.jobs.recovery.harness import Launch, Run, final_state
from tests.support.forms import slow
from tests.support.torchrun import torchrun

pytestmark = pytest.mark.any_device
SCRIPT = Path(diloco_script.__file__)
PAIRS = [[0, 1], [2, 3]]


def train(launch, arguments: str, *options: str, num_ranks: int = 4, code: int = 0) -> Run:
    job: Launch = launch(
        *options, script=SCRIPT, arguments=tuple(arguments.split()), num_ranks=num_ranks
    )
    run = job.wait()
    assert run.code == code, run.text()
    assert code or run.generations == 1 + arguments.count("--kill"), run.text()
    return run


def assert_final(run: Run, expected: list[torch.Tensor], num_ranks: int = 4) -> None:
    """The reference adds up the samples in another order, but all ranks have the same bits."""
    torch.testing.assert_close(final_state(run.out), expected, rtol=0, atol=2e-5)
    for rank in range(1, num_ranks):
        torch.testing.assert_close(final_state(run.out, rank), final_state(run.out), rtol=0, atol=0)


def batches(run: Run) -> list[list[int]]:
    lines = [line for its in run.out.glob("batches-*.txt") for line in its.read_text().splitlines()]
    return [list(map(int, line.split())) for line in lines]


def moments(run: Run, rank: int) -> list[list[float]]:
    """Return the state of Adam with which a rank has begun the last generation."""
    return json.loads((run.out / f"restored-{rank}.json").read_text())


def assert_each_sample_once(*runs: Run) -> None:
    """Count the samples of the last attempt at each round."""
    lines = [
        ((number, its[0]), *its[1:]) for number, run in enumerate(runs) for its in batches(run)
    ]
    last = {step: attempt for attempt, step, *_ in sorted(lines)}
    found = [
        (epoch, n) for attempt, step, epoch, *its in lines if attempt == last[step] for n in its
    ]
    assert sorted(found) == [(epoch, n) for epoch in range(NUM_EPOCHS) for n in range(NUM_SAMPLES)]


@pytest.mark.parametrize(
    ("arguments", "groups", "options"),
    [
        slow("--group-size 2", PAIRS, {}),
        slow("--group-size 3", [[0, 1, 2], [3]], {}),
        slow("--group-size 2 --outer 1 0", PAIRS, {"lr": 1, "momentum": 0}),
        slow("--group-size 2 --leave-after 6", PAIRS, {"num_batches": 6}),
        slow("", [[0, 1, 2, 3]], {}),
    ],
)
def test_the_result_is_that_of_the_paper(launch, arguments, groups, options):
    run = train(launch, arguments)
    assert_final(run, simulate(groups, **options))
    assert "resilient:" not in run.stderr, "a correct script needs no message"


@pytest.mark.slow
@pytest.mark.frameworks
def test_the_bits_are_those_of_torchft(launch, tmp_path):
    pytest.importorskip("torchft", reason="it has no wheel for this Python: build it with Rust")
    torchrun(SCRIPT, "--torchft", f"--out={tmp_path}")
    run = train(launch, "--group-size 1", num_ranks=2, code=0)
    torch.testing.assert_close(final_state(run.out), final_state(tmp_path), rtol=0, atol=0)


@pytest.mark.parametrize("place", ["1 1 6", slow("2 0 2 --kill 0 0 9 --kill 3 0 -1")])
def test_a_killed_rank_changes_nothing_if_its_group_has_the_optimizer_state(launch, place):
    """The places are within a round, in the first round, at an epoch's end, and after it."""
    run = train(launch, f"--group-size 2 --kill {place}")
    assert_each_sample_once(run)
    assert_final(run, simulate(PAIRS))


@pytest.mark.slow
def test_another_group_notices_a_fault_within_one_inner_step(launch):
    """Rank 0 is a group of its own, so only the abort can end its round."""
    run = train(launch, "--group-size 1 --wait-for-abort --kill 1 0 4", num_ranks=2)
    in_round = [its for its in batches(run) if its[:2] == [0, 1]]
    assert len(in_round) == 2, "each rank has begun only the first batch of this round"
    assert_each_sample_once(run)


@pytest.mark.slow
def test_a_lost_group_returns_with_its_own_optimizer_state(launch):
    run = train(launch, "--group-size 1 --kill 1 0 6", num_ranks=2)
    assert_final(run, simulate([[0], [1]]), num_ranks=2)


@pytest.mark.slow
def test_fewer_ranks_share_the_same_rounds(launch):
    run = train(launch, "--group-size 2 --kill 1 0 6", "--replace=no")
    assert_each_sample_once(run)
    assert max(its[1] for its in batches(run)) == 5
    assert moments(run, 0) == moments(run, 1) != [], "ranks of two groups now train together"
    torch.testing.assert_close(final_state(run.out, 2), final_state(run.out), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", ["--leave-out 1 3", "--leave-out 1 4 --leave-after 5"])
def test_one_group_may_leave_out_the_last_step_of_a_round(launch, arguments):
    """A gradient scaler does this. Before a `break`, the batch must count for all groups."""
    run = train(launch, f"--group-size 1 {arguments}", num_ranks=2)
    torch.testing.assert_close(final_state(run.out, 1), final_state(run.out), rtol=0, atol=0)


@pytest.mark.slow
def test_the_outer_momentum_does_not_move_a_frozen_parameter(launch):
    run = train(launch, "--group-size 1 --freeze --kill 1 1 6", num_ranks=2)
    assert torch.equal(final_state(run.out)[0], torch.load(run.out / "middle-0.pt"))


@pytest.mark.parametrize(("cause", "step"), [slow("signal", 5), slow("call", 5)])
def test_a_stop_within_a_round_saves_a_whole_round(launch, tmp_path, cause, step):
    """Both a signal and job.stop() finish the round. Each group saves its optimizer state."""
    option = f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    job = launch(option, script=SCRIPT, arguments=("--group-size=2", "--stop", cause), num_ranks=4)
    if cause == "signal":
        job.wait_until((job.out / "waits").exists, "a rank is within the round")
        job.signal(signal.SIGTERM)
    first = job.wait()
    assert first.code == 75, first.text()
    assert (tmp_path / f"checkpoints/step-{step:08}").exists(), first.text()
    second = train(launch, "--group-size=2", option)
    assert_each_sample_once(first, second)
    assert_final(second, simulate(PAIRS))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "option", "message"),
    [
        ("--mistake no-ddp", "--spares=0", "no DistributedDataParallel"),
        ("--mistake skip", "--spares=0", "job.skip() cannot"),
        ("--mistake late-init", "--spares=0", "parameters were changed"),
        ("--mistake unfreeze", "--spares=0", "frozen or missing"),
        ("--step-every 3", "--spares=0", "cannot be kept"),
        ("", "--verify-every=2", "with diloco="),
    ],
)
def test_a_mistake_gets_one_line(launch, arguments, option, message):
    assert message in train(launch, arguments, option, num_ranks=2, code=2).stderr


@pytest.mark.parametrize("options", [{"inner_steps": 0}, {"group_size": 1.5}, {"momentum": 1}])
def test_a_value_out_of_range_is_refused(options):
    with pytest.raises(resilient.ConfigError, match=next(iter(options))):
        resilient.DiLoCo(**{"inner_steps": 4, **options})


@pytest.mark.slow
def test_each_epoch_may_create_its_loader(launch):
    run = train(launch, "--group-size 1 --new-loaders --kill 1 1 5", num_ranks=2)
    assert_final(run, simulate([[0], [1]]), num_ranks=2)
    assert_each_sample_once(run)
