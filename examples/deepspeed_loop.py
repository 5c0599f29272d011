"""Trains a classifier of digits with DeepSpeed's ZeRO 3.

It runs on CPUs, too:

    resilient-run --standalone --nproc-per-node 2 --inject kill:rank=1,step=20 \\
        examples/deepspeed_loop.py
"""

import deepspeed
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import resilient

CONFIG = {
    "train_micro_batch_size_per_gpu": 64,
    "optimizer": {"type": "AdamW", "params": {"lr": 0.01, "torch_adam": True}},
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 100_000},
}
images, labels = map(torch.tensor, load_digits(return_X_y=True))
data = TensorDataset(images.float() / 16, labels)


@resilient.train
def main(job):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    engine, *_ = deepspeed.initialize(model=model, config=CONFIG)
    loader = job.loader(data, batch_size=64, shuffle=True, drop_last=True)
    job.protect(engine=engine, loader=loader)
    for epoch in job.epochs(3):
        for x, y in loader:
            loss = nn.functional.cross_entropy(engine(x.to(job.device)), y.to(job.device))
            engine.backward(loss)
            engine.step()
        if job.rank == 0:
            print(f"epoch {epoch}  loss {loss.item():.4f}")


if __name__ == "__main__":
    main()
