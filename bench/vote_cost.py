"""Measures the cost of the vote before each step, which is needed if a shard has no replica.

Each rank owns a slice of a layer, so the script runs its own collectives in every step. The same
steps run in turns with and without `job.shard`. With it, the ranks vote and take a rollback copy
before the optimizer step. The benchmark also prints the time of the vote and of the copy. Most of
the vote is spent waiting for the slowest rank.

With `--gpu-votes`, it measures the two votes that each step on GPUs has. They run over gloo on
the CPU, so they need no GPU. The ranks only sleep between them.

Run: python bench/vote_cost.py [--gpu-votes] [--ranks 2 4] [--steps 200] [--width 1024]
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import resilient
from resilient.state.rollback import RollbackState
from resilient.training.votes import Votes
from resilient.worker import train

WARMUP_STEPS = 10


def timed(owner: type, name: str, times_s: list[float]) -> None:
    """Wrap the method, so that each call appends its duration to the list."""
    method = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        start_s = time.perf_counter()
        try:
            return method(*args, **kwargs)
        finally:
            times_s.append(time.perf_counter() - start_s)

    setattr(owner, name, call)


def rank_main(rank: int, num_ranks: int, num_steps: int, width: int, votes: bool, out: Path):
    torch.set_num_threads(1)
    vote_s: list[float] = []
    copy_s: list[float] = []
    step_s: list[float] = []
    timed(Votes, "wait_for_all", vote_s)
    timed(RollbackState, "_take_rollback", copy_s)

    @resilient.train
    def main(job: resilient.Job) -> None:
        if votes:
            job.shard(job.rank, num_ranks)
        torch.manual_seed(rank if votes else 0)
        net = nn.Linear(width, width // num_ranks, bias=False)
        optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3)
        batches = job.batches(torch.randn(64, width), 32, num_microbatches=1, epochs=None,
                              max_steps=num_steps)  # fmt: skip
        job.protect(net=net, optimizer=optimizer, batches=batches)
        start_s = time.perf_counter()
        for batch in batches:
            for _ in batch:
                pass
            loss = net(torch.ones(32, width)).square().mean()
            total = loss.detach().clone()
            dist.all_reduce(total)
            (loss * total).backward()
            optimizer.step()
            optimizer.zero_grad()
            now_s = time.perf_counter()
            step_s.append(now_s - start_s)
            start_s = now_s

    main()
    if rank == 0:
        found = [times[WARMUP_STEPS:] for times in (step_s, vote_s, copy_s)]
        out.write_text(json.dumps(found))


def gpu_votes_main(rank: int, num_ranks: int, num_steps: int, width: int, votes: bool, out: Path):
    """Measure how long the votes of a step hold up the training thread."""
    dist.init_process_group("gloo")
    torch.accelerator.synchronize = lambda device: None
    voter, times_s = Votes(torch.device("cuda"), num_ranks, lambda: None, lambda: None), []
    for _ in range(num_steps):
        time.sleep(0.002)
        dist.barrier()  # as the exchange of the gradients, which ends on all ranks together
        start_s = time.perf_counter()
        voter.before_optimizer()
        with voter.committing():
            pass
        times_s.append(time.perf_counter() - start_s)
    dist.barrier()
    if rank == 0:
        out.write_text(json.dumps([times_s[WARMUP_STEPS:]]))


def run(
    num_ranks: int, num_steps: int, width: int, votes: bool, out: Path, main: Any = rank_main
) -> list[list[float]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    pids = []
    for rank in range(num_ranks):
        pid = os.fork()
        if pid == 0:
            code = 1
            try:
                os.environ.update(RANK=str(rank), WORLD_SIZE=str(num_ranks), LOCAL_RANK=str(rank))
                os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
                if rank or votes:  # print the notes only once
                    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
                main(rank, num_ranks, num_steps, width, votes, out)
                code = 0
            finally:
                os._exit(code)
        pids.append(pid)
    statuses = [os.waitpid(pid, 0)[1] for pid in pids]
    if any(statuses):
        raise SystemExit("a rank failed")
    found: list[list[float]] = json.loads(out.read_text())
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--runs", type=int, default=3, help="of each")
    parser.add_argument("--gpu-votes", action="store_true")
    options = parser.parse_args()
    assert train  # imported before the ranks are forked
    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory, "times")
        for num_ranks in options.ranks:
            if options.gpu_votes:
                (added_s,) = run(num_ranks, options.steps, 0, True, out, gpu_votes_main)
                print(f"{num_ranks} ranks: {1e3 * statistics.median(added_s):.2f} ms in each step")
                continue
            plain_s: list[float] = []
            times_s: list[list[float]] = [[], [], []]
            for _ in range(options.runs):
                plain_s += run(num_ranks, options.steps, options.width, False, out)[0]
                voted = run(num_ranks, options.steps, options.width, True, out)
                times_s = [old + new for old, new in zip(times_s, voted, strict=True)]
            plain, (step, vote, copy) = statistics.median(plain_s), map(statistics.median, times_s)
            print(
                f"{num_ranks} ranks: a step {1e3 * plain:.2f} ms without, {1e3 * step:.2f} ms with "
                f"the vote and the copy ({(step - plain) / plain:+.1%}); inside the vote "
                f"{1e3 * vote:.2f} ms ({vote / step:.1%}), inside the copy {1e3 * copy:.2f} ms "
                f"({copy / step:.1%})",
                flush=True,
            )


if __name__ == "__main__":
    main()
