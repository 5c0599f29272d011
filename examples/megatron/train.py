"""Trains a small GPT with Megatron-Core and its distributed optimizer, on random tokens.

It needs the adapter in this folder, and two GPUs:

    pip install examples/megatron
    resilient-run --standalone --nproc-per-node 2 --inject kill:rank=1,step=5 \\
        examples/megatron/train.py --tensor 2
"""

import argparse

import torch
from megatron.core import distributed, parallel_state
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module

import resilient

VOCABULARY, LENGTH, MICROBATCH, NUM_MICROBATCHES = 128, 16, 2, 2
PRECISION = {"bf16": True, "params_dtype": torch.bfloat16}

parser = argparse.ArgumentParser()
for kind in "tensor", "pipeline", "expert":
    parser.add_argument(f"--{kind}", type=int, default=1, help=f"degree of {kind} parallelism")
parser.add_argument("--steps", type=int, default=10)


def build(args):
    degrees = {
        f"{kind}_model_parallel_size": getattr(args, kind)
        for kind in ("tensor", "pipeline", "expert")
    }
    parallel_state.initialize_model_parallel(**degrees)
    torch.manual_seed(0)
    model_parallel_cuda_manual_seed(0)
    num_experts = 2 * args.expert if args.expert > 1 else None
    config = TransformerConfig(
        num_layers=2,
        hidden_size=256,
        num_attention_heads=4,
        num_moe_experts=num_experts,
        add_bias_linear=False,
        pipeline_dtype=torch.bfloat16,
        finalize_model_grads_func=distributed.finalize_model_grads,
        **degrees,
        **PRECISION,
    )
    stage = GPTModel(
        config,
        get_gpt_layer_local_spec(num_experts=num_experts),
        VOCABULARY,
        LENGTH,
        pre_process=parallel_state.is_pipeline_first_stage(),
        post_process=parallel_state.is_pipeline_last_stage(),
    )
    options = distributed.DistributedDataParallelConfig(
        use_distributed_optimizer=True,
        grad_reduce_in_fp32=True,
        overlap_grad_reduce=True,
        overlap_param_gather=True,
    )
    model = distributed.DistributedDataParallel(
        config, options, Float16Module(config, stage.cuda())
    )
    config.no_sync_func = model.no_sync
    settings = OptimizerConfig(lr=0.01, use_distributed_optimizer=True, **PRECISION)
    return model, get_megatron_optimizer(settings, [model])


def forward(batches, model):
    tokens = next(batches)
    positions = torch.arange(LENGTH, device="cuda").expand(MICROBATCH, LENGTH)
    future = torch.ones(1, 1, LENGTH, LENGTH, dtype=torch.bool, device="cuda").triu(1)
    output = model(tokens[:, :-1], positions, future, labels=tokens[:, 1:].contiguous())
    return output, lambda losses: (losses.float().mean(), losses.float().mean().item())


def make_step(model, optimizer, step):
    """Return the losses of the microbatches. Only the last stage has any."""
    draw = torch.Generator().manual_seed(1000 * step + parallel_state.get_data_parallel_rank())
    tokens = torch.randint(VOCABULARY, (NUM_MICROBATCHES, MICROBATCH, LENGTH + 1), generator=draw)
    model.zero_grad_buffer()
    optimizer.zero_grad()
    losses = get_forward_backward_func()(
        forward_step_func=forward,
        data_iterator=iter(tokens.cuda()),
        model=model,
        num_microbatches=NUM_MICROBATCHES,
        seq_length=LENGTH,
        micro_batch_size=MICROBATCH,
    )
    optimizer.step()
    return losses


@resilient.train
def main(job, args):
    model, optimizer = build(args)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, args.steps):
        losses = make_step(model, optimizer, step)
        if job.rank == job.world_size - 1:
            print(f"step {step}  loss {sum(losses) / len(losses):.4f}")
        job.commit()


if __name__ == "__main__":
    main(parser.parse_args())
