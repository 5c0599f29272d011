"""Decides which code belongs to the script, so that its variables are watched.

**Each package that the script uses belongs to it, wherever it is installed.** The script uses a
package if it imports the package, or has one of its objects. The only exceptions are Python, torch
and `LIBRARIES`, with the packages that only these use.

Only the script's *own* packages are set back. Another package may have made its changes only once,
behind a flag, so a change there needs a new process. Both ways give the same result.
"""

from __future__ import annotations

import dis
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from resilient import imports

LIBRARIES = imports.IMPORTED_AHEAD | {
    *("lightning", "lightning_fabric", "pytorch_lightning", "peft", "diffusers", "timm", "triton"),
    *("torchvision", "torchaudio", "torchdata", "torchmetrics", "torchao", "bitsandbytes"),
    *("wandb", "mlflow", "tensorboard", "tensorflow", "jax", "ray", "tqdm", "rich", "loguru"),
    *("hydra", "omegaconf", "yaml", "pydantic", "msgspec", "click", "absl", "typing_extensions"),
    *("einops", "cv2", "h5py", "sympy", "numba", "regex", "tiktoken", "gymnasium", "webdataset"),
    *("fsspec", "boto3", "requests", "psutil", "pytest", "_pytest", "networkx", "jinja2", "joblib"),
    *("httpx", "filelock", "packaging", "sentencepiece", "polars", "nltk", "librosa", "skimage"),
}
"""Packages whose private variables are caches, or belong to threads and to native code. These stay
as they are. A missing name costs time, a line or a new process."""

_OWN = ("resilient", "resilient_run")
_PLATFORM = frozenset({*_OWN, "torch", *sys.stdlib_module_names})  # see setup/switches.py
_IMPORTERS = (*_OWN, "importlib", "hydra")  # they import what their caller names
_IMPORT_NAME = dis.opmap["IMPORT_NAME"]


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
        self.modules()  # it finds the packages beside the script

    def has(self, code: Any) -> bool:
        """Return whether a module, a class or a function that the script uses belongs to it."""
        return self._may_have(_package_of(code))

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
        self._own.update([_package_of(home)] if home else [])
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
        names += _imports_in(code.__code__) if type(code) is FunctionType else ()
        names = [name for name in names if self._may_have(name.partition(".")[0])]
        self._used.update(name.partition(".")[0] for name in names)
        home = _module_of(code), self._home_of(code)
        return [home, *((name, sys.modules.get(name)) for name in names)]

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


def _module_of(code: Any) -> str:
    if issubclass(type(code), (ModuleType, Globals)):  # a lazy module would load itself for `vars`
        return str(object.__getattribute__(code, "__dict__").get("__name__"))
    return str(code.__globals__.get("__name__") if type(code) is FunctionType else code.__module__)


def _package_of(code: Any) -> str:
    return _module_of(code).partition(".")[0]


def _imports_in(code: CodeType) -> Iterator[str]:
    if _IMPORT_NAME in code.co_code[::2]:
        yield from (op.argval for op in dis.get_instructions(code) if op.opcode == _IMPORT_NAME)
    for inner in code.co_consts:
        yield from _imports_in(inner) if type(inner) is CodeType else ()
