"""Trains a model of transformers on GPUs. One loop runs under resilient-run and under torchrun.

Each rank appends what it does to `notes.jsonl` in `--out`. Under torchrun, a rank dies just after a
checkpoint if the file `die-at-STEP` appears there, and the next attempt loads this checkpoint.
"""

import argparse
import hashlib
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # --deterministic needs it

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    ResNetConfig,
    ResNetForImageClassification,
)

import resilient
from bench.workloads.notes import Note
from resilient.core.devices import nccl

NUM_SAMPLES = 512
LLAMAS = {
    # width, inner width, layers, heads, words
    "llama-1b": (2048, 8192, 16, 32, 128256),
    "llama-deep": (128, 256, 24, 8, 512),  # small, but a step overfills the launch queue
    "llama-tiny": (32, 64, 2, 8, 64),
}
BATCH_SIZES = {"resnet-50": 256, "gpt2": 16}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=(*BATCH_SIZES, *LLAMAS))
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps", type=int, default=100_000)
    parser.add_argument("--batch-size", type=int)
    parser.add_argument("--length", type=int, default=1024, help="the tokens of a sample")
    parser.add_argument("--log-every", type=int, default=10, help="the steps between two waits")
    parser.add_argument("--compile", metavar="BACKEND")
    for flag in "torchrun", "fsdp", "fused", "deterministic":
        parser.add_argument(f"--{flag}", action="store_true")
    args = parser.parse_args()
    args.batch_size = args.batch_size or BATCH_SIZES.get(args.model, 4)
    return args


def note(args: argparse.Namespace, point: str, step: int = -1, digest: str = "") -> None:
    free, total = torch.cuda.mem_get_info()
    line = Note(point, step, dist.get_rank(), os.getpid(), time.monotonic(), total - free, digest)
    line.append_to(args.out)


def make_model(args: argparse.Namespace) -> tuple[nn.Module, list[nn.Module], torch.Tensor]:
    """Return the model, the blocks that are compiled and sharded, and the samples."""
    model: Any
    if args.model == "resnet-50":
        model = ResNetForImageClassification(ResNetConfig(num_labels=1000))
        if not args.fsdp:  # it needs contiguous parameters
            model.to(memory_format=torch.channels_last)
        images = torch.randn(NUM_SAMPLES, 3, 224, 224).bfloat16()
        return model, list(model.resnet.encoder.stages), images
    if args.model == "gpt2":
        model = GPT2LMHeadModel(GPT2Config(vocab_size=50304, use_cache=False))
        blocks = model.transformer.h
    else:
        width, inner, layers, heads, words = LLAMAS[args.model]
        config = LlamaConfig(
            vocab_size=words, hidden_size=width, intermediate_size=inner, num_hidden_layers=layers,
            num_attention_heads=heads, num_key_value_heads=8, tie_word_embeddings=True,
            use_cache=False,
        )  # fmt: skip
        model = LlamaForCausalLM(config)
        blocks = model.model.layers
    return model, list(blocks), torch.randint(model.config.vocab_size, (NUM_SAMPLES, args.length))


def build(args: argparse.Namespace, device: torch.device) -> tuple[torch.Tensor, dict[str, Any]]:
    """Return the samples, and the objects that have the state."""
    note(args, "joined")
    torch.use_deterministic_algorithms(args.deterministic)
    torch.manual_seed(0)
    with device:
        model, blocks, samples = make_model(args)
    for block in blocks if args.compile else ():
        block.compile(backend=args.compile)
    if args.fsdp:
        for block in *blocks, model:
            fully_shard(block, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    else:
        model = DDP(model)
    optimizer: torch.optim.Optimizer
    if args.model == "resnet-50":
        optimizer = torch.optim.SGD(model.parameters(), 0.01, 0.9, fused=args.fused or None)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=args.fused or None)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=1000)
    note(args, "built")
    return samples, {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def train_step(
    args: argparse.Namespace, indices: torch.Tensor, samples: torch.Tensor, state: dict[str, Any]
) -> torch.Tensor:
    indices = indices.to(samples.device, non_blocking=True) % len(samples)
    inputs = labels = samples[indices]
    if args.model == "resnet-50":
        inputs, labels = inputs.contiguous(memory_format=torch.channels_last), indices
    with torch.autocast("cuda", torch.bfloat16, enabled=not args.fsdp):
        loss = state["model"](inputs, labels=labels).loss
    loss.backward()
    nn.utils.clip_grad_norm_(state["model"].parameters(), 1.0)
    state["optimizer"].step()
    state["scheduler"].step()
    state["optimizer"].zero_grad()
    return loss


def log(args: argparse.Namespace, step: int, first_step: int, loss: torch.Tensor) -> None:
    """Wait for the GPU now and then, as a script does that prints its loss."""
    if step % args.log_every == 0 or step == first_step:
        loss.item()
        note(args, "step", step)


def finish(args: argparse.Namespace, model: nn.Module) -> None:
    digest = hashlib.sha256()
    for value in model.parameters():
        whole = value.full_tensor() if args.fsdp else value
        digest.update(whole.detach().cpu().contiguous().numpy())
    note(args, "ended", digest=digest.hexdigest())


def with_torchrun(args: argparse.Namespace, before_step: Callable[[], None]) -> None:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    nccl.allow_shared_gpu()
    dist.init_process_group("nccl")
    rank, world_size = dist.get_rank(), dist.get_world_size()
    samples, state = build(args, torch.device("cuda", torch.cuda.current_device()))
    first_step, path = 0, args.out / f"checkpoint-{rank if args.fsdp else 0}.pt"
    if is_restarted := path.exists():
        saved = torch.load(path, map_location=None if args.fsdp else "cpu", mmap=True)
        first_step = saved.pop("step")
        for name, part in state.items():
            part.load_state_dict(saved.pop(name))
    note(args, "restored")
    per_step = args.batch_size * world_size
    rest = range(first_step * per_step, args.steps * per_step)
    loader = DataLoader(rest, args.batch_size, sampler=DistributedSampler(rest, shuffle=False))
    for step, indices in enumerate(loader, first_step):
        before_step()
        log(args, step, first_step, train_step(args, indices, samples, state))
        # This is the best case for torchrun: no step is lost, and the file is in the page cache.
        if not is_restarted and (args.out / f"die-at-{step}").exists():
            note(args, "saving")
            if args.fsdp or rank == 0:
                parts = {name: part.state_dict() for name, part in state.items()}
                torch.save({"step": step + 1, **parts}, path)
            dist.barrier()
            if rank == world_size - 1:
                note(args, "dying")
                os.kill(os.getpid(), signal.SIGKILL)
    finish(args, state["model"])
    dist.destroy_process_group()


@resilient.train
def with_resilient(
    job: resilient.Job, args: argparse.Namespace, before_step: Callable[[], None]
) -> None:
    samples, state = build(args, job.device)
    loader = job.loader(range(args.steps * args.batch_size * job.first_world_size), args.batch_size)
    job.protect(loader=loader, **state)
    note(args, "restored")
    first_step = job.step
    for _ in job.epochs(1):
        for indices in loader:
            before_step()
            log(args, job.step, first_step, train_step(args, indices, samples, state))
    finish(args, state["model"])


def main(before_step: Callable[[], None] = lambda: None) -> None:
    args = parse()
    (with_torchrun if args.torchrun else with_resilient)(args, before_step)


if __name__ == "__main__":
    main()
