"""Measures what `job.versions` adds to a step, and to the memory of a rank.

Two ranks train a stack of linear layers with FSDP2 on a tiny batch. The job runs once without
versions, and once with three of them in bfloat16.
"""

import argparse
import resource
import statistics
import sys
import time
from pathlib import Path

from bench.harness import command_of, parser_for, run, scratch

WIDTH, NUM_STEPS, NUM_FIRST = 2048, 12, 5


def train(args: argparse.Namespace) -> None:
    import torch
    from torch.distributed.fsdp import fully_shard

    import resilient

    @resilient.train
    def main(job: resilient.Job) -> None:
        layers = [torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(args.layers)]
        model = torch.nn.Sequential(*layers).to(job.device)
        for part in (*layers, model):
            fully_shard(part)
        optimizer = torch.optim.AdamW(model.parameters())
        if args.keep:
            job.versions(model, keep=args.keep, dtype=torch.bfloat16)
        job.protect(model=model, optimizer=optimizer)
        times_s = []
        while job.step < NUM_STEPS:
            optimizer.zero_grad()
            model(torch.rand(1, WIDTH, device=job.device)).square().mean().backward()
            optimizer.step()
            began_s = time.monotonic()
            job.commit()
            times_s.append(time.monotonic() - began_s)
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        if job.rank == 0:
            Path(args.result).write_text(f"{statistics.median(times_s[NUM_FIRST:])} {peak}")

    main()


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--layers", type=int, default=24, help="default: 24, for 101M parameters")
    parser.add_argument("--keep", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--result", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.result:
        return train(args)
    millions = args.layers * WIDTH**2 / 1e6
    print(f"{millions:.0f}M parameters, and {2 * millions:.0f} MB in a version")
    for keep in 0, 3:
        with scratch() as directory:
            launch = [
                *command_of("resilient-run"),
                "--nproc-per-node=2",
                f"--log-dir={directory}/logs",
            ]
            launch += ["--spares=0", "--memory-checkpoint-every=0", __file__, *sys.argv[1:]]
            run(
                [*launch, f"--keep={keep}", f"--result={directory}/result"],
                directory / "out",
                timeout_s=900,
            )
            commit_s, peak = map(float, (directory / "result").read_text().split())
        print(f"keep={keep}: {commit_s:.2f} s between two steps, a rank has {peak / 1e6:.0f} MB")
    return None


if __name__ == "__main__":
    main()
