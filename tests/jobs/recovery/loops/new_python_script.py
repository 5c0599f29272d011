"""A script with deferred annotations, and with the types of Python 3.15 in its state."""

import builtins
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import torch

import resilient

if TYPE_CHECKING:
    from resilient import Job

frozen = getattr(builtins, "frozendict", dict)
UNSET = builtins.sentinel("UNSET") if hasattr(builtins, "sentinel") else None
CONFIG = frozen(loss={"weight": 0.5})


@resilient.train
def main(job: Job):
    CONFIG["loss"]["weight"] *= job.world_size
    torch.manual_seed(0)
    net = torch.nn.Linear(2, 1)
    net.options = frozen(scale=1.0, seen=[])
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer.options = frozen(inner={"factor": 1.0})
    state = resilient.State(first=UNSET, sums=frozen(count=0, total=torch.zeros(())))
    job.protect(model=model, optimizer=optimizer, state=state)
    for step in range(job.step, 10):
        net.options["seen"].append(step)
        net.options |= {"scale": net.options["scale"] * 0.9}
        optimizer.options["inner"]["factor"] *= 0.8
        weight = CONFIG["loss"]["weight"] * optimizer.options["inner"]["factor"]
        loss = model(torch.randn(3, 2)).square().mean() * net.options["scale"] * weight
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step > 6 and state.first is UNSET:
            state.first = loss.item()
        state.sums |= {"count": state.sums["count"] + len(net.options["seen"])}
        state.sums["total"].add_(loss.item())
        job.commit()
    assert type(state.sums) is type(net.options) is frozen
    numbers = state.first, state.sums["count"], state.sums["total"].item()
    final = {**net.state_dict(), "numbers": torch.tensor(numbers)}
    torch.save(final, Path(sys.argv[2]) / f"final-{job.rank}.pt")


main()
