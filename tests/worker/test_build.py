"""A module that is given again is as its factory left it, in all but its numbers."""

from __future__ import annotations

import torch
from torch import nn

from resilient.training.build import BuildCache


def build_net() -> nn.Module:
    net = nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.5), nn.Linear(2, 2))
    net[1].eval()
    net[2].requires_grad_(False)
    return net


def test_modes_are_those_of_the_factory_and_numbers_are_kept():
    cache, device = BuildCache(), torch.device("cpu")
    cache.begin_generation()
    net = cache.build(build_net, device)
    cache.forget_changed()
    with torch.no_grad():
        net[0].weight.fill_(3.0)
    net.eval()
    net[0].requires_grad_(False)
    net[2].requires_grad_(True)
    cache.begin_generation()
    assert cache.build(build_net, device) is net
    assert [part.training for part in net] == [True, False, True]
    assert net[0].weight.requires_grad and not net[2].weight.requires_grad
    assert net[0].weight.eq(3.0).all()


def test_one_that_is_changed_before_protect_is_built_anew():
    cache, device = BuildCache(), torch.device("cpu")
    cache.begin_generation()
    net = cache.build(build_net, device)
    nn.init.ones_(net[0].weight)
    cache.forget_changed()
    cache.begin_generation()
    again = cache.build(build_net, device)
    cache.forget_changed()
    cache.begin_generation()
    assert len({net, again, cache.build(build_net, device)}) == 3
