"""Trains with FSDP2 on many ranks and agents, kills a rank and a node, and compares the bits.

All nodes run on this machine, and one more is a standby node. The model has 1M parameters. torchrun
trains the same model on as many ranks without a fault. The times say little, because all processes
share the cores. With TORCH_GLOO_LAZY_INIT=1, the groups of the script connect lazily, too.

The requests to the store are those of a whole generation, from its recovery to its last step. They
include the requests for the collectives of the script, which NCCL would make on GPUs.
"""

import os
import random
import signal
import statistics
import time

import psutil

from bench.harness import (
    OUTPUT,
    LocalNodes,
    command_of,
    fail,
    logged_events,
    parser_for,
    run,
    scratch,
)
from bench.recovery.lost_shards import TIMEOUT_S, WORKLOAD, compare_bits, step_times_s

NUM_STEPS, KILL_RANK_AT, KILL_NODE_AT, STOP_AT = 20, 6, 11, 15
STOPPED = 75  # the exit code


def wait_for_moment(job: LocalNodes, step: int) -> None:
    """Wait until a random moment of a step."""
    job.wait_step(step)
    time.sleep(random.uniform(0, min(step_times_s(job.out, range(1, step)))))


def newest_pid(job: LocalNodes, rank: int) -> int:
    return [event.pid for event in logged_events(job.out, "batch") if event.rank == rank][-1]


def num_connections(pid: int) -> int:
    return sum(bool(one.raddr) for one in psutil.Process(pid).net_connections("tcp"))


def print_requests(job: LocalNodes, step: int, fault: str) -> None:
    """Print the requests to the store up to this step, when all ranks have begun it."""
    job.wait_step(step + 1)
    events = (event for event in logged_events(job.out, "batch") if event.step == step)
    numbers = {event.rank: event.num_requests for event in events}.values()
    usual, most = statistics.median_low(numbers), max(numbers)
    print(f"after {fault}, a rank has made {usual} requests (median), at most {most}", flush=True)


def start(job: LocalNodes, num_nodes: int) -> None:
    (job.out / OUTPUT).touch()
    num_leaders = job.output().count("this node leads")
    job.start_node()
    job.wait(lambda: job.output().count("this node leads") > num_leaders)
    for _ in range(num_nodes - 1):
        job.start_node()


def train_with_faults(job: LocalNodes, num_nodes: int, size: int) -> None:
    start(job, num_nodes)
    job.wait_step(0)
    job.start_node()
    wait_for_moment(job, KILL_RANK_AT)
    pid = newest_pid(job, random.randrange(size))
    print(f"a rank has {num_connections(pid)} connections", flush=True)
    os.kill(pid, signal.SIGKILL)
    print_requests(job, KILL_NODE_AT - 1, "a killed rank")
    wait_for_moment(job, KILL_NODE_AT)
    job.kill_node(random.randrange(1, num_nodes))
    print_requests(job, STOP_AT - 1, "a lost node")


def stop_and_start_again(job: LocalNodes, num_nodes: int) -> None:
    for agent in job.agents:
        agent.terminate()
    if {agent.wait(TIMEOUT_S) for agent in job.agents} != {STOPPED}:
        fail(job.out, "the job has not stopped")
    job.agents.clear()
    num_before = len(logged_events(job.out, "batch"))
    start(job, num_nodes)
    job.wait(lambda: len(logged_events(job.out, "batch")) > num_before)
    if (step := logged_events(job.out, "batch")[num_before].step) < STOP_AT:
        fail(job.out, f"the new start has gone back to step {step}")
    print(f"the new start continues at step {step}", flush=True)


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--nodes", type=int, default=12)
    parser.add_argument("--ranks-per-node", type=int, default=4)
    parser.add_argument("--replicas", type=int, default=1, help="more than 1: HSDP on a mesh")
    parser.add_argument("--stop", action="store_true", help="also stop, and continue from disk")
    args = parser.parse_args()
    size = args.nodes * args.ranks_per_node
    script = [str(WORKLOAD), "--small", f"--ranks={size}", f"--steps={NUM_STEPS}", "--tokens=8"]
    script += "--wait-s=0", "--waiting-steps=0", f"--replicas={args.replicas}"
    options = f"--nproc-per-node={args.ranks_per_node}", "--memory-checkpoint-every=2"
    options += ("--rdzv-conf=lease=60",)  # an agent gets only a small share of a core
    with scratch() as directory:
        on_disk = [f"--checkpoint-dir={directory}/checkpoints", "--shutdown-timeout=300"]
        arguments = [*options, *(on_disk if args.stop else ()), *script, "--count-requests"]
        job = LocalNodes(directory / "resilient-run", arguments, args.nodes)
        try:
            train_with_faults(job, args.nodes, size)
            if args.stop:
                stop_and_start_again(job, args.nodes)
            job.wait(lambda: job.agents[0].poll() == 0)
            lines = job.output().splitlines()
            print(*(line for line in lines if "recover" in line and "resilient" in line), sep="\n")
        finally:
            while job.agents:
                job.kill_node(0)
        plain = directory / "torchrun"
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
