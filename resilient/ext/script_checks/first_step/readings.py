"""Reads the losses and the settings of one step, without waiting for the device."""

import functools
import numbers
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from resilient.core.devices.device import is_capturing
from resilient.core.torch_private.tensors import local_tensor, see_first_outputs
from resilient.core.torch_private.waits import never_compile

MAX_LOSSES = 1024
"""The later backward passes of a step are not read."""

_FIXED_KERNELS, _CHOSEN_KERNELS = 1e-5, 2e-3
"""The relative change of a loss that proves nothing. On a GPU and in compiled code, each process
may choose other kernels, which may compute with 16 bits."""


class Reading:
    """A number that may still be on its way from the device."""

    def __init__(self, value: Any) -> None:
        self._arrival: Any = None
        if not isinstance(value, Tensor) or value.is_cpu:
            self._value: Any = float(value)
            return
        self._value = torch.empty((), dtype=value.dtype, device="cpu", pin_memory=True)
        self._value.copy_(value.reshape(()), non_blocking=True)
        self._arrival = torch.cuda.current_stream(value.get_device()).record_event()

    @property
    def has_arrived(self) -> bool:
        return self._arrival is None or bool(self._arrival.query())

    def wait(self) -> float:
        if not self.has_arrived:
            self._arrival.synchronize()
        return float(self._value)


Readings = dict[str, Reading]


class StepReadings:
    """The values of one step on this rank; see `Original`.

    Attributes:
        settings: None until the first optimizer step.
        rates: None until the end of the step.

    Args:
        is_counted: returns whether a backward pass that begins now belongs to the step.
    """

    def __init__(self, device: torch.device, is_counted: Callable[[], bool]) -> None:
        global _current
        self.losses: list[Reading] = []
        self.settings: Readings | None = None
        self.rates: Readings | None = None
        self._device, self._is_counted = device, is_counted
        self._epsilon = 0.0  # of the least precise loss
        _watch_backward()
        _current = self

    @property
    def tolerance(self) -> float:
        """The relative change of a loss that another choice of kernels may explain."""
        is_chosen = self._device.type != "cpu" or "torch._inductor.compile_fx" in sys.modules
        return max(_CHOSEN_KERNELS if is_chosen else _FIXED_KERNELS, 4 * self._epsilon)

    @property
    def have_arrived(self) -> bool:
        named = (self.settings or {}).values(), (self.rates or {}).values()
        return all(reading.has_arrived for some in (self.losses, *named) for reading in some)

    def read_losses(self, outputs: Sequence[Any]) -> None:
        if len(self.losses) >= MAX_LOSSES or not self._is_counted():
            return
        if torch.compiler.is_compiling() or is_capturing(self._device):
            return
        tensors = (local_tensor(one.detach()) for one in outputs if isinstance(one, Tensor))
        with suppress(RuntimeError):  # a tensor in `vmap` has no single value
            for loss in tensors:
                if type(loss) is Tensor and loss.is_floating_point():
                    self._epsilon = max(self._epsilon, torch.finfo(loss.dtype).eps)
                    # A stage of a pipeline begins at its activations, whose sum may be near zero.
                    value = loss if loss.numel() == 1 else torch.linalg.vector_norm(loss)
                    self.losses.append(Reading(value))

    def end_losses(self) -> None:
        """Read no further loss. After an update, it depends on the noise of the backward pass."""
        global _current
        _current = None if _current is self else _current


def read_settings(optimizers: Mapping[str, Optimizer], *, only_rates: bool = False) -> Readings:
    """Begin to read the hyperparameters that are numbers, or pairs of numbers such as `betas`."""
    found: dict[str, Any] = {}
    for name, optimizer in optimizers.items():
        keys = ["lr"] if only_rates else ["lr", *getattr(optimizer, "defaults", ())]
        for index, group in enumerate(optimizer.param_groups):
            for key in keys:
                path, value = path_of(name, index, key), group.get(key)
                if isinstance(value, tuple):
                    found |= {f"{path}[{place}]": part for place, part in enumerate(value)}
                else:
                    found[path] = value
    return {
        path: Reading(value.detach() if isinstance(value, Tensor) else value)
        for path, value in found.items()
        if isinstance(value, numbers.Real) or (type(value) is Tensor and value.numel() == 1)
    }


def path_of(optimizer: str, group: int, key: str) -> str:
    return f"{optimizer}.param_groups.{group}.{key}"


def wait_for(readings: Readings | None) -> dict[str, float]:
    return {name: reading.wait() for name, reading in (readings or {}).items()}


_current: StepReadings | None = None


def _see(outputs: Sequence[Any]) -> None:
    if _current is not None:
        _current.read_losses(outputs)


@functools.cache  # the patch stays, because the compiler would notice each change of it
def _watch_backward() -> None:
    never_compile(_see, with_callees=True)
    never_compile(see_first_outputs(_see), with_callees=False)
