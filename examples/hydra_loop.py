"""A training loop whose options and directory come from Hydra. See docs/frameworks/hydra.md."""

from pathlib import Path

import hydra
import torch
from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import resilient


@resilient.train
def train(job: resilient.Job, config: DictConfig) -> None:
    directory = Path(HydraConfig.get().runtime.output_dir)
    torch.manual_seed(0)
    inputs = torch.randn(640, 20)
    data = TensorDataset(inputs, (inputs.sum(1) > 0).long())
    model = DistributedDataParallel(torch.nn.Linear(20, 2).to(job.device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=config.lr)
    loader = job.loader(data, batch_size=16, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(3):
        for x, y in loader:
            F.cross_entropy(model(x.to(job.device)), y.to(job.device)).backward()
            optimizer.step()
            optimizer.zero_grad()
        if job.rank == 0:
            torch.save(model.module.state_dict(), directory / f"epoch-{epoch}.pt")


@hydra.main(version_base=None)
def main(config: DictConfig) -> None:
    train(config)


if __name__ == "__main__":
    main()
