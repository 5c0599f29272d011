"""Finds the values of an optimizer that a restore does not reach, so that left_out.py watches them.

These are the attributes that optimizer_attributes.py leaves out, and the values that the own
`state_dict()` of the optimizer takes from a closure, a global variable, a class or a parameter.

That method never runs, because it may copy, gather or change all of the state. **The names in its
code show what it can read.** This is a guess, which only chooses a line. Code that uses
`globals()` or a module as a whole may compute a name, so all variables of this module count.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator
from itertools import pairwise
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

from resilient.state.objects.marks import MAX_COMPARED
from resilient.state.objects.optimizers import ProtectedOptimizer
from resilient.state.objects.walk import CODE, PLATFORM, elements_of, variables_of
from resilient.torch_private.tensors import state_dict_hooks

# Python fills these by itself. Since 3.14, it computes annotations when they are first read.
_OF_PYTHON = "__builtins__", "__warningregistry__", "__annotations__", "__annotations_cache__"


def _is_followed(module: Any) -> bool:
    """Return whether the code of the module with this name may have state of an optimizer."""
    return (package := str(module).partition(".")[0]) not in PLATFORM and package != "resilient"


def _is_followed_function(value: Any) -> bool:
    return type(value) is FunctionType and _is_followed(value.__globals__.get("__name__"))


def _instructions_in(code: CodeType) -> Iterator[dis.Instruction]:
    for instruction in dis.get_instructions(code):
        is_code = isinstance(instruction.argval, CodeType)
        yield from _instructions_in(instruction.argval) if is_code else (instruction,)


def _opened_by(function: FunctionType) -> Iterator[dict[str, Any]]:
    """Yield the variables of each module in which a function may look up a computed name."""
    scope = function.__globals__ | variables_of(function)
    value: Any = None
    instructions = (i for i in _instructions_in(function.__code__) if i.opname != "EXTENDED_ARG")
    for instruction, following in pairwise(instructions):
        operation, name = instruction.opname, instruction.argval
        if operation in ("LOAD_GLOBAL", "LOAD_DEREF"):
            value = scope.get(name)
            if name in ("globals", "eval"):
                yield function.__globals__
        else:
            is_part = operation == "LOAD_ATTR" and type(value) is ModuleType
            value = vars(value).get(name) if is_part else None
        if type(value) is ModuleType and _is_followed(value.__name__):
            word = following.argval  # as in `module.word` or in `getattr(module, "word")`
            is_attribute = following.opname in ("LOAD_ATTR", "LOAD_METHOD") and word != "__dict__"
            if not is_attribute and not (following.opname == "LOAD_CONST" and word in vars(value)):
                yield vars(value)


class OptimizerProbe:
    """The variables outside of the saved state that an optimizer uses.

    Attributes:
        native: the functions in C++ that its `state_dict()` calls.
    """

    def __init__(self, entry: ProtectedOptimizer) -> None:
        optimizer, self._left_out = entry.attributes.optimizer, entry.attributes.left_out
        self.native: list[str] = []
        # Each holder of variables comes after its path, and before their names. None means all.
        self._places: list[tuple[str, Any, set[str] | None]] = [
            (path, value, None)
            for path, value in self._left_out.items()
            if _is_followed_function(value)
        ]
        self._words: set[str] = set()  # the attributes and the strings in the code
        self._attributes = {"state_dict", "__call__", "__wrapped__"}
        seen: dict[int, Any] = {}
        objects: list[dict[str, Any]] = []
        todo = [optimizer, *state_dict_hooks(optimizer)]
        while todo:
            for value in todo:
                if id(value) not in seen:
                    seen[id(value)] = value
                    todo += self._enter(value, objects)
            named = (found[name] for found in objects for name in self._attributes & found.keys())
            todo = [value for value in named if id(value) not in seen]
        for name, param in zip(entry.names, entry.params, strict=True) if self._words else ():
            self._places.append((name, vars(param), self._words))

    def _enter(self, value: Any, objects: list[dict[str, Any]]) -> list[Any]:
        """Return what follows from a value. Put into `objects` what follows only by its name."""
        kind, variables = type(value), variables_of(value)
        if (is_class := issubclass(kind, type)) or issubclass(kind, ModuleType):
            if _is_followed(value.__module__ if is_class else value.__name__):
                self._places.append(
                    (value.__qualname__ if is_class else value.__name__, value, self._words)
                )
                objects.append(dict(vars(value)))
            return list(value.__bases__) if is_class else []
        if _is_followed_function(value):
            return [*variables.values(), *self._read_code(value)]
        if kind is BuiltinFunctionType and _is_followed(value.__module__ or "builtins"):
            self.native.append(f"the state behind {value.__name__}()")
        if issubclass(kind, CODE):
            return list(variables.values())
        if kind in (property, staticmethod, classmethod):
            return [value.fget if kind is property else value.__func__]
        if kind is str:
            self._words.add(value)
        objects.append(variables)
        return [kind, *elements_of(value)[:MAX_COMPARED]]

    def _read_code(self, function: FunctionType) -> Iterator[Any]:
        names, module = set[str](), function.__globals__
        self._places.append((function.__name__, function, None))
        self._places.append((module.get("__name__", ""), module, names))
        self._places += ((found.get("__name__", ""), found, None) for found in _opened_by(function))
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

    def read(self) -> dict[str, Any]:
        """Return the current values by path."""
        found = dict(self._left_out)
        for path, holder, names in self._places:
            variables = holder if type(holder) is dict else variables_of(holder)
            for name in variables if names is None else variables.keys() & names:
                if name in _OF_PYTHON:
                    continue
                key = f"{path}.{name}"
                while found.setdefault(key, variables[name]) is not variables[name]:
                    key += "'"  # two functions may have the same name
        return found
