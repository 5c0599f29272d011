"""Accelerate in a train function: its loop runs unchanged, with a loader of the job.

Accelerate keeps the number of ranks in the process, and gives wrappers to the script. Nothing here
imports it: a script that does not use it pays nothing.

Private name of Accelerate that is used here: `_reset_state` of its states.
"""

from __future__ import annotations

import os
import sys
from typing import Any

import torch

from resilient.frameworks import check_release


def begin_generation(device: torch.device) -> None:
    """Make Accelerate forget the ranks of the last generation.

    Without ACCELERATE_USE_CPU, Accelerate runs each rank as a separate job on a machine without a
    GPU.
    """
    if device.type == "cpu":
        os.environ["ACCELERATE_USE_CPU"] = "true"
    state = sys.modules.get("accelerate.state")
    if state is not None:
        state.AcceleratorState._reset_state(reset_partial_state=True)
        state.GradientState._reset_state()


def unwrap(value: Any, first_world_size: int) -> Any:
    """Return the optimizer or scheduler in a wrapper of Accelerate, and everything else as it is.

    Accelerate's schedulers make as many steps for each optimizer step as there are ranks. The
    learning rate must not depend on lost ranks, so this number becomes `first_world_size`.
    """
    accelerate = sys.modules.get("accelerate")
    if accelerate is None:
        return value
    if isinstance(value, accelerate.optimizer.AcceleratedOptimizer):
        check_release("accelerate")
        return value.optimizer
    if not isinstance(value, accelerate.scheduler.AcceleratedScheduler):
        return value
    scheduler = value.scheduler
    if value.step_with_optimizer and not value.split_batches:
        value.split_batches = True  # so that Accelerate calls step() once
        value.scheduler = _Repeated(scheduler, first_world_size)
    return scheduler


class _Repeated:
    """A scheduler that makes several steps for each call of `step`."""

    def __init__(self, scheduler: Any, num_steps: int) -> None:
        self._scheduler, self._num_steps = scheduler, num_steps

    def step(self, *args: Any, **kwargs: Any) -> None:
        total = getattr(self._scheduler, "total_steps", None)  # OneCycleLR refuses further steps
        for _ in range(self._num_steps):
            if total is None or self._scheduler.last_epoch < total:
                self._scheduler.step(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scheduler, name)

    def __setattr__(self, name: str, value: Any) -> None:
        owner = self if name in ("_scheduler", "_num_steps") else self._scheduler
        object.__setattr__(owner, name, value)
