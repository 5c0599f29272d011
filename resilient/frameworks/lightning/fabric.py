"""Lightning Fabric in a train function: its loop runs unchanged, with a loader of the job.

`Fabric.setup_dataloaders` would build a new loader with a `DistributedSampler`. A loader of the job
gets the order of this sampler instead, and moves its batches to the device. For a kept loader,
Fabric sets up the script's own loader as usual. Nothing here imports Fabric, which exists under two
names.
"""

import functools
import os
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import torch
from torch.utils.data import BatchSampler, RandomSampler

from resilient.adapter import (
    Adapter,
    CallPlace,
    note_timeout,
    patch,
    require,
)
from resilient.adapter.data import Division, EpochSampler, Hooks, Indexed, JobLoader
from resilient.frameworks.lightning import files
from resilient.frameworks.names import of_fabric
from resilient.frameworks.stand_ins import preparing_inside

_device = torch.device("cpu")
"""The device of this rank."""


class Devices(list[Any]):
    """The devices of the ranks. Lightning looks up its device by LOCAL_RANK, which can be larger
    than the number of ranks after the loss of a rank."""

    def __getitem__(self, index: Any) -> Any:
        return super().__getitem__(0)


def _packages() -> list[Any]:
    return list(filter(None, map(sys.modules.get, ("lightning.fabric", "lightning_fabric"))))


class FabricSupport(Adapter):
    """The adapter of Fabric."""

    def begin_call(self, place: CallPlace) -> None:
        """Tell Lightning the rank. It has read it at its import, maybe in a spare."""
        global _device
        _device = place.device
        watch_loaders()
        files.keep_rows(continues=place.step > 0)
        for package in _packages():
            package.utilities.rank_zero_only.rank = place.rank

    def end_call(self) -> None:
        files.release_callbacks()

    def unwrap(self, value: Any, first_world_size: int) -> Any:
        return unwrap(value)

    def add_loader(self, loader: JobLoader, hooks: Hooks) -> None:
        watch_loaders()

    def accept_kept_loaders(self) -> None:
        watch_loaders()


def has_deepspeed(trainer: Any) -> bool:
    return hasattr(type(trainer.strategy), "deepspeed_engine")


def watch_loaders() -> None:
    """Let Fabric handle the loaders of the job, if the script has imported Lightning."""
    for package in _packages():
        _adapt(package)


@functools.cache
def _adapt(package: Any) -> None:
    def init(fabric: Any, *args: Any, **kwargs: Any) -> None:
        create(fabric, *args, **kwargs)
        strategy = fabric.strategy
        note_timeout(vars(strategy).get("_timeout"))
        devices = getattr(strategy, "parallel_devices", None)
        if devices and devices[0].type == _device.type:
            strategy.parallel_devices = Devices([_device] * len(devices))

    def set_up_loader(
        fabric: Any, loader: Any, use_distributed_sampler: bool = True, move_to_device: bool = True
    ) -> Any:
        if not isinstance(loader, JobLoader):
            return set_up(fabric, loader, use_distributed_sampler, move_to_device)
        package.utilities.data._auto_add_worker_init_fn(loader, fabric.global_rank)
        if isinstance(loader.source, Indexed):
            loader.source.follow(functools.partial(_order, loader, use_distributed_sampler))
        device = loader.device = fabric.device if move_to_device else None  # type: ignore[attr-defined]
        loader.wrapper = device and _ToDevice(package.utilities.move_data_to_device, device)
        return loader

    require(of_fabric(package.__name__))
    kind = package.Fabric
    create = patch(kind, "__init__", lambda below: functools.wraps(below)(init))
    set_up = patch(kind, "_setup_dataloader", lambda below: functools.wraps(below)(set_up_loader))
    patch(kind, "setup_dataloaders", preparing_inside)


def global_seed() -> int:
    """Return the seed with which Lightning shuffles. `seed_everything` sets it."""
    return int(os.environ.get("PL_GLOBAL_SEED", "0"))


def _order(loader: JobLoader, replaces_sampler: bool, division: Division) -> Any:
    """Return the samplers that the loader would have with Fabric, for `Indexed.follow`."""
    sampler: Any = loader.sampler
    batches: Any = loader.batch_sampler
    has_own_batches = loader.batch_size is None and batches is not None
    if replaces_sampler and type(sampler) in (EpochSampler, RandomSampler):
        shuffle, seed = getattr(sampler, "shuffle", True), loader.seed or global_seed()
        place = division.num_replicas, division.replica
        sampler = EpochSampler(loader.dataset, *place, shuffle, seed)
    if has_own_batches:
        sampler = getattr(batches, "sampler", None)
    elif division.batch_size is not None:
        batches = BatchSampler(sampler, division.batch_size, loader.drop_last)
    set_epoch = getattr(sampler, "set_epoch", lambda epoch: None)
    return SimpleNamespace(sampler=sampler, batch_sampler=batches, set_epoch=set_epoch)


class _ToDevice:
    """Implements `loader.Wrapper`."""

    def __init__(self, move: Any, device: torch.device) -> None:
        self._move, self._device = move, device

    def length(self, usual: int) -> int:
        return usual

    def evaluation(self) -> None:
        return None

    def wrap(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            yield self._move(batch, self._device)


def unwrap(value: Any) -> Any:
    """Return the module, optimizer or loader in a wrapper of Fabric, and all else as it is."""
    for package in _packages():
        if isinstance(value, package.wrappers._FabricModule):
            return value.module
        if isinstance(value, package.wrappers._FabricOptimizer):
            return value.optimizer
        if isinstance(value, package.wrappers._FabricDataLoader):
            return value._dataloader
    return value
