"""The jobs of each family of seeds keep all promises, and reach what their family is about."""

import pytest

from tests.simulation.run import run
from tests.simulation.test_cluster import FIRST_NEW_SEED, describe
from tests.support.forms import nightly

EXPECTED = {
    "drains": (12, ("AnswerRelease", "stays, because")),
    "notices": (16, ("KeepState", "the job waits for more nodes")),
    "growth": (12, ("adding standby nodes", "ends: drained")),
    "roll-backs": (12, ("Spike", "SkipSteps")),
    "updates": (12, ("stage=done", "the new code has failed")),
    "endless": (28, ("no new step was completed", "MoveRanks")),
    "nan": (50, ("Poison", "MoveRanks", "SkipSteps", "FirstResult")),
    "records": (20, ("so the job goes further back",)),
    "outages": (26, ("the outage is over", "an outage has lasted", "JudgeNode")),
    "racks": (12, (", racks ", "is lost")),
}
"""For each family, the number of seeds by day, and the words that their traces must have."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "num_nodes", "seeds"),
    [
        *((family, 3, range(num_seeds)) for family, (num_seeds, _) in EXPECTED.items()),
        *(
            nightly(family, num_nodes, range(FIRST_NEW_SEED, FIRST_NEW_SEED + 200), timeout_s=600)
            for family in EXPECTED
            for num_nodes in (1, 2, 4)
        ),
    ],
    ids=str,
)
def test_no_promise_breaks(family: str, num_nodes: int, seeds: range) -> None:
    results = [run(seed, num_nodes=num_nodes, family=family) for seed in seeds]
    failed = [describe(result, num_nodes) for result in results if result.violation is not None]
    assert not failed, f"repeat these with --{family}:\n" + "\n\n".join(failed[:3])
    told = "\n".join(line for result in results for line in result.trace)
    assert not [words for words in EXPECTED[family][1] if words not in told]
