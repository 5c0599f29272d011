"""Trains with FSDP1, and notes its results. --plain leaves the job out."""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffload, MixedPrecision, ShardingStrategy
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import resilient
from tests.jobs.recovery.large import probe

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path)
parser.add_argument("--strategy", default="FULL_SHARD")
parser.add_argument("--stop-after", type=int)
for flag in "plain", "orig-params", "bf16", "offload", "nested", "assign", "upcast", "tensor":
    parser.add_argument(f"--{flag}", action="store_true")
args = parser.parse_args()
# An offloaded model leaves so little on the GPU that the smallest blocks would decide its peak.
WIDTH = 117 if args.offload else 37


class Block(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(
            nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH)
        )
        self[3].weight = self[0].weight
        self.register_buffer("offset", torch.randn(WIDTH))

    def forward(self, x):
        return super().forward(x) + self.offset.to(x.dtype)


class Versioned(nn.Identity):
    def get_extra_state(self):
        return torch.tensor([3.0])

    def set_extra_state(self, state) -> None:
        assert state.tolist() == [3.0]


class Cut(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(WIDTH, 22), nn.Tanh(), nn.Linear(22, WIDTH))


def with_tensor_parallelism(model: nn.Sequential, device: torch.device):
    """Add two layers that pairs of ranks cut along different dims. Return the mesh."""
    sizes = dist.get_world_size() // 2, 2
    mesh = init_device_mesh(device.type, sizes, mesh_dim_names=("dp", "tp"))
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    model.insert(2, parallelize_module(Cut().to(device), mesh["tp"], plan))
    return mesh


def main(job=None) -> None:
    probe.join()
    torch.manual_seed(0)
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", torch.cuda.current_device())
    inputs = torch.randn(20 * dist.get_world_size(), 31)
    data = TensorDataset(inputs, inputs[:, :5].argmax(1))
    model = nn.Sequential(nn.Linear(31, WIDTH), Block(), Block(), nn.Linear(WIDTH, 5))
    model[0].bias.requires_grad_(not args.orig_params)
    model[3].again = model[0]  # a second path, which no forward pass takes
    if not args.tensor:  # the export of a divided model has no extra state
        model.append(Versioned())
    if args.upcast:
        model.bfloat16()
    mesh = with_tensor_parallelism(model, device) if args.tensor else None
    model = FSDP(
        model, device_id=device, auto_wrap_policy=ModuleWrapPolicy([Block]),
        sharding_strategy=ShardingStrategy[args.strategy], use_orig_params=args.orig_params,
        mixed_precision=MixedPrecision(torch.bfloat16 if args.bf16 else None),
        cpu_offload=CPUOffload(args.offload), device_mesh=mesh["dp"] if args.tensor else None,
    )  # fmt: skip
    for wrapper in FSDP.fsdp_modules(model) if args.upcast else ():  # as Accelerate does
        wrapper._flat_param.data = wrapper._flat_param.data.float()
        wrapper._handle._orig_param_dtype = torch.float32
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

    def evaluate(name: str) -> None:
        with torch.no_grad():
            probe.note(args.out, name, model.eval()(inputs[:4].to(device)).sum().item())
        model.train()

    if not args.upcast:
        evaluate("before")  # the outermost wrapper now keeps its gathered parameter
    if job is None:
        loader = DataLoader(data, 4, sampler=DistributedSampler(data, shuffle=False))
    else:
        loader, held = job.loader(data, 4), resilient.State(model=model) if args.nested else model
        job.protect(model=held, optimizer=optimizer, scheduler=scheduler, loader=loader)
    for epoch in job.epochs(2) if job else range(2):
        for x, y in loader:
            batch = x.to(device), y.to(device)
            if args.tensor:  # with other samples, the replicas in a pair would drift apart
                for tensor in batch:
                    dist.broadcast(tensor, group=mesh["tp"].get_group(), group_src=0)
            loss = nn.functional.cross_entropy(model(batch[0]).float(), batch[1])
            loss.backward()
            if not args.tensor:  # FSDP1 would compute another norm on each rank of a pair
                model.clip_grad_norm_(1.0)
            optimizer.step()
            optimizer.zero_grad()
            if args.assign:
                for param in model.parameters():
                    param.data = param.data.clamp(-0.1, 0.1)
            probe.note(args.out, step := scheduler.last_epoch, loss.item())
            scheduler.step()
            if step == args.stop_after:
                job.stop()
        evaluate(f"epoch {epoch}")
    if args.tensor:
        state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    else:
        state = model.state_dict()
    weights = {key: tensor.cpu() for key, tensor in state.items()}
    moments = [tensor for state in optimizer.state.values() for tensor in state.values()]
    probe.note_tensors(args.out, [*weights.values(), *moments])
    if dist.get_rank() == 0:
        torch.save(weights, args.out / "end.pt")


main() if args.plain else resilient.train(main)()
