"""Saves and restores the global random number generators of this process.

These are the generators of Python, numpy, torch and the current device. They are read at each step,
although most steps draw nothing from most of them. So a state is encoded only if it has changed.
"""

import array
import ctypes
import hashlib
import random
import sys
from collections.abc import Collection
from typing import Any, NamedTuple

import torch

from resilient.core.state.encoding import decode, encode, pack, unpack

_MT19937_BYTES = 4 * 625
"""The size of numpy's C struct `mt19937_state`, which has 624 words and the position."""


class Generators(NamedTuple):
    """The states of the global generators. b"" stands for one that the process does not use."""

    python: bytes = b""
    numpy: bytes = b""
    torch: bytes = b""
    device: bytes = b""

    def without(self, other: Generators) -> Generators:
        """Return only those of these states that differ from the other ones."""
        pairs = zip(self, other, strict=True)
        return Generators(*(b"" if own == other else own for own, other in pairs))


class RandomState:
    """Reads the global generators of this process, and writes them back."""

    def __init__(self) -> None:
        self._python: tuple[Any, bytes] = (None, b"")  # the last state, and its bytes
        self._numpy: tuple[bytes | None, bytes] = (None, b"")  # the last words, and the bytes
        self._device_module = _device_module()

    def read(self) -> Generators:
        """Return the state of every generator.

        The state of numpy is included only if numpy.random was imported, and that of the current
        device only if the device was initialised.
        """
        state = torch.default_generator.get_state()
        cpu = ctypes.string_at(state.data_ptr(), state.nbytes)
        return Generators(self._read_python(), self._read_numpy(), cpu, self._read_device())

    def _read_python(self) -> bytes:
        state = random.getstate()
        if state != self._python[0]:
            version, words, gauss = state
            self._python = state, encode([version, array.array("I", words).tobytes(), gauss])
        return self._python[1]

    def _read_numpy(self) -> bytes:
        module: Any = sys.modules.get("numpy.random")
        if module is None:
            return b""
        # `get_state` takes about 50 us. Numpy's documented C interface shows if it is needed.
        generator, words = module.get_bit_generator(), None
        if type(generator) is module.MT19937:
            words = ctypes.string_at(generator.ctypes.state_address, _MT19937_BYTES)
        if words is None or words != self._numpy[0]:
            state = module.get_state(legacy=False)
            # Normal values are drawn in pairs. A draw of the spare value does not change the words.
            data = encode(pack(state, "numpy.random", _no_tensor))
            self._numpy = None if state["has_gauss"] else words, data
        return self._numpy[1]

    def _read_device(self) -> bytes:
        module = self._device_module
        return bytes(module.get_rng_state().numpy()) if _is_initialized(module) else b""

    def write(self, generators: Generators) -> None:
        """Set the generators to a result of `read`, from this or another process.

        Raises:
            CheckpointCorrupt: the bytes are not such a state.
        """
        if generators.python:
            version, words, gauss = decode(generators.python)
            random.setstate((version, tuple(array.array("I", words)), gauss))
        if generators.numpy:
            import numpy

            numpy.random.set_state(unpack(decode(generators.numpy), _no_tensor))
        if generators.torch:
            torch.set_rng_state(_as_tensor(generators.torch))
        # Even with the same state, torch would seed the dropout of cuDNN's RNNs again.
        is_new = generators.device and generators.device != self._read_device()
        if is_new and self._device_module and self._device_module.is_available():
            self._device_module.set_rng_state(_as_tensor(generators.device))
        self._numpy = None, b""


def _no_tensor(*_: Any) -> Any:
    raise AssertionError("the state of a generator of numpy has no tensor")


def set_seed(seed: int, names: Collection[str] = Generators._fields) -> None:
    """Seed the generators that `RandomState` reads. This takes less than 10 us on a CPU.

    Args:
        seed: a number of at most 63 bits.
        names: the fields of `Generators` that get it.
    """
    if "python" in names:
        random.seed(seed)
    # Do not call torch.manual_seed. As long as no device is initialised, each call queues another
    # function for the initialisation.
    if "torch" in names:
        torch.default_generator.manual_seed(seed)
    numpy: Any = sys.modules.get("numpy.random")
    if "numpy" in names and numpy is not None:
        numpy.seed(seed & 0xFFFFFFFF)
    if "device" in names and _is_initialized(module := _device_module()):
        module.manual_seed(seed)


def seed_all(rank: int, step: int) -> None:
    """Seed every generator from the rank and the step, because the state of this rank is lost."""
    set_seed(_seed_of(f"{rank}:{step}"))


def seed_rank(seed: int, rank: int, names: Collection[str] = Generators._fields) -> None:
    """Give these generators independent states, which follow from the seed and the rank."""
    for name in names:
        set_seed(_seed_of(f"{seed}:{rank}:{name}"), [name])


def _seed_of(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "little") >> 1


def _as_tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _device_module() -> Any:
    """Do not ask the driver. It would fix the visible devices before a spare has got its own."""
    if (kind := torch.accelerator.current_accelerator()) is None:
        return None
    module = torch.get_device_module(kind)
    return module if hasattr(module, "get_rng_state") else None


def _is_initialized(module: Any) -> bool:
    """Return whether a result of `_device_module` is in use.

    Otherwise, reading its generator would initialise a device, maybe before the process has chosen
    its own one.
    """
    return module is not None and getattr(module, "is_initialized", lambda: True)()
