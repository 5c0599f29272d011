"""The parts' gradients are added in one order, however the parts are dealt."""

import math

from hypothesis import given
from hypothesis import strategies as st

from resilient.core.gradients.batches import run_of
from resilient.ext.exact.sum_tree import TreeNode, merges_after, nodes_of_run

Expression = str


def whole(node: TreeNode) -> Expression:
    if node.stop - node.start == 1:
        return str(node.start)
    first, second = TreeNode(node.start, node.middle), TreeNode(node.middle, node.stop)
    return f"({whole(first)}+{whole(second)})"


def added(items: list[tuple[TreeNode, Expression]], num_microbatches: int) -> list[Expression]:
    stack: list[Expression] = []
    merges = merges_after([node for node, _ in items], num_microbatches)
    for (_, item), count in zip(items, merges, strict=True):
        stack.append(item)
        for _ in range(count):
            second = stack.pop()
            stack[-1] = f"({stack[-1]}+{second})"
    return stack


@given(st.integers(1, 70), st.integers(1, 20))
def test_the_same_pairs_are_added_in_every_world(num_microbatches: int, world_size: int) -> None:
    arriving: list[tuple[TreeNode, Expression]] = []
    for rank in range(world_size):
        start, stop = run_of(rank, world_size, num_microbatches)
        leaves = [
            (TreeNode(microbatch, microbatch + 1), str(microbatch))
            for microbatch in range(start, stop)
        ]
        sums = added(leaves, num_microbatches)
        nodes = nodes_of_run(start, stop, num_microbatches)
        assert len(nodes) == len(sums)
        assert len(nodes) <= 2 * max(1, math.ceil(math.log2(num_microbatches)))
        arriving += zip(nodes, sums, strict=True)
    assert added(arriving, num_microbatches) == [whole(TreeNode(0, num_microbatches))]


@given(st.integers(0, 6), st.integers(1, 9))
def test_even_runs_of_two_to_the_n_ranks_are_one_subtree_each(power: int, each: int) -> None:
    world_size = 2**power
    num_microbatches = world_size * each
    for rank in range(world_size):
        run = run_of(rank, world_size, num_microbatches)
        assert nodes_of_run(*run, num_microbatches) == (TreeNode(*run),)


def test_the_order_itself() -> None:
    assert whole(TreeNode(0, 5)) == "(((0+1)+2)+(3+4))"
    assert nodes_of_run(1, 4, 5) == (TreeNode(1, 2), TreeNode(2, 3), TreeNode(3, 4))
    assert nodes_of_run(2, 2, 5) == ()
