"""Each call of the train function may compile as often as the first one."""

from contextlib import ExitStack

import pytest
import torch

from resilient.core.torch_private.compiler import renew_recompile_limits


def num_compiled(sizes: range, *, fullgraph: bool = False) -> int:
    """Do what a train function with a class of its own does, and count the compilations."""
    graphs = []

    class Net(torch.nn.Module):
        def forward(self, x):
            return x + self.training

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    net = torch.compile(Net(), backend=backend, fullgraph=fullgraph, dynamic=False)
    for size in sizes:
        net(torch.ones(size))
    return len(graphs)


@pytest.mark.slow
def test_only_the_compilations_of_one_call_count_for_the_limits() -> None:
    with torch._dynamo.config.patch(recompile_limit=2, accumulated_recompile_limit=3):
        assert num_compiled(range(2, 4)) == 2
        for sizes, fullgraph in (range(2, 4), True), (range(2, 9), False):
            with ExitStack() as call:
                renew_recompile_limits(call)
                assert num_compiled(sizes, fullgraph=fullgraph) == 2
    torch.compiler.reset()
