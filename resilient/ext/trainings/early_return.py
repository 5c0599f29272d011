"""Keeps the value with which a train function has returned from within its loop over the epochs.

A later call skips a loop that has ended, and runs the code after it. That is right after a `break`.
But after `return "pruned"`, this code has never run, and would give another value. So each rank
stores its value before the end of the loop is committed, and a later call ends at the loop with it.
"""

import os
from contextlib import suppress
from typing import Any

import msgspec
import torch
from msgspec.structs import replace

from resilient.core.loop.epochs import AlreadyReturned
from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.ext.trainings import files
from resilient.ext.trainings.calls import Digests, digests_of, first_difference


class _Returned(msgspec.Struct, frozen=True):
    """The value of one rank, and the number of steps after which it has returned.

    Attributes:
        parts: the plain parts of the value.
        lack: why a file cannot hold the value. "": `value` is its node.
    """

    step: int
    world_size: int
    parts: Digests = {}
    lack: str = ""
    value: Any = None
    tensors: dict[str, Any] = {}


class EarlyReturn:
    """The stored value of this rank, for one call of the train function of a training."""

    def __init__(self, number: int, rank: int) -> None:
        self._number, self._rank = number, rank
        self._expected: _Returned | None = None

    def note(self, step: int, value: Any) -> None:
        """Store the value of a `return` within the loop."""
        returned = _Returned(step, int(os.environ.get("WORLD_SIZE", "1")))
        try:
            returned = replace(returned, parts=digests_of({"result": value}), tensors={})
            returned = replace(returned, value=files.pack(value, "it", returned.tensors))
        except Exception as error:  # an odd value must not end a script that has trained
            returned = replace(returned, lack=str(error), tensors={})
        with suppress(OSError):  # the last checkpoint meets the same error
            files.store(self._number, f"returned-{self._rank}", returned, with_copy=True)

    def repeat(self, step: int, device: torch.device) -> None:
        """Raise AlreadyReturned if the function has returned within its loop after this step.

        If no file could hold the value, such as a model, the code after the loop has to give it.
        """
        try:
            returned = files.load_of_rank(self._read, self._rank)
        except FileNotFoundError:
            return
        except (OSError, CheckpointCorrupt) as error:
            raise ConfigError(
                f"the stored return value of this training cannot be read ({error}). Repair the "
                "storage, and start the job again"
            ) from None
        if returned.step == step and not returned.lack:
            raise AlreadyReturned(files.unpack(returned.value, returned.tensors, device))
        self._expected = returned if returned.step == step else None

    def compare(self, value: Any) -> None:
        """Raise ConfigError if the code after the loop has given another value."""
        if self._expected is None:
            return
        if path := first_difference(self._expected.parts, digests_of({"result": value})):
            raise ConfigError(
                "this training has ended with a `return` within its loop, whose value could not be "
                f"stored ({self._expected.lack}). The code after the loop gives another {path}. "
                "Leave the loop with `break`, and choose the value after it, from protected state"
            )

    def _read(self, rank: int) -> _Returned:
        return files.load(self._number, f"returned-{rank}", _Returned, with_copy=True)
