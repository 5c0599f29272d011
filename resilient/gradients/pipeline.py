"""Averages the gradients of a pipeline stage over its replicas.

A pipeline schedule cuts each microbatch into smaller *pipeline microbatches*, and runs a backward
pass for each of them. It may also read the gradients in between. So the gradients are not exchanged
during a backward pass, but after the loop over the microbatches.
"""

from __future__ import annotations

from typing import Any

import torch

from resilient.errors import ConfigError
from resilient.gradients.allreduce import AllreduceReducer
from resilient.gradients.local_part import mark_of


class PipelineReducer(AllreduceReducer):
    """A `AllreduceReducer` that exchanges the gradients after the loop over the microbatches."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # For each parameter, the mark of its gradient after the newest backward pass.
        self._after: dict[int, tuple[int, int] | None] = {}
        super().__init__(*args, **kwargs)

    def microbatch(
        self, index: int, is_last: bool, num_samples: float, num_global: float, num_previous: float
    ) -> None:
        if num_previous:
            self._check_unchanged()
        super().microbatch(index, is_last, num_samples, num_global, num_previous)
        self._after.clear()

    def end_microbatches(self) -> None:
        if self._is_batched and self._armed and not self._exchanged:
            self.exchange_now()

    def _counts(self, index: int, param: torch.Tensor) -> bool:
        self._touched = True
        self._after[index] = mark_of(param)
        return False

    def _check_unchanged(self) -> None:
        """Check that nothing has changed the gradients since the last backward pass.

        Raises:
            ConfigError: a gradient has changed.
        """
        for index, mark in self._after.items():
            if mark != mark_of(self._params[index]):
                raise ConfigError(
                    f"the gradient of {self._names[index]} was changed between two microbatches "
                    "of a batch: give the pipeline's schedule scale_grads=False, and let its "
                    "loss_fn divide by the number of microbatches"
                )
