"""How long a checkpoint stops the training, and how fast a job continues if all ranks die.

One rank trains with AdamW, by default with a state of 1 GiB. A sleep replaces the forward and
backward passes, like a process that waits for its GPU. Two places can wait for a checkpoint:
`job.commit()`, and the beginning of the next optimizer step. The first result is the additional
time that both take in a step with a checkpoint on disk.

With `--kills`, the rank is then killed. The other results are the times from SIGKILL until a new
process has restored the state from the memory of the node, and until it has committed a step. This
step has no pause.
"""

import argparse
import os
import signal
import statistics
import sys
import time
from collections import defaultdict
from pathlib import Path

from bench.harness import OUTPUT, command_of, parser_for, run, scratch

EVERY = 6


def train(args: argparse.Namespace) -> None:
    """Run in the worker."""
    import torch

    import resilient

    def log(name: str, seconds: float) -> None:
        with (args.out / "times.txt").open("a") as file:
            file.write(f"{name} {seconds}\n")

    @resilient.train(parallel=resilient.Parallel() if args.mesh else None)
    def main(job: resilient.Job) -> None:
        size = int(args.gib * 2**30 / 4 / 3)  # parameters, and two values of the optimizer for each
        model = torch.nn.ParameterList(torch.zeros(size // 64) for _ in range(64))
        optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
        job.protect(model=model, optimizer=optimizer)
        log("restored", time.monotonic())
        ready_s: list[float] = []  # this hook runs after the one that waits for the copy
        optimizer.register_step_pre_hook(lambda *_: ready_s.append(time.monotonic()))
        for parameter in model:
            parameter.grad = torch.ones_like(parameter)
        first, commit_s = job.step, 0.0
        for step in range(first, args.steps + job.generation):
            time.sleep(0 if job.generation else args.pause_s)
            began_s = time.monotonic()
            optimizer.step()
            if job.generation == 0 and step > EVERY:
                log("plain" if step % EVERY else str(step), commit_s + ready_s[-1] - began_s)
            began_s = time.monotonic()
            job.commit()
            commit_s = time.monotonic() - began_s
            if step == first:
                log("stepped", time.monotonic())
        if job.generation < args.kills:
            time.sleep(1)  # for the next spare
            log("killed", time.monotonic())
            os.kill(os.getpid(), signal.SIGKILL)

    main()


def spread_ms(times_s: list[float]) -> str:
    middle, least, most = (1000 * pick(times_s) for pick in (statistics.median, min, max))
    return f"{middle:.1f} ms ({least:.1f} to {most:.1f}, {len(times_s)} times)"


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--gib", type=float, default=1.0)
    parser.add_argument("--steps", type=int, default=31)
    parser.add_argument("--pause-s", type=float, default=1.0)
    parser.add_argument("--kills", type=int, default=0)
    parser.add_argument("--mesh", action="store_true", help="train with parallel=")
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.out is not None:
        train(args)
        return
    times: dict[str, list[float]] = defaultdict(list)
    with scratch() as directory:
        out = directory / "run"
        command = [*command_of("resilient-run"), "--nproc-per-node=1"]
        command += [f"--checkpoint-dir={directory}/checkpoints", f"--checkpoint-every={EVERY}"]
        run([*command, __file__, *sys.argv[1:], f"--out={out}"], out)
        for name, seconds in map(str.split, (out / "times.txt").read_text().splitlines()):
            times[name].append(float(seconds))
        output = (out / OUTPUT).read_text()
    usual_s = statistics.median(times["plain"])
    steps = range(2 * EVERY, args.steps, EVERY)
    written = [step for step in steps if f"step {step} is skipped" not in output]
    if not written:
        sys.exit("all checkpoints were skipped, because the disk is slow: raise --pause-s")
    stalls_s = [times[str(step)][0] - usual_s for step in written]
    print(f"stall of a checkpoint: {spread_ms(stalls_s)}")
    if not args.kills:
        return
    for name, what in (("restored", "the restored state"), ("stepped", "the next committed step")):
        pairs = zip(times["killed"], times[name][1:], strict=True)
        print(f"from SIGKILL to {what}: {spread_ms([end - start for start, end in pairs])}")


if __name__ == "__main__":
    sys.exit(main())
