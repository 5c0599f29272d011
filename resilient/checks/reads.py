"""Names the reads of a DataLoader that bypass `job.loader`, because no recovery repeats them.

An evaluation reads a whole pass between two steps, and gets no line.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from resilient.data.variables import Writes
from resilient.stderr import say
from resilient.torch_private.data_loader import before_each_read

NUM_STEPS = 3
"""A pass that gives batches in so many steps is a part of the training."""


class OtherReads:
    """Watches all iterators of torch's DataLoader that this thread reads, until `close`.

    Args:
        protected: one object for each protected loader.
        step: returns the number of steps so far, or None before the first one of this call.
    """

    def __init__(self, protected: list[Writes], step: Callable[[], int | None]) -> None:
        self._protected, self._step = protected, step
        self._thread = threading.get_native_id()  # it differs in a forked data worker
        self._owners = weakref.WeakKeyDictionary[Any, Writes]()
        self._steps = weakref.WeakKeyDictionary[Any, set[int | None]]()
        self._named: set[type] = set()
        self._patches = ExitStack()
        before_each_read(self._notice, self._patches)

    def _notice(self, iterator: Any, dataset: Any, num_before: int) -> None:
        if threading.get_native_id() != self._thread:
            return
        if owners := [writes for writes in self._protected if writes.is_reading]:
            self._owners[iterator] = owners[0]
        elif iterator in self._owners:
            if self._step() is not None:  # before that, a look repeats one before the fault
                self._owners[iterator].name_direct_read()
        elif not num_before or iterator not in self._steps:
            self._steps[iterator] = {self._step()}
        elif torch.is_grad_enabled() and len(steps := self._steps[iterator]) < NUM_STEPS:
            steps.add(self._step())
            if len(steps) == NUM_STEPS and type(dataset) not in self._named:
                self._named.add(type(dataset))
                say(
                    f"the steps read a DataLoader over {type(dataset).__name__}, which begins "
                    "again after a fault. Unless the script restores its position, read it "
                    "through job.loader(), and pass the result to job.protect()"
                )

    def close(self) -> None:
        self._patches.close()
