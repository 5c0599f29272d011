"""Finds the reads of a DataLoader that bypass `job.loader`, because no recovery repeats them.

An evaluation reads a whole pass between two steps, so it has no position to lose.
"""

import threading
import weakref
from collections.abc import Collection
from contextlib import ExitStack
from typing import Any

import torch

from resilient.core.data.variables import Writes
from resilient.core.loop.batch_hooks import NUM_STEPS
from resilient.core.loop.steps import Steps
from resilient.core.torch_private.iterators import before_each_read
from resilient.errors import ConfigError


class OtherReads:
    """Watches all iterators of torch's DataLoader that this thread reads, until `close`.

    Args:
        protected: one object for each protected loader.
        handled: the arguments of `job.mark_handled`.
    """

    def __init__(self, protected: list[Writes], steps: Steps, handled: Collection[str]) -> None:
        self._protected, self._steps, self._handled = protected, steps, handled
        self._thread = threading.get_native_id()  # it differs in a forked data worker
        self._owners = weakref.WeakKeyDictionary[Any, Writes]()
        self._steps_of = weakref.WeakKeyDictionary[Any, set[int | None]]()
        self._patches = ExitStack()
        before_each_read(self._notice, self._patches)

    def _notice(self, iterator: Any, dataset: Any, num_before: int) -> None:
        if threading.get_native_id() != self._thread:
            return
        step = self._steps.step if self._steps.has_stepped else None
        if owners := [writes for writes in self._protected if writes.is_reading]:
            self._owners[iterator] = owners[0]
        elif iterator in self._owners and num_before:
            if step is not None:  # before that, a look repeats one before the fault
                self._owners[iterator].was_read_directly = True
        elif not num_before or iterator not in self._steps_of:
            self._owners.pop(iterator, None)  # persistent workers keep it for a pass of the script
            self._steps_of[iterator] = {step}
        elif torch.is_grad_enabled() and len(seen := self._steps_of[iterator]) < NUM_STEPS:
            seen.add(step)
            # The script can protect the position of an iterator that has a state.
            if len(seen) == NUM_STEPS and not hasattr(iterator, "state_dict"):
                self._refuse(type(dataset).__name__)

    def _refuse(self, name: str) -> None:
        if name not in self._handled:
            line = (
                f"the steps read a DataLoader over {name}, which would begin again after a fault: "
                "read it through job.loader(), and pass the result to job.protect()"
            )
            self._steps.leave_with(ConfigError(line))

    def close(self) -> None:
        self._patches.close()
