"""Measures the time that DeepSpeed with ZeRO 3 needs to go from two CPU ranks to one.

DeepSpeed's own way saves a checkpoint, converts it to a universal one, and starts again with
torchrun. This needs a notice, so resilient-run gets one, too: one of two nodes gets SIGTERM. A
further job loses a rank without a notice, after which DeepSpeed's way would also repeat the steps
since its last checkpoint. The time lost is that between the last step on two ranks and the first
new one on one rank, less one usual step there.

    .venv-emulator-large/bin/python -m bench.comparisons.deepspeed_resize
"""

import argparse
import os
import statistics
import sys
import time
from itertools import pairwise
from pathlib import Path

from bench.harness import (
    LocalNodes,
    command_of,
    fail,
    logged_steps,
    parser_for,
    run,
    scratch,
    wait_step,
)

WIDTH, NUM_LAYERS, GLOBAL_BATCH, CHANGE_STEP, NUM_STEPS = 1024, 12, 128, 30, 40
ON_CPU = {"CUDA_VISIBLE_DEVICES": "", "DS_ACCELERATOR": "cpu"}


def train(job, out: Path) -> None:
    import deepspeed
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    size = dist.get_world_size()
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(NUM_LAYERS)))
    config = {
        "train_micro_batch_size_per_gpu": GLOBAL_BATCH // size,
        "optimizer": {"type": "AdamW", "params": {"torch_adam": True}},
        "zero_optimization": {"stage": 3, "reduce_bucket_size": 4 * WIDTH**2},
        "checkpoint": {"load_universal": job is None and size == 1},
    }
    engine, *_ = deepspeed.initialize(model=model, config=config)
    if job:
        job.protect(engine=engine)
    elif size == 1:
        engine.load_checkpoint(out, "universal")
        assert engine.global_steps == CHANGE_STEP
    with (out / f"steps-{os.getpid()}.txt").open("w", buffering=1) as log:
        for step in range(engine.global_steps + 1, NUM_STEPS + 1):
            inputs = torch.randn(GLOBAL_BATCH // size, WIDTH)
            engine.backward((engine(inputs) - 1).square().mean())
            engine.step()
            log.write(f"{time.monotonic_ns()} {step} {2 - size} 0\n")
            if job:
                job.commit()
            elif step == CHANGE_STEP:
                engine.save_checkpoint(out, "saved")
                return


def report(name: str, out: Path) -> None:
    steps = logged_steps(out)
    last = max((its for its in steps if not its.generation), key=lambda its: its.num_steps)
    later = [its for its in steps if its.generation and its.num_steps > last.num_steps]
    usual_s = statistics.median(b.ns - a.ns for a, b in pairwise(later)) / 1e9
    lost_s = (later[0].ns - last.ns) / 1e9 - usual_s
    repeated = sum(its.generation for its in steps) - len(later)
    print(f"{name}: a step takes {usual_s:.2f} s; lost {lost_s:.1f} s; repeated {repeated} steps")


def leave_with_notice(out: Path) -> None:
    nodes = LocalNodes(out, ["--nnodes=1:2", "--nproc-per-node=1", __file__])
    try:
        nodes.start_node()
        nodes.wait(lambda: "this node leads" in nodes.output())  # so the other one may leave
        nodes.start_node()
        wait_step(out, CHANGE_STEP, timeout_s=600)
        nodes.agents[1].terminate()
        if nodes.agents[0].wait(600):
            fail(out, "the job has failed")
    finally:
        while nodes.agents:
            nodes.kill_node(0)


def compare(directory: Path) -> None:
    out = directory / "torchrun"
    script = __file__, f"--out={out}"
    folders = f"--input_folder={out}/saved", f"--output_folder={out}/universal"
    commands = {
        out: [*command_of("torchrun"), "--nproc-per-node=2", *script],
        out / "convert": [sys.executable, "-m", "deepspeed.checkpoint.ds_to_universal", *folders],
        out / "restart": [*command_of("torchrun"), "--nproc-per-node=1", *script],
    }
    for output, command in commands.items():
        run(command, output, timeout_s=600)
    report("save, convert and restart", out)
    leave_with_notice(out := directory / "notice")
    report("resilient-run, with a notice", out)
    out = directory / "kill"
    options = "--nproc-per-node=2", "--replace=no", f"--inject=kill:rank=1,step={CHANGE_STEP}"
    command = [*command_of("resilient-run"), *options, __file__, f"--out={out}"]
    run(command, out, timeout_s=600)
    report("resilient-run, after a kill", out)


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    if (out := parser.parse_args().out) is None:
        os.environ.update(ON_CPU)
        print(f"{NUM_LAYERS * WIDTH**2 / 1e6:.0f}M parameters")
        with scratch() as directory:
            return compare(directory)
    import deepspeed

    # On CPUs, DeepSpeed would try the compiler on each of its extensions, and then compile one.
    deepspeed.ops.__compatible_ops__ = {"deepspeed_shm_comm": False}
    if out.name == "torchrun":
        return train(None, out)
    import resilient

    return resilient.train(train)(out)


if __name__ == "__main__":
    main()
