"""The record of a node: what its marks mean together, and that only marked nodes cost anything."""

from resilient.core.protocol.model import Slot
from resilient_run.core.decisions.records import Departure, Exclusion, NodeRecords
from resilient_run.ext.machines.messages import UNHEALTHY

EXCLUSION = Exclusion("it has failed the node test")


def test_a_bad_slot_stays_excluded_when_its_node_returns() -> None:
    records = NodeRecords().with_faulty([Slot("a", 0)]).with_exclusion("a", EXCLUSION, 3)
    records = records.with_defect([Slot("a", 2)], UNHEALTHY)
    assert records.excluded_slots == {Slot("a", 0), Slot("a", 1), Slot("a", 2)}
    assert records.without_exclusion(["a"]).excluded_slots == {Slot("a", 0), Slot("a", 2)}


def test_a_healthy_slot_stays_excluded_with_its_node() -> None:
    records = NodeRecords().with_defect([Slot("a", 0)], UNHEALTHY)
    records = records.with_exclusion("a", EXCLUSION, 1).with_defect([Slot("a", 0)], None)
    assert records.excluded_slots == {Slot("a", 0)}


def test_deaths_do_not_keep_an_unhealthy_slot_from_returning() -> None:
    records = NodeRecords().with_defect([Slot("a", 0)], UNHEALTHY)
    assert records.with_faulty([Slot("a", 0)]) is records


def test_each_step_of_a_departure_includes_the_earlier_ones() -> None:
    records = NodeRecords().at_least(["a"], Departure.RELEASED).at_least("ab", Departure.ASKED)
    assert (records.asked, records.leaving, records.released) == ({"a", "b"}, {"a"}, {"a"})
    records = records.at_most("abc", Departure.ASKED)
    assert (records.asked, records.leaving, records.released) == ({"a", "b"}, set(), set())


def test_the_table_has_only_marked_nodes_and_is_not_copied_without_a_change() -> None:
    records = NodeRecords().change("ab", is_unreachable=True).change("a", is_unreachable=False)
    assert records.marked.keys() == {"b"}
    assert records.change("c", is_unreachable=False) is records
