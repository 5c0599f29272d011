"""Measures the cost of the vote before the optimizer, on GPUs if there are any, or else on CPUs.

The ranks only sleep between the votes. GPUs vote in each step, and the host reads the verdict a
step later. CPUs vote about ten times a second, or in each step if steps are slower.

Run: python -m bench.overhead.vote_cost [--ranks 2 4] [--steps 200]
"""

import argparse
import os
import statistics
import tempfile
import time
from types import SimpleNamespace

import torch
import torch.distributed as dist

from resilient.core.devices import groups
from resilient.core.loop.context import NoAgent
from resilient.core.loop.votes import Votes

WARMUP_STEPS = 10


def measure(rank: int, num_ranks: int, num_steps: int, directory: str) -> None:
    """Print how long the vote of a step holds up the training thread."""
    os.environ.update(LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE=str(num_ranks))
    device = groups.pick_device(rank)
    groups.join(dist.FileStore(f"{directory}/store"), rank, num_ranks, device)
    process = SimpleNamespace(client=NoAgent(), check=lambda _: None)
    place = SimpleNamespace(generation=0, rank=rank, world_size=num_ranks)
    voter, times_s = Votes(process, place, device), []
    for _ in range(num_steps):
        time.sleep(0.002)
        dist.barrier()  # as the exchange of the gradients, which ends on all ranks together
        start_s = time.perf_counter()
        voter.before_optimizer()
        voter.end_step()
        times_s.append(time.perf_counter() - start_s)
    voter.wait_for_all()
    voter.close()
    if rank == 0:
        median_s = statistics.median(times_s[WARMUP_STEPS:])
        print(f"{num_ranks} ranks: {1e3 * median_s:.2f} ms for each vote", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--steps", type=int, default=200)
    options = parser.parse_args()
    for num_ranks in options.ranks:
        with tempfile.TemporaryDirectory() as directory:
            arguments = num_ranks, options.steps, directory
            torch.multiprocessing.start_processes(
                measure, arguments, num_ranks, start_method="fork"
            )


if __name__ == "__main__":
    main()
