"""Trains a model with dropout, a batch norm and a schedule, in one of several layouts.

With --plain, it runs under torchrun, uses nothing of the runtime, and leaves out the batches of
--leave-out by hand. Each rank writes its final state.
"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

NUM_EPOCHS, STEPS_PER_EPOCH, BATCH_SIZE = 2, 12, 8


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path)
    parser.add_argument("--layout", choices=["ddp", "fsdp", "pipeline"], default="ddp")
    parser.add_argument("--nan-input", type=int, nargs="*", default=[], help="samples of epoch 0")
    parser.add_argument("--nan-target", type=int, nargs="*", default=[])
    parser.add_argument("--nan-clip", type=int, help="a step whose clipping has a limit of NaN")
    parser.add_argument("--damaged", type=int, nargs="*", default=[], help="samples of all epochs")
    parser.add_argument("--too-long", type=int, default=-1, help="a sample of all epochs")
    parser.add_argument("--zip", action="store_true", help="the inputs come from a kept loader")
    parser.add_argument("--scaler", action="store_true", help="mixed precision, which overflows")
    parser.add_argument("--spike", nargs="*", default=[], help="RANK,STEP,NUM_STEPS[,FIRST,STOP]")
    parser.add_argument("--stop-after", type=int)
    parser.add_argument("--stop-after-skipped", type=int)
    parser.add_argument("--any-kernels", action="store_true", help="also those that vary")
    parser.add_argument("--own-factor", type=int, nargs="*", default=[], help="ranks")
    parser.add_argument("--own-draws", action="store_true", help="rank 0 draws before its dropout")
    parser.add_argument("--own-samples", action="store_true", help="those of others are an error")
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--leave-out", type=int, nargs="*", default=[])
    return parser.parse_args()


class Masked(nn.Linear):
    """Has a trained parameter with an infinity, which only the last shard gets."""

    def __init__(self) -> None:
        super().__init__(16, 4)
        self.mask = nn.Parameter(torch.tensor([0, 0, 0, -torch.inf]))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (super().forward(x) + self.mask).softmax(-1)


class Files(TensorDataset):
    damaged: list[int]

    def __getitem__(self, index):
        if index in self.damaged:
            raise ValueError("the file is truncated")
        return super().__getitem__(index)


class Training:
    """Everything that the plain script and the train function have in common."""

    def __init__(
        self, args: argparse.Namespace, device: torch.device, mesh, num_replicas: int
    ) -> None:
        self.args, self.device, self.schedule = args, device, None
        torch.manual_seed(0)
        os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
        torch.use_deterministic_algorithms(device.type != "cpu" and not args.any_kernels)
        size = STEPS_PER_EPOCH * BATCH_SIZE * num_replicas
        self.data = Files(torch.randn(size, 6), torch.rand(size, 4), torch.arange(size))
        self.data.damaged = args.damaged
        layers = nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 16), Masked()
        self.model = self.net = nn.Sequential(*layers).to(device)
        if args.layout == "ddp":
            # Otherwise plain torch adds the gradients of three ranks in another order in step 0.
            keeps_buckets = num_replicas > 2
            self.model = nn.parallel.DistributedDataParallel(
                self.net, find_unused_parameters=keeps_buckets
            )
        elif args.layout == "fsdp":
            for part in self.net[0], self.net[4], self.net:
                fully_shard(part, mesh=mesh["dp"])
        else:
            self._keep_stage(mesh["pp"])
        torch.manual_seed(dist.get_rank())
        self.optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.95)
        self.scaler = torch.amp.GradScaler(device.type, 2.0**26, enabled=args.scaler)

    def _keep_stage(self, axis) -> None:
        index = axis.get_local_rank()
        self.model = self.net = self.net[3:] if index else self.net[:3]
        # With these examples, the stage needs no forward pass to find its shapes.
        x, hidden, y = (
            torch.empty(BATCH_SIZE // 2, width, device=self.device, requires_grad=width != 6)
            for width in (6, 16, 4)
        )
        examples = (hidden, y) if index else (x, hidden)
        stage = PipelineStage(self.net, index, 2, self.device, *examples, group=axis.get_group())
        self.schedule, self.is_last = ScheduleGPipe(stage, 2, loss_fn=F.mse_loss), bool(index)

    def backward(self, epoch: int, x, y, indices) -> None:
        if self.args.too_long in indices:
            raise torch.OutOfMemoryError
        for values, bad in (x, self.args.nan_input), (y, self.args.nan_target):
            values[torch.isin(indices, torch.tensor([] if epoch else bad)), 0] = torch.nan
        if self.args.own_samples and indices[0] % dist.get_world_size() != dist.get_rank():
            raise KeyError(indices[0])
        if self.args.own_draws and dist.get_rank() == 0:
            torch.rand(1, device=self.device)
        if dist.get_rank() in self.args.own_factor:
            x = x * (2 + dist.get_rank())
        x, y = x.to(self.device), y.to(self.device)
        if self.schedule is None:
            with torch.autocast(self.device.type, torch.float16, enabled=self.args.scaler):
                output = self.model(x)
            self.scaler.scale(F.mse_loss(output.float(), y)).backward()
        elif self.is_last:
            self.schedule.step(target=y)
        else:
            self.schedule.step(x)

    def end_step(self, *, updates: bool = True) -> None:
        if self.scheduler.last_epoch == self.args.nan_clip:
            self.scaler.unscale_(self.optimizer)
            nn.utils.clip_grad_norm_(self.net.parameters(), torch.nan)
        if updates:
            self.scaler.step(self.optimizer)
            self.scaler.update()
        self.optimizer.zero_grad()
        self.scheduler.step()

    def save(self) -> None:
        states = self.optimizer.state_dict()["state"].items()
        tensors = {f"{index}.{key}": its for index, state in states for key, its in state.items()}
        tensors |= self.net.state_dict()
        local = {
            k: its.to_local() if hasattr(its, "to_local") else its for k, its in tensors.items()
        }
        local["scale"] = self.scaler.get_scale()
        torch.save(local, self.args.out / f"final-{dist.get_rank()}.pt")


def plain(args: argparse.Namespace) -> None:
    device = torch.device("cpu")
    if torch.cuda.is_available():
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("gloo" if device.type == "cpu" else "nccl")
    num_stages = 2 if args.layout == "pipeline" else 1
    shape = num_stages, dist.get_world_size() // num_stages
    mesh = init_device_mesh(device.type, shape, mesh_dim_names=("pp", "dp"))
    training = Training(args, device, mesh, shape[1])
    sampler = DistributedSampler(training.data, shape[1], mesh["dp"].get_local_rank(), False)
    loader = DataLoader(training.data, BATCH_SIZE, sampler=sampler)
    for epoch in range(NUM_EPOCHS):
        for step, batch in enumerate(loader, epoch * STEPS_PER_EPOCH):
            buffers = [(its, its.clone()) for its in training.net.buffers()]
            training.backward(epoch, *batch)
            training.end_step(updates=step not in args.leave_out)
            for buffer, before in buffers if step in args.leave_out else ():
                buffer.copy_(before)
    training.save()
    dist.barrier()
    dist.destroy_process_group()


def roll_back_if_due(job, args: argparse.Namespace) -> None:
    for rank, step, num_steps, *skip in (map(int, its.split(",")) for its in args.spike):
        if (rank, step) == (job.rank, job.step):
            job.roll_back(num_steps, range(*skip) if skip else None)


def train(job, args: argparse.Namespace) -> None:
    training = Training(args, job.device, job.mesh, job.first_world_size)
    loader = job.loader(training.data, BATCH_SIZE)
    names = "model", "optimizer", "scheduler", "scaler"
    loaders = {"loader": loader}
    if args.zip:  # with its own generator, it leaves the random numbers of the plain script
        order, draw = range(job.rank, len(training.data), job.world_size), torch.Generator()
        own = DataLoader(training.data, BATCH_SIZE, sampler=order, generator=draw)
        loaders = {"inputs": job.loader(own), **loaders}
    job.protect(**loaders, **{name: getattr(training, name) for name in names})
    for epoch in job.epochs(NUM_EPOCHS):
        for batches in zip(*loaders.values(), strict=False):
            training.backward(epoch, batches[0][0], *batches[-1][1:])
            training.end_step()
            roll_back_if_due(job, args)
            if job.step == (args.stop_after_skipped if job.is_skipped else args.stop_after):
                job.stop()
    training.save()


if __name__ == "__main__":
    arguments = parse()
    if arguments.plain:
        plain(arguments)
    else:
        import resilient

        stages = resilient.Parallel(pipeline=(2,), max_replicas=1)
        resilient.train(parallel=stages if arguments.layout == "pipeline" else None)(train)(
            arguments
        )
