"""Shows whether the loop changes an object that no recovery restores.

These are the iterators, the optimizers that are not protected, and the objects that are created
during the training. Only what an object is decides, and not how the loop uses it. What a library
hides, and a change to a few elements of a large value, are left to the first repeated step.
"""

import gc
import io
import itertools
import operator
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FunctionType, GeneratorType, ModuleType, SimpleNamespace
from typing import Any

from numpy import floating, ndarray
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from resilient.core.imports import is_of_framework, is_script_module
from resilient.core.state.objects.marks import fingerprints, is_array
from resilient.core.state.objects.plain import State
from resilient.core.state.objects.shard import OptimizerView
from resilient.core.state.objects.walk import (
    ATOMS,
    CODE,
    CONTAINERS,
    attributes_of,
    is_constant,
    is_of_process,
    is_of_runtime,
    length_of,
    sampled_parts,
    some_elements,
    variables_of,
)
from resilient.core.state.small_state.fields import ProtectedFields
from resilient.ext.script_checks.carried.clocks import is_clock

MAX_ITEMS, MAX_BYTES = 256, 1 << 16
"""So many elements stand for a larger container, and so many bytes for a larger array."""

MAX_PARTS = 5000
"""A walk ends after so many objects, so that its cost does not grow with a dataset."""

_OF_EACH_MODULE = frozenset(vars(nn.Module())) - {"_parameters", "_buffers", "_modules"}


class Unrestored:
    """Tells the restored objects from the others, in one call of the train function.

    Args:
        protected: the objects that the script has passed to `job.protect`.
        began_s: see `is_clock`.
    """

    def __init__(self, protected: Iterable[Any], fields: ProtectedFields, began_s: float) -> None:
        objects, self.fields, self.began_s = list(protected), fields, began_s
        inner = [value.inner for value in objects if isinstance(value, OptimizerView)]
        self.protected = set(map(id, (*objects, *inner)))
        self.loaders = {id(value) for value in objects if hasattr(type(value), "num_done")}
        self._modules = [value for value in objects if isinstance(value, nn.Module)]
        # A loader or an optimizer looks after those inside it, and so does a `state_dict()`.
        sources = [attributes_of(it).get("iterable") for it in objects if id(it) in self.loaders]
        parts = (part for source in sources for part in _behind(source))
        self._sources = {id(part): part for part in parts if hasattr(type(part), "__next__")}
        self._keepers = {id(value): value for value in objects if _keeps_own_state(value)}

    def is_restored(self, value: Any) -> bool:
        """Return whether the job looks after an object, as far as it can see into it."""
        if id(value) in self.protected or is_of_runtime(type(value)):
            return True
        is_beyond = self.is_iterator(value) or issubclass(type(value), Optimizer)
        return not is_beyond and self.fields.is_known(value)

    def is_iterator(self, value: Any) -> bool:
        """Return whether this is an iterator whose position no recovery restores."""
        kind = type(value)
        if not hasattr(kind, "__next__") or issubclass(kind, io.IOBase) or self._is_kept(value):
            return False
        if _is_of_script(kind.__module__) and self.fields.is_known(value):
            return False  # its attributes are its position
        return not is_of_runtime(kind) and not self.reads_loader(value, is_certain=True)

    def _is_kept(self, value: Any) -> bool:
        parts = (part for it in self._keepers.values() for part in attributes_of(it).values())
        return (
            id(value) in self.protected or id(value) in self._sources or id(value) in map(id, parts)
        )

    def reads_loader(self, value: Any, *, is_certain: bool = False) -> bool:
        """Return whether an iterable takes its items from a protected loader.

        Args:
            is_certain: it is not enough that an object in the iterable has such a loader.
        """
        return hasattr(type(value), "__iter__") and any(
            id(part) in self.loaders or (is_of_runtime(type(part)) and hasattr(part, "__next__"))
            for part in _behind(value, only_iterators=is_certain)
        )

    def is_trained(self, module: nn.Module) -> bool:
        """Return whether a module has parameters of a protected one."""
        trained = {id(param) for it in self._modules for param in nn.Module.parameters(it)}
        return any(id(param) in trained for param in nn.Module.parameters(module))

    def has_own_numbers(self, value: Any, depth: int = 2) -> bool:
        """Return whether a value has floats, tensors or arrays besides the protected ones."""
        kind = type(value)
        if issubclass(kind, nn.Module):
            return not all(map(self.fields.is_restored_tensor, nn.Module.parameters(value)))
        if issubclass(kind, CONTAINERS):
            items = some_elements(value, 8) if depth and id(value) not in self.protected else ()
            return any(type(it) is int or self.has_own_numbers(it, depth - 1) for it in items)
        is_view = self.fields.is_restored_tensor(value.base if kind is ndarray else value)
        return issubclass(kind, (float, floating, Tensor, ndarray)) and not is_view

    def mark_of(self, value: Any, in_frames: frozenset[str] = frozenset()) -> list[Any]:
        """Return a list that shows a change; see `differ`. It keeps no object alive.

        Args:
            in_frames: the cells that are variables of a frame, and so have marks of their own.
        """
        if not is_constant(value) and self.is_restored(value):
            return [id(value)]
        mark: list[Any] = []
        arrays: list[Any] = []
        todo, seen = deque([(value, True)]), set[int]()
        while todo and len(seen) < MAX_PARTS:
            part, counts_numbers = todo.popleft()
            kind = type(part)
            if is_constant(part):
                if counts_numbers and part is not None:
                    mark.append(part if part == part else "nan")
                continue
            if id(part) in seen or _serves_process(part) or self.is_restored(part):
                continue
            seen.add(id(part))
            if is_array(part):
                if getattr(part, "grad_fn", None) is None:  # each step replaces an output
                    arrays.append(part)
            elif issubclass(kind, CONTAINERS):
                mark += [length_of(part)] * counts_numbers
                todo += ((item, counts_numbers) for item in some_elements(part, MAX_ITEMS))
            elif hasattr(kind, "__next__"):
                if self.is_iterator(part):
                    todo += ((inner, True) for inner in _position_of(part))
            elif issubclass(kind, Optimizer):
                state = vars(part).get("state", {})  # a wrapper has that of another one, or none
                if not (self._is_kept(part) or self._is_kept(state)):
                    todo += ((inner, True) for inner in state.values())
            elif kind is FunctionType:
                cells = _cells_of(part).items()
                todo += ((inner, True) for name, inner in cells if name not in in_frames)
            elif not issubclass(kind, (type, ModuleType)):
                # The numbers in an object may be its bookkeeping, as in a progress bar.
                todo += ((inner, has_data(kind)) for inner in _variables_of(part).values())
        return mark + (fingerprints(arrays, MAX_BYTES) if arrays else [])

    def differ(self, *marks: list[Any]) -> bool:
        """Return whether two marks differ in more than their clocks."""
        first, second = ([it for it in mark if not is_clock(it, self.began_s)] for mark in marks)
        return first != second

    def hidden_in(self, name: str, root: Any, seen: set[int]) -> Iterator[tuple[str, Any]]:
        """Yield the path and the value of each iterator and each optimizer that an object of the
        script holds, or that its functions use."""
        todo, limit = deque([(name, root)]), len(seen) + MAX_PARTS
        while todo and len(seen) < limit:
            path, value = todo.popleft()
            kind = type(value)
            if kind in ATOMS or issubclass(kind, (Tensor, Dataset, Sampler)) or id(value) in seen:
                continue
            seen.add(id(value))
            parts: Iterable[tuple[Any, Any]] = ()
            # The adapter of a framework looks after the optimizer and the iterators of its engine.
            is_engine = issubclass(kind, nn.Module) and is_of_framework(str(kind.__module__))
            if is_engine or id(value) in self._keepers:
                continue
            if issubclass(kind, Optimizer) or self.is_iterator(value):
                yield path.replace("._modules.", "."), value
            elif issubclass(kind, CONTAINERS):
                parts = sampled_parts(value)
            elif kind is FunctionType:
                parts = [*_cells_of(value).items(), *vars(value).items()]
                todo += globals_used_by(value.__code__, value.__globals__, "__main__")
            elif issubclass(kind, type):
                bases = (base for base in value.__mro__ if _is_of_script(base.__module__))
                parts = [item for base in bases for item in vars(base).items()]
            elif kind is not ModuleType and (issubclass(kind, (*CODE, nn.Module)) or _is_own(kind)):
                parts = _variables_of(value).items()
                todo.append((kind.__name__, kind))
            todo += ((f"{path}.{key}", part) for key, part in parts if type(part) not in ATOMS)


def globals_used_by(code: CodeType, scope: dict[str, Any], home: str) -> Iterator[tuple[str, Any]]:
    """Yield the global variables that a function of the script may read. Their paths begin with
    their module, unless this is `home`."""
    scopes = [scope] * _is_of_script(scope.get("__name__"))
    for one in scopes:
        for name in (name for name in code.co_names if name in one):
            if type(value := one[name]) is not ModuleType:
                yield f"{one['__name__']}.{name}".removeprefix(f"{home}."), value
            elif _is_of_script(value.__name__) and not any(vars(value) is it for it in scopes):
                scopes.append(vars(value))


def _variables_of(value: Any) -> dict[str, Any]:
    found = variables_of(value)
    if issubclass(type(value), nn.Module):
        return {name: part for name, part in found.items() if name not in _OF_EACH_MODULE}
    return found


def _cells_of(function: FunctionType) -> dict[str, Any]:
    is_own = _is_of_script(function.__globals__.get("__name__"))
    found = variables_of(function) if is_own else {}
    return {name: found[name] for name in function.__code__.co_freevars if name in found}


def _position_of(iterator: Any) -> list[Any]:
    """Return the values that change when an iterator advances."""
    kind = type(iterator)
    if kind is GeneratorType:
        if not iterator.gi_suspended:
            return []
        return [iterator.gi_frame.f_lasti, *gc.get_referents(iterator)]
    if kind.__dictoffset__:
        return list(attributes_of(iterator).values())
    if kind is itertools.count:
        return [repr(iterator)]
    return [operator.length_hint(iterator), *gc.get_referents(iterator)]


def _behind(iterable: Any, *, only_iterators: bool = False) -> Iterator[Any]:
    """Yield an iterable, and the objects from which it may take its items."""
    parts = [iterable]
    for depth in range(6 if only_iterators else 5):
        yield from parts
        inner = [
            part
            for part in parts
            if not (issubclass(type(part), (*CODE, Tensor, nn.Module)) or is_of_runtime(type(part)))
            if not (only_iterators and depth)
            or hasattr(type(part), "__next__")
            or type(part) in (tuple, dict)
        ]
        parts = [part for part in gc.get_referents(*inner)[:MAX_PARTS] if type(part) not in ATOMS]


def _keeps_own_state(value: Any) -> bool:
    kind = type(value)
    return hasattr(kind, "load_state_dict") and not issubclass(kind, (nn.Module, State))


def _serves_process(value: Any) -> bool:
    return is_of_process(value) or issubclass(type(value), (io.IOBase, DataLoader))


def _is_of_script(module: Any) -> bool:
    return is_script_module(str(module)) and not is_of_framework(str(module))


def _is_own(kind: type) -> bool:
    return issubclass(kind, (SimpleNamespace, Namespace, State)) or _is_of_script(kind.__module__)


def has_data(kind: type) -> bool:
    """Return whether all numbers in the objects of a class are data of the training."""
    has_state = hasattr(kind, "state_dict") and not issubclass(kind, nn.Module)
    return has_state or issubclass(kind, (Mapping, *CODE)) or _is_own(kind)
