"""Measures the effective time of examples/async_rl.py under faults, against a restart of
everything.

Both jobs have two ranks and two engines of llama.cpp. The other job is rl_plain.py under torchrun.
Each job runs once without faults, and once with the same kills, which hit ranks and engines in
turns, at random moments after the first 20 steps. The *effective time* is the time without faults,
divided by that with them. The benchmark fails unless all four runs end with the same weights.
"""

import argparse
import json
import os
import random
import re
import socket
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil

from bench.harness import OUTPUT, ROOT, command_of, parser_for, run, scratch

SETTLED, POLL_S, TIMEOUT_S = 20, 0.05, 3600


class Ours:
    """The job under resilient-run. It runs in the current directory."""

    def command(self, args: argparse.Namespace) -> list[str]:
        options = "--port {port} --models-dir models --models-max 1 -np 1 -t 1 --no-warmup"
        services = [f"--service=gen={args.program} {options}"] * 2
        launch = [*command_of("resilient-run"), "--nproc-per-node=2", "--log-dir=logs", *services]
        return [*launch, str(ROOT / "examples" / "async_rl.py")]

    def _status(self) -> dict:
        with socket.socket(socket.AF_UNIX) as agent:
            agent.connect(str(next(Path("logs").glob("*/status.sock"))))
            return dict(json.load(agent.makefile()))

    def step(self) -> int:
        return int(min(self._status()["steps"].values()))

    def ranks(self) -> list[int]:
        return list(self._status()["pids"].values())


class Restarting:
    """The job under torchrun."""

    def command(self, args: argparse.Namespace) -> list[str]:
        launch = [*command_of("torchrun"), "--nproc-per-node=2", "--max-restarts=1000"]
        options = f"--program={args.program}", f"--checkpoint-every={args.checkpoint_every}"
        return [*launch, str(Path(__file__).with_name("rl_plain.py")), *options]

    def step(self) -> int:
        return int(Path("step.txt").read_text())

    def ranks(self) -> list[int]:
        return [engine.ppid() for engine in engines()]


def engines() -> list[psutil.Process]:
    found = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            found += [process] * ("--models-dir" in process.cmdline())
    return found


def wait_for_step(job: Ours | Restarting, running: Future[None], step: int) -> float:
    """Return the time at which the job has reached this step."""
    while not running.done():
        with suppress(OSError, ValueError, StopIteration):
            if job.step() >= step:
                return time.monotonic()
        time.sleep(POLL_S)
    running.result()
    sys.exit("the job has ended too early")


def measure(job: Ours | Restarting, args: argparse.Namespace, kills: int) -> tuple[float, str]:
    """Return the seconds for `--steps` steps of a job that has settled, and its checksum."""
    draw, last = random.Random(args.seed), SETTLED + args.steps
    with (
        scratch() as directory,
        ThreadPoolExecutor() as pool,
    ):
        os.chdir(directory)
        os.mkdir("models")
        command = [*job.command(args), f"--steps={last + 5}"]
        running = pool.submit(run, command, Path("out"), timeout_s=TIMEOUT_S)
        began_s = wait_for_step(job, running, SETTLED)
        for number in range(kills):  # one in each part of the job
            part = args.steps // kills
            wait_for_step(job, running, SETTLED + number * part + draw.randrange(5, part - 5))
            time.sleep(draw.uniform(0, 0.3))
            pids = [engine.pid for engine in engines()] if number % 2 else job.ranks()
            victim = psutil.Process(sorted(pids)[draw.randrange(2)])
            # torchrun would leave the engine of a dead rank behind.
            for process in victim, *([] if number % 2 else victim.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        taken_s = wait_for_step(job, running, last) - began_s
        running.result()
        os.chdir(ROOT)
        output = (directory / "out" / OUTPUT).read_text()
    return taken_s, re.findall(r"checksum of the weights: (\S+)", output)[-1]


def main() -> None:
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--program", default=str(ROOT / ".venv-llama/bin/llama-server"), help="see make llama-venv")
    add("--steps", type=int, default=300, help="default: 300")
    add("--kills", type=int, default=6, help="default: 6")
    add("--checkpoint-every", type=int, default=10, help="under torchrun; default: 10")
    add("--seed", type=int, default=1)
    args = parser.parse_args()
    checksums = set()
    for title, job in ("resilient-run", Ours()), ("restart of everything", Restarting()):
        (clean_s, first), (faulty_s, second) = (measure(job, args, n) for n in (0, args.kills))
        checksums |= {first, second}
        print(
            f"{title}: {clean_s:.1f} s without faults, {faulty_s:.1f} s with {args.kills} kills, "
            f"effective time {clean_s / faulty_s:.0%}",
            flush=True,
        )
    if len(checksums) > 1:
        sys.exit(f"the final weights differ: {sorted(checksums)}")
    print("all four runs have ended with the same weights")


if __name__ == "__main__":
    main()
