"""Measures the cost of exact=True, compared with DDP.

Run: python -m bench.overhead.exact_cost [--ranks 4] [--rounds 12]

The layers sleep instead of computing, so that the ranks do not compete for the cores. The forward
pass takes one third of this time, and the backward pass two thirds. The variants in one line of the
output take turns in the same run. On a shared machine, only their ratios are meaningful.

Then the benchmark measures the exchange alone, in three variants: the all-reduce of gloo, the
ordered sum that exact=True uses, and a sum that does not depend on the order. The last one rounds
the gradients to a common grid, and adds them as int64.
"""

import argparse
import functools
import math
import statistics
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch._dynamo  # the first optimizer imports it
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from resilient.core.devices.heap import keep_freed_memory
from resilient.core.gradients.batches import GlobalBatch, Microbatch
from resilient.ext.exact.averaging import DeterministicReducer

NUM_LAYERS = 8
SIZES = {"1M": 360, "20M": 1600}  # width of the layers
PIECE = 1 << 16


class Pause(torch.autograd.Function):
    """A pause that stands for the computation of a layer."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, seconds: list[float]) -> torch.Tensor:
        ctx.seconds = seconds
        time.sleep(seconds[0] / 3)
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> tuple[torch.Tensor, None]:
        time.sleep(2 * ctx.seconds[0] / 3)
        return grad, None


class Net(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(width, width, bias=False) for _ in range(NUM_LAYERS))
        self.seconds = [0.0]  # of one layer

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = Pause.apply(layer(x), self.seconds)
        return x


def batch_of(num_microbatches: int, world_size: int) -> GlobalBatch:
    """Return a global batch of which each rank has this number of microbatches of one sample."""
    microbatches = tuple(Microbatch(index, index, index + 1) for index in range(num_microbatches))
    runs = (num_microbatches,) * world_size
    return GlobalBatch(microbatches, sum(runs), is_last=False, seed=0, runs=runs)


class Way:
    """One way to train the same net."""

    def __init__(self, name: str, width: int, rank: int, world_size: int) -> None:
        self.net = Net(width)
        self.world_size = world_size
        self.model: nn.Module = self.net
        self.reducer: DeterministicReducer | None = None
        if name == "DDP":
            self.model = DistributedDataParallel(self.net)
        else:
            self.reducer = DeterministicReducer(self.net, (rank, world_size))
        self.optimizer = torch.optim.SGD(self.net.parameters(), lr=1e-3)
        self.x = torch.randn(1, width)

    def step(self, compute_s: float, num_microbatches: int) -> None:
        """Run one step, in which this rank computes `num_microbatches` microbatches."""
        self.net.seconds[0] = compute_s / NUM_LAYERS / num_microbatches
        batch = batch_of(num_microbatches, self.world_size)
        for index in range(num_microbatches):
            if self.reducer is not None:
                self.reducer.begin_microbatch(batch, index)
            else:
                is_last = index == num_microbatches - 1
                self.model.require_backward_grad_sync = is_last  # type: ignore[assignment]
            self.model(self.x).square().mean().backward()
        if self.reducer is not None:
            self.reducer.flush(self.optimizer)
        self.optimizer.step()
        self.optimizer.zero_grad()


def timed(call: Callable[[], object]) -> float:
    dist.barrier()
    start_s = time.perf_counter()
    call()
    return time.perf_counter() - start_s


def slowest(seconds: list[float]) -> float:
    """Return the median time of the slowest rank."""
    worst = torch.tensor(statistics.median(seconds))
    dist.all_reduce(worst, op=dist.ReduceOp.MAX)
    return worst.item()


def order_free_sum(grad: torch.Tensor, num_microbatches: int, total: torch.Tensor) -> None:
    """Round the gradient of each rank to a common grid, and add the results as int64.

    Each rank has one microbatch. `total` is a scratch tensor with the shape of `grad`.
    """
    largest = grad.abs().max().view(1)
    dist.all_reduce(largest, op=dist.ReduceOp.MAX)
    exponent = math.frexp(largest.item())[1]
    scale = 2.0 ** (61 - exponent - max(1, math.ceil(math.log2(num_microbatches))))
    buffer = torch.empty(PIECE, dtype=torch.float64)
    for start in range(0, grad.numel(), PIECE):
        piece = buffer[: min(PIECE, grad.numel() - start)]
        piece.copy_(grad[start : start + PIECE]).mul_(scale).round_()
        total[start : start + PIECE].copy_(piece)
    dist.all_reduce(total)
    for start in range(0, grad.numel(), PIECE):
        piece = buffer[: min(PIECE, grad.numel() - start)]
        grad[start : start + PIECE] = piece.copy_(total[start : start + PIECE]).div_(scale)


def exchange_alone(rank: int, world_size: int, width: int, num_rounds: int) -> dict[str, float]:
    net = Net(width)
    exact = DeterministicReducer(net, (rank, world_size))
    optimizer = torch.optim.SGD(net.parameters())
    sizes = [sum(p.numel() for p in bucket.params) for bucket in exact._buckets]
    flats = [torch.randn(size) * 1e-3 for size in sizes]
    totals = [torch.empty(size, dtype=torch.int64) for size in sizes]

    def all_reduce() -> None:
        works = [dist.all_reduce(flat, async_op=True) for flat in flats]
        for work in works:
            work.wait()
        for flat in flats:
            flat.mul_(1 / world_size)

    def ordered() -> None:
        exact.begin_microbatch(batch_of(1, world_size), 0)
        exact.flush(optimizer)
        net.zero_grad()

    def order_free() -> None:
        for flat, total in zip(flats, totals, strict=True):
            order_free_sum(flat, world_size, total)

    calls = {"all-reduce": all_reduce, "ordered": ordered, "order-free": order_free}
    seconds: dict[str, list[float]] = {name: [] for name in calls}
    for number in range(num_rounds + 2):
        for name, call in calls.items():
            took_s = timed(call)
            if number >= 2:
                seconds[name].append(took_s)
    return {name: slowest(times) for name, times in seconds.items()}


def rank_main(rank: int, num_ranks: int, store: str, num_rounds: int) -> None:
    keep_freed_memory()  # as a rank of resilient-run does
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo",
        store=dist.FileStore(store, num_ranks),
        rank=rank,
        world_size=num_ranks,
        timeout=timedelta(seconds=120),
    )
    names = ("DDP", "exact")
    if rank == 0:
        print(f"{num_ranks} ranks; steps/s, and in brackets the step's time against DDP's")
    for size, width in SIZES.items():
        ways = {name: Way(name, width, rank, num_ranks) for name in names}
        for compute_s in (0.1, 0.5):
            for num_microbatches in (1, 3):
                seconds: dict[str, list[float]] = {name: [] for name in names}
                for number in range(num_rounds + 2):
                    for name, way in ways.items():
                        took_s = timed(functools.partial(way.step, compute_s, num_microbatches))
                        if number >= 2:
                            seconds[name].append(took_s)
                found = {name: slowest(times) for name, times in seconds.items()}
                if rank == 0:
                    figures = "   ".join(
                        f"{name} {1 / s:.2f} ({s / found['DDP']:.3f})" for name, s in found.items()
                    )
                    print(f"{size:>4}, compute {compute_s} s, "
                          f"{num_microbatches} microbatches a rank: {figures}",
                          flush=True)  # fmt: skip
        del ways
    for size, width in SIZES.items():
        found = exchange_alone(rank, num_ranks, width, num_rounds)
        if rank == 0:
            figures = "   ".join(
                f"{name} {1000 * s:.1f} ms ({s / found['all-reduce']:.2f})"
                for name, s in found.items()
            )
            print(f"{size:>4}, exchange alone: {figures}", flush=True)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=12, help="steps of each kind")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        torch.multiprocessing.spawn(
            rank_main, (args.ranks, f"{directory}/store", args.rounds), nprocs=args.ranks
        )


if __name__ == "__main__":
    main()
