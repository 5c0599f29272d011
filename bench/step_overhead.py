"""Measures how much longer a step without faults takes than with plain DDP under torchrun.

*Own cost* compares a managed loop with a plain loop, in one process without an agent. Its unit is
microseconds of CPU time per step. *Against torchrun* compares both launchers on the same training,
with steps of 5 and 50 ms. A step sleeps instead of computing. Otherwise a machine with fewer cores
than ranks would measure its scheduler.

Both trainings run at the same time and take turns: one trains while the other sleeps. Two
consecutive turns see the same load, so their median steps are compared. The result is the median of
these differences. Each pair of trainings is started several times, so that the memory layout of a
process does not decide the result. The agent polls during both turns, so the difference does not
include its polls.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import sys
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import TURN_NS, WORKLOAD, Step, command_of, logged_steps, run

TARGET = 0.01


def median_steps_ms(steps: list[Step], *, of_processor: bool) -> dict[int, float]:
    """Return the median step of each turn. Steps that began in an earlier turn are left out."""
    slowest = {step.num_steps: step for step in steps}  # the last rank's log of each step
    times_ms: dict[int, list[float]] = defaultdict(list)
    for before, after in itertools.pairwise(slowest[number] for number in sorted(slowest)):
        turn = after.ns // TURN_NS
        if before.ns // TURN_NS == turn:
            wall_ns, processor_ns = after.ns - before.ns, after.processor_ns - before.processor_ns
            times_ms[turn].append((processor_ns if of_processor else wall_ns) / 1e6)
    return {turn: statistics.median(times) for turn, times in times_ms.items()}


def train(
    mode: str, turn: int, num_steps: int, pause_ms: float, num_ranks: int
) -> dict[int, float]:
    """Run one training to its end, and return the median step of each of its turns."""
    with tempfile.TemporaryDirectory(prefix="resilient-bench-") as directory:
        out = Path(directory, mode)
        command = [sys.executable]
        if num_ranks:
            launcher = "torchrun" if mode.startswith("plain") else "resilient-run"
            command = [*command_of(launcher), f"--nproc-per-node={num_ranks}"]
            command += [f"--log-dir={out / 'logs'}"] if launcher != "torchrun" else []
        command += [str(WORKLOAD), f"--mode={mode}", f"--out={out}", f"--turn={turn}"]
        run([*command, f"--steps={num_steps}", f"--pause-ms={pause_ms}"], out)
        return median_steps_ms(logged_steps(out), of_processor=not num_ranks)


def compare(
    title: str, loop: str, num_runs: int, num_steps: int, pause_ms: float, num_ranks: int
) -> None:
    """Compare the mode `loop` of the workload with a plain loop. 0 ranks means no launcher."""
    theirs_ms: list[float] = []
    more_us: list[float] = []
    for _ in range(num_runs):
        with ThreadPoolExecutor() as pool:
            settings = num_steps, pause_ms, num_ranks
            managed = pool.submit(train, loop, 0, *settings)
            other = "plain" if num_ranks else "bare"
            plain = pool.submit(
                train, "plain-trainer" if loop == "trainer" else other, 1, *settings
            )
        for turn, ours_ms in managed.result().items():
            if turn + 1 in plain.result():
                theirs_ms.append(plain.result()[turn + 1])
                more_us.append((ours_ms - theirs_ms[-1]) * 1000)
    more_us.sort()
    middle, reach = len(more_us) / 2, 0.98 * len(more_us) ** 0.5  # of a median's 95 % interval
    low_us, high_us = (
        more_us[max(0, int(middle - reach))],
        more_us[min(int(middle + reach), len(more_us) - 1)],
    )
    plain_ms, median_us = statistics.median(theirs_ms), statistics.median(more_us)
    print(
        f"{title}: {median_us:+.0f} µs ({low_us:+.0f} to {high_us:+.0f}) "
        f"on {plain_ms:.2f} ms a step, {median_us / plain_ms / 1000:+.2%}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=4, help="of each pair (default: 4)")
    parser.add_argument("--ranks", type=int, default=2, help="default: 2")
    parser.add_argument(
        "--loop",
        choices=("managed", "ddp", "trainer"),
        default="managed",
        help="with microbatches (default), as in a DDP script, or with the Trainer",
    )
    args = parser.parse_args()
    print(
        f"medians with 95 % intervals, {args.runs} runs of each pair; to reach: under {TARGET:.0%}"
    )
    compare("own cost, processor time of one process", args.loop, args.runs, 1000, 0.0, 0)
    for pause_ms, num_steps in ((5.0, 600), (50.0, 120), (150.0, 80)):
        title = f"{args.ranks} ranks, steps with a pause of {pause_ms:g} ms"
        compare(title, args.loop, args.runs, num_steps, pause_ms, args.ranks)


if __name__ == "__main__":
    main()
