"""A training that manages its own files, and whose result depends on them.

It creates its directory, goes back to its best weights, keeps only its newest two saves, and counts
its steps in a status file.
"""

import argparse
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors import safe_open
from safetensors.torch import save_file
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.core.files import known, reads

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--die", nargs="*", default=(), help="RANKS:STEP:PLACE, such as 01:49:saved")
parser.add_argument("--large", action="store_true", help="no file is small enough for a copy")
parser.add_argument("--commit", action="store_true", help="use job.commit() and no loader")
ARGS = parser.parse_args()
RUN, NUM_STEPS = ARGS.out / "run", 120

if ARGS.large:
    reads.MAX_COPY_BYTES = known.MAX_CONTENT_BYTES = 0


def reach(job, step, place):
    """Kill the ranks of a fault, once."""
    for fault in ARGS.die:
        ranks, _, moment = fault.partition(":")
        if moment != f"{step}:{place}" or (ARGS.out / f"died-{fault}").is_dir():
            continue
        dist.barrier()
        if str(job.rank) == ranks[0]:
            os.system(f"mkdir {ARGS.out}/died-{fault}")  # no part of the training
        dist.barrier()
        if str(job.rank) in ranks:
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()


def use_files(job, step, net):
    if job.rank == 0:
        status = RUN / "status"
        status.write_text(str(int(status.read_text()) + 1 if status.exists() else 1))
    if step % 20 == 19:
        with safe_open(RUN / "best", "pt") as file:
            for name, tensor in net.state_dict().items():
                tensor.lerp_(file.get_tensor(name).to(tensor.device), 0.5)
        dist.barrier()
    if step % 10 != 9:
        return
    if job.rank == 0:
        save_file(net.state_dict(), RUN / "best")
        (RUN / f"step-{step}").mkdir()
        torch.save(net.state_dict(), RUN / f"step-{step}/weights")
    reach(job, step, "saved")
    if job.rank == 0 and step > 20:
        (RUN / f"step-{step - 20}/weights").unlink()
        (RUN / f"step-{step - 20}").rmdir()
    dist.barrier()


@resilient.train
def main(job):
    if job.rank == 0:
        RUN.mkdir()
    torch.manual_seed(0)
    data, net = torch.randn(NUM_STEPS * 8, 6), torch.nn.Linear(6, 2).to(job.device)
    model = DDP(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

    def train(x):
        model(x.to(job.device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    if ARGS.commit:
        job.protect(model=model, optimizer=optimizer)
        for step in range(job.step, NUM_STEPS):
            train(data[2 * step + job.rank])
            job.commit()
            use_files(job, step, net)
            reach(job, step, "end")
    else:
        loader = job.loader(data, 4)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for _ in job.epochs(1):
            for x in loader:
                train(x)
                use_files(job, job.step, net)
                reach(job, job.step, "end")
    if job.rank == 0:
        files = sorted(str(path.relative_to(RUN)) for path in RUN.rglob("*"))
        result = {"net": net.state_dict(), "files": files, "status": (RUN / "status").read_text()}
        torch.save(result, ARGS.out / "result.pt")


main()
