"""The history of simulated states, by which the checks know whether two states are equal.

The result of a step depends only on the state before it. So a simulated state is its history: the
state before the last step, and the generation that committed this step. All states form a tree. Two
ranks have the same parameters if and only if their states are the same node of this tree. A node is
an integer, and `StateLineage` has the tree.
"""

ROOT = 0
"""The state before the first step, with which every rank begins."""


class StateLineage:
    """All states of a simulated job.

    The steps that one generation commits in a row are a *stretch*. The base of a node is the node
    from which its stretch began. So the way to the root has only one hop for each generation.

    Attributes:
        poisoned: the states that are not finite, each with the generation in which this began.
    """

    def __init__(self) -> None:
        self.steps = [0]
        self.parents = [-1]
        self.generations = [-1]
        self.poisoned: dict[int, int] = {}
        self._bases = [-1]
        self._known: dict[tuple[int, int], int] = {}

    def commit(self, before: int, generation: int) -> int:
        """Return the state after one more step in this generation."""
        key = (before, generation)
        found = self._known.get(key)
        if found is not None:
            return found
        node = self._known[key] = len(self.steps)
        self.steps.append(self.steps[before] + 1)
        self.parents.append(before)
        self.generations.append(generation)
        same = self.generations[before] == generation
        self._bases.append(self._bases[before] if same else before)
        if before in self.poisoned:
            self.poisoned[node] = self.poisoned[before]
        return node

    def is_ancestor(self, old: int, new: int) -> bool:
        """Return whether the state `new` was made from `old`, or is the same state."""
        while self.steps[new] >= self.steps[old]:
            if new == old:
                return True
            base = self._bases[new]
            if base < 0:
                return False
            if self.steps[base] < self.steps[old]:  # `old` can only be in this stretch.
                same = self.generations[old] == self.generations[new]
                return same and self._bases[old] == base
            new = base
        return False
