"""The order in which the gradients of the microbatches are added: a balanced binary tree.

The result of a floating-point sum depends on the order of the additions. So this order may depend
only on the number of microbatches, and not on the number of ranks. Each rank has a run of
neighbouring microbatches. It adds up the whole subtrees in this run, and the rest of the tree is
added where the subtrees of the ranks meet. So the same pairs are added for every number of ranks.
If there are 2**n ranks with equally many microbatches, each run is one subtree. Then a rank sends
only one gradient, as in ordinary data-parallel training.

A *node* (start, stop) of the tree is the sum of the microbatches start..stop-1. Its two halves are
(start, middle) and (middle, stop).
"""

import functools
from collections.abc import Sequence
from typing import NamedTuple


class TreeNode(NamedTuple):
    """The sum of the microbatches start..stop-1."""

    start: int
    stop: int

    @property
    def middle(self) -> int:
        """Where the two halves meet. If the number of microbatches is odd, the first half is
        larger."""
        return (self.start + self.stop + 1) // 2


def nodes_of_run(start: int, stop: int, num_microbatches: int) -> tuple[TreeNode, ...]:
    """Return the largest subtrees that together make up a run of microbatches, in order.

    There are at most 2 * log2(num_microbatches) of them, and none for an empty run.

    Args:
        num_microbatches: the number of microbatches in the whole tree.
    """
    found: list[TreeNode] = []

    def visit(node: TreeNode) -> None:
        if stop <= node.start or node.stop <= start:
            return
        if start <= node.start and node.stop <= stop:
            found.append(node)
            return
        visit(TreeNode(node.start, node.middle))
        visit(TreeNode(node.middle, node.stop))

    if start < stop:
        visit(TreeNode(0, num_microbatches))
    return tuple(found)


def merges_after(nodes: Sequence[TreeNode], num_microbatches: int) -> tuple[int, ...]:
    """Return how the nodes are added when they arrive in order, with a stack.

    Returns:
        For each node, how often the two topmost entries of the stack are replaced by their sum,
        after the node was pushed.
    Invariant: if the nodes cover all microbatches, the stack ends with the root alone. The
    additions are the same, whichever subtrees the nodes are.
    """
    halves = _halves(num_microbatches)
    stack: list[TreeNode] = []
    counts = []
    for node in nodes:
        stack.append(node)
        count = 0
        while len(stack) > 1 and (stack[-2], stack[-1]) in halves:
            last = stack.pop()
            stack[-1] = TreeNode(stack[-1].start, last.stop)
            count += 1
        counts.append(count)
    return tuple(counts)


@functools.lru_cache(maxsize=8)
def _halves(num_microbatches: int) -> frozenset[tuple[TreeNode, TreeNode]]:
    """Return the two halves of each node of the tree."""
    found = []
    todo = [TreeNode(0, num_microbatches)]
    while todo:
        node = todo.pop()
        if node.stop - node.start > 1:
            pair = TreeNode(node.start, node.middle), TreeNode(node.middle, node.stop)
            found.append(pair)
            todo += pair
    return frozenset(found)
