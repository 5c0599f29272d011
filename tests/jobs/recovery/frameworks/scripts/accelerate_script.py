"""A training loop with Hugging Face's Accelerate, which writes its final state.

With `--die RANK@EPOCH`, that rank is killed once in the evaluation after the epoch.
"""

import argparse
import os
import signal
from pathlib import Path

import script_parts
import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--batch-size", type=int, default=8)
parser.add_argument("--fsdp-version", type=int, default=2)
parser.add_argument("--precision", default="no")
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--no-dropout", action="store_true")
parser.add_argument("--no-metric", action="store_true", help="save no sums of single ranks")
parser.add_argument("--die", action="append", default=[])
script_parts.add_arguments(parser)
ARGS = parser.parse_args()


def make_data(num_samples: int, seed: int) -> TensorDataset:
    draw = torch.Generator().manual_seed(seed)
    x = torch.randn(num_samples, 8, generator=draw)
    return TensorDataset(x, (x[:, 0] > 0).long())


def evaluate(accelerator: Accelerator, model: nn.Module, loader: DataLoader) -> float:
    model.eval()
    right = []
    for x, y in loader:
        with torch.no_grad():
            guess = model(x).argmax(-1)
        right.append((accelerator.gather_for_metrics(guess == y)).float())
    model.train()
    assert len(torch.cat(right)) == 50
    return torch.cat(right).mean().item()


def main(job: resilient.Job) -> None:
    plugin = None
    if ARGS.fsdp:
        plugin = FullyShardedDataParallelPlugin(
            fsdp_version=ARGS.fsdp_version,
            auto_wrap_policy="size_based_wrap",
            min_num_params=100,
            use_orig_params=ARGS.fsdp_version == 1 or None,  # the optimizer comes first
        )
    accelerator = Accelerator(
        cpu=job.device.type == "cpu",
        mixed_precision=ARGS.precision,
        gradient_accumulation_steps=ARGS.accumulate,
        fsdp_plugin=plugin,
    )
    torch.manual_seed(0)
    rate = 0.0 if ARGS.no_dropout else 0.1
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(rate), nn.Linear(16, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    # Accelerate steps the scheduler once for each rank, and a plain run stands for two ranks.
    num_steps = 5_000 if ARGS.plain else 10_000
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, total_iters=num_steps)
    data = make_data(192 if ARGS.in_order else 203, 0)  # 192 samples need no padding
    data = script_parts.Stream(data) if ARGS.stream else data
    shuffle = not (ARGS.stream or ARGS.in_order)
    loader = job.loader(data, ARGS.batch_size, shuffle=shuffle, accumulate=ARGS.accumulate)
    model, optimizer, scheduler, loader, test_loader = accelerator.prepare(
        model, optimizer, scheduler, loader, DataLoader(make_data(50, 1), 8)
    )
    scaler = {"scaler": accelerator.scaler} if accelerator.scaler else {}
    accuracies, metric = [], MulticlassAccuracy(2).to(job.device)
    small = {"accuracies": accuracies, "metric": metric, **scaler}
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader, **small)
    for epoch in job.epochs(ARGS.epochs):
        for x, y in loader:
            script_parts.pass_gate(ARGS, job.step)
            with accelerator.accumulate(model):
                logits = model(x)
                metric.update(logits, y)
                accelerator.backward(functional.cross_entropy(logits, y))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        marker = ARGS.out / f"died-{epoch}"
        if f"{job.rank}@{epoch}" in ARGS.die and not marker.exists():
            marker.open("a").close()  # a recovery hides other new files
            os.kill(os.getpid(), signal.SIGKILL)
        accuracies.append(evaluate(accelerator, model, test_loader))
        if not ARGS.no_metric:
            accuracies.append(metric.compute().item())
        metric.reset()
        accelerator.save_state(str(ARGS.out / "checkpoint"))
    state = {
        "model": accelerator.unwrap_model(model).state_dict(),
        "optimizer": optimizer.state_dict(),
        "rates": scheduler.get_last_lr(),
        "accuracies": accuracies,
        "steps": job.step,
    }
    torch.save(script_parts.whole(state), ARGS.out / f"final-{job.rank}.pt")


script_parts.run(main, is_plain=ARGS.plain)
