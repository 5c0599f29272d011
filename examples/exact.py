"""The same parameters, bit for bit, on any number of ranks.

    resilient-run --standalone --nproc-per-node 4 --inject kill:rank=2,step=30 examples/exact.py
    resilient-run --standalone --nproc-per-node 2 examples/exact.py

Both commands print the same fingerprint. `exact=True` cuts the global batch into microbatches whose
size never changes, and adds up their gradients in a fixed order.
"""

import hashlib

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import TensorDataset

import resilient

draw = torch.Generator().manual_seed(0)
inputs = torch.randn(4096, 32, generator=draw)
train_set = TensorDataset(inputs, inputs[:, :10].argmax(1))


def make_net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 10))


@resilient.train(exact=True)
def main(job: resilient.Job) -> None:
    model = DDP(job.build(make_net))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    loader = job.loader(train_set, batch_size=8, shuffle=True, num_replicas=8)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for x, y in loader:
            F.cross_entropy(model(x.to(job.device)), y.to(job.device)).backward()
            if loader.step_due:  # after the last microbatch of this rank
                optimizer.step()
                optimizer.zero_grad()
    if job.rank == 0:
        data = b"".join(value.cpu().numpy().tobytes() for value in model.state_dict().values())
        print(f"sha256 {hashlib.sha256(data).hexdigest()}", flush=True)


if __name__ == "__main__":
    main()
