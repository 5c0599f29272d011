"""A simulated job finds its broken machine, and blames no machine for a bug of its script."""

import pytest

from tests.simulation.run import run
from tests.simulation.test_cluster import FIRST_NEW_SEED, describe
from tests.support.forms import nightly, slow


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_nodes", "seeds"),
    [
        (3, range(40)),
        slow(4, range(60)),
        *(
            nightly(num_nodes, range(FIRST_NEW_SEED, FIRST_NEW_SEED + 200), timeout_s=600)
            for num_nodes in (3, 4, 5, 8)
        ),
    ],
    ids=str,
)
def test_no_promise_about_machines_breaks(num_nodes: int, seeds: range) -> None:
    results = [run(seed, num_nodes=num_nodes, family="machines") for seed in seeds]
    failed = [describe(its, num_nodes) for its in results if its.violation is not None]
    assert not failed, "repeat these with --machines:\n" + "\n\n".join(failed[:3])
    told = "\n".join(line for its in results for line in its.trace)
    assert "RunNodeTest" in told and "JudgeNode" in told
