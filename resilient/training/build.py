"""Keeps the modules of `job.build` for the next call of the train function in the same process.

The next call gets the same module with the same parameters. So a rank that has survived a fault
has its state at once, and need not copy it.

This is only possible if the train function does not change the module between `job.build` and
`job.protect`. For example, if the function initialises the parameters there, it would do so again
after a fault, and overwrite the trained values. So the parameters are compared the first time. A
module that has changed is built again at each call, and its state is copied from another rank.

The module keeps its parameters, but its train/eval mode and `requires_grad` are reset to what the
factory has set. The fault may have interrupted an evaluation, for example.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn

from resilient.state.fingerprint import checksum

Key = tuple[str, int]


class _Modes(NamedTuple):
    """The train/eval modes and `requires_grad` that a factory has set."""

    training: list[tuple[nn.Module, bool]]
    trained: list[tuple[nn.Parameter, bool]]


class BuildCache:
    """The modules of `job.build`.

    The key of a module is the name of its factory, and the number of the call of `job.build` in the
    call of the train function.
    """

    def __init__(self) -> None:
        self._modules: dict[Key, nn.Module] = {}
        self._modes: dict[Key, _Modes] = {}
        self._watched: dict[Key, list[int]] = {}  # fingerprints of new modules, until job.protect
        self._changing: set[Key] = set()  # modules that the train function changes itself
        self._num_calls = 0

    def begin_generation(self) -> None:
        """Handle the beginning of a call of the train function."""
        self._num_calls = 0
        # The last call may have ended before job.protect. Then it is unknown whether the function
        # has changed these modules.
        for key in self._watched:
            del self._modules[key]
        self._watched.clear()

    def build(self, factory: Callable[[], nn.Module], device: torch.device) -> nn.Module:
        """Return the module of the last call of the train function, or else a new one."""
        key = (name_of(factory), self._num_calls)
        self._num_calls += 1
        module = self._modules.get(key)
        if module is None or not _is_on_device(module, device):
            module = factory().to(device)
            if key not in self._changing:
                self._modules[key] = module
                self._watched[key] = _fingerprint(module)
                self._modes[key] = _modes_of(module)
        else:
            for part, is_training in self._modes[key].training:
                part.training = is_training
            for param, is_trained in self._modes[key].trained:
                param.requires_grad_(is_trained)
        return module

    def forget_changed(self) -> None:
        """Forget the modules that have changed since they were built."""
        for key, seen in self._watched.items():
            if _fingerprint(self._modules[key]) != seen:
                self._changing.add(key)
                del self._modules[key]
        self._watched.clear()

    @contextmanager
    def allowing_changes(self) -> Iterator[None]:
        """Run a block whose changes to the modules are not repeated after a fault."""
        same = [
            key for key, seen in self._watched.items() if _fingerprint(self._modules[key]) == seen
        ]
        yield
        self._watched |= {key: _fingerprint(self._modules[key]) for key in same}

    def drop(self) -> None:
        """Forget all modules, because the training begins again at step 0."""
        self._modules.clear()
        self._watched.clear()


def name_of(factory: Any) -> str:
    """Return a name by which the function is recognized in the next call of the train function."""
    factory = getattr(factory, "func", factory)  # functools.partial
    kind = factory if hasattr(factory, "__qualname__") else type(factory)
    return f"{kind.__module__}.{kind.__qualname__}"


def _modes_of(module: nn.Module) -> _Modes:
    return _Modes(
        [(part, part.training) for part in module.modules()],
        [(param, param.requires_grad) for param in module.parameters()],
    )


def _is_on_device(module: nn.Module, device: torch.device) -> bool:
    return all(tensor.device.type == device.type for tensor in module.parameters())


def _fingerprint(module: nn.Module) -> list[int]:
    """Return a checksum of each parameter.

    Version counters are not enough, because `weight.data.normal_()`, for example, does not change
    them.
    """
    is_lazy = nn.parameter.is_lazy
    return [
        0 if is_lazy(param) or param.is_meta else checksum(param) for param in module.parameters()
    ]
