"""What differs between the loaders of libraries: where their position is, and when it is valid.

Nothing here imports a library that the script does not use.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader

from resilient.data.splitting import is_stateful, is_stream
from resilient.torch_private.data_loader import are_all_working


def read_state(loader: Any, iterator: Any) -> Any:
    """Return the position of a loader after its newest batch, or None if it has none now."""
    if (owner := _owner_of_state(loader)) is None:
        return iterator.get_state() if hasattr(iterator, "set_state") else None
    state = owner.state_dict()
    return None if is_at_its_end(state, iterator) else state


def continue_from(state: Any, loader: Any, begin: Callable[[], Any]) -> Iterator[Any]:
    """Return an iterator that continues from a result of `read_state`.

    Args:
        begin: returns a new iterator of the loader.
    """
    if (owner := _owner_of_state(loader)) is not None:
        owner.load_state_dict(state)
    iterator = begin()
    if owner is None:
        iterator.set_state(state)
    return iterator  # type: ignore[no-any-return]


def _owner_of_state(loader: Any) -> Any:
    kind = type(loader).__name__
    if kind == "_FabricDataLoader":
        return _owner_of_state(loader._dataloader)
    if kind in ("DataLoaderShard", "DataLoaderDispatcher") and hasattr(loader, "base_dataloader"):
        # Accelerate reads one batch ahead, which only the state of a shard makes up for.
        return loader if kind == "DataLoaderShard" and is_stateful(loader.base_dataloader) else None
    owners = [loader]
    # The position of a data set with data workers is in these processes.
    if isinstance(loader, DataLoader) and not loader.num_workers and is_stream(loader.dataset):
        owners.append(loader.dataset)
    return next(filter(is_stateful, owners), None)


def is_at_its_end(state: Any, iterator: Any = None) -> bool:
    """Return whether a data worker has read all its data, according to its iterator or to the state
    of a loader of torchdata.

    Such a state must not be saved. If the loader continued from it, the data worker would iterate
    over its data set again. Many data sets then begin again, so all data would come a second time.
    """
    if not are_all_working(iterator):
        return True
    if not isinstance(state, dict):
        return False
    return bool(state.get("fetcher_ended")) or any(map(is_at_its_end, state.values()))
