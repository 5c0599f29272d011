"""A small mixture of experts that learns the next character of Python sources, on any mesh.

    resilient-run --standalone --nproc-per-node 4 examples/moe.py
    python examples/mesh_demo.py --experts

The experts are divided over the axis "ep", and FSDP2 divides each of them again over "dp". All
other weights are sharded over all ranks. The second command goes from 4 to 2 to 4 ranks. The
degree of the expert parallelism changes twice on this way, and the global batch stays the same.
"""

import argparse
import math
import sysconfig
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed._functional_collectives import all_to_all_single
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor

import resilient

VOCABULARY, WIDTH, CONTEXT, NUM_EXPERTS = 128, 32, 4, 12


def mesh_for(num_ranks: int) -> dict[str, int]:
    """Return the sizes of the axes. The experts are spread over as many ranks as possible."""
    ep = math.gcd(num_ranks, NUM_EXPERTS)
    return {"dp": num_ranks // ep, "ep": ep}


class Experts(nn.Module):
    """One matrix for each expert. Each token travels to the rank of its expert, and back."""

    def __init__(self, axis: DeviceMesh) -> None:
        super().__init__()
        self.axis = axis
        whole = torch.randn(NUM_EXPERTS, WIDTH, WIDTH) / WIDTH**0.5
        self.weight = nn.Parameter(distribute_tensor(whole, axis, [Shard(0)], src_data_rank=None))

    def forward(self, tokens: Tensor, choices: Tensor) -> Tensor:
        size, group = self.axis.size(), self.axis.get_group()
        order, counts = choices.argsort(stable=True), choices.bincount(minlength=NUM_EXPERTS)
        dist.all_to_all_single(arriving := torch.empty_like(counts), counts, group=group)
        sent, received = (one.view(size, -1).sum(1).tolist() for one in (counts, arriving))
        rows = all_to_all_single(tokens[order], received, sent, group)
        weight = self.weight.to_local()
        if weight.requires_grad:  # an expert adds up the gradients of all ranks on its axis
            weight.register_hook(lambda gradient: gradient / size)
        experts = torch.arange(len(weight), device=tokens.device).repeat(size)
        rows = torch.einsum("ri,rio->ro", rows, weight[experts.repeat_interleave(arriving)])
        return all_to_all_single(F.gelu(rows), sent, received, group)[order.argsort()]


class Model(nn.Module):
    """Predicts a character from the ones before it, with one expert for each prediction."""

    def __init__(self, axis: DeviceMesh) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH // CONTEXT)
        self.router = nn.Linear(WIDTH, NUM_EXPERTS)
        self.experts = Experts(axis)
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, characters: Tensor) -> Tensor:
        tokens = self.embedding(characters).flatten(1)
        gates, choices = self.router(tokens).softmax(1).max(1)
        return self.head(tokens + gates[:, None] * self.experts(tokens, choices))


def read_text(num_chars: int) -> Tensor:
    """Return each run of CONTEXT + 1 characters at the beginning of a file of Python's library."""
    text = Path(sysconfig.get_path("stdlib"), "argparse.py").read_bytes()[:num_chars]
    return (torch.tensor(list(text)) % VOCABULARY).unfold(0, CONTEXT + 1, 1)


@resilient.train(mesh=mesh_for, data_axes=("dp", "ep"))
def main(job: resilient.Job, data: Tensor, num_steps: int) -> None:
    torch.manual_seed(0)
    model = Model(job.mesh["ep"]).to(job.device)
    fully_shard(model.experts, mesh=job.mesh["dp"])
    fully_shard(model, mesh=job.data_mesh)
    # The default on a GPU, foreach=True, cannot mix parameters from different meshes.
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2, foreach=False)
    loader = job.loader(data, batch_size=64, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    if job.rank == 0:
        print(f"step {job.step}: {mesh_for(job.world_size)}", flush=True)
    for _ in job.epochs(max_steps=num_steps):
        for batch in loader:
            batch = batch.to(job.device)
            loss = F.cross_entropy(model(batch[:, :-1]), batch[:, -1])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            sums = torch.tensor([loss.item(), 1.0]) * loader.batch_weight
            dist.all_reduce(sums)
            job.log(loss=sums[0] / sums[1])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--steps", type=int, default=200)
    main(read_text(60_000), parser.parse_args().steps)
