"""FSDP2: every rank has a part of the parameters, also after a rank is lost.

    resilient-run --standalone --nproc-per-node 4 --inject kill:rank=2,step=30 examples/fsdp.py

The script is the same as with DDP, except for `fully_shard`. If a rank is killed, its shards come
from the memory of its node, and the job repeats the steps since the newest checkpoint there. With
`--commits all`, each step gets such a checkpoint.
"""

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import TensorDataset

import resilient

draw = torch.Generator().manual_seed(0)
inputs = torch.randn(4096, 32, generator=draw)
train_set = TensorDataset(inputs, inputs[:, :10].argmax(1))


@resilient.train
def main(job: resilient.Job) -> None:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10))
    model = fully_shard(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    loader = job.loader(train_set, batch_size=16, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(2):
        for x, y in loader:
            loss = F.cross_entropy(model(x.to(job.device)), y.to(job.device))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        print(f"epoch {epoch}, rank {job.rank}: last loss {loss.item():.4f}", flush=True)


if __name__ == "__main__":
    main()
