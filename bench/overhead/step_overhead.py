"""Measures how much longer a step without faults takes than with plain DDP under torchrun.

Both launchers run the same small training. Each step also sleeps, instead of computing. Otherwise a
machine with few cores would measure its scheduler. Options after `--` go to resilient-run. With
`--transformer`, a model of 27M parameters computes 128 tokens on each rank, and nothing sleeps.

By default, it measures three jobs: a loop over a protected loader, a loop with `job.commit()`, and
the first one with `--commits all`, which takes a checkpoint in each step.

Both trainings run at the same time, and take turns of a few steps: one trains while the other
waits. Each rank stays on one core. So two consecutive turns see the same machine, and are compared.

* The *usual step* is the median step of a turn. The result is the median of the differences.
* *All steps* is the mean of the differences. It includes rare work, such as memory checkpoints and
  the end of an epoch, which has 32 steps. It needs a quiet machine. A new job reserves the memory
  for its copies, so `--settle` leaves out its first steps.

The *processor time* is that of all threads of a rank. Other programs disturb it less than the
elapsed time. It does not include the agent, which polls during both turns.
"""

import argparse
import itertools
import os
import statistics
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.harness import (
    STEPS_PER_TURN,
    WORKLOAD,
    Step,
    command_of,
    parser_for,
    run,
    scratch,
)

COMPUTE_MS, RESNET_MS, TRANSFORMER_MS = 5.0, 40.0, 600.0  # roughly a step without a pause
LOOPS = {
    "loader": ("ddp",),
    "commit": ("commit",),
    "all": ("ddp", "--commits=all"),
    "trainer": ("trainer",),
    "plain": ("plain",),
}
"""For each value of `--loops`, the mode of the workload, and the options of resilient-run."""
CLOCKS = {"elapsed": "ns", "processor": "processor_ns"}

Turn = list[float]
"""The times of the steps of one turn in milliseconds, as means over the ranks."""


def turns_in(out: Path, clock: str) -> dict[int, Turn]:
    """Return the turns by number. The first step of a turn includes the wait, and is left out."""
    times_ms: dict[int, list[float]] = defaultdict(list)
    for path in out.glob("steps-*.txt"):
        steps = [Step(*map(int, line.split())) for line in path.read_text().splitlines()]
        for old, new in itertools.pairwise(steps):
            times_ms[old.num_steps].append((getattr(new, clock) - getattr(old, clock)) / 1e6)
    turns: dict[int, Turn] = defaultdict(list)
    for step, of_ranks in times_ms.items():
        if step % STEPS_PER_TURN:
            turns[step // STEPS_PER_TURN].append(statistics.mean(of_ranks))
    return turns


def train_both(
    args: argparse.Namespace, loop: str, directory: Path, pauses_ms: list[float]
) -> None:
    """Run both trainings, with one turn for each pause. They log to the folders "0" and "1"."""
    for turn, rank in itertools.product(range(2), range(args.ranks)):
        os.mkfifo(directory / f"turn-{turn}-{rank}")

    def train(turn: int, mode: str) -> None:
        out = directory / str(turn)
        command = command_of("torchrun")
        if not mode.startswith("plain"):
            command = [*command_of("resilient-run"), f"--log-dir={out / 'logs'}", *args.options]
            command += LOOPS[loop][1:]
        command += [f"--nproc-per-node={args.ranks}", str(WORKLOAD), f"--mode={mode}"]
        command += [f"--out={out}", f"--turn={turn}", f"--steps={STEPS_PER_TURN * len(pauses_ms)}"]
        (directory / f"pauses-{turn}").write_text(" ".join(map(str, pauses_ms)))
        if args.transformer:
            command += ["--transformer", f"--global-batch={16 * args.ranks}"]
            command += ["--sharded"] if args.transformer == "fsdp" else []
        if args.resnet:
            command += ["--resnet", f"--global-batch={2 * args.ranks}"]
        run(command, out, timeout_s=600 + 10 * args.seconds * len(args.pauses_ms))

    plain = "plain-trainer" if loop == "trainer" else "plain"
    with ThreadPoolExecutor() as pool:
        list(pool.map(train, range(2), (LOOPS[loop][0], plain)))


def describe(pairs: list[tuple[Turn, Turn]]) -> str:
    """Return the differences between our turns and the plain ones, with 95 % intervals."""
    plain_ms = statistics.median(statistics.median(plain) for _, plain in pairs)
    usual = sorted(statistics.median(ours) - statistics.median(plain) for ours, plain in pairs)
    outside = max(0, int(len(pairs) / 2 - 0.98 * len(pairs) ** 0.5))
    usual_ms, usual_error_ms = statistics.median(usual), (usual[-1 - outside] - usual[outside]) / 2
    means = [statistics.mean(ours) - statistics.mean(plain) for ours, plain in pairs]
    all_ms, all_error_ms = statistics.mean(means), 2 * statistics.stdev(means) / len(pairs) ** 0.5
    return (
        f"plain {plain_ms:6.2f} ms, "
        f"usual step {usual_ms:+.2f} ± {usual_error_ms:.2f} ms ({usual_ms / plain_ms:+.1%}), "
        f"all steps {all_ms:+.2f} ± {all_error_ms:.2f} ms ({all_ms / plain_ms:+.1%})"
    )


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--runs", type=int, default=1, help="of both trainings (default: 1)")
    parser.add_argument("--ranks", type=int, default=2, help="default: 2")
    parser.add_argument(
        "--pauses-ms", type=float, nargs="+", default=[0, 50, 150], help="default: 0 50 150"
    )
    parser.add_argument("--seconds", type=float, default=30, help="for each pause (default: 30)")
    parser.add_argument("--settle", type=int, default=20, help="steps to leave out (default: 20)")
    parser.add_argument(
        "--loops",
        choices=LOOPS,
        nargs="+",
        default=["loader", "commit", "all"],
        help="default: loader commit all. `plain` compares torchrun with itself, which shows the "
        "error of this benchmark",
    )
    parser.add_argument("--transformer", choices=("ddp", "fsdp"), help="instead of the small model")
    parser.add_argument("--resnet", action="store_true", help="its tensors, without its width")
    parser.add_argument("options", nargs="*", help="for resilient-run, after --")
    args = parser.parse_args()
    compute_ms = TRANSFORMER_MS if args.transformer else RESNET_MS if args.resnet else COMPUTE_MS
    args.pauses_ms = [0] if args.transformer or args.resnet else args.pauses_ms
    num_warm_turns = max(args.settle // STEPS_PER_TURN, 1)
    pauses_ms = [args.pauses_ms[0]] * num_warm_turns
    for pause_ms in args.pauses_ms:
        pair_s = 2 * STEPS_PER_TURN * (pause_ms + compute_ms) / 1000
        pauses_ms += [pause_ms] * max(2, round(args.seconds / pair_s))
    pairs: dict[tuple[float, str, str], list[tuple[Turn, Turn]]] = defaultdict(list)
    for loop in args.loops * args.runs:
        with scratch() as directory:
            # One training ends during the last turn of the other, so this turn does not count.
            train_both(args, loop, directory, [*pauses_ms, 0])
            for name, clock in CLOCKS.items():
                ours, plain = (turns_in(directory / folder, clock) for folder in "01")
                for turn in range(num_warm_turns, len(pauses_ms)):
                    pairs[pauses_ms[turn], name, loop].append((ours[turn], plain[turn]))
    for (pause_ms, name, loop), found in sorted(pairs.items()):
        print(f"pause {pause_ms:3g} ms, {name:9} time, {loop:7}: {describe(found)}")


if __name__ == "__main__":
    main()
