"""Trains with FSDP2 on many ranks and agents, kills a rank and a node, and compares the bits.

All nodes run on this machine, and one more is a standby node. The model has 1M parameters. torchrun
trains the same model on as many ranks without a fault. The times say little, because all processes
share the cores. With TORCH_GLOO_LAZY_INIT=1, the groups of the script connect lazily, too.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import tempfile
import time
from pathlib import Path

import psutil
from common import command_of, run
from lost_shards import TIMEOUT_S, WORKLOAD, Job, compare_bits, events_of, step_times_s

NUM_STEPS, KILL_RANK_AT, KILL_NODE_AT = 16, 6, 11


def wait_for_moment(job: Job, step: int) -> None:
    """Wait until a random moment of a step."""
    job.wait_step(step)
    time.sleep(random.uniform(0, min(step_times_s(job.out, range(1, step)))))


def newest_pid(job: Job, rank: int) -> int:
    return [event.pid for event in events_of(job.out, "batch") if event.rank == rank][-1]


def num_connections(pid: int) -> int:
    return sum(bool(one.raddr) for one in psutil.Process(pid).net_connections("tcp"))


def train_with_faults(job: Job, num_nodes: int, size: int) -> None:
    job.start_node()
    job.wait(lambda: "this node leads" in job.output())
    for _ in range(num_nodes - 1):
        job.start_node()
    job.wait_step(0)
    job.start_node()
    wait_for_moment(job, KILL_RANK_AT)
    pid = newest_pid(job, random.randrange(size))
    print(f"a rank has {num_connections(pid)} connections", flush=True)
    os.kill(pid, signal.SIGKILL)
    wait_for_moment(job, KILL_NODE_AT)
    job.kill_node(random.randrange(1, num_nodes))
    job.wait(lambda: job.agents[0].poll() == 0)
    lines = job.output().splitlines()
    print(*(line for line in lines if "recover" in line and "resilient" in line), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=12)
    parser.add_argument("--ranks-per-node", type=int, default=4)
    args = parser.parse_args()
    size = args.nodes * args.ranks_per_node
    script = [str(WORKLOAD), "--small", f"--ranks={size}", f"--steps={NUM_STEPS}", "--tokens=8"]
    script += "--wait-s=0", "--waiting-steps=0"
    options = f"--nproc-per-node={args.ranks_per_node}", "--memory-checkpoint-every=2"
    options += ("--rdzv-conf=lease=60",)  # an agent gets only a small share of a core
    with tempfile.TemporaryDirectory(prefix="resilient-bench-") as directory:
        job = Job(Path(directory, "resilient-run"), [*options, *script], args.nodes)
        try:
            train_with_faults(job, args.nodes, size)
        finally:
            while job.agents:
                job.kill_node(0)
        plain = Path(directory, "torchrun")
        command = [*command_of("torchrun"), f"--nproc-per-node={size}", *script]
        run(
            [*command, "--plain", f"--out={plain}"],
            plain,
            timeout_s=TIMEOUT_S,
            CUDA_VISIBLE_DEVICES="",
        )
        compare_bits(job.out, plain)


if __name__ == "__main__":
    main()
