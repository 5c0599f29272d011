"""The weight of a microbatch, if its losses get it in place of the gradients of a module."""

import torch

from resilient.core.gradients.weights import LossWeights


def test_a_gradient_penalty_gets_the_weight_of_its_batch_once():
    weights, param = LossWeights(world_size=1), torch.nn.Parameter(torch.tensor(3.0))
    weights.weighs_losses = True
    try:
        weights.weigh(num_samples=1, num_global=4)
        (gradient,) = torch.autograd.grad(param.square(), param, create_graph=True)
        gradient.square().backward()
    finally:
        weights.detach()
    assert (gradient, param.grad) == (6, 24 / 4)
