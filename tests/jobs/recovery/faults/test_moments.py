"""A cut at every moment of a step, one after the other in one run: the bits of an unbroken run.

Real processes, SIGKILL, SIGSTOP and exceptions; each variant of the script is run once without
faults, and what is compared is every batch with the bits of its loss, and the state at the end.
"""

from collections.abc import Callable
from itertools import product
from pathlib import Path

import pytest

from tests.jobs.recovery.harness import Launch, Run
from tests.jobs.recovery.nodes import Nodes, assert_same_training
from tests.support.forms import slow

pytestmark = pytest.mark.any_device

SCRIPT = Path(__file__).with_name("moments_script.py")
RANKS = 2
STEP = ("before-forward", "forward", "backward-early", "backward-mid", "backward-late",
        "after-backward", "before-optimizer", "after-optimizer", "after-scheduler",
        "before-fetch")  # fmt: skip
IN_LOOP = (*STEP, "optimizer-mid", "average-mid")
MOMENTS = {
    "usual": IN_LOOP,
    "accumulated": (*IN_LOOP, "between-batches"),
    "logged": (*IN_LOOP, "logged"),
    "gan": (*IN_LOOP, "between-optimizers"),
    "scaler": (*STEP, "before-update"),
    "lbfgs": STEP,
    "ascent": (*IN_LOOP, "between-backwards"),
    "twice": IN_LOOP,
    "epochs": STEP,
    "plain": IN_LOOP,
    "momentum": IN_LOOP,
    "swa": STEP,
    "fused": STEP,
    "freeze": tuple(m for m in IN_LOOP if m not in ("backward-late", "optimizer-mid")),
}


def arguments_of(variant: str) -> tuple[str, ...]:
    """Return the arguments for a job that has just room for a fault at each of its moments."""
    return "--variant", variant, f"--steps={2 * len(MOMENTS[variant]) + 2}"


def spread(moments: tuple[str, ...], kinds: tuple[str, ...], first: int = 0) -> list[str]:
    """A fault for each moment, two steps from one to the next, ranks and kinds in turns."""
    return [
        f"{(i + first) % RANKS}:{1 + first + 2 * i}:{moment}:{kinds[i % len(kinds)]}"
        for i, moment in enumerate(moments)
    ]


def struck(
    launch: Callable[..., Launch],
    unbroken: Callable[..., Run],
    faults: list[str],
    *arguments: str,
    options: tuple[str, ...] = (),
    num_ranks: int = RANKS,
    num_at_once: int = 1,
) -> Run:
    """Run the script with the faults, and compare it with an unbroken run.

    Args:
        num_at_once: so many faults belong to one step, where the first one can prevent the others.
    """
    expected = unbroken(*arguments, script=SCRIPT, num_ranks=num_ranks)
    job = launch(
        *options, script=SCRIPT, num_ranks=num_ranks,
        arguments=(*arguments, *(f"--fault={fault}" for fault in faults)),
    )  # fmt: skip
    run = job.wait(150)
    groups = [faults[i : i + num_at_once] for i in range(0, len(faults), num_at_once)]
    missed = [group for group in groups if not any(has_struck(run.out, its) for its in group)]
    assert run.code == 0 and not missed, f"{missed} did not strike\n{run.text()}"
    assert_same_training(run, expected)
    job.assert_nothing_left()
    return run


def has_struck(out: Path, fault: str) -> bool:
    return (out / f"struck-{fault}").exists()


CASES = [case if case == ("usual", 0) else slow(*case) for case in product(MOMENTS, (0, 1))]


@pytest.mark.parametrize(("variant", "first"), CASES)
def test_a_rank_is_lost_or_raises_at_every_moment(launch, unbroken, variant, first):
    """Each moment of the variant, killed in one run where it raises in the other."""
    kinds = ("kill", "raise") if first == 0 else ("raise", "kill")
    faults = spread(MOMENTS[variant], kinds, first)
    run = struck(launch, unbroken, faults, *arguments_of(variant))
    assert run.generations == 1 + len(faults), run.text()


@pytest.mark.slow
def test_a_rank_is_lost_or_raises_in_an_evaluation(launch, unbroken):
    """The step before it is committed, or held at the end of an epoch; nobody goes on in eval()."""
    kinds = ("kill", "kill", "raise", "raise")
    faults = [f"{i % 2}:{3 + 4 * i}:evaluation:{kind}" for i, kind in enumerate(kinds)]
    struck(launch, unbroken, faults, *arguments_of("usual"))


@pytest.mark.slow
@pytest.mark.parametrize("variant", [slow("usual"), "logged", "momentum"])
def test_two_ranks_are_lost_at_two_moments_of_one_step(launch, unbroken, variant):
    """Who is left is before the step, in it, or behind it."""
    pairs = [
        ("before-forward", "backward-late"),
        ("after-backward", "after-optimizer"),
        ("optimizer-mid", "before-fetch"),
        ("average-mid", "after-backward"),
        ("before-fetch", "after-scheduler"),
    ]
    faults = []
    for i, moments in enumerate(pairs):
        for place, moment in enumerate(moments):
            faults.append(f"{(i + place) % 3}:{2 + 4 * i}:{moment}:{('kill', 'raise')[i % 2]}")
    arguments = ("--variant", variant, "--steps=21")
    struck(launch, unbroken, faults, *arguments, num_ranks=3, num_at_once=2)


FROZEN = ("backward-mid", "optimizer-mid", "average-mid", "before-fetch")


@pytest.mark.slow
@pytest.mark.parametrize("variant", [slow("logged"), "gan", "momentum"])
def test_a_rank_freezes(launch, unbroken, variant):
    faults = spread(FROZEN, ("stop",))
    options = ("--hang-timeout=2", "--first-step-timeout=10")
    struck(launch, unbroken, faults, *arguments_of(variant), options=options)


# ---------------------------------------------------------------- exact=True, in a changing world

EXACT = ["usual", "gan", "gan-forward", "scaler"]
"""Without exact=True, the additional forward pass of "gan-forward" makes the buffers of the ranks
differ."""


@pytest.mark.slow
@pytest.mark.parametrize("variant", [slow(EXACT[0]), *EXACT[1:]])
def test_exact_while_the_world_shrinks_at_one_moment_after_the_other(launch, unbroken, variant):
    moments = ("after-backward", "after-optimizer", "before-fetch")
    faults = [f"0:{3 + 4 * i}:{moment}:kill" for i, moment in enumerate(moments)]
    arguments = ("--variant", variant, "--exact", "--steps=14")
    options = ("--replace=no",)
    run = struck(launch, unbroken, faults, *arguments, options=options, num_ranks=4)
    worlds = [plan.world_size for plan in run.plans()]
    assert worlds == [4, 3, 2, 1]


@pytest.mark.slow
def test_exact_refuses_a_forward_that_moves_parameters(launch):
    """Not so in a run without exact: there it comes back bit by bit."""
    run = launch(
        script=SCRIPT, arguments=(*arguments_of("momentum"), "--exact"), num_ranks=2
    ).wait()
    assert run.code == 2, run.text()
    assert "exact=True" in run.stderr and "output 0 differs" in run.stderr


@pytest.mark.slow
@pytest.mark.parametrize("variant", EXACT)
def test_exact_on_nodes_that_come_and_go(launcher, etcd, unbroken, tmp_path, variant):
    """Faults at moments, a node that is lost in between and one that comes back."""
    faults = spread(IN_LOOP, ("kill", "raise"))
    arguments = ("--variant", variant, "--exact")
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", *arguments,
        *(f"--fault={fault}" for fault in faults),
        options=("--max-restarts=1000",), script=SCRIPT, is_gated=True,
    )  # fmt: skip
    for _ in range(4):
        nodes.start()
    nodes.wait_world(4)
    nodes.wait_steps(12)
    nodes.kill(nodes.alive[-1])
    nodes.wait_world(3)
    nodes.wait_steps(3)
    nodes.start()
    nodes.wait_world(4)
    nodes.wait_steps(max(1, 2 * len(faults) - nodes.step))
    nodes.assert_ends_like(unbroken, *arguments)
    assert sum(has_struck(nodes.out, fault) for fault in faults) >= len(faults) // 2, nodes.seen()
