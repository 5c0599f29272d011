"""Decides which code belongs to the script, so that its variables are watched.

**Each package that the script uses belongs to it, wherever it is installed.** The script uses a
package if it imports the package, or has one of its objects. The only exceptions are Python, torch
and `LIBRARIES`, with the packages that only these use.

The script's *own* packages are set back after each call. The *other* ones are set back only if the
setup has changed them; see setup/holders.py.
"""

import dis
import functools
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Mapping
from itertools import pairwise
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

from resilient.core import imports

LIBRARIES = imports.IMPORTED_AHEAD | {
    *("lightning", "lightning_fabric", "pytorch_lightning", "peft", "diffusers", "timm", "triton"),
    *("torchvision", "torchaudio", "torchdata", "torchmetrics", "torchao", "bitsandbytes"),
    *("wandb", "mlflow", "tensorboard", "tensorflow", "jax", "ray", "tqdm", "rich", "loguru"),
    *("hydra", "omegaconf", "yaml", "pydantic", "msgspec", "click", "absl", "typing_extensions"),
    *("einops", "cv2", "h5py", "sympy", "numba", "regex", "tiktoken", "gymnasium", "webdataset"),
    *("fsspec", "boto3", "requests", "psutil", "pytest", "_pytest", "networkx", "jinja2", "joblib"),
    *("httpx", "filelock", "packaging", "sentencepiece", "polars", "nltk", "librosa", "skimage"),
    *("litdata", "streaming", "grain"),
}
"""Packages whose private variables are caches, or belong to threads and to native code. These stay
as they are. A missing name costs time, a line or a new process."""

_OWN = ("resilient", "resilient_run")
_PLATFORM = frozenset({*_OWN, "torch", *sys.stdlib_module_names})  # see setup/switches.py
_UNWATCHED = (*_OWN, "sys", "ssl", "tempfile", "warnings")  # their settings enter no computation
_IMPORTERS = (*_OWN, "importlib", "hydra")  # they import what their caller names
_WRAPPERS = {
    FunctionType: "__wrapped__", functools.partial: "func", functools.partialmethod: "func",
    staticmethod: "__func__", classmethod: "__func__", property: "fget",
}  # fmt: skip
CODE_KINDS = frozenset({type, *_WRAPPERS})
"""The types of all values for which `Packages.code_behind` may find something."""
_MAX_WRAPPERS = 20
_IMPORT_NAME, _STORE_ATTR = dis.opmap["IMPORT_NAME"], dis.opmap["STORE_ATTR"]


class Globals:
    """Stands for the module of a function that has none, as after `exec` or `cloudpickle`."""

    def __init__(self, variables: dict[str, Any]) -> None:
        self.__dict__ = variables


class Packages:
    """The packages of the script, as far as a search has found them."""

    def __init__(self) -> None:
        main = getattr(sys.modules["__main__"], "__file__", None)
        folders = {*sys.path[:1], *([os.path.dirname(os.path.realpath(main))] if main else [])}
        self._folders = [os.path.abspath(folder) for folder in folders]
        self._used = set(imports.script_packages)
        self._own = set(self._used)
        self._globals: dict[int, Globals] = {}
        self._functions: dict[int, tuple[CodeType, dict[str, Any]]] = {}  # with their globals
        self.modules()  # it finds the packages beside the script

    def has(self, code: Any) -> bool:
        """Return whether a module, a class or a function that the script uses belongs to it."""
        return self._may_have(_package_of(code))

    def code_behind(self, value: Any) -> Any:
        """Return the function or the class of the script that a value is or wraps, or None."""
        for _ in range(_MAX_WRAPPERS):
            kind = type(value)
            if kind in (FunctionType, type) and _package_of(value) in self._used:
                return value
            if kind not in _WRAPPERS:
                break
            value = getattr(value, _WRAPPERS[kind], None)
        return None

    def owns(self, code: Any) -> bool:
        """Return whether code is in the package of the train function, or beside the script."""
        return _package_of(code) in self._own

    def is_of_platform(self, code: Any) -> bool:
        return _package_of(code) in _PLATFORM

    def _may_have(self, package: str) -> bool:
        is_listed = package in LIBRARIES or package in _PLATFORM
        return package not in _OWN and (package in self._used or not is_listed)

    def _is_beside(self, package: str) -> bool:
        """Return whether the folder of the script has a package, which hides any library."""
        path = getattr(sys.modules.get(package), "__dict__", {}).get("__file__")
        beside = tuple(os.path.join(folder, package) for folder in self._folders)
        return isinstance(path, str) and path.startswith(beside) and not imports.is_library(path)

    def roots(
        self, function: Callable[..., Any], arguments: Mapping[str, Any]
    ) -> list[tuple[str, Any]]:
        """Return the variables at which a search begins, each after its path."""
        home = self._home_of(inspect.unwrap(function))
        self._own.update({_package_of(home)}.difference(_OWN) if home else ())
        name = getattr(function, "__name__", "main")
        return [("", home), *self.modules(), *arguments.items(), (name, function)]

    def _home_of(self, code: Any) -> Any:
        """Return the module that has the global variables of a function."""
        if type(code) is not FunctionType:
            return None
        module, variables = sys.modules.get(_module_of(code)), code.__globals__
        if getattr(module, "__dict__", None) is variables:
            return module
        return self._globals.setdefault(id(variables), Globals(variables))

    def modules(self) -> list[tuple[str, Any]]:
        """Return the modules that are known to belong to the script, each after its name."""
        packages = {name: name.partition(".")[0] for name in imports.since_script_began()}
        self._own.update(filter(self._is_beside, set(packages.values()).difference(_OWN)))
        self._used |= self._own
        return [(name, sys.modules.get(name)) for name in packages if packages[name] in self._used]

    def used_by(self, code: Any) -> list[tuple[str, Any]]:
        """Return the module of some code of the script, and the modules that this code imports."""
        names = [_module_of(code), _package_of(code)]
        if type(code) is FunctionType:
            names += _names_in(code.__code__).imported
            self._functions[id(code.__code__)] = code.__code__, code.__globals__
        names = [name for name in names if self._may_have(name.partition(".")[0])]
        self._used.update(name.partition(".")[0] for name in names)
        home = _module_of(code), self._home_of(code)
        return [home, *((name, sys.modules.get(name)) for name in names)]

    def library_places(self) -> dict[int, tuple[Any, set[str]]]:
        """Return the modules and the classes of libraries that the script's functions name.

        The keys are their ids. Each comes with the attributes that these functions assign.
        """
        places: dict[int, tuple[Any, set[str]]] = {}
        for code, variables in self._functions.values():
            names, seen = _names_in(code), set[tuple[str, int]]()
            modules = (*names.imported, *(name.partition(".")[0] for name in names.imported))
            todo = [(name, variables.get(name)) for name in names.all]
            todo += [(name.rpartition(".")[2], sys.modules.get(name)) for name in modules]
            for name, owner in todo:
                if (name, id(owner)) not in seen and self._is_of_library(owner):
                    seen.add((name, id(owner)))
                    inside = namespace_of(owner)
                    todo += [(key, inside[key]) for key in names.all if key in inside]
                    keys = filter(inside.__contains__, names.assigned)
                    _, assigned = places.setdefault(id(owner), (owner, set()))
                    assigned.update(key for key in keys if (name, key) in _dotted_names_in(code))
        return places

    def _is_of_library(self, value: Any) -> bool:
        is_owner = issubclass(type(value), (ModuleType, type))
        return is_owner and not self.has(value) and _package_of(value) not in _UNWATCHED

    def note_import(self, name: str, frame: FrameType) -> bool:
        """Return whether the import that has led to this frame may load a part of the script."""
        package = name.partition(".")[0]
        names = (str(above.f_globals.get("__name__")) for above, _ in traceback.walk_stack(frame))
        callers = (caller.partition(".")[0] for caller in names)
        caller = next((caller for caller in callers if caller not in _IMPORTERS), "")
        if caller in self._used and self._may_have(package):
            self._used.add(package)
        paths = (os.path.join(f, package + end) for f in self._folders for end in ("", ".py"))
        return package in self._used or any(map(os.path.exists, paths))


def namespace_of(owner: Any) -> Mapping[str, Any]:
    """Return the variables of a class or a module. A lazy module would load itself for `vars`."""
    is_class = issubclass(type(owner), type)
    return vars(owner) if is_class else object.__getattribute__(owner, "__dict__")


def _module_of(code: Any) -> str:
    if type(code) is FunctionType:
        return str(code.__globals__.get("__name__"))
    is_module = issubclass(type(code), (ModuleType, Globals))
    return str(namespace_of(code).get("__name__") if is_module else code.__module__)


def _package_of(code: Any) -> str:
    return _module_of(code).partition(".")[0]


class _CodeNames(NamedTuple):
    """The names in a function, and in the functions that it defines."""

    all: frozenset[str]
    imported: tuple[str, ...]
    assigned: frozenset[str]


@functools.cache
def _names_in(code: CodeType) -> _CodeNames:
    """Read the names of a function. `dis.get_instructions` is too slow for whole packages."""
    operations, index, imported, assigned = code.co_code[::2], 0, [], set()
    if _IMPORT_NAME in operations:  # this is rare, and its argument depends on Python's version
        imported = [one.argval for one in dis.get_instructions(code) if one.opcode == _IMPORT_NAME]
    if _STORE_ATTR in operations:
        for operation, byte in zip(operations, code.co_code[1::2], strict=True):
            if operation == _STORE_ATTR:
                assigned.add(code.co_names[index | byte])
            index = (index | byte) << 8 if operation == dis.EXTENDED_ARG else 0
    inner = [_names_in(part) for part in code.co_consts if type(part) is CodeType]
    return _CodeNames(
        frozenset(code.co_names).union(*(names.all for names in inner)),
        (*imported, *(name for names in inner for name in names.imported)),
        frozenset(assigned).union(*(names.assigned for names in inner)),
    )


@functools.cache
def _dotted_names_in(code: CodeType) -> frozenset[tuple[Any, str]]:
    """Return the two names of each expression such as `owner.attribute`.

    After `import library.owner as short`, the expression `short.attribute` has the same names.
    """
    kinds, pairs, meanings = ("LOAD", "STORE", "IMPORT"), set(), {}
    for one, other in pairwise(i for i in dis.get_instructions(code) if i.opname.startswith(kinds)):
        # One instruction can name two variables.
        name = one.argval[-1] if type(one.argval) is tuple and one.argval else one.argval
        if other.opname.endswith("_ATTR"):
            pairs.add((name, other.argval))
        elif other.opname.startswith("STORE"):
            meanings[other.argval[0] if type(other.argval) is tuple else other.argval] = name
    own = frozenset(pairs).union((meanings.get(name, name), key) for name, key in pairs)
    return own.union(*(_dotted_names_in(c) for c in code.co_consts if type(c) is CodeType))
