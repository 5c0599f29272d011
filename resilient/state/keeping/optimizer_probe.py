"""Names the values of an optimizer that a restore does not reach, at the commit that changes them.

These are the attributes that optimizer_attributes.py leaves out, and the values that the own
`state_dict()` of the optimizer takes from a closure, a global variable, a class or a parameter.

That method never runs, because it may copy, gather or change all of the state. **The names in its
code show what it can read,** and a `Mark` shows each change there. What no mark can show, such as
the memory of C++, is named after each restore. All of this only chooses a line.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

from torch import nn

from resilient.state.objects.attributes import STEP_COST
from resilient.state.objects.marks import MAX_COMPARED, Mark, glance_at, is_same
from resilient.state.objects.optimizers import ProtectedOptimizer
from resilient.state.objects.registry import ProtectedObjects
from resilient.state.objects.walk import CODE, Classifier, elements_of, variables_of
from resilient.torch_private.tensors import state_dict_hooks

_ADVICE = "If this is state, keep it in numbers and tensors of the optimizer, or protect it itself"
_STATELESS = {"torch", "numpy", "resilient", *sys.stdlib_module_names} - {"__main__"}


def _is_followed(module: Any) -> bool:
    """Return whether the code of the module with this name may have state of an optimizer."""
    return str(module).partition(".")[0] not in _STATELESS


def _instructions_in(code: CodeType) -> Iterator[dis.Instruction]:
    for instruction in dis.get_instructions(code):
        is_code = isinstance(instruction.argval, CodeType)
        yield from _instructions_in(instruction.argval) if is_code else (instruction,)


class _Reach:
    """The variables that the `state_dict()` of an optimizer, and all that it calls, can read.

    Attributes:
        places: each holder of such variables after its path, and before their names. None: all.
        words: the attributes and the strings in this code. Any object may have such an attribute.
        native: the functions in C++ that it calls.
    """

    def __init__(self, optimizer: Any) -> None:
        self.places: list[tuple[str, Any, set[str] | None]] = []
        self.words: set[str] = set()
        self.native: list[str] = []
        self._attributes = {"state_dict", "__call__", "__wrapped__"}
        seen: dict[int, Any] = {}
        todo, objects = [optimizer, *state_dict_hooks(optimizer)], []
        while todo:
            for value in todo:
                if id(value) not in seen:
                    seen[id(value)] = value
                    todo += self._enter(value, objects)
            named = (found[name] for found in objects for name in self._attributes & found.keys())
            todo = [value for value in named if id(value) not in seen]

    def _enter(self, value: Any, objects: list[dict[str, Any]]) -> list[Any]:
        """Return what follows from a value. Put into `objects` what follows only by its name."""
        kind, variables = type(value), variables_of(value)
        if issubclass(kind, (type, ModuleType)):
            if _is_followed(value.__module__ if issubclass(kind, type) else value.__name__):
                self.places.append((value.__name__, value, self.words))
                objects.append(dict(vars(value)))
            return list(value.__bases__) if issubclass(kind, type) else []
        if kind is FunctionType and _is_followed(value.__globals__.get("__name__")):
            return [*variables.values(), *self._read_code(value)]
        if kind is BuiltinFunctionType and _is_followed(value.__module__ or "builtins"):
            self.native.append(f"the state behind {value.__name__}()")
        if issubclass(kind, CODE):
            return list(variables.values())
        if kind in (property, staticmethod, classmethod):
            return [value.fget if kind is property else value.__func__]
        if kind is str:
            self.words.add(value)
        objects.append(variables)
        return [kind, *elements_of(value)[:MAX_COMPARED]]

    def _read_code(self, function: FunctionType) -> Iterator[Any]:
        names, module = set[str](), function.__globals__
        self.places.append((function.__name__, function, None))
        self.places.append((module.get("__name__", ""), module, names))
        for instruction in _instructions_in(function.__code__):
            operation, argument = instruction.opname, instruction.argval
            if operation == "LOAD_GLOBAL":
                names.add(argument)
                argument = module.get(argument)
            elif instruction.opcode in dis.hasname:
                self._attributes.add(argument)
            elif instruction.opcode not in dis.hasconst:
                continue
            yield sys.modules.get(argument) if operation == "IMPORT_NAME" else argument


class OptimizerProbe:
    """Watches one restored optimizer, in one call of the train function."""

    def __init__(self, entry: ProtectedOptimizer, registry: ProtectedObjects) -> None:
        attributes, self._name = entry.attributes, entry.name
        self._reach, self._left_out = _Reach(attributes.optimizer), dict(attributes.left_out)
        for path, value in self._left_out.items():
            if type(value) is FunctionType and _is_followed(value.__globals__.get("__name__")):
                self._reach.places.append((path, value, None))
        self._first, self._named = self._read(registry), set[str]()
        modules = (value for value in registry.objects.values() if isinstance(value, nn.Module))
        kept = [*registry.objects.values(), *registry.replicated(), *entry.tensors().values()]
        kept += (part for module in modules for part in module.modules())
        kept += (part for part in attributes.anchors.values() if id(part) in attributes.filled)
        self._classifier = Classifier().variant(frameworks=["torch.distributed"])
        self._classifier.set_protected(kept if self._first else [])
        marks = ((path, Mark(value, self._classifier, path)) for path, value in self._first.items())
        self._marks = {path: mark for path, mark in marks if mark.cost or mark.blind_spots}
        large = (path for path, mark in self._marks.items() if mark.cost > STEP_COST)
        self._glances = {path: self._glance_at(self._first[path]) for path in large}

    def _read(self, registry: ProtectedObjects) -> dict[str, Any]:
        """Return the current values by path. A script may replace parameters, so none is kept."""
        found, words = dict(self._left_out), self._reach.words
        parameters = registry.parameters.items() if words else ()
        for path, holder, names in self._reach.places + [
            (k, vars(p), words) for k, p in parameters
        ]:
            variables = holder if type(holder) is dict else variables_of(holder)
            for name in variables if names is None else variables.keys() & names:
                key = f"{path}.{name}"
                while found.setdefault(key, variables[name]) is not variables[name]:
                    key += "'"  # two functions may have the same name
        return found

    def _glance_at(self, value: Any) -> Any:
        return glance_at(value, lambda part: self._classifier.classify(part).is_entered)

    def _has_changed(self, path: str, value: Any) -> bool:
        if not is_same(self._first.get(path), value):
            return True
        if path in self._glances:
            return bool(self._glances[path] != self._glance_at(value))
        mark = self._marks.get(path)
        return mark is not None and (
            isinstance(value, Iterator) or mark.has_changed(may_wait=False)
        )

    def changes(self, registry: ProtectedObjects) -> list[str]:
        """Return a line if values have changed that no line has named. This waits for no device."""
        now = self._read(registry)
        unnamed = sorted((self._first.keys() | now.keys()) - self._named)
        if not (changed := [path for path in unnamed if self._has_changed(path, now.get(path))]):
            return []
        self._named.update(changed)
        for path in changed:  # an old value may be large
            self._first.pop(path, None), self._marks.pop(path, None)
        return [
            f"a fault does not restore {', '.join(changed[:5])}, which the training changes, and "
            f"which {self._name} uses. {_ADVICE}"
        ]

    def blind_spots(self) -> list[str]:
        """Return a line if `changes` could have missed a change."""
        paths = [*self._reach.native, *self._glances]
        for path, mark in self._marks.items():
            paths += [path] if mark.is_on_device else mark.blind_spots
        text = f"is as the set-up has made it, because no step can compare it. {_ADVICE}"
        return [f"{', '.join(sorted(set(paths))[:5])} {text}"] if paths else []
