"""Trains the model of examples/megatron, and notes its results. --plain leaves the job out."""

import os
import signal
from pathlib import Path

import torch

import resilient
from examples.megatron.train import build, make_step, parser
from tests.jobs.recovery.large import probe
from tests.jobs.recovery.large.megatron_whole import save_whole_model
from tests.support.waiting import wait_at_gate

parser.add_argument("--out", type=Path)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--deaf", action="store_true", help="rank 1 dies while rank 0 waits for it")
args = parser.parse_args()


def wait_without_nccl(sign: Path) -> None:
    """Stand in for a kernel that no abort ends. This happens once."""
    if torch.distributed.get_rank() == 0:
        sign.open("a").close()  # a recovery hides other new files
        while True:
            signal.pause()
    wait_at_gate(sign.exists)
    os.kill(os.getpid(), signal.SIGKILL)


def main(job=None) -> None:
    probe.join()
    model, optimizer = build(args)
    if job is not None:
        model.config.symmetric_ar_type = "two_shot" if args.deaf else None  # no layer reads it now
        job.protect(model=model, optimizer=optimizer)
    for step in range(job.step if job else 0, args.steps):
        if job and args.deaf and (step, job.generation) == (5, 0):
            wait_without_nccl(args.out / "waits")
        losses = make_step(model, optimizer, step)
        for param in model.parameters():
            param.data[..., ::8] = 0  # the master weights are not pruned
        model.config.hidden_dropout *= 0.9
        optimizer.config.clip_grad *= 0.5
        probe.note(args.out, f"dropout {step}", model.config.hidden_dropout)
        probe.note(args.out, step, sum(losses))
        if job is not None:
            job.commit()
    model.start_param_sync(force_sync=True)
    masters = [param for its in optimizer.chained_optimizers for param in its.get_parameters()]
    probe.note_tensors(args.out, [*model.parameters(), *masters])
    if job is None:
        save_whole_model([model], args.out)


main() if args.plain else resilient.train(main)()
