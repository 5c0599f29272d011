"""Only rank 0 has a list of the steps, and perhaps a module and large tensors that count them.

With the argument "last", the last rank has the module. The ranks of the first generation wait at
step 7 if the argument "hold" is given.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import resilient

NUM_STEPS = 12
HABITS = set(sys.argv[3:])


@resilient.train(parallel=resilient.Parallel() if "mesh" in HABITS else None)
def main(job, out):
    torch.manual_seed(0)
    model = nn.Linear(2, 2) if "mesh" in HABITS else DistributedDataParallel(nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    steps, module = [], nn.ParameterList([torch.zeros(1)]).requires_grad_(False)
    # Each rank has a large tensor of its own.
    large = torch.full((1 << 19,), 100.0 * job.rank)
    own = {"steps": steps, "module": module if "module" in HABITS else None} if not job.rank else {}
    best = {"weights": torch.zeros(1)}  # it becomes large in the third step
    own |= {"best": best} if "best" in HABITS and not job.rank else {}
    own |= {"module": module} if "last" in HABITS and job.rank == job.world_size - 1 else {}
    job.mark_handled("steps", "module", "large", "best")
    job.protect(model=model, optimizer=optimizer, large=large if "large" in HABITS else None, **own)
    for step in range(job.step, NUM_STEPS):
        while "hold" in HABITS and job.generation == 0 and step == 7:
            (out / f"held-{job.rank}-{os.getpid()}").touch()
            time.sleep(0.01)
            job.log()  # this raises an exception after a fault
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        steps.append(step)
        module[0] += 1
        large += 1
        if step >= 2:
            best["weights"] = best["weights"][:1].repeat(1 << 19) + 1
        job.commit()
    result = {"steps": steps, "module": module[0].item(), "large": large[-1].item()}
    result["best"] = best["weights"][-1].item()
    torch.save(result, out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    main(Path(sys.argv[2]))
