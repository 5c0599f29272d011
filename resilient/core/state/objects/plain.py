"""Reads and writes the protected objects whose values may differ between the ranks.

These are all objects except parameters, buffers, optimizers, schedulers, gradient scalers and
those that are `Protectable`. Each of them is seen as some named `Fields`. A field is the unit that
the ranks compare, and that continues or begins again as a whole; see rank_state.py. The
fields of modules, callbacks and plain objects are in attributes.py.
"""

from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from resilient.core.state.encoding import wait_for_gpu
from resilient.core.state.objects.marks import has_pinned
from resilient.core.state.objects.values import fill, is_plain_object
from resilient.errors import ConfigError

MAX_SMALL_BYTES = 1 << 20
"""A field whose tensors and arrays are larger than this is in no record; see rank_state.py."""


class State(SimpleNamespace):
    """Values that a training loop carries from step to step, such as a sum or the best loss.

    Pass the object to `job.protect`, and use the values as its attributes:

        stats = resilient.State(total=0.0, best=math.inf)
        job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
        ...
        stats.total += loss.item()

    After a fault, each rank gets its own values of the newest checkpoint. A value can be a
    number, a string, a tensor, an array, a random number generator, a plain object, or a container
    of these. The values are copied for each checkpoint.
    """


class Fields:
    """The values of one protected object. The field "" stands for the object as a whole."""

    def read(self) -> dict[str, Any]:
        """Return the current values by reference."""
        raise NotImplementedError

    def objects(self) -> dict[str, Any]:
        """Return the values for which the script may have other names; see values.py."""
        return {}

    def write(self, values: dict[str, Any]) -> None:
        """Make the object what it was when `read` returned these values."""
        raise NotImplementedError


def has_state_dict(value: Any) -> bool:
    """Return whether an object says by itself what its state is. A wrapper that only forwards these
    methods to a module does not, because it may have further state."""
    if not hasattr(value, "state_dict") or not hasattr(value, "load_state_dict"):
        return False
    owner = getattr(value.state_dict, "__self__", value)
    return owner is value or not isinstance(owner, nn.Module) or not is_plain_object(value)


class Declared(Fields):
    """A `State`, with one field for each attribute."""

    def __init__(self, state: State) -> None:
        self._values = vars(state)

    def read(self) -> dict[str, Any]:
        return self._values

    objects = read

    def write(self, values: dict[str, Any]) -> None:
        fill(self._values, values)


class StateDict(Fields):
    """An object with `state_dict()` and `load_state_dict()`."""

    def __init__(self, owner: Any) -> None:
        self._owner = owner
        self._num_reads, self._has_pinned = 0, False

    def read(self) -> dict[str, Any]:
        # The method may read pinned memory by itself, and its result would not show this.
        self._num_reads += 1
        if self._num_reads.bit_count() == 1 and torch.cuda.is_initialized():
            self._has_pinned |= has_pinned(self._owner)
        if self._has_pinned:
            wait_for_gpu()
        return {"": self._owner.state_dict()}

    def write(self, values: dict[str, Any]) -> None:
        self._owner.load_state_dict(values[""])


class InPlace(Fields):
    """A container, a tensor, an array or a random number generator."""

    def __init__(self, name: str, value: Any) -> None:
        self._name, self._value = name, value
        self._shape = getattr(value, "shape", None)

    def read(self) -> dict[str, Any]:
        if getattr(self._value, "shape", None) != self._shape:  # `write` would fail
            raise ConfigError(
                f"{self._name} has changed its shape, so it cannot be restored in place: put it "
                "into a resilient.State"
            )
        return {"": self._value}

    objects = read

    def write(self, values: dict[str, Any]) -> None:
        if values[""] is not self._value:
            raise ConfigError(
                f"{self._name} has another type or shape than before the fault: create it in the "
                "same way in each call, or put it into a resilient.State"
            )
