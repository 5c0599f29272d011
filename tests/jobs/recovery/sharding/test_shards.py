"""A rank with a shard is interrupted at each moment of a step, and the results stay the same.

test_mesh.py has further deaths.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.jobs.recovery.harness import Run, assert_same_state
from tests.support.forms import slow

pytestmark = pytest.mark.any_device

SCRIPT = Path(__file__).with_name("shard_script.py")
NO_COPIES, ALL_COPIES = "--memory-checkpoint-every=0", "--memory-checkpoint-every=1"
LARGE = "--hidden=1001"  # one shard has padding


@pytest.fixture
def whole(unbroken: Callable[..., Run]) -> Callable[..., Run]:
    """Return a function that returns an unbroken run of the script."""
    return partial(unbroken, script=SCRIPT)


def broken(
    launch, whole, num_ranks: int, *faults: str, more=(), copies=ALL_COPIES, env=None
) -> Run:
    """A job with these faults, one after the other, which ends as the unbroken one."""
    expected = whole(*more, num_ranks=num_ranks)
    arguments = (*more, *(f"--fault={fault}" for fault in faults))
    # The search for hangs would open a gate at which a fault waits in vain, and hide this.
    options = copies, "--hang-timeout=off"
    job = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=num_ranks, env=env)
    run = job.wait()
    assert run.code == 0, run.text()
    struck = {int(path.name.split("-")[2]) for path in run.out.glob("struck-*")}
    assert struck == set(range(len(faults))), "a fault never struck"
    assert run.generations == 1 + len(faults), run.text()
    assert_same_state(run, expected)
    job.assert_nothing_left()
    return run


def resume_points_of(run: Run) -> list[dict]:
    """What each generation but the first one began with."""
    return [effect["plan"]["resume_point"] for effect in run.effects("PublishPlan")[1:]]


MOMENTS = ["batch", "before", "copied", "middle", "after", "end"]


@pytest.mark.parametrize("kind", ["raise", "collective"])
@pytest.mark.parametrize("num_ranks", [slow(2), slow(3)])
def test_a_rank_is_interrupted_around_the_optimizer_step(launch, whole, num_ranks, kind):
    """At one moment after the other, two steps apart."""
    # An optimizer's step makes no collective.
    moments = [at for at in MOMENTS if (kind, at) != ("collective", "middle")]
    faults = [f"{kind}:{at}:1:{1 + 2 * number}" for number, at in enumerate(moments)]
    run = broken(launch, whole, num_ranks, *faults)
    for number, (at, resume_point) in enumerate(zip(moments, resume_points_of(run), strict=True)):
        step = 1 + 2 * number
        assert resume_point["sources"] == [[0, num_ranks - 1]], (at, resume_point)
        if at in ("batch", "before") or kind == "raise":  # rank 1 has not committed the step
            assert resume_point["step"] == step, (at, resume_point)


@pytest.mark.cpu_only
def test_limits_on_the_size_and_on_the_number_of_files_do_no_harm(launch, whole):
    limits = {"RLIMIT_FSIZE": str(100 << 30), "RLIMIT_NOFILE": "256"}
    faults, copies = ("kill:middle:0:9", "kill:before:1:12"), "--memory-checkpoint-every=8"
    run = broken(launch, whole, 2, *faults, more=(LARGE,), copies=copies, env=limits)
    assert [point["step"] for point in resume_points_of(run)] == [8, 8]
    assert min(map(int, (run.out / "open-files").read_text().split())) > 256


@pytest.mark.slow
def test_the_vote_keeps_all_ranks_at_the_step_of_one_that_cannot_go_on(launch, whole):
    faults = ("raise:batch:1:3", "raise:before:1:5", "raise:before:1:6")
    run = broken(launch, whole, 2, *faults, more=("--skip=6",), copies=NO_COPIES)
    assert [point["step"] for point in resume_points_of(run)] == [3, 5, 6]


@pytest.mark.slow
def test_every_rank_at_once(launch, whole):
    """Nobody has committed the step: it is made again from the copy."""
    steps = {"before": 2, "copied": 5, "middle": 8, "after": 11}
    run = broken(launch, whole, 2, *(f"raise:{at}:all:{step}" for at, step in steps.items()))
    assert [point["step"] for point in resume_points_of(run)] == list(steps.values())


@pytest.mark.slow
@pytest.mark.parametrize("at", ["copied", "middle", "after"])
def test_in_the_first_step_and_in_the_last(launch, whole, at):
    broken(launch, whole, 2, f"raise:{at}:1:0", f"raise:{at}:1:13")


@pytest.mark.slow
@pytest.mark.cpu_only  # on GPUs, a rank can be ahead only by chance
def test_an_average_returns_to_the_older_step(launch, whole):
    """An average of the shard: no other rank has it, and no optimizer makes it."""
    run = broken(launch, whole, 2, "late-raise:end:1:6", more=("--average",))
    assert [point["step"] for point in resume_points_of(run)] == [6]


@pytest.mark.slow
def test_a_killed_rank_gets_its_shard_from_a_replica(launch, whole):
    faults = ("kill:batch:3:4", "kill:before:3:8")
    run = broken(launch, whole, 4, *faults, more=("--replicas=hsdp",), copies=NO_COPIES)
    assert {point["kind"] for point in resume_points_of(run)} == {"memory"}


@pytest.mark.slow
@pytest.mark.parametrize("replicas", ["ddp", "hsdp"])
@pytest.mark.cpu_only  # on GPUs, the others would wait for the votes of these ranks
def test_a_step_that_only_some_ranks_have_committed_is_given_up(launch, whole, replicas, tmp_path):
    """The others have committed a step in which rank 3 has died, and rank 0 has raised an error.
    No copy of an earlier step is left, so the training begins again."""
    arguments = (f"--replicas={replicas}",)
    expected = whole(*arguments, num_ranks=4)
    faults = ("--fault", "late-kill:after:3:6", "--fault", "late-raise:after:0:6")
    options = NO_COPIES, f"--checkpoint-dir={tmp_path / 'disk'}", "--checkpoint-every=1000"
    run = launch(*options, script=SCRIPT, arguments=(*arguments, *faults), num_ranks=4).wait()
    assert run.code == 0, run.text()
    assert [resume_point["step"] for resume_point in resume_points_of(run)] == [0], run.text()
    assert len(list(run.out.glob("struck-*"))) == 2, "a fault never struck"
    assert_same_state(run, expected)
