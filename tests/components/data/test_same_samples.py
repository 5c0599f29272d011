"""Undivided data is found in spite of the seeds of the ranks, and divided data is left alone."""

import itertools
import multiprocessing
import os
import random
import time
from functools import partial

import numpy
import pytest
import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
    get_worker_info,
)
from tqdm import tqdm

from resilient.core.data.same_samples.fork import words_of_fork
from resilient.core.data.same_samples.probe import has_same_samples
from resilient.core.state.small_state.rng import set_seed

DATA = torch.arange(64.0)[:, None]


def get_rank() -> int:
    return int(os.environ["RANK"])


class Mapped(Dataset):
    def __init__(self, make=lambda self, index: DATA[index], **attributes):
        vars(self).update(attributes, make=make)

    def __len__(self):
        return len(DATA)

    def __getitem__(self, index):
        return self.make(self, index)


class Stream(IterableDataset):
    def __init__(self, make=lambda self: iter(DATA), **attributes):
        vars(self).update(attributes, make=make)

    def __iter__(self):
        return self.make(self)


class OwnOrder:
    def __init__(self, seed, step=1):
        self.seed, self.step = seed, step

    def __len__(self):
        return len(DATA) // self.step

    def __iter__(self):
        return iter(random.Random(self.seed).sample(range(len(DATA)), len(self)))


class EndlessShare(OwnOrder):
    def __iter__(self):
        return itertools.cycle(range(self.seed, len(DATA), 2))


class Prefetcher:
    def __init__(self, loader, step=1, **attributes):
        vars(self).update(attributes, loader=loader, step=step)

    def __len__(self):
        return len(self.loader) // self.step

    def __iter__(self):
        return itertools.islice(self.loader, get_rank() % self.step, None, self.step)


def noisy(self, index):
    return DATA[index] + torch.rand(1) + random.random() + numpy.random.rand()


def noisy_stream(self):
    return (noisy(self, index) for index in range(64))


def take_share(_):
    get_worker_info().dataset.first = get_rank()


def seed_worker(_, rank):
    set_seed(rank)


UNDIVIDED = {
    "one order": lambda rank: DataLoader(DATA, 4),
    "ready batches": lambda rank: DataLoader(DATA, None),
    "a seed for each rank": lambda rank: DataLoader(Mapped(noisy), 4, shuffle=True),
    "a generator for each rank": lambda rank: DataLoader(
        Mapped(
            lambda self, index: DATA[index] + self.draw.random(),
            draw=numpy.random.default_rng(rank),
        ),
        4,
        sampler=SubsetRandomSampler(range(40), torch.Generator().manual_seed(rank)),
    ),
    "noise without a seed": lambda rank: DataLoader(
        Mapped(lambda self, index: DATA[index] + numpy.random.default_rng().random()), 4
    ),
    "weights": lambda rank: DataLoader(DATA, 4, sampler=WeightedRandomSampler([1.0] * 64, 32)),
    "a whole pass in an own order": lambda rank: DataLoader(DATA, 4, sampler=OwnOrder(rank)),
    "a batch sampler": lambda rank: DataLoader(DATA, batch_sampler=[[0, 1], [2, 3, 4]]),
    "a prefetcher": lambda rank: Prefetcher(DataLoader(Mapped(noisy), 4, shuffle=True)),
    "a progress bar": lambda rank: tqdm(DataLoader(Mapped(noisy), 4), disable=rank != 0),
    "a shuffled subset": lambda rank: DataLoader(
        Subset(Mapped(noisy), torch.randperm(64).tolist()), 4
    ),
    "shuffled tensors": lambda rank: DataLoader(TensorDataset(DATA[torch.randperm(64)]), 4),
    "an augmentation with the seed of its rank": lambda rank: DataLoader(
        Mapped(
            lambda self, index: self.rows[index] + random.Random(self.seed + index).random(),
            rows=list(DATA),
            seed=rank,
        ),
        4,
    ),
    "a stream": lambda rank: DataLoader(Stream(noisy_stream), 4),
    "a stream of batches": lambda rank: Stream(noisy_stream),
    "a stream in data workers": lambda rank: DataLoader(
        Stream(noisy_stream), 4, num_workers=1, worker_init_fn=partial(seed_worker, rank=rank)
    ),
}
DIVIDED = {
    "a distributed sampler": lambda rank: DataLoader(
        DATA, 4, sampler=DistributedSampler(DATA, 2, rank)
    ),
    "a share of the indices": lambda rank: DataLoader(DATA, 4, sampler=range(rank, 64, 2)),
    "a random share": lambda rank: DataLoader(DATA, 4, sampler=OwnOrder(rank, 2)),
    "an endless share": lambda rank: DataLoader(DATA, 4, sampler=EndlessShare(rank)),
    "a subset": lambda rank: DataLoader(Subset(DATA, range(rank, 64, 2)), 4, shuffle=True),
    "own data": lambda rank: DataLoader(torch.randn(64, 1), 4),
    "own data with noise": lambda rank: DataLoader(
        Mapped(lambda self, i: self.own[i] + numpy.random.default_rng().random(), own=DATA + rank),
        4,
    ),
    "data that asks for its rank": lambda rank: DataLoader(
        Mapped(lambda self, index: DATA[index] + 64 * get_rank()), 4
    ),
    "data that follows from the seed of its rank": lambda rank: DataLoader(
        Mapped(lambda self, index: random.Random(64 * self.seed + index).random(), seed=rank), 4
    ),
    "a shuffled share": lambda rank: DataLoader(
        Subset(DATA, torch.randperm(64)[rank::2].tolist()), 4
    ),
    "made-up data": lambda rank: DataLoader(Mapped(lambda self, index: torch.randn(3)), 4),
    "a collate function": lambda rank: DataLoader(
        DATA, 4, collate_fn=lambda batch: default_collate(batch[get_rank() :: 2])
    ),
    "a wrapper that takes turns": lambda rank: Prefetcher(DataLoader(DATA, 4), 2),
    "a wrapper with a rank": lambda rank: Prefetcher(DataLoader(DATA, 4), rank=rank),
    "a stream that asks for its rank": lambda rank: DataLoader(
        Stream(lambda self: (noisy(self, index) for index in range(get_rank(), 64, 2))), 4
    ),
    "a stream with the same beginning": lambda rank: DataLoader(
        Stream(lambda self: iter(DATA[: self.end]), end=32 + rank), 4
    ),
    "a stream that its data worker divides": lambda rank: DataLoader(
        Stream(lambda self: iter(DATA[self.first :: 2]), first=0),
        4,
        num_workers=1,
        worker_init_fn=take_share,
    ),
    "a stream of random draws": lambda rank: DataLoader(
        Stream(lambda self: (random.choice(DATA) for _ in itertools.count())), 4
    ),
    "a stream that fails": lambda rank: DataLoader(Stream(lambda self: 1 / 0), 4),
    "a stream with a shared counter": lambda rank: DataLoader(
        Stream(counter=multiprocessing.RawValue("i")), 4
    ),
}


def is_refused(make, monkeypatch) -> bool:
    """Let two ranks run one after the other, each as if the other one agreed with it."""

    def run(rank):
        monkeypatch.setenv("RANK", str(rank))
        set_seed(rank + 1)
        words = []
        return has_same_samples(make(rank), lambda word: not words.append(word), int) and words

    return bool(words := run(0)) and words == run(1)


@pytest.mark.parametrize("name", [*UNDIVIDED, *DIVIDED])
def test_only_undivided_data_is_refused(name, monkeypatch):
    monkeypatch.setattr("resilient.core.data.same_samples.probe.TIMEOUT_S", 1e6)
    assert is_refused((UNDIVIDED | DIVIDED)[name], monkeypatch) == (name in UNDIVIDED)


def test_the_fork_moves_no_file_and_takes_nothing_from_a_pipe(tmp_path):
    (tmp_path / "data").write_bytes(b"abc")
    read_fd, write_fd = os.pipe()
    with (
        open(tmp_path / "data", "rb", 0) as data,
        open(tmp_path / "log", "wb", 0) as log,
        open(read_fd, "rb", 0) as pipe,
        open(write_fd, "wb", 0) as other_end,
    ):
        data.read(1), other_end.write(b"x")

        def produce():
            log.write(b"twice")
            yield from data.read() + pipe.read(1)

        assert bytes(words_of_fork(produce, 1e6, lambda: None)) == b"bc"
        assert (data.read(), pipe.read(1), log.tell()) == (b"bc", b"x", 0)


def test_a_fork_that_waits_for_ever_is_ended():
    def produce():
        time.sleep(1e6)
        yield 1

    assert words_of_fork(produce, 0.1, lambda: None) == []
