"""PyTorch training that continues in the same processes when a rank dies, hangs or raises an error.

A training script needs two names of this package: the decorator `resilient.train`, and the class
`resilient.Job` of the object that the decorated function gets. Importing the package does not
import torch, so that tools which only read a journal start fast. Torch is imported when one of the
two names, or `resilient.State`, is first used.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from resilient.errors import (
    CheckpointCorrupt,
    CheckpointError,
    CheckpointMissing,
    ConfigError,
    DeviceFault,
    Interrupted,
    JobFailed,
    RendezvousClosed,
    RendezvousError,
    RendezvousTimeout,
    ResilientError,
    StaleGeneration,
)

if TYPE_CHECKING:
    from resilient.control.mesh.parallel import Parallel
    from resilient.launching.local import launch
    from resilient.launching.on_ray import launch_on_ray
    from resilient.state.objects import State
    from resilient.training.diloco import DiLoCo
    from resilient.training.job import Job
    from resilient.worker.train import train

__all__ = [
    "CheckpointCorrupt",
    "CheckpointError",
    "CheckpointMissing",
    "ConfigError",
    "DeviceFault",
    "DiLoCo",
    "Interrupted",
    "Job",
    "JobFailed",
    "Parallel",
    "RendezvousClosed",
    "RendezvousError",
    "RendezvousTimeout",
    "ResilientError",
    "StaleGeneration",
    "State",
    "launch",
    "launch_on_ray",
    "train",
]
_MODULES = {
    "DiLoCo": "resilient.training.diloco",
    "Job": "resilient.training.job",
    "Parallel": "resilient.control.mesh.parallel",
    "State": "resilient.state.objects",
    "launch": "resilient.launching.local",
    "launch_on_ray": "resilient.launching.on_ray",
    "train": "resilient.worker.train",
}
"""The module of each name that is imported when it is first used."""


def _check_torch() -> None:
    """End the script with one line, because the imports would fail with a traceback."""
    from resilient.stderr import say
    from resilient.torch_private.names import check_torch

    try:
        check_torch()
    except ConfigError as error:
        say(str(error))
        raise SystemExit(2) from None


def __dir__() -> list[str]:
    return __all__


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        if name not in ("Parallel", "launch"):  # the others import torch
            _check_torch()
        return getattr(importlib.import_module(_MODULES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
