"""A training loop with Lightning Fabric. See docs/frameworks/fabric.md."""

import lightning as L
import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import resilient  # new

torch.manual_seed(0)
inputs = torch.randn(5_000, 20)
labels = (inputs.sum(1) > 0).long()
train_set = TensorDataset(inputs[:4000], labels[:4000])
test_set = TensorDataset(inputs[4000:], labels[4000:])


@resilient.train  # new
def main(job: resilient.Job) -> None:
    fabric = L.Fabric(strategy="ddp", devices=job.world_size)
    fabric.launch()
    model = torch.nn.Linear(20, 2)
    model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=1e-2))
    loader = job.loader(train_set, batch_size=16, shuffle=True)  # instead of DataLoader
    loader, test_loader = fabric.setup_dataloaders(loader, DataLoader(test_set, batch_size=100))
    job.protect(model=model, optimizer=optimizer, loader=loader)  # new

    for epoch in job.epochs(3):  # instead of range
        for x, y in loader:
            fabric.backward(F.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            right = torch.cat([model(x).argmax(1) == y for x, y in test_loader])
        fabric.print(f"epoch {epoch}: accuracy {fabric.all_reduce(right.float().mean()):.4f}")


if __name__ == "__main__":
    main()
