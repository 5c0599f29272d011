"""An unmodified DDP script that saves every five steps, and resumes with --resume.

Each word of --faults is the fault of one attempt, as in `cut:10`. Rank 0 prints the last weights.
On a node with the variable BROKEN, a rank dies at step 7.
"""

import argparse
import errno
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
parser.add_argument("--file", default="step-{}.pt")
parser.add_argument("--faults", nargs="*", default=[])
parser.add_argument("--finds-file", action="store_true")
parser.add_argument("--directories", action="store_true")
args = parser.parse_args()
faults = dict(enumerate(args.faults))
fault = faults.get(int(os.environ["TORCHELASTIC_RESTART_COUNT"]))

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
first = 0
if args.finds_file and Path(args.file).exists():
    args.resume = args.file
if args.resume:
    state = {}
    for name in Path(args.resume).iterdir() if args.directories else [args.resume]:
        with open(name, "rb") as file:
            state |= torch.load(file)
    first = state["step"]
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state.get("optimizer", optimizer.state_dict()))
os.write(1, f"rank {rank} begins at {first}\n".encode())
for step in range(first + 1, 21):
    optimizer.zero_grad()
    model(torch.full((3,), step + rank / 2).sin()).square().sum().backward()
    optimizer.step()
    if rank == 0 and step % 5 == 0:
        path = Path(args.file.format(step))
        state = {"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
        if args.directories:
            path.mkdir(exist_ok=True)
            for key, value in state.items():
                if key == "optimizer" and fault == f"cut:{step}":
                    os.kill(os.getpid(), signal.SIGKILL)
                torch.save({key: value}, path / f"{key}.pt")
        else:
            with path.open("wb") as file:  # torch takes only names that are UTF-8
                torch.save(state, file)
            if fault == f"cut:{step}":
                os.truncate(path, path.stat().st_size // 2)
                os.kill(os.getpid(), signal.SIGKILL)
    if fault and step > 1 and fault.startswith(("stop", "work")):
        time.sleep(0.05)  # the agent must see some steps, to learn their time
    if rank == 1 and fault == f"outage:{step}":
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
    if (rank == 1 and fault == f"kill:{step}") or (step == 7 and "BROKEN" in os.environ):
        os.kill(os.getpid(), signal.SIGKILL)
    if rank == 1 and fault == f"stop:{step}":
        os.kill(os.getpid(), signal.SIGSTOP)
    if rank == 1 and fault == f"work:{step}":
        time.sleep(45)
if rank == 0:
    print("weights", model.module.weight.tolist())
dist.destroy_process_group()
