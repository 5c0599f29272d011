"""FSDP2 on data without a length, such as web archives or tokenised text.

    resilient-run --standalone --nproc-per-node 4 --inject kill:rank=2,step=30 examples/stream.py

The data is split into shards. A shard moves to another rank with its read position, so no sample
is skipped or repeated. `job.loader` also takes an iterable data set, and splits it itself.
"""

from collections.abc import Iterator

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard

import resilient


def read_shard(shard: int, num_shards: int, epoch: int) -> Iterator[tuple[torch.Tensor, ...]]:
    """Yield the samples of one shard, the same ones each time."""
    draw = torch.Generator().manual_seed(1000 * epoch + shard)
    while True:
        inputs = torch.randn(32, generator=draw)
        yield inputs, inputs[:10].argmax()


@resilient.train
def main(job: resilient.Job) -> None:
    torch.manual_seed(0)
    model = fully_shard(nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    loader = job.loader(read_shard, batch_size=16)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(max_steps=60):
        for x, y in loader:
            loss = F.cross_entropy(model(x.to(job.device)), y.to(job.device))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        print(f"rank {job.rank}: last loss {loss.item():.4f}", flush=True)


if __name__ == "__main__":
    main()
