"""The rounds of the node test, and the nodes that its results accuse."""

from collections import Counter
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from resilient.ext.machines.messages import LinkResult, NodeResult, RunNodeTest
from resilient_run.ext.machines.node_test import judge, rounds


def names(size: int, prefix: str = "n") -> list[str]:
    return [f"{prefix}{i:04}" for i in range(size)]


def results(
    size: int, link: Callable[[set[int]], tuple[str, float]], wrong: range = range(0)
) -> dict[str, NodeResult]:
    """Return the answers of a ring in which `link` gives the problem and the time of each pair."""
    ring = names(size)
    order = RunNodeTest(0, rounds(ring), ("host", 1), 1.0)
    return {
        node: NodeResult(
            tuple(LinkResult(its, *link({i, int(its[1:])})) for its in order.partners(node) if its),
            "wrong product" * (i in wrong),
        )
        for i, node in enumerate(ring)
    }


def down(*bad: int) -> Callable[[set[int]], tuple[str, float]]:
    return lambda pair: ("no route" * bool(pair & set(bad)), 0.1)


@pytest.mark.parametrize("num_guests", [0, 1])
@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 1000, 1001])
def test_the_number_of_rounds_does_not_grow_with_the_nodes(size: int, num_guests: int) -> None:
    ring, guests = names(size), names(num_guests, "g")
    found = rounds(ring, guests)
    assert len(found) <= 2 + size % 2 + num_guests
    assert all(len({node for pair in its for node in pair}) == 2 * len(its) for its in found)
    pairs = {frozenset(pair) for its in found for pair in its}
    num_partners = Counter(node for pair in pairs for node in pair)
    assert all(num_partners[node] >= min(size - 1, 2) for node in ring)
    assert all(num_partners[node] == 1 for node in guests)


@pytest.mark.parametrize(
    ("size", "bad"), [(3, [0]), (3, [2]), (4, [1]), (5, [4]), (8, [3, 4]), (8, [2, 4]), (99, [0])]
)
def test_only_the_bad_nodes_are_accused(size: int, bad: list[int]) -> None:
    found = judge(results(size, down(*bad)))
    assert [int(node[1:]) for node in found.bad] == bad and not found.outage


@pytest.mark.parametrize(("size", "bad"), [(2, [1]), (3, [0, 1]), (8, [0, 1, 2, 3, 4])])
def test_nobody_is_accused_if_most_nodes_fail(size: int, bad: list[int]) -> None:
    found = judge(results(size, down(*bad)))
    assert not found.bad and found.outage == "no route"


def test_a_network_that_has_fallen_into_two_parts_is_an_outage() -> None:
    found = judge(results(8, lambda pair: ("no route" * (len({i // 4 for i in pair}) > 1), 0.1)))
    assert not found.bad and found.outage == "n0000 with n0007, n0003 with n0004: no route"


def test_a_node_with_only_one_tested_link_is_not_accused() -> None:
    found = results(4, lambda pair: ("lossy" * (pair == {1, 2}), 0.1))
    found["n0003"] = NodeResult(tuple(its for its in found["n0003"].links if its.partner < "n0001"))
    assert not judge(found).bad and not judge(found).outage


def test_a_node_whose_device_was_not_tested_has_not_passed() -> None:
    found = results(3, down())
    found["n0002"] = replace(found["n0002"], has_untested_devices=True)
    assert judge(found).good == {"n0000", "n0001"} and not judge(found).bad


def test_one_broken_pair_accuses_nobody() -> None:
    found = judge(results(4, lambda pair: ("no route" * (pair == {1, 2}), 0.1)))
    assert len(found.good) == 4 and not found.bad and not found.outage


@pytest.mark.parametrize(
    ("usual_s", "slow_s", "is_bad"), [(0.1, 3.0, True), (0.01, 1.0, False), (1.0, 5.0, False)]
)
def test_a_link_is_bad_only_if_it_is_far_slower(
    usual_s: float, slow_s: float, is_bad: bool
) -> None:
    found = judge(results(3, lambda pair: ("", slow_s if 1 in pair else usual_s)))
    assert list(found.bad) == ["n0001"] * is_bad


def test_pairs_on_devices_are_not_compared_with_pairs_on_processors() -> None:
    found = results(4, lambda pair: ("", 5.0 if 1 in pair else 0.1))
    for node, its in found.items():
        links = tuple(replace(link, on_devices=link.time_s > 1) for link in its.links)
        found[node] = replace(its, links=links)
    assert len(judge(found).good) == 4


@pytest.mark.parametrize(("wrong", "bad"), [(range(1), ["n0000"]), (range(3), [])])
def test_wrong_products_do_not_count_if_most_nodes_have_them(wrong: range, bad: list[str]) -> None:
    assert list(judge(results(4, down(), wrong)).bad) == bad
