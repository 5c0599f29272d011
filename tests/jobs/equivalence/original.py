"""Runs rows under torchrun, without any code of `resilient`: original.py OUT ROW-RANKS [...].

The import of torch takes much longer than a row. So only this process imports it. It then becomes
the agent of torchrun for each number of ranks, and forks the ranks. Each rank forks a process for
each row. The results of a row go to the directory OUT/ROW-RANKS.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
import traceback
from collections import defaultdict
from collections.abc import Iterator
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
        if hasattr(data, "loader"):  # a prefetcher, whose DataLoader has a DistributedSampler
            data.step_due, data.num_done = True, 0
            return data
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
    )
    record(row, PlainJob(), out)
    dist.barrier()


def run_rank(out: Path, rows: list[Row]) -> None:
    watch_optimizers()
    for row in rows:
        directory = out / f"{row.name}-{os.environ['WORLD_SIZE']}"
        directory.mkdir(exist_ok=True)
        if pid := os.fork():
            os.waitpid(pid, 0)
            continue
        try:
            run(row, directory)
        except BaseException:
            (directory / f"error-{os.environ['RANK']}.txt").write_text(traceback.format_exc())
        finally:
            os._exit(0)


def main(out: str, *cases: str) -> None:
    rows = defaultdict(list)  # by the number of ranks
    for name, _, num_ranks in (case.partition("-") for case in cases):
        rows[num_ranks].append(all_rows()[name])
    if "TORCHELASTIC_RUN_ID" in os.environ:
        run_rank(Path(out), rows[os.environ["WORLD_SIZE"]])
        return
    # From now on, each import of it fails. Otherwise torchrun would load our rendezvous backend.
    assert sys.modules.setdefault("resilient", None) is None
    from torch.distributed.run import main as torchrun

    needs = [module for its in rows.values() for row in its for module in row.needs]
    for module in ("torch._dynamo", *needs):  # each optimizer imports the first one
        importlib.import_module(module)
    gc.freeze()  # or the garbage collector of each fork would copy the whole heap
    for num_ranks in rows:
        options = [f"--nproc-per-node={num_ranks}", "--run-path", "--start-method=fork"]
        torchrun(["--standalone", *options, __file__, out, *cases])


if __name__ == "__main__":
    main(*sys.argv[1:])
