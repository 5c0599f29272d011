"""How soon a slow rank is named, and how often a healthy one is.

Each job has four ranks, with DDP, with FSDP2, or on a mesh of two pipeline stages with two
tensor-parallel ranks each. A rank works for 50 ms in a step. One rank after another becomes 130 ms
slower for a while. With --healthy, all ranks stay healthy, so each report is a false one.
Start other programs at the same time to see what a busy machine changes.
"""

import argparse
import random
import re
from pathlib import Path

from bench.harness import OUTPUT, command_of, parser_for, remove, run, scratch

NUM_RANKS = 4
LAYOUTS = ("ddp", "fsdp", "mesh")
FIRST_STEP, SLOW_STEPS, STEPS_BETWEEN = 30, 25, 45
MAX_STEPS = 20


def reports(
    out: Path, layout: str, slowdowns: list[tuple[int, int]], num_steps: int
) -> list[tuple[int, int]]:
    """Run a job with these slowdowns (rank, step), and return what it has reported. The rank -1
    stands for several ranks, or for a stage."""
    command = [*command_of("resilient-run"), f"--nproc-per-node={NUM_RANKS}"]
    command += [f"--log-dir={out / 'logs'}", str(Path(__file__).with_name("layouts_workload.py"))]
    for rank, step in slowdowns:
        command += ["--slow", str(rank), str(step), str(step + SLOW_STEPS)]
    run([*command, f"--layout={layout}", f"--steps={num_steps}"], out)
    said = (out / OUTPUT).read_text()
    found = re.findall(
        r"^resilient-run: step (\d+): (?:rank (\d+) on )?.*(?:is|are) (?:slow|uneven):", said, re.M
    )
    return [(int(who) if who.isdigit() else -1, int(step)) for step, who in found]


def measure(layout: str, args: argparse.Namespace) -> None:
    """Run the jobs of one layout, and print the results."""
    delays: list[int] = []
    num_wrong = num_missed = 0
    with scratch() as directory:
        for number in range(args.jobs):
            ranks = [] if args.healthy else random.sample(range(NUM_RANKS), NUM_RANKS)
            slowdowns = [(rank, FIRST_STEP + STEPS_BETWEEN * i) for i, rank in enumerate(ranks)]
            num_steps = args.steps if args.healthy else FIRST_STEP + STEPS_BETWEEN * NUM_RANKS
            out = Path(directory, str(number))
            said = reports(out, layout, slowdowns, num_steps)
            remove(out)
            for rank, begin in slowdowns:
                after = [step - begin for who, step in said if who == rank and step > begin]
                its = [delay for delay in after if delay < STEPS_BETWEEN]
                num_missed += not its
                delays += its[:1]
            num_wrong += len(said) - sum(
                any(who == rank and 0 < step - begin < STEPS_BETWEEN for rank, begin in slowdowns)
                for who, step in said
            )
            print(
                f"{layout} {number}: {num_steps} steps, reported (rank, step): {said}", flush=True
            )
    num_soon = sum(delay <= MAX_STEPS for delay in delays)
    print(
        f"{layout}: slowdowns {len(delays) + num_missed}, "
        f"named within {MAX_STEPS} steps {num_soon}, "
        f"later {len(delays) - num_soon}, not at all {num_missed}; false reports {num_wrong}"
    )
    if delays:
        print(f"steps until the report: median {sorted(delays)[len(delays) // 2]}, {max(delays)=}")


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=LAYOUTS)
    parser.add_argument("--jobs", type=int, default=10, help="of each layout (default: 10)")
    parser.add_argument("--healthy", action="store_true", help="no rank becomes slow")
    parser.add_argument("--steps", type=int, default=500, help="of a healthy job (default: 500)")
    args = parser.parse_args()
    for layout in args.layouts:
        measure(layout, args)


if __name__ == "__main__":
    main()
