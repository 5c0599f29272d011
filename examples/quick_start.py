"""The program of docs/start/quick-start.md, which the README runs."""

import torch
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient  # new

torch.manual_seed(0)
inputs = torch.randn(10_000, 20)
train_set = torch.utils.data.TensorDataset(inputs, (inputs.sum(1) > 0).long())


@resilient.train  # new
def main(job: resilient.Job) -> None:  # with the new parameter
    model = DDP(torch.nn.Linear(20, 2).to(job.device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
    loader = job.loader(train_set, batch_size=32, shuffle=True)  # instead of DataLoader
    stats = resilient.State(total=0.0)  # new: values that the loop carries from step to step
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader, stats=stats)

    for epoch in job.epochs(5):  # instead of range
        stats.total = 0.0
        for x, y in loader:
            loss = F.cross_entropy(model(x.to(job.device)), y.to(job.device))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            stats.total += loss.item()
        scheduler.step()
        if job.rank == 0:
            print(f"epoch {epoch}: mean loss {stats.total / len(loader):.4f}", flush=True)


if __name__ == "__main__":
    main()
