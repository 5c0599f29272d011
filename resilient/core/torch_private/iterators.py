"""Observes the iterators of torch's DataLoader. data_loader.py takes over their data workers."""

import contextlib
import sys
from collections.abc import Callable
from typing import Any

from torch.utils.data import _utils
from torch.utils.data.dataloader import _BaseDataLoaderIter, _MultiProcessingDataLoaderIter

from resilient.core.patches import around, patch

pin_memory = _utils.pin_memory.pin_memory
"""Return a batch whose tensors are in pinned memory."""


def before_each_read(notice: Callable[[Any, Any, int], None], until: contextlib.ExitStack) -> None:
    """Give `notice` the iterator, its data set and the number of its batches in this pass."""

    def read(usual: Any, iterator: Any) -> Any:
        notice(iterator, iterator._dataset, iterator._num_yielded)
        return usual(iterator)

    patch(_BaseDataLoaderIter, "__next__", around(read), until=until)


def around_new_iterators(
    function: Callable[..., None], until: contextlib.ExitStack | None = None
) -> None:
    """Replace the constructors that start data workers. The function gets the usual one first."""
    patch(_MultiProcessingDataLoaderIter, "__init__", around(function), until=until)
    torchdata = sys.modules.get("torchdata.stateful_dataloader.stateful_dataloader")
    if kind := getattr(torchdata, "_StatefulMultiProcessingDataLoaderIter", None):
        patch(kind, "__init__", around(function), until=until)
