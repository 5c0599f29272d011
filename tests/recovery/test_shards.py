"""Shards without a twin, with real processes: whatever a rank does around the vote, the same bits.

Each rank holds a part of the model that nobody else has. While its process lives nothing of it is
lost, in whatever moment of a step it was cut short; a process that dies takes its shard along.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from tests.forms import slow
from tests.launcher.harness import Launcher
from tests.recovery.harness import Launch, Run, final_state, flatten

pytestmark = pytest.mark.any_device

SCRIPT = Path(__file__).with_name("shard_script.py")


@pytest.fixture(scope="module")
def whole(warm, tmp_path_factory) -> Callable[..., Run]:
    """An unbroken run, one for each set of arguments."""
    launcher = Launcher(warm, tmp_path_factory.mktemp("whole"))
    runs: dict[tuple[object, ...], Run] = {}

    def get(*arguments: str, num_ranks: int) -> Run:
        key = (arguments, num_ranks)
        if key not in runs:
            job = Launch(launcher, script=SCRIPT, arguments=arguments, num_ranks=num_ranks)
            runs[key] = job.wait()
            assert runs[key].code == 0, runs[key].text()
        return runs[key]

    return get


def same_bits(run: Run, expected: Run, num_ranks: int) -> None:
    for rank in range(num_ranks):
        got, wanted = (flatten(final_state(one.out, rank)) for one in (run, expected))
        assert got.keys() == wanted.keys()
        for name, value in wanted.items():
            equal = torch.equal(got[name], value) if torch.is_tensor(value) else got[name] == value
            assert equal, f"rank {rank}: {name} differs"


def shards(num_ranks: int, *more: str) -> tuple[str, ...]:
    return ("--shards", str(num_ranks), *more)


def broken(launch, whole, num_ranks: int, *faults: str, more=()) -> Run:
    """A job with these faults, one after the other, which ends as the unbroken one."""
    expected = whole(*shards(num_ranks, *more), num_ranks=num_ranks)
    arguments = shards(num_ranks, *more, *(f"--fault={fault}" for fault in faults))
    job = launch(script=SCRIPT, arguments=arguments, num_ranks=num_ranks)
    run = job.wait()
    assert run.code == 0, run.text()
    struck = {int(path.name.split("-")[2]) for path in run.out.glob("struck-*")}
    assert struck == set(range(len(faults))), "a fault never struck"
    assert run.generations == 1 + len(faults), run.text()
    same_bits(run, expected, num_ranks)
    job.assert_nothing_left()
    return run


def resume_points_of(run: Run) -> list[dict]:
    """What each generation but the first one began with."""
    return [effect["plan"]["resume_point"] for effect in run.effects("PublishPlan")[1:]]


MOMENTS = ["batch", "before", "voted", "middle", "after", "end"]


@pytest.mark.parametrize("kind", [slow("raise"), "collective"])
@pytest.mark.parametrize("num_ranks", [slow(2), 3])
def test_a_rank_is_cut_short_around_the_vote(launch, whole, num_ranks, kind):
    """At one moment after the other, two steps apart."""
    # An optimizer's step makes no collective.
    moments = [at for at in MOMENTS if (kind, at) != ("collective", "middle")]
    faults = [f"{kind}:{at}:1:{1 + 2 * number}" for number, at in enumerate(moments)]
    run = broken(launch, whole, num_ranks, *faults)
    for number, (at, resume_point) in enumerate(zip(moments, resume_points_of(run), strict=True)):
        step = 1 + 2 * number
        assert resume_point["source_ranks"] == list(range(num_ranks)), (at, resume_point)
        if at in ("batch", "before") or kind == "raise":  # rank 1 has not committed the step
            assert resume_point["step"] == step, (at, resume_point)


@pytest.mark.slow
def test_every_rank_at_once(launch, whole):
    """Nobody has committed the step: it is made again from the copy."""
    steps = {"before": 2, "voted": 5, "middle": 8, "after": 11}
    run = broken(launch, whole, 2, *(f"raise:{at}:all:{step}" for at, step in steps.items()))
    assert [point["step"] for point in resume_points_of(run)] == list(steps.values())


@pytest.mark.slow
@pytest.mark.parametrize("at", [slow("voted"), "middle", slow("after")])
def test_in_the_first_step_and_in_the_last(launch, whole, at):
    broken(launch, whole, 2, f"raise:{at}:1:0", f"raise:{at}:1:13")


@pytest.mark.slow
def test_an_average_returns_to_the_older_step(launch, whole):
    """An average of the shard: no other rank has it, and no optimizer makes it."""
    run = broken(launch, whole, 2, "raise:after:1:6", more=("--average",))
    assert [point["step"] for point in resume_points_of(run)] == [6]


@pytest.mark.slow
def test_a_skipped_step_that_only_one_rank_has_committed_is_repeated(launch, whole):
    run = broken(launch, whole, 2, "raise:voted:1:6", more=("--skip=6",))
    assert [point["step"] for point in resume_points_of(run)] == [6]


def test_a_killed_shard_ends_the_job_with_a_clear_word(launch):
    arguments = shards(2, "--fault", "kill:batch:1:6")
    run = launch(script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert run.code == 70, run.text()
    assert "shard 1 of 2 is lost" in run.stderr and "--checkpoint-dir" in run.stderr, run.text()


def test_a_killed_replica_gets_its_shard_from_the_other(launch, whole):
    """Ranks 0 and 2 are twins, 1 and 3 are: as with replicas, and nobody votes."""
    arguments = ("--shards", "2")
    expected = whole(*arguments, num_ranks=4)
    faults = ("--fault=kill:batch:3:4", "--fault=kill:after:3:8")
    run = launch(script=SCRIPT, arguments=(*arguments, *faults), num_ranks=4).wait()
    assert run.code == 0 and run.generations == 3, run.text()
    same_bits(run, expected, 4)


@pytest.mark.slow
@pytest.mark.parametrize("num_shards", [1, 2])
@pytest.mark.cpu_only  # on GPUs, the others would wait for the votes of these ranks
def test_random_numbers_of_ranks_that_are_behind(launch, whole, num_shards):
    """The others have committed a step whose backward rank 3 has made, and died, and rank 0 has
    made, and stood still: both go on with random numbers that only they had."""
    arguments = ("--shards", str(num_shards))
    expected = whole(*arguments, num_ranks=4)
    faults = ("--fault", "late-kill:before:3:6", "--fault", "stall:before:0:6")
    run = launch(script=SCRIPT, arguments=(*arguments, *faults), num_ranks=4).wait()
    assert run.code == 0, run.text()
    assert [resume_point["step"] for resume_point in resume_points_of(run)] == [7], run.text()
    assert "nobody holds its random number generators" not in run.stderr
    same_bits(run, expected, 4)


@pytest.mark.parametrize(("num_ranks", "votes"), [(2, True), (4, False)], ids=["alone", "twins"])
@pytest.mark.cpu_only
def test_there_is_a_word_a_step_only_where_a_shard_has_no_replica(whole, num_ranks, votes):
    run = whole("--shards", "2", num_ranks=num_ranks)
    for rank in range(num_ranks):
        made = int((run.out / f"collectives-{rank}").read_text())
        # A vote has two, and one is the script's own. Four steps are followed by a comparison.
        assert made == 14 * (3 if votes else 1) + 4


@pytest.mark.parametrize("at", [pytest.param("batch", marks=pytest.mark.slow), "after"])
def test_a_killed_shard_is_taken_from_the_checkpoint(launch, whole, tmp_path, at):
    """It strikes once a checkpoint is complete, at a step of which nobody else has that shard."""
    expected = whole(*shards(2), num_ranks=2)
    directory = tmp_path / "checkpoints"
    options = (f"--checkpoint-dir={directory}", "--checkpoint-every=2")
    arguments = shards(2, "--fault", f"saved-kill:{at}:1:9")
    job = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=2)
    run = job.wait()
    assert run.code == 0, run.text()
    assert run.generations == 2, run.text()
    (resume_point,) = resume_points_of(run)
    assert (resume_point["kind"], resume_point["lost"], resume_point["num_shards"]) == (
        "disk",
        [1],
        2,
    ), resume_point
    assert "shard 1 of 2 is lost" in run.stderr, run.text()
    same_bits(run, expected, 2)
    job.assert_nothing_left()
    assert not list(directory.glob(".shard-*")), "left over"


def test_drained_and_started_again(launch, whole, tmp_path):
    """Every shard is asked for its part of the last step."""
    expected = whole(*shards(2), num_ranks=2)
    options = (f"--checkpoint-dir={tmp_path / 'c'}", "--checkpoint-every=1000")
    waits = shards(2, "--fault", "stall:end:1:5")
    first = launch(*options, script=SCRIPT, arguments=waits, num_ranks=2)
    first.wait_until((first.out / "struck-1-0").exists, "rank 1 waits in step 5")
    first.signal(signal.SIGTERM)
    run = first.wait(20)
    assert run.code == 75, run.text()
    run = launch(*options, script=SCRIPT, arguments=shards(2), num_ranks=2).wait()
    assert run.code == 0, run.text()
    assert run.effects("PublishPlan")[0]["plan"]["resume_point"]["step"] >= 5, run.text()
    same_bits(run, expected, 2)
