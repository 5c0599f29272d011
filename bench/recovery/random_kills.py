"""Kills ranks of one long job at random moments, and counts the steps that each kill repeats.

The job is transformer.py with FSDP2 and `--commits all`. This process sends each SIGKILL to a
random rank, at a uniformly random moment within two steps. It leaves out the first two steps after
a recovery: they are longer than usual, so their optimizer steps would seldom be hit. The benchmark
fails unless the job has the bits of torchrun without a fault.
"""

import argparse
import itertools
import json
import os
import random
import signal
import statistics
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from bench.harness import TRANSFORMER, Event, command_of, parser_for, run, scratch

NUM_RANKS, POLL_S, TIMEOUT_S = 2, 0.02, 4 * 3600


class Log:
    """The events of a job, which may still run."""

    def __init__(self, out: Path) -> None:
        self.events: list[Event] = []
        self._path, self._offset = out / "events.jsonl", 0

    def at(self, point: str) -> list[Event]:
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._offset)
                lines = [line for line in file if line.endswith(b"\n")]
            self._offset += sum(map(len, lines))
            self.events += [Event(*json.loads(line)) for line in lines]
        return [its for its in self.events if its.point == point]

    def wait_for_batches(self, job: Future[None], since_s: float, count: int) -> list[Event]:
        """Return the first batches of rank 0 in the newest generation, which began after a time."""
        while not job.done():
            began_s = max((its.time_s for its in self.at("protected") if not its.rank), default=0)
            found = [its for its in self.at("batch") if not its.rank and its.time_s > began_s]
            if began_s > since_s and len(found) >= count:
                return found[:count]
            time.sleep(POLL_S)
        job.result()
        sys.exit("the job has ended too early")


def train(launcher: str, out: Path, args: argparse.Namespace, *more: str) -> None:
    command = [*command_of(launcher), f"--nproc-per-node={NUM_RANKS}", f"--log-dir={out / 'logs'}"]
    command += [str(TRANSFORMER), "--kind=fsdp"]
    run([*command, f"--out={out}", f"--layers={args.layers}", *more], out, timeout_s=TIMEOUT_S)


def kill(log: Log, job: Future[None], args: argparse.Namespace) -> None:
    """Send the signals, and print what they have cost."""
    batches = log.wait_for_batches(job, 0, args.first_step + 1)[args.first_step // 2 :]
    step_s = statistics.median(b.time_s - a.time_s for a, b in itertools.pairwise(batches))
    pairs = zip(*(sorted(log.at(its)) for its in ("backward", "stepped")), strict=False)
    optimizer_s = statistics.median(b.time_s - a.time_s for a, b in pairs)
    print(f"a step takes {step_s:.2f} s, and its optimizer {optimizer_s / step_s:.1%} of that")
    repeated = []
    for _ in range(args.kills):
        time.sleep(max(batches[-1].time_s + random.uniform(1, 3) * step_s - time.monotonic(), 0))
        victim = random.choice(log.at("protected")[-NUM_RANKS:])
        killed_s = time.monotonic()
        os.kill(victim.pid, signal.SIGKILL)
        batches = log.wait_for_batches(job, killed_s, 2)
        last = [its for its in log.at("batch") if its.pid == victim.pid][-1]
        repeated.append(max(last.step - batches[0].step, 0))
        print(f"step {last.step}: {repeated[-1]} repeated", file=sys.stderr)
        # A job gives up after three faults without a new step.
        batches = log.wait_for_batches(job, killed_s, 2 + repeated[-1] + bool(repeated[-1]))
    print(f"{repeated.count(0)} of {args.kills} kills have repeated no step")
    print(f"the others have repeated {sorted(filter(None, repeated))} steps", flush=True)


def main() -> None:
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--kills", type=int, default=100, help="default: 100")
    add("--layers", type=int, default=12, help="default: 12, for 124M parameters")
    add("--first-step", type=int, default=21, help="of the kills; default: 21")
    add("--wait", type=float, default=0, help="seconds that each step waits, as for a GPU")
    args = parser.parse_args()
    with (
        scratch() as directory,
        ThreadPoolExecutor() as pool,
    ):
        ours, theirs = directory / "ours", directory / "theirs"
        os.environ.setdefault("PET_COMMITS", "all")
        job, log = pool.submit(train, "resilient-run", ours, args, f"--wait={args.wait}"), Log(ours)
        try:
            kill(log, job, args)
        finally:
            num_steps = 3 + max((its.step for its in log.at("batch")[-NUM_RANKS:]), default=0)
            (ours / f"end-{num_steps}").touch()
        job.result()
        train("torchrun", theirs, args, "--plain", f"--steps={num_steps}")
        digests = [{e.rank: e.digest for e in its.at("ended")} for its in (log, Log(theirs))]
    if digests[0] != digests[1] or len(digests[0]) != NUM_RANKS:
        sys.exit(f"the final states differ: {digests[0]}, and {digests[1]} with torchrun")
    size = log.at("ended")[0].num_params / 1e6
    print(f"after {num_steps} steps, all {size:.0f}M parameters have the bits of torchrun")


if __name__ == "__main__":
    main()
