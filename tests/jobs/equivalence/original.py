"""Runs rows under torchrun, without any code of `resilient`: original.py OUT ROW-LAYOUT [...].

The import of torch takes much longer than a row. So only this process imports it. It then becomes
the agent of torchrun for each number of ranks, and forks the ranks. Each rank forks a process for
each row. The results of a row go to the directory OUT/ROW-LAYOUT.
"""

import contextlib
import copy
import gc
import importlib
import itertools
import logging
import os
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook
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


def lists_of(batches: Iterator[Any], lookahead: int) -> Iterator[list[Any]]:
    """Yield each batch in a list with copies of the next ones."""
    ready = list(itertools.islice(batches, lookahead))
    while ready := [*ready, *itertools.islice(batches, 1)]:
        yield [ready.pop(0), *copy.deepcopy(ready)]


class Counted:
    """Counts the steps of the job, as the loop of a script for torchrun would."""

    step_due, num_done = True, 0
    commit: Callable[[], None]
    lookahead: int | None = None

    def _counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Return an iterator that also counts a step that is made after its end."""
        if self.lookahead is not None:
            batches = lists_of(batches, self.lookahead)
        generator = self._until_end(batches)

        def take(_: None) -> Any:
            self.commit()
            return next(generator)

        return map(take, itertools.repeat(None))

    def _until_end(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            try:
                yield batch
            finally:  # also at a `break`
                self.commit()


class CountedLoader(Counted, DataLoader):
    def __iter__(self) -> Any:
        return self._counted(super().__iter__())  # this call draws a seed, so it must not wait


class OwnLoader(Counted):
    """The script's own loader, which the job keeps."""

    def __init__(self, loader: Any, commit: Callable[[], None], lookahead: int | None) -> None:
        vars(self).update(own=loader, commit=commit, lookahead=lookahead)

    def __iter__(self) -> Any:
        is_function = not hasattr(type(self.own), "__iter__") and callable(self.own)
        return self._counted(iter(self.own() if is_function else self.own))

    def __len__(self) -> int:
        return len(self.own)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.own, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.own, name, value)


class PlainJob:
    """Does what a script for torchrun does in the places in which the converted one uses `job`."""

    generation = step = 0

    def __init__(self, device: torch.device) -> None:
        self.rank, self.world_size = dist.get_rank(), dist.get_world_size()
        self.first_world_size, self.device = self.world_size, device
        self._told_the_epoch: list[Any] = []
        self._periodic: list[tuple[int, Callable[[], None]]] = []
        self._num_epochs, self._is_step_made = 0, False
        register_optimizer_step_post_hook(lambda *_: setattr(self, "_is_step_made", True))

    def loader(
        self, data: Any, batch_size: Any = ..., shuffle: bool = False, seed: int = 0, **options: Any
    ) -> Any:
        for name in ("accumulate", "max_batch_size", "normalization", "state_every"):
            options.pop(name, None)
        lookahead = options.pop("lookahead", None)
        if options.pop("rebuild", False) and isinstance(data, DataLoader):
            return type(data)(self._part_of(data.dataset), data.batch_size)
        if batch_size is ... and not (shuffle or options):
            return data if _has_accelerator() else OwnLoader(data, self._commit_if_made, lookahead)
        batch_size = 1 if batch_size is ... else batch_size
        if _has_accelerator():  # `accelerator.prepare` divides the loader
            return DataLoader(data, batch_size, shuffle, **options)
        if callable(data):  # the rows give each epoch the same samples
            data = data(self.rank, self.world_size, 0)
        elif isinstance(data, IterableDataset):
            data = self._part_of(data)
        elif "batch_sampler" in options:
            options["batch_sampler"] = EveryNth(options["batch_sampler"])
        elif "sampler" not in options:
            options["sampler"] = DistributedSampler(data, shuffle=shuffle, seed=seed)
            options["sampler"].set_epoch(max(self._num_epochs - 1, 0))
            self._told_the_epoch.append(options["sampler"])
        elif not isinstance(options["sampler"], DistributedSampler):
            options["sampler"] = EveryNth(options["sampler"])
        loader = CountedLoader(data, batch_size, **options)
        loader.commit, loader.lookahead = self._commit_if_made, lookahead
        return loader

    def _part_of(self, stream: Any) -> Any:
        from datasets.distributed import split_dataset_by_node

        self._told_the_epoch.append(split_dataset_by_node(stream, self.rank, self.world_size))
        return self._told_the_epoch[-1]

    def epochs(self, num_epochs: int = sys.maxsize) -> Iterator[int]:
        for epoch in range(self._num_epochs, num_epochs):
            self._num_epochs = epoch + 1
            for each in self._told_the_epoch:
                each.set_epoch(epoch)
            yield epoch

    def build(self, factory: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        return factory(*arguments, **keywords)

    def every(self, num_steps: int, call: Callable[[], None]) -> None:
        self._periodic.append((num_steps, call))

    def section(self, name: str) -> contextlib.AbstractContextManager[None]:
        self._commit_if_made()
        return contextlib.nullcontext()

    def protect(self, **objects: Any) -> None:
        pass

    def adapt(self, trainer: Any, rebuild: bool | None = None) -> None:
        pass

    def commit(self) -> None:
        self.step, self._is_step_made = self.step + 1, False
        for num_steps, call in self._periodic:
            if self.step % num_steps == 0:
                call()

    skip = commit

    def _commit_if_made(self) -> None:
        if self._is_step_made:
            self.commit()


def _has_accelerator() -> bool:
    state = sys.modules.get("accelerate.state")
    return state is not None and state.is_initialized()


def run(row: Row, layout: str, out: Path) -> None:
    device = torch.device("cpu")
    if layout == "gpu":
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group(
        "cpu:gloo,cuda:nccl" if layout == "gpu" else "gloo",
        init_method=f"file://{out}/store",  # the store of torchrun has the keys of earlier rows
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
    )
    record(row, PlainJob(device), out, layout)
    dist.barrier()


def run_rank(out: Path, rows: list[tuple[Row, str]]) -> None:
    watch_optimizers()
    for row, layout in rows:
        directory = out / f"{row.name}-{layout}"
        directory.mkdir(exist_ok=True)
        if pid := os.fork():
            os.waitpid(pid, 0)
            continue
        try:
            run(row, layout, directory)
        except BaseException:
            (directory / f"error-{os.environ['RANK']}.txt").write_text(traceback.format_exc())
        finally:
            os._exit(0)


def main(out: str, *cases: str) -> None:
    rows = defaultdict(list)  # by the number of ranks
    for name, _, layout in (case.partition("-") for case in cases):
        row = all_rows()[name]
        rows[str(row.num_ranks(layout))].append((row, layout))
    if "TORCHELASTIC_RUN_ID" in os.environ:
        run_rank(Path(out), rows[os.environ["WORLD_SIZE"]])
        return
    # From now on, each import of it fails. Otherwise torchrun would load our rendezvous backend.
    assert sys.modules.setdefault("resilient", None) is None
    # Python 3.15 cannot format that error, which torch would log.
    logging.getLogger("torch.distributed.elastic.rendezvous.registry").disabled = True
    gc.disable()  # imports create no garbage
    from torch.distributed.run import main as torchrun

    needs = [module for group in rows.values() for row, _ in group for module in row.needs]
    for module in ("torch._dynamo", *needs):  # each optimizer imports the first one
        importlib.import_module(module)
    gc.freeze()  # or the garbage collector of each fork would copy the whole heap
    gc.enable()
    for num_ranks in rows:
        options = [f"--nproc-per-node={num_ranks}", "--run-path", "--start-method=fork"]
        torchrun(["--standalone", *options, __file__, out, *cases])


if __name__ == "__main__":
    main(*sys.argv[1:])
