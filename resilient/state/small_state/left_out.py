"""Finds the values around the protected objects that change, although no restore reaches them.

Everything here only chooses messages. There are three kinds of such values:

* **Nothing can restore them:** the variables of closures and classes, and the attributes of
  threads, of parameters and of DDP modules. One line names each of them when it changes.
* **A `load_state_dict()` may restore them.** Only a restore shows whether it does.
* **The next step may make them again,** as a script does that registers a hook when it first needs
  it. Only the step after a restore shows whether it does. gradients.py and internals.py have
  similar cases.

So the record of a rank lists the changed paths of the last two kinds, which are called *unsaved*.
After a restore, one line names those that are still as the set-up has made them.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import chain
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from resilient.state.objects.attributes import MODELS, Attributes, AttributeWatch
from resilient.state.objects.marks import TOO_LARGE
from resilient.state.objects.optimizers import ProtectedOptimizer
from resilient.state.objects.plain import Fields, has_state_dict
from resilient.state.objects.shard import Shard, shards_in
from resilient.state.objects.values import is_plain_object
from resilient.state.objects.walk import (
    CODE,
    FRAMEWORKS,
    IS_CODE,
    PLATFORM,
    UNREADABLE,
    Classifier,
    Fate,
    Ruling,
    attributes_of,
    is_constant,
    is_of_process,
    is_of_runtime,
    script_values_in,
    variables_of,
)
from resilient.state.small_state.gradients import CarriedGradients, OpenWitnesses
from resilient.state.small_state.internals import ASSIGNED, Assignments
from resilient.state.small_state.optimizer_probe import OptimizerProbe
from resilient.state.small_state.partial_loads import PartialLoads, PartSums
from resilient.torch_private import ddp
from resilient.torch_private.tensors import (
    global_hooks,
    hook_tables,
    parameters_in,
    submodules,
    tensor_hooks,
    unwrapped,
)

IN_THREAD = "a thread or a Fabric may use it at any time"
IN_CODE = "it belongs to a function or a class"
IN_WRAPPER = "it belongs to DistributedDataParallel, and not to the module in it"
IN_PARAMETER = "only the elements of a parameter are saved"
OF_OPTIMIZER = "it is outside of the optimizer, or has more than numbers and tensors"
HOOKS = "the set-up registers other hooks"
NOT_LOADED = "its load_state_dict() has not brought its changes back"
PARTLY_LOADED = f"{NOT_LOADED} completely"
NOT_REMADE = "the first step after the restore has not changed it again"

_LIBRARIES = PLATFORM | {*FRAMEWORKS, *MODELS, "resilient", "torchtitan"}
"""The packages whose code changes its hooks and its variables only for its own bookkeeping."""

_OF_TORCH = ("_dynamo", "_fsdp", "_ddp", "_is_", "_has_", "_local_tensor", "_spec")
"""The beginnings of the attributes that torch and the frameworks give to a parameter."""


class Unsaved(NamedTuple):
    """The changed paths that a record lacks, by what could bring them back."""

    loaded: tuple[str, ...] = ()
    remade: tuple[str, ...] = ()
    gradients: tuple[str, ...] = ()
    assigned: tuple[tuple[str, str, int], ...] = ()


class LeftOutValues:
    """Watches these values in one call of the train function.

    Args:
        objects: all protected objects by name.
        kept: the attributes of these objects that are restored.
        parts: the objects inside them by path. They are restored, whoever else refers to them.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        kept: list[Attributes],
        parts: Mapping[str, Any],
        classifier: Classifier,
        optimizers: Collection[ProtectedOptimizer],
    ) -> None:
        self._objects, self._kept = objects, kept
        self._assignments = Assignments(kept, _LIBRARIES)
        restored = [owner for attributes in kept for owner in attributes.owners.values()]
        restored += [part for part in parts.values() if not issubclass(type(part), CODE)]
        restored += [part for optimizer in optimizers for part in optimizer.made_parts()]
        classifier = classifier.variant([*objects.values(), *restored])
        threads = _LeftOutWatch(_with_threads(objects, parts), classifier, _in_threads)
        classifier = classifier.variant(frameworks=(*FRAMEWORKS, *MODELS))
        declaring = {name: value for name, value in objects.items() if _declares_state(value)}
        self._declaring = _LeftOutWatch(declaring, classifier)
        self._loads = PartialLoads(declaring, classifier)
        params = _parameters_in(objects)
        self._hooks = _Hooks(objects, params)
        self._gradients = CarriedGradients(params, objects.values())
        code = [item for watch in (*kept, self._declaring) for item in watch.code()]
        code += [(name, type(value)) for name, value in objects.items()]
        with_code = classifier.with_code(_is_open)
        wrappers = _wrappers_of(objects)
        self._probes = list(map(OptimizerProbe, optimizers))
        self._watches = {
            OF_OPTIMIZER: _LeftOutWatch({"": self._probes}, classifier, _in_probes),
            IN_THREAD: threads,
            IN_CODE: _LeftOutWatch(_open_code([*code, *self._hooks.code()], with_code), with_code),
            IN_WRAPPER: _LeftOutWatch(wrappers, classifier, vars, _names_of_ddp().__contains__),
            IN_PARAMETER: _LeftOutWatch(
                params, classifier, vars, lambda key: key.startswith(_OF_TORCH)
            ),
        }
        self._expected: set[str] = set()  # the next step must change these paths again
        self._first_hooks: dict[str, list[int]] | None = None  # those of the first commit
        self.unsaved = Unsaved()

    def follow_modules(self) -> None:
        """Watch the parameters and the submodules that the objects have now."""
        params = _parameters_in(self._objects)
        self._gradients.follow(params)
        self._hooks.follow(self._objects, params)
        self._watches[IN_PARAMETER].follow(params)

    def close(self) -> None:
        self._gradients.close()
        self._assignments.close()

    @property
    def open_witnesses(self) -> OpenWitnesses:
        return self._gradients.open_witnesses

    def for_record(self) -> Unsaved:
        """Return `unsaved` with the assignments until now, because a section may make some."""
        return self.unsaved._replace(assigned=self._assignments.read())

    def commit(self) -> dict[str, str]:
        """Update `unsaved`. Return the reason for each path that the restore has lost."""
        hooks = self._hooks.read()
        self._first_hooks = hooks if self._first_hooks is None else self._first_hooks
        remade = _differing(self._hooks.first, hooks)
        code = self._watches[IN_CODE]
        if gone := {path for path in code.owners if remade and path.rpartition(".")[0] in remade}:
            code.follow({k: v for k, v in code.owners.items() if k not in gone})  # to free them
        remade.update(*(kept.remade() for kept in self._kept))
        lost, self._expected = self._expected - remade, set()
        paths = self._loaded(), remade, self._gradients.commit()
        loaded, made, gradients = (tuple(sorted(some)) for some in paths)
        self.unsaved = Unsaved(loaded, made, gradients)
        unassigned = dict.fromkeys(self._assignments.take_lost(), ASSIGNED)
        return dict.fromkeys(lost, NOT_REMADE) | unassigned

    def end_section(self) -> None:
        """Add the changes of a section to `unsaved`, because they belong to the committed step."""
        remade = _differing(self._hooks.first, self._hooks.read())
        remade.update(self.unsaved.remade, *(kept.remade() for kept in self._kept))
        loaded = tuple(sorted(self._loaded()))
        self.unsaved = self.unsaved._replace(loaded=loaded, remade=tuple(sorted(remade)))

    def _loaded(self) -> set[str]:
        return self._declaring.changed().union(*(kept.declared() for kept in self._kept))

    def part_sums(self) -> PartSums:
        """Return the checksums of the changes that a `load_state_dict()` should bring back."""
        return self._loads.changes(self.unsaved.loaded)

    def restored(self, unsaved: Unsaved, sums: PartSums) -> dict[str, str]:
        """Return the reason for each path of a restored record that has not come back."""
        self.unsaved, self._expected = unsaved, set(unsaved.remade)
        self._gradients.expect(unsaved.gradients)
        self._assignments.expect(unsaved.assigned)
        if unsaved.loaded:
            for watch in self._declaring, *self._kept:
                watch.look()
        there = self._declaring.changed().union(*(kept.changed() for kept in self._kept))
        unseen = {path: UNREADABLE.reason for probe in self._probes for path in probe.native}
        unseen |= self._watches[OF_OPTIMIZER].blind_spots() | self._watches[IN_CODE].blind_spots()
        unseen |= dict.fromkeys(self._loads.lost(sums, there), PARTLY_LOADED)
        return unseen | dict.fromkeys(set(unsaved.loaded) - there, NOT_LOADED)

    def look(self) -> None:
        """Compare exactly what a step only glances at."""
        for watch in self._declaring, *self._watches.values():
            watch.look()

    def changed(self) -> dict[str, str]:
        """Return the reason for each path that has changed, and that nothing can restore."""
        hooks = (
            _differing(self._first_hooks, self._hooks.last) if self._first_hooks is not None else ()
        )
        found = {path: text for text, watch in self._watches.items() for path in watch.changed()}
        return found | dict.fromkeys(hooks, HOOKS) | self._gradients.carried

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield a ruling for each path of `changed`."""
        return ((path, Ruling(Fate.LEFT_OUT, text)) for path, text in self.changed().items())


class _LeftOutWatch(AttributeWatch):
    """Values that nobody sets back. So their first objects are released when they have changed.

    Args:
        read: returns the values of an owner by name.
        is_ignored: returns whether to leave out the value with this name.
    """

    _MAX_WALK = 1 << 26  # a closure may reach a whole trainer, with its data

    def __init__(
        self,
        owners: Mapping[str, Any],
        classifier: Classifier,
        read: Callable[[Any], dict[str, Any]] = variables_of,
        is_ignored: Callable[[str], bool] = lambda name: False,
    ) -> None:
        super().__init__(owners)
        self._classifier, self._read, self._is_ignored = classifier, read, is_ignored
        self._begin_watch()

    def follow(self, owners: Mapping[str, Any]) -> None:
        """Compare the values of these owners with the first ones of their namesakes."""
        self._find_changes()
        self.owners = dict(owners)
        self._release({key for key in self._first if key[0] not in owners})

    def _find_all(self) -> dict[tuple[str, str], Any]:
        return {k: v for k, v in super()._find_all().items() if not self._is_ignored(k[1])}

    def blind_spots(self) -> dict[str, str]:
        """Return the reason for each path whose changes a step may miss."""
        large = {self.path_of(watched.holders[0]): TOO_LARGE for watched in self._glanced_at()}
        return large | {k: v for w in self._watched for k, v in w.mark.blind_spots.items()}

    def changed(self) -> set[str]:
        paths = super().changed() if self.owners else set()
        if old := {key for key in self._changed if not is_constant(self._first.get(key))}:
            self._release(old)
        return paths

    def _release(self, keys: set[tuple[str, str]]) -> None:
        self._first = {key: value for key, value in self._first.items() if key not in keys}
        self._watched = [w for w in self._watched if not self._first.keys().isdisjoint(w.holders)]
        self._mutated, self._code = [], {}
        self._join_marks()
        self._list_attributes()


# ---------------------------------------------------------------- who has such values


def _declares_state(value: Any) -> bool:
    """Return whether the `state_dict()` of an object decides what is restored of it."""
    is_read = isinstance(value, (nn.Module, Optimizer, GradScaler, DataLoader, Fields, Shard))
    return has_state_dict(value) and not is_read and not is_of_runtime(type(value))


def _parameters_in(objects: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return each parameter of the modules and of the optimizers under one path."""
    found: dict[int, tuple[str, Tensor]] = {}
    # The framework of a shard keeps its own things in the parameters and in their gradients.
    for name, value in () if shards_in(objects) else objects.items():
        if isinstance(value, nn.Module):
            found |= {id(param): (f"{name}.{path}", param) for path, param in parameters_in(value)}
        elif isinstance(value, Optimizer):
            params = (param for group in value.param_groups for param in group["params"])
            for index, param in enumerate(params):
                found.setdefault(id(param), (f"{name}.param.{index}", param))
    return dict(found.values())


def _wrappers_of(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the DDP modules around the protected modules or their parts, by path."""
    wrappers = {id(unwrapped(wrapper)): wrapper for wrapper in ddp.modules()}
    return {
        f"DDP({path})": wrappers[id(part)]
        for name, value in objects.items()
        if wrappers and isinstance(value, nn.Module)
        for path, part in value.named_modules(prefix=name)
        if id(part) in wrappers
    }


def _with_threads(objects: Mapping[str, Any], parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the objects of the process, and the objects that may get one at any time."""
    found = {path: part for path, part in parts.items() if is_of_process(part)}
    for name, owner in objects.items():
        if isinstance(owner, Attributes):
            found |= {f"{name}.{path}": part for path, part in owner.owners.items()}
        elif is_plain_object(owner) and not has_state_dict(owner) and not isinstance(owner, Fields):
            found[name] = owner
    return found


def _in_threads(owner: Any) -> dict[str, Any]:
    """Return the values of the script in an object of the process, or in its attributes."""
    if is_of_process(owner):
        return script_values_in(owner)
    parts = attributes_of(owner).items()
    if not any(map(is_of_process, {type(part): part for _, part in parts}.values())):
        return {}
    return {f"{key}.{k}": v for key, part in parts for k, v in script_values_in(part).items()}


def _in_probes(probes: list[OptimizerProbe]) -> dict[str, Any]:
    return {path: value for probe in probes for path, value in probe.read().items()}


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


def _package_of(code: Any) -> str:
    """Return the package of a function, a class or the class of another object."""
    while isinstance(code, (MethodType, functools.partial)):
        code = code.__func__ if isinstance(code, MethodType) else code.func
    named = code if issubclass(type(code), CODE) else type(code)
    return str(getattr(named, "__module__", "")).partition(".")[0]


def _is_open(code: Any) -> bool:
    """Return whether code may have variables of the script."""
    if isinstance(code, ModuleType) or _package_of(code) in _LIBRARIES:
        return False
    if not isinstance(code, FunctionType):
        return True
    values = variables_of(code)
    defaults = [*(values.pop("__defaults__") or ()), *(values.pop("__kwdefaults__") or {}).values()]
    has_variables = {*values, *code.__code__.co_freevars} - {"__class__"}
    is_decorated = str(code.__globals__.get("__name__")).partition(".")[0] in _LIBRARIES
    return not is_decorated and (bool(has_variables) or not all(map(is_constant, defaults)))


def _open_code(code: Iterable[tuple[str, Any]], classifier: Classifier) -> dict[str, Any]:
    """Return each of these functions, classes and hooks once, if it may have variables."""
    found: dict[int, tuple[str, Any]] = {}
    for path, value in {id(value): (path, value) for path, value in reversed(list(code))}.values():
        while classifier.classify(value) == IS_CODE and "__wrapped__" in attributes_of(value):
            value = value.__wrapped__  # the decorator of a library, such as `torch.no_grad()`
        is_class = isinstance(value, type)
        for part in value.__mro__ if is_class else [value]:
            if classifier.classify(part).is_entered:
                found.setdefault(id(part), (part.__qualname__ if is_class else path, part))
    return dict(found.values())


# ---------------------------------------------------------------- hooks


class _Hooks:
    """The hooks of the script on the modules, their parameters and the optimizers.

    Attributes:
        first, last: the first and the newest result of `read`.
    """

    def __init__(self, objects: Mapping[str, Any], params: Mapping[str, Tensor]) -> None:
        self.follow(objects, params)
        self.first = self.read()

    def follow(self, objects: Mapping[str, Any], params: Mapping[str, Tensor]) -> None:
        """Find the dictionaries in which torch keeps the hooks."""
        holders = [item for item in objects.items() if isinstance(item[1], Optimizer)]
        holders += _wrappers_of(objects).items()
        for name, value in objects.items():
            holders += submodules(value, name).items() if isinstance(value, nn.Module) else ()
        tables = [(path, table) for path, owner in holders for table in hook_tables(owner)]
        tables += [("nn.Module", table) for table in global_hooks()]
        self._paths = [path for path, _ in tables]
        self._paths += [path for path, param in params.items() for _ in tensor_hooks(param)]
        self._tables, self._params = [table for _, table in tables], list(params.values())
        self._handles: list[int] | None = None

    def read(self) -> dict[str, list[int]]:
        """Return the numbers of the hooks by path. Python loops only if there are other ones."""
        if (handles := [*chain.from_iterable(filter(None, self._all_tables()))]) != self._handles:
            self._handles = handles
            self.last: dict[str, list[int]] = {}
            for path, hooks in self._of_script():
                self.last.setdefault(path, []).extend(hooks)
        return self.last

    def code(self) -> list[tuple[str, Any]]:
        """Return the hooks, each after its path."""
        return [
            (f"{path}.{self.last[path].index(number)}", hook)
            for path, hooks in self._of_script()
            for number, hook in hooks.items()
        ]

    def _all_tables(self) -> list[dict[int, Any]]:
        return [*self._tables, *chain.from_iterable(map(tensor_hooks, self._params))]

    def _of_script(self) -> Iterator[tuple[str, dict[int, Any]]]:
        for path, table in zip(self._paths, self._all_tables(), strict=True):
            items = list(table.items()) if table else ()
            if hooks := items and {k: v for k, v in items if _package_of(v) not in _LIBRARIES}:
                yield f"{path}.<hooks>", hooks


def _differing(old: Mapping[str, list[int]], new: Mapping[str, list[int]]) -> set[str]:
    return (
        set() if old is new else {path for path in {*old, *new} if old.get(path) != new.get(path)}
    )
