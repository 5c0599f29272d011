"""Keeps what a protected module has besides its tensors: attributes, modes and metrics."""

import functools
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from operator import attrgetter
from types import FunctionType
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from resilient.core.state.objects.attributes import Attributes, Key, Surroundings, of_zero
from resilient.core.state.objects.marks import is_same
from resilient.core.state.objects.plain_object import PlainObject
from resilient.core.state.objects.walk import (
    ATOMS,
    MODELS,
    belongs_to,
    is_class_of_script,
    is_constant,
    names_of_framework,
)
from resilient.core.state.objects.writing import DELETED
from resilient.core.torch_private.ddp import wrappers_in
from resilient.core.torch_private.tensors import (
    derived_attributes,
    forward_hooks,
    is_dtensor,
    module_dicts,
    parameters_in,
    pruning_hooks,
    submodules,
)

_OF_TORCH = ("_dynamo", "_fsdp", "_ddp", "_is_", "_has_", "_local_tensor", "_spec")
"""The beginnings of the attributes that torch and the frameworks give to a parameter."""

_OF_SAVING = frozenset({"architectures", "dtype"})  # `save_pretrained` notes these in the config
_OF_SAVED_MODULES = ("_weight_conversions",)  # it also changes how the names of weights were read


_ORDER = "(order)"  # the field with the order of the parameters in the submodules


class ModuleAttributes(Attributes):
    """The attributes of a module and its submodules, `requires_grad`, and the states of metrics.

    The attributes that a script gives to the parameters, to the classes of its modules and to a DDP
    module around them count, too.

    All attributes with the same name are one field, with the values by submodule. So a field is the
    same for all stages of a pipeline. The changed attributes of a library's modules, which are
    usually caches, have a limit. So have those that the script has marked as handled.

    Args:
        taken: the ids of modules whose attributes another object keeps.
    """

    def __init__(self, module: nn.Module, taken: Iterable[int] = ()) -> None:
        super().__init__({})
        self._module, self._taken = module, set(taken)
        self._further: dict[str, Any] = {}  # the owners that are no submodules
        self.metrics = {
            f"{path}.metric_state".lstrip("."): PlainObject(
                part,
                [*part.metric_state, "_update_count"],  # type: ignore[misc]
            )
            for path, part in submodules(module).items()
            if hasattr(type(part), "metric_state")
        }
        self._find_parts()
        self._first_order = self._read_order()
        self._first_trained = {path: param.requires_grad for path, param in self._params.items()}

    def _find_parts(self) -> None:
        parts = submodules(self._module).items()
        self.owners = {k: v for k, v in parts if not isinstance(v, DistributedDataParallel)}
        self._params = dict(parameters_in(self._module))
        tables = ((path, module_dicts(owner)[0]) for path, owner in self.owners.items())
        self._tables = {path: table for path, table in tables if isinstance(table, dict)}
        self._seen_names: list[str] = []
        self._order: dict[str, list[str]] = {}  # where it differs from the first one
        self._seen_trained: list[bool] = []
        self._trained: dict[str, bool] = {}  # where it differs from the first value

    def _read_order(self) -> dict[str, list[str]]:
        """Return the names of the parameters of each submodule. Pruning moves one to the end, which
        changes the order of a sum such as that of `clip_grad_norm_`."""
        tables = self._tables.items()
        return {path: [name.removesuffix("_orig") for name in table] for path, table in tables}

    def _follow_owners(self) -> None:
        parts = submodules(self._module)
        kinds = (base for kind in dict.fromkeys(map(type, parts.values())) for base in kind.__mro__)
        further: dict[str, Any] = {f"({k.__name__})": k for k in kinds if is_class_of_script(k)}
        further |= wrappers_in(parts)
        if not self._surroundings.has_shards:  # a tied parameter has one path
            further |= dict(
                {id(param): (path, param) for path, param in self._params.items()}.values()
            )
        self._further = further
        self.owners |= further
        self._classifier = self._classifier.variant(further.values())
        super()._follow_owners()

    def begin(self, name: str, surroundings: Surroundings) -> None:
        super().begin(name, surroundings)
        for key, metric in self.metrics.items():
            metric.begin(f"{name}.{key}", surroundings)

    def _ignored_in(self, owner: Any) -> frozenset[str]:
        if not isinstance(owner, nn.Module):
            return _OF_SAVING if belongs_to(type(owner), MODELS) else frozenset()
        if id(owner) in self._taken or belongs_to(type(owner), ["torch._dynamo"]):
            return frozenset(vars(owner)) - {"training"}
        states: Any = owner.metric_state if hasattr(type(owner), "metric_state") else ()
        states = [*states, *of_zero(owner), *_OF_SAVED_MODULES]
        return names_of_framework(owner, self._frameworks).union(states, derived_attributes(owner))

    def _select(self, path: str, variables: dict[str, Any]) -> dict[str, Any]:
        owner, found = self.owners[path], super()._select(path, variables).items()
        if path in self._further:
            return {name: value for name, value in found if not _is_bookkeeping(owner, name)}
        if id(owner) in self._taken:  # also those that it has got since `begin`
            return {name: value for name, value in found if name == "training"}
        # It may have been pruned since `begin`; see pruning.py.
        tensors = (name for name, value in found if isinstance(value, Tensor))
        pruned = isinstance(owner, nn.Module) and {*tensors} and pruning_hooks(owner)
        return {name: value for name, value in found if not pruned or name not in pruned}

    def follow_module(self) -> None:
        """Watch the submodules and the parameters that the module has now."""
        self._find_changes()
        before = self.owners
        self._find_parts()
        self._follow_owners()
        new = {path for path, owner in self.owners.items() if before.get(path) is not owner}
        if self.has_committed:
            for path in new - self._further.keys():
                if type(before.get(path)) is not type(self.owners[path]):
                    self.replaced[self.path_of((path, ""))] = self.owners[path]
        (baseline := self._baseline).follow(self._holders())
        # Only a constant can be compared with that of the submodule which was there before.
        now = {key: value for key, value in self._baseline.read().items() if key[0] in new}
        for key in [key for key in self._first if key[0] in new and key not in now]:
            del self._first[key]
        mutable = {key: value for key, value in now.items() if not is_constant(value)}
        baseline.first |= mutable
        baseline.changed = {key: None for key in baseline.changed if key[0] not in new}
        baseline.follow(self._holders())
        self._watch(mutable)

    def _restored_values(self) -> dict[Key, Any]:
        values = super()._restored_values()
        # A mode that has returned to its first value would else stay in each record.
        for key, value in list(values.items()):
            if type(value) in ATOMS and is_same(self._first.get(key, DELETED), value):
                del self._baseline.changed[key]
                del values[key]
        return values

    def _has_limit(self, key: Key, value: Any) -> bool:
        return not self._is_of_script(key) or self._is_handled(key)

    def _is_of_script(self, key: Key) -> bool:
        owner = self.owners[key[0]]
        kinds = (owner if isinstance(owner, type) else type(owner)).__mro__
        # Torch's layers and namespaces have no caches, unless a framework with shards adds some.
        first = next(kind for kind in kinds if not belongs_to(kind, ["torch.distributed"]))
        is_bare = belongs_to(first, ["torch.nn.modules", "argparse", "types"])
        return any(map(is_class_of_script, kinds)) or (
            is_bare and not self._surroundings.has_shards
        )

    def _name_of(self, key: Key) -> str:
        return f"{self.name}.{key[1]}"

    def _is_uncopyable(self, tensor: Tensor) -> bool:
        return is_dtensor(tensor) or super()._is_uncopyable(tensor)

    def _field_path_of(self, key: Key) -> str:
        return f"{self.name}.{key[1]}.{key[0]}"

    def _is_flag(self, name: str, value: Any) -> bool:
        return name.startswith("_") or "cache" in name

    def _fields_of(self, values: Mapping[Key, Any]) -> dict[str, Any]:
        fields: dict[str, dict[str, Any]] = {}
        for (path, name), value in values.items():
            fields.setdefault(name, {})[path] = value
        return fields

    def _attributes_in(self, fields: Mapping[str, Any]) -> dict[Key, Any]:
        return {(path, name): v for name, values in fields.items() for path, v in values.items()}

    def read(self) -> dict[str, Any]:
        seen = list(map(attrgetter("requires_grad"), self._params.values()))
        if seen != self._seen_trained:
            now = zip(self._params, seen, strict=True)
            self._trained = {k: flag for k, flag in now if flag != self._first_trained.get(k)}
            self._seen_trained = seen
        if (names := [*chain.from_iterable(self._tables.values())]) != self._seen_names:
            orders, first = self._read_order().items(), self._first_order
            self._order = {k: new for k, new in orders if _is_permutation(first.get(k, new), new)}
            self._seen_names = names
        fields = super().read() | {key: metric.read() for key, metric in self.metrics.items()}
        further = {"requires_grad": self._trained, _ORDER: self._order}
        return fields | {field: value for field, value in further.items() if value}

    def write(self, values: dict[str, Any]) -> None:
        values = dict(values)
        for key, metric in self.metrics.items():
            metric.write(values.pop(key, {}))
        for path, flag in (self._first_trained | values.pop("requires_grad", {})).items():
            if path in self._params and self._params[path].requires_grad != flag:
                self._params[path].requires_grad_(flag)
        wanted = self._first_order | values.pop(_ORDER, {})
        for path, order in self._read_order().items():
            if _is_permutation(order, wanted.get(path, order)):
                names = dict(zip(order, table := self._tables[path], strict=True))
                table.update({names[name]: table.pop(names[name]) for name in wanted[path]})
        super().write(values)


def _is_permutation(first: list[str], now: list[str]) -> bool:
    return first != now and sorted(first) == sorted(set(now))


@functools.cache
def _names_of_ddp() -> frozenset[str]:
    """Return the names that the methods of DDP use, and those that each module has."""
    methods = (method for base in DistributedDataParallel.__mro__ for method in vars(base).values())
    names = set(vars(nn.Module()))
    for method in methods:
        while isinstance(method, FunctionType):
            names.update(method.__code__.co_names)
            method = vars(method).get("__wrapped__")
    return frozenset(names)


def _is_bookkeeping(owner: Any, name: str) -> bool:
    """Return whether Python or torch has given an attribute to a class, a parameter or DDP."""
    if isinstance(owner, DistributedDataParallel):
        # After a forward pass without gradients, DDP skips its next broadcast of the buffers.
        is_state = name == "require_forward_param_sync" and next(owner.buffers(), None) is not None
        return name in _names_of_ddp() and not is_state
    return name.startswith("__" if isinstance(owner, type) else _OF_TORCH)


def watch_hooks(modules: Iterable[nn.Module]) -> Callable[[], bool]:
    """Return a function for `Surroundings.has_new_hooks`. The runtime's own hooks do not count."""
    parts = [part for module in modules for part in module.modules()]
    dicts = [hooks for part in parts for hooks in forward_hooks(part)]

    def count_hooks() -> int:
        hooks = (hook for hooks in filter(None, dicts) for hook in hooks.values())
        return sum(not belongs_to(hook, ["resilient"]) for hook in hooks)

    first = count_hooks()
    return lambda: count_hooks() > first
