"""Gradients of streams: shards that have ended give no part, on whichever rank they are."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.nn import functional as F

from resilient.data.stream import Stream
from resilient.gradients import buckets
from resilient.gradients.reducers import Reducers
from tests.forms import slow
from tests.worker.ranks import run_ranks
from tests.worker.test_exact import Net

WORLDS = (1, 2, 3, 4, 5, 7)
LENGTHS = {  # parts of each shard
    "the first ones end": (1, 2, 5, 5, 3),
    "all but one in the middle": (1, 1, 4, 1, 1),
    "every second one": (5, 1, 5, 1, 5),
}


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "FIRST_BUCKET_BYTES", 600)
    monkeypatch.setattr(buckets, "BUCKET_BYTES", 1500)


class Hooks:
    """What the job does of it."""

    protected = True

    def __init__(self, exchanges: Reducers) -> None:
        self.exchanges = exchanges
        self.begin_microbatches, self.microbatch = (
            exchanges.begin_microbatches,
            exchanges.microbatch,
        )
        self.end_microbatches = exchanges.end_microbatches

    def ask(self) -> None:
        self.exchanges.settle()


def train(rank: int, world_size: int, lengths: tuple[int, ...], exact: bool) -> list[Any]:
    """What has to be the same on every rank: gradients, parameters, buffers after each step."""

    def make(shard: int, num_shards: int, epoch: int) -> Any:
        for number in range(lengths[shard]):
            draw = torch.Generator().manual_seed(100 * shard + number)
            size = 3 + (shard + number) % 3
            yield torch.randn(size, 6, generator=draw), torch.arange(size) % 4

    exchanges = Reducers(group=None, world_size=world_size, rank=rank, exact=exact)
    net = Net()
    if not exact:
        net.body[1], net.body[3] = torch.nn.Identity(), torch.nn.Identity()
    exchanges.add(net)
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
    batches = Stream(
        make, job_hooks=Hooks(exchanges), rank=rank, world_size=world_size,
        num_microbatches=len(lengths), epochs=2, exact=exact,
    )  # fmt: skip
    seen: list[Any] = []
    for batch in batches:
        for x, y in batch:
            F.cross_entropy(net(x), y).backward()
        exchanges.flush(optimizer)
        seen += [None if p.grad is None else p.grad.clone() for p in net.parameters()]
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
        seen += [t.detach().clone() for t in (*net.parameters(), *net.buffers())]
    assert batches.state_dict()["consumed"] == 2 * max(lengths)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("exact", [True, slow(False)])
@pytest.mark.parametrize(
    "lengths",
    [
        pytest.param(lengths, id=name, marks=pytest.mark.slow if number else ())
        for number, (name, lengths) in enumerate(LENGTHS.items())
    ],
)
def test_every_world_gives_the_same(tmp_path, lengths, exact):
    first: list[Any] = []
    tolerance = 0.0 if exact else 1e-4
    for world_size in WORLDS:
        answers = run_ranks(tmp_path, world_size, train, world_size, lengths, exact)
        for rank, seen in enumerate(answers):
            first = first or seen
            for number, (a, b) in enumerate(zip(seen, first, strict=True)):
                where = f"item {number} of rank {rank} of {world_size}"
                assert (a is None) == (b is None), where
                if a is not None:
                    close = torch.allclose(a.double(), b.double(), rtol=tolerance, atol=tolerance)
                    assert torch.equal(a, b) if exact else close, where
