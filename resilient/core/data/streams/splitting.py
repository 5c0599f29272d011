"""Divides iterable data into shards, and gives each shard a DataLoader.

The script passes the whole data, or a function that returns one shard. A stream of `datasets` and a
WebDataset are divided by their files. Any other data set is read completely for each shard, which
keeps only its own batches. All shards must then see the same order, so the random numbers of such a
data set do not depend on the shard. Nothing here imports a library that the script does not use.
"""

import copy
import functools
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate, get_worker_info

from resilient.core.data.contents import checksum_of
from resilient.core.data.kinds import WORKER_OPTIONS, takes
from resilient.core.data.libraries import is_stateful
from resilient.core.data.processes import sendable
from resilient.core.gradients.batches import mix
from resilient.core.state.small_state.rng import set_seed
from resilient.errors import ConfigError

_MAX_SEARCHED = 1000
"""A longer container in a data set holds its samples or files, and no further data sets."""


class ShardBatch(NamedTuple):
    """A batch of one shard.

    Attributes:
        data: the result of `collate_fn`, or a list of samples that are not collated yet.
        num_samples: a ready batch counts as one sample.
        checksum: of the first and the last sample, so it does not depend on `collate_fn`.
        error: of `collate_fn`. It is raised when a step needs the data.
    """

    data: Any
    num_samples: int
    checksum: int
    error: Exception | None = None


class Cut(NamedTuple):
    """The division of the data into shards and batches.

    Attributes:
        batch_size: None: each item of the data is a ready batch.
        collates: False: the samples of a batch stay a list.
    """

    num_shards: int
    batch_size: int | None
    collates: bool


class Splitter:
    """Creates the sources of the shards.

    Attributes:
        collate_fn: makes a batch of a list of samples.

    Args:
        dataset: see `Job.loader`.
        options: the other arguments of a DataLoader.
        kind: the class of the DataLoader of a shard.

    Raises:
        ConfigError: the data cannot be read several times, or an option does not fit it.
    """

    def __init__(self, dataset: Any, options: dict[str, Any], kind: type[DataLoader]) -> None:
        self._is_function = callable(dataset) and not hasattr(dataset, "__iter__")
        is_iterable = hasattr(dataset, "__iter__") and not _is_iterator(dataset)
        if not (self._is_function and takes(dataset, 0, 1, 0)) and not is_iterable:
            raise ConfigError(
                f"job.loader() cannot read a {type(dataset).__name__} again after a fault: pass a "
                "dataset, or a function make(shard, num_shards, epoch) that returns the samples"
            )
        if options.get("shuffle") or options.get("sampler") is not None:
            raise ConfigError(
                "iterable data has its own order: remove shuffle= and sampler= from job.loader()"
            )
        self._dataset, self._kind = dataset, kind
        self._options = {
            key: options[key] for key in WORKER_OPTIONS if options.get(key) is not None
        }
        self._given_collate_fn = options.get("collate_fn")
        self.collate_fn = self._given_collate_fn or default_collate

    def open(self, shard: int, epoch: int, cut: Cut, seed: int) -> tuple[Any, Any]:
        """Create the source of a shard, and seed the global generators for its iterator.

        Args:
            seed: the same for all shards of the epoch.

        Returns:
            An iterable of batches, and the object that has its position or None. The batches are
            of the type `ShardBatch`, unless they were ready.
        """
        set_seed(mix(seed, shard) if self._is_function else seed)
        source = self._part(shard, epoch, cut, seed)
        set_seed(mix(seed, shard, 0))
        if not hasattr(source, "__iter__"):
            raise ConfigError(
                f"the function of job.loader() returned {type(source).__name__} for shard {shard}: "
                "return an iterable"
            )
        if isinstance(source, DataLoader) and cut.batch_size is not None:
            raise ConfigError(
                "the function of job.loader() returns a DataLoader, whose batches are ready: pass "
                "batch_size=None, or return the dataset"
            )
        has_workers, collate_fn = bool(self._options.get("num_workers")), self._given_collate_fn
        if cut.batch_size is not None:
            collate_fn = functools.partial(_describe, self.collate_fn if cut.collates else list)
        elif collate_fn is None and not has_workers:
            return source, source if is_stateful(source) else None
        options = {**self._options, "collate_fn": collate_fn}
        if isinstance(source, _Part):  # the seeds of the data workers come from this generator
            options["generator"] = torch.Generator().manual_seed(seed)
        elif not isinstance(source, IterableDataset):
            if options.get("num_workers", 0) > 1:
                raise ConfigError(
                    f"each data worker would read the whole {type(source).__name__} of a shard: "
                    "return an IterableDataset that uses get_worker_info(), or pass num_workers=1"
                )
            source = _every_nth(source, 0, cut._replace(num_shards=1), mix(seed, shard))
        loader = self._kind(source, cut.batch_size, **options)
        # The position of a data set with data workers is in these processes.
        owners = [loader] if has_workers else [loader, source]
        return loader, next(filter(is_stateful, owners), None)

    def _part(self, shard: int, epoch: int, cut: Cut, seed: int) -> Any:
        """Return the samples of a shard, in an object that no other shard uses."""
        dataset, num_shards = self._dataset, cut.num_shards
        if self._is_function:
            return dataset(shard, num_shards, epoch)
        part, webdataset = _own_copy(dataset, is_data_set=True), sys.modules.get("webdataset")
        if is_of_datasets := _is_of_datasets(part):
            from datasets.distributed import split_dataset_by_node

            part = split_dataset_by_node(part, shard, num_shards)
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)
        if webdataset is not None and isinstance(part, webdataset.DataPipeline):
            part.pipeline = stages = [copy.copy(stage) for stage in part.pipeline]
            for stage in stages:
                if isinstance(stage, webdataset.detshuffle):
                    stage.epoch += epoch
            for index, stage in enumerate(stages):
                if stage in (webdataset.split_by_node, webdataset.single_node_only):
                    stages[index] = functools.partial(_files_of, shard, num_shards)
                    return part
        return part if is_of_datasets else _every_nth(part, shard, cut, seed)


def _is_of_datasets(value: Any) -> bool:
    datasets = sys.modules.get("datasets")
    return datasets is not None and isinstance(value, datasets.IterableDataset)


def _own_copy(value: Any, *, is_data_set: bool = False) -> Any:
    """Return a copy of a data set with its own containers and inner data sets, because it may keep
    its position there. Everything else is shared, such as arrays or a tokenizer."""
    if _is_of_datasets(value):
        copied = value.shard(1, 0)
        copied.set_epoch(value.epoch)
        return copied
    if type(value) in (list, dict) and len(value) > _MAX_SEARCHED:
        return value.copy()
    if type(value) is list:
        return [_own_copy(item) for item in value]
    if type(value) is dict:
        return {key: _own_copy(item) for key, item in value.items()}
    if is_data_set or isinstance(value, IterableDataset):
        value = copy.copy(value)
        if hasattr(value, "__dict__"):
            vars(value).update(_own_copy(vars(value)))
    return value


def _is_iterator(dataset: Any) -> bool:
    """Return whether the object is used up by reading it, as a generator or a file is."""
    return isinstance(dataset, Iterator) and not isinstance(dataset, IterableDataset)


def _describe(collate_fn: Callable[[list[Any]], Any], samples: list[Any]) -> ShardBatch:
    checksum = checksum_of([samples[0], samples[-1]])  # `collate_fn` may change the samples
    try:
        return ShardBatch(collate_fn(samples), len(samples), checksum)
    except Exception as error:
        return ShardBatch(
            None, len(samples), checksum, sendable(error) if get_worker_info() else error
        )


def _files_of(shard: int, num_shards: int, files: Iterable[Any]) -> Iterator[Any]:
    return itertools.islice(files, shard, None, num_shards)


def _every_nth(samples: Any, shard: int, cut: Cut, seed: int) -> IterableDataset:
    return (_StatefulPart if is_stateful(samples) else _Part)(samples, shard, cut, seed)


class _Part(IterableDataset):
    """The samples of every `cut.num_shards`-th batch, beginning with the batch `shard`.

    The global generators get a seed for each batch, also for those of other shards.
    """

    def __init__(self, samples: Any, shard: int, cut: Cut, seed: int) -> None:
        self._samples, self._shard, self._cut, self._seed = samples, shard, cut, seed
        self._num_read = 0

    def __iter__(self) -> Iterator[Any]:
        worker, size = get_worker_info(), self._cut.batch_size or 1
        seed = mix(self._seed, 0 if worker is None else worker.id)
        set_seed(mix(seed, self._num_read))
        for sample in self._samples:
            batch, self._num_read = self._num_read // size, self._num_read + 1
            if batch % self._cut.num_shards == self._shard:
                yield sample
            if self._num_read % size == 0:
                set_seed(mix(seed, self._num_read))


class _StatefulPart(_Part):
    """A `_Part` of samples that can save their position."""

    def state_dict(self) -> dict[str, Any]:
        return {"samples": self._samples.state_dict(), "num_read": self._num_read}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._samples.load_state_dict(state["samples"])
        self._num_read = state["num_read"]
