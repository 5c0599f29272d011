"""What a new leader inherits about the machines of the job, and about their open trials."""

from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct

from resilient.core.protocol.model import Slot
from resilient.core.protocol.ranks import Spans
from resilient.ext.machines.messages import Finding, Ground, Machine, Move, Remedy
from resilient_run.core.decisions.state import DurablePart

UNHEALTHY = "unhealthy"
"""The defect of a slot that fails a health check. It returns when it passes."""


class Trial(Struct, frozen=True):
    """A remedy for a finding, until the job has passed its step.

    Attributes:
        nodes: those whose ranks get new processes, or move. Each suspect has a trial of its own.
        moves: the ranks that change their places.
        is_proven: the symptom has come again on the hardware that the ranks had left. Such a
            suspect counts as excluded, but keeps its state until another node comes.
        earlier_nodes: those that have had a renewal for the same finding before.
        first_nodes: those that have shown the symptom of a renewal. It is empty if no node stands
            out any more.
    """

    remedy: Remedy
    finding: Finding
    nodes: frozenset[str]
    moves: tuple[Move, ...] = ()
    is_proven: bool = False
    earlier_nodes: frozenset[str] = frozenset()
    first_nodes: frozenset[str] = frozenset()

    @classmethod
    def of_suspect(cls, node: str, finding: Finding, *, is_proven: bool = False) -> Trial:
        return cls(Remedy.OTHER_NODE, finding, frozenset({node}), is_proven=is_proven)

    @classmethod
    def of_moves(cls, remedy: Remedy, finding: Finding, moves: tuple[Move, ...]) -> Trial:
        return cls(remedy, finding, frozenset(move.source.node for move in moves), moves)

    @property
    def key(self) -> tuple[int, str]:
        """Its place among the open trials. A newer trial with the same key replaces it."""
        if self.moves:
            return 2, ""
        if self.remedy is Remedy.OTHER_NODE:
            return 1, min(self.nodes)
        return 0, self.finding.ground.value

    @property
    def renewed_nodes(self) -> frozenset[str]:
        return self.nodes | self.earlier_nodes

    @property
    def sources(self) -> frozenset[Slot]:
        """The slots that the ranks leave."""
        return frozenset(move.source for move in self.moves)

    @property
    def is_within_nodes(self) -> bool:
        """Whether its moves compare devices, and not nodes."""
        return self.moves[0].source.node == self.moves[0].target.node

    def hardware_of(self, slot: Slot) -> Slot | str:
        """Return what its moves compare: the slot, or its node. Within a node, a mesh may give a
        rank another slot after each death."""
        return slot if self.is_within_nodes else slot.node

    def swaps(self, slots: Sequence[Slot], tp: int) -> dict[int, int]:
        """Return the other index for each slot that changes its place; see `DurablePart.reorder`.

        There are none if the moves have happened, or if the plan no longer fits them.
        """
        indices: dict[Slot | str, list[int]] = {}
        for i, slot in enumerate(slots):
            indices.setdefault(self.hardware_of(slot), []).append(i)
        others = {}
        for rank, source, target in self.moves:
            free = indices.get(self.hardware_of(target))
            if not free or rank not in indices.get(self.hardware_of(source), ()):
                return {}
            other = free.pop(0)
            others[rank], others[other] = other, rank
        nodes = {i: slots[j].node for i, j in others.items() if slots[i].node != slots[j].node}
        is_whole = all(nodes.get(i - i % tp + t) == nodes[i] for i in nodes for t in range(tp))
        return others if is_whole else {}


class OpenTrials(DurablePart, frozen=True):
    """The comparisons that are under way.

    Attributes:
        trials: ascending by their keys.
        new_ranks: the ranks of the plan whose processes had no rank in the generation before.
    """

    trials: tuple[Trial, ...] = ()
    new_ranks: Spans = ()

    @property
    def suspects(self) -> Mapping[str, Trial]:
        """The nodes whose ranks move to other nodes, to find out whether they are broken."""
        trials = (trial for trial in self.trials if trial.remedy is Remedy.OTHER_NODE)
        return {node: trial for trial in trials for node in trial.nodes}

    @property
    def exchange(self) -> Trial | None:
        """The trial in which ranks change their places within the job."""
        return next((trial for trial in self.trials if trial.moves), None)

    @property
    def renewal(self) -> Trial | None:
        """The trial in which ranks have got new processes because of a symptom."""
        trials = (trial for trial in self.trials if trial.remedy is Remedy.RENEWAL)
        return next((trial for trial in trials if trial.finding.ground is Ground.SYMPTOM), None)

    @property
    def barred_nodes(self) -> Collection[str]:
        return self.suspects if self.trials else ()

    def reorder(self, slots: Sequence[Slot], tp: int) -> list[int] | None:
        others = self.exchange.swaps(slots, tp) if self.exchange else {}
        return [others.get(index, index) for index in range(len(slots))] if others else None


class NodeEvidence(DurablePart, frozen=True):
    """What speaks against each node. It outlasts the agent of a node, because it may return.

    Attributes:
        machines: the machine of each node, with the record that it had when it first joined.
        exclusions: the finding against each excluded node.
        to_list: the nodes whose machines are listed for this reason when the job has committed a
            later step without them.
        num_faults: how many root causes were on each node, in the whole job.
        last_counted: the node whose fault has ended the last generation with a new step, and then
            the nodes that have trained with it. It is empty if this fault does not count.
        faulty_ranks: ranks whose faults have followed them to another node. They count for no node.
    """

    machines: Mapping[str, Machine] = {}
    exclusions: Mapping[str, Finding] = {}
    to_list: Mapping[str, Finding] = {}
    num_faults: Mapping[str, int] = {}
    last_counted: tuple[str, ...] = ()
    faulty_ranks: frozenset[int] = frozenset()
