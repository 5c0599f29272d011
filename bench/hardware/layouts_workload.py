"""The training of slow_ranks.py: one small model in several layouts, on four ranks.

Each rank sleeps in the middle of its forward pass, for as long as a larger model would compute. So
with FSDP2 and on the mesh, there are collectives before and after this work.
"""

import argparse
import time

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import resilient

WIDTH, GLOBAL_BATCH, NUM_MICROBATCHES = 64, 64, 2
WORK_S, SLOWER_S = 0.05, 0.13
PARALLEL = {
    "ddp": None,
    "fsdp": resilient.Parallel(shard_data=True),
    "mesh": resilient.Parallel(pipeline=(2,), tensor=(2,), pipeline_microbatches=NUM_MICROBATCHES),
}

parser = argparse.ArgumentParser()
parser.add_argument("--layout", choices=PARALLEL, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--slow", type=int, nargs=3, action="append", default=[], help="rank, from, to")
args = parser.parse_args()


def build(job: resilient.Job) -> nn.Module:
    """Return the model of this rank, which has three blocks."""
    torch.manual_seed(0)
    first = 3 * job.mesh.get_local_rank("pp") if args.layout == "mesh" else 0
    model = nn.Sequential()
    for number in range(first, first + 3):
        block = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH))
        model.add_module(str(number), block)
        if args.layout == "fsdp":
            fully_shard(block, mesh=job.data_mesh)
        elif args.layout == "mesh":
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(block, job.mesh["tp"], plan)

    def compute(*_: object) -> None:
        is_slow = any(rank == job.rank and job.step in range(*steps) for rank, *steps in args.slow)
        num_passes = NUM_MICROBATCHES if args.layout == "mesh" else 1
        time.sleep((WORK_S + SLOWER_S * is_slow) / num_passes)

    model.get_submodule(f"{first + 1}.1").register_forward_pre_hook(compute)
    if args.layout == "fsdp":
        fully_shard(model, mesh=job.data_mesh)
    return DistributedDataParallel(model) if args.layout == "ddp" else model


@resilient.train(parallel=PARALLEL[args.layout])
def main(job: resilient.Job) -> None:
    model = build(job)
    optimizer = torch.optim.AdamW(model.parameters())
    data = torch.randn(GLOBAL_BATCH * args.steps, WIDTH)
    loader = job.loader(data, GLOBAL_BATCH // job.mesh["dp"].size())
    job.protect(model=model, optimizer=optimizer, loader=loader)
    if args.layout == "mesh":
        axis = job.mesh["pp"]
        stage = PipelineStage(model, axis.get_local_rank(), 2, job.device, group=axis.get_group())
        pipeline = job.pipeline(ScheduleGPipe, stage, F.mse_loss, loader)
    for _ in job.epochs(1):
        for inputs in loader:
            if args.layout == "mesh":
                pipeline.step(inputs, target=inputs)
            else:
                F.mse_loss(model(inputs), inputs).backward()
            optimizer.step()
            optimizer.zero_grad()


main()
