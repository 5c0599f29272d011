"""The model and the optimizer of Megatron-Core as a `Shard`.

The shard has the master weights and the optimizer state of its rank. With the distributed
optimizer, it also has the share of this rank in the trained parameters, because a script may change
these without their master weights. A restore gathers the parameters from the shares of all ranks.
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

import torch
from megatron.core import parallel_state, tensor_parallel
from megatron.core.distributed import DistributedDataParallel
from megatron.core.optimizer import MegatronOptimizer
from torch import Tensor, nn

from resilient.adapter import (
    Adapter,
    ConfigError,
    Fields,
    Internals,
    Loop,
    OptimizerView,
    Range,
    Shard,
    Slice,
    around,
    note_untested,
    parameters_in,
    patch,
    require,
)
from resilient.frameworks.names import EXPORT_OF_MEGATRON, MEGATRON_CORE, require_release

_DEGREES = (
    "tensor_model_parallel_size",
    "pipeline_model_parallel_size",
    "virtual_pipeline_model_parallel_size",
    "expert_model_parallel_size",
    "expert_tensor_parallel_size",
    "context_parallel_size",
)


class MegatronCoreSupport(Adapter):
    """Lets `job.protect` take the chunks of a model, their optimizer and its scheduler."""

    _configs: Sequence[Any] = ()

    def needs_new_process(self) -> bool:
        return bool(parallel_state.is_initialized())

    def own_objects(self, loop: Loop) -> dict[str, Any]:
        for config in self._configs:
            end_if_beyond_aborts(loop, config)
        return {}

    def declare(self, objects: dict[str, Any]) -> dict[str, Any]:
        chunks = _of_class(objects, DistributedDataParallel)
        optimizers = _of_class(objects, MegatronOptimizer)
        if not chunks and not optimizers:
            return objects
        if not chunks or len(optimizers) != 1:
            raise ConfigError(
                "job.protect() needs one optimizer of Megatron-Core, and each chunk of the model "
                "in Megatron's DistributedDataParallel: pass all of them, and do not use its FSDP"
            )
        ((name, optimizer),) = optimizers.items()
        self._configs = [chunk.config for chunk in chunks.values()]
        return objects | state_of(chunks, name, optimizer) | _schedulers_in(objects)


def state_of(chunks: dict[str, Any], name: str, optimizer: Any) -> dict[str, Any]:
    """Return what the job protects in place of these chunks, and of the optimizer with a name."""
    modules = {key: chunk.module for key, chunk in chunks.items()}
    return modules | {name: MegatronShard(list(chunks.values()), optimizer)}


def _of_class(objects: dict[str, Any], kind: type) -> dict[str, Any]:
    return {name: value for name, value in objects.items() if isinstance(value, kind)}


def _schedulers_in(objects: dict[str, Any]) -> dict[str, Any]:
    # Other programs import older releases, which lack this module and must not be refused.
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

    found = _of_class(objects, OptimizerParamScheduler)
    return {name: Schedule(scheduler) for name, scheduler in found.items()}


class MegatronShard(Shard):
    """The share of this rank in the weights, the master weights and the optimizer state."""

    def __init__(self, chunks: Sequence[Any], optimizer: Any) -> None:
        model, ddp = chunks[0].config, chunks[0].ddp_config
        check_settings(model, ddp, optimizer.config)
        self._divided = chunks if ddp.use_distributed_optimizer else []
        self.derives_late = ddp.overlap_param_gather
        self.layout = str([getattr(model, name) for name in _DEGREES])
        self._members = [member for member in _members_of(optimizer) if member.optimizer]
        self._views = []
        for member in self._members:
            groups = [group["params"] for group in member.optimizer.param_groups]
            self._views.append(view := OptimizerView(member.optimizer, groups))
            # The vote then follows the collectives that look for an overflow, and sum the norm.
            patch(member, "step_with_ready_grads", around(view.update))
        patch(optimizer, "step", around(self._step))
        self._modules = [chunk.module for chunk in chunks]
        self.model = self._modules[0]
        self._partitions: list[tuple[Tensor, list[Range]]] = []
        with EXPORT_OF_MEGATRON.attempt():  # the size is fixed, so only an export needs the ranges
            self._partitions = list(_partitions_of(self._members, self._modules))
        holders = {f"chunk{index}": chunk for index, chunk in enumerate(chunks)}
        holders |= {f"optimizer{index}": member for index, member in enumerate(self._members)}
        configs = {f"{name}.config": holder.config for name, holder in holders.items()}
        self._internals = Internals(["megatron"], restored=configs)

    def _step(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        """Replaces `optimizer.step`. An overflow or a large norm leaves out the update."""
        result = below(*args, **kwargs)
        if not result[0]:
            self.step_without_update()
        return result

    def step_without_update(self) -> None:
        """Make a step that changes no weight, so that the job counts the same steps as Megatron."""
        for view in self._views:
            view.update(lambda: None)

    def parts(self) -> dict[str, Any]:
        views = {f"part{index}": view for index, view in enumerate(self._views)}
        scalers = [getattr(member, "grad_scaler", None) for member in self._members]
        return views | {
            "random": _RandomStates(),
            "scales": _LossScales(scalers) if any(scalers) else None,
            "internals": self._internals,
        }

    def tensors(self) -> dict[str, Tensor]:
        lists = (getattr(member, "shard_float16_groups", ()) for member in self._members)
        shares = (share for groups in lists for group in groups for share in group)
        return {f"weights.{index}": share for index, share in enumerate(shares)}

    def partitions(self) -> Iterable[tuple[Tensor, Sequence[Range]]]:
        return self._partitions

    def slices(self) -> Mapping[nn.Module, Mapping[str, Slice]] | None:
        if not EXPORT_OF_MEGATRON.is_usable():
            return None
        with EXPORT_OF_MEGATRON.attempt():
            # Other programs import older releases, which lack what this module needs.
            from resilient.frameworks.megatron.slices import slices_in

            return {module: slices_in(module) for module in self._modules}
        return None

    def derived(self) -> Iterable[Tensor]:
        return [p for chunk in self._divided for p in chunk.parameters() if p.requires_grad]

    def restored(self) -> None:
        for chunk in self._divided:
            chunk.start_param_sync(force_sync=True)


def _members_of(optimizer: Any) -> list[Any]:
    """Return the optimizers in a chain that are no chains themselves."""
    if not hasattr(optimizer, "chained_optimizers"):
        return [optimizer]
    return [member for link in optimizer.chained_optimizers for member in _members_of(link)]


def _partitions_of(
    members: Sequence[Any], modules: Sequence[nn.Module]
) -> Iterator[tuple[Tensor, list[Range]]]:
    """Yield each share of a distributed optimizer in the weights.

    Raises:
        ValueError: a range does not fit. It would make the checkpoints of the job unreadable.
    """
    shares: dict[Tensor, tuple[Tensor, Any]] = {}
    for member in (member for member in members if hasattr(member, "shard_float16_groups")):
        params = chain(*member.model_float16_groups, *member.model_fp32_groups)
        views = chain(*member.shard_float16_groups, *member.shard_fp32_groups)
        for param, view in zip(params, views, strict=True):
            shares[param] = view, member._get_model_param_range_map(param)["param"]
    for module in modules:
        keys: dict[Tensor, list[str]] = {}
        for key, param in parameters_in(module):
            keys.setdefault(param, []).append(key)
        for weight, own in keys.items():
            if weight not in shares:
                continue
            share, span = shares.pop(weight)
            is_inside = 0 <= span.start <= span.end <= weight.numel()
            if not is_inside or share.shape != (span.end - span.start,):
                raise ValueError(f"the share of this rank in {own[0]} does not fit its range")
            yield share, [Range(own, weight.shape, span.start, span.end, 0, module)]


class _RandomStates(Fields):
    """Megatron's own generators for dropout, which differ between the ranks."""

    def read(self) -> dict[str, Any]:
        states = tensor_parallel.get_cuda_rng_tracker().get_states()
        return {name: tensor_parallel.convert_cuda_rng_state(states[name]) for name in states}

    def write(self, values: dict[str, Any]) -> None:
        tracker = tensor_parallel.get_cuda_rng_tracker()
        states = tracker.get_states()
        for name, value in values.items():
            if isinstance(states.get(name), torch.Generator):  # CUDA graphs keep this object
                states[name].set_state(value)
            else:
                states[name] = value
        tracker.set_states(states)


class _LossScales(Fields):
    """The scalers of fp16. The experts have their own, which sees other overflows."""

    def __init__(self, scalers: Sequence[Any]) -> None:
        self._scalers = {str(index): scaler for index, scaler in enumerate(scalers) if scaler}

    def read(self) -> dict[str, Any]:
        return {key: scaler.state_dict() for key, scaler in self._scalers.items()}

    def write(self, values: dict[str, Any]) -> None:
        for key, scaler in self._scalers.items():
            scaler.load_state_dict(values[key])


class Schedule(Fields):
    """A scheduler. Its own rules decide whether a later start may have other settings."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler

    def read(self) -> dict[str, Any]:
        return dict(self._scheduler.state_dict())

    def write(self, values: dict[str, Any]) -> None:
        self._scheduler.num_steps = 0  # a load adds its steps to these
        try:
            self._scheduler.load_state_dict(values)
        except AssertionError as error:
            raise ConfigError(f"{error}, so --override-opt-param-scheduler is needed") from None


def check_settings(model: Any, ddp: Any, optimizer: Any) -> None:
    """Raise ConfigError if these configurations have state or steps that the job cannot see.
    Name those that only lack a test."""
    require_release("megatron.core")
    require(MEGATRON_CORE)
    refuse(_unseen_state(model, ddp, optimizer))
    untested = {
        "FP8 or FP4": model.fp8 or model.fp4,
        "CUDA graphs": model.cuda_graph_impl != "none",
        "generalized tensor parallelism": (
            max(model.gtp_weight_remat_size, model.expert_gtp_weight_remat_size) > 1
        ),
        "use_precision_aware_optimizer": optimizer.use_precision_aware_optimizer,
        f"the optimizer {optimizer.optimizer}": optimizer.optimizer != "adam",
        "nccl_ub": ddp.nccl_ub,
    }
    for name in filter(untested.get, untested):
        note_untested(f"Megatron with {name}")


def _unseen_state(model: Any, ddp: Any, optimizer: Any) -> dict[str, Any]:
    """Return whether each setting is in use, by its name and its risk."""
    return {
        "FSDP, which keeps the weights in buffers of its own": (
            ddp.use_megatron_fsdp or "FullySharded" in type(ddp).__name__
        ),
        f"the FP8 recipe {model.fp8_recipe}, whose history of scales the job cannot see": (
            model.fp8 and model.fp8_recipe in ("delayed", "custom")
        ),
        "fp8_param_gather or fp4_param_gather, whose weights hide their values": (
            model.fp8_param or model.fp4_param
        ),
        "optimizer_cpu_offload, whose copies the job does not restore": (
            optimizer.optimizer_cpu_offload
        ),
        "overlap_param_gather in a layer-wise optimizer, whose weights change after the step": (
            optimizer.use_layer_wise_distributed_optimizer and ddp.overlap_param_gather
        ),
        "a CUDA graph of a whole iteration or of the optimizer, which runs without the job": (
            model.cuda_graph_impl == "full_iteration" or optimizer.optimizer_cuda_graph
        ),
    }


def end_if_beyond_aborts(loop: Loop, model: Any) -> None:
    """Let a fault end this process if the model communicates in a way that no abort ends safely.

    A process that has begun no abort passes on no wrong values, so the votes still hold.
    """
    is_nvls_on = os.environ.get("NCCL_NVLS_ENABLE", "0").strip() != "0"
    back_ends = {
        "the token dispatcher flex": (
            model.num_moe_experts and model.moe_token_dispatcher_type == "flex"
        ),
        "moe_megakernel_backend": model.moe_megakernel_backend,
        "tp_comm_overlap": model.tp_comm_overlap,
        "symmetric_ar_type": model.symmetric_ar_type,
        "UCC": model.pipeline_model_parallel_comm_backend == "ucc",
        "NVLink SHARP": is_nvls_on,
    }
    if used := list(filter(back_ends.get, back_ends)):
        loop.end_at_abort(" and ".join(used))


def refuse(risks: dict[str, Any]) -> None:
    """Raise ConfigError with the first one of these reasons that applies."""
    for reason in filter(risks.get, risks):
        raise ConfigError(
            f"Megatron cannot recover with {reason}: turn it off, or run the plain script with "
            "--max-restarts"
        )
