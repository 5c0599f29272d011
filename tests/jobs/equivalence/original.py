"""Runs rows under torchrun, without any code of `resilient`: original.py OUT ROW [ROW ...].

The import of torch takes much longer than a row. So each rank imports it once, and forks a process
for each row. The results of a row go to the directory OUT/ROW.
"""

from __future__ import annotations

import importlib
import os
import sys
import traceback
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from tests.jobs.equivalence.recording import record, watch_optimizers
from tests.jobs.equivalence.table import Row, all_rows


class EveryNth:
    """The share of this rank in a sampler or a batch sampler that describes the whole data."""

    def __init__(self, whole: Any) -> None:
        self._whole = whole

    def __iter__(self) -> Iterator[Any]:
        items = list(self._whole)
        assert len(items) % dist.get_world_size() == 0
        return iter(items[dist.get_rank() :: dist.get_world_size()])

    def __len__(self) -> int:
        return len(self._whole) // dist.get_world_size()


class PlainJob:
    """Does what a script for torchrun does in the places in which the converted one uses `job`."""

    generation = step = 0  # they only tell which notes a fault has made obsolete

    def __init__(self) -> None:
        self.rank, self.world_size = dist.get_rank(), dist.get_world_size()
        self.first_world_size = self.world_size
        self._told_the_epoch: list[Any] = []

    def loader(
        self, data: Any, batch_size: int = 1, shuffle: bool = False, seed: int = 0, **options: Any
    ) -> DataLoader:
        for name in ("accumulate", "max_batch_size", "state_every"):
            options.pop(name, None)
        if _has_accelerator():  # `accelerator.prepare` divides the loader
            return DataLoader(data, batch_size, shuffle, **options)
        if isinstance(data, DataLoader):
            return type(data)(self._part_of(data.dataset), data.batch_size)
        if isinstance(data, IterableDataset):
            data = self._part_of(data)
        elif "batch_sampler" in options:
            options["batch_sampler"] = EveryNth(options["batch_sampler"])
        elif "sampler" not in options:
            options["sampler"] = DistributedSampler(data, shuffle=shuffle, seed=seed)
            self._told_the_epoch.append(options["sampler"])
        elif not isinstance(options["sampler"], DistributedSampler):
            options["sampler"] = EveryNth(options["sampler"])
        loader = DataLoader(data, batch_size, **options)
        loader.step_due, loader.num_done = True, 0
        return loader

    def _part_of(self, stream: Any) -> Any:
        from datasets.distributed import split_dataset_by_node

        self._told_the_epoch.append(split_dataset_by_node(stream, self.rank, self.world_size))
        return self._told_the_epoch[-1]

    def epochs(self, num_epochs: int) -> Iterator[int]:
        for epoch in range(num_epochs):
            for each in self._told_the_epoch:
                each.set_epoch(epoch)
            yield epoch

    def protect(self, **objects: Any) -> None:
        pass

    def adapt(self, trainer: Any) -> None:
        pass

    def commit(self) -> None:
        pass


def _has_accelerator() -> bool:
    state = sys.modules.get("accelerate.state")
    return state is not None and state.is_initialized()


def run(row: Row, out: Path) -> None:
    dist.init_process_group(
        "gloo",
        init_method=f"file://{out}/store",  # the store of torchrun has the keys of earlier rows
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
        timeout=timedelta(seconds=60),
    )
    record(row, PlainJob(), out)
    dist.barrier()
    assert "resilient" not in sys.modules


def main(out: Path, rows: list[Row]) -> None:
    # Each optimizer imports the first of these modules.
    for module in ("torch._dynamo", *(module for row in rows for module in row.needs)):
        importlib.import_module(module)
    watch_optimizers()
    for row in rows:
        (out / row.name).mkdir(exist_ok=True)
        if pid := os.fork():
            os.waitpid(pid, 0)
            continue
        try:
            run(row, out / row.name)
        except BaseException:
            (out / row.name / f"error-{os.environ['RANK']}.txt").write_text(traceback.format_exc())
        finally:
            os._exit(0)


if __name__ == "__main__":
    main(Path(sys.argv[1]), [all_rows()[name] for name in sys.argv[2:]])
