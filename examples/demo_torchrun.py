"""The training script that demo.py runs under torchrun. It continues from its last checkpoint."""

import os
import sys
from itertools import islice

import torch
import torch.distributed as dist
from demo_shared import BATCH_SIZE, NUM_EPOCHS, LanguageModel, loss_of, read_text, record
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler

CHECKPOINT_EVERY = int(sys.argv[1])
text = read_text()


def main():
    dist.init_process_group("gloo")
    model = DDP(LanguageModel())
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    loader = DataLoader(text, BATCH_SIZE, sampler=DistributedSampler(text))
    step = 0
    if os.path.exists("checkpoint.pt"):
        step, model_state, optimizer_state = torch.load("checkpoint.pt")
        model.load_state_dict(model_state)
        optimizer.load_state_dict(optimizer_state)

    for epoch in range(step // len(loader), NUM_EPOCHS):
        loader.sampler.set_epoch(epoch)
        for rows in islice(loader, step % len(loader), None):
            loss = loss_of(model, rows)
            record(step, loss)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            if step % CHECKPOINT_EVERY == 0 and dist.get_rank() == 0:
                torch.save((step, model.state_dict(), optimizer.state_dict()), "checkpoint.tmp")
                os.replace("checkpoint.tmp", "checkpoint.pt")  # a kill leaves no half-written file

    if dist.get_rank() == 0:
        torch.save(model.module.state_dict(), "model.pt")


if __name__ == "__main__":
    main()
dist.destroy_process_group()  # after DDP is gone, which can hang if it outlives its group
