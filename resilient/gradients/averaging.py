"""Data parallelism: chooses how the gradients of a module are averaged.

There are three cases:

* Every rank has the whole module. Its gradients are averaged over all ranks.
* The module is one stage or one tensor-parallel part of a model. Its gradients are averaged over
  the replicas of this part.
* FSDP has sharded the module, and averages the gradients itself. Then only the weights of the
  microbatches are applied here.

In the first case, the script names the module, with `DistributedDataParallel` or
`job.data_parallel`. In the other cases, `job.protect` finds the modules among its objects.

The job and its batches use only the class `Gradients`, which is the same in all cases.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from resilient.devices.generation import GenerationContext
from resilient.devices.mesh import is_averaged_by_fsdp
from resilient.devices.step_clock import StepClock
from resilient.errors import ConfigError
from resilient.gradients.exact import DeterministicReducer
from resilient.gradients.exact_checks import SelfCheck, check_arithmetic
from resilient.gradients.reducers import Reducers
from resilient.gradients.weights import LossWeights
from resilient.stderr import say


class Gradients:
    """Averages the gradients of all data-parallel modules in one generation.

    Args:
        exact: the argument of `@resilient.train`.
        clock: measures how long this rank waits for the gradients of the other ranks. It is not
            used with a mesh, because there the ranks also wait for each other at other places.
    """

    def __init__(
        self,
        generation_context: GenerationContext,
        device: torch.device,
        *,
        exact: bool,
        clock: StepClock,
    ) -> None:
        self._generation_context, self._device = generation_context, device
        self._exact, self._clock = exact, clock
        self._modules: list[nn.Module] = []
        self._exchanges: Reducers | None = None
        self._weights: LossWeights | None = None
        self._self_checks: list[SelfCheck] = []

    @property
    def are_exchanged(self) -> bool:
        """Whether this object exchanges the gradients.

        Otherwise FSDP or `DistributedDataParallel` does so, and it is not known when the other
        ranks have the gradients.
        """
        return self._exchanges is not None

    @property
    def has_modules(self) -> bool:
        return bool(self._modules)

    # ------------------------------------------------------------ before the loop

    def add(self, module: nn.Module, on_last_bucket: Callable[[], None]) -> None:
        """Average the gradients of this module over all ranks from now on.

        Args:
            on_last_bucket: is called just before this rank sends its last gradients of a step.

        Raises:
            ConfigError: the module was already added, or it is not supported.
        """
        if any(module is known for known in self._modules):
            raise ConfigError(
                "this module was already passed to DistributedDataParallel or job.data_parallel(): "
                "wrap each module once"
            )
        generation_context = self._generation_context
        if generation_context.world_size > 1 and not dist.is_initialized():
            raise ConfigError(
                "job.data_parallel() needs the process groups: with init_process_group=False, call "
                "torch.distributed.init_process_group() first"
            )
        if self._exchanges is None:
            # A single rank needs no collectives, but the weights of the microbatches still count.
            group = dist.group.WORLD if generation_context.world_size > 1 else None
            self._exchanges = Reducers(
                group=group,
                world_size=generation_context.world_size,
                rank=generation_context.rank,
                exact=self._exact,
                clock=self._clock,
            )
            if self._exact:
                check_arithmetic(group, generation_context.rank, self._device)
        exchange = self._exchanges.add(module, on_last_bucket)
        if isinstance(exchange, DeterministicReducer) and 0 in (
            generation_context.generation,
            generation_context.resume_point.step,
        ):
            self._self_checks.append(SelfCheck(exchange, self._device))
        self._modules.append(module)

    def add_protected(
        self, objects: Mapping[str, Any], data_axis: DeviceMesh, on_last_bucket: Callable[[], None]
    ) -> None:
        """Average the gradients of the protected modules over the replicas of a mesh from now on.

        Args:
            objects: the protected objects, by name.
            data_axis: the axis "dp" of the mesh.
            on_last_bucket: see `add`.

        Raises:
            ConfigError: FSDP has sharded only a part of a module.
        """
        rank, num_replicas = self._generation_context.replica
        group = data_axis.get_group() if num_replicas > 1 else None
        self._weights = LossWeights(group, num_replicas)
        optimizers = [its for its in objects.values() if isinstance(its, torch.optim.Optimizer)]
        stepped = {id(p) for its in optimizers for kind in its.param_groups for p in kind["params"]}
        for module in _without_common_parameters(objects):
            if module in self._modules:  # DDP has wrapped it
                continue
            trained = {id(param) for param in module.parameters() if param.requires_grad}
            is_trained = bool(trained & stepped if optimizers else trained)
            # A module that is not trained, such as a frozen stage, has only buffers to exchange.
            if not is_trained or is_averaged_by_fsdp(module, data_axis):
                self._weights.add(module)
                continue
            if self._exchanges is None:
                self._exchanges = Reducers(group=group, world_size=num_replicas, rank=rank)
            self._exchanges.add(module, on_last_bucket)

    def check_covers(self, objects: Mapping[str, Any]) -> None:
        """Check that all parameters of the protected optimizers are in modules that were added.

        Args:
            objects: the protected objects, by name.

        Raises:
            ConfigError: a parameter is missing, and `exact` is set. Otherwise there is a warning.
        """
        generation_context = self._generation_context
        if self._exchanges is None and self._exact and generation_context.world_size > 1:
            raise ConfigError(
                "exact=True needs job.data_parallel(module), because only this method adds up the "
                "gradients in the same way for any number of ranks"
            )
        if self._exchanges is None or generation_context.mesh is not None:
            return
        uncovered = self._exchanges.find_uncovered(objects)
        if uncovered and self._exact:
            raise ConfigError(uncovered)
        if (
            uncovered
            and generation_context.world_size > 1
            and generation_context.rank == generation_context.generation == 0
        ):
            say(uncovered)

    # ------------------------------------------------------------ in the loop over the microbatches

    def begin_microbatches(
        self, num_microbatches: int, num_microbatches_here: int, ranks: list[int] | None
    ) -> None:
        """Handle the beginning of the loop over the microbatches of a batch.

        The arguments are those of `LoaderHooks.begin_microbatches`.
        """
        if self._exchanges is not None:
            self._exchanges.begin_microbatches(num_microbatches, num_microbatches_here, ranks)

    def microbatch(
        self, index: int, is_last: bool, num_samples: float, num_total: float, num_previous: float
    ) -> None:
        """Prepare the next backward pass. The arguments are those of `data.Hooks.microbatch`."""
        if self._weights is not None:
            self._weights.weigh(num_samples, num_total)
        if self._exchanges is not None:
            self._exchanges.microbatch(index, is_last, num_samples, num_total, num_previous)

    def accumulating(self) -> AbstractContextManager[None]:
        """Return a context whose backward passes count as one. A pipeline schedule runs in it."""
        return nullcontext() if self._exchanges is None else self._exchanges.accumulating()

    def end_microbatches(self) -> None:
        """Handle the end of the loop over the microbatches."""
        if self._exchanges is not None:
            self._exchanges.check_untouched()
            self._exchanges.end_microbatches()
            self._check_self()

    def flush(self, optimizer: torch.optim.Optimizer) -> None:
        """Make sure that the gradients are averaged, because this optimizer is about to step."""
        if self._exchanges is not None:
            self._exchanges.flush(optimizer)

    def settle(self) -> None:
        """Make the buffers of the modules equal on all replicas, before a commit."""
        if self._exchanges is not None:
            self._exchanges.settle()
            self._check_self()
        if self._weights is not None:
            self._weights.settle()

    def detach(self) -> None:
        """Remove all hooks from the modules, because the generation has ended."""
        for check in self._self_checks:
            check.close()
        if self._exchanges is not None:
            self._exchanges.detach()
        if self._weights is not None:
            self._weights.detach()
        self._exchanges = self._weights = None
        self._self_checks, self._modules = [], []

    def _check_self(self) -> None:
        """Check after the first microbatches of the job that the modules are deterministic."""
        checks, self._self_checks = self._self_checks, []
        for check in checks:
            note = check.run()
            if note and self._generation_context.rank == 0:
                say(note)


def _without_common_parameters(objects: Mapping[str, Any]) -> list[nn.Module]:
    """Return the modules among the objects. Modules that share a parameter are joined into one,
    because the gradient of this parameter must be averaged only once."""
    found: list[nn.Module] = []
    for module in objects.values():
        if isinstance(module, nn.Module):
            own = set(module.parameters())
            sharing = [other for other in found if not own.isdisjoint(other.parameters())]
            found = [other for other in found if other not in sharing]
            found.append(nn.ModuleList([*sharing, module]) if sharing else module)
    return found
