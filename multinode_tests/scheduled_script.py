"""The training script of the tests on schedulers. It takes no arguments, like that of the recipes.

The environment variable OUT names a directory that all nodes share. The script uses these files:

    steps     Each rank appends a line for each step: STEP RANK WORLD_SIZE HOST PID.
    final.pt  Rank 0 saves the parameters there in the end.

The job waits before each step until the test allows it (tests/support/step_gate.py).

With FSDP2=1 in the environment, the model is sharded. Otherwise the job is exact, so that its
result does not depend on the number of ranks in any bit.
"""

import os
import socket
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from tests.support.step_gate import wait_for_step

NUM_STEPS, GLOBAL_BATCH_SIZE = 200, 48
OUT = Path(os.environ["OUT"])
IS_SHARDED = os.environ.get("FSDP2") == "1"

inputs = torch.randn(960, 20, generator=torch.Generator().manual_seed(7))
SAMPLES = torch.utils.data.TensorDataset(inputs, inputs[:, :5].argmax(dim=1))


@resilient.train(
    exact=not IS_SHARDED, parallel=resilient.Parallel(shard_data=True) if IS_SHARDED else None
)
def main(job: resilient.Job) -> int:
    torch.manual_seed(1)
    net = nn.Sequential(nn.Linear(20, 48), nn.Tanh(), nn.Linear(48, 5))
    model = fully_shard(net, mesh=job.data_mesh) if IS_SHARDED else DDP(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    loader = job.loader(SAMPLES, GLOBAL_BATCH_SIZE // 4, shuffle=True, num_replicas=4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(max_steps=NUM_STEPS):
        for x, y in loader:
            step = job.step
            wait_for_step(OUT, step, job)
            functional.cross_entropy(model(x), y).backward()
            if loader.step_due:
                optimizer.step()
                optimizer.zero_grad()
                where = f"{socket.gethostname()} {os.getpid()}"
                with open(OUT / "steps", "a") as file:
                    file.write(f"{step} {job.rank} {job.world_size} {where}\n")
    final = [value.full_tensor() if IS_SHARDED else value for value in net.state_dict().values()]
    if job.rank == 0:
        torch.save(final, OUT / "final.pt")
    return job.step


if __name__ == "__main__":
    main()
