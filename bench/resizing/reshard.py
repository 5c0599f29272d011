"""Measures the cost of resharding the state.

`transfer` measures the whole call, including the sharding metadata and the planning. The baseline
sends the same number of bytes between the same ranks as plain messages, and copies the same number
within each rank. Both use the loopback device, where sending costs no more than copying. --gbit
limits this device to the speed of a network, and needs the Linux programs unshare and tc.

`plan` measures only the planning that each of a thousand ranks has to do.

Run: python -m bench.resizing.reshard [--mib 1536] [--turns 5] [--only transfer|plan] [--gbit 8]
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard

from resilient.core.state.boxes import Even
from resilient.core.state.manifest import entry_of
from resilient.core.state.moving import reshard
from resilient.core.state.moving.reshard_plan import Grid, Holders, TensorLayout, World, plan, whole
from resilient.core.state.moving.sharding import exchange
from resilient.core.state.parts import Part, as_part
from resilient.core.state.snapshot import StateSnapshot

# ---------------------------------------------------------------- the transfer

WIDTH = 1024
CHUNK_BYTES = 64 << 20  # of the baseline


def shapes_of(num_bytes: int) -> dict[str, tuple[int, ...]]:
    """Describe the layers of a transformer: a few large tensors, and as many small ones."""
    layer = {
        "attention.in": (3 * WIDTH, WIDTH),
        "attention.out": (WIDTH, WIDTH),
        "up": (4 * WIDTH, WIDTH),
        "down": (WIDTH, 4 * WIDTH),
        **{f"norm{i}": (WIDTH,) for i in range(8)},
    }
    layer_bytes = sum(4 * torch.Size(shape).numel() for shape in layer.values())
    num_layers = max(1, num_bytes // layer_bytes)
    return {f"{i}.{name}": shape for i in range(num_layers) for name, shape in layer.items()}


def laid_out(shapes: Mapping[str, tuple[int, ...]], ranks: Sequence[int], dim: int) -> Part:
    """Shard the tensors evenly over these ranks, along `dim` or else along their last dimension."""
    mesh = DeviceMesh("cpu", list(ranks))
    found: dict[str, torch.Tensor] = {}
    place = ranks.index(dist.get_rank()) if dist.get_rank() in ranks else None
    for name, shape in shapes.items():
        cut = min(dim, len(shape) - 1)
        if place is None:
            continue
        start, stop = Even(shape[cut], len(ranks)).span(place)
        local = torch.ones([*shape[:cut], stop - start, *shape[cut + 1 :]])
        stride = torch.empty(shape, device="meta").stride()
        found[name] = DTensor.from_local(
            local, mesh, [Shard(cut)], run_check=False, shape=torch.Size(shape), stride=stride
        )
    entries = {name: entry_of(name, its, "parameters") for name, its in found.items()}
    return as_part(StateSnapshot(0, parameters=found, entries=entries))


def plain(sends: Mapping[int, int], receives: Mapping[int, int], num_copied: int) -> float:
    """Run the baseline: post all messages at once, 64 MiB each, and copy the local bytes
    meanwhile."""
    source, target = torch.ones(2, num_copied, dtype=torch.uint8)
    buffer = {
        peer: torch.ones(size, dtype=torch.uint8)
        for peer, size in [*sends.items(), *((~p, s) for p, s in receives.items())]
    }
    dist.barrier()
    start_s = time.perf_counter()
    works = [
        post(buffer[key][at : at + CHUNK_BYTES], peer)
        for post, sizes in ((dist.isend, sends), (dist.irecv, receives))
        for peer, size in sizes.items()
        for key in (peer if post is dist.isend else ~peer,)
        for at in range(0, size, CHUNK_BYTES)
    ]
    target.copy_(source)
    for work in works:
        work.wait()
    dist.barrier()
    return time.perf_counter() - start_s


def between(plan_of_rank: Any) -> tuple[dict[int, int], dict[int, int]]:
    """Return the number of bytes that go to each rank and come from it."""
    sends: dict[int, int] = {}
    receives: dict[int, int] = {}
    for found, transfers in ((sends, plan_of_rank.sends), (receives, plan_of_rank.receives)):
        for transfer in transfers:
            size = 4
            for start, stop in transfer.box:
                size *= stop - start
            found[transfer.peer] = found.get(transfer.peer, 0) + size
    return sends, receives


def compare(
    name: str,
    shapes: Mapping[str, tuple[int, ...]],
    old: tuple[Sequence[int], int],
    new: tuple[Sequence[int], int],
    num_turns: int,
) -> None:
    rank = dist.get_rank()
    before, after, group = laid_out(shapes, *old), laid_out(shapes, *new), dist.group.WORLD
    layouts = exchange({rank: before.manifest}, group)
    where = {r: (r,) for r in old[0]}
    sends, receives = between(
        plan(
            layouts.tensors,
            exchange({rank: after.manifest}, group).tensors,
            World([0] * dist.get_world_size(), where),
            rank,
        )
    )
    ours: list[float] = []
    theirs: list[float] = []
    num_copied = 0
    for turn in range(num_turns + 1):
        theirs_s = plain(sends, receives, num_copied)
        dist.barrier()
        start_s = time.perf_counter()
        held = {rank: dict(before.tensors)} if rank in old[0] else {}
        moved = reshard.reshard(layouts, held, after, group)
        dist.barrier()
        ours_s = time.perf_counter() - start_s
        num_copied = moved.copied_bytes
        if turn:  # the first one pays for new memory
            ours.append(ours_s)
            theirs.append(theirs_s)
    told = torch.tensor([moved.sent_bytes])
    dist.all_reduce(told)
    if rank == 0:
        mib = int(told) / 2**20
        mine, plainly = statistics.median(ours), statistics.median(theirs)
        print(
            f"{name}: {mib:.0f} MiB between ranks in {mine:.3f} s, {mib / mine:.0f} MiB/s; "
            f"plain messages and copies {plainly:.3f} s, {mib / plainly:.0f} MiB/s: "
            f"{plainly / mine:.0%}",
            flush=True,
        )


def rank_main(rank: int, num_ranks: int, store: str, num_bytes: int, num_turns: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo",
        store=dist.FileStore(store, num_ranks),
        rank=rank,
        world_size=num_ranks,
        timeout=timedelta(seconds=120),
    )
    shapes = shapes_of(num_bytes)
    everyone = range(num_ranks)
    most = num_ranks - 1
    for name, old, new in (
        (f"fsdp {most} to {num_ranks}", (range(most), 0), (everyone, 0)),
        (f"fsdp {num_ranks} to {most}", (everyone, 0), (range(most), 0)),
        (f"rows to columns on {num_ranks}", (everyone, 0), (everyone, 1)),
    ):
        compare(name, shapes, old, new, num_turns)
    dist.barrier()
    os._exit(0)


def on_ranks(num_ranks: int, num_bytes: int, num_turns: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        children = []
        for rank in range(num_ranks):
            pid = os.fork()
            if pid == 0:
                try:
                    rank_main(rank, num_ranks, f"{directory}/store", num_bytes, num_turns)
                finally:
                    os._exit(1)
            children.append(pid)
        failed = [pid for pid in children if os.waitpid(pid, 0)[1] != 0]
    if failed:
        raise SystemExit(1)


LIMIT_LOOPBACK = """
ip link set lo up && tc qdisc add dev lo root tbf rate "$1" burst 4mb latency 100ms || exit
shift
exec "$@"
"""


def run_on_link(gbit: float, options: Sequence[str]) -> None:
    """Run this program again in a network namespace with limited bandwidth. Never returns."""
    command = [sys.executable, __file__, "--only", "transfer", *options]
    limited = ["sh", "-c", LIMIT_LOOPBACK, "sh", f"{gbit}gbit", *command]
    os.execvp("unshare", ["unshare", "--map-root-user", "--net", *limited])


# ---------------------------------------------------------------- the plan

NUM_TENSORS = 10_000
NUM_RANKS = 1024


def tensors(distinct: bool) -> dict[str, tuple[int, ...]]:
    """Describe two matrices for each vector. They have twelve sizes, or all sizes differ."""
    return {
        f"{i:05}": (4096 + (i if distinct else i % 12 * 64), 1024)[: 2 if i % 3 else 1]
        for i in range(NUM_TENSORS)
    }


Layouts = dict[str, TensorLayout]


def layouts(
    shapes: Mapping[str, tuple[int, ...]], grid_of: Callable[[tuple[int, ...]], Grid]
) -> Layouts:
    grids = {shape: grid_of(shape) for shape in shapes.values()}
    return {name: TensorLayout("float32", 4, grids[shape]) for name, shape in shapes.items()}


def fsdp(shapes: Mapping[str, tuple[int, ...]], num: int) -> Layouts:
    holders = Holders([[rank] for rank in range(num)])
    return layouts(shapes, lambda s: Grid([Even(s[0], num), *(Even(n, 1) for n in s[1:])], holders))


def tp_dp(shapes: Mapping[str, tuple[int, ...]], num_tp: int, num_dp: int) -> Layouts:
    """Shard the columns of the matrices over tp, and replicate everything else."""
    columns = Holders([range(t, num_tp * num_dp, num_tp) for t in range(num_tp)])
    replicas = whole((1,), range(num_tp * num_dp)).holders
    return layouts(
        shapes,
        lambda s: (
            Grid([Even(s[0], 1), Even(s[1], num_tp)], columns)
            if len(s) == 2
            else Grid([Even(s[0], 1)], replicas)
        ),
    )


def fsdp_tp(shapes: Mapping[str, tuple[int, ...]], num_tp: int, num_dp: int) -> Layouts:
    """Shard the columns of the matrices over tp, and the rows over dp."""
    ranks = range(num_tp * num_dp)
    cells = Holders([[rank] for rank in ranks])
    rows = Holders([ranks[d * num_tp : (d + 1) * num_tp] for d in range(num_dp)])
    return layouts(
        shapes,
        lambda s: (
            Grid([Even(s[0], num_dp), Even(s[1], num_tp)], cells)
            if len(s) == 2
            else Grid([Even(s[0], num_dp)], rows)
        ),
    )


def time_plans() -> None:
    for distinct in (False, True):
        shapes = tensors(distinct)
        for name, old, new, num in (
            ("fsdp 1024 to 1023", fsdp(shapes, 1024), fsdp(shapes, 1023), 1023),
            ("fsdp 1024 to 512", fsdp(shapes, 1024), fsdp(shapes, 512), 512),
            ("tp 8 x dp 128 to tp 4 x dp 255", tp_dp(shapes, 8, 128), tp_dp(shapes, 4, 255), 1020),
            (
                "tp 8 x fsdp 128 to tp 4 x fsdp 255",
                fsdp_tp(shapes, 8, 128),
                fsdp_tp(shapes, 4, 255),
                1020,
            ),
        ):
            lost = NUM_RANKS - num if num > 1000 else 0
            living = [
                rank for rank in range(NUM_RANKS) if rank >= 8 or rank % 2 or rank >= 2 * lost
            ]
            world = World(
                [rank // 8 for rank in range(num)],
                {rank: (index,) for index, rank in enumerate(living[:num])},
            )
            times = []
            for rank in (0, num // 2, num - 1):
                start_s = time.process_time()
                made = plan(old, new, world, rank)
                times.append((time.process_time() - start_s, made))
            slowest_s, made = max(times, key=lambda item: item[0])
            print(
                f"plan, {name}, {NUM_TENSORS} tensors of {len(set(shapes.values()))} shapes: "
                f"{slowest_s:.2f} s, slowest of three ranks: {len(made.sends)} sends, "
                f"{len(made.receives)} receives, {len(made.copies)} copies, {len(made.kept)} kept",
                flush=True,
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1536)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--only", choices=["transfer", "plan"])
    parser.add_argument("--gbit", type=float, help="the transfer, on a link of so many Gbit/s")
    options = parser.parse_args()
    if options.gbit:
        run_on_link(options.gbit, [f"--mib={options.mib}", f"--turns={options.turns}"])
    if options.only != "plan":
        for num_ranks in (2, 4):
            on_ranks(num_ranks, options.mib << 20, options.turns)
    if options.only != "transfer":
        time_plans()


if __name__ == "__main__":
    main()
