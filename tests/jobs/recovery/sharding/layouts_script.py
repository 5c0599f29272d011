"""One training loop for every layout, and the same training in one process of plain torch.

The last batch of an epoch has three samples, so some replicas get none. The gradients are clipped,
which is only right if they are averaged before. Each stage writes its parameters at the end.
"""

import argparse
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import pipelining
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient

WIDTH, NUM_BLOCKS, GLOBAL_BATCH, NUM_EPOCHS, CLIP = 6, 4, 24, 3, 0.02
INPUTS, TARGETS = torch.randn(
    2, 3 * GLOBAL_BATCH + 3, WIDTH, generator=torch.Generator().manual_seed(0)
)
SHARDS = torch.arange(len(INPUTS)).split([37, 25, 13])
"""The samples in the shards of the stream. Each shard ends in another step, with a short batch."""


class Blocks(nn.ModuleDict):
    """Some blocks of the model, under the names that they have in the whole model."""

    def __init__(self, first: int = 0, stop: int = NUM_BLOCKS) -> None:
        torch.manual_seed(0)
        blocks = [
            nn.Sequential(nn.Linear(WIDTH, 8), nn.Tanh(), nn.Linear(8, WIDTH))
            for _ in range(NUM_BLOCKS)
        ]
        super().__init__({str(number): blocks[number] for number in range(first, stop)})

    def forward(self, x: Tensor) -> Tensor:
        for block in self.values():
            x = x + block(x)
        return x


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    """Unlike Adam, SGD shows a wrong factor of the gradients."""
    return torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.5, foreach=False)


def clip_and_step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for param in model.parameters():
        param.grad.clamp_(-CLIP, CLIP)
    optimizer.step()
    optimizer.zero_grad()


def read_shard(shard: int, num_shards: int, epoch: int) -> Iterator[tuple[Tensor, Tensor]]:
    return zip(INPUTS[SHARDS[shard]], TARGETS[SHARDS[shard]], strict=True)


def train_plainly(num_replicas: int, accumulate: int, *, is_streamed: bool) -> dict[str, Tensor]:
    """Return the right results. The first samples pad the data, as in `DistributedSampler`."""
    padded = torch.arange(len(INPUTS) + -len(INPUTS) % num_replicas) % len(INPUTS)
    batches = padded.split(GLOBAL_BATCH)
    if is_streamed:
        size = GLOBAL_BATCH // len(SHARDS)
        starts = range(0, len(SHARDS[0]), size)
        batches = [torch.cat([shard[at : at + size] for shard in SHARDS]) for at in starts]
    model = Blocks()
    optimizer = make_optimizer(model)
    for _ in range(NUM_EPOCHS):
        for batch in batches:
            for part in batch.split(GLOBAL_BATCH // accumulate):
                (F.mse_loss(model(INPUTS[part]), TARGETS[part]) / accumulate).backward()
            clip_and_step(model, optimizer)
    return {**model.state_dict(), "loss": F.mse_loss(model(INPUTS[:3]), TARGETS[:3]).detach()}


def build(job: resilient.Job, number: int, num_stages: int, args: argparse.Namespace) -> nn.Module:
    model = Blocks(*(NUM_BLOCKS * end // num_stages for end in (number, number + 1)))
    model.to(job.device)
    if job.mesh["tp"].size() > 1:
        for block in model.values():
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(block, job.mesh["tp"], plan)
    return fully_shard(model, mesh=job.data_mesh) if args.parallel.shard_data else model


def train(job: resilient.Job, args: argparse.Namespace) -> None:
    pp, dp, _ = job.mesh.shape
    num_stages = pp * (2 if "Interleaved" in args.schedule else 1)
    numbers = range(job.mesh.get_local_rank("pp"), num_stages, pp)
    parts = [build(job, number, num_stages, args) for number in numbers]
    model = nn.ModuleDict({name: block for part in parts for name, block in part.items()})
    model = parts[0] if len(parts) == 1 else model
    if args.ddp:
        model = DDP(model, device_mesh=job.mesh["dp"])
    optimizer = make_optimizer(model)
    loader = job.loader(
        torch.utils.data.TensorDataset(INPUTS, TARGETS),
        GLOBAL_BATCH // dp // args.accumulate,
        accumulate=args.accumulate,
    )
    job.protect(model=model, optimizer=optimizer, loader=loader)
    if job.rank == job.generation == 0:
        (args.out / "division.txt").write_text(f"{dp} {args.accumulate}")

    def loss_of(output: Tensor, target: Tensor) -> Tensor:
        return F.mse_loss(output, target) / args.accumulate

    if args.schedule:
        group = job.mesh.get_group("pp")
        stages = [
            pipelining.PipelineStage(part, number, num_stages, job.device, group=group)
            for part, number in zip(parts, numbers, strict=True)
        ]
        schedule = getattr(pipelining, f"Schedule{args.schedule}")
        pipeline = job.pipeline(schedule, stages if stages[1:] else stages[0], loss_of, loader)
    for _ in job.epochs(NUM_EPOCHS):
        for x, y in loader:
            x, y = x.to(job.device), y.to(job.device)
            if args.schedule:
                pipeline.step(x, target=y)
            else:
                loss_of(model(x), y).backward()
            if loader.step_due:
                clip_and_step(model, optimizer)
        x, y = INPUTS[:3].to(job.device), TARGETS[:3].to(job.device)
        with torch.no_grad():
            loss = pipeline.eval(x, target=y) if args.schedule else loss_of(model(x), y)
    found = {"loss": loss * args.accumulate} if num_stages - 1 in numbers else {}
    for part in parts:
        for name, param in part.state_dict().items():
            found[name] = getattr(param, "full_tensor", param.detach)()
    save(job, found, args.out)


def train_fully_sharded(job: resilient.Job, args: argparse.Namespace) -> None:
    """Train without `parallel=`. The job begins with three ranks."""
    model = fully_shard(job.build(Blocks))
    optimizer = make_optimizer(model)
    data = read_shard if args.stream else torch.utils.data.TensorDataset(INPUTS, TARGETS)
    loader = job.loader(data, GLOBAL_BATCH // 3, normalization="step" if args.stream else None)
    assert args.stream or len(loader) == 4, "scripts plan their learning rates with this number"
    with torch.no_grad():
        model(INPUTS.to(job.device))  # FSDP2 leaves the gathered parameters in the module
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        for x, y in loader:
            loss = F.mse_loss(model(x.to(job.device)), y.to(job.device))
            if args.stream:  # the mean over the real samples of all ranks
                torch.distributed.all_reduce(total := torch.tensor(loader.batch_weight))
                loss = loss * (loader.batch_weight * job.world_size / total.item())
            loss.backward()
            clip_and_step(model, optimizer)
    found = {name: param.full_tensor() for name, param in model.state_dict().items()}
    with torch.no_grad():
        found["loss"] = F.mse_loss(model(INPUTS[:3].to(job.device)), TARGETS[:3].to(job.device))
    save(job, found, args.out)


def save(job: resilient.Job, found: dict[str, Tensor], out: Path) -> None:
    torch.save({name: tensor.cpu() for name, tensor in found.items()}, out / f"final-{job.rank}.pt")
    dist.barrier()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("out", type=Path)
    parser.add_argument(
        "parallel", nargs="?", type=lambda text: eval(f"resilient.Parallel({text})")
    )
    parser.add_argument("--schedule", default="")
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--ddp", action="store_true")
    parser.add_argument("--stream", action="store_true", help="without parallel")
    arguments = parser.parse_args()
    function = train_fully_sharded if arguments.parallel is None else train
    resilient.train(parallel=arguments.parallel)(function)(arguments)
