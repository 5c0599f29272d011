"""Measures the time that a killed rank costs DeepSpeed with ZeRO 3, on two CPU ranks.

Under torchrun, the script restarts from DeepSpeed's own checkpoint. Each kill comes at a random
moment between two such checkpoints, after the job has settled. The time lost is that between the
last step before the kill and the first new step, less one usual step.

    .venv-emulator-large/bin/python -m bench.comparisons.deepspeed_restart
"""

import argparse
import os
import random
import signal
import statistics
import threading
import time
from itertools import pairwise
from pathlib import Path

from bench.harness import command_of, logged_steps, parser_for, run, scratch

SAVE_EVERY, WIDTH, NUM_LAYERS = 20, 1024, 12


def train(job, args: argparse.Namespace) -> None:
    import deepspeed
    import torch
    import torch.distributed as dist

    restart = job.generation if job else int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    if job is None:  # the store of torchrun still has the addresses of the dead ranks
        store, rank, size = next(dist.rendezvous("env://"))
        store = dist.PrefixStore(str(restart), store)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled first
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(NUM_LAYERS)))
    config = {
        "train_micro_batch_size_per_gpu": 64,
        "optimizer": {"type": "AdamW", "params": {"torch_adam": True}},
        "zero_optimization": {"stage": 3, "reduce_bucket_size": 4 * WIDTH**2},
    }
    engine, *_ = deepspeed.initialize(model=model, config=config)
    if job:
        job.mark_handled("random", "threading")  # they cause the faults
        job.protect(engine=engine)
    else:
        engine.load_checkpoint(args.out)
    times = []
    with (args.out / f"steps-{os.getpid()}.txt").open("w", buffering=1) as log:
        for step in range(engine.global_steps + 1, 3 * SAVE_EVERY * args.kills + SAVE_EVERY):
            engine.backward((engine(torch.randn(64, WIDTH)) - 1).square().mean())
            engine.step()
            if job:
                job.commit()
            times.append(time.monotonic_ns())
            log.write(f"{times[-1]} {step} {restart} 0\n")
            if step % SAVE_EVERY == 0 and not job:
                engine.save_checkpoint(args.out)
            if step == SAVE_EVERY * (3 * restart + 2) and dist.get_rank() == 1:
                share = (restart + random.Random(restart).random()) / args.kills
                delay_s = share * SAVE_EVERY * (times[-1] - times[-11]) / 10e9
                threading.Timer(delay_s, os.kill, (os.getpid(), signal.SIGKILL)).start()


def report(launcher: str, out: Path) -> None:
    steps = logged_steps(out)
    firsts = sorted({its.num_steps: its for its in reversed(steps)}.values())
    usual_s = statistics.median(b.ns - a.ns for a, b in pairwise(firsts)) / 1e9
    gaps = [(a, b) for a, b in pairwise(firsts) if a.generation != b.generation]
    lost = [round((b.ns - a.ns) / 1e9 - usual_s, 1) for a, b in gaps]
    repeated = [
        b.num_steps - min(its.num_steps for its in steps if its.generation == b.generation)
        for _, b in gaps
    ]
    print(f"{launcher}: a step takes {usual_s:.2f} s; lost {lost} s; repeated {repeated} steps")


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.out and args.out.name == "torchrun":
        train(None, args)
    elif args.out:
        import resilient

        resilient.train(train)(args)
    else:
        print(f"{NUM_LAYERS * WIDTH**2 / 1e6:.0f}M parameters")
        for launcher in "torchrun", "resilient-run":
            with scratch() as directory:
                out = directory / launcher
                options = "--nproc-per-node=2", f"--max-restarts={args.kills}", f"--log-dir={out}"
                script = __file__, f"--out={out}", f"--kills={args.kills}"
                on_cpu = {"CUDA_VISIBLE_DEVICES": "", "DS_ACCELERATOR": "cpu"}
                run([*command_of(launcher), *options, *script], out, timeout_s=1800, **on_cpu)
                report(launcher, out)


if __name__ == "__main__":
    main()
