"""The public interface for adapters of training frameworks. Begin to read at base.py.

docs/frameworks/adapters.md shows how to write an adapter. Ours use only the names of this module
and of `resilient.adapter.data`, and a contract in pyproject.toml holds them to it.
"""

from __future__ import annotations

from resilient.adapter.base import Adapter, CallPlace, Program, check_release, note_untested
from resilient.adapter.loop import Loop, OpenSection
from resilient.devices.timeouts import note as note_timeout
from resilient.errors import ConfigError
from resilient.imports import when_imported
from resilient.patches import around, patch
from resilient.private_names import Feature, Names, require
from resilient.state.gather import gather
from resilient.state.objects.attributes import Attributes
from resilient.state.objects.plain import Fields
from resilient.state.objects.protectable import Protectable, Replicated
from resilient.state.objects.shard import OptimizerView, Shard
from resilient.state.objects.values import dump, load
from resilient.state.small_state.internals import Internals
from resilient.state.threads import start_thread
from resilient.stderr import say
from resilient.torch_private.tensors import local_tensor, look_into

__all__ = [
    "Adapter",
    "Attributes",
    "CallPlace",
    "ConfigError",
    "Feature",
    "Fields",
    "Internals",
    "Loop",
    "Names",
    "OpenSection",
    "OptimizerView",
    "Program",
    "Protectable",
    "Replicated",
    "Shard",
    "around",
    "check_release",
    "dump",
    "gather",
    "load",
    "local_tensor",
    "look_into",
    "note_timeout",
    "note_untested",
    "patch",
    "require",
    "say",
    "start_thread",
    "when_imported",
]
