"""Runs a script with plain torch, which gives the right result.

The script finds a stand-in under the name `resilient`. The stand-in only counts the steps.
"""

import os
import runpy
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist


class PlainJob:
    """Has the attributes of `resilient.Job` that the scripts use."""

    def __init__(self, rank: int, world_size: int, device: torch.device) -> None:
        self.rank, self.world_size, self.device, self.step = rank, world_size, device, 0
        self._is_made = False
        self._tasks: list[Callable[[], None]] = []

    def protect(self, optimizer: torch.optim.Optimizer, **_: Any) -> None:
        optimizer.register_step_post_hook(lambda *_: setattr(self, "_is_made", True))

    def every(self, num_steps: int, task: Callable[[], None]) -> None:
        assert num_steps == 1
        self._tasks.append(task)

    def section(self, name: str) -> Any:
        self.step, self._is_made = self.step + self._is_made, False
        return nullcontext()

    def commit(self) -> None:
        self.step, self._is_made = self.step + self._is_made, False
        for task in self._tasks:
            task()

    def epochs(self, num_epochs: int) -> range:
        return range(num_epochs)

    def loader(self, data: torch.Tensor) -> Any:
        job = self

        class Loader:
            def __iter__(self) -> Iterator[torch.Tensor]:
                for sample in data[job.rank :: job.world_size]:
                    yield sample
                    job.commit()

        return Loader()


class PlainRank:
    """A process that runs scripts without `resilient`. Its process group serves all of them."""

    def __init__(self, rank: int, device: str, directory: str) -> None:
        self._rank = rank
        self._device = torch.device(device, rank) if device == "cuda" else torch.device("cpu")
        if device == "cuda":
            torch.cuda.set_device(self._device)
        store = dist.FileStore(os.path.join(directory, "store"), 2)
        backend = "cpu:gloo,cuda:nccl" if device == "cuda" else "gloo"
        dist.init_process_group(backend, store=store, rank=rank, world_size=2)

    def run(self, order: dict[str, Any], fds: list[int]) -> Any:
        """Return the result of the script."""
        job = PlainJob(self._rank, order["world_size"], self._device)
        sys.modules["resilient"] = SimpleNamespace(  # type: ignore[assignment]
            train=lambda main: lambda: main(job), State=SimpleNamespace, Protectable=object
        )
        return runpy.run_path(order["path"], run_name="__main__")["result"]
