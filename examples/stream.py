"""Data without a length: iterable data sets, web archives, tokenised text.

    resilient-run --standalone --nproc-per-node 4 --inject kill:rank=2,step=30 examples/stream.py

The stream is split into shards. A shard moves to another rank with its read position, so no sample
is skipped or repeated.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
import torch.nn.functional as F
from torch import nn

import resilient


def read_shard(shard: int, num_shards: int, epoch: int) -> Iterator[tuple[torch.Tensor, ...]]:
    """Yield the microbatches of one shard, the same ones each time."""
    draw = torch.Generator().manual_seed(1000 * epoch + shard)
    for _ in range(60):
        inputs = torch.randn(16, 32, generator=draw)
        yield inputs, inputs[:, :10].argmax(1)


@resilient.train
def main(job: resilient.Job) -> None:
    net = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10))
    model = job.data_parallel(net.to(job.device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    batches = job.stream(read_shard, num_microbatches=8)
    job.protect(model=model, optimizer=optimizer, batches=batches)
    loss = torch.zeros(())
    for batch in batches:
        for x, y in batch:
            loss = F.cross_entropy(model(x.to(job.device)), y.to(job.device))
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    print(f"rank {job.rank}: last loss {loss.item():.4f}", flush=True)


main()
