"""Finds out whether a DataLoader gives all ranks the same samples, however it shuffles or augments.

Batches that differ prove nothing if the ranks have different seeds. So each rank reads a little of
its loader in a fork, and **gives all random number generators the same state first.** What still
differs then comes from a division of the data.

* Map-style data is undivided if the ranks get the same indices, or if each of them gets as many as
  the data set has. These must also mean the same samples, because a rank may have data of its own.
  In the second case, the order in which the data set keeps its samples does not count.
* A stream has no indices, so it is undivided if its first samples are the same.

Data whose samples depend on nothing but the generators is made up or drawn at random, and has
nothing to divide. If a rank cannot tell, the data counts as divided. kept.py still compares the
real batches.

A script may seed its sampler for each rank, also just before each epoch. So unless the order is
torch's default one, the ranks must also have the same real order after the first step.
"""

import itertools
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import numpy
import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from resilient.core.data import libraries
from resilient.core.data.contents import BatchChecksum, Hasher, checksum_of
from resilient.core.data.kinds import is_single_sampler
from resilient.core.data.same_samples.fork import words_of_fork
from resilient.core.data.variables import Variables, attributes_in, parts_in
from resilient.core.state.objects.values import is_generator
from resilient.core.state.small_state.rng import Generators, RandomState, set_seed
from resilient.core.torch_private.data_loader import act_as_first_data_worker

TIMEOUT_S = 20.0
"""The time for the fork. It uses all of it if the data waits in a collective."""

_NUM_SAMPLES, _NUM_BATCHES = 8, 16
_MAX_SORTED_ITEMS, _MAX_SORTED_BYTES = 1 << 21, 256 << 20  # each rank of a node makes a copy
_UNKNOWN, _MADE_UP = -1, -2  # a checksum is not negative


def has_same_samples(
    iterable: Any, are_equal: Callable[[int], bool], check: Callable[[], None]
) -> bool:
    """Return whether all ranks would certainly get the same samples. Collective.

    Args:
        are_equal: returns whether all ranks have passed the same number.
        check: see `words_of_fork`.
    """

    def is_common(word: int) -> bool:
        return are_equal(word) and word >= 0

    iterable = _without_bar(iterable)
    loader = _loader_in(iterable)
    # Any other setting that differs may be the rank, so the fork is not needed.
    if not is_common(_UNKNOWN if loader is None else _settings_of(iterable, loader)):
        return False
    assert loader is not None
    words = words_of_fork(lambda: _probe(loader), TIMEOUT_S, check)
    order, samples, *_ = *words, _UNKNOWN, _UNKNOWN
    if not is_common(order):
        return False
    if samples == _UNKNOWN and not isinstance(loader.dataset, IterableDataset):
        samples = _hash_of(loader.dataset)
    return is_common(samples)


def own_sampler_of(iterable: Any) -> Any:
    """Return the sampler of a loader if the script may seed it, or else None."""
    loader = _loader_in(_without_bar(iterable))
    if loader is None or isinstance(loader.dataset, IterableDataset):
        return None
    batches, sampler = loader.batch_sampler, loader.sampler
    if batches is not None and not loader.batch_size:
        return batches
    has_generator = getattr(sampler, "generator", None) is not None
    return sampler if has_generator or not is_single_sampler(sampler, loader.dataset) else None


def has_same_order(
    sampler: Any, are_equal: Callable[[int], bool], check: Callable[[], None]
) -> bool:
    """Return whether a sampler begins with the same indices on all ranks, with the generators as
    they are. Collective. The arguments are those of `has_same_samples`."""
    generators = RandomState().read()

    def produce() -> Iterator[int]:
        RandomState().write(Generators(python=generators.python))  # a fork seeds it anew
        yield _checksum_of_order(sampler)

    order, *_ = *words_of_fork(produce, TIMEOUT_S, check), _UNKNOWN
    return are_equal(order) and order >= 0


def _without_bar(iterable: Any) -> Any:
    """Return what a progress bar reads. Usually, only that of rank 0 is enabled."""
    return iterable.iterable if type(iterable).__module__.startswith("tqdm") else iterable


def _loader_in(iterable: Any) -> DataLoader[Any] | None:
    """Return the DataLoader whose batches the loop gets, unless its data is known to be divided."""
    parts = list(parts_in(iterable).values())
    is_accelerated = hasattr(iterable, "end_of_dataloader")
    if is_accelerated or any(hasattr(part, "num_replicas") for part in parts):
        return None
    loaders = [part for part in parts if issubclass(type(part), DataLoader)]
    if isinstance(iterable, IterableDataset):
        loader = DataLoader(iterable, batch_size=None)
    elif loaders and (loaders[0] is iterable or _passes_on(iterable, loaders)):
        loader = loaders[0]
    else:
        return None
    is_stream = isinstance(loader.dataset, IterableDataset)
    return None if is_stream and not _can_begin_again(loader.dataset) else loader


def _passes_on(wrapper: Any, loaders: Sequence[DataLoader[Any]]) -> bool:
    try:
        return len(loaders) == 1 and len(wrapper) == len(loaders[0])
    except TypeError:
        return False


def _can_begin_again(stream: Any) -> bool:
    """Return whether a fork can read this stream, and leaves no trace in it."""
    variables = Variables(stream)
    parts = variables.parts.values()
    kinds = (type(value) for value in _values_in(parts))
    is_shared = any(kind.__module__.startswith(("multiprocessing", "ctypes")) for kind in kinds)
    return not (is_shared or variables.is_busy or libraries.divides_itself(stream, parts))


def _values_in(parts: Iterable[Any]) -> Iterator[Any]:
    for part in parts:
        yield from attributes_in(part).values()


def _settings_of(iterable: Any, loader: DataLoader[Any]) -> int:
    """Return a hash of the attributes, without those whose effect the fork shows."""
    shown: list[Any] = [loader.sampler, loader.batch_sampler, loader.worker_init_fn]
    shown += [] if isinstance(loader.dataset, IterableDataset) else [loader.dataset]
    return max(_hash_of(iterable, without=[part for part in shown if part is not None]), 0)


def _hash_of(value: Any, without: Sequence[Any] = ()) -> int:
    found = Hasher(dict.fromkeys(map(id, without), "")).hash_of(value)
    return int.from_bytes(found[:7], "big") if found else _UNKNOWN


# ---------------------------------------------------------------- in the fork


def _probe(loader: DataLoader[Any]) -> Iterator[int]:
    """Yield a checksum of the order, and then one of the samples."""
    data: Any = loader.dataset
    _seed(loader)
    if isinstance(data, IterableDataset):
        yield 0
    elif _is_whole(loader.batch_sampler, data):
        yield 0
        with suppress(Exception):  # the samples may be the same anyway
            if len(data) <= _MAX_SORTED_ITEMS:
                _sort_samples(data)
    else:
        _seed(loader)
        sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        yield 1 + _checksum_of_order(sampler)
    if loader.num_workers:
        act_as_first_data_worker(loader)
    samples = _samples_of(loader)
    # Noise without a seed hides whether the same index means the same sample.
    if isinstance(data, IterableDataset) or samples == _samples_of(loader):
        yield checksum_of(samples) if samples else _MADE_UP


def _checksum_of_order(sampler: Any) -> int:
    return checksum_of([repr(indices) for indices in itertools.islice(sampler, _NUM_BATCHES)])


def _is_whole(batches: Any, data: Any) -> bool:
    """Return whether a pass has as many indices as the data set. An endless sampler may claim this
    length, although it divides the data."""
    with suppress(TypeError):  # a sampler needs no length
        if type(batches) is BatchSampler and len(sampler := batches.sampler) == len(data):  # type: ignore[arg-type]
            is_of_torch = type(sampler).__module__.startswith("torch.")
            return is_of_torch or not list(itertools.islice(sampler, len(data), len(data) + 1))
    return False


def _sort_samples(data: Any) -> None:
    """Undo what a data set has derived from the seed of its rank when it was created.

    This concerns only one that has a list with an item for each sample. It reads all of this list,
    so that a seed can only serve an augmentation.
    """
    parts, has_list = list(parts_in(data).values()), False
    for part in parts:
        for name, value in attributes_in(part).items():
            is_tuple = type(value) is tuple  # as in a TensorDataset
            lists = value if is_tuple else (value,)
            if lists and all(_has_length(values, len(data)) for values in lists):
                ordered = tuple(map(_sorted, lists))
                setattr(part, name, ordered if is_tuple else ordered[0])
                has_list = True
    if has_list:
        for part in parts:
            for name, value in attributes_in(part).items():
                if type(value) is int and name.endswith("seed"):
                    setattr(part, name, 0)


def _has_length(value: Any, length: int) -> bool:
    return type(value) in (list, numpy.ndarray, torch.Tensor) and len(value) == length


def _sorted(items: Any) -> Any:
    if type(items) is list:
        with suppress(TypeError, ValueError, RuntimeError):  # dicts and arrays have no order
            return sorted(items)
        return sorted(items, key=lambda item: checksum_of([item]))
    if items.nbytes > _MAX_SORTED_BYTES:
        return items
    return items[numpy.argsort([checksum_of([item]) for item in items], kind="stable")]


def _samples_of(loader: DataLoader[Any]) -> list[int]:
    """Return the checksums of some samples, each of which was made from the same random numbers.
    Return none if they are all equal."""
    data: Any = loader.dataset
    _seed(loader)
    samples: Iterator[Any]
    if isinstance(data, IterableDataset):
        samples = itertools.islice(data, _NUM_SAMPLES)
    else:
        samples = (data[number * len(data) // _NUM_SAMPLES] for number in range(_NUM_SAMPLES))

    def checksum(some: list[Any]) -> int:
        if loader.batch_sampler is None:
            return BatchChecksum(list(map(loader.collate_fn, some))).value()
        size = max(loader.batch_size or 1, len(some))
        return BatchChecksum(loader.collate_fn((some * size)[:size])).value()

    found, batch = [], []
    for sample in samples:
        found.append(checksum([sample]))
        batch.append(sample)
        _seed(loader)
    # The collate function may take the part of its rank from a batch.
    return [*found, checksum(batch)] if len(set(found)) > 1 else []


def _seed(loader: DataLoader[Any]) -> None:
    set_seed(0, ("python", "numpy", "torch"))
    for generator in filter(is_generator, _values_in(parts_in(loader).values())):
        if isinstance(generator, numpy.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(0).state
        elif isinstance(generator, (random.Random, numpy.random.RandomState)):
            generator.seed(0)
        elif generator.device == torch.device("cpu"):
            generator.manual_seed(0)
