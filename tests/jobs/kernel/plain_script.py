"""Trains with DDP or FSDP2, and uses no extension.

The rank of the node with IS_DOOMED kills itself in one step, and waits for the loss of its node in
a later one.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard

import resilient
from resilient.core import extensions

NUM_STEPS, GLOBAL_BATCH, KILL_STEP, LOSS_STEP = 12, 6, 4, 8
DATA = torch.arange(NUM_STEPS * GLOBAL_BATCH * 4.0, dtype=torch.float64).reshape(-1, 4).sin()


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3)).double()


def train_on(x, model, optimizer):
    optimizer.zero_grad()
    (model(x) - x[:, :3]).square().mean().backward()
    optimizer.step()


def reference():
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    for x in DATA.split(GLOBAL_BATCH):
        train_on(x, model, optimizer)
    return model.state_dict()


def fail_if_due(step, out):
    if "IS_DOOMED" not in os.environ:
        return
    if step == KILL_STEP and not (out / "killed").exists():
        (out / "killed").open("a").close()  # a recovery hides other new files
        os.kill(os.getpid(), signal.SIGKILL)
    if step == LOSS_STEP:
        (out / "doomed").touch()
        while True:
            signal.pause()


@resilient.train
def main(job, kind, out):
    assert not extensions.installed(extensions.LIBRARY)
    model = make_model()
    if kind == "fsdp":
        fully_shard(model, mesh=job.mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    loader = job.loader(DATA, GLOBAL_BATCH // job.first_world_size)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    if job.rank == 0:
        (out / f"generation-{job.generation}").write_text(f"{job.world_size} {job.step}")
    for _ in job.epochs(1):
        for x in loader:
            fail_if_due(job.step, out)
            train_on(x, model, optimizer)
    state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    if job.rank == 0:
        torch.save(state, out / "model.pt")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
