"""The time of a step after one of eight ranks is lost for good.

The other ranks share the same global batch. So a step must take longer by the ratio of the largest
local batches: 37 samples instead of 32. The benchmark prints by how much the ratio of the measured
times exceeds this ratio.

A step takes its time by sleeping 8 ms for each sample, because this machine may have fewer cores
than ranks.

Run: python -m bench.resizing.lost_rank [--runs 3]
"""

import statistics
from itertools import pairwise
from pathlib import Path

from bench.harness import WORKLOAD, command_of, logged_steps, parser_for, run, scratch

NUM_RANKS, BATCH_SIZE, KILL_STEP, NUM_STEPS = 8, 32, 30, 60
SETTLED_STEPS = 5  # are left out at the beginning of each generation


def step_times_s(out: Path) -> list[float]:
    """Return the median time of a step in the first generation, and in the second."""
    finished_ns: dict[tuple[int, int], int] = {}
    for step in logged_steps(out):
        finished_ns.setdefault((step.generation, step.num_steps), step.ns)
    medians = []
    for generation in (0, 1):
        times = [ns for (its, _), ns in sorted(finished_ns.items()) if its == generation]
        durations = [later - earlier for earlier, later in pairwise(times[SETTLED_STEPS:])]
        medians.append(statistics.median(durations) / 1e9)
    return medians


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--runs", type=int, default=3)
    unavoidable = -(-NUM_RANKS * BATCH_SIZE // (NUM_RANKS - 1)) / BATCH_SIZE
    for number in range(parser.parse_args().runs):
        with scratch() as directory:
            out = directory / "run"
            command = [*command_of("resilient-run"), f"--nproc-per-node={NUM_RANKS}"]
            command += ["--replace=no", str(WORKLOAD), "--mode=ddp", f"--out={out}"]
            command += [f"--global-batch={NUM_RANKS * BATCH_SIZE}", "--pause-ms-per-sample=8"]
            run([*command, f"--steps={NUM_STEPS}", f"--kill-step={KILL_STEP}"], out)
            before_s, after_s = step_times_s(out)
        ratio = after_s / before_s
        print(
            f"run {number + 1}: {before_s * 1000:.1f} ms with {NUM_RANKS} ranks, "
            f"{after_s * 1000:.1f} ms with {NUM_RANKS - 1}: {ratio:.3f} times as long, "
            f"unavoidable {unavoidable:.3f}, excess {100 * (ratio / unavoidable - 1):+.1f} %",
            flush=True,
        )


if __name__ == "__main__":
    main()
