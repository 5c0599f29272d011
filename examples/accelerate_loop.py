"""A training loop with Hugging Face's Accelerate, which survives the loss of a rank.

Start it on two ranks, and kill one of them on the way:

    resilient-run --standalone --nproc-per-node 2 \\
        --inject kill:rank=1,step=100 examples/accelerate_loop.py
"""

import torch
from accelerate import Accelerator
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
    accelerator = Accelerator()
    model = torch.nn.Linear(20, 2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    loader = job.loader(train_set, batch_size=16, shuffle=True)  # instead of DataLoader
    test_loader = DataLoader(test_set, batch_size=100)
    model, optimizer, loader, test_loader = accelerator.prepare(
        model, optimizer, loader, test_loader
    )
    job.protect(model=model, optimizer=optimizer, loader=loader)  # new

    for epoch in job.epochs(3):  # instead of range
        for x, y in loader:
            accelerator.backward(F.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            right = [
                accelerator.gather_for_metrics(model(x).argmax(1) == y) for x, y in test_loader
            ]
        accelerator.print(f"epoch {epoch}: accuracy {torch.cat(right).float().mean():.4f}")


if __name__ == "__main__":
    main()
