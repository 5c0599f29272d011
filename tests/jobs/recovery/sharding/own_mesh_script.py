"""Experts and long contexts on meshes of the script. With "plain", it runs under torchrun.

    own_mesh_script.py --out DIRECTORY KIND [HABIT ...]

experts    FSDP2 over all ranks, and experts on (dp, ep), as in the example
dense      the other weights are plain tensors, whose gradients the script averages
context    two ranks share each sequence. The axis of the data comes last
pipeline   two stages with experts, and `job.pipeline`

hold       the job waits for the loss of ranks at step 3, and for their return at step 7
stop=N     the job stops after this step
owner      rank 0 alone keeps the optimizer state of the plain weights
by-hand    the script calls `torch.autograd.grad`
cached     a second loss contains the gradient of the first one
late       the script stops averaging its gradients in step 5
forgetful  the script does not average its gradients
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed._functional_collectives import all_reduce
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.utils.data import DataLoader, DistributedSampler

import resilient
from examples import moe

NUM_STEPS, GLOBAL_BATCH = 10, 16


class LongContext(nn.Module):
    """Each position sees the sum of the whole sequence."""

    def __init__(self, axis):
        super().__init__()
        self.embedding, self.head = nn.Embedding(moe.VOCABULARY, 8), nn.Linear(8, moe.VOCABULARY)
        self.axis = axis

    def forward(self, characters):
        tokens = self.embedding(characters.chunk(self.axis.size(), 1)[self.axis.get_local_rank()])
        total = all_reduce(tokens.sum(1), "sum", self.axis.get_group())
        return self.head(total.tanh())


class Stage(moe.Model):
    """The first stage has the embedding, and the last one has the experts."""

    def __init__(self, axis, number):
        super().__init__(axis)
        for name in ("embedding",) if number else ("router", "experts", "head"):
            delattr(self, name)

    def forward(self, tokens):
        if hasattr(self, "embedding"):
            return self.embedding(tokens).flatten(1)
        gates, choices = self.router(tokens).softmax(1).max(1)
        return self.head(tokens + gates[:, None] * self.experts(tokens, choices))


class Momentum(torch.optim.Optimizer):
    """With an owner, only rank 0 updates the plain weights, and sends them to the other ranks."""

    def __init__(self, parameters, has_owner):
        super().__init__(parameters, {})
        self.has_owner = has_owner

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            is_owned = self.has_owner and type(param) is nn.Parameter
            if not (is_owned and dist.get_rank()):
                momentum = self.state[param].setdefault("momentum", torch.zeros_like(param))
                param.sub_(momentum.mul_(0.9).add_(param.grad), alpha=0.1)
            if is_owned:
                dist.broadcast(param, 0)


def mesh_for(kind, num_ranks):
    if kind == "context":
        return {"cp": 2 - num_ranks % 2, "dp": num_ranks // (2 - num_ranks % 2)}
    if kind == "pipeline":
        return None if num_ranks % 2 else {"pp": 2, "dp": 1, "ep": num_ranks // 2}
    return moe.mesh_for(num_ranks)


def build(kind, mesh, device):
    torch.manual_seed(0)
    if kind == "context":
        return fully_shard(LongContext(mesh["cp"]).to(device), mesh=mesh._flatten())
    if kind == "pipeline":
        return Stage(mesh["ep"], mesh.get_local_rank("pp")).to(device)
    model = moe.Model(mesh["ep"])
    if kind == "dense":  # it has more than 1 MiB of plain weights
        model.embedding = nn.Embedding(1 << 16, moe.WIDTH // moe.CONTEXT)
        return model.to(device)
    fully_shard(model.to(device).experts, mesh=mesh["dp"])
    return fully_shard(model, mesh=mesh._flatten())


def average(model, group):
    for param in model.parameters():
        if type(param) is nn.Parameter:
            dist.all_reduce(param.grad.div_(group.size()), group=group)


def hold(job, out):
    client = job._call.context.client
    while (job.step, job.world_size, job.generation) in ((3, 4, 0), (7, 2, 1)):
        if client.paused_generation == job.generation:
            return
        (out / f"held-{job.step}-{os.getpid()}").touch()
        time.sleep(0.01)
        job.log()  # this raises an exception after a fault


def train(job, out, kind, habits):
    device = job.device if job else torch.device("cpu")
    if job is None and torch.cuda.is_available():
        torch.cuda.set_device(device := torch.device("cuda", dist.get_rank()))
    sizes = mesh_for(kind, dist.get_world_size())
    shape, names = tuple(sizes.values()), tuple(sizes)
    mesh = job.mesh if job else init_device_mesh(device.type, shape, mesh_dim_names=names)
    model = build(kind, mesh, device)
    optimizer = Momentum(model.parameters(), "owner" in habits)
    axis = mesh["dp" if kind == "context" else "ep"]
    data = moe.read_text(2000)[-NUM_STEPS * GLOBAL_BATCH :]
    sampler = DistributedSampler(data, axis.size(), axis.get_local_rank(), shuffle=False)
    num_replicas = job.first_world_size if job else axis.size()
    loader = DataLoader(data, GLOBAL_BATCH // num_replicas, sampler=sampler)
    if job:
        loader = job.loader(loader)
        job.protect(model=model, optimizer=optimizer, loader=loader)
    if kind == "pipeline" and job:
        stage = PipelineStage(
            model, mesh.get_local_rank("pp"), 2, device, group=mesh.get_group("pp")
        )
        pipeline = job.pipeline(ScheduleGPipe, stage, F.cross_entropy, loader)
    for _ in job.epochs(1) if job else range(1):
        for batch in loader:
            if "hold" in habits:
                hold(job, out)
            if job and f"stop={job.step}" in habits:
                job.stop()
            inputs, targets = batch.to(device).split(moe.CONTEXT, 1)
            if kind == "pipeline":
                pipeline.step(inputs, target=targets[:, 0])
            elif "cached" in habits:
                cut = (outputs := model(inputs)).detach().requires_grad_()
                F.cross_entropy(cut, targets[:, 0]).backward()
                (outputs * cut.grad).sum().backward()
            elif "by-hand" in habits:
                loss, params = F.cross_entropy(model(inputs), targets[:, 0]), [*model.parameters()]
                for param, gradient in zip(params, torch.autograd.grad(loss, params), strict=True):
                    param.grad = gradient
            else:
                F.cross_entropy(model(inputs), targets[:, 0]).backward()
            forgets = "forgetful" in habits or ("late" in habits and job.step >= 5)
            if kind in ("dense", "pipeline") and not forgets:
                average(model, axis.get_group())
            optimizer.step()
            optimizer.zero_grad()
    whole = {k: getattr(v, "full_tensor", v.detach)().cpu() for k, v in model.state_dict().items()}
    out.mkdir(exist_ok=True)
    torch.save(whole, out / f"final-{dist.get_rank()}.pt")


if __name__ == "__main__":
    _, _, directory, kind, *habits = sys.argv
    if "plain" in habits:
        dist.init_process_group("nccl" if torch.cuda.is_available() else "gloo")
        train(None, Path(directory), kind, habits)
    else:
        data_axes = ("dp",) if kind == "context" else ("dp", "ep")
        decorate = resilient.train(mesh=lambda n: mesh_for(kind, n), data_axes=data_axes)
        decorate(train)(Path(directory), kind, habits)
