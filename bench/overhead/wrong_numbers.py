"""Measures what the search for wrong numbers costs a transformer on two ranks.

    python -m bench.overhead.wrong_numbers [--layers 4] [--width 512] [--tokens 256] [--steps 400]

The scans for NaN take less time than two runs differ by chance. So each rank adds up the processor
time of its own scans, in all threads, after the first quarter of a healthy job. A second job has
--verify-every, and a third one gets a single NaN at a random step of its second half.
"""

import argparse
import random
import statistics
import time
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench import harness

NUM_WORDS, VERIFY_EVERY = 8192, 10


def work(args: argparse.Namespace) -> None:
    """Train, and log the time of each step with the processor time of all scans so far."""
    import torch
    from torch.distributed.fsdp import fully_shard

    import resilient
    from bench.workloads.transformer_model import Transformer
    from resilient.ext.nan.poison import PoisonCheck, Scan

    spent_ns: list[int] = []

    def timed(call: Any) -> Any:
        def run(*arguments: Any) -> Any:
            began_ns, before = time.thread_time_ns(), len(spent_ns)
            result = call(*arguments)
            spent_ns[before:] = [time.thread_time_ns() - began_ns]  # it includes nested calls
            return result

        return run

    for name in "check_copy", "in_objects", "in_checkpoint":
        setattr(PoisonCheck, name, timed(getattr(PoisonCheck, name)))
    Scan.read_host = timed(Scan.read_host)  # type: ignore[method-assign]

    @resilient.train
    def train(job: resilient.Job) -> None:
        torch.manual_seed(0)
        net = Transformer(args.layers, args.width, NUM_WORDS)
        (args.out / "size.txt").write_text(str(sum(its.numel() for its in net.parameters())))
        model: Any = (
            fully_shard(net) if args.fsdp else torch.nn.parallel.DistributedDataParallel(net)
        )
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
        loader = job.loader(torch.randint(NUM_WORDS, (2 * args.steps + 2, args.tokens)), 1)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for _ in job.epochs(max_steps=args.steps):
            for tokens in loader:
                model(tokens).backward()
                optimizer.step()
                optimizer.zero_grad()
                if job.rank == 0:  # it makes the copies of DDP
                    row = time.monotonic_ns(), job.step + 1, job.generation, sum(spent_ns)
                    with (args.out / "steps-0.txt").open("a") as file:
                        print(*row, file=file)

    train()


def run(args: argparse.Namespace, layout: str, num_steps: int, *options: str) -> list[harness.Step]:
    """Run a job, and return the commits of rank 0."""
    with harness.scratch() as directory:
        out = directory / "out"
        sizes = [f"--{name}={getattr(args, name)}" for name in ("layers", "width", "tokens")]
        script = [__file__, f"--out={out}", f"--steps={num_steps}", *sizes]
        launcher = [*harness.command_of("resilient-run"), "--nproc-per-node=2", f"--log-dir={out}"]
        harness.run(
            [*launcher, *options, *script, *["--fsdp"] * (layout == "FSDP2")], out, timeout_s=3600
        )
        args.num_params = int((out / "size.txt").read_text())
        return harness.logged_steps(out)


def usual_ns(steps: list[harness.Step]) -> float:
    return statistics.median(after.ns - before.ns for before, after in pairwise(steps))


def measure(args: argparse.Namespace, layout: str) -> None:
    job = partial(run, args, layout)
    steps = job(args.steps)[args.steps // 4 :]
    share = (steps[-1].processor_ns - steps[0].processor_ns) / (steps[-1].ns - steps[0].ns)
    print(
        f"{layout}, {args.num_params / 1e6:.0f}M parameters, steps of {usual_ns(steps) / 1e9:.2f} s"
    )
    print(f"  the scans take {100 * share:.3f} % of the time of healthy steps")

    steps = job(5 * VERIFY_EVERY, f"--verify-every={VERIFY_EVERY}")[VERIFY_EVERY:]
    checks_ns = [b.ns - a.ns for a, b in pairwise(steps) if a.generation != b.generation]
    print(f"  a check costs {statistics.median(checks_ns) / usual_ns(steps) - 1:.1f} steps")

    num_steps = args.steps // 4
    step = random.randrange(num_steps // 2, num_steps)
    steps = job(num_steps, f"--inject=nan-gradient:rank=1,step={step}")
    lost = (steps[-1].ns - steps[0].ns) / usual_ns(steps) - (num_steps - 1)
    print(f"  a NaN in step {step} of {num_steps} costs {lost:.0f} steps", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in ("layers", 4), ("width", 512), ("tokens", 256), ("steps", 400):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--fsdp", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.out:
        work(args)
        return
    for layout in "DDP", "FSDP2":
        measure(args, layout)


if __name__ == "__main__":
    main()
