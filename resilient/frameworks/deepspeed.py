"""DeepSpeed's engine with ZeRO 1, 2 or 3 as a `Shard`.

The shard has the master weights and the optimizer state of its rank. It also has the share of this
rank in the trained parameters, because a script may change these without their master weights. A
restore gathers the parameters from the shares of all ranks.

DeepSpeed keeps process groups, counters and whole modules in private global variables. So no
process runs it twice.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from inspect import signature
from itertools import product
from operator import getitem, length_hint
from typing import Any

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.ops.adam import DeepSpeedCPUAdam
from deepspeed.runtime.utils import all_gather_dp_groups
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from resilient.adapter import (
    Adapter,
    ConfigError,
    Internals,
    OptimizerView,
    Replicated,
    Shard,
    around,
    note_untested,
    patch,
    require,
)
from resilient.adapter.data import AnyFrameworkLoader, Indexed, JobLoader, KeptLoader
from resilient.frameworks.names import DEEPSPEED, require_release

_COUNTERS = ("global_steps", "global_samples", "micro_steps", "skipped_steps")
_OF_SCALER = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_OPTIMIZERS = ("DeepSpeedZeroOptimizer", "DeepSpeedZeroOptimizer_Stage3")
_WRAPPERS = {"DeepSpeedOptimizerWrapper": "optimizer", "DeepSpeedSchedulerWrapper": "scheduler"}


class DeepSpeedSupport(Adapter):
    """Lets `job.protect` take an engine."""

    def needs_new_process(self) -> bool:
        return deepspeed.comm.comm.cdb is not None  # Accelerate also imports it without a use

    def declare(self, objects: dict[str, Any]) -> dict[str, Any]:
        engines = {
            k: value for k, value in objects.items() if isinstance(value, deepspeed.DeepSpeedEngine)
        }
        for engine in engines.values():
            _check_engine(engine)
            _check_accumulation(engine, objects)
        inside = {id(part) for engine in engines.values() for part in _parts_of(engine)}
        rest = {name: value for name, value in objects.items() if id(_inner(value)) not in inside}
        for name in sorted(rest.keys() - engines.keys()):
            _check_other(name, rest[name])
        driven = [value.optimizer for value in rest.values() if isinstance(value, LRScheduler)]
        wrappers = [wrapper for wrapper in driven if _inner(wrapper) is not wrapper]
        return rest | {
            name: EngineShard(name, engine, wrappers) for name, engine in engines.items()
        }


def _inner(value: Any) -> Any:
    """Return the part of an engine in a wrapper of Accelerate, and everything else as it is."""
    name = _WRAPPERS.get(type(value).__name__)
    return value if name is None else getattr(value, name)


def _parts_of(engine: Any) -> list[Any]:
    return [engine.module, engine.optimizer, engine.optimizer.optimizer, engine.lr_scheduler]


class EngineShard(Shard):
    """The state of an engine on this rank.

    Attributes:
        groups: the trained parameters of each partitioned group.

    Args:
        wrappers: the optimizers of Accelerate on which a scheduler was built.
    """

    def __init__(self, name: str, engine: Any, wrappers: list[Any]) -> None:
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
        self._frozen = nn.ParameterList()  # the partitions, which the module of ZeRO 3 hides
        if self._divides_weights:
            for param in engine.module.parameters():
                if id(param) not in trained:
                    own = getattr(param, "ds_tensor", param).detach()
                    self._frozen.append(nn.Parameter(own, requires_grad=False))
        self._accumulation = engine.gradient_accumulation_steps()
        self._view = OptimizerView(zero.optimizer, masters)
        patch(zero, "step", around(self._view.update))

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
        vars(self._engine).update(state["counters"])
        if state["accumulation"] != self._accumulation:  # this counter decides where a step ends
            self._engine.micro_steps = self._engine.global_steps * self._accumulation
        vars(self._zero.loss_scaler).update(state["scaler"])
        if self._engine.global_steps:
            self._idle_steps()  # they do nothing, but the scheduler has noted such a call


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


def _check_engine(engine: Any) -> None:
    """Raise ConfigError if the engine has state or communication that the job cannot see."""
    require_release("deepspeed")
    require(DEEPSPEED)
    zero, config = engine.optimizer, engine._config.zero_config
    if {kind.__name__ for kind in type(zero).__mro__}.isdisjoint(_OPTIMIZERS):
        raise ConfigError(
            "the job finds the master weights of DeepSpeed only in an optimizer with ZeRO: set "
            "zero_optimization.stage to 1, 2 or 3, and remove data_types.grad_accum_dtype"
        )
    offloads = [
        offload
        for offload in (config.offload_optimizer, config.offload_param)
        if offload is not None
    ]
    if any(offload.device == "nvme" for offload in offloads):
        raise ConfigError(
            "DeepSpeed offloads its state to NVMe, where a recovery cannot reach it: set the "
            'device of offload_param and offload_optimizer to "cpu", or remove @resilient.train'
        )
    risks = _risks_of_zero(zero, config) | _risks_of_engine(engine)
    for reason in filter(risks.get, risks):
        raise ConfigError(
            f"DeepSpeed cannot recover with {reason}: turn it off, or remove @resilient.train and "
            "use --max-restarts"
        )
    untested = {
        "experts": engine.has_moe_layers,
        "quantization": _is_quantized(engine),
        "curriculum_learning": getattr(engine._config, "curriculum_enabled_legacy", False),
    }
    for name in filter(untested.get, untested):
        note_untested(f"DeepSpeed with {name}")


def _risks_of_zero(zero: Any, config: Any) -> dict[str, Any]:
    """Return whether each setting is in use, by its name and its risk."""
    kind = type(zero).__name__
    return {
        # These are ZenFlow, SuperOffload, Reflow and MiCS.
        f"{kind}, which keeps or divides its state in its own way": kind not in _OPTIMIZERS,
        "offload_optimizer.ratio, because the job does not restore its second optimizer": (
            config.offload_optimizer and config.offload_optimizer.ratio < 1
        ),
        "zero_hpz_partition_size, because the job does not restore its copy of the weights": (
            config.zero_hpz_partition_size > 1
        ),
        "zero_quantized_nontrainable_weights, because the job does not restore their scales": (
            config.zero_quantized_nontrainable_weights
        ),
        "zeropp_loco_param, because the job does not restore the errors that it carries": (
            getattr(config, "zeropp_loco_param", None) is not None
        ),
        "torch_autocast in float16, because the job does not restore its gradient scaler": (
            zero.torch_autocast_gradscaler
        ),
        "Muon, because its momentum can change before the update begins": (
            "muon" in type(zero.optimizer).__name__.lower()
        ),
    }


def _risks_of_engine(engine: Any) -> dict[str, Any]:
    """Like `_risks_of_zero`. Newer releases lack some of these settings."""
    config = engine._config
    methods = getattr(config, "compression_config", {}).values()
    experts = getattr(config, "expert_parallel_config", None)
    recipes = getattr(getattr(config, "quantization_config", None), "torchao", None)
    return {
        "zenflow, which carries gradients from one step to the next": engine.zenflow,
        "data_efficiency, because the job does not restore its sampler and its schedules": (
            engine.data_efficiency_enabled()
        ),
        "progressive_layer_drop, because the job does not restore its rate": (
            getattr(config, "pld_enabled", False)
        ),
        "compression_training, because the job does not restore its schedule": any(
            method.get("shared_parameters", {}).get("enabled") for method in methods
        ),
        "deepcompile, whose communicator the job cannot abort": config.compile_config.deepcompile,
        "DeepEP, whose communication the job cannot abort": (
            getattr(experts, "comm_backend", "") == "deepep"
        ),
        "quantization.torchao, whose recipes may keep scales that the job cannot see": (
            getattr(recipes, "enabled", False)
        ),
        "model parallelism, whose ranks share batches and may have generators of their own": (
            engine.dp_world_size != engine.world_size or engine.mpu is not None
        ),
    }


def _is_quantized(engine: Any) -> bool:
    config: Any = getattr(engine._config, "quantization_config", None)
    in_zero = engine.zero_quantized_weights() or engine.zero_quantized_gradients()
    return bool(in_zero or (config is not None and config != type(config)()))


def _check_accumulation(engine: Any, objects: dict[str, Any]) -> None:
    """Raise ConfigError if the engine would carry gradients into the next epoch. No state has
    these. Iterable data gets padding instead."""
    size = engine.gradient_accumulation_steps()
    if engine._is_gradient_accumulation_boundary is not None:  # the script ends the steps itself
        return
    for name, loader in objects.items():
        if not isinstance(loader, JobLoader | KeptLoader) or isinstance(loader, AnyFrameworkLoader):
            continue
        if _accelerate_ends_epochs(loader):
            continue
        if isinstance(loader, KeptLoader):
            loader.update_size = size  # it may have no length, or another one in each epoch
        if isinstance(loader, KeptLoader) or isinstance(loader.source, Indexed):
            if length_hint(loader) % size:
                raise ConfigError(
                    f"{name} has {len(loader)} batches, so DeepSpeed would carry gradients "
                    f"into the next epoch, where a fault loses them: use a multiple of {size}, "
                    "or call engine.set_gradient_accumulation_boundary(loader.step_due) "
                    "before job.protect() and before each forward pass"
                )
        elif loader.source.num_per_step % size:  # iterable data is padded to a multiple of this
            raise ConfigError(
                f"{name} may end within an accumulation of DeepSpeed, whose gradients a fault "
                f"would lose: pass accumulate={size} to job.loader()"
            )
        else:
            loader.source.division = replace(loader.source.division, fills_steps=True)


def _accelerate_ends_epochs(loader: Any) -> bool:
    """Return whether Accelerate makes its engine step after the last batch of this loader."""
    if isinstance(loader, KeptLoader):
        state = getattr(loader.iterable, "gradient_state", None)
    else:
        accelerator = getattr(loader.wrapper, "accelerator", None)
        state = isinstance(loader.source, Indexed) and getattr(accelerator, "gradient_state", None)
    if not state or not state.sync_with_dataloader:
        return False
    from accelerate.state import AcceleratorState
    from accelerate.utils import DeepSpeedEngineWrapper

    # Older releases let the engine count the batches.
    tells_engine = "sync_gradients" in signature(DeepSpeedEngineWrapper.backward).parameters
    return tells_engine and AcceleratorState().deepspeed_plugin is not None


def _check_other(name: str, value: Any) -> None:
    """Raise ConfigError if an object belongs to an engine that is not protected."""
    if type(value).__module__ == "accelerate.utils.deepspeed":
        raise ConfigError(
            f"{name} belongs to an engine of DeepSpeed: pass the model, the optimizer and the "
            "scheduler to job.protect() as accelerator.prepare() has returned them"
        )
    params = value.parameters() if isinstance(value, nn.Module) else ()
    is_divided = any(hasattr(param, "ds_id") or hasattr(param, "_hp_mapping") for param in params)
    if is_divided or type(value).__name__.startswith("DeepSpeedZeroOptimizer"):
        raise ConfigError(
            f"{name} belongs to an engine of DeepSpeed: write job.protect(engine=engine, "
            "loader=loader), with the first result of deepspeed.initialize()"
        )
