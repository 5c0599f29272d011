"""Finds the extensions, so that the kernel need not name any of them.

An extension is a package in `resilient.ext`, in `resilient_run.ext`, or in both. Its `__init__.py`
has a *factory* for each interface that it implements. A factory returns None if the extension is
off, and imports the implementation only otherwise. So what is off costs nothing.
"""

import functools
import importlib
import importlib.util
from collections.abc import Iterable
from types import ModuleType
from typing import Any

LIBRARY, LAUNCHER = "resilient.ext", "resilient_run.ext"


@functools.cache
def installed(package: str) -> dict[str, ModuleType]:
    """Return the extensions of `LIBRARY` or `LAUNCHER` by name, in the order of their hooks.

    The folder of an extension may have been deleted. It is then left out, and so is every extension
    that names it in `REQUIRES`.
    """
    names = importlib.import_module(package).ORDER
    found = [name for name in names if importlib.util.find_spec(f"{package}.{name}")]
    present = {name: importlib.import_module(f"{package}.{name}") for name in found}

    def is_complete(name: str) -> bool:
        return name in present and all(map(is_complete, getattr(present[name], "REQUIRES", ())))

    return {name: module for name, module in present.items() if is_complete(name)}


def is_installed(name: str) -> bool:
    """Return whether the library has the extension with this name."""
    return name in installed(LIBRARY)


def create(package: str, factory: str, *arguments: Any) -> list[Any]:
    """Call this factory of each extension that has it, and return the results that are not None."""
    modules = [module for module in installed(package).values() if hasattr(module, factory)]
    results = [getattr(module, factory)(*arguments) for module in modules]
    return [result for result in results if result is not None]


class ByType:
    """Objects in a fixed order, which are looked up by their class."""

    def __init__(self, objects: Iterable[object] = ()) -> None:
        self._objects = tuple(objects)

    def all[T](self, kind: type[T]) -> list[T]:
        """Return the objects of this class, in their order."""
        return [candidate for candidate in self._objects if isinstance(candidate, kind)]

    def get[T](self, kind: type[T]) -> T | None:
        """Return the first object of this class, or None."""
        return next(iter(self.all(kind)), None)

    def __getitem__[T](self, kind: type[T]) -> T:
        """Return the first object of this class, which must exist."""
        return self.all(kind)[0]


def modules(package: str, name: str) -> list[ModuleType]:
    """Import the module with this name from each extension that has one, and return them."""
    names = [f"{extension.__name__}.{name}" for extension in installed(package).values()]
    return [importlib.import_module(name) for name in names if importlib.util.find_spec(name)]
