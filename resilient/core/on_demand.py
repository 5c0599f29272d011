"""Modules that only some jobs need, such as those for GPUs, for meshes or for several nodes.

A file that uses such a module names it once, below its imports:

    if TYPE_CHECKING:
        from resilient.core import cuda_driver
    else:
        cuda_driver = on_demand.module("resilient.core.cuda_driver")

The first use imports the module. A recovery should not wait for an import, so the code that learns
that the job needs the module calls `load`.
"""

import importlib
import sys
from types import ModuleType


class _StandIn:
    """Forwards to the module. It keeps no attribute, so that it also shows later changes."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._module: ModuleType | None = None

    def __getattr__(self, attribute: str) -> object:
        if attribute.startswith("__"):  # tools ask each global variable for such names
            raise AttributeError(attribute)
        return getattr(self.imported(), attribute)

    def imported(self) -> ModuleType:
        # A step may come here, and the hooks on imports would take a third of a millisecond.
        if self._module is None:
            self._module = importlib.import_module(self._name)
        return self._module


def module(name: str) -> object:
    """Return a stand-in for a module, which imports it when one of its names is used."""
    return sys.modules.get(name) or _StandIn(name)


def load(*modules: object) -> None:
    """Import these results of `module` now."""
    for stand_in in modules:
        if isinstance(stand_in, _StandIn):
            stand_in.imported()
