"""The script of the exactness tests: real data, and whatever makes bits depend on the world.

A small transformer with dropout and embeddings, or a convolutional net with BatchNorm, on
scikit-learn's digits, shifted at random; clipping, a schedule, an average of the parameters. It
writes one line for each batch that it trains on, with the bits of its loss, and at the end the
state.
"""

import argparse
import os
import signal
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from tests.support.step_gate import wait_for_step
from tests.support.waiting import is_last_step

PIXELS, LEVELS, CLASSES = 64, 17, 10
NUM_SAMPLES = 597  # an epoch has 12 whole steps and a short one


class Digits(torch.utils.data.Dataset):
    """Each picture shifted at random by up to one pixel: drawn again at each use."""

    def __init__(self) -> None:
        data = load_digits()
        self.pictures = torch.from_numpy(data.images[:NUM_SAMPLES]).to(torch.int64)
        self.labels = torch.from_numpy(data.target[:NUM_SAMPLES])

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int):
        if ARGS.plain:
            return self.pictures[index], self.labels[index], index
        down, right = torch.randint(-1, 2, (2,)).tolist()
        return self.pictures[index].roll((down, right), (0, 1)), self.labels[index], index


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.level = nn.Embedding(LEVELS, 16)
        self.place = nn.Parameter(torch.randn(16, 16) * 0.1)
        # The bias of the keys has no influence on the attention. Its gradient would consist only of
        # rounding errors, which AdamW scales up to whole steps.
        layer = nn.TransformerEncoderLayer(
            16, 2, 32, dropout=0.0 if ARGS.plain else 0.1, batch_first=True, bias=False
        )
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(16, CLASSES)

    def forward(self, pictures: torch.Tensor) -> torch.Tensor:
        patches = self.level(pictures.view(-1, 16, 4)).mean(dim=2)
        return self.head(self.layers(patches + self.place).mean(dim=1))


class Convolutional(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Conv2d(1, 12, 3, padding=1), nn.BatchNorm2d(12), nn.ReLU(), nn.MaxPool2d(2),
            nn.Conv2d(12, 24, 3, padding=1), nn.BatchNorm2d(24), nn.ReLU(), nn.AdaptiveAvgPool2d(1),
            nn.Flatten(), nn.Dropout(0.2), nn.Linear(24, CLASSES),
        )  # fmt: skip

    def forward(self, pictures: torch.Tensor) -> torch.Tensor:
        return self.body(pictures[:, None].float() / LEVELS)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--net", choices=["transformer", "convolutional"], default="convolutional")
    parser.add_argument("--steps", type=int, default=20, help="0: until the test says so")
    parser.add_argument("--microbatches", type=int, default=4)
    parser.add_argument("--num-workers", type=int, default=0)
    parser.add_argument("--plain", action="store_true", help="nothing that is drawn at random")
    parser.add_argument("--inexact", action="store_true", help="without exact=True")
    return parser.parse_args()


ARGS = parse()
DIGITS = Digits()
told_to_raise: list[int] = []
signal.signal(signal.SIGUSR1, lambda signum, frame: told_to_raise.append(signum))


def build_net() -> nn.Module:
    torch.manual_seed(1)
    return Transformer() if ARGS.net == "transformer" else Convolutional()


@resilient.train(exact=not ARGS.inexact)
def main(job: resilient.Job) -> None:
    torch.set_num_threads(1)
    net = job.build(build_net)
    model = DDP(net)
    average = job.build(build_net).requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=50)
    loader = job.loader(
        DIGITS,
        48 // ARGS.microbatches,
        shuffle=True,
        num_replicas=ARGS.microbatches,
        num_workers=ARGS.num_workers,
    )
    job.mark_handled("told_to_raise")
    job.protect(
        model=model, optimizer=optimizer, scheduler=scheduler, loader=loader, average=average
    )
    used = open(ARGS.out / f"parts-{os.getpid()}.txt", "a", buffering=1)
    for _ in job.epochs(max_steps=ARGS.steps or None):
        for pictures, labels, indexes in loader:
            step = job.step
            wait_for_step(ARGS.out, step, job)
            if told_to_raise:
                raise RuntimeError(f"told to raise {told_to_raise.pop()}")
            loss = functional.cross_entropy(model(pictures.to(job.device)), labels.to(job.device))
            if loader.batch_weight:
                numbers = " ".join(map(str, indexes.tolist()))
                used.write(f"{step} {job.generation} {loss.item().hex()} {numbers}\n")
            loss.backward()
            if not loader.step_due:
                continue
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            with torch.no_grad():
                for old, new in zip(average.parameters(), net.parameters(), strict=True):
                    old.lerp_(new, 0.1)
            if not ARGS.steps and is_last_step(ARGS.out, step):
                break
        if not ARGS.steps and is_last_step(ARGS.out, job.step - 1):
            break
    used.close()
    state = {
        "net": net.state_dict(),
        "average": average.state_dict(),
        "optimizer": optimizer.state_dict(),
        "scheduler": scheduler.state_dict(),
        "drawn": 0 if ARGS.plain else torch.rand(3),  # behind the loop, too
    }
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    main()
