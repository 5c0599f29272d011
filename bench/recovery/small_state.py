"""Measures how often a rank loses its small state if its node is killed at a random moment.

Two agents on this machine train a tiny model with DDP, with one rank each. Again and again, rank 1
is frozen at a random moment, its own page is erased, and it is killed. So its successor has only
what has reached the other node, as after the loss of its node, and no agent has to start again.

The script knows what each rank must have at each step, and checks this after each recovery:

    generators   Each step draws one number before the backward pass.
    early value  Each step changes a value of the rank before the backward pass.
    late value   Each step changes another one after `optimizer.step()`.

If the record of a step has not reached the other node, the job returns to an earlier step. A loss
of power, in which the kernel cannot send what it has, is not measured.
"""

import argparse
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path

from bench.harness import OUTPUT, parser_for, scratch, start, wait_for
from resilient.core.protocol import page

NUM_RANKS, TIMEOUT_S = 2, 120.0
CHECKS = "generators", "early value", "late value"
VALUE_KIB = 1000  # a larger value would not count as small state


def train(args: argparse.Namespace) -> None:
    import torch

    import resilient

    @resilient.train
    def main(job: resilient.Job) -> None:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        sizes = [min(VALUE_KIB, args.kib - its) for its in range(0, args.kib, VALUE_KIB)]
        values = {f"value{i}": torch.zeros(256 * kib) for i, kib in enumerate(sizes)}
        stats, factor = resilient.State(early=0, late=0, **values), job.rank + 1
        expected = random.Random(job.rank)
        random.seed(job.rank)
        job.protect(model=model, optimizer=optimizer, stats=stats)
        first_step = job.step
        for _ in range(first_step):
            expected.random()
        is_right = [random.getstate() == expected.getstate()]
        is_right += [its == factor * first_step for its in (stats.early, stats.late)]
        random.setstate(expected.getstate())
        stats.early = stats.late = factor * first_step
        while True:
            if job.rank == 1 and job.step == first_step + 3:
                with (args.out / "restored.txt").open("a") as file:
                    print(os.getpid(), *map(int, is_right), file=file)
            random.random()
            stats.early += factor
            time.sleep(args.pause_ms / 1000)
            model(torch.ones(8)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            stats.late += factor
            job.commit()

    main()


def wait_until(condition: Callable[[], bool], out: Path) -> None:
    wait_for(condition, out, "its next point", timeout_s=TIMEOUT_S, poll_s=0.001)


def kill_with_page(pid: int, out: Path) -> None:
    """Kill a rank, and damage all records on its page."""
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: ") T" in Path(f"/proc/{pid}/stat").read_text(), out)
    for path in Path(f"/proc/{pid}/fd").iterdir():
        if path.stat().st_size == page.PAGE_BYTES:
            with path.open("r+b") as file:
                for offset in range(page.HEADER_BYTES, page.PAGE_BYTES, page.AREA_BYTES):
                    os.pwrite(file.fileno(), bytes(8), offset)
    os.kill(pid, signal.SIGKILL)


def measure(args: argparse.Namespace, out: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [
        sys.executable, "-m", "resilient_run", f"--nnodes={NUM_RANKS}", "--rdzv-backend=c10d",
        f"--rdzv-endpoint=127.0.0.1:{port}", "--local-addr=127.0.0.1", "--rdzv-id=bench",
        f"--log-dir={out / 'logs'}", __file__, *sys.argv[1:], f"--out={out}",
    ]  # fmt: skip
    restored = out / "restored.txt"
    restored.touch()

    def rows() -> list[list[int]]:
        return [[*map(int, line.split())] for line in restored.read_text().split("\n")[:-1]]

    agents = [start(command, out) for _ in range(NUM_RANKS)]
    try:
        for number in range(args.kills + 1):
            wait_until(lambda number=number: len(rows()) > number, out)
            if number < args.kills:
                time.sleep(random.uniform(0, 0.05 + args.pause_ms / 200))
                kill_with_page(rows()[-1][0], out)
    finally:
        for agent in agents:
            agent.terminate()
        for agent in agents:
            agent.wait(TIMEOUT_S)
    print(f"{args.kills} kills, pauses of {args.pause_ms:g} ms, {args.kib} KiB of further values")
    for index, name in enumerate(CHECKS, 1):
        print(f"wrong after the recovery, {name}: {sum(not row[index] for row in rows())}")
    text = (out / OUTPUT).read_text()
    print(f"returns to an earlier step for a lost record: {text.count('no node has the state')}")


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--pause-ms", type=float, default=10.0, help="in each step (default: 10)")
    parser.add_argument("--kib", type=int, default=0, help="size of further values of each rank")
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.out is not None:
        train(args)
        return
    with scratch() as directory:
        measure(args, directory)


if __name__ == "__main__":
    main()
