"""The hook that follows all optimizers does not disturb a compiled step."""

import traceback

import pytest
import torch

from resilient.core.torch_private.step_hooks import call_after_steps


class Sign(torch.optim.Optimizer):
    """An optimizer without graph breaks. Those of torch have some."""

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            param.sub_(param.grad.sign())


@pytest.mark.slow
@pytest.mark.filterwarnings("error:Dynamo does not know")
@pytest.mark.parametrize(
    ("kind", "fullgraph"), [(Sign, True), (Sign, False), (torch.optim.SGD, False)]
)
def test_a_compiled_step_is_seen_unless_its_graph_must_not_break(kind, fullgraph):
    param = torch.zeros(1, requires_grad=True)
    param.grad = torch.ones(1)
    optimizer = Sign([param], {}) if kind is Sign else kind([param], lr=1.0)
    is_compiled = []

    def note(_):
        is_compiled.append(torch.compiler.is_dynamo_compiling())
        next(traceback.walk_stack(None))  # the compiler cannot follow this

    torch.compiler.reset()
    step = torch.compile(lambda: optimizer.step(), backend="eager", fullgraph=fullgraph)
    with call_after_steps(note):
        for _ in range(3):
            step()
    assert param.item() == -3
    assert is_compiled == ([] if fullgraph else [False] * 3)
