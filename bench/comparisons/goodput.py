"""Compares the goodput that `resilient plan` predicts with that of jobs whose ranks are killed.

A short job with three kills under each launcher gives the inputs of the planner. The planner
predicts the goodput, and chooses the checkpoint interval of torchrun. Only then do the long jobs
run. In each of them, SIGKILL hits a random rank after each of 20 periods of training.

The periods are the quantiles of an exponential distribution in a random order. With independent
draws, the luck of so few kills would change the goodput by more than the error of the planner. The
steps and the checkpoints mostly sleep, so that other load hardly changes their duration.
"""

import json
import math
import os
import random
import signal
import statistics
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from bench.harness import (
    FRESH_STORE,
    WORKLOAD,
    Step,
    command_of,
    environment,
    logged_steps,
    parser_for,
    scratch,
    start,
    stop,
    wait_for,
)

NUM_RANKS, PAUSE_MS, SAVE_MS = 2, 300, 1000
SHORT_PERIODS_S, SHORT_INTERVAL = [10.0] * 3, 10
TOLERANCE = 0.03


class Run(NamedTuple):
    """A job from its first step to the first step after its last kill.

    Attributes:
        stalls_s: for each kill, the time until the end of the next step.
    """

    steps: list[Step]
    stalls_s: list[float]

    def durations_s(self, *, is_saving: bool | None = None) -> list[float]:
        """Return the durations of the healthy steps, or only of those with or without a save."""
        return [
            (after.ns - before.ns) / 1e9
            for before, after in pairwise(self.steps)
            if before.generation == after.generation
            and is_saving in (None, after.num_steps % SHORT_INTERVAL == 0)
        ]

    def goodput(self, step_s: float) -> float:
        first, last = self.steps[0], self.steps[-1]
        return (last.num_steps - first.num_steps) * step_s / ((last.ns - first.ns) / 1e9)


def run_with_kills(launcher: str, out: Path, periods_s: list[float], interval: int) -> Run:
    out.mkdir()
    command = [*command_of(launcher), f"--nproc-per-node={NUM_RANKS}", f"--log-dir={out}/logs"]
    script = [str(WORKLOAD), f"--out={out}", "--steps=1000000", f"--pause-ms={PAUSE_MS}"]
    if launcher == "torchrun":
        command.append("--max-restarts=1000")
        script += ["--mode=plain", f"--checkpoint-every={interval}", f"--save-ms={SAVE_MS}"]
    else:
        script.append("--mode=ddp")
    job = start([*command, *script], out, FRESH_STORE)
    try:
        first, stalls_s = first_step_after(-1, job, out), []
        for period_s in periods_s:
            time.sleep(max(0.0, first.ns / 1e9 - PAUSE_MS / 1000 + period_s - time.monotonic()))
            logs = out.glob(f"steps-{random.randrange(NUM_RANKS)}-*.txt")
            newest = max(logs, key=lambda path: path.stat().st_mtime_ns)
            killed_ns = time.monotonic_ns()
            os.kill(int(newest.stem.rpartition("-")[2]), signal.SIGKILL)
            first = first_step_after(first.generation, job, out)
            stalls_s.append((first.ns - killed_ns) / 1e9)
    finally:
        stop(job)
    once = {(step.generation, step.num_steps): step for step in reversed(logged_steps(out))}
    return Run(sorted(step for step in once.values() if step.ns <= first.ns), stalls_s)


def first_step_after(generation: int, job: subprocess.Popen[bytes], out: Path) -> Step:
    """Wait for the end of the first step of a later generation."""

    def later_steps() -> list[Step]:
        # A generation of resilient begins by logging the step that it has restored.
        later = [step for step in logged_steps(out) if step.generation > generation]
        if "--mode=ddp" in job.args:
            later = [step for step in later if step.num_steps > later[0].num_steps]
        return later

    def has_ended() -> bool:
        return job.poll() is not None

    return wait_for(later_steps, out, "a step", poll_s=0.05, has_failed=has_ended)[0]


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--mttf-s", type=float, default=30, help="the mean period of training")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    random.seed(args.seed)
    quantiles = [-math.log(1 - (index + 0.5) / args.kills) for index in range(args.kills)]
    periods_s = [args.mttf_s * value / statistics.mean(quantiles) for value in quantiles]
    random.shuffle(periods_s)
    with scratch() as directory:
        theirs = run_with_kills("torchrun", directory / "a", SHORT_PERIODS_S, SHORT_INTERVAL)
        ours = run_with_kills("resilient-run", directory / "b", SHORT_PERIODS_S, 0)
        step_s = statistics.mean(theirs.durations_s(is_saving=False))
        options = [
            f"--node-mttf={args.mttf_s}s",
            "--node-losses=0%",
            "--copy=0s",  # the overhead includes the copies
            f"--step={step_s:.4f}s",
            f"--restart={statistics.mean(theirs.stalls_s) - step_s:.3f}s",
            f"--save={statistics.mean(theirs.durations_s(is_saving=True)) - step_s:.3f}s",
            f"--overhead={max(0, 1 - step_s / statistics.mean(ours.durations_s())):.2%}",
        ]
        command = [
            sys.executable,
            "-m",
            "resilient_run.commands.tools",
            "plan",
            f"{directory}/b/logs",
            *options,
        ]
        subprocess.run(command, env=environment(), check=True)
        plan = json.loads(subprocess.check_output([*command, "--json"], env=environment()))
        print("\nlauncher        minutes  predicted  measured", flush=True)
        errors = []
        for launcher, key in (("torchrun", "torchrun"), ("resilient-run", "resilient")):
            run = run_with_kills(launcher, directory / key, periods_s, plan[key]["interval_steps"])
            predicted, measured = plan[key]["goodput"], run.goodput(step_s)
            minutes = (run.steps[-1].ns - run.steps[0].ns) / 60e9
            print(f"{launcher:<14}{minutes:9.1f}{predicted:11.1%}{measured:10.1%}", flush=True)
            errors.append(abs(predicted - measured))
    if max(errors) > TOLERANCE:
        sys.exit(f"the planner is wrong by {100 * max(errors):.1f} points")


if __name__ == "__main__":
    main()
