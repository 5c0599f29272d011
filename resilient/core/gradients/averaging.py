"""Data parallelism: chooses how the gradients of a module are averaged.

There are three cases:

* The script has wrapped the module in `DistributedDataParallel`, or FSDP has sharded it. Then torch
  averages the gradients, and only the weights of the microbatches are applied here. The same holds
  for the framework of a `Shard`, and for whatever a script with `mesh=` does.
* An extension has set a `CustomAveraging`, which changes how DDP modules exchange their gradients.
* The module is one stage or one tensor-parallel part of a model, which `job.protect` finds among
  its objects. allreduce.py averages its gradients over the replicas of this part.

The job and its loaders use only the class `Gradients`, which is the same in all cases.

As with torch's DDP, all ranks must run the same backward passes, also for padding. Otherwise the
collectives of several modules would not have the same order on all ranks.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

from resilient.core import on_demand
from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.mesh import find_expert, is_averaged_by_fsdp
from resilient.core.devices.step_clock import StepClock
from resilient.core.gradients.backward import BackwardHooks, DdpWatch
from resilient.core.gradients.batches import GlobalBatch
from resilient.core.gradients.bucket_order import BucketOrder
from resilient.core.gradients.weight_checks import WeightChecks
from resilient.core.gradients.weights import LossWeights
from resilient.core.torch_private.ddp import describe_wrapper
from resilient.core.torch_private.tensors import count_nodes, fsdp_modules
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.gradients import allreduce
else:
    allreduce = on_demand.module("resilient.core.gradients.allreduce")


class CustomAveraging:
    """Changes how the DDP modules average their gradients. Each trained parameter must be in one.

    Attributes:
        group: the process group of DDP. None: it has all replicas.
        is_ordered: the gradient of each microbatch has a fixed place in the sum.
    """

    group: ProcessGroup | None = None
    is_ordered = False

    def check(self, ddp: DistributedDataParallel) -> None:
        """Raise ConfigError if a new DDP module is not supported."""

    def replace_reducer(self, ddp: DistributedDataParallel) -> BackwardHooks | None:
        """Return what takes the place of the reducer of a new DDP module, or None to keep it."""
        return None

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        """The loop receives the microbatch with this index among those of this rank."""

    def end_microbatches(self) -> None:
        """The gradients of the step are complete. This may be called again in the same step."""

    def close(self) -> None:
        """Remove all hooks, before the reducers are detached."""


class Gradients:
    """Averages the gradients of all data-parallel modules in one generation.

    Attributes:
        custom: an extension may set it before the first DDP module is created.
        weights: applies the weight of the current microbatch.
        wrappers: the newest DDP module of each model that the script may wrap again.
        forms: the result of `describe_wrapper` for each of them. The tuple is replaced.
        bucket_orders: one for each DDP module whose reducer exchanges the gradients.

    Args:
        has_own_mesh: the script has passed `mesh=`.
        clock: measures how long this rank waits in the reducer of DDP.
    """

    def __init__(
        self,
        generation_context: GenerationContext,
        device: torch.device,
        *,
        has_own_mesh: bool = False,
        clock: StepClock,
    ) -> None:
        self._generation_context, self._device = generation_context, device
        self._clock = clock
        self.custom: CustomAveraging | None = None
        self.wrappers: list[DistributedDataParallel] = []
        self.forms: tuple[str, ...] = ()
        self.bucket_orders: list[BucketOrder] = []
        self._reducers: list[BackwardHooks] = []
        self._timers: list[DdpWatch] = []  # on a mesh, DDP is watched only for the clock
        self._wrapped: set[int] = set()  # the identities of the parameters in DDP modules
        self.weights = LossWeights(generation_context.replica[1])
        self.weights.weighs_losses = self._has_own_mesh = has_own_mesh
        self._weight_checks = WeightChecks(generation_context.replica[1])
        self._num_nodes = -1  # of autograd, when the loop got the newest microbatch
        self._untrained: list[tuple[str, nn.Parameter]] = []  # nobody averages their gradients
        self._optimizers: list[torch.optim.Optimizer] = []

    @property
    def group(self) -> ProcessGroup | None:
        """The process group of DDP, unless it has all replicas."""
        return None if self.custom is None else self.custom.group

    @property
    def are_watched(self) -> bool:
        """Whether hooks follow the exchange of gradients. Else FSDP or the script makes it."""
        return bool(self._reducers)

    @property
    def are_local(self) -> bool:
        """Whether the newest backward pass of a DDP module has run in `no_sync()`."""
        return any(isinstance(reducer, DdpWatch) and reducer.is_local for reducer in self._reducers)

    @property
    def has_ddp(self) -> bool:
        """Whether the script has created a DDP module."""
        return bool(self._wrapped)

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The trained parameters of all DDP modules, in the order of their creation."""
        params = (param for reducer in self._reducers for param in reducer.module.parameters())
        return [param for param in params if id(param) in self._wrapped]

    # ------------------------------------------------------------ before the loop

    def add(self, ddp: DistributedDataParallel) -> None:
        """Handle a new DDP module. It replaces an older one with the same parameters.

        Raises:
            ConfigError: only some of its parameters were already added, or it is not supported.
        """
        context, module = self._generation_context, ddp.module
        _, world_size = context.replica
        if self.custom is not None:
            self.custom.check(ddp)
        if self.group is None and ddp.process_group.size() != world_size and not self._has_own_mesh:
            raise ConfigError(
                f"DistributedDataParallel must average over all {world_size} replicas: remove "
                'process_group= and device_mesh=, or pass device_mesh=job.mesh["dp"]'
            )
        if self._replace(ddp):
            return
        for name, param in module.named_parameters():
            if id(param) in self._wrapped:
                raise ConfigError(
                    f"{name} is already in a module that DistributedDataParallel has wrapped: wrap "
                    "each parameter once, for example with one module that holds both"
                )
        self._wrapped.update(id(param) for param in module.parameters() if param.requires_grad)
        if self.custom is not None and (reducer := self.custom.replace_reducer(ddp)):
            self._reducers.append(reducer)
            return
        self.weights.add(module, is_stage=context.mesh is not None)
        self.bucket_orders.append(BucketOrder(ddp))
        if context.mesh is None:
            self._reducers.append(DdpWatch(ddp, self._clock))
            if self.group is None:
                self.wrappers.append(ddp)
                self.forms += (describe_wrapper(ddp),)
        else:
            self._timers.append(DdpWatch(ddp, self._clock))

    def _replace(self, ddp: DistributedDataParallel) -> bool:
        """Let a DDP module take the place of one with the same parameters, if there is one."""
        own = set(ddp.module.parameters())
        for index, old in enumerate(self.wrappers):
            if own and own == set(old.module.parameters()):
                place = [reducer.module for reducer in self._reducers].index(old.module)
                self._reducers[place].detach()
                self._reducers[place] = DdpWatch(ddp, self._clock)
                self.bucket_orders[index].close()
                self.wrappers[index], self.bucket_orders[index] = ddp, BucketOrder(ddp)
                self.forms = *self.forms[:index], describe_wrapper(ddp), *self.forms[index + 1 :]
                self._wrapped.update(id(param) for param in own if param.requires_grad)
                self.weights.add(ddp.module)
                return True
        return False

    def add_protected(self, objects: Mapping[str, Any], data_axis: DeviceMesh) -> None:
        """Average the gradients of the protected modules over the replicas of a mesh from now on.

        Args:
            objects: the protected objects, by name.
            data_axis: the axis "dp" of the mesh.

        Raises:
            ConfigError: FSDP has sharded only a part of a module, or this would average experts.
        """
        _, num_replicas = self._generation_context.replica
        group = data_axis.get_group() if num_replicas > 1 else None
        optimizers = [
            value for value in objects.values() if isinstance(value, torch.optim.Optimizer)
        ]
        self._optimizers, stepped = optimizers, _ids_in(optimizers)
        for module in _without_common_parameters(objects):
            trained = {id(param) for param in module.parameters() if param.requires_grad}
            if trained and trained <= self._wrapped:
                continue
            is_trained = bool(trained & stepped if optimizers else trained)
            expert = find_expert(module, self._generation_context.replica_of) if is_trained else ""
            if expert and not fsdp_modules(module):
                raise ConfigError(
                    f"{expert} is divided among the replicas, so its gradients cannot be averaged: "
                    "describe the mesh with mesh= in place of parallel="
                )
            self.weights.weighs_losses |= bool(expert)
            if not is_trained or is_averaged_by_fsdp(module, data_axis):
                self.weights.add_sharded(module)
                if group is not None and not fsdp_modules(module):
                    self._untrained += module.named_parameters()
                continue
            self.weights.add(module, is_stage=True)
            self._reducers.append(allreduce.AllreduceReducer(module, group))
            if group is not None:
                self._untrained += [
                    named for named in module.named_parameters() if id(named[1]) not in trained
                ]

    def add_unwrapped(self, objects: Mapping[str, Any]) -> None:
        """Weight the gradients of the protected modules also if a single rank has no DDP module.
        Accelerate leaves DDP out then, but the batches of a step may still differ in size."""
        if not self._reducers and self._generation_context.world_size == 1:
            for module in _without_common_parameters(objects):
                self.weights.add(module)

    def add_declared(self, objects: Mapping[str, Any]) -> None:
        """Weight the gradients of the modules of a `Shard`, before its framework averages them."""
        for module in _without_common_parameters(objects):
            if self._wrapped.isdisjoint(map(id, module.parameters())):
                self.weights.add(module, is_stage=True)

    def check_covers(self, objects: Mapping[str, Any]) -> None:
        """With a custom averaging, raise ConfigError if DDP lacks a parameter that is trained.

        Args:
            objects: the protected objects, by name.
        """
        if self.custom is None:
            return
        names = {
            id(param): f"{name}.{path}"
            for name, value in objects.items()
            if isinstance(value, nn.Module)
            for path, param in value.named_parameters()
        }
        for name, value in objects.items():
            groups = value.param_groups if isinstance(value, torch.optim.Optimizer) else ()
            for param in (param for group in groups for param in group["params"]):
                if param.requires_grad and id(param) not in self._wrapped:
                    what = names.get(id(param), f"a parameter of shape {tuple(param.shape)}")
                    raise ConfigError(
                        f"{name} trains {what}, which is in no DistributedDataParallel module: "
                        "each rank has another gradient. Wrap that module in one"
                    )

    # ------------------------------------------------------------ in a step

    @property
    def has_run(self) -> bool:
        """Whether the script seems to have trained on the newest microbatch."""
        return count_nodes() != self._num_nodes and not self.weights.is_unused

    def check_weight(
        self, batch: GlobalBatch, index: int, keep_size: Callable[[str], None]
    ) -> None:
        """Show a protected microbatch to weight_checks.py, before `begin_microbatch`."""
        is_ordered = self.custom is not None and self.custom.is_ordered
        self._weight_checks.begin_microbatch(
            batch, index, self.has_run, keep_size, is_ordered=is_ordered
        )

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        """Prepare the backward pass of the microbatch with this index among those of this rank."""
        microbatch = batch.microbatches[index]
        self._refuse_wrong_weight()
        self.weights.weigh(microbatch.num_samples, batch.num_samples)
        for reducer in self._reducers:
            reducer.begin_microbatch(batch, index)
        self._num_nodes = count_nodes()
        if self.custom is not None:
            self.custom.begin_microbatch(batch, index)

    def _refuse_wrong_weight(self) -> None:
        """Raise ConfigError if the losses of the last microbatch did not get its weight just once.

        Only the last stage of a pipeline has losses, and it has several of them.
        """
        context = self._generation_context
        pp, _, _ = context.sizes
        if self.weights.has_missed and context.rank * pp // context.world_size == pp - 1:
            problem = (
                "computes gradients without calling backward() on a single number, so a batch "
                "would get the wrong weight. Write loss.backward()"
            )
        elif self.weights.may_weigh_twice and pp == 1:
            problem = (
                "calls backward() on several numbers for one batch. If one of them contains a "
                "gradient from an earlier call, it gets the weight of the batch twice. Write "
                "output.backward(gradient) for that one, and add up the others"
            )
        else:
            return
        raise ConfigError(
            f"the replicas of this mesh have unequal shares of the global batch, but the script "
            f"{problem}, or allow only meshes whose replicas divide the global batch"
        )

    @contextmanager
    def accumulating(self) -> Iterator[float]:
        """Treat all backward passes in this context as one. A pipeline schedule runs in it.

        Yields:
            The factor that the gradient of each loss must get.
        """
        held = [
            (reducer, reducer.hold())
            for reducer in self._reducers
            if isinstance(reducer, allreduce.AllreduceReducer)
        ]
        with self.weights.by_hand() as factor:
            yield factor
        for reducer, was_armed in held:
            reducer.release(was_armed)

    def check_each(self, check: Callable[[], None]) -> None:
        """Call `check` at each further gradient of this generation. Any thread may call this."""
        for reducer in self._reducers:
            reducer.check = check

    def flush(self, optimizer: torch.optim.Optimizer) -> bool:
        """Complete the gradients, because this optimizer is about to step.

        Returns:
            Whether this rank is known to have received them from all ranks in this step.
        """
        for reducer in self._reducers:
            reducer.flush(optimizer)
        for order in self.bucket_orders:
            order.read()
        self._end_microbatches()
        return {
            reducer.has_exchanged for reducer in self._reducers if reducer.has_any_of(optimizer)
        } == {True}

    def settle(self) -> None:
        """End the step before its commit.

        Raises:
            ConfigError: the script has begun to train a parameter whose gradients nobody averages.
        """
        if found := [(name, param) for name, param in self._untrained if param.requires_grad]:
            stepped = _ids_in(self._optimizers)
            for name in (name for name, param in found if id(param) in stepped):
                raise ConfigError(
                    f"{name} is trained now, but was not at job.protect(), so nobody "
                    "averages its gradients: train it from the start, with a learning rate of 0"
                )
        for reducer in self._reducers:
            reducer.settle()
        for order in self.bucket_orders:  # the script may have left out the optimizer
            order.read()
        self._end_microbatches()
        self.weights.settle()

    def _end_microbatches(self) -> None:
        self._refuse_wrong_weight()
        self._weight_checks.end_microbatches()
        if self.custom is not None:
            self.custom.end_microbatches()

    def detach(self) -> None:
        """Remove all hooks from the modules, because the generation has ended."""
        if self.custom is not None:
            self.custom.close()
        for reducer in (*self._reducers, *self._timers):
            reducer.detach()
        for order in self.bucket_orders:
            order.close()
        self.weights.detach()
        self._weight_checks.close()
        self._reducers, self._untrained, self._optimizers = [], [], []
        self.custom, self._timers, self.wrappers, self.bucket_orders = None, [], [], []


def _ids_in(optimizers: list[torch.optim.Optimizer]) -> set[int]:
    """Return the identities of the parameters of these optimizers."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return {id(param) for group in groups for param in group["params"]}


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
