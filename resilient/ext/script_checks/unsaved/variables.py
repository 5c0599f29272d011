"""Lists the variables of the script outside of its protected objects, for a `Survey`.

These are the global variables of its modules, and the arguments of the train function. Each call of
this function begins with their first values. The set-up makes its changes again, but the loop does
not repeat its steps, so its changes are lost.
"""

import functools
import os
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy
import torch

from resilient.core.imports import is_of_framework, is_script_module
from resilient.core.packages import LIBRARIES, Globals, Packages, namespace_of
from resilient.core.state.objects.walk import ATOMS, CODE, FRAMEWORKS, PLATFORM
from resilient.ext.script_checks.unsaved.survey import Variables

_OWN = ("resilient", "resilient_run")
_LIBRARIES = PLATFORM | LIBRARIES | {*FRAMEWORKS, "sentence_transformers"}
_PATCHED = ("init_process_group", "destroy_process_group")  # the job replaces these in the script


def is_of_script(value: Any) -> bool:
    """Return whether a module, a class, a function or the class of another object may have state of
    the script. The variables of a library are its own bookkeeping."""
    while isinstance(value, (MethodType, functools.partial)):
        value = value.__func__ if isinstance(value, MethodType) else value.func
    if issubclass(type(value), (ModuleType, Globals)):
        return _is_of_script(namespace_of(value).get("__name__"))
    if type(value) is FunctionType:  # a decorator copies `__module__`
        return _is_of_script(value.__globals__.get("__name__"))
    named = value if issubclass(type(value), CODE) else type(value)
    return _is_of_script(getattr(named, "__module__", None) or "builtins")


def _is_of_script(module: Any) -> bool:
    package = str(module).partition(".")[0]
    if package in _OWN or is_of_framework(package):
        return False
    return package not in _LIBRARIES or (package not in PLATFORM and is_script_module(package))


class GlobalVariables:
    """The variables of one script, for the life of the process.

    Attributes:
        left_out: the objects that are restored in another way, or on which no training depends.

    Args:
        function, arguments: the train function, and its arguments by name.
    """

    def __init__(self, function: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
        self._function, self._arguments, self._packages = function, arguments, Packages()
        methods = random.seed, numpy.random.rand
        generators = torch.default_generator, *(getattr(f, "__self__", None) for f in methods)
        self._of_process = [*generators, os.environ, sys.argv, sys.path, sys.modules]
        self.left_out: list[Any] = []
        self._roots: list[tuple[str, Any, frozenset[str]]] = []  # a scope has its first names
        # This looks into all modules, which takes long in a new fork. A spare has the time now.
        (_, home), *_ = self._packages.roots(function, arguments)
        found = _variables_in(home).items()
        self._known_own = {(k, id(one)) for k, one in found if not is_container_of_library(k, one)}

    def take_left_out(self) -> list[Any]:
        """Return the objects that a survey must not enter, and forget those of this call."""
        left_out, self.left_out = self.left_out, []
        return [*self._of_process, *left_out]

    def find(self, met: list[Any]) -> Iterator[Variables]:
        """Yield the variables, and remember where they are.

        Args:
            met: the code that the reader finds in them meanwhile. It leads to further modules.
        """
        self._roots, seen = [], set()
        todo = self._packages.roots(self._function, self._arguments)
        for path, value in todo:  # the list grows meanwhile
            if value is None or id(value) in seen:
                continue
            seen.add(id(value))
            found = _variables_in(value).items()
            own = (
                name
                for name, value in found
                if path
                or (name, id(value)) in self._known_own
                or not is_container_of_library(name, value)
            )
            self._roots.append((path, value, frozenset(own)))
            yield self._read(*self._roots[-1])
            while met:
                code = met.pop()
                if issubclass(type(code), ModuleType):
                    todo.append((namespace_of(code).get("__name__", ""), code))
                elif issubclass(type(code), (type, FunctionType)) and is_of_script(code):
                    todo += (pair for pair in self._packages.used_by(code) if is_of_script(pair[1]))

    def read(self) -> Iterator[Variables]:
        """Yield the present values of the variables that `find` has found."""
        return (self._read(*root) for root in self._roots)

    def _read(self, path: str, value: Any, names: frozenset[str]) -> Variables:
        # The compiler and imports add variables, but no constants.
        found = _variables_in(value).items()
        return path, {name: part for name, part in found if name in names or type(part) in ATOMS}


def is_container_of_library(name: str, value: Any) -> bool:
    """Return whether a variable is a container that the script has imported from a library, such as
    the counters of the compiler."""
    modules = list(sys.modules.values()) if isinstance(value, (dict, list, set)) else []
    return any(
        type(module) is ModuleType and vars(module).get(name) is value and not is_of_script(module)
        for module in modules
    )


def _variables_in(value: Any) -> dict[str, Any]:
    """Return the variables of a module. Of a library, only the public numbers and strings count."""
    if not issubclass(type(value), (ModuleType, Globals)):
        return {"": value}
    found = [item for item in list(namespace_of(value).items()) if type(item[0]) is str]
    if is_of_script(value):
        return {k: part for k, part in found if not k.startswith("__") and k not in _PATCHED}
    if str(namespace_of(value).get("__name__")).partition(".")[0] in (*PLATFORM, *_OWN):
        return {}
    return {k: part for k, part in found if not k.startswith("_") and type(part) in ATOMS}
