"""The note of each node about the newest checkpoint on disk, which outlives the ranks."""

from typing import NamedTuple

from resilient.core.protocol.node_memory.images import NodeMemory


class DiskTurn(NamedTuple):
    """The newest checkpoint on disk that the ranks have begun. It may be incomplete.

    Attributes:
        step: its step, or that of the next one if the ranks have chosen it already.
        began_ns: the value of `time.monotonic_ns()` when it began, or else when the training did.
        cost_ns: the time for which it has stopped the training.
    """

    step: int
    began_ns: int
    cost_ns: int

    @classmethod
    def noted_in(cls, memory: NodeMemory) -> DiskTurn | None:
        """Return the turn, or None if no rank of this node has trained with an interval of time."""
        return cls(*note) if any(note := memory.schedule_note) else None


def disk_cost_ns(memory: NodeMemory) -> int:
    """Return the cost of the last checkpoint on disk, or 0. The time of the writer process counts
    in full, because it shares the processors and the network with the training."""
    return max(memory.write_ns, DiskTurn(*memory.schedule_note).cost_ns)
