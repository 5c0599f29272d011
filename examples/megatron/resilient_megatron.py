"""An adapter for Megatron-Core. It lets `job.protect` take the model and the optimizer."""

from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel
from megatron.core.optimizer import MegatronOptimizer
from megatron.core.tensor_parallel import get_cuda_rng_tracker

from resilient.adapter import (
    Adapter,
    ConfigError,
    Fields,
    Internals,
    Shard,
    check_release,
    note_untested,
)


class MegatronAdapter(Adapter):
    def needs_new_process(self):
        return parallel_state.is_initialized()  # groups and buffers are in global variables

    def declare(self, objects):
        chunks = {k: its for k, its in objects.items() if isinstance(its, DistributedDataParallel)}
        optimizers = [k for k, its in objects.items() if isinstance(its, MegatronOptimizer)]
        if not chunks and not optimizers:
            return objects
        check_release("megatron.core", (0, 16), (0, 17))
        if not chunks or len(optimizers) != 1:
            raise ConfigError("pass each chunk of the model and one optimizer to job.protect()")
        (name,) = optimizers
        modules = {key: its.module for key, its in chunks.items()}
        return objects | modules | {name: MegatronShard([*chunks.values()], objects[name])}


def check_settings(options, model):
    """Refuse each setting with a state that the shard lacks."""
    lacks = {
        "the loss scale of fp16": options.fp16,
        "the scales of FP8 and FP4": model.fp8 or getattr(model, "fp4", None),
        "the scaled state of use_precision_aware_optimizer": options.use_precision_aware_optimizer,
        "the copies of optimizer_cpu_offload": options.optimizer_cpu_offload,
    }
    for state in filter(lacks.get, lacks):
        raise ConfigError(f"this adapter does not restore {state}: turn this setting off")
    if not options.bf16:
        note_untested("Megatron-Core with fp32")


class MegatronShard(Shard):
    """The share of this rank in the weights, the master weights and the optimizer state."""

    def __init__(self, chunks, optimizer):
        options, model = optimizer.config, chunks[0].config
        check_settings(options, model)
        self._divided = chunks if options.use_distributed_optimizer else []
        self.derives_late = chunks[0].ddp_config.overlap_param_gather
        self._optimizers = getattr(optimizer, "chained_optimizers", [optimizer])
        kinds = "tensor_model", "pipeline_model", "expert_model", "expert_tensor"
        self.layout = str([getattr(model, f"{kind}_parallel_size") for kind in kinds])
        holders = {f"chunk{index}": chunk for index, chunk in enumerate(chunks)}
        holders |= {f"optimizer{index}": part for index, part in enumerate(self._optimizers)}
        configs = {f"{name}.config": holder.config for name, holder in holders.items()}
        self._internals = Internals(["megatron"], holders | {"optimizer": optimizer}, configs)

    def parts(self):
        # These are optimizers of torch. Their hooks show the job where the state changes.
        inner = {f"part{index}": its.optimizer for index, its in enumerate(self._optimizers)}
        return inner | {"random": RandomStates(), "internals": self._internals}

    def tensors(self):
        # A script may change these without their master weights.
        lists = (getattr(optimizer, "shard_float16_groups", ()) for optimizer in self._optimizers)
        shares = (share for groups in lists for group in groups for share in group)
        return {f"weights.{index}": share for index, share in enumerate(shares)}

    def derived(self):
        return [
            p
            for chunk in self._divided
            for p in chunk.parameters()
            if p.requires_grad and p.element_size() == 2
        ]

    def restored(self):
        for chunk in self._divided:
            chunk.start_param_sync(force_sync=True)


class RandomStates(Fields):
    """Megatron's own generators for dropout, which differ between the ranks."""

    def read(self):
        return get_cuda_rng_tracker().get_states()

    def write(self, values):
        get_cuda_rng_tracker().set_states(values)
