"""The training script that demo.py runs under resilient-run. It is demo_torchrun.py, converted."""

import torch
import torch.distributed as dist
from demo_shared import BATCH_SIZE, NUM_EPOCHS, LanguageModel, loss_of, read_text, record
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient

text = read_text()


@resilient.train
def main(job):
    model = DDP(LanguageModel())
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    loader = job.loader(text, BATCH_SIZE, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)

    for _ in job.epochs(NUM_EPOCHS):
        for rows in loader:
            loss = loss_of(model, rows)
            record(job.step, loss)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    if dist.get_rank() == 0:
        torch.save(model.module.state_dict(), "model.pt")


if __name__ == "__main__":
    main()
