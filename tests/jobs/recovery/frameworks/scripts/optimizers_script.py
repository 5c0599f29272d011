"""Trains one model with each of several optimizers of other packages, under `resilient-run` or with
`--plain` under torchrun."""

import argparse
import importlib
import runpy
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.core.state.objects.optimizer_values import plain_parts
from resilient.core.torch_private.tensors import tree_leaves

PACKAGES = Path(torch.__file__).parents[1] / "other-optimizers"  # see the Makefile
sys.path += str(PACKAGES), str(Path(__file__).parents[5])
torch.compiler.set_stance("force_eager")  # torchao would compile for minutes

NUM_STEPS = 16


def make_optimizer(name: str, params: list[nn.Parameter]) -> torch.optim.Optimizer:
    package, _, kind = name.rpartition(".")
    if package == "timm":  # its other modules need torchvision
        found = runpy.run_path(str(PACKAGES / "timm" / "optim" / "lookahead.py"))[kind]
    else:
        found = getattr(importlib.import_module(package), kind)
    if kind == "Lookahead":
        return found(torch.optim.AdamW(params), k=3)
    return found(params, precondition_frequency=3) if kind == "SOAP" else found(params)


def build(args: argparse.Namespace) -> tuple[dict, dict]:
    """Return the models and the optimizers. Each shard is large enough to get 8 bits."""
    models, optimizers = {}, {}
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),)) if args.fsdp else None
    for index, name in enumerate(args.optimizers):
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Linear(128, 2))
        models[f"model{index}"] = fully_shard(net, mesh=mesh) if args.fsdp else DDP(net)
        optimizers[f"optimizer{index}"] = make_optimizer(name, list(net.parameters()))
    return models, optimizers


def make_step(models: dict, optimizers: dict, step: int) -> None:
    inputs = torch.randn(4, 64, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
    for model in models.values():
        (model(inputs) - inputs[:, :2]).square().mean().backward()
    for optimizer in optimizers.values():
        optimizer.step()
        optimizer.zero_grad()


def save(models: dict, args: argparse.Namespace) -> None:
    weights = {}
    for name, model in zip(args.optimizers, models.values(), strict=True):
        params = (param.full_tensor() if args.fsdp else param for param in model.parameters())
        weights[name] = torch.cat([param.detach().flatten() for param in params])
    torch.save(weights, args.out / f"final-{dist.get_rank()}.pt")


def train_plainly(args: argparse.Namespace) -> None:
    dist.init_process_group("gloo")
    models, optimizers = build(args)
    for step in range(NUM_STEPS):
        make_step(models, optimizers, step)
    save(models, args)
    del models  # DDP must not outlive its group
    dist.destroy_process_group()


def assert_not_copied(job: resilient.Job, optimizers: dict) -> None:
    """Check that a checkpoint reads the very tensors with which the optimizers train."""
    job._call.steps.take_checkpoint()
    kept = job._call.context.protected.live.checkpoint.snapshot.states.values()
    values = tree_leaves([dict(optimizer.state) for optimizer in optimizers.values()])
    tensors = filter(torch.is_tensor, values)
    parts = {id(part) for tensor in tensors for part in plain_parts(tensor, "").values()}
    assert parts and parts <= set(map(id, kept))


@resilient.train
def train(job: resilient.Job, args: argparse.Namespace) -> None:
    models, optimizers = build(args)
    job.mark_handled("assert_not_copied")
    job.protect(**models, **optimizers)
    while job.step < NUM_STEPS:
        if job.step == args.stop:
            job.stop()
        make_step(models, optimizers, job.step)
        job.commit()
        assert_not_copied(job, optimizers)
    save(models, args)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("optimizers", nargs="+", help="classes, each with its package")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--stop", type=int)
    parser.add_argument("--fsdp", action="store_true")
    parser.add_argument("--plain", action="store_true")
    arguments = parser.parse_args()
    (train_plainly if arguments.plain else train)(arguments)
