"""Finds persistent data workers whose samples depend on the global random number generators.

Such a worker is seeded once, and its generators go on through all epochs. Only a reading of all
these epochs brings a new worker to the same state.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader, IterableDataset

from resilient.core.data.same_samples.fork import words_of_fork

TIMEOUT_S = 10.0


def has_random_workers(parts: Iterable[Any], check: Callable[[], None]) -> bool:
    """Return whether one of these objects is such a loader, judging by its first sample."""
    loaders = (part for part in parts if isinstance(part, DataLoader) and part.persistent_workers)
    datasets = [loader.dataset for loader in loaders if not hasattr(loader, "state_dict")]
    datasets = [dataset for dataset in datasets if not isinstance(dataset, IterableDataset)]

    def draws() -> Iterator[int]:
        for dataset in datasets:
            before = _host_generators()
            dataset[0]
            yield before != _host_generators()

    return bool(datasets) and any(words_of_fork(draws, TIMEOUT_S, check))


def _host_generators() -> object:
    """Return the states of the generators without those of a GPU, which a fork cannot read."""
    return random.getstate(), str(numpy.random.get_state()), torch.get_rng_state().tolist()
