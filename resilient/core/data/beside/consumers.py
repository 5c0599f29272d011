"""Finds out which code consumes an iterator of a loader.

The end of an epoch must be announced before its last step, when no request has shown yet whether
the script will begin the loader again. Only the code around the iterator can tell.
"""

import dis
import functools
import gc
import inspect
import itertools
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType, GeneratorType
from typing import Any, NamedTuple

from resilient.core.imports import instruction_at

Place = tuple[CodeType, int]
"""An instruction, by its offset."""

_ENDS = ("RETURN_VALUE", "RAISE_VARARGS", "RERAISE")
_JUMPS = ("JUMP_FORWARD", "JUMP_BACKWARD")
_WRAPPERS = (tuple, zip, map, filter, enumerate, itertools.islice)
_MAX_WRAPPERS = 4


def place_of(frame: FrameType) -> Place:
    return frame.f_code, instruction_at(frame.f_code, frame.f_lasti)


class IteratorCall(NamedTuple):
    """A call of `iter` or `next`.

    Attributes:
        generators: the frames of those that pass the call on, with the innermost one first.
        place: the instruction that has made the call.
    """

    generators: list[FrameType]
    place: Place

    @staticmethod
    def of(frame: FrameType) -> IteratorCall:
        generators = []
        while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
            generators.append(frame)
            frame = frame.f_back
        return IteratorCall(generators, place_of(frame))

    @property
    def is_of_loop(self) -> bool:
        """Whether a `for` statement asks for its next item."""
        code, offset = self.place
        return dis.opname[code.co_code[offset]] == "FOR_ITER"

    @property
    def repeaters(self) -> list[FrameType]:
        """The generators that may begin the loader again at its end."""
        return [frame for frame in self.generators if _is_in_loop(frame.f_code, frame.f_lasti)]


@functools.lru_cache(maxsize=64)
def _is_in_loop(code: CodeType, offset: int) -> bool:
    """Return whether the code before an instruction can run again after it."""
    instructions = list(dis.get_instructions(code))
    indices = {one.offset: index for index, one in enumerate(instructions)}
    first = indices[max(start for start in indices if start <= offset)]
    while first and instructions[first - 1].opname == "EXTENDED_ARG":
        first -= 1
    todo, seen = {first}, set[int]()
    while todo and min(todo) >= first:
        seen.add(index := todo.pop())
        one = instructions[index]
        if one.opcode in dis.hasjump:
            todo.add(indices[one.argval])
        if not one.opname.startswith(_ENDS + _JUMPS) and index + 1 < len(instructions):
            todo.add(index + 1)
        todo -= seen
    return bool(todo)


@functools.lru_cache(maxsize=64)
def _body_of(code: CodeType, offset: int) -> range:
    """Return the offsets in the body of a `for` statement, or none for another instruction."""
    found = (one for one in dis.get_instructions(code) if one.offset == offset)
    return next(
        (range(offset + 1, one.argval) for one in found if one.opname == "FOR_ITER"), range(0)
    )


def is_in_body(place: Place, frames: Iterable[FrameType]) -> bool:
    """Return whether one of the frames runs the body of the `for` statement at this place."""
    return any(
        frame.f_code is place[0] and place_of(frame)[1] in _body_of(*place) for frame in frames
    )


def _computes(code: CodeType) -> bool:
    return any(one.opname.startswith(("BINARY", "INPLACE")) for one in dis.get_instructions(code))


def counters_of(frame: FrameType) -> list[str]:
    """Return the variables in which a generator counts, which a new one would begin again."""
    code = frame.f_code
    if not _computes(code) and {"count", "range"}.isdisjoint(code.co_names):
        return []
    stores = (one.argval for one in dis.get_instructions(code) if "STORE_FAST" in one.opname)
    stored = {names if type(names) is str else names[0] for names in stores} - {"_"}
    return sorted(name for name in stored if type(frame.f_locals.get(name)) is int)


def all_generators() -> list[Any]:
    return [value for value in gc.get_objects() if type(value) is GeneratorType]


def cycle_over(iterator: Iterator[Any], *, is_direct: bool = True) -> Any:
    """Return the `itertools.cycle` that reads an iterator, or None. This searches the whole heap.

    Args:
        is_direct: False: built-in iterators such as `map` may be between the two.
    """
    inner: list[Any] = [iterator]
    for _ in range(1 if is_direct else _MAX_WRAPPERS):
        outer = gc.get_referrers(*inner) if inner else []
        for cycle in (value for value in outer if type(value) is itertools.cycle):
            return cycle
        inner = [value for value in outer if type(value) in _WRAPPERS]
    return None
