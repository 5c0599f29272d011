"""A leader whose peers fall silent expels them, unless it is the one that is cut off."""

import pytest

from resilient_run.core.decisions.cluster.liveness import (
    Liveness,
    judge_silence,
)

LIMIT_S = 10.0


def first_verdict(num_silent: int, num_peers: int) -> Liveness:
    """Let peers fall silent one after the other within a second, and judge every 50 ms."""
    began_s = {f"n{index}": index / num_silent for index in range(num_silent)}
    for tick in range(1000):
        silent_s = {node: tick / 20 - its for node, its in began_s.items() if tick / 20 > its}
        if (verdict := judge_silence(silent_s, num_peers, LIMIT_S)) != Liveness():
            return verdict
    return Liveness()


@pytest.mark.parametrize(("num_silent", "num_peers"), [(2, 2), (2, 3), (8, 8), (501, 999)])
def test_a_leader_that_is_cut_off_from_most_peers_expels_none(num_silent, num_peers) -> None:
    assert first_verdict(num_silent, num_peers) == Liveness(abstains=True)


@pytest.mark.parametrize(("num_silent", "num_peers"), [(1, 1), (1, 2), (4, 8)])
def test_a_silent_minority_is_expelled(num_silent, num_peers) -> None:
    assert first_verdict(num_silent, num_peers) == Liveness(("n0",))


def test_peers_that_miss_a_single_ping_do_not_unseat_the_leader() -> None:
    assert judge_silence({"a": LIMIT_S, "b": 1.0, "c": 1.0}, 3, LIMIT_S) == Liveness()
    assert judge_silence({"a": LIMIT_S + 1}, 3, LIMIT_S) == Liveness(("a",))


def test_doubted_nodes_are_expelled_but_make_no_majority() -> None:
    doubted = {f"n{index}": LIMIT_S for index in range(100)}
    assert judge_silence(doubted, 3, LIMIT_S, doubted) == Liveness(tuple(sorted(doubted)))
    all_silent = doubted | {"a": LIMIT_S, "b": LIMIT_S}
    assert judge_silence(all_silent, 3, LIMIT_S, doubted) == Liveness(abstains=True)
