"""The one walk over the objects of a script, and the one rule for what happens to each part.

A *path* is the place of a part, such as "ema.shadow.0". `Classifier.classify` gives each part one
`Fate`, and `walk` follows the parts that are copied, at any depth. Modules, plain objects,
callbacks and the variables of the script all use these functions, and options use `is_value`.

Only the class and the identity of an object decide. Its name does not, and neither does the place
where its class is installed. The walk only reads memory. It calls no method that the class of an
object could define, so it cannot load a lazy mapping, for example.

An object for which these rules are wrong needs `state_dict()`, and no further rule.
"""

import copy
import datetime
import dis
import functools
import gc
import inspect
import io
import logging
import math
import numbers
import random
import sys
import threading
from argparse import Namespace
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from itertools import islice, pairwise
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from resilient.core.builtin_types import DICTS, FROZEN_DICTS, SENTINELS
from resilient.core.imports import is_of_framework, is_script_module
from resilient.core.state.objects.aliases import storage_of
from resilient.core.torch_private.tensors import (
    local_tensor,
    module_buffers,
    module_dicts,
    plain_storage,
)

ATOMS = frozenset({type(None), bool, int, float, str, bytes})
"""The usual constants. A container with only these types needs no loop in Python."""

CONTAINERS: tuple[Any, ...] = (dict, list, tuple, set, frozenset, deque, *FROZEN_DICTS)
GENERATORS = (random.Random, numpy.random.Generator, numpy.random.RandomState, torch.Generator)
CODE = (type, ModuleType, FunctionType, BuiltinFunctionType, MethodType, functools.partial)

FRAMEWORKS = (
    *("torch.distributed", "lightning", "pytorch_lightning", "lightning_fabric", "torchmetrics"),
    *("accelerate", "deepspeed", "megatron"),
)
"""The packages that keep their own bookkeeping in the modules of a script."""

MODELS = ("transformers", "peft")  # their modules keep private attributes for their own use

PLATFORM = sys.stdlib_module_names | {"numpy", "torch"}

ELEMENT_BYTES = 8
"""The size with which each element of a container counts in `is_value`."""

MAX_OPENED, NUM_SAMPLED = 4096, 64
"""A longer container is data, of which `sampled_parts` returns only so many elements."""

_CONSTANTS: tuple[type, ...] = (
    *(type(None), str, bytes, range, numbers.Number, numpy.generic, Enum, PurePath),
    *(datetime.date, datetime.time, datetime.timedelta, numpy.dtype, torch.dtype, torch.device),
    *SENTINELS,
)
_OF_A_PROCESS = (logging.Logger, logging.Handler, threading.Thread, Executor, Future)
_FABRICS = ("lightning.fabric.fabric", "lightning_fabric.fabric")

OPAQUE = (*CODE, nn.Module, Optimizer, DataLoader, *_OF_A_PROCESS)
"""Types of objects that are never copied attribute by attribute."""


# ---------------------------------------------------------------- what a value is


def is_constant(value: Any) -> bool:
    """Return whether an object cannot change, such as a number of Python or numpy, or an enum."""
    return type(value) in ATOMS or issubclass(type(value), _CONSTANTS)


def is_flat(value: Any) -> bool:
    """Return whether a value is an atom or a tuple of atoms, as most settings of modules are."""
    return ATOMS.issuperset(map(type, value if type(value) is tuple else (value,)))


def is_value(value: Any, max_bytes: float = math.inf) -> bool:
    """Return whether a copy of an object can take its place.

    A value is a constant, an array, a tensor that needs no gradient, a random number generator, or
    a container of values at any depth. Subclasses count, too.

    Args:
        max_bytes: a larger object is data, and no value. The search ends at this size.
    """
    todo, seen, num_bytes = [value], set(), 0
    while todo and num_bytes <= max_bytes:
        kind = type(part := todo.pop())
        if is_constant(part) or id(part) in seen or issubclass(kind, GENERATORS):
            continue
        seen.add(id(part))
        if issubclass(kind, Tensor) and not part.requires_grad:
            num_bytes += part.numel() * part.element_size()
        elif issubclass(kind, numpy.ndarray) and not part.dtype.hasobject:
            num_bytes += part.nbytes
        elif base := next((base for base in CONTAINERS if issubclass(kind, base)), None):
            num_bytes += ELEMENT_BYTES * base.__len__(part)
            if num_bytes <= max_bytes:
                todo += base.__iter__(part)
                todo += base.values(part) if base in DICTS else ()
        else:
            return False
    return num_bytes <= max_bytes


# ---------------------------------------------------------------- the fate of a part


class Fate(Enum):
    """The effect of a fault on a part of a protected object."""

    REFERENCE = "by reference"
    """The part is restored in another way, so only the reference to it is kept."""
    COPIED = "copied"
    ALIAS = "alias"
    """The part shares the memory of a parameter or a buffer; see aliases.py."""
    PROCESS = "of the process"
    """The part is no state. Each call of the train function makes its own."""
    LEFT_OUT = "left out"


class Ruling(NamedTuple):
    """The fate of a part, and the reason in words that can follow "because".

    Attributes:
        is_entered: the walk goes on into the part, and a `Mark` shows its changes.
    """

    fate: Fate
    reason: str = ""
    is_entered: bool = False


COPIED = Ruling(Fate.COPIED, is_entered=True)
UNPROTECTED = Ruling(
    Fate.LEFT_OUT, "it is a module or an optimizer that is not protected", is_entered=True
)
UNREADABLE = Ruling(Fate.LEFT_OUT, "its content cannot be read")
IS_CODE = Ruling(Fate.LEFT_OUT, "it is code")
IS_LOADER = Ruling(Fate.LEFT_OUT, "it is a loader that is not protected")
PROTECTED = Ruling(Fate.REFERENCE, "it is protected under another name")
_ALIAS = Ruling(Fate.ALIAS, "it shares the memory of a protected tensor")
_OF_PROCESS = Ruling(Fate.PROCESS, "it serves only this process")
_OF_FRAMEWORK = Ruling(Fate.PROCESS, "it belongs to a framework")
_HANDLE = Ruling(Fate.PROCESS, "it is a handle of Python or of torch, such as a file or a lock")


class Classifier:
    """Gives each part its fate. It knows which objects are restored in another way."""

    def __init__(self) -> None:
        self._ids: set[int] = set()
        self._storages: set[int] = set()
        self._further_ids: frozenset[int] = frozenset()
        self._frameworks: tuple[str, ...] = ()

    def set_protected(self, objects: list[Any]) -> None:
        """Name the objects that are restored in another way. This also changes the variants."""
        self._ids.clear()
        self._ids.update(map(id, objects))
        self._storages.clear()
        self._storages.update(filter(None, map(storage_of, map(local_tensor, objects))))

    def variant(self, protected: Iterable[Any] = (), frameworks: Iterable[str] = ()) -> Classifier:
        """Return a classifier that knows further protected objects, or further frameworks."""
        new = copy.copy(self)
        new._further_ids = self._further_ids.union(map(id, protected))
        new._frameworks = (*self._frameworks, *frameworks)
        return new

    def classify(self, value: Any) -> Ruling:
        """Return the fate of an object. The parts inside it have their own fates."""
        kind = type(value)
        if is_constant(value):
            return _OF_PROCESS if kind is torch.device and self._frameworks else COPIED
        if id(value) in self._further_ids or is_or_wraps(value, self._ids) or is_of_runtime(kind):
            return PROTECTED
        if issubclass(kind, Tensor):
            if storage_of(value) in self._storages:
                return _ALIAS
            return COPIED if is_readable(value) else UNREADABLE
        if issubclass(kind, (*CONTAINERS, *GENERATORS, numpy.ndarray)):
            return COPIED
        if is_of_process(value):
            return _OF_PROCESS
        if issubclass(kind, CODE):
            return IS_CODE
        return self._classify_object(kind)

    def _classify_object(self, kind: type) -> Ruling:
        if issubclass(kind, (nn.Module, Optimizer)):
            return UNPROTECTED
        if issubclass(kind, DataLoader):
            return IS_LOADER
        if belongs_to(kind, self._frameworks):
            return _OF_FRAMEWORK
        if issubclass(kind, io.IOBase):
            return _HANDLE
        if kind.__dictoffset__ or hasattr(kind, "__slots__") or kind is bytearray:
            return COPIED
        has_content = hasattr(kind, "__next__") or hasattr(kind, "__setitem__")
        has_content |= kind is MappingProxyType
        return _HANDLE if is_of_platform(kind) and not has_content else UNREADABLE

    def is_foreign(self, value: Any) -> bool:
        """Return whether a copy of an object only refers to this part of it."""
        ruling = self.classify(value)
        return ruling.fate in (Fate.REFERENCE, Fate.ALIAS) or is_of_process(value)


def is_of_process(value: Any) -> bool:
    """Return whether an object serves only the process that has created it, and so is no state."""
    return issubclass(type(value), _OF_A_PROCESS) or type(value).__module__ in _FABRICS


def is_of_runtime(kind: type) -> bool:
    """Return whether a class is one of ours that looks after its own state, such as a loader."""
    return belongs_to(kind, ("resilient",)) and kind.__name__ != "State"


def is_of_platform(kind: type) -> bool:
    """Return whether a class belongs to Python, numpy or torch."""
    return str(kind.__module__).partition(".")[0] in PLATFORM


def is_class_of_script(kind: type) -> bool:
    """Return whether a class belongs to the script, and not to a library."""
    is_foreign = is_of_platform(kind) or is_of_runtime(kind) or is_of_framework(kind.__module__)
    return not is_foreign and is_script_module(kind.__module__)


def belongs_to(kind: Any, packages: Iterable[str]) -> bool:
    """Return whether one of these packages defines a class or a function."""
    return _is_in(str(getattr(kind, "__module__", "")), tuple(packages))


@functools.cache
def _is_in(module: str, packages: tuple[str, ...]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def is_readable(tensor: Tensor) -> bool:
    """Return whether a tensor is dense, and has its memory. FSDP2 frees that of gathered ones."""
    local = local_tensor(tensor)
    if (storage := plain_storage(local)) is None or local.is_meta or local.is_quantized:
        return False
    return bool(storage.nbytes()) or not local.numel()


def is_or_wraps(value: Any, ids: Container[int]) -> bool:
    """Return whether a value has one of these ids, or only wraps such modules or an optimizer."""
    if id(value) in ids:
        return True
    inner: list[Any] = []
    if issubclass(type(value), nn.Module):
        # A subclass may give `parameters` or `buffers` another meaning.
        tables = *module_dicts(value), module_buffers(value)
        inner = [part for table in tables for part in table.values() if part is not None]
    elif issubclass(type(value), Optimizer) and hasattr(value, "optimizer"):
        inner = [value.optimizer]
    return bool(inner) and all(is_or_wraps(part, ids) for part in inner)


# ---------------------------------------------------------------- the walk


def walk(
    path: str, value: Any, classify: Callable[[Any], Ruling], *, samples: bool = False
) -> Iterator[tuple[str, Any, Ruling]]:
    """Yield an object and each part inside it once, with its shortest path and its ruling.

    Parts with a type of `ATOMS` are not yielded, because their container stands for them. The walk
    enters a part only when the next one is asked for, so a caller can stop before a huge container.

    Args:
        samples: follow `sampled_parts`.
    """
    todo, seen = deque([(path, value)]), {id(value)}
    while todo:
        path, value = todo.popleft()
        yield path, value, (ruling := classify(value))
        if ruling.is_entered:
            for key, part in (sampled_parts if samples else parts_in)(value):
                if type(part) not in ATOMS and id(part) not in seen:
                    seen.add(id(part))
                    todo.append((f"{path}.{key}", part))


def parts_in(value: Any, *, is_complete: bool = False) -> Iterable[tuple[str | int, Any]]:
    """Return the elements and the variables of an object, each after its key.

    Args:
        is_complete: also return the elements if all of them are `ATOMS`.
    """
    kind = type(value)
    if is_constant(value) or issubclass(kind, (Tensor, *GENERATORS)):
        return ()
    found: list[tuple[str | int, Any]] = [*variables_of(value).items()]
    if ATOMS.issuperset(map(type, elements := elements_of(value))) and not is_complete:
        return found
    for base in DICTS:
        if issubclass(kind, base):  # the text of another key may name an address
            items = enumerate(list(base.items(value)))
            return found + [(k if type(k) in (str, int) else i, part) for i, (k, part) in items]
    return [*found, *enumerate(elements)]


def sampled_parts(value: Any) -> Iterable[tuple[str | int, Any]]:
    """Return `parts_in`, at a cost that does not grow with the length of a container."""
    if length_of(value) <= MAX_OPENED:
        return parts_in(value)
    return [*variables_of(value).items(), *enumerate(some_elements(value, NUM_SAMPLED))]


def base_of(kind: type) -> Any:
    """Return the built-in class of a container, whose methods no subclass can change, or None."""
    if kind in CONTAINERS:
        return kind
    return next((base for base in (OrderedDict, *CONTAINERS) if issubclass(kind, base)), None)


def length_of(value: Any) -> int:
    """Return the number of `elements_of`."""
    if issubclass(kind := type(value), numpy.ndarray):
        return int(value.size) if value.dtype == object else 0
    return next((base.__len__(value) for base in CONTAINERS if issubclass(kind, base)), 0)


def some_elements(value: Any, limit: int) -> Any:
    """Return at most so many `elements_of`. Those of a list or a tuple are evenly spaced."""
    if (length := length_of(value)) <= limit:
        return elements_of(value)
    spaced = slice(None, None, -(-length // limit))
    if issubclass(kind := type(value), numpy.ndarray):
        return list(numpy.asarray(value).flat[spaced])
    base = next(base for base in CONTAINERS if issubclass(kind, base))
    if base in (list, tuple):
        return base.__getitem__(value, spaced)
    return list(islice(base.values(value) if base in DICTS else base.__iter__(value), limit))


def elements_of(value: Any) -> Any:
    """Return the elements of a container or of an array of objects, as a sequence."""
    kind = type(value)
    if kind in (list, tuple):
        return value
    if issubclass(kind, numpy.ndarray):
        return list(numpy.asarray(value).flat) if value.dtype == object else ()
    base = next((base for base in CONTAINERS if issubclass(kind, base)), None)
    if base is None:
        return ()
    return list(base.values(value) if base in DICTS else base.__iter__(value))


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the attributes of an object in a new dict, including those in `__slots__`."""
    kind, found = type(value), {}
    if kind.__dictoffset__:
        with suppress(AttributeError):
            found.update(object.__getattribute__(value, "__dict__"))
    for base in kind.__mro__:
        if "__slots__" in vars(base):
            for name, slot in vars(base).items():
                if isinstance(slot, MemberDescriptorType):
                    with suppress(AttributeError):  # the slot is empty
                        found[name] = slot.__get__(value)
    return found


def variables_of(value: Any) -> dict[str, Any]:
    """Return the attributes of an object, and the values that code carries with it.

    These are the closure and the defaults of a function, the object of a method, and the arguments
    of a partial. Of a class or a module, the names that Python adds are left out.
    """
    kind, found = type(value), attributes_of(value)
    if kind is FunctionType:
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable has no value yet
                found[name] = cell.cell_contents
        return found | {"__defaults__": value.__defaults__, "__kwdefaults__": value.__kwdefaults__}
    if kind is CellType:
        with suppress(ValueError):
            return {"cell_contents": value.cell_contents}
    if kind is MethodType:
        return {"__self__": value.__self__, "__func__": value.__func__}
    if issubclass(kind, functools.partial):
        return found | {"func": value.func, "args": value.args, "keywords": value.keywords}
    if issubclass(kind, type) and issubclass(value, Optimizer):
        found.pop("step", None)  # torch may wrap it as late as in the first `zero_grad()`
    if issubclass(kind, (type, ModuleType)):
        return {name: part for name, part in found.items() if not str(name).startswith("__")}
    return found


def as_dict(variables: Any) -> dict[str, Any]:
    """Return the dictionary behind a result of `vars`, which is a mere view for a class."""
    found: dict[str, Any] = variables
    return gc.get_referents(found)[0] if type(variables) is MappingProxyType else found


def has_slots(kind: type) -> bool:
    """Return whether `vars` does not show all attributes of the objects of a class."""
    return not kind.__dictoffset__ or any(vars(base).get("__slots__") for base in kind.__mro__)


def is_options(kind: type) -> bool:
    """Return whether a class is a namespace or a dataclass, as scripts use them for options."""
    is_record = issubclass(kind, (Namespace, SimpleNamespace)) or is_dataclass(kind)
    return is_record and not has_slots(kind)


def callbacks_of(value: Any) -> list[Any]:
    """Return the callbacks of a `Fabric`, which are the only values of the script in it."""
    return list(value._callbacks) if type(value).__module__ in _FABRICS else []


# ---------------------------------------------------------------- subclasses of a framework

_OF_EACH_MODULE = frozenset({*vars(nn.Module()), "_compiled_call_impl"}) - {"training"}
_STORE_ATTR = dis.opmap["STORE_ATTR"]
_assigned: WeakKeyDictionary[type, tuple[frozenset[str], frozenset[str]]] = WeakKeyDictionary()
"""The results of `_assigned_by`. FSDP2 makes classes that must not outlive their call."""


def names_of_framework(owner: Any, frameworks: tuple[str, ...]) -> frozenset[str]:
    """Return the attributes of an object that belong to its base classes, and not to the script.

    An attribute belongs to a framework if the code of the framework's class assigns it. The adapter
    restores those that matter. But a public value that only the constructor assigns is a setting,
    which a script may change.
    """
    found = _OF_EACH_MODULE if isinstance(owner, nn.Module) else frozenset()
    for base in type(owner).__mro__:
        if belongs_to(base, frameworks):
            first, later = _assigned_by(base)
            values = attributes_of(owner)
            found |= later | {
                name
                for name in first & values.keys()
                if name.startswith("_") or not is_value(values[name], max_bytes=4096)
            }
    # Lightning keeps the hyperparameters of the script under this name.
    return found - {"training", "_hparams"}


def _assigned_by(kind: type) -> tuple[frozenset[str], frozenset[str]]:
    """Return the attributes that the constructor of a class assigns, and those of its methods."""
    if kind not in _assigned:
        first, later = set[str](), set[str]()
        for name, member in vars(kind).items():
            function = member.fset if isinstance(member, property) else member
            if isinstance(function, FunctionType):
                code = getattr(inspect.unwrap(function), "__code__", function.__code__)
                (first if name == "__init__" else later).update(_assigned_in(code))
        _assigned[kind] = frozenset(first), frozenset(later)
    return _assigned[kind]


def _assigned_in(code: CodeType) -> Iterator[str]:
    """Yield the name in each statement of the form `self.name = ...`."""
    instructions = dis.get_instructions(code) if _STORE_ATTR in code.co_code[::2] else ()
    for load, store in pairwise(i for i in instructions if i.opcode != dis.EXTENDED_ARG):
        # One instruction can load two variables.
        target = load.argval[-1] if type(load.argval) is tuple and load.argval else load.argval
        if store.opcode == _STORE_ATTR and target == "self":
            yield store.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _assigned_in(constant)
