"""Saves and restores the random number generators of this process.

These are the generators of Python, numpy, torch and the current device. They are read at each step,
although most steps draw nothing from most of them. The public functions are slow: 10 us for Python
and 50 us for numpy. So this module looks directly at the memory of a generator on the CPU. It
compares a few words with those of the last reading, which takes less than 1 us. Only if they differ
does it call the public function.

The words are the position of the Mersenne twister, which every draw changes, and the first nine of
its 624 state words. The state words show that the position has returned to the same value, or that
a seed was set. Generators draw normal values in pairs, so the spare second value is compared, too.

This depends on private memory layouts. So it is first tested with a generator that nobody else
uses. If the test fails, the public function is called each time.
"""

from __future__ import annotations

import array
import ctypes
import hashlib
import random
import struct
import sys
from collections.abc import Callable
from typing import Any

import torch

from resilient.state.encoding import ABSENT, decode, encode, pack, unpack
from resilient.torch_private.tensors import generator_address

_NUM_WORDS = 9
_OBJECT_HEADER_BYTES = 16  # the reference count, which changes without a draw, and the type


def _view(address: int, num_bytes: int) -> memoryview:
    """Return a view of this memory, which shows later changes. The owner of the memory must live as
    long as the view."""
    return memoryview((ctypes.c_ubyte * num_bytes).from_address(address)).cast("B")


def _body(value: object) -> tuple[int, int]:
    """Return the address and the size of a C object without its header."""
    size = type(value).__basicsize__ - _OBJECT_HEADER_BYTES
    return id(value) + _OBJECT_HEADER_BYTES, size


def _view_python(value: random.Random) -> memoryview:
    """Return a view of the position and the first state words, as they are in CPython's
    RandomObject."""
    address, size = _body(value)
    return _view(address, min(size, 4 * (1 + _NUM_WORDS)))


def _trusted_for_python() -> bool:
    """Return whether the view changes with every draw and every seed, and only then."""
    if sys.implementation.name != "cpython" or not hasattr(sys, "getrefcount"):
        return False
    trial = random.Random(1)
    view = _view_python(trial)
    seen = bytes(view)
    if bytes(view) != seen or view[0] + (view[1] << 8) != 624:
        return False
    draws = (trial.random, lambda: trial.getrandbits(5), lambda: trial.getrandbits(624 * 32))
    for draw in (*draws, lambda: trial.seed(2), lambda: trial.seed(3)):
        draw()
        if bytes(view) == seen:
            return False
        seen = bytes(view)
    return True


class _Python:
    """The generator of the module `random`."""

    def __init__(self) -> None:
        self._instance: Any = random._inst  # type: ignore[attr-defined]
        self._view = _view_python(self._instance) if _trusted_for_python() else None
        self._seen = b""
        self._value: list[Any] = []

    def read(self) -> list[Any]:
        seen = b"" if self._view is None else bytes(self._view)
        # The spare normal value is a Python attribute, so the view does not show it.
        if not seen or seen != self._seen or self._instance.gauss_next != self._value[2]:
            version, words, gauss = random.getstate()
            self._value = [version, array.array("I", words).tobytes(), gauss]
            self._seen = seen
        return self._value

    @staticmethod
    def write(value: list[Any]) -> None:
        version, words, gauss = value
        random.setstate((version, tuple(array.array("I", words)), gauss))


class _Numpy:
    """The global RandomState of numpy. Its state is None if nobody has imported numpy.random."""

    def __init__(self) -> None:
        self._trusted: bool | None = None
        self._generator: Any = None
        self._views: tuple[memoryview, ...] | None = None
        self._seen: tuple[bytes, ...] | None = None
        self._value: list[Any] | None = None

    def read(self) -> list[Any] | None:
        module: Any = sys.modules.get("numpy.random")
        if module is None:
            return None
        state = module.mtrand._rand
        if state._bit_generator is not self._generator:
            self._generator = state._bit_generator
            if self._trusted is None:
                self._trusted = self._check(module)
            self._views = self._view_all(module, state) if self._trusted else None
        views = self._views
        seen = None if views is None else tuple(map(bytes, views))
        if seen is None or seen != self._seen:
            name, key, position, has_gauss, gauss = self._get(state)
            self._value = [name, key.tobytes(), position, has_gauss, gauss]
            self._seen = seen
        return self._value

    @staticmethod
    def _get(state: Any) -> tuple[Any, ...]:
        found = state.get_state(legacy=False)
        inner = found["state"]
        return (
            found["bit_generator"],
            inner["key"],
            inner["pos"],
            found["has_gauss"],
            found["gauss"],
        )

    @staticmethod
    def _view_all(module: Any, state: Any) -> tuple[memoryview, ...] | None:
        """Return views of all memory that a draw changes: the state of the bit generator, and the
        spare normal value in `state`. Return None if the bit generator is not an MT19937."""
        generator = state._bit_generator
        if type(generator) is not module.MT19937:
            return None
        # numpy's struct mt19937_state has 624 words and the position, with 32 bits each.
        address = generator.ctypes.state_address
        words, position = _view(address, 4 * _NUM_WORDS), _view(address + 624 * 4, 4)
        return words, position, _view(*_body(state))

    def _check(self, module: Any) -> bool:
        """Return whether the views change with every draw and every seed, and only then."""
        trial = module.RandomState(1)
        views = self._view_all(module, trial)
        if views is None:
            return False
        seen = tuple(map(bytes, views))
        if tuple(map(bytes, views)) != seen:
            return False
        # The second call of standard_normal() only returns the spare value.
        draws = (trial.random_sample, trial.standard_normal, trial.standard_normal)
        for draw in (*draws, lambda: trial.bytes(624 * 4), lambda: trial.seed(2)):
            draw()
            now = tuple(map(bytes, views))
            if now == seen:
                return False
            seen = now
        return True

    @staticmethod
    def write(value: list[Any]) -> None:
        import numpy

        name, key, position, has_gauss, gauss = value
        words = numpy.frombuffer(key, dtype=numpy.uint32)
        numpy.random.set_state((name, words, position, has_gauss, gauss))


class _Torch:
    """The generator of torch for the CPU."""

    def __init__(self) -> None:
        self._generator = torch.default_generator
        offset = self._trusted_offset()
        self._views = None if offset is None else self._view_all(self._generator, offset)
        if self._views and self._views[0][:8] != struct.pack("<Q", self._generator.initial_seed()):
            self._views = None
        self._seen: tuple[bytes, ...] | None = None
        self._value = b""

    def read(self) -> bytes:
        views = self._views
        seen = None if views is None else tuple(map(bytes, views))
        if seen is None or seen != self._seen:
            state = self._generator.get_state()
            value = ctypes.string_at(state.data_ptr(), state.numel())
            # Setting the same seed again can change the memory, but not the state. Then keep the
            # old object, so that the caller sees no change.
            if value != self._value:
                self._value = value
            self._seen = seen
        return self._value

    @staticmethod
    def _view_all(generator: Any, offset: int) -> tuple[memoryview, ...]:
        """Return views of all memory that a draw changes.

        A CPUGeneratorImpl has an mt19937 (its seed, 32-bit `left` and `next`, and 624 words). After
        it, there is a spare normal value for float, and one for double.

        Args:
            offset: where the mt19937 begins in the object.
        """
        start = generator_address(generator) + offset
        end = start + _TORCH_HEAD_BYTES + 624 * 4
        return _view(start, _TORCH_HEAD_BYTES + 4 * _NUM_WORDS), _view(end, _TORCH_TAIL_BYTES)

    @classmethod
    def _trusted_offset(cls) -> int | None:
        """Return where the mt19937 begins in the object. Return None unless the views change with
        every draw and every seed, and only then."""
        trial = torch.Generator()
        seed = 0x1E57_5EED_0FF5_E7E5  # a value that occurs nowhere else in the object
        trial.manual_seed(seed)
        # The mt19937 comes after the members of the base class. Reading 256 bytes is safe, because
        # the object also has the 2,500 bytes of the state words.
        offset = ctypes.string_at(generator_address(trial), 256).find(struct.pack("<Q", seed))
        if offset < 0:
            return None
        views = cls._view_all(trial, offset)
        if views[0][8:12] != struct.pack("<i", 1):
            return None
        seen = tuple(map(bytes, views))
        if tuple(map(bytes, views)) != seen:
            return None
        draws = (
            lambda: torch.rand(1, generator=trial),
            # Every second call only returns the spare value.
            *[lambda: torch.randn(1, generator=trial)] * 3,
            *[lambda: torch.randn(1, generator=trial, dtype=torch.float64)] * 3,
            lambda: torch.rand(624, generator=trial),
            lambda: torch.randperm(624 * 3, generator=trial),
            lambda: trial.manual_seed(2),
        )
        for draw in draws:
            draw()
            now = tuple(map(bytes, views))
            if now == seen:
                return None
            seen = now
        return offset

    @staticmethod
    def write(data: bytes) -> None:
        torch.set_rng_state(_as_tensor(data))


_TORCH_HEAD_BYTES = 20  # before the state words: seed, left, whether it is seeded, next
_TORCH_TAIL_BYTES = 24  # the spare values: std::optional<float>, std::optional<double>


class RandomState:
    """Reads all generators of this process into bytes, and writes them back.

    `read` returns the same bytes object as the last time if nothing has changed.
    """

    def __init__(self) -> None:
        self._python = _Python()
        self._numpy = _Numpy()
        self._torch = _Torch()
        self._parts: tuple[Any, ...] = (None, None, b"", b"", b"")
        self._bytes = b""
        self._read_device = _device_reader()

    def read(self, variables: bytes = b"") -> bytes:
        """Return the state of every generator of this process.

        The state of numpy is included only if numpy.random was imported, and that of the current
        device only if the device was initialised.

        Args:
            variables: the encoded local variables of the training loop, with the step after which
                they were read. They are stored here because they also belong to a single rank.
                `variables_in` returns them.
        """
        old = self._parts
        python, numpy, cpu = self._python.read(), self._numpy.read(), self._torch.read()
        device = self._read_device()
        is_same = python is old[0] and numpy is old[1] and cpu is old[2] and device == old[3]
        if not is_same or variables != old[4]:
            self._parts = (python, numpy, cpu, device, variables)
            self._bytes = encode(list(self._parts))
        return self._bytes

    def write(self, data: bytes) -> None:
        """Set every generator to a state that `read` has returned, in this or another process.

        Raises:
            CheckpointCorrupt: the bytes are not such a state.
        """
        python, numpy, torch_state, device, *_ = decode(data)
        _Python.write(python)
        if numpy is not None:
            _Numpy.write(numpy)
        _Torch.write(torch_state)
        module = _device_module()
        if device and module is not None:
            module.set_rng_state(_as_tensor(device))


def variables_in(data: bytes) -> dict[str, Any]:
    """Return the variables in a result of `RandomState.read`. Tensors are replaced by ABSENT."""
    parts = decode(data) if data else []
    if len(parts) < 5 or not parts[4]:
        return {}
    _, node = decode(parts[4])
    found: dict[str, Any] = unpack(node, lambda key, kind: ABSENT)
    return found


def num_sections_in(data: bytes) -> int:
    """Return the number of sections that the rank had completed after the step, or -1 if it is not
    known.

    Args:
        data: a result of `RandomState.read`.
    """
    parts = decode(data) if data else []
    if len(parts) < 5 or not parts[4]:
        return -1
    (_, number, *_), _ = decode(parts[4])
    return int(number)


def has_section_of(data: bytes, generation: int) -> bool:
    """Return whether a result of `RandomState.read` includes a section that the rank has completed
    after the step, in this generation."""
    return num_sections_in(data) > 0 and decode(decode(data)[4])[0][2:] == [generation]


def _is_same(value: Any, other: Any) -> bool:
    """Compare two variables. Packed arrays can be compared, unlike the arrays themselves."""
    first, second = (pack(each, "", lambda path, tensor: path) for each in (value, other))
    return bool(first == second)


def drawn_on(step: int, state: bytes, course: list[bytes]) -> bytes:
    """Return the state of this rank, after the draws that another rank has made in the same step.

    This is for a rank that was interrupted in a step which the other rank has completed. If one of
    its generators is equal to an earlier state of the other rank's generator, both would have drawn
    the same numbers. So it gets the last state of the other rank's generator. All other generators
    stay as they are.

    Local variables are updated in the same way, unless this rank has read them at the same point as
    the other rank. For example, a counter that is equal on all ranks advances, but a sum that
    belongs to one rank stays. The name of such a sum is stored with the variables, under the key
    "behind".

    Args:
        step: the step that the other rank has completed.
        state: the state of this rank, from `RandomState.read`.
        course: the states of the other rank in this step, in order.
    """
    mine, (*before, end) = decode(state), map(decode, course)
    drawn = [
        last if any(own == old[i] for old in before) else own
        for i, (own, last) in enumerate(zip(mine[:4], end[:4], strict=True))
    ]
    variables = variables_in(state)
    if variables:
        # The code between two steps may change variables. A rank can die before it reads them.
        read_at = decode(decode(course[-1])[4] or encode([[step, 0]]))[0]
        own_read_at = decode(mine[4])[0]
        is_behind = own_read_at != read_at
        theirs = [variables_in(its).get("values", {}) for its in course] if is_behind else [{}]
        for function, values in variables["values"].items():
            *old, last = (its.get(function, {}) for its in theirs)
            if old and own_read_at[0] < step:
                # The loop may change a variable only on this rank, and only in some steps.
                of_loop = variables.get("in_batches", {}).get(function, ())
                names = {k for k in of_loop if not _is_same(values.get(k), old[0].get(k))}
                names.update(_uncertain(values, old[0], last))
                variables.setdefault("behind", {})[function] = sorted(names)
            for name, value in values.items():
                if name in last and any(_is_same(value, its.get(name)) for its in old):
                    values[name] = last[name]
        drawn.append(encode([read_at, pack(variables, "", lambda path, tensor: path)]))
    return encode(drawn)


def _uncertain(own: dict[str, Any], before: dict[str, Any], after: dict[str, Any]) -> list[str]:
    """Return the variables whose values after a step cannot be derived from those of another rank.

    Args:
        own: the values of this rank before the step.
        before, after: the values of the other rank before and after the step.
    """
    names = []
    for name, new in after.items():
        old = before.get(name)
        # Every sum begins with 0, so an equal 0 does not show that the ranks count together.
        is_shared = (isinstance(old, (int, float, str)) and old) or (type(new) is int and new == 1)
        if not _is_same(old, new) and not (is_shared and _is_same(old, own.get(name))):
            names.append(name)
    return names


def set_seed(seed: int) -> None:
    """Seed every generator that `RandomState` reads. This takes less than 10 us on a CPU.

    Args:
        seed: a number of at most 63 bits.
    """
    random.seed(seed)
    # Do not call torch.manual_seed. As long as no device is initialised, each call queues another
    # function for the initialisation.
    torch.default_generator.manual_seed(seed)
    numpy: Any = sys.modules.get("numpy.random")
    if numpy is not None:
        numpy.seed(seed & 0xFFFFFFFF)
    module = _device_module()
    if module is not None and getattr(module, "is_initialized", lambda: True)():
        module.manual_seed(seed)


def seed_all(rank: int, step: int) -> None:
    """Seed every generator from the rank and the step, because the state of this rank is lost."""
    digest = hashlib.blake2b(f"{rank}:{step}".encode(), digest_size=8).digest()
    set_seed(int.from_bytes(digest, "little") >> 1)


def _as_tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _device_module() -> Any:
    if not torch.accelerator.is_available():
        return None
    module = torch.get_device_module()
    return module if hasattr(module, "get_rng_state") else None


def _device_reader() -> Callable[[], bytes]:
    """Return a function that reads the generator of the current device.

    The function returns b"" as long as the device is not initialised. Reading the generator would
    initialise a device, maybe before the process has chosen its own one.
    """
    module = _device_module()
    if module is None:
        return lambda: b""
    is_initialized = getattr(module, "is_initialized", lambda: True)

    def read() -> bytes:
        if not is_initialized():
            return b""
        state = module.get_rng_state()
        return bytes(state.numpy())

    return read
