"""Finds all objects that the loop of a script can reach, and gives each of them a path.

The walk begins at the variables of the script. It follows attributes, elements, closures and
classes, and the global variables of each module of the script that it meets. The same setup gives
the same paths in each process, so a path can stand for its object in a checkpoint.

The walk does not enter what serves only this process: a logger, a file, a thread, an object of a
library that holds one of these, and whatever a library keeps in its own global variables.
"""

import functools
import os
import random
import sys
from argparse import Namespace
from collections import ChainMap, UserDict, UserList, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from configparser import RawConfigParser
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.distributions import Distribution
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.quasirandom import SobolEngine
from torch.utils.data import Dataset, IterableDataset, Sampler

from resilient.core.builtin_types import DICTS
from resilient.core.imports import is_of_framework, is_script_module
from resilient.core.state.objects.bytecode import names_in, rebound_by
from resilient.core.state.objects.left_out import LOGGERS, is_handle
from resilient.core.state.objects.marks import is_array, is_file_or_constant, size_of
from resilient.core.state.objects.paths import MAIN
from resilient.core.state.objects.walk import (
    ATOMS,
    CODE,
    CONTAINERS,
    FRAMEWORKS,
    MAX_OPENED,
    MODELS,
    NUM_SAMPLED,
    PLATFORM,
    Classifier,
    Fate,
    as_dict,
    attributes_of,
    base_of,
    belongs_to,
    callbacks_of,
    is_class_of_script,
    is_constant,
    is_flat,
    is_of_platform,
    length_of,
    names_of_framework,
    sampled_parts,
    variables_of,
)
from resilient.core.torch_private.ddp import wrappers_in
from resilient.core.torch_private.tensors import (
    derived_attributes,
    global_hooks,
    hook_tables,
    module_buffers,
    module_dicts,
    parameters_in,
    submodules,
    tensor_hooks,
)

MAX_NODES = 30_000
"""The walk from the variables ends after so many objects, and so does that from the protected
objects. It goes by levels, so it leaves out the deepest ones."""

_OWN = ("resilient", "resilient_run")
_CLOSED = (*FRAMEWORKS, *MODELS, "torch._dynamo", "torch.nn.parallel")
_OPEN_OF_PLATFORM = (
    *(Namespace, SimpleNamespace, UserDict, UserList, ChainMap, RawConfigParser),
    *(LRScheduler, Dataset, Sampler, torch.amp.GradScaler, Distribution, SobolEngine),
)
"""The other objects of Python and torch, such as a profiler, are handles of the process."""

_WITH_CLOSED_FUNCTIONS = PLATFORM.union(_OWN, _CLOSED, LOGGERS)


@dataclass(eq=False, slots=True)
class Node:
    """An object that the loop can reach.

    Attributes:
        path: a name, and the key of each further part after a dot.
        holder: the object in which the walk has found it.
        is_of_library: the nearest object around it, or the object itself, has a library's class.
        is_data: it is a part of a dataset.
        is_sample: its path does not find it again, because it is in a set, or is one of a few
            elements that stand for a very long container.
        is_declared: the `state_dict()` of a protected object looks after it.
        variables: the object whose variables can change, if there is one.
        ignored: the names of those that others look after.
        has_content: its elements or its memory can change.
        num_bytes: the size of the arrays and tensors in it.
    """

    path: str
    value: Any
    holder: Node | None = None
    is_of_library: bool = False
    is_data: bool = False
    is_sample: bool = False
    is_declared: bool = False
    variables: Any = None
    ignored: Collection[str] = ()
    has_content: bool = False
    num_bytes: int = 0


@dataclass
class Roots:
    """The beginnings of a walk.

    Attributes:
        variables: of the frames of the script, each after its name.
        namespaces: the global variables of these frames.
        codes: of these frames.
        inner: what the protected objects hold, but do not restore; each after its path.
        declaring: the protected objects with a `state_dict()`, by name.
        named: other protected objects by name. Only a reference to them can be restored.
        classifier: knows the objects that are restored in another way.
    """

    variables: list[tuple[str, Any]] = field(default_factory=list)
    namespaces: list[dict[str, Any]] = field(default_factory=list)
    codes: list[CodeType] = field(default_factory=list)
    inner: list[tuple[str, Any]] = field(default_factory=list)
    declaring: Mapping[str, Any] = field(default_factory=dict)
    named: Mapping[str, Any] = field(default_factory=dict)
    classifier: Classifier = field(default_factory=Classifier)


class Reach:
    """The result of one walk.

    Attributes:
        nodes: by the id of their object, with each holder before its parts.
        functions: those of the script.
    """

    def __init__(self, roots: Roots) -> None:
        self.nodes: dict[int, Node] = {}
        self.functions: list[FunctionType] = []
        self._edges: dict[str, Node] = {}  # by the path of a holder and a key
        self._todo: deque[Node] = deque()
        self._hashing: deque[Node] = deque()  # the sets and dicts that `_add_hashed` has to see
        self._variables_in = functools.cache(_variables_in)
        self._limit = MAX_NODES
        self._classify = roots.classifier.classify
        generators = (getattr(one, "__self__", None) for one in (random.seed, numpy.random.rand))
        own = *generators, torch.default_generator, os.environ, sys.argv, sys.path, sys.modules
        self._of_process = set(map(id, own))
        declaring = {
            self._add(None, name, value, is_entered=False): value
            for name, value in roots.declaring.items()
        }
        for name, value in roots.variables:
            self._add(None, name, value)
        for namespace in roots.namespaces:
            self._add_namespace(namespace)
        self._walk()
        self._limit = len(self.nodes) + MAX_NODES
        # An object with a variable of its own is no private part of a protected object.
        for name, value in roots.inner:
            self._add(None, name, value)
        for node in filter(None, declaring):
            self._enter_declaring(node)
        self._walk()
        self._limit = sys.maxsize
        for name, value in roots.named.items():
            self._add(None, name, value, is_entered=False)
        self._limit = len(self.nodes) + MAX_NODES
        while self._hashing:  # these come last, because any other path is a better one
            self._add_hashed(self._hashing.popleft())
            self._walk()
        for node in reversed(self.nodes.values()):
            if node.holder is not None:
                node.holder.num_bytes += node.num_bytes

    def find(self, path: str) -> Node | None:
        """Return the object at a path, which need not be its shortest one."""
        if (node := self._edges.get(path)) is not None or "." not in path:
            return node
        above, _, key = path.rpartition(".")
        return (holder := self.find(above)) and self._edges.get(f"{holder.path}.{key}")

    def forget(self, ids: Collection[int]) -> None:
        """Release the objects with these ids."""
        self._edges = {path: one for path, one in self._edges.items() if id(one.value) not in ids}
        for node in map(self.nodes.pop, ids):
            node.value = node.variables = None

    # ------------------------------------------------------------ the walk

    def _add(
        self, holder: Node | None, key: object, value: Any, *, is_entered: bool = True
    ) -> Node | None:
        if is_constant(value) or len(self.nodes) >= self._limit:
            return None
        if issubclass(kind := type(value), ModuleType):
            return self._add_namespace(object.__getattribute__(value, "__dict__"))
        if issubclass(kind, type):
            holder, key = None, value.__qualname__
        path = str(key).replace(".", "/")
        path = path if holder is None else f"{holder.path}.{path}"
        node = self.nodes.get(id(value))
        while path in self._edges and self._edges[path] is not node:
            path += "'"
        if node is None:
            node = self.nodes[id(value)] = Node(path, value, holder)
            if holder is not None:
                node.is_of_library, node.is_data = holder.is_of_library, holder.is_data
                node.is_declared = holder.is_declared and not issubclass(kind, (*CODE, CellType))
                node.is_sample = holder.is_sample
            if is_entered:
                self._todo.append(node)
        self._edges[path] = node
        return node

    def _add_namespace(self, variables: dict[str, Any]) -> Node | None:
        if id(variables) in self.nodes or not is_module_of_script(variables.get("__name__")):
            return None
        node = self._add(None, variables["__name__"], variables, is_entered=False)
        if node is not None:
            node.variables = variables
            for name, value in list(variables.items()):
                if type(value) not in ATOMS and not str(name).startswith("__"):
                    self._add(node, name, value, is_entered=not is_imported(name, value))
        return node

    def _walk(self) -> None:
        while self._todo:
            node = self._todo.popleft()
            try:
                self._enter(node)
            except Exception:  # an odd object must not end a script that torch would run
                node.variables, node.has_content = None, False
            if node.is_declared:
                node.variables, node.has_content = None, False

    def _enter(self, node: Node) -> None:
        value, kind = node.value, type(node.value)
        if kind is CellType:
            self._add_all(node, variables_of(value).items())
            return
        ruling = self._classify(value)
        if ruling.fate in (Fate.REFERENCE, Fate.ALIAS) or id(value) in self._of_process:
            return
        if is_array(value):
            node.has_content = ruling.is_entered and self._has_own_memory(value)
            node.num_bytes = size_of(value) if node.has_content else 0
        elif issubclass(kind, (*CODE, staticmethod, classmethod)) or _is_decorator(value):
            self._enter_code(node)
        elif issubclass(kind, nn.Module):
            self._enter_module(node)
        elif issubclass(kind, (*CONTAINERS, numpy.ndarray)):
            self._enter_container(node)
        elif ruling.is_entered and self._is_open(value):
            self._enter_object(node, attributes_of(value))
        else:
            self._add_all(node, enumerate(callbacks_of(value)))

    def _is_open(self, value: Any) -> bool:
        """Return whether the attributes of an object are state of the training."""
        kind = type(value)
        if _is_closed(kind) or issubclass(kind, Optimizer) or belongs_to(kind, LOGGERS):
            return False
        if any(map(is_class_of_script, kind.__mro__)) or issubclass(kind, _OPEN_OF_PLATFORM):
            return True
        if is_of_platform(kind) or any(map(is_handle, attributes_of(value).values())):
            return False
        return id(value) not in self._variables_in(str(kind.__module__).partition(".")[0])

    def _has_own_memory(self, array: Any) -> bool:
        """Return False for a file, for a view of a protected tensor, and for a parameter that a
        framework has emptied."""
        base = array
        while isinstance(base, numpy.ndarray):
            base = base.base
        if isinstance(base, Tensor) and self._classify(base).fate is not Fate.COPIED:
            return False
        is_empty = isinstance(array, nn.Parameter) and not array.numel()
        return not is_empty and not is_file_or_constant(array)

    def _add_all(self, holder: Node, parts: Iterable[tuple[object, Any]]) -> list[Node]:
        found = (self._add(holder, key, part) for key, part in parts if type(part) not in ATOMS)
        return [node for node in found if node is not None and node.holder is holder]

    def _enter_container(self, node: Node) -> None:
        value, kind = node.value, type(node.value)
        node.has_content = issubclass(kind, (dict, list, set, deque))
        if kind.__dictoffset__:
            node.variables = value
            self._add(None, "", kind)
        if issubclass(kind, (*DICTS, set, frozenset)):
            self._hashing.append(node)
        if not issubclass(kind, (set, frozenset)):
            for part in self._add_all(node, _keyed_alike(value)):
                part.is_sample |= length_of(value) > MAX_OPENED

    def _add_hashed(self, node: Node) -> None:
        """Add the keys of a dict, or the elements of a set. A set has no lasting order."""
        base, length = base_of(type(node.value)), length_of(node.value)
        keys = islice(base.__iter__(node.value), NUM_SAMPLED if length > MAX_OPENED else length)
        parts = [
            (f"<key {place}>", key)
            for place, key in enumerate(keys)
            if not is_flat(key) and self._classify(key).fate not in (Fate.REFERENCE, Fate.ALIAS)
        ]
        for part in self._add_all(node, (item for item in parts if id(item[1]) not in self.nodes)):
            part.is_sample |= length > MAX_OPENED or base in (set, frozenset)

    def _enter_object(self, node: Node, attributes: Mapping[str, Any]) -> None:
        kind = type(node.value)
        node.variables = node.value
        is_own = any(map(is_class_of_script, kind.__mro__))
        node.is_of_library = not is_own and (node.is_of_library or not is_of_platform(kind))
        node.is_data |= issubclass(kind, Dataset) and not issubclass(kind, IterableDataset)
        self._add(None, "", kind)
        self._add_all(node, (item for item in attributes.items() if item[0] not in node.ignored))

    def _enter_module(self, node: Node) -> None:
        module, kind = node.value, type(node.value)
        attributes = attributes_of(module)
        if belongs_to(kind, _CLOSED) and not belongs_to(kind, ("torchmetrics", *MODELS)):
            node.ignored = attributes.keys() - {"training"}
        else:
            others = tuple(name for name in FRAMEWORKS if name != "torchmetrics")
            node.ignored = names_of_framework(module, others).union(derived_attributes(module))
        self._enter_object(node, attributes)
        params, children = module_dicts(module)
        self._add_all(node, [*params.items(), *children.items()])
        self._add_all(node, hooks_in(("", table) for table in hook_tables(module)))
        if buffers := module_buffers(module):
            self._add(node, "<buffers>", buffers)

    def _enter_code(self, node: Node) -> None:
        code, kind = node.value, type(node.value)
        if issubclass(kind, type):
            self._enter_class(node)
        elif kind is FunctionType:
            self._enter_function(node)
        elif kind is MethodType or issubclass(kind, functools.partial):
            self._add_all(node, variables_of(code).items())
        elif kind in (staticmethod, classmethod):
            self._add(node, "__func__", code.__func__)
        elif _is_decorator(code):
            self._add(node, "__wrapped__", attributes_of(code)["__wrapped__"])
        elif not issubclass(type(owner := getattr(code, "__self__", None)), ModuleType):
            self._add(node, "__self__", owner)  # as in `note = losses.append`

    def _enter_class(self, node: Node) -> None:
        kind = node.value
        if is_class_of_script(kind) and not issubclass(kind, Enum):
            node.variables = as_dict(vars(kind))
            node.ignored = ("step",) if issubclass(kind, Optimizer) else ()  # torch wraps it late
            self._add_all(node, variables_of(kind).items())
            self._add_all(node, (("", base) for base in kind.__bases__))

    def _enter_function(self, node: Node) -> None:
        function = node.value
        module = str(function.__globals__.get("__name__"))
        node.is_of_library = not is_module_of_script(module)
        if not node.is_of_library or module.partition(".")[0] not in _WITH_CLOSED_FUNCTIONS:
            code = function.__code__
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                # A variable that only its own frame assigns is a local name of this frame.
                if (found := self._add(node, name, cell)) and name in rebound_by(code):
                    found.variables = cell
        if node.is_of_library:
            self._add(node, "__wrapped__", vars(function).get("__wrapped__"))
            return
        self.functions.append(function)
        node.variables = vars(function)
        defaults = ("__defaults__", function.__defaults__), ("__kw__", function.__kwdefaults__)
        self._add_all(node, [*vars(function).items(), *defaults])
        self._add_namespace(function.__globals__)
        for name in sorted(names_in(function.__code__) & sys.modules.keys()):  # a local import
            self._add(None, name, sys.modules[name])

    def _enter_declaring(self, node: Node) -> None:
        """Add the attributes of a protected object that its `state_dict()` certainly leaves out.

        Its `load_state_dict()` may prepare a file or an iterator, and then decides about all
        attributes that it touches.
        """
        kind, attributes = type(node.value), attributes_of(node.value)
        node.ignored = attributes.keys()
        if any(map(is_class_of_script, kind.__mro__)) and not _is_closed(kind):
            has_handle = any(
                is_handle(part) or hasattr(type(part), "__next__") for part in attributes.values()
            )
            methods = "state_dict", "tensors", *(["load_state_dict"] if has_handle else [])
            if {"__dict__", "vars"}.isdisjoint(used := _names_used_by(kind, methods)):
                node.ignored = used
                self._enter_object(node, attributes)
        self._add(None, "", kind)
        declared = (item for item in attributes.items() if item[0] in node.ignored)
        for part in self._add_all(node, declared):
            part.is_declared = not issubclass(type(part.value), CODE)


def is_module_of_script(name: object) -> bool:
    """Return whether the global variables of a module are values of the script."""
    if not isinstance(name, str) or name.partition(".")[0] in _OWN:
        return False
    return name == MAIN or (is_script_module(name) and not is_of_framework(name))


def tables_of_hooks(objects: Mapping[str, Any]) -> Iterator[tuple[str, dict[int, Any]]]:
    """Yield the tables with the hooks of some modules, of their parameters and of some optimizers,
    and those for all modules. Each comes after the path of its owner."""
    for name, value in objects.items():
        if isinstance(value, Optimizer):
            yield from ((name, table) for table in hook_tables(value))
        elif isinstance(value, nn.Module):
            parts = submodules(value, name)
            for path, owner in (parts | wrappers_in(parts)).items():
                yield from ((path, table) for table in hook_tables(owner) if table)
            for path, param in parameters_in(value):
                yield from ((f"{name}.{path}", table) for table in tensor_hooks(param) if table)
    yield from (("nn.Module", table) for table in global_hooks())


def hooks_in(tables: Iterable[tuple[str, Mapping[int, Any]]]) -> Iterator[tuple[str, Any]]:
    """Yield the hooks in some tables with their paths. The keys differ between two calls."""
    for path, table in tables:
        for hook in list(table.values()):
            name = (
                hook.__name__ if type(hook) in (FunctionType, MethodType) else type(hook).__name__
            )
            yield f"{path}.<hooks>.{name}".lstrip("."), hook


def _keyed_alike(container: Any) -> Iterable[tuple[str | int, Any]]:
    """Return `sampled_parts` with keys that are the same in each process, unlike a key `id(x)`."""
    parts = enumerate(sampled_parts(container))
    return ((key if type(key) is str else place, part) for place, (key, part) in parts)


def _is_decorator(value: Any) -> bool:
    """Return whether an object only wraps a function, as the result of `functools.cache` does."""
    kind = type(value)
    return is_of_platform(kind) and callable(value) and "__wrapped__" in attributes_of(value)


def _is_closed(kind: type) -> bool:
    """Return whether a framework keeps its bookkeeping in the objects of a class."""
    return any(belongs_to(base, _CLOSED) for base in kind.__mro__)


def _variables_in(package: str) -> set[int]:
    """Return the ids of the global variables of a package."""
    modules = (one for name, one in list(sys.modules.items()) if name.partition(".")[0] == package)
    tables = (vars(module) for module in modules if type(module) is ModuleType)
    return {id(value) for table in tables for value in list(table.values())}


def is_imported(name: str, value: Any) -> bool:
    """Return whether a global variable is a container that the script has imported from a library,
    such as the counters of the compiler."""
    if not issubclass(type(value), (dict, list, set)):
        return False
    if (key := (name, id(value))) not in _imported:
        _imported[key] = any(
            type(module) is ModuleType
            and vars(module).get(name) is value
            and not is_module_of_script(vars(module).get("__name__"))
            for module in list(sys.modules.values())
        )
    return _imported[key]


_imported: dict[tuple[str, int], bool] = {}


def _names_used_by(kind: type, methods: Iterable[str]) -> frozenset[str]:
    """Return all names in some methods of a class, and in the methods that these name."""
    found, todo = set(methods), list(methods)
    for name in todo:
        for base in kind.__mro__:
            member = vars(base).get(name)
            function = member.fget if isinstance(member, property) else member
            while isinstance(code := getattr(function, "__code__", None), CodeType):
                todo += (new := names_in(code) - found)
                found |= new
                function = getattr(function, "__wrapped__", None)
    return frozenset(found)
