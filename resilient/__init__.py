"""The part of fault-tolerant PyTorch training that runs in a training process. Begin to read at
core/loop/steps.py.

The training continues in the same processes when a rank dies, hangs or raises an error. Everything
that runs outside of these processes is in the package `resilient_run`.

A training script needs two names of this package: the decorator `resilient.train`, and the class
`resilient.Job` of the object that the decorated function gets. Importing the package does not
import torch, so that tools which only read a journal start fast. Torch is imported when one of the
two names, `resilient.State` or `resilient.Protectable` is first used.
"""

import importlib
from typing import TYPE_CHECKING, Any

from resilient.errors import (
    CheckpointCorrupt,
    CheckpointError,
    CheckpointMissing,
    CheckpointUnreadable,
    ConfigError,
    DeviceFault,
    Interrupted,
    JobFailed,
    RendezvousClosed,
    RendezvousError,
    RendezvousTimeout,
    ResilientError,
    StaleGeneration,
    UnsupportedFormat,
)

if TYPE_CHECKING:
    from resilient.api.job import Job
    from resilient.api.train import train
    from resilient.core.protocol.mesh.parallel import Parallel
    from resilient.core.state.objects.plain import State
    from resilient.core.state.objects.protectable import Protectable
    from resilient.ext.diloco.options import DiLoCo
    from resilient.ext.services.orders import Service
    from resilient.ext.services.versions import Versions, WeightVersion
    from resilient_run.commands.launch.local import launch
    from resilient_run.commands.launch.on_ray import launch_on_ray

# Nodes compare this number. The metadata of an editable installation would keep the old one after
# a `git pull`.
__version__ = "0.3.0"

__all__ = [
    "CheckpointCorrupt",
    "CheckpointError",
    "CheckpointMissing",
    "CheckpointUnreadable",
    "ConfigError",
    "DeviceFault",
    "DiLoCo",
    "Interrupted",
    "Job",
    "JobFailed",
    "Parallel",
    "Protectable",
    "RendezvousClosed",
    "RendezvousError",
    "RendezvousTimeout",
    "ResilientError",
    "Service",
    "StaleGeneration",
    "State",
    "UnsupportedFormat",
    "Versions",
    "WeightVersion",
    "launch",
    "launch_on_ray",
    "train",
]
_MODULES = {
    "DiLoCo": "resilient.ext.diloco.options",
    "Job": "resilient.api.job",
    "Parallel": "resilient.core.protocol.mesh.parallel",
    "Protectable": "resilient.core.state.objects.protectable",
    "Service": "resilient.ext.services.orders",
    "State": "resilient.core.state.objects.plain",
    "Versions": "resilient.ext.services.versions",
    "WeightVersion": "resilient.ext.services.versions",
    "launch": "resilient_run.commands.launch.local",
    "launch_on_ray": "resilient_run.commands.launch.on_ray",
    "train": "resilient.api.train",
}
"""The module of each name that is imported when it is first used."""


def _check_torch() -> None:
    """End the script with one line, because the imports would fail with a traceback."""
    from resilient.core.stderr import say_directly
    from resilient.core.torch_private.names import check_torch

    try:
        check_torch()
    except ConfigError as error:
        say_directly(str(error))
        raise SystemExit(2) from None


def __dir__() -> list[str]:
    return __all__


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        if name not in ("Parallel", "launch"):  # the others import torch
            _check_torch()
        return getattr(importlib.import_module(_MODULES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
