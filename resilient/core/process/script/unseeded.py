"""Finds the global random number generators that the preamble of a script has not seeded.

Their states are an accident of the process, so the job seeds them (setup/first_call.py). All
other generators must keep the states that they have under torchrun. A generator counts as seeded
in each case of doubt.
"""

import random
import sys
from contextlib import suppress
from typing import Any

_BLOCK_WORDS = 624  # the state of a Mersenne Twister changes after so many numbers of 32 bits
_MAX_BLOCKS = 64

_first: dict[str, Any] = {}


def begin() -> None:
    """Note the generators before the first line of the script."""
    with suppress(ImportError):  # the interpreter of PYTHON_EXEC may have no numpy
        import numpy.random  # noqa: F401
    _first.update(_read())


def find() -> frozenset[str]:
    """Return the generators that nobody has seeded since `begin`, as fields of `Generators`."""
    now = _read()
    return frozenset(name for name, first in _first.items() if _follows(now.get(name), first))


def with_device(unseeded: frozenset[str]) -> frozenset[str]:
    """Add the generator of the current device to a result of `find`, unless it has a seed.

    It did not exist at `begin`. But `torch.manual_seed` seeds the CPU, too, and the seed that torch
    chooses by itself is almost never as short as that of a script.
    """
    torch = sys.modules["torch"]
    module = torch.get_device_module() if torch.accelerator.is_available() else None
    if "torch" not in unseeded or not hasattr(module, "initial_seed"):
        return unseeded
    return unseeded | {"device"} if module.initial_seed() >> 32 else unseeded  # type: ignore[union-attr]


def _read() -> dict[str, Any]:
    """Return the seed of torch, and the words of the other generators, which forget their seeds."""
    found: dict[str, Any] = {"python": random.getstate()[1][:_BLOCK_WORDS]}
    if (torch := sys.modules.get("torch")) is not None:
        found["torch"] = torch.initial_seed()
    numpy: Any = sys.modules.get("numpy.random")
    if numpy is not None and type(numpy.get_bit_generator()) is numpy.MT19937:
        found["numpy"] = tuple(numpy.get_state()[1].tolist())
    return found


def _follows(now: Any, first: Any) -> bool:
    """Return whether a generator has at most drawn some numbers, as the import of a library may."""
    if now == first or not isinstance(first, tuple):
        return bool(now == first)
    twin = random.Random()
    twin.setstate((twin.VERSION, (*first, _BLOCK_WORDS), None))
    for _ in range(_MAX_BLOCKS):
        twin.getrandbits(32 * _BLOCK_WORDS)
        if twin.getstate()[1][:_BLOCK_WORDS] == now:
            return True
    return False
