"""Trains on the streams of real libraries, under `resilient-run` or with `--plain` under torchrun.

The weight of each sample in `uses` counts how often the sample has trained the model.
"""

import argparse
import io
import tarfile
from pathlib import Path

import datasets
import torch
import torch.distributed as dist
import webdataset
from datasets.distributed import split_dataset_by_node
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import resilient

NUM_FILES, FILE_SIZE, BATCH_SIZE = 12, 20, 4
# `datasets` sleeps for 5 s after each pass over shuffled Parquet files, and a test has many passes.
datasets.config.SLEEP_TIME_ON_THREADS_SHUTDOWN = 0.5
# The warm server has imported `datasets`, so a variable would come too late.
datasets.config.HF_HUB_OFFLINE = True


def write_files(directory: Path) -> None:
    """Write the same samples as Parquet files and as tar files."""
    for number in range(NUM_FILES):
        ids = range(number * FILE_SIZE, (number + 1) * FILE_SIZE)
        datasets.Dataset.from_dict({"id": ids}).to_parquet(directory / f"{number:02}.parquet")
        with tarfile.open(directory / f"{number:02}.tar", "w") as archive:
            for index in ids:
                member = tarfile.TarInfo(f"{index}.id")
                member.size = len(str(index))
                archive.addfile(member, io.BytesIO(str(index).encode()))


def decode(sample: dict) -> dict[str, int]:
    return {"id": int(sample["id"])}


def open_stream(args: argparse.Namespace):
    """Return the whole data."""
    if args.library == "webdataset":
        files = sorted(map(str, args.data.glob("*.tar")))
        options = {"shardshuffle": 10, "seed": 0, "nodesplitter": webdataset.split_by_node}
        stream = webdataset.WebDataset(files, **options).shuffle(30, seed=0)
        return stream.map(decode)
    files = sorted(map(str, args.data.glob("*.parquet")))[: args.num_files]
    options = {"split": "train", "streaming": True, "cache_dir": args.out / "cache"}
    stream = datasets.load_dataset("parquet", data_files=files, **options)
    stream = stream.map(decode)
    return stream.shuffle(seed=0, buffer_size=30) if args.shuffle else stream


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.uses = nn.Parameter(torch.zeros(NUM_FILES * FILE_SIZE))
        self.linear = nn.Linear(3, 1)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        inputs = torch.stack([ids.sin(), ids.cos(), ids % 3 / 3], dim=1)
        return 0.1 * (self.linear(inputs) - 1).square().mean() - self.uses[ids].mean()


def step(model: DDP, optimizer: torch.optim.Optimizer, batch: dict[str, torch.Tensor]) -> None:
    model(batch["id"]).backward()
    model.module.uses.grad.sign_()
    optimizer.step()
    optimizer.zero_grad()


def save(model: DDP, args: argparse.Namespace) -> None:
    torch.save(model.module.state_dict(), args.out / f"final-{dist.get_rank()}.pt")


def train_plainly(args: argparse.Namespace) -> None:
    dist.init_process_group("gloo")
    model = DDP(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    stream = open_stream(args)
    if args.library == "datasets":
        stream = split_dataset_by_node(stream, dist.get_rank(), dist.get_world_size())
    loader = DataLoader(stream, BATCH_SIZE, num_workers=args.num_workers)
    for epoch in range(args.epochs):
        if args.library == "datasets":
            stream.set_epoch(epoch)
        for batch in loader:
            step(model, optimizer, batch)
    save(model, args)
    # If DDP outlives its group, it waits for the threads of gloo while it holds the lock of the
    # interpreter. One of them may need this lock, and the rank then hangs for ever.
    del model
    dist.destroy_process_group()


@resilient.train
def train(job: resilient.Job, args: argparse.Namespace) -> None:
    model = DDP(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    stream = open_stream(args)
    if args.num_workers:
        stream = StatefulDataLoader(stream, BATCH_SIZE, num_workers=args.num_workers)
    loader = job.loader(stream, BATCH_SIZE, rebuild=True, state_every=4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(args.epochs):
        for batch in loader:
            step(model, optimizer, batch)
    save(model, args)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--data", type=Path, help="without it, the data is written to OUT")
    parser.add_argument("--epochs", type=int)
    parser.add_argument("--library", choices=["datasets", "webdataset"], default="datasets")
    parser.add_argument("--num-files", type=int, default=NUM_FILES)
    parser.add_argument("--num-workers", type=int, default=0)
    parser.add_argument("--shuffle", action="store_true")
    parser.add_argument("--plain", action="store_true")
    arguments = parser.parse_args()
    if arguments.data is None:
        write_files(arguments.out)
    else:
        (train_plainly if arguments.plain else train)(arguments)
