"""Finds the scripts whose gradients the weights of weights.py would make wrong.

On the first number of ranks, no real batch gets a weight, so every script is right. On another
number, the weights assume that each backward pass belongs to the newest batch, and that its loss is
a mean over this batch. Two habits show in the first steps that this may not hold:

* The script *reads ahead*: it takes a batch before the backward pass of the one before.
* It *counts* something on all ranks, and then computes with this number, as for a mean over tokens.

The job then keeps its size. If it already has another one, it ends before a wrong update.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist

from resilient.core.devices.device import is_capturing
from resilient.core.gradients.batches import GlobalBatch
from resilient.core.patches import patch
from resilient.core.torch_private.tensors import count_nodes, tree_leaves
from resilient.core.torch_private.waits import never_compile
from resilient.errors import ConfigError

NUM_WATCHED_STEPS = 2
_MAX_COUNTS = 4
"""A count travels alone or with a few other numbers, such as the sum of the losses."""

_READS_AHEAD = (
    "the script takes a batch before the backward pass of the one before, which then cannot get "
    "its weight: train on each batch at once, or divide the loss by the tokens of all ranks and "
    'pass normalization="step" to job.loader()'
)
_COUNTS = (
    "the script adds up a count of all ranks before its backward pass. If it divides the loss by "
    'this count, pass normalization="step" to job.loader(). If the loss is the mean of one batch, '
    'pass normalization="batch"'
)


class WeightChecks:
    """Follows the microbatches of one call of the train function."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._num_steps = 0
        self._reads_ahead = True  # in each step so far. Any script may leave out single batches.
        self._counts = False
        # The step in progress.
        self._keep_size: Callable[[str], None] | None = None
        self._share: float | None = None  # the weight of the newest microbatch
        self._is_ahead = self._has_lost_weight = self._assumes_mean = False
        self._nodes_at_count: int | None = None
        self._patches = ExitStack()

    def begin_microbatch(
        self,
        batch: GlobalBatch,
        index: int,
        has_run: bool,
        keep_size: Callable[[str], None],
        *,
        is_ordered: bool,
    ) -> None:
        """Note a protected microbatch. has_run: the script has trained on the one before."""
        share = batch.microbatches[index].num_samples / batch.num_samples
        is_resized = bool(share) and not math.isclose(share * self._world_size, 1)
        last, self._share = self._share, share
        self._keep_size = keep_size if batch.may_be_weighted else None
        self._assumes_mean |= batch.assumes_mean and is_resized
        self._end_count()
        if last is None:
            if batch.assumes_mean and self._num_steps < NUM_WATCHED_STEPS:
                self._watch_collectives()
        elif not has_run:
            self._is_ahead = True
            # In an ordered sum, the gradients would also get the wrong place.
            is_lost = not math.isclose(last, share) or (is_ordered and is_resized and index > 0)
            self._has_lost_weight |= is_lost and (self._num_steps > 0 or index > 0)

    def end_microbatches(self) -> None:
        """Judge the step, before any optimizer uses its gradients.

        Raises:
            ConfigError: they have the wrong weights.
        """
        if self._share is None:
            return
        self._end_count()
        self.close()
        self._reads_ahead &= self._is_ahead
        if self._reads_ahead and self._has_lost_weight:
            raise ConfigError(_READS_AHEAD)
        if self._counts and self._assumes_mean:
            raise ConfigError(f"the batches now need weights, but {_COUNTS}")
        self._num_steps += 1
        if self._keep_size is not None and self._num_steps <= NUM_WATCHED_STEPS:
            if self._counts:
                self._keep_size(_COUNTS)
            elif self._reads_ahead and self._num_steps == NUM_WATCHED_STEPS:
                self._keep_size(_READS_AHEAD)
        self._share = self._keep_size = None
        self._is_ahead = self._has_lost_weight = self._assumes_mean = False

    def _watch_collectives(self) -> None:
        for name, place in ("allreduce", 0), ("allgather", 1), ("all_gather_single", 1):
            if hasattr(dist.ProcessGroup, name):
                patch(dist.ProcessGroup, name, self._noting(place), until=self._patches)

    def _noting(self, place: int) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
        """Return the wrapper of a collective whose argument at this place is its input."""

        def wrap(below: Callable[..., Any]) -> Callable[..., Any]:
            def collective(group: Any, *args: Any, **kwargs: Any) -> Any:
                if any(map(_has_count, tree_leaves(args[place : place + 1]))):
                    self._end_count()
                    self._nodes_at_count = count_nodes()
                return below(group, *args, **kwargs)

            never_compile(collective, with_callees=True)
            return collective

        return wrap

    def _end_count(self) -> None:
        """Find out whether autograd has recorded anything since a count. One for a log does not
        change the loss, which is complete by then."""
        self._counts |= self._nodes_at_count not in (None, count_nodes())
        self._nodes_at_count = None

    def close(self) -> None:
        """Stop to watch the collectives."""
        self._patches.close()


def _has_count(value: Any) -> bool:
    """Return whether this is a tiny tensor with a whole number that is no flag."""
    if type(value) is not torch.Tensor or value.numel() > _MAX_COUNTS or value.is_complex():
        return False
    if value.is_sparse or is_capturing(value.device):
        return False
    # All large numbers are whole in a type with 16 bits, but no script counts in such a type.
    numbers = value.detach().flatten().tolist() if value.element_size() > 2 else ()
    return any(number > 1 and float(number).is_integer() for number in numbers)
