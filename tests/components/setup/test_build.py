"""A module that is given again is as its factory left it, in all but its numbers."""

from functools import partial

import pytest
import torch
from torch import nn

from resilient.core.setup.build import BuildCache
from resilient.core.state.tensor_memory import pending_writes
from resilient.errors import ConfigError
from resilient.ext.deferred_init.fills import Fills, Record

CPU = torch.device("cpu")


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


def test_any_result_is_kept_at_the_same_place_and_later_random_numbers_are_the_same():
    cache, calls = BuildCache(), []
    for place in (0, 0, 1):
        torch.manual_seed(0)
        cache.begin_generation(place)
        data = cache.build(lambda: torch.randn(3), CPU)
        cache.drop_modules()  # as with FSDP2
        calls.append((data, torch.randn(3)))
    assert calls[0][0] is calls[1][0] is not calls[2][0]
    assert torch.equal(calls[0][1], calls[1][1])


def test_a_module_in_a_tuple_is_watched():
    cache, results = BuildCache(), []
    for _ in range(2):
        cache.begin_generation()
        results.append(cache.build(lambda: (build_net(), "tokeniser"), CPU))
        nn.init.ones_(results[-1][0][0].weight.data)
        cache.forget_changed()
    assert results[0] is not results[1]


def test_an_iterator_is_refused():
    with pytest.raises(ConfigError, match="range_iterator"):
        BuildCache().build(lambda: iter(range(3)), CPU)


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_replacement_does_not_read_weights_whose_fill_is_put_off(is_changed: bool):
    record: Record = {}
    for _ in range(2):
        torch.manual_seed(0)
        cache, fills = BuildCache(), Fills(record, puts_off=True)
        fills.begin()
        try:
            net = cache.build(make := partial(nn.Linear, 512, 512), CPU)
            if is_changed:
                net.weight.data.normal_()
            cache.forget_changed()
            is_pending = bool(pending_writes(net.weight))
        finally:
            fills.close(is_restored=True)
    cache.begin_generation()
    assert is_pending and (cache.build(make, CPU) is not net) == is_changed
