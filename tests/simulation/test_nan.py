"""A simulated job keeps a good state after a NaN, and tells a bad device from a bad batch."""

from __future__ import annotations

import pytest

from tests.simulation.run import run
from tests.simulation.test_cluster import FIRST_NEW_SEED, describe
from tests.support.forms import nightly


@pytest.mark.parametrize(
    ("num_nodes", "seeds"),
    [
        (3, range(50)),
        *(
            nightly(num_nodes, range(FIRST_NEW_SEED, FIRST_NEW_SEED + 200), timeout_s=600)
            for num_nodes in (1, 2, 4)
        ),
    ],
    ids=str,
)
def test_no_promise_about_nan_breaks(num_nodes: int, seeds: range) -> None:
    results = [run(seed, num_nodes=num_nodes, nan=True) for seed in seeds]
    failed = [describe(its, num_nodes) for its in results if its.violation is not None]
    assert not failed, "repeat these with --nan:\n" + "\n\n".join(failed[:3])
    told = "\n".join(line for its in results for line in its.trace)
    assert all(its in told for its in ("Poison", "MoveRanks", "SkipSteps", "FirstResult"))
