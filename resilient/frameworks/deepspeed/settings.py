"""Refuses the settings of DeepSpeed that a recovery cannot follow, and names the untested ones."""

from contextlib import suppress
from typing import Any

from resilient.adapter import ConfigError, note_untested, require
from resilient.frameworks.names import DEEPSPEED, require_release

_OPTIMIZERS = ("DeepSpeedZeroOptimizer", "DeepSpeedZeroOptimizer_Stage3")

# The search reads large files of DeepSpeed, and remembers its results. The zygote imports this
# module ahead, so that no recovery repeats the search. Only a job with an engine is refused.
with suppress(ConfigError):
    require(DEEPSPEED)


def check_engine(engine: Any) -> None:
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
