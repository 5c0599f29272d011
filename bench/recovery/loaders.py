"""Measures what a kept loader costs in a healthy step, and in a recovery at several positions.

Two ranks train a tiny model with DDP, so the loader decides all times. Each batch takes --load-ms
of processor time. Rank 1 is killed at a random step near each of the --positions of one epoch.
"""

import argparse
import itertools
import random
import statistics
import time
from pathlib import Path

from bench.harness import command_of, parser_for, run, scratch

KINDS = "rebuilt", "kept", "kept with a state"
BATCH_SIZE, SPREAD = 8, 100


def train(args: argparse.Namespace) -> None:
    import torch
    from torch.utils.data import DataLoader, DistributedSampler
    from torchdata.stateful_dataloader import StatefulDataLoader

    import resilient

    class OwnLoader(DataLoader):
        """Is kept, as each subclass is."""

    def collate(indices: list[int]) -> torch.Tensor:
        end_s = time.thread_time() + args.load_ms / 1000
        while time.thread_time() < end_s:
            pass
        return torch.tensor(indices)[:, None] + torch.arange(1024.0)

    @resilient.train
    def main(job: resilient.Job) -> None:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1024, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        data = range((max(args.positions) + 2 * SPREAD) * BATCH_SIZE * job.world_size)
        kind = (DataLoader, OwnLoader, StatefulDataLoader)[KINDS.index(args.kind)]
        sampler = DistributedSampler(data)
        loader = job.loader(kind(data, BATCH_SIZE, sampler=sampler, collate_fn=collate))
        job.protect(model=model, optimizer=optimizer, loader=loader)
        with (args.out / f"times-{job.rank}.txt").open("a") as file:
            for _ in job.epochs(1):
                for batch in loader:
                    model(batch).sum().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    print(job.generation, time.monotonic(), file=file)

    main()


def measure(kind: str, kills: list[int], args: argparse.Namespace) -> list[str]:
    """Return the median time of a step, and the pause of each recovery."""
    with scratch() as base:
        out = base / "job"
        faults = [f"--inject=kill:rank=1,step={step}" for step in kills]
        script = [__file__, f"--kind={kind}", f"--out={out}", f"--load-ms={args.load_ms}"]
        script += ["--positions", *map(str, args.positions)]
        run([*command_of("resilient-run"), "--nproc-per-node=2", *faults, *script], out)
        rows = [line.split() for line in (out / "times-0.txt").read_text().splitlines()]
    gaps = [(a[0] != b[0], float(b[1]) - float(a[1])) for a, b in itertools.pairwise(rows)]
    step_ms = 1000 * statistics.median(gap_s for _, gap_s in gaps)
    return [f"{step_ms:.2f} ms", *(f"{gap_s:.2f} s" for is_fault, gap_s in gaps if is_fault)]


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--positions", type=int, nargs="+", default=[500, 1500, 4000])
    parser.add_argument("--load-ms", type=float, default=1.0)
    parser.add_argument("--kind", choices=KINDS, help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.kind:
        train(args)
        return
    kills = [position + random.randrange(SPREAD) for position in args.positions]
    print("loader", "a step", *(f"a kill at step {step}" for step in kills), sep=" | ")
    for kind in KINDS:
        print(kind, *measure(kind, kills, args), sep=" | ", flush=True)


if __name__ == "__main__":
    main()
