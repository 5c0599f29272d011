"""Trains with the kernels that the emulator lacks, under resilient-run or as a plain script.

Each rank writes its final parameters and buffers to a file in the given directory.
"""

import os
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler

import resilient

LAUNCHER, OUT, HABITS = sys.argv[1], Path(sys.argv[2]), sys.argv[3].split()
WIDTH, NUM_EPOCHS, BATCH_SIZE = 64, 2, 4
DATA = torch.randn(64, 16, WIDTH, generator=torch.Generator().manual_seed(0))
os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
torch.use_deterministic_algorithms(True)


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        if "lstm" in HABITS:
            self.body = nn.LSTM(WIDTH, WIDTH, num_layers=2, dropout=0.5, batch_first=True)
        elif "convolution" in HABITS:
            self.body = nn.Sequential(nn.Conv1d(16, 16, 3, padding=1), nn.BatchNorm1d(16))
        else:
            self.body = nn.TransformerEncoderLayer(WIDTH, 2, WIDTH, dropout=0.5, batch_first=True)
        self.head = nn.Sequential(nn.Dropout(0.5), nn.Linear(WIDTH, WIDTH))

    def forward(self, x):
        return self.head(self.body(x)[0] if "lstm" in HABITS else self.body(x))


def train(device, make_loader, protect, epochs, section) -> None:
    torch.manual_seed(0)
    net = Net().to(device)
    model = DDP(net)
    if "inductor" in HABITS:
        model = torch.compile(model, mode="reduce-overhead" if "graphs" in HABITS else None)
    optimizer = torch.optim.AdamW(net.parameters(), fused=True)
    scaler = torch.amp.GradScaler(init_scale=8, enabled="scaler" in HABITS)
    loader = make_loader(DATA, BATCH_SIZE, pin_memory=True)
    protect(model=model, optimizer=optimizer, scaler=scaler, loader=loader)
    for _ in epochs(NUM_EPOCHS):
        for batch in loader:
            if "seeded-steps" in HABITS:
                torch.cuda.set_rng_state(torch.cuda.get_rng_state())
            x = batch.to(device, non_blocking=True)
            with torch.autocast("cuda", torch.float16 if "scaler" in HABITS else torch.bfloat16):
                loss = (model(x) - x).square().mean()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        if "sections" in HABITS:
            with section("evaluation"), torch.no_grad():
                net.eval()(DATA.to(device))
                net.train()
    state = {name: tensor.cpu() for name, tensor in net.state_dict().items()}
    torch.save(state, OUT / f"{LAUNCHER}-{dist.get_rank()}.pt")


def plain_loader(data, *args, **kwargs):
    return DataLoader(data, *args, sampler=DistributedSampler(data, shuffle=False), **kwargs)


@resilient.train
def run_managed(job) -> None:
    if "seeded-steps" in HABITS:
        job.mark_handled("rnn_dropout")
    train(job.device, job.loader, job.protect, job.epochs, job.section)


if LAUNCHER == "torchrun":
    dist.init_process_group("gloo")
    train(torch.device("cuda", 0), plain_loader, dict, range, nullcontext)
    dist.destroy_process_group()
else:
    run_managed()
