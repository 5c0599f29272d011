"""The public interface for adapters of training frameworks. Begin to read at base.py.

docs/frameworks/adapters.md shows how to write an adapter. Ours use only the names of this module
and of `resilient.adapter.data`, and a contract in pyproject.toml holds them to it.
"""

import importlib
from typing import TYPE_CHECKING

from resilient.adapter.base import Adapter, CallPlace, Program, check_release, note_untested
from resilient.core.devices.timeouts import note as note_timeout
from resilient.core.imports import when_imported
from resilient.core.patches import around, patch
from resilient.core.private_names import Feature, Names, require
from resilient.core.state.gather import gather
from resilient.core.state.manifest import ModelFiles
from resilient.core.state.objects.attributes import Attributes
from resilient.core.state.objects.plain import Fields
from resilient.core.state.objects.protectable import Protectable, Replicated
from resilient.core.state.objects.shard import OptimizerView, Range, Shard, Slice
from resilient.core.state.objects.values import dump, load
from resilient.core.state.threads import start_thread
from resilient.core.stderr import say
from resilient.core.torch_private.tensors import local_tensor, look_into, parameters_in, submodules
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.adapter.loop import Loop, OpenSection
    from resilient.core.state.small_state.internals import Internals

__all__ = [
    "Adapter",
    "Attributes",
    "CallPlace",
    "ConfigError",
    "Feature",
    "Fields",
    "Internals",
    "Loop",
    "ModelFiles",
    "Names",
    "OpenSection",
    "OptimizerView",
    "Program",
    "Protectable",
    "Range",
    "Replicated",
    "Shard",
    "Slice",
    "around",
    "check_release",
    "dump",
    "gather",
    "load",
    "local_tensor",
    "look_into",
    "note_timeout",
    "note_untested",
    "parameters_in",
    "patch",
    "require",
    "say",
    "start_thread",
    "submodules",
    "when_imported",
]
_MODULES = {
    "Internals": "resilient.core.state.small_state.internals",
    "Loop": "resilient.adapter.loop",
    "OpenSection": "resilient.adapter.loop",
}
"""The module of each name that only an adapter needs. Each job imports this package."""

if not TYPE_CHECKING:  # mypy would accept any name

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_MODULES[name]), name)
