"""Puts the reducer of `exact=True` in the place of DDP's, and derives all random numbers.

The random numbers must not depend on the rank that computes a microbatch. So the generators get a
seed before each microbatch, and one that is equal on all ranks after the last one.
"""

from typing import TYPE_CHECKING, cast

import torch
from torch.nn.parallel import DistributedDataParallel

from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.mesh import is_fully_sharded
from resilient.core.gradients.averaging import CustomAveraging
from resilient.core.gradients.batches import GlobalBatch, batch_seed, mix
from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.loop.protect import refuse_shards
from resilient.core.state.small_state.rng import set_seed
from resilient.core.torch_private.ddp import bypass_reducer
from resilient.errors import ConfigError
from resilient.ext.exact.averaging import DeterministicReducer
from resilient.ext.exact.checks import SelfCheck, check_arithmetic
from resilient.notices import warn

if TYPE_CHECKING:
    from resilient.core.data.loader import JobLoader


class ExactCall(CallExtension):
    """`exact=True` in one call of the train function. The generators are no part of the state."""

    def __init__(self, call: TrainCall) -> None:
        self._call = call
        call.steps.gradients.custom = ExactAveraging(call.generation_context, call.device)

    def feature_in_use(self) -> str:
        return "exact=True"

    def check_objects(self, objects: Objects) -> None:
        refuse_shards(objects, "exact=True")
        if is_fully_sharded(objects.values(), self._call.generation_context.world_size):
            raise ConfigError("exact=True does not support FSDP2: use DistributedDataParallel")

    def begin_epoch(self, number: int) -> None:
        loader = cast("JobLoader", self._call.epochs.loaders[0])  # the job keeps none as it is
        set_seed(batch_seed(loader.seed, number, -1))

    def begin_task(self, step: int) -> None:
        set_seed(mix(step))


class ExactAveraging(CustomAveraging):
    """Adds the gradients of the microbatches in the same order on any number of ranks."""

    is_ordered = True

    def __init__(self, generation_context: GenerationContext, device: torch.device) -> None:
        self._generation_context, self._device = generation_context, device
        self._self_checks: list[SelfCheck] = []
        self._seed: int | None = None  # of the step in progress
        self._has_reducer = False

    def replace_reducer(self, ddp: DistributedDataParallel) -> DeterministicReducer:
        context = self._generation_context
        rank, world_size = context.replica
        bypass_reducer(ddp)
        if not self._has_reducer and world_size > 1:
            check_arithmetic(rank, self._device)
        reducer, self._has_reducer = DeterministicReducer(ddp.module, context.replica), True
        if context.generation == 0 or context.resume_point.step == 0:
            self._self_checks.append(SelfCheck(reducer, self._device))
        return reducer

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        self._seed = batch.seed
        set_seed(mix(batch.seed, batch.microbatches[index].number))

    def end_microbatches(self) -> None:
        """Check once that the modules are deterministic, and set the common seed."""
        seed, self._seed = self._seed, None
        if seed is None:
            return
        checks, self._self_checks = self._self_checks, []
        for check in checks:
            if note := check.run():
                warn("self-check", note)
        set_seed(mix(seed, -1))

    def close(self) -> None:
        for check in self._self_checks:
            check.close()
        self._self_checks = []
