"""A GradScaler on ranks that have only padding: they scale, skip and step as the others."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import TensorDataset

from resilient.api.job import Job
from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import NoAgent, ProcessContext
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.state.protect import Protected
from tests.components.ranks import run_ranks
from tests.support.forms import slow

NUM_REPLICAS = 4
INFINITE_SAMPLE = 9  # in the second batch


def train(rank: int, world_size: int, unscales: bool, accumulates: bool) -> Any:
    """Batches of 8 + 8 + 8 + 2 samples: the last one has samples for one rank only."""
    below, calls = torch.amp.GradScaler.step, []
    torch.amp.GradScaler.step = of_library = lambda *args: calls.append(below(*args))
    client = NoAgent()
    context = ProcessContext(client, Protected(client.page), first_world_size=NUM_REPLICAS)
    resume_point = ResumePoint(ResumeKind.INITIAL, 0)
    call = TrainCall(
        context, GenerationContext(0, rank, rank, world_size, resume_point), torch.device("cpu")
    )
    job = Job(call)
    torch.manual_seed(0)
    model = DDP(nn.Linear(4, 3).double())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2)
    x = torch.randn(26, 4, generator=torch.Generator().manual_seed(1)).double()
    x[INFINITE_SAMPLE] = float("inf")
    data = TensorDataset(x, torch.arange(26) % 3)
    loader = job.loader(data, 2)
    job.protect(model=model, optimizer=optimizer, scaler=scaler, loader=loader)
    seen = []
    for _ in job.epochs(1):
        for features, target in loader:
            scaler.scale(F.cross_entropy(model(features), target)).backward()
            if unscales:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            seen.append(scaler.get_scale())
            optimizer.zero_grad(set_to_none=not accumulates)
    call.finish()
    step = job.step
    call.close()
    assert len(calls) == len(seen) and torch.amp.GradScaler.step is of_library
    return step, seen, [p.detach().clone() for p in model.parameters()]


@pytest.mark.slow
@pytest.mark.parametrize("accumulates", [False, slow(True)], ids=["to none", "to zero"])
@pytest.mark.parametrize("unscales", [slow(False), True], ids=["step", "unscale and clip"])
def test_ranks_with_padding_scale_as_the_others(tmp_path, unscales, accumulates):
    alone = run_ranks(tmp_path, 1, train, 1, unscales, accumulates)[0]
    assert alone[:2] == (4, [1024.0, 512.0, 512.0, 1024.0]), "skips the second, grows after two"
    for world_size in (3, NUM_REPLICAS, NUM_REPLICAS + 1):
        results = run_ranks(tmp_path, world_size, train, world_size, unscales, accumulates)
        for step, seen, params in results:
            assert (step, seen) == alone[:2]
            for mine, first, expected in zip(params, results[0][2], alone[2], strict=True):
                assert torch.equal(mine, first)
                torch.testing.assert_close(mine, expected)
