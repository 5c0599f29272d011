"""Torch's own reducer in a job: its buckets, the weights of its gradients, and its end."""

import copy
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from resilient.core.devices.generation import GenerationContext
from resilient.core.gradients.averaging import Gradients
from resilient.core.gradients.batches import GlobalBatch, Microbatch
from resilient.core.gradients.wrappers import GradientState
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.torch_private import ddp
from resilient.errors import ConfigError
from tests.components.gradients.stepping import CPU
from tests.components.gradients.test_allreduce import (
    assert_all_equal,
    assert_close,
    grads_of,
    loss_of,
    mlp,
    params_of,
    samples,
)
from tests.components.ranks import run_ranks

SMALL_BUCKETS = {"bucket_cap_mb": 0.0005}
OPTIONS = [
    {},
    SMALL_BUCKETS,
    {**SMALL_BUCKETS, "static_graph": True},
    {**SMALL_BUCKETS, "find_unused_parameters": True},
    {**SMALL_BUCKETS, "gradient_as_bucket_view": True},
]


@contextmanager
def generation(*, is_first: bool = True, clock: Any = None) -> Iterator[Gradients]:
    rank, world_size = dist.get_rank(), dist.get_world_size()
    context = GenerationContext(0, rank, rank, world_size, ResumePoint(ResumeKind.INITIAL, 0))
    gradients = Gradients(context, CPU, clock=clock or Mock())
    ddp.begin_generation(
        begin=lambda: None,
        broadcast=lambda tensors, group, send: send(tensors if is_first else []),
        waiting=nullcontext,
        add=gradients.add,
    )
    yield gradients
    ddp.end_generation()
    gradients.detach()


def train(rank: int, ends: tuple[int, ...], is_plain: bool) -> list[Any]:
    """Train with each set of options, and wrap the module again after each of these steps."""
    results = []
    for options in OPTIONS:
        module, state = mlp(), {"are_kept": b""}
        optimizer = torch.optim.AdamW(module.parameters(), lr=0.01)
        for start, end in zip((0, *ends), ends, strict=False):
            with nullcontext() if is_plain else generation(is_first=not start) as gradients:
                model = DDP(module, **options)
                if gradients:
                    GradientState([], gradients).load_state_dict(state)
                for step in range(start, end):
                    x, y = samples(16, step)
                    loss_of(model, x[rank::4], y[rank::4]).backward()
                    if gradients:
                        gradients.flush(optimizer)
                        state = GradientState([], gradients).state_dict()
                    optimizer.step()
                    optimizer.zero_grad()
                del model
        results += params_of(module)
    return results


def three_runs(rank: int) -> list[Any]:
    return [train(rank, (5,), False), train(rank, (1, 3, 5), False), train(rank, (5,), True)]


@pytest.mark.slow
def test_each_generation_has_the_buckets_of_plain_torch_on_four_ranks(tmp_path):
    for results in run_ranks(tmp_path, 4, three_runs):
        assert_all_equal(results)


def events_of_a_step(rank: int) -> list[str]:
    events: list[str] = []

    def send(group, bucket):
        events.append("bucket")
        return allreduce_hook(group, bucket)

    clock = Mock(begin_wait=lambda: events.append("wait"), end_wait=lambda: events.append("end"))
    with generation(clock=clock) as gradients:
        model = DDP(mlp(), **SMALL_BUCKETS)
        model.register_comm_hook(None, send)
        optimizer = torch.optim.SGD(model.parameters())
        model.module[0].weight.register_hook(lambda _: events.append("first layer"))
        with model.no_sync():
            loss_of(model, *samples(8)).backward()
        assert not gradients.flush(optimizer)
        loss_of(model, *samples(8)).backward()
        assert gradients.flush(optimizer)
        gradients.settle()
        assert not gradients.flush(optimizer)
    return events


def test_the_clock_sees_the_wait_for_the_buckets(tmp_path):
    for events in run_ranks(tmp_path, 2, events_of_a_step):
        assert [*dict.fromkeys(events)] == ["first layer", "bucket", "wait", "end"]


def uneven(rank: int) -> list[Any]:
    """Rank 0 has five samples, and rank 1 has two."""
    start, stop = ((0, 5), (5, 7))[rank]
    x, y = (its[start:stop] for its in samples(7))
    with generation() as gradients:
        model, plain = DDP(mlp()), mlp()
        gradients.begin_microbatch(GlobalBatch((Microbatch(0, start, stop),), 7, False, 0), 0)
        # A script makes a loss of such gradients, which gets the weight later.
        ours, expected = (
            torch.autograd.grad(loss_of(its, x, y), list(its.parameters()))
            for its in (model.module, plain)
        )
        assert_all_equal([ours, expected])
        loss_of(model, x, y).backward()
    return grads_of(model)


def test_local_batches_of_different_sizes_are_weighted(tmp_path):
    whole = mlp()
    loss_of(whole, *samples(7)).backward()
    for grads in run_ranks(tmp_path, 2, uneven):
        assert_close(grads, grads_of(whole))


def wrapped_bias(rank: int) -> list[float]:
    found = []
    for is_first in (True, False):
        module = nn.Linear(1, 1)
        nn.init.constant_(module.bias, rank + 1)
        with generation(is_first=is_first):
            found.append(DDP(module).module.bias.item())
    return found


def test_only_the_beginning_of_a_job_broadcasts_the_parameters(tmp_path):
    assert run_ranks(tmp_path, 2, wrapped_bias) == [[1, 1], [1, 2]]


def after_the_end(rank: int) -> list[Any]:
    x, y = samples(8, rank)
    with generation():
        model = DDP(nn.Sequential(mlp(), nn.BatchNorm1d(4)), find_unused_parameters=True)
        average = copy.deepcopy(model)
        model(x)  # the reducer expects a backward pass now
    for old in (model, average):
        with pytest.raises(ConfigError, match="earlier call"):
            old(x)
    if rank == 0:  # neither of these may wait for the other rank
        with torch.no_grad():
            model(x)
        loss_of(model.module, x, y).backward()
    return grads_of(model)


def test_nothing_is_exchanged_after_the_generation(tmp_path):
    first, second = run_ranks(tmp_path, 2, after_the_end)
    assert first[0] is not None and second[0] is None
