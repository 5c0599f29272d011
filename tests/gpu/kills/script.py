"""The script of the campaign, which also runs under plain torchrun.

Each job has a loader with short epochs, dropout, BatchNorm, a scheduler, and sums on the device.
The habits add the rest:

    fsdp         FSDP2 in place of DDP
    hsdp         FSDP2 with two replicas of two shards
    tensor       two replicas of two tensor-parallel ranks
    pipeline     two replicas of two stages
    shrink       the only fault costs a rank, so only the restored state has torchrun's bits
    foreach      an AdamW that is not fused
    sgd          fused SGD with momentum, which torch does not support with FSDP2
    kept         the job keeps the script's loader
    accumulate   two batches in each step, and clipping
    scaler       a `GradScaler`, with an overflow in some steps
    average      an average of the weights in each step
    seldom       a write through `.data` after some optimizer steps, which no prediction expects
    after        a collective after the optimizer
    sections     `job.section` and `job.every`, both with a collective
    log          `job.log` of a tensor
    all          `--commits all`, where other jobs have the default options
    saves        a `state_dict()` after each optimizer step, whose values must be right
    lag          each kernel is late, also in a recovery, and not only the steps before a kill

A usual step never waits for the device. A rank notes its state in the first step of a generation,
in each section, and at the end. torchrun notes its state at the same places.
"""

import copy
import itertools
import json
import os
import sys
import zlib
from collections import OrderedDict
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import resilient
from tests.gpu.kills.orders import KillOrder, read_notes, write_note

LAUNCHER, OUT, ORDER = sys.argv[1], Path(sys.argv[2]), KillOrder(*json.loads(sys.argv[3]))
BATCH_SIZE, NUM_BATCHES = 4, 2 if ORDER.has("accumulate") else 1
STEPS_IN_EPOCH = 1000 if ORDER.windows else 37
SECTION_EVERY, TASK_EVERY, OVERFLOW_EVERY, SELDOM_EVERY = 7, 11, 9, 13
NUM_STAGES, NUM_REPLICAS, TENSOR_SIZE = ORDER.mesh or (1, ORDER.num_ranks, 1)


def bits_of(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        if isinstance(value, DTensor):
            value = value.full_tensor() if ORDER.has("shrink") else value.to_local()
        return value.detach().cpu().numpy().tobytes()
    if isinstance(value, dict):
        return sorted((key, bits_of(item)) for key, item in value.items())
    return value


class Training:
    """The objects and the steps of one rank. Under torchrun, it has no job."""

    def __init__(self, device: torch.device, job: Any = None) -> None:
        self.device, self.job = device, job
        torch.manual_seed(0)
        width = 6
        layers = nn.Linear(width, width, bias=False), nn.BatchNorm1d(width), nn.Dropout(0.2)
        self.net = net = nn.Sequential(*layers).to(device)
        self.frequencies = torch.rand(width)
        self.average = copy.deepcopy(net).requires_grad_(False) if ORDER.has("average") else None
        self.mesh = self.pipeline = None
        if ORDER.mesh:
            names = {"mesh_dim_names": ("pp", "dp", "tp")}
            self.mesh = job.mesh if job else init_device_mesh("cuda", ORDER.mesh, **names)
        self.model = self.parallelize(net)
        kind = {"foreach" if ORDER.has("foreach") else "fused": True}
        groups = [{"params": layer.parameters()} for layer in net[:2]]  # one may have DTensors
        if ORDER.has("sgd"):
            self.optimizer = torch.optim.SGD(groups, 1e-2, momentum=0.9, **kind)
        else:
            self.optimizer = torch.optim.AdamW(groups, 1e-2, **kind)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.999)
        self.scaler = torch.amp.GradScaler(growth_interval=5) if ORDER.has("scaler") else None
        sums = {name: torch.zeros((), device=device) for name in ("loss", "bias", "all", "wrong")}
        self.sums = (resilient.State if job else SimpleNamespace)(count=0, **sums)
        samples = range(STEPS_IN_EPOCH * NUM_REPLICAS * NUM_BATCHES * BATCH_SIZE)
        replicas = self.mesh["dp"].get_group() if self.mesh else dist.group.WORLD
        self.sampler = DistributedSampler(samples, replicas.size(), replicas.rank())
        self.loader = DataLoader(samples, BATCH_SIZE, sampler=self.sampler)
        torch.manual_seed(1 + dist.get_rank() // TENSOR_SIZE)
        self.has_shrunk, self.first_step = dist.get_world_size() < ORDER.num_ranks, 0

    def parallelize(self, net: nn.Sequential) -> nn.Module:
        if ORDER.has("hsdp"):
            names = {"mesh_dim_names": ("replicate", "shard")}
            mesh = self.job.data_mesh if self.job else init_device_mesh("cuda", (2, 2), **names)
            return fully_shard(net, mesh=mesh)
        if ORDER.has("tensor"):
            plan = {"0": ColwiseParallel(output_layouts=Replicate())}
            return parallelize_module(net, self.mesh["tp"], plan)
        if ORDER.has("pipeline"):
            number, group = self.mesh.get_local_rank("pp"), self.mesh.get_group("pp")
            model = nn.Sequential(OrderedDict({f"stage{number}": net}))
            self.stage = PipelineStage(model, number, NUM_STAGES, self.device, group=group)
            return model
        return fully_shard(net) if ORDER.has("fsdp") else DistributedDataParallel(net)

    def note(self, place: str, step: int, **values: Any) -> None:
        """Write values that must be the same under both launchers."""
        who = {"generation": self.job.generation if self.job else 0, "rank": dist.get_rank()}
        if not self.has_shrunk or (place, step) == ("state", self.first_step):
            write_note(OUT / LAUNCHER, kind="fact", place=place, step=step, **who, **values)

    def note_state(self, place: str, step: int) -> None:
        parts = {
            "parameters": dict(self.net.named_parameters()),
            "buffers": dict(self.net.named_buffers()),
            "optimizer": self.optimizer.state_dict()["state"],
            "rate": self.optimizer.param_groups[0]["lr"],
            "average": self.average and self.average.state_dict(),
            "scaler": self.scaler and self.scaler.state_dict(),
            "generator": torch.cuda.get_rng_state(),
        }
        parts |= {key: getattr(self.sums, key) for key in ("count", "loss", "bias", "all", "wrong")}
        if ORDER.has("shrink"):  # the other parts differ between the ranks, which get new numbers
            parts = {key: parts[key] for key in ("parameters", "optimizer", "rate", "count")}
        sums = {key: zlib.crc32(repr(bits_of(part)).encode()) for key, part in parts.items()}
        self.note(place, step, **sums)

    def take(
        self, samples: torch.Tensor, step: int, batch: int, reach: Any = lambda point: None
    ) -> bool:
        """Train on a batch, and return whether this has made the step."""
        self.note(f"batch {batch}", step, samples=samples.tolist())
        inputs = samples.outer(self.frequencies).sin().to(self.device, non_blocking=True)
        is_last = batch == NUM_BATCHES - 1
        with nullcontext() if is_last or not ORDER.has("ddp") else self.model.no_sync():
            loss = self.run_stage(inputs) if self.pipeline else mse_loss(self.model(inputs), inputs)
            self.sums.loss += loss.detach()
            reach("backward")
            if self.scaler:
                self.scaler.scale(loss * (1e38 if step % OVERFLOW_EVERY == 4 else 1)).backward()
            elif not self.pipeline:
                loss.backward()
        if not is_last:
            return False
        if self.mesh and not (self.job or ORDER.has("hsdp")):
            for param in self.net.parameters():
                grad = param.grad.to_local() if isinstance(param, DTensor) else param.grad
                dist.all_reduce(grad.div_(NUM_REPLICAS), group=self.mesh.get_group("dp"))
        if ORDER.has("accumulate"):
            if self.scaler:
                self.scaler.unscale_(self.optimizer)
            nn.utils.clip_grad_norm_(self.net.parameters(), 0.5)
        reach("optimizer")
        if self.scaler:
            self.scaler.step(self.optimizer)
            self.scaler.update()
        else:
            self.optimizer.step()
        reach("stepped")
        self.end_step(step)
        return True

    def run_stage(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.job:
            return self.pipeline.step(inputs, target=inputs)
        losses: list[torch.Tensor] = []
        self.pipeline.step(*[inputs] * self.stage.is_first, target=inputs, losses=losses)
        return sum(losses, torch.zeros((), device=self.device))

    @torch.no_grad()
    def end_step(self, step: int) -> None:
        """Run the code after the optimizer step."""
        self.optimizer.zero_grad()
        self.scheduler.step()
        bias = self.net[1].bias  # it shows an update with wrong gradients
        if ORDER.mesh:  # the stages and the shards have different ones
            bias = self.optimizer.state[bias]["step"]
        self.sums.bias += (bias.to_local() if isinstance(bias, DTensor) else bias).sum()
        self.sums.count += 1
        if ORDER.has("seldom") and step % SELDOM_EVERY == 0 < step:
            bias.data.mul_(0.9)
        if ORDER.has("average"):
            torch._foreach_lerp_([*self.average.parameters()], [*self.net.parameters()], 0.1)
        if ORDER.has("saves"):
            self.note("save", step, weights=zlib.crc32(bits_of(self.net.state_dict()["0.weight"])))
        if ORDER.has("after"):
            self.add_losses()
        if ORDER.has("log") and self.job:
            self.job.log(bias=self.sums.bias)
        elif ORDER.has("log"):
            self.note("log", step, bias=self.sums.bias.item())
        if ORDER.has("sections") and step % SECTION_EVERY == 5:
            with self.job.section("evaluation") if self.job else nullcontext():
                self.note_state("section", step)
                dist.all_reduce(steps := torch.full((), float(step), device=self.device))
                self.sums.wrong += steps - ORDER.num_ranks * step

    def add_losses(self) -> None:
        dist.all_reduce(losses := self.sums.loss.clone())
        self.sums.all += losses


def train_plain() -> None:
    torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("nccl")
    facts = read_notes(OUT / "resilient", "fact")
    wanted = {fact["step"] for fact in facts if fact["place"] == "state"}
    training, step, last_step = Training(device), 0, max(fact["step"] for fact in facts)
    if ORDER.has("pipeline"):
        options = {"loss_fn": lambda *pair: mse_loss(*pair) / NUM_STAGES, "scale_grads": False}
        training.pipeline = Schedule1F1B(training.stage, NUM_STAGES, **options)
    for epoch in itertools.count():
        training.sampler.set_epoch(epoch)
        for index, samples in enumerate(training.loader):
            if step > last_step:
                return dist.destroy_process_group()
            if step in wanted and index % NUM_BATCHES == 0:
                training.note_state("state", step)
            if training.take(samples, step, index % NUM_BATCHES):
                step += 1
                if ORDER.has("sections") and step % TASK_EVERY == 0:
                    training.add_losses()


def train(job: resilient.Job) -> None:
    training = Training(job.device, job)
    loader = job.loader(training.loader, accumulate=NUM_BATCHES, rebuild=not ORDER.has("kept"))
    if ORDER.has("sections"):
        job.every(TASK_EVERY, training.add_losses)
    if ORDER.has("pipeline"):
        training.pipeline = job.pipeline(Schedule1F1B, training.stage, mse_loss, loader)
    names = "model", "optimizer", "scheduler", "scaler", "average", "sums"
    job.mark_handled("index", "training", "reach")
    job.protect(loader=loader, **{name: getattr(training, name) for name in names})
    first_step, is_last = job.step, faults.num_before(job, OUT / "faults") == ORDER.num_faults
    training.first_step, end_step = first_step, first_step + 5 if is_last else None
    with faults.of_generation(job, OUT / "faults", ORDER) as reach:
        for epoch in job.epochs(max_steps=end_step):
            training.sampler.set_epoch(epoch)
            for index, samples in enumerate(loader):
                if index % NUM_BATCHES == 0:
                    if job.step == first_step or job.step + 1 == end_step:
                        training.note_state("state", job.step)
                    reach("batch")
                training.take(samples, job.step, index % NUM_BATCHES, reach)


if LAUNCHER == "torchrun":
    train_plain()
else:
    from tests.gpu.kills import faults

    faults.install(ORDER)
    degrees = {"pipeline": (NUM_STAGES,), "tensor": (TENSOR_SIZE,), "min_world_size": 4}
    degrees |= {"shard_data": ORDER.has("hsdp") and 2, "pipeline_microbatches": NUM_STAGES}
    resilient.train(train, parallel=ORDER.mesh and resilient.Parallel(**degrees))()
