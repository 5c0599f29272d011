"""Tells from the arguments of `Job.loader` which kind of loader they need."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from resilient.core.data import libraries
from resilient.core.data.variables import parts_in
from resilient.core.signatures import signature_of
from resilient.core.state.objects.values import is_plain_object
from resilient.core.state.objects.walk import attributes_of

WORKER_OPTIONS = (
    "num_workers", "drop_last", "timeout", "worker_init_fn", "prefetch_factor",
    "multiprocessing_context",
)  # fmt: skip
"""The arguments of a DataLoader that the DataLoader of each shard gets as they are."""

DROPS_LAST, UNUSUAL = b"drop_last", b"other"
_SAMPLERS = {kind.__name__ for kind in (DistributedSampler, RandomSampler, SequentialSampler)}


def is_stream(dataset: Any) -> bool:
    """Return whether the data can only be read forwards."""
    return isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__")


def takes(function: Any, *arguments: Any) -> bool:
    """Return whether a function can be called with these arguments."""
    with suppress(TypeError, ValueError):
        signature_of(function).bind(*arguments)
        return True
    return False


def is_builtin_iterator(loader: Any) -> bool:
    """Return whether each pass goes on where the last one has ended, as with a generator."""
    return isinstance(loader, Iterator) and not hasattr(loader, "__dict__")


def is_own_loader(data: Any, has_arguments: bool) -> bool:
    """Return whether the first argument of `Job.loader` gives the batches of this rank.

    Args:
        has_arguments: the call has arguments of a DataLoader, such as `batch_size`.
    """
    if isinstance(data, DataLoader):
        return True
    if has_arguments or hasattr(type(data), "shape"):  # an array or a table has samples
        return False
    if hasattr(type(data), "__iter__"):
        return isinstance(data, IterableDataset) or not isinstance(data, Dataset)
    return takes(data) or takes(data, "epoch")


def plain_sampler_of(loader: Any) -> Any:
    """Return the sampler of a DataLoader that has nothing else of its own, or None."""
    if type(loader) is not DataLoader or type(loader.batch_sampler) is not BatchSampler:
        return None
    has_additions = vars(loader).keys() - vars(DataLoader(loader.dataset)).keys()
    is_plain = loader.in_order and loader.batch_size and not has_additions
    return loader.sampler if is_plain else None


def in_own_loader(data: Any, batch_size: Any, shuffle: bool, options: dict[str, Any]) -> Any:
    """Return a loader with these arguments if the data divides itself by rank, or else the data."""
    if not isinstance(data, IterableDataset):
        return data
    if not libraries.divides_itself(data, parts_in(data).values()):
        return data
    return libraries.loader_for(data, 1 if batch_size is ... else batch_size, shuffle, options)


def is_standard(loader: Any, replica: tuple[int, int]) -> bool:
    """Return whether torch's own classes make the order, so that a rebuilt loader is the same."""
    sampler = plain_sampler_of(loader)
    return type(sampler) is DistributedSampler and (sampler.rank, sampler.num_replicas) == replica


def is_standard_on_one(loader: Any, saved: Mapping[str, Any]) -> bool:
    """Return whether this may stand for a standard loader in a job that has shrunk to one replica.

    Args:
        saved: see `LoaderContext`. The position of a kept loader needs a kept loader.
    """
    was_kept = any(isinstance(state, dict) and "firsts" in state for state in saved.values())
    sampler = plain_sampler_of(loader)
    return sampler is not None and is_single_sampler(sampler, loader.dataset) and not was_kept


def is_single_sampler(sampler: Any, dataset: Any) -> bool:
    """Return whether a DataLoader without `sampler=` could have made this sampler."""
    return type(sampler) in (RandomSampler, SequentialSampler) and not variant_of(sampler, dataset)


def variant_of(sampler: Any, dataset: Any) -> bytes:
    """Return how a sampler differs from the usual one of torch that has its name, or b""."""
    if type(sampler).__name__ not in _SAMPLERS:
        return b""
    with suppress(TypeError):  # the data need not have a length
        if type(sampler) is DistributedSampler and len(sampler.dataset) == len(dataset):  # type: ignore[arg-type]
            return DROPS_LAST if sampler.drop_last else b""
        if type(sampler) in (RandomSampler, SequentialSampler) and len(sampler) == len(dataset):
            return UNUSUAL if getattr(sampler, "replacement", False) else b""
    return UNUSUAL


def iterator_of(loader: Any, epoch: int) -> Iterator[Any]:
    """Begin a pass over an iterable, or over the result of a function."""
    if hasattr(type(loader), "__iter__"):
        return iter(loader)
    return iter(loader() if takes(loader) else loader(epoch))


def arguments_of(loader: DataLoader) -> tuple[Any, int | None, dict[str, Any]]:
    """Return the dataset, the batch size and the other arguments of a DataLoader."""
    names = (*WORKER_OPTIONS, "collate_fn", "pin_memory", "persistent_workers", "generator")
    options = {name: getattr(loader, name) for name in (*names, "in_order")}
    if is_stream(loader.dataset):
        return loader.dataset, loader.batch_size, options
    if loader.batch_size is None and loader.batch_sampler is not None:
        return loader.dataset, 1, options | {"batch_sampler": loader.batch_sampler}
    return loader.dataset, loader.batch_size, options | {"sampler": loader.sampler}


def starts_over(loader: Any) -> bool:
    """Return whether a new iterator of a loader would certainly begin again. A stream may keep its
    position, unless each pass reads a copy of it in new data workers."""
    if not isinstance(loader, DataLoader):
        return isinstance(loader, Sequence)
    has_new_workers = loader.num_workers > 0 and not loader.persistent_workers
    return has_new_workers or not is_stream(loader.dataset)


def places_of_loaders(value: Any, depth: int = 3) -> Iterator[tuple[Any, str]]:
    """Yield the owner and the attribute of each DataLoader in a wrapper, or in a wrapper in it."""
    is_data = isinstance(value, (Dataset, DataLoader)) or hasattr(type(value), "__getitem__")
    if not depth or is_data or not is_plain_object(value) or not hasattr(type(value), "__iter__"):
        return
    for name, part in attributes_of(value).items():
        if isinstance(part, DataLoader):
            yield value, name
        else:
            yield from places_of_loaders(part, depth - 1)
