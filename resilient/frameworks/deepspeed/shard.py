"""DeepSpeed's engine with ZeRO 1, 2 or 3 as a `Shard`.

The shard has the master weights and the optimizer state of its rank. It also has the share of this
rank in the trained parameters, because a script may change these without their master weights. A
restore gathers the parameters from the shares of all ranks.

All of these tensors are flat partitions. ZeRO 1 and 2 join the parameters of a group, and cut the
result. ZeRO 3 cuts each parameter, and joins the pieces of a rank. The shard reads the ranges from
the tensors of the engine, so it needs no copy of DeepSpeed's rules for their order and padding.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from operator import getitem
from typing import Any

import torch
import torch.distributed as dist
from deepspeed.moe.layer import MoE
from deepspeed.ops.adam import DeepSpeedCPUAdam
from deepspeed.runtime.utils import all_gather_dp_groups
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from resilient.adapter import (
    ConfigError,
    Internals,
    OptimizerView,
    Range,
    Replicated,
    Shard,
    Slice,
    around,
    parameters_in,
    patch,
)

_IN_FIRST_EXPERT = re.compile(r"(.*\bdeepspeed_experts)\.0\.")
_COUNTERS = ("global_steps", "global_samples", "micro_steps", "skipped_steps")
_OF_SCALER = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")


class EngineShard(Shard):
    """The state of an engine on this rank.

    Attributes:
        groups: the trained parameters of each partitioned group.

    Args:
        wrappers: the optimizers of Accelerate on which a scheduler was built.
        keeps_accumulation: refuse a state with another `gradient_accumulation_steps`.
    """

    def __init__(
        self, name: str, engine: Any, wrappers: list[Any], *, keeps_accumulation: bool
    ) -> None:
        self._keeps_accumulation = keeps_accumulation
        self._idle_steps = lambda: [wrapper.step() for wrapper in wrappers]
        self._name, self._engine, self._zero = name, engine, (zero := engine.optimizer)
        self._divides_weights = engine.zero_optimization_partition_weights()
        if self._divides_weights:
            masters: list[list[Tensor]] = [[] for _ in zero.optimizer.param_groups]
            for index, flat in enumerate(zero.fp32_partitioned_groups_flat):
                masters[zero.sub_group_to_group_id[index]].append(flat)
            self.groups = zero.fp16_groups
            if not engine.has_moe_layers:  # an expert is divided among fewer ranks
                _clear_padding(engine)
        else:
            masters = [[flat] for flat in zero.single_partition_of_fp32_groups]
            self.groups = zero.round_robin_bit16_groups
        # A flat partition has the same size whatever the order of its parameters is.
        names = {id(param): name for name, param in engine.module.named_parameters()}
        order = [[names.get(id(param)) for param in group] for group in self.groups]
        self.layout = f"ZeRO {int(engine.zero_optimization_stage())} {order}"
        trained = {id(param) for group in self.groups for param in group}
        hidden = engine.module.parameters() if self._divides_weights else ()
        frozen = [param for param in hidden if id(param) not in trained]
        self._frozen = nn.ParameterList(  # the partitions, which the module of ZeRO 3 hides
            nn.Parameter(getattr(param, "ds_tensor", param).detach(), requires_grad=False)
            for param in frozen
        )
        self.model = engine.module
        self._partitions = self._find_partitions(frozen)
        self.can_reshard = bool(self._partitions) and not _has_experts(engine)
        self._accumulation = engine.gradient_accumulation_steps()
        self._view = OptimizerView(zero.optimizer, masters)
        patch(zero, "step", around(self._view.update))

    def _find_partitions(self, frozen: list[Any]) -> list[tuple[Tensor, Sequence[Range]]]:
        """Return `partitions`, or none if some parameter has no name in the undivided model."""
        zero, keys = self._zero, _keys_of_parameters(self._engine.module)
        is_named = all(param in keys for group in self.groups for param in group)
        if not is_named or _has_other_experts(self._engine):
            return []
        shares = list(self.tensors().values())
        if self._divides_weights:
            masters = zero.fp32_partitioned_groups_flat
            groups = [*self.groups, *([param] for param in frozen)]
            ranges = [list(_joined_pieces(group, keys)) for group in groups]
        else:
            masters = zero.single_partition_of_fp32_groups
            pairs = zip(shares, self.groups, strict=True)
            ranges = [list(_pieces_in(share, group, keys)) for share, group in pairs]
        weights = zip([*shares, *self._frozen], ranges, strict=True)
        return [*weights, *zip(masters, ranges, strict=False)]

    def partitions(self) -> Iterable[tuple[Tensor, Sequence[Range]]]:
        return self._partitions

    def slices(self) -> Mapping[nn.Module, Mapping[str, Slice]] | None:
        model = self._engine.module
        return {model: dict(_numbered_experts(model))} if self._partitions else None

    def parts(self) -> dict[str, Any]:
        scheduler, config = self._engine.lr_scheduler, self._engine._config
        if scheduler is not None and not isinstance(scheduler, LRScheduler):
            scheduler = _OwnScheduler(scheduler)
        return {
            "module": self._engine.module,
            "optimizer": self._view,
            "scheduler": scheduler,
            "frozen": self._frozen or None,
            "internals": Internals(["deepspeed"], restored={f"{self._name}._config": config}),
        }

    def tensors(self) -> dict[str, Tensor]:
        if self._divides_weights:
            shares = self._zero.fp16_partitioned_groups_flat
        else:
            # Experts are divided among fewer ranks than the other parameters.
            ranks = map(dist.get_rank, self._zero.real_dp_process_group)
            shares = list(map(getitem, self._zero.parallel_partitioned_bit16_groups, ranks))
        return {f"weights.{index}": share for index, share in enumerate(shares)}

    def derived(self) -> Iterable[Tensor]:
        if self._divides_weights:
            return list(self._engine.module.parameters())
        return [param for group in self.groups for param in group]

    def restored(self) -> None:
        zero = self._zero
        if isinstance(zero.optimizer, DeepSpeedCPUAdam):
            _count_steps(zero.optimizer, self._view)
        if self._divides_weights:
            zero._partition_all_parameters()  # a gathered parameter would keep its first values
            # DeepSpeed 0.18 waits only for the last gather of a list. gloo may end it first.
            for param in zero.persistent_parameters:
                param.all_gather()
        else:
            all_gather_dp_groups(
                zero.bit16_groups_flat,
                zero.parallel_partitioned_bit16_groups,
                zero.real_dp_process_group,
                zero.nccl_start_alignment_factor,
                zero.allgather_bucket_size,
            )

    def state_dict(self) -> dict[str, Any]:
        scaler = vars(self._zero.loss_scaler)
        return {
            "counters": {name: getattr(self._engine, name) for name in _COUNTERS},
            "accumulation": self._accumulation,
            "scaler": {name: scaler[name] for name in _OF_SCALER if name in scaler},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        is_other = state["accumulation"] != self._accumulation
        if is_other and self._keeps_accumulation:
            raise ConfigError(
                f"gradient_accumulation_steps has changed from {state['accumulation']} to "
                f"{self._accumulation}, and so would the global batch: compute it from "
                "job.first_world_size"
            )
        vars(self._engine).update(state["counters"])
        if is_other:  # this counter decides where a step ends
            self._engine.micro_steps = self._engine.global_steps * self._accumulation
        vars(self._zero.loss_scaler).update(state["scaler"])
        if self._engine.global_steps:
            self._idle_steps()  # they do nothing, but the scheduler has noted such a call


def _has_experts(engine: Any) -> bool:
    """Return whether some parameters are divided among only some of the ranks."""
    zero = engine.optimizer
    groups = getattr(zero, "sub_group_process_groups", getattr(zero, "real_dp_process_group", ()))
    is_partial = any(dist.get_world_size(group) != engine.world_size for group in groups)
    return is_partial or bool(engine.has_moe_layers)


def _has_other_experts(engine: Any) -> bool:
    """Return whether there are experts that `_numbered_experts` misses, such as those of AutoEP."""
    layers = (one for one in engine.module.modules() if isinstance(one, MoE))
    known = {param for layer in layers for param in layer.parameters()}
    experts = {one for one in engine.module.parameters() if not getattr(one, "allreduce", True)}
    is_divided = engine.zero_optimization_partition_weights()
    return _has_experts(engine) and bool(is_divided or not known or experts - known)


def _numbered_experts(model: nn.Module) -> Iterator[tuple[str, Slice]]:
    """Yield the tensors of the experts with the keys that they have with `ep_size=1`. Each rank
    counts its own experts from 0. A layer with several paths has its experts under each one."""
    keys = _keys_of_parameters(model)
    for layer in (module.deepspeed_moe for module in model.modules() if isinstance(module, MoE)):
        experts = layer.experts.deepspeed_experts
        first = dist.get_rank(layer.ep_group) * len(experts)
        # A module is listed under only one of its paths, but a parameter under all of them.
        known = (key for param in experts[0].parameters() for key in keys[param])
        paths = dict.fromkeys(found[1] for key in known if (found := _IN_FIRST_EXPERT.match(key)))
        for path, (index, expert) in product(paths, enumerate(experts)):
            for key, tensor in expert.state_dict(keep_vars=True).items():
                if isinstance(tensor, Tensor):
                    whole = Slice(f"{path}.{first + index}.{key}", tensor.shape)
                    yield f"{path}.{index}.{key}", whole


def _keys_of_parameters(model: nn.Module) -> dict[Tensor, list[str]]:
    keys: dict[Tensor, list[str]] = {}
    for key, param in parameters_in(model):
        keys.setdefault(param, []).append(key)
    return keys


def _pieces_in(share: Tensor, params: list[Any], keys: dict[Tensor, list[str]]) -> Iterator[Range]:
    """Yield the ranges of ZeRO 1 and 2. The share and the parameters are views of one vector."""
    for param in params:
        first = int(share.storage_offset() - param.storage_offset())
        start, stop = (min(max(edge, 0), param.numel()) for edge in (first, first + len(share)))
        yield Range(keys[param], param.shape, start, stop, start - first if start < stop else 0)


def _joined_pieces(params: list[Any], keys: dict[Tensor, list[str]]) -> Iterator[Range]:
    """Yield the ranges of ZeRO 3. The pieces of a parameter are equally long, with padding."""
    offset, rank = 0, dist.get_rank()
    for param in params:
        size = len(param.ds_tensor)
        start, stop = (min(index * size, param.ds_numel) for index in (rank, rank + 1))
        yield Range(keys[param], param.ds_shape, start, stop, offset)
        offset += size


@torch.no_grad()
def _clear_padding(engine: Any) -> None:
    """Write zeros to the unused ends of the partitions of ZeRO 3. Older releases do not initialise
    them, and the job would take a NaN there for a damaged state."""
    zero = engine.optimizer
    shares = [
        (param, param.ds_tensor) for param in engine.module.parameters() if hasattr(param, "ds_id")
    ]
    for flat, group in zip(zero.fp32_partitioned_groups_flat, zero.fp16_groups, strict=True):
        shares += zip(group, flat.split([len(param.ds_tensor) for param in group]), strict=True)
    for param, share in shares:
        share[max(param.ds_numel - engine.global_rank * len(share), 0) :].zero_()


def _count_steps(adam: Any, view: OptimizerView) -> None:
    """Make the restored number of steps with one element that belongs to no model.

    The C++ code keeps the powers of the betas as running products. After a jump in the step, it
    would compute them with `pow`, which rounds differently. Older releases also use `pow` from the
    second partition of a step on, so each step has a call for each partition.
    """
    num_steps = max((int(state.get("step", 0)) for state in adam.state.values()), default=0)
    calls = [group["betas"] for group in view.param_groups for _ in group["params"][:2]]
    tensors = torch.zeros(4, 1, device="cpu").unbind()
    for step, betas in product(range(1, num_steps + 1), calls):
        adam.ds_opt_adam.adam_update(adam.opt_id, step, 0.0, *betas, 1.0, 0.0, True, *tensors)


class _OwnScheduler(Replicated):
    """A scheduler of DeepSpeed. Its own state lacks the result of `get_last_lr()`."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler

    def state_dict(self) -> list[Any]:
        return [self._scheduler.state_dict(), getattr(self._scheduler, "_last_lr", None)]

    def load_state_dict(self, state: list[Any]) -> None:
        own, self._scheduler._last_lr = state
        self._scheduler.load_state_dict(own)
