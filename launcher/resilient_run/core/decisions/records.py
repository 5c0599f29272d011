"""Keeps the findings and the decisions of the job about each node in one record.

A record outlasts the agent of its node, because the node may return. Most nodes never get a mark,
so the table holds only the records that are not blank. A question about all nodes, such as "which
slots are excluded?", then takes time for the marked nodes, and not for the whole job.

The facts that a node reports about itself are not here, because each node has them, and they change
often (`Durable.nodes`, `Durable.in_memory`).
"""

from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from functools import cached_property
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from resilient.core.protocol.events import ReleaseRequested
from resilient.core.protocol.model import Slot


class Departure(IntEnum):
    """The stage of a node that leaves the job; see job/stop_requests.py. Each stage includes the
    earlier ones."""

    NONE = 0
    ASKED = 1  # it was asked to leave, and the job continues without it
    LEAVING = 2  # it gets no rank any more, and its workers only hand over their state
    RELEASED = 3  # it may end now


FAULTY = "faulty"
"""The defect of a slot whose processes have died or have computed wrongly. A policy may name other
defects, and takes them back by itself."""


class Exclusion(Struct, frozen=True):
    """The reason for the exclusion of a whole node.

    Attributes:
        evidence: one or two sentences for people.
        may_give: the node can still hand its copies of the state over.
    """

    evidence: str
    may_give: bool = True


class NodeRecord(Struct, frozen=True, omit_defaults=True):
    """The record of one node.

    Attributes:
        exclusion: why the whole node is excluded; None if it is not.
        num_slots: the most slots that it has had during its exclusion.
        defects: the slots that are excluded by themselves, by local rank, each with the name of its
            defect. They stay excluded when the node returns.
        commands: those of `resilient drain` that wait for its release. There are none after a
            signal. A node with commands stays if the job comes to need it.
        is_unreachable: its lease has ended while workers lived there. It may return with a newer
            state.
        num_losses: how often it was lost or excluded.
        num_failed_hand_overs: how often its donors have failed since the last restore.
    """

    exclusion: Exclusion | None = None
    num_slots: int = 0
    defects: Mapping[int, str] = {}
    departure: Departure = Departure.NONE
    commands: tuple[ReleaseRequested, ...] = ()
    is_unreachable: bool = False
    num_losses: int = 0
    num_failed_hand_overs: int = 0


BLANK = NodeRecord()


class NodeRecords(Struct, frozen=True, dict=True):
    """The records of all nodes. Each change returns another table, and copies the marked records.
    So change many nodes in one call."""

    marked: Mapping[str, NodeRecord] = {}

    def __getitem__(self, node: str) -> NodeRecord:
        return self.marked.get(node, BLANK)

    # ---------------------------------------------------------------- changes

    def put(self, records: Mapping[str, NodeRecord]) -> NodeRecords:
        """Return the table with these records. It is the same table if none of them is new."""
        new = {node: record for node, record in records.items() if record != self[node]}
        if not new:
            return self
        marked = {**self.marked, **new}
        for node, record in new.items():
            if record == BLANK:
                del marked[node]
        return NodeRecords(marked)

    def change(self, nodes: Iterable[str], **changes: Any) -> NodeRecords:
        """Return the table in which the records of these nodes have these values."""
        return self.put({node: replace(self[node], **changes) for node in sorted(nodes)})

    def with_exclusion(self, node: str, exclusion: Exclusion, num_slots: int) -> NodeRecords:
        """Return the table in which this node is excluded with all its slots."""
        return self.change([node], exclusion=exclusion, num_slots=num_slots)

    def without_exclusion(self, nodes: Iterable[str]) -> NodeRecords:
        """Return the table in which only single slots of these nodes are excluded, if any."""
        return self.change(nodes, exclusion=None, num_slots=0)

    def with_defect(self, slots: Iterable[Slot], defect: str | None) -> NodeRecords:
        """Return the table in which these slots have this defect, or none."""
        changed: dict[str, NodeRecord] = {}
        for node, local_rank in sorted(slots):
            record = changed.get(node, self[node])
            defects = {**record.defects, local_rank: defect}
            changed[node] = replace(record, defects={i: d for i, d in defects.items() if d})
        return self.put(changed)

    def with_faulty(self, slots: Iterable[Slot]) -> NodeRecords:
        """Return the table in which these slots are excluded. An earlier reason stays."""
        return self.with_defect(set(slots) - self.excluded_slots, FAULTY)

    def at_least(self, nodes: Iterable[str], departure: Departure) -> NodeRecords:
        """Return the table in which these nodes have come at least this far."""
        behind = (node for node in nodes if self[node].departure < departure)
        return self.change(behind, departure=departure)

    def at_most(self, nodes: Iterable[str], departure: Departure) -> NodeRecords:
        """Return the table in which these nodes have come at most this far."""
        ahead = (node for node in nodes if self[node].departure > departure)
        return self.change(ahead, departure=departure)

    # ---------------------------------------------------------------- questions

    def defect_of(self, slot: Slot) -> str | None:
        return self[slot.node].defects.get(slot.local_rank)

    def where(self, condition: Callable[[NodeRecord], object]) -> frozenset[str]:
        """Return the nodes whose records meet a condition that a blank record does not meet."""
        return frozenset(node for node, record in self.marked.items() if condition(record))

    @cached_property
    def exclusions(self) -> Mapping[str, Exclusion]:
        """The excluded nodes, each with the reason."""
        return {node: found for node, record in self.marked.items() if (found := record.exclusion)}

    @cached_property
    def excluded_slots(self) -> frozenset[Slot]:
        """The slots that must not get a rank."""
        return frozenset(
            Slot(node, local_rank)
            for node, record in self.marked.items()
            for local_rank in (*record.defects, *range(record.num_slots))
        )

    @cached_property
    def unreachable(self) -> frozenset[str]:
        return self.where(lambda record: record.is_unreachable)

    @cached_property
    def asked(self) -> frozenset[str]:
        """The nodes that were asked to leave, including those that are leaving."""
        return self.where(lambda record: record.departure >= Departure.ASKED)

    @cached_property
    def leaving(self) -> frozenset[str]:
        """The nodes that get no rank any more, including those that are released."""
        return self.where(lambda record: record.departure >= Departure.LEAVING)

    @cached_property
    def released(self) -> frozenset[str]:
        return self.where(lambda record: record.departure is Departure.RELEASED)

    @cached_property
    def drained(self) -> frozenset[str]:
        """The nodes that only `resilient drain` has asked to leave."""
        return self.where(lambda record: record.commands)

    @cached_property
    def preempted(self) -> frozenset[str]:
        """The nodes that a signal or a notice has asked to leave, and that are not released."""
        return self.asked - self.drained - self.released
