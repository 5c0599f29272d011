"""PyTorch training that continues in the same processes when a rank dies, hangs or raises an error.

A training script needs two names of this package: the decorator `resilient.train`, and the class
`resilient.Job` of the object that the decorated function gets. Importing the package does not
import torch, so that tools which only read a journal start fast. Torch is imported when one of the
two names, or `resilient.State`, is first used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from resilient.errors import (
    CheckpointCorrupt,
    CheckpointError,
    CheckpointMissing,
    ConfigError,
    DeviceFault,
    Interrupted,
    RendezvousClosed,
    RendezvousError,
    RendezvousTimeout,
    ResilientError,
    StaleGeneration,
)

if TYPE_CHECKING:
    from resilient.control.mesh.parallel import Parallel
    from resilient.state.objects import State
    from resilient.training.job import Job
    from resilient.worker.train import train

__all__ = [
    "CheckpointCorrupt",
    "CheckpointError",
    "CheckpointMissing",
    "ConfigError",
    "DeviceFault",
    "Interrupted",
    "Job",
    "Parallel",
    "RendezvousClosed",
    "RendezvousError",
    "RendezvousTimeout",
    "ResilientError",
    "StaleGeneration",
    "State",
    "train",
]


def __dir__() -> list[str]:
    return __all__


def __getattr__(name: str) -> Any:
    if name == "train":
        from resilient.worker.train import train

        return train
    if name == "Parallel":
        from resilient.control.mesh.parallel import Parallel

        return Parallel
    if name == "State":
        from resilient.state.objects import State

        return State
    if name == "Job":
        from resilient.training.job import Job

        return Job
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
