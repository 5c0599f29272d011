"""Trains the model of examples/megatron, and notes its results. --plain leaves the job out."""

from pathlib import Path

import resilient
from examples.megatron.train import build, make_step, parser
from tests.jobs.recovery.large import probe

parser.add_argument("--out", type=Path)
parser.add_argument("--plain", action="store_true")
args = parser.parse_args()


def main(job=None) -> None:
    probe.join()
    model, optimizer = build(args)
    if job is not None:
        job.protect(model=model, optimizer=optimizer)
    for step in range(job.step if job else 0, args.steps):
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


main() if args.plain else resilient.train(main)()
