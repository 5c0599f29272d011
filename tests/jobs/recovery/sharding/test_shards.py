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
        assert resume_point["sources"] == [[0, num_ranks - 1]], (at, resume_point)
        assert resume_point["step"] == 1 + 2 * number, (at, resume_point)


@pytest.mark.cpu_only
def test_limits_on_the_size_and_on_the_number_of_files_do_no_harm(launch, whole):
    limits = {"RLIMIT_FSIZE": str(100 << 30), "RLIMIT_NOFILE": "256"}
    faults, copies = ("kill:middle:0:9", "kill:before:1:12"), "--memory-checkpoint-every=8"
    run = broken(launch, whole, 2, *faults, more=(LARGE,), copies=copies, env=limits)
    first, second = (point["step"] for point in resume_points_of(run))
    assert first == 8 and second in (11, 12)  # the steps near a fault have checkpoints
    assert min(map(int, (run.out / "open-files").read_text().split())) > 256


@pytest.mark.slow
def test_without_copies_the_tensors_have_the_checkpoint_until_the_optimizer(launch, whole):
    """Step 4 is a power of two, and the other two follow a recovery."""
    faults = ("raise:batch:1:4", "raise:before:1:5", "raise:before:1:6")
    run = broken(launch, whole, 2, *faults, more=("--skip=6",), copies=NO_COPIES)
    assert [point["step"] for point in resume_points_of(run)] == [4, 5, 6]


@pytest.mark.slow
def test_every_rank_at_once(launch, whole):
    """The step is made again from the copy. No optimizer makes the average of the shard."""
    steps = {"before": 2, "copied": 5, "middle": 8, "after": 11, "end": 12}
    faults = (f"raise:{at}:all:{step}" for at, step in steps.items())
    run = broken(launch, whole, 2, *faults, more=("--average",))
    assert [point["step"] for point in resume_points_of(run)] == list(steps.values())


@pytest.mark.slow
@pytest.mark.parametrize("at", ["copied", "middle", "after"])
def test_in_the_first_step_and_in_the_last(launch, whole, at):
    broken(launch, whole, 2, f"raise:{at}:1:0", f"raise:{at}:1:13")


@pytest.mark.slow
def test_a_killed_rank_gets_its_shard_from_a_replica(launch, whole):
    """Both faults directly follow a checkpoint, of which only the tensors are a copy."""
    faults = ("kill:batch:3:4", "kill:before:3:8")
    run = broken(launch, whole, 4, *faults, more=("--hsdp",), copies=NO_COPIES)
    assert [point["step"] for point in resume_points_of(run)] == [4, 8]
