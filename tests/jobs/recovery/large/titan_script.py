"""Runs `-m resilient.torchtitan`, or `-m torchtitan.train` with --plain, and notes the results.

Each further argument sets a field of the configuration, as in `training.steps=11`.
"""

import argparse
import ast
import functools
import os
import runpy
import signal
import sys
import threading
from dataclasses import fields, replace
from pathlib import Path

import msgspec
import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.optim import EMA
from torchtitan.components.validator import Validator
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.moe import MoE, RoutedExperts
from torchtitan.models.common.moe.moe import BatchWiseLoadBalanceLoss
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from examples import titan_config
from resilient.core.protocol import startup
from tests.gpu import IS_EMULATED
from tests.jobs.recovery.large import probe, titan_parts
from tests.support.step_gate import wait_for_step

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--out", type=Path)
parser.add_argument("--stop-after", type=int, help="rank 0 gets SIGINT after this step")
parser.add_argument("--leaks", type=int, help="this rank never frees some memory of its first step")
parser.add_argument("--stream", choices=["plain", "buffer"])
for flag in (
    *("plain", "experts", "graphs", "recompute", "no-copies", "as-shipped", "saves", "validates"),
    *("averages", "compiles", "quantizes", "deaf", "dies-deaf", "balances-batches"),
):
    parser.add_argument(f"--{flag}", action="store_true")
for name in "replicate", "context", "tensor", "pipeline", "expert":
    parser.add_argument(f"--{name}", type=int, default=1)
parser.add_argument("--shard", type=int, default=-1)
args, assignments = parser.parse_known_args()


def converted(config, kind, **more):
    values = {field.name: getattr(config, field.name) for field in fields(config)}
    return kind.Config(**values, **more)


def replace_parts(model) -> None:
    for layer in model.layers:
        if args.context > 1:
            layer.attention.inner_attention = titan_parts.LongAttention.Config()
        if args.quantizes:
            layer.attention.wo = converted(layer.attention.wo, titan_parts.QuantizedLinear)
    for _, moe, _, _ in model.traverse(MoE.Config) if args.balances_batches else ():
        moe.router.aux_loss = BatchWiseLoadBalanceLoss.Config(
            coeff=0.1, num_experts=moe.num_experts
        )
    for _, experts, _, _ in model.traverse(RoutedExperts.Config) if args.deaf else ():
        fault = {"sign": str(args.out / "waits"), "num_calls": 6} if args.dies_deaf else {}
        kind = titan_parts.DeafDispatcher
        experts.token_dispatcher = converted(experts.token_dispatcher, kind, **fault)


def tested():
    degrees = ParallelismConfig(
        data_parallel_replicate_degree=args.replicate,
        data_parallel_shard_degree=args.shard,
        tensor_parallel_degree=args.tensor,
        pipeline_parallel_degree=args.pipeline,
        num_pp_microbatches=args.pipeline,
        expert_parallel_degree=args.expert,
    )
    make = deepseek_v3_debugmodel if args.experts else llama3_debugmodel
    config = titan_config.made_small(make(seq_len=16, parallelism=degrees))
    replace_parts(config.model)
    config.parallelism.context_parallel_degree = args.context
    config.dump_folder, config.training.steps = str(args.out), 9
    config.training.disable_cuda_graphs = not args.graphs
    config.comm.train_timeout_seconds = config.comm.init_timeout_seconds
    config.metrics.enable_tensorboard = True
    if args.stream:
        titan_config.with_help_texts(config, titan_parts.Stream(args.stream == "buffer"))
        config.dataloader.shuffle, config.dataloader.streaming_shuffle_buffer_size = True, 10
    if args.saves:
        config.checkpointer = CheckpointManager.Config(interval=3)
    if args.validates:
        config.validator = Validator.Config(freq=3, steps=1, dataloader=replace(config.dataloader))
    if args.averages:
        config.optim.ema = EMA.Config(decays=[0.9], half_life_fractions=[0.5])
    if args.compiles:
        config.model.local_compile_regions = ["loss", "fused_binary_activation"]
    if not args.recompute:
        config.activation_remat, config.loss = None, config.loss.loss_fn
    for path, _, value in (assignment.partition("=") for assignment in assignments):
        *owners, name = path.split(".")
        is_text = value[0] == "/" or value.islower()
        value = value if is_text else ast.literal_eval(value)
        setattr(functools.reduce(getattr, owners, config), name, value)
    return config


def as_shipped():
    """Return the debug model of torchtitan. The emulator has no kernels for it, so it shrinks."""
    if IS_EMULATED:
        config = titan_config.small_llama()
    else:
        config = titan_config.with_help_texts(llama3_debugmodel())
    config.dump_folder, config.training.steps = str(args.out), 9
    config.metrics.enable_tensorboard = True
    return config


def train_step(trainer, batches, below=Trainer.train_step) -> None:
    wait_for_step(args.out, step := trainer.engine.num_completed_steps)
    below(trainer, batches)
    if step == args.stop_after and torch.distributed.get_rank() == 0:
        os.kill(os.getpid(), signal.SIGINT)
    if args.leaks == torch.distributed.get_rank() and step == 0:
        num_bytes = torch.cuda.mem_get_info()[1] // 50
        vars(torch)["leaked"] = torch.empty(num_bytes, dtype=torch.uint8, device="cuda")


def optim_step(engine, below=TrainingEngine.optim_step):
    norm = below(engine)
    values = float(engine.loss).hex(), engine.ntokens_seen, engine.optim.lr_schedulers.get_metrics()
    if norm.isfinite():  # the job takes other steps back
        probe.note(args.out, engine.num_completed_steps - 1, str(values))
    return norm


def train(trainer, below=Trainer.train) -> None:
    below(trainer)
    parts, ema = trainer.engine.model_parts, trainer.engine.optim.ema
    tensors = [t for part in parts for t in (*part.parameters(), *part.buffers())]
    tensors += filter(torch.is_tensor, ema.state_dict().values() if ema else ())
    probe.note_tensors(args.out, (tensor * 1 for tensor in tensors))  # without any wrapper


def run_thread(thread, below=threading.Thread.run) -> None:
    """Keep the threads for checkpoints and for batches from opening GPU 0, as under torchrun."""
    if thread.name.startswith(("AsyncCheckpoint", "grain-thread")):
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    below(thread)


def count_graph(graph, inputs, **options):
    """Take the place of Inductor, which the emulator lacks."""
    with (args.out / f"graphs-{torch.distributed.get_rank()}-{os.getpid()}").open("a") as file:
        file.write("x")
    return graph.forward


threading.Thread.run = run_thread
Trainer.train_step, Trainer.train, TrainingEngine.optim_step = train_step, train, optim_step
if args.compiles:
    torch.compile = functools.partial(torch.compile, backend=count_graph)
titan_config.tested = as_shipped if args.as_shipped else tested
if args.no_copies:  # as if the node with the copies had been lost, too
    settings = msgspec.structs.replace(startup.read_settings(), memory_path="")
    os.environ.update(startup.as_variable(settings))
if not args.plain:
    from resilient.frameworks import torchtitan_data

    torchtitan_data.MARK_EVERY = 4
sys.argv[1:] = "--module=examples.titan_config", "--config=tested"
runpy.run_module("torchtitan.train" if args.plain else "resilient.torchtitan", run_name="__main__")
