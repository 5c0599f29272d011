"""A cut at every moment of a step, one after the other in one run: the bits of an unbroken run.

Real processes, SIGKILL, SIGSTOP and exceptions; each variant of the script is run once without
faults, and what is compared is every batch with the bits of its loss, and the state at the end.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch, Run, assert_same_state
from tests.jobs.recovery.nodes import Nodes, microbatches_of
from tests.support.forms import slow
from tests.support.warm import WarmServer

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
Reference = Callable[..., Run]


@pytest.fixture(scope="session")
def reference(warm: WarmServer, tmp_path_factory: pytest.TempPathFactory) -> Reference:
    launcher = Launcher(warm, tmp_path_factory.mktemp("moments"))
    runs: dict[tuple[str, ...], Run] = {}

    def get(*arguments: str, num_ranks: int = RANKS) -> Run:
        key = (*arguments, str(num_ranks))
        if key not in runs:
            job = Launch(launcher, script=SCRIPT, arguments=arguments, num_ranks=num_ranks)
            runs[key] = run = job.wait()
            assert run.code == 0 and run.generations == 1, run.text()
        return runs[key]

    return get


def spread(moments: tuple[str, ...], kinds: tuple[str, ...], first: int = 0) -> list[str]:
    """A fault for each moment, two steps from one to the next, ranks and kinds in turns."""
    return [
        f"{(i + first) % RANKS}:{1 + first + 2 * i}:{moment}:{kinds[i % len(kinds)]}"
        for i, moment in enumerate(moments)
    ]


def struck(
    launch: Callable[..., Launch],
    reference: Reference,
    faults: list[str],
    *arguments: str,
    options: tuple[str, ...] = ("--spares=2",),
    num_ranks: int = RANKS,
) -> Run:
    expected = reference(*arguments, num_ranks=num_ranks)
    job = launch(
        *options, script=SCRIPT, num_ranks=num_ranks,
        arguments=(*arguments, *(f"--fault={fault}" for fault in faults)),
    )  # fmt: skip
    run = job.wait(150)
    missed = [fault for fault in faults if not (run.out / f"struck-{fault}").exists()]
    assert run.code == 0, f"{missed} did not strike\n{run.text()}"
    assert not missed, run.text()
    assert microbatches_of(run.out) == microbatches_of(expected.out)
    assert_same_state(run, expected)
    job.assert_nothing_left()
    return run


SHORT = ("usual",)
CASES = [
    (variant, first) if first == 0 and variant in SHORT else slow(variant, first)
    for variant in MOMENTS
    for first in (0, 1)
]


@pytest.mark.parametrize(("variant", "first"), CASES)
def test_a_rank_is_lost_or_raises_at_every_moment(launch, reference, variant, first):
    """Each moment of the variant, killed in one run where it raises in the other."""
    kinds = ("kill", "raise") if first == 0 else ("raise", "kill")
    faults = spread(MOMENTS[variant], kinds, first)
    run = struck(launch, reference, faults, "--variant", variant)
    assert run.generations == 1 + len(faults), run.text()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["kill", slow("raise")])
def test_a_rank_is_lost_or_raises_in_an_evaluation(launch, reference, kind):
    """The step before it is committed, or held at the end of an epoch; nobody goes on in eval()."""
    faults = [f"{i % 2}:{3 + 4 * i}:evaluation:{kind}" for i in range(4)]
    struck(launch, reference, faults, "--variant", "usual")


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["usual", slow("logged"), slow("momentum")])
def test_two_ranks_are_lost_at_two_moments_of_one_step(launch, reference, variant):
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
    arguments = ("--variant", variant)
    expected = reference(*arguments, num_ranks=3)
    job = launch(
        "--spares=3", script=SCRIPT, num_ranks=3,
        arguments=(*arguments, *(f"--fault={fault}" for fault in faults)),
    )  # fmt: skip
    run = job.wait(150)
    assert run.code == 0, run.text()
    assert len(list(run.out.glob("struck-*"))) >= len(pairs), "one of each pair at least"
    assert microbatches_of(run.out) == microbatches_of(expected.out)
    assert_same_state(run, expected)


FROZEN = ("backward-mid", "optimizer-mid", "average-mid", "before-fetch")


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["logged", "gan", "momentum"])
def test_a_rank_freezes(launch, reference, variant):
    faults = spread(FROZEN, ("stop",))
    options = ("--spares=2", "--hang-timeout=2", "--first-step-timeout=10")
    struck(launch, reference, faults, "--variant", variant, options=options)


# ---------------------------------------------------------------- exact=True, in a changing world

EXACT = ["usual", "gan", "gan-forward", "scaler"]
"""Without exact=True, the additional forward pass of "gan-forward" makes the buffers of the ranks
differ."""


@pytest.mark.slow
@pytest.mark.parametrize("variant", [EXACT[0], *map(slow, EXACT[1:])])
def test_exact_while_the_world_shrinks_at_one_moment_after_the_other(launch, reference, variant):
    moments = ("after-backward", "after-optimizer", "before-fetch")
    faults = [f"0:{3 + 4 * i}:{moment}:kill" for i, moment in enumerate(moments)]
    arguments = ("--variant", variant, "--exact", "--steps", "18")
    options = ("--replace=no",)
    run = struck(launch, reference, faults, *arguments, options=options, num_ranks=4)
    worlds = [plan.world_size for plan in run.plans()]
    assert worlds == [4, 3, 2, 1]


@pytest.mark.slow
def test_exact_refuses_a_forward_that_moves_parameters(launch):
    """Not so in a run without exact: there it comes back bit by bit."""
    run = launch(script=SCRIPT, arguments=("--variant", "momentum", "--exact"), num_ranks=2).wait()
    assert run.code == 2, run.text()
    assert "exact=True cannot be kept: output 0 differs between two passes" in run.stderr


@pytest.mark.slow
@pytest.mark.parametrize("variant", EXACT)
def test_exact_on_nodes_that_come_and_go(warm, etcd, reference, tmp_path, variant):
    """Faults at moments, a node that is lost in between and one that comes back."""
    faults = spread(IN_LOOP, ("kill", "raise"))
    arguments = ("--variant", variant, "--exact", "--steps", "120")
    launcher = Launcher(warm, tmp_path)
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", *arguments, "--pause-s", "0.05",
        *(f"--fault={fault}" for fault in faults),
        options=("--max-restarts=1000",), script=SCRIPT,
    )  # fmt: skip
    for _ in range(4):
        nodes.start()
    nodes.wait_world(4)
    nodes.wait_steps(12)
    nodes.kill(nodes.alive[-1])
    nodes.wait_world(3)
    nodes.wait_steps(6)
    nodes.start()
    nodes.wait_world(4)
    codes = nodes.finish()
    assert codes and set(codes) == {0}, nodes.seen()
    assert len(list(nodes.out.glob("struck-*"))) >= len(faults) // 2, nodes.seen()
    expected = reference(*arguments, num_ranks=4)
    assert microbatches_of(nodes.out) == microbatches_of(expected.out)
    assert_same_state(Run.of_agents(nodes.agents, nodes.out), expected)
    assert launcher.clean_up() == {}
