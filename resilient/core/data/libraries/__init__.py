"""Recognizes the data sets and the loaders of libraries. Begin to read at library_states.py, which
has their positions.

Nothing here imports a library that the script does not use. ../variables.py explains the *parts*.
"""

import sys
from collections.abc import Collection
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from resilient.errors import ConfigError

Parts = Collection[Any]


LITDATA_SET = "litdata.streaming.dataset", "StreamingDataset"
LITDATA_MIXTURE = "litdata.streaming.combined", "CombinedStreamingDataset"
LITDATA_PARALLEL = "litdata.streaming.parallel", "ParallelStreamingDataset"
LITDATA_LOADER = "litdata.streaming.dataloader", "StreamingDataLoader"
MOSAIC_SET = "streaming.base.dataset", "StreamingDataset"
MOSAIC_LOADER = "streaming.base.dataloader", "StreamingDataLoader"
GRAIN_ITERATOR = "grain._src.python.dataset.dataset", "DatasetIterator"
GRAIN_LOADER = "grain._src.python.data_loader", "DataLoader"


def class_of(kind: tuple[str, str]) -> Any:
    """Return a class of a library, or () if the script has not imported it."""
    return getattr(sys.modules.get(kind[0]), kind[1], ())


def among(parts: Parts, *kinds: tuple[str, str]) -> list[Any]:
    classes = tuple(map(class_of, kinds))
    return [part for part in parts if isinstance(part, classes)]


def divides_itself(data: Any, parts: Parts) -> bool:
    """Return whether the data is a set of litdata or mosaicml-streaming, or a stream over one."""
    return isinstance(data, IterableDataset) and bool(among(parts, LITDATA_SET, MOSAIC_SET))


def loader_for(data: Any, batch_size: int | None, shuffle: bool, options: dict[str, Any]) -> Any:
    """Return the loader that the library recommends for data that divides itself."""
    kind = class_of(MOSAIC_LOADER) if among([data], MOSAIC_SET) else DataLoader
    if batch_size and among([data], LITDATA_SET, LITDATA_MIXTURE, LITDATA_PARALLEL):
        kind, options = class_of(LITDATA_LOADER), options | {"shuffle": shuffle or None}
    elif shuffle and getattr(data, "shuffle", False) is not True:
        raise ConfigError("pass shuffle=True to the StreamingDataset, and not to job.loader()")
    try:
        return kind(data, batch_size=batch_size, **options)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"job.loader(): {error}") from None


def refuse_rebuilding(data: Any, parts: Parts) -> None:
    """Raise ConfigError if a built loader would divide the share of a rank again."""
    data = data.dataset if isinstance(data, DataLoader) else data
    if divides_itself(data, parts) or among([data], GRAIN_LOADER):
        raise ConfigError(
            f"this {type(data).__name__} divides itself by rank, so the job can only keep its "
            "loader: remove rebuild=True, exact=True and the loader's options for fewer ranks"
        )


def properties_of(part: Any) -> tuple[str, ...]:
    """Return the names of the variables that are not in the `__dict__` of a part."""
    return ("next_epoch",) if isinstance(part, class_of(MOSAIC_SET)) else ()


def is_stateful(source: Any) -> bool:
    return hasattr(source, "state_dict") and hasattr(source, "load_state_dict")


def need_preparation() -> bool:
    """Return whether the script has imported a library for which `library_states` must hear of the
    beginning and the end of each call of the train function."""
    return any(map(class_of, (LITDATA_SET, MOSAIC_SET, GRAIN_ITERATOR)))
