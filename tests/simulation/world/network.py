"""The simulated network: which node can reach the store and other nodes, and how long a message
takes.

Connections between a node and the store are cut in one direction or in both. Connections between
two nodes are always cut in both. The cuts are counted, so that two faults may cut the same
connection at the same time. A cut loses requests and answers, but the stream of changes only waits.
"""

from collections import Counter
from random import Random


class Network:
    """The condition of all connections."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.requests_lost: Counter[str] = Counter()
        self.answers_lost: Counter[str] = Counter()
        self.cut: Counter[tuple[str, str]] = Counter()
        self.slow: Counter[str] = Counter()
        self.links_down: Counter[str] = Counter()  # of the training network, by node
        self.training_down = 0
        self.store_down = 0
        self.num_cuts = 0

    def is_quiet(self, node: str) -> bool:
        """Return whether nothing is wrong between this node and the store."""
        return not (
            self.store_down
            or self.requests_lost[node]
            or self.answers_lost[node]
            or self.slow[node]
        )

    def can_request(self, node: str) -> bool:
        return not (self.store_down or self.requests_lost[node])

    def can_answer(self, node: str) -> bool:
        return not (self.store_down or self.answers_lost[node])

    def can_reach(self, a: str, b: str) -> bool:
        return not self.cut[(a, b) if a < b else (b, a)]

    def can_train(self, a: str, b: str) -> bool:
        """Return whether ranks on these nodes reach each other. They have a network of their own,
        which a cut also interrupts."""
        is_down = self.training_down or self.links_down[a] or self.links_down[b]
        return a == b or (self.can_reach(a, b) and not is_down)

    def cut_pair(self, a: str, b: str, change: int) -> None:
        self.cut[(a, b) if a < b else (b, a)] += change
        self.num_cuts += change

    def latency_s(self, node: str) -> float:
        """Return how long a message takes from the node to the store, or back."""
        if self.slow[node]:
            return self._rng.uniform(0.5, 8.0)
        return self._rng.uniform(0.0005, 0.003)
