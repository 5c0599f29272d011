"""Sources for streams, as users have them: a generator, objects with a state, torch's loaders.

Shard s of epoch e gives parts of items (s, e, number), int64 (n, 3); shards have unlike lengths.
"""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

ITEMS = (14, 9, 11, 13, 5, 12)  # of each shard; parts have 2
MICROBATCH = 2


def num_items(shard: int, epoch: int) -> int:
    return ITEMS[shard % len(ITEMS)] + epoch


class Items(IterableDataset):
    """Dealt to data workers item by item. One item may be told to do harm: see `harm`."""

    def __init__(self, shard: int, epoch: int, harm: tuple[str, str, int] | None = None) -> None:
        self.shard, self.epoch, self.next = shard, epoch, 0
        self.harm = harm

    def __iter__(self) -> Iterator[torch.Tensor]:
        info = torch.utils.data.get_worker_info()
        offset, stride = (0, 1) if info is None else (info.id, info.num_workers)
        while (number := self.next * stride + offset) < num_items(self.shard, self.epoch):
            self.next += 1
            if self.harm is not None:
                do_harm(*self.harm, number=number)
            yield torch.tensor([self.shard, self.epoch, number])
        self.next = 0


class StatefulItems(Items):
    def state_dict(self) -> dict[str, Any]:
        return {"next": self.next, "about": torch.tensor([self.shard, self.epoch])}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        assert state["about"].tolist() == [self.shard, self.epoch]
        self.next = state["next"]


class ReadyMicrobatches(StatefulItems):
    def __iter__(self) -> Iterator[torch.Tensor]:
        for item in super().__iter__():
            yield item[None]


def do_harm(how: str, marker: str, times: int, number: int) -> None:
    """On item 6, so many times in all processes together: each takes a file for it."""
    if number != 6:
        return
    for time_number in range(times):
        try:
            open(f"{marker}-{time_number}", "x").close()
            break
        except FileExistsError:
            continue
    else:
        return
    if how == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif how == "exit":
        os._exit(3)
    elif how == "raise":
        raise ValueError("a bad item")
    while how == "hang":
        time.sleep(60)
    while how == "hang until told" and not Path(marker + "-go").exists():
        time.sleep(0.005)


class Microbatches:
    """Its own iterator, with a state: as the loaders of some libraries are."""

    def __init__(self, shard: int, epoch: int) -> None:
        self.items, self.given = list(Items(shard, epoch)), 0

    def __iter__(self) -> Microbatches:
        return self

    def __next__(self) -> torch.Tensor:
        items = self.items[MICROBATCH * self.given : MICROBATCH * (self.given + 1)]
        if not items:
            raise StopIteration
        self.given += 1
        return torch.stack(items)

    def state_dict(self) -> dict[str, Any]:
        return {"given": self.given}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.given = state["given"]


def generated(shard: int, epoch: int) -> Iterator[torch.Tensor]:
    yield from Microbatches(shard, epoch)


def make_source(kind: str, shard: int, epoch: int, harm: Any = None) -> Any:
    """kind: "generator", "object", "loader-N", "stateful-N" (state of the data set), "plain-N"
    (torchdata's loader over a data set without a state), "ready-N" (whose data set makes the
    parts), with N data workers."""
    if kind == "generator":
        return generated(shard, epoch)
    if kind == "object":
        return Microbatches(shard, epoch)
    name, _, num_workers = kind.partition("-")
    if name == "ready":
        dataset = ReadyMicrobatches(shard, epoch, harm)
        return StatefulDataLoader(dataset, batch_size=None, num_workers=int(num_workers))
    dataset = (StatefulItems if name == "stateful" else Items)(shard, epoch, harm)
    loader = DataLoader if name == "loader" else StatefulDataLoader
    return loader(dataset, batch_size=MICROBATCH, num_workers=int(num_workers))


KINDS = ("generator", "object", "loader-0", "stateful-0", "plain-0", "ready-0")
KINDS_WITH_WORKERS = ("loader-2", "stateful-2", "plain-2", "ready-2")
