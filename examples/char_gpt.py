"""A small GPT that learns to write Python from the sources of the standard library, on any mesh.

    python examples/char_gpt.py
    resilient-run --standalone --nproc-per-node 8 examples/char_gpt.py --tensor 2,1 --pipeline 2,1

The job chooses a mesh from the allowed sizes and the number of ranks. When ranks are lost or added,
it chooses a new mesh, and reshards the model and the optimizer in memory.
"""

import argparse
import math
import sysconfig
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)

import resilient

VOCABULARY = 128  # ASCII


def parse() -> argparse.Namespace:
    def degrees(text: str) -> tuple[int, ...]:
        return tuple(int(size) for size in text.split(","))

    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tensor", type=degrees, default=(1,), help="allowed, such as 2,1")
    parser.add_argument("--pipeline", type=degrees, default=(1,), help="stages, such as 2,1")
    parser.add_argument("--shard-data", action="store_true", help="FSDP over the data axis")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batch", type=int, default=32, help="sequences of a step, of all ranks")
    parser.add_argument("--max-replicas", type=int, default=4)
    parser.add_argument("--context", type=int, default=64)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--heads", type=int, default=4)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--rate", type=float, default=2e-3)
    parser.add_argument("--chars", type=int, default=1_000_000, help="of the text")
    return parser.parse_args()


ARGS = parse()
PARALLEL = resilient.Parallel(
    tensor=ARGS.tensor,
    pipeline=ARGS.pipeline,
    shard_data=ARGS.shard_data,
    num_heads=ARGS.heads,
    num_layers=ARGS.layers,
    max_replicas=ARGS.max_replicas,
)


def read_text() -> Tensor:
    """Return a uint8 tensor in which each row is a sequence of context + 1 characters."""
    text, size = [], 0
    for path in sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py")):
        text.append(path.read_bytes())
        size += len(text[-1])
        if size >= ARGS.chars:
            break
    chars = torch.frombuffer(bytearray(b"".join(text)), dtype=torch.uint8)[: ARGS.chars]
    chars = chars.clamp(max=VOCABULARY - 1)
    return chars[: len(chars) // (ARGS.context + 1) * (ARGS.context + 1)].view(-1, ARGS.context + 1)


class Block(nn.Module):
    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.head_width = width // heads
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.query, self.key, self.value = (nn.Linear(width, width) for _ in range(3))
        self.out = nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        y = self.norm1(x)
        # In a tensor-parallel group each rank has some of the heads.
        query, key, value = (
            linear(y).unflatten(-1, (-1, self.head_width)).transpose(1, 2)
            for linear in (self.query, self.key, self.value)
        )
        y = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.out(y.transpose(1, 2).flatten(-2))
        return x + self.down(F.gelu(self.up(self.norm2(x))))

    tensor_parallel = {  # noqa: RUF012
        **dict.fromkeys(("query", "key", "value", "up"), ColwiseParallel()),
        **dict.fromkeys(("out", "down"), RowwiseParallel()),
    }


class GPT(nn.Module):
    """The layers first to stop - 1, under the names that they have in the whole model."""

    def __init__(self, first: int, stop: int, layers: int) -> None:
        super().__init__()
        width = ARGS.width
        torch.manual_seed(0)  # the weights do not depend on the mesh
        blocks = {str(layer): Block(width, ARGS.heads) for layer in range(layers)}
        embed, position = nn.Embedding(VOCABULARY, width), nn.Embedding(ARGS.context, width)
        norm, head = nn.LayerNorm(width), nn.Linear(width, VOCABULARY, bias=False)
        self.blocks = nn.ModuleDict({name: blocks[name] for name in map(str, range(first, stop))})
        self.is_first, self.is_last = first == 0, stop == layers
        if self.is_first:
            self.embed, self.position = embed, position
        if self.is_last:
            self.norm, self.head = norm, head

    def forward(self, x: Tensor) -> Tensor:
        if self.is_first:
            x = self.embed(x) + self.position.weight[: x.shape[1]]
        for block in self.blocks.values():
            x = block(x)
        return self.head(self.norm(x)) if self.is_last else x


def build(job: resilient.Job) -> nn.Module:
    """Build this rank's part of the model."""
    stages, stage = job.mesh["pp"].size(), job.mesh.get_local_rank("pp")
    first, stop = (ARGS.layers * number // stages for number in (stage, stage + 1))
    model = GPT(first, stop, ARGS.layers).to(job.device)
    if job.mesh["tp"].size() > 1:
        for block in model.blocks.values():
            parallelize_module(block, job.mesh["tp"], Block.tensor_parallel)
    if ARGS.shard_data:
        for block in model.blocks.values():
            fully_shard(block, mesh=job.data_mesh)
        fully_shard(model, mesh=job.data_mesh)
    return model


def loss_of(logits: Tensor, next_chars: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1), next_chars.flatten())


@resilient.train(parallel=PARALLEL)
def main(job: resilient.Job) -> None:
    mesh = job.mesh
    stages, replicas, _ = mesh.shape
    model = build(job)
    # The default on a GPU, foreach=True, cannot mix plain tensors with tensor-parallel ones.
    optimizer = torch.optim.AdamW(model.parameters(), lr=ARGS.rate, foreach=False)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min(1, (step + 1) / 20) * math.cos(1.5 * step / ARGS.steps)
    )
    loader = job.loader(read_text(), ARGS.batch // replicas, shuffle=True, drop_last=True)
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    stage = PipelineStage(
        model, mesh.get_local_rank("pp"), stages, job.device, group=mesh.get_group("pp")
    )
    pipeline = job.pipeline(Schedule1F1B, stage, loss_of, loader)
    for _ in job.epochs(max_steps=ARGS.steps):
        for rows in loader:
            chars = rows.to(job.device).long()
            loss = pipeline.step(chars[:, :-1], target=chars[:, 1:])
            sums = torch.tensor([loss.item() * len(chars), len(chars)])
            dist.all_reduce(sums, group=mesh.get_group("dp"))
            if job.rank == job.world_size - 1:  # this rank is in the last stage
                mean = sums[0] / sums[1]
                job.log(loss=mean)
                if job.step % 20 == 0:
                    print(f"step {job.step}: loss {mean:.4f}, mesh {mesh.shape}", flush=True)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    main()
