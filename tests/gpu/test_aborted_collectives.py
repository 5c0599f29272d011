"""No value of an aborted collective becomes part of a checkpoint, on any rank.

`RESILIENT_SEED=N` repeats the choices, but the moments depend on the machine.
"""

import random
from pathlib import Path

import pytest

from tests.gpu import IS_EMULATED
from tests.gpu.conftest import IS_NEW
from tests.jobs.recovery.faults.test_endurance import kill_at_random, wait_step
from tests.jobs.recovery.harness import SCRIPT, Launch, Run
from tests.support.forms import nightly
from tests.support.seeds import SEED

pytestmark = pytest.mark.gpu
COUNTING = SCRIPT.parent / "faults" / "counting_script.py"
EVERYWHERE = ("--collectives", "optimizer", "after-step", "subgroup", "message", "section", "task")


@pytest.fixture(autouse=True)
def zeros(monkeypatch) -> None:
    """Each step of these scripts has the same values, so stale ones would be right."""
    monkeypatch.setenv("EMULATOR_GARBAGE", "0")


def wrong_states(run: Run | Launch) -> str:
    return "".join(path.read_text() for path in run.out.glob("wrong"))


def killed_at_random(launch, num_ranks: int, num_kills: int, *arguments: str) -> Run:
    """Return the finished run. The kills end early if a rank has seen a wrong state."""
    job = launch("--spares=2", script=COUNTING, arguments=arguments, num_ranks=num_ranks)
    job.wait_until(lambda: (job.out / "logs").exists() and job.journal(), "a journal")
    draw = random.Random(SEED)
    for _ in range(num_kills // 10):
        if not wrong_states(job):
            kill_at_random(job, draw, 10)
    wait_step(job)
    (job.out / "hurry").touch()
    run = job.wait()
    assert run.code == 0, run.text()
    return run


@pytest.mark.timeout(900)
@pytest.mark.parametrize("num_kills", [20, nightly(200)])
@pytest.mark.parametrize(
    ("num_ranks", "arguments"),
    [(3, ()), (4, EVERYWHERE)],
    ids=["three ranks", "four ranks, with collectives of the script"],
)
def test_ranks_die_at_random_moments(launch, num_ranks, arguments, num_kills):
    run = killed_at_random(launch, num_ranks, num_kills, *arguments)
    assert not wrong_states(run)
    assert "killing rank" not in run.stderr, f"a survivor is lost\n{run.text()}"
    assert len([e for e in run.events("WorkerExited") if e["status"] == -9]) >= num_kills


PLACES = {
    "gradients": (),
    "in-place": (),
    "update": (),
    "after-step": ("--collectives", "after-step"),
    "after-step, for the first time": (),
    "optimizer": ("--collectives", "optimizer"),
    "subgroup": ("--collectives", "subgroup"),
    "message": ("--collectives", "message"),
    "section": ("--collectives", "section"),
    "task": ("--collectives", "task"),
    "end": (),
}


@pytest.mark.parametrize(
    "place",
    [pytest.param(its, marks=[pytest.mark.gpu_core] * (its == "gradients")) for its in PLACES],
)
def test_a_rank_that_was_never_aborted_gets_garbage(launch, place):
    """Rank 1 dies, rank 2 is aborted, and rank 0 hears of this only after it has the result."""
    arguments = ("--steps=8", "--late-s=0.5", f"--strike={place.partition(',')[0]}", *PLACES[place])
    if IS_EMULATED:  # a real GPU may keep rank 0 waiting until it is aborted
        arguments += ("--late-after-garbage",)
    num_ranks = 4 if place == "subgroup" else 3
    run = launch("--commits=all", script=COUNTING, arguments=arguments, num_ranks=num_ranks).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert not wrong_states(run), run.text()
    assert all(event.get("in_collective") for event in run.events("WorkerFailed")), run.text()
    assert (run.out / "garbage-0").exists() or not IS_EMULATED, "the test cannot fail"


def test_garbage_from_a_collective_after_the_vote_replaces_no_file(launch):
    arguments = (
        "--steps=8",
        "--late-s=0.02",
        "--strike=save",
        *["--late-after-garbage"] * IS_EMULATED,
    )
    run = launch(script=COUNTING, arguments=arguments, num_ranks=3).wait()
    assert run.code == 0 and run.generations == 2 and not wrong_states(run), run.text()
    assert (run.out / "garbage-0").exists() or not IS_EMULATED, "the test cannot fail"


def test_a_word_that_meets_a_collective_of_the_script_ends_the_generation(launch):
    run = launch(script=COUNTING, arguments=("--steps=8", "--strike=order"), num_ranks=3).wait()
    assert run.code == 0 and run.generations == 2 and not wrong_states(run), run.text()
    assert "same collectives" in run.stderr, run.text()


@pytest.mark.skipif(IS_NEW, reason="only a wait of the old back end aborts")
@pytest.mark.parametrize("wait", ["caught", "failed", "unseen"])
def test_a_step_in_which_a_wait_of_torch_aborts_is_repeated(launch, tmp_path, wait):
    script = Path(__file__).parent / "scripts" / "failed_wait_script.py"
    job = launch(
        "--memory-checkpoint-every=8",
        script=script,
        arguments=(wait, f"--out={tmp_path}"),
        num_ranks=2,
    )
    run = job.wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert run.plans()[-1].resume_point.step <= int((tmp_path / "struck").read_text()), run.text()


def test_one_rank_handles_an_error_of_its_section(launch):
    arguments = ("--steps=8", "--odd-section=fails", "--collectives", "section")
    run = launch(script=COUNTING, arguments=arguments, num_ranks=3).wait()
    assert run.code == 0 and run.generations == 1 and not wrong_states(run), run.text()


def test_a_section_that_only_one_rank_enters_gets_a_line(launch):
    run = launch(
        script=COUNTING, arguments=("--steps=8", "--odd-section=alone"), num_ranks=3
    ).wait()
    assert run.code == 2 and "same sections" in run.stderr, run.text()
