"""A job on spot machines repeats no step after a notice, and gives up none for a new size."""

import pytest

from bench.spot.simulated import TracedCluster, lost_by_torchrun, settings_for
from bench.spot.trace import Change, rented_s

STEP_S, END_S = 5.0, 900.0
TRACE = [
    *(Change(0.0, True, node) for node in "abcd"),
    Change(120.0, False, "a"),
    Change(140.0, True, "e"),
    Change(300.0, False, "c"),
    Change(300.0, False, "d"),
    Change(420.0, True, "f"),
    Change(540.0, False, "e"),
    Change(660.0, True, "g"),
]


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_change_of_the_nodes_costs_less_than_a_step(is_sharded: bool) -> None:
    cluster = TracedCluster(settings_for(4, STEP_S, is_sharded=is_sharded), notice_s=30.0)
    cluster.replay(TRACE, END_S)
    assert [plan.world_size for plan in cluster.checks.plans.values()] == [4, 3, 4, 2, 3, 2, 3]
    assert cluster.num_made == len(cluster.sizes) > END_S / STEP_S - 4
    assert STEP_S * sum(cluster.sizes.values()) > 0.96 * rented_s(TRACE, END_S)


def test_torchrun_keeps_only_the_steps_of_its_checkpoints() -> None:
    trace = [Change(0.0, True, "a"), Change(60.0, True, "b")]
    lost = lost_by_torchrun(trace, 100.0, STEP_S, 4, restart_s=10.0, save_s=2.0)
    assert lost == pytest.approx(1 - (1 * 40 + 2 * 20) / 140)
