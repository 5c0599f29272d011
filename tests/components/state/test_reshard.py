"""Sharded state goes from one layout to another between real ranks, bit for bit."""

import os
import resource
import signal
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)
from torch.multiprocessing.reductions import StorageWeakRef

from resilient.core.state.gather import gather
from resilient.core.state.manifest import Manifest, Placement, entry_of
from resilient.core.state.moving import assembly, reshard
from resilient.core.state.moving.sharding import Layouts, exchange
from resilient.core.state.moving.transfer import Link, Moved
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.parts import Part, as_part
from resilient.core.state.snapshot import local_of
from resilient.errors import CheckpointCorrupt, CheckpointMissing, ConfigError
from tests.components.ranks import run_ranks
from tests.components.state.writing import part_of
from tests.support.waiting import ENDLESS_S

# ---------------------------------------------------------------- two generations in one process

Bits = dict[str, tuple[str, tuple[int, ...], bytes]]


def join(directory: Path, name: str, members: Sequence[int], process: int) -> int | None:
    """Leaves the world before, and joins the one of these processes; gives the rank in it."""
    if dist.is_initialized():
        dist.barrier()  # or one leaves while another still connects to it
        dist.destroy_process_group()
    if process not in members:
        return None
    dist.init_process_group(
        "gloo",
        store=dist.FileStore(str(directory / name), len(members)),
        rank=members.index(process),
        world_size=len(members),
        timeout=timedelta(seconds=ENDLESS_S),  # `run_ranks` keeps the limit
    )
    return members.index(process)


def tensors_of(module: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Tensor]:
    """Parameters, buffers, and each tensor of a parameter's optimizer state."""
    found: dict[str, Tensor] = dict(module.named_parameters(remove_duplicate=False))
    found.update(module.named_buffers(remove_duplicate=False))
    for name, param in module.named_parameters():
        slots = optimizer.state.get(param, {})
        found.update((f"{name}/{key} of adam", value) for key, value in slots.items())
    return found


def layouts_of(tensors: Mapping[str, Tensor], group: Any = None) -> Layouts:
    group = group or dist.group.WORLD
    return exchange({group.rank(): part_of(0, tensors).manifest}, group)


def move(old: Layouts, held: Any, new: Any, group: Any = None, **options: Any) -> Moved:
    return reshard.reshard(old, held, part_of(0, new), group or dist.group.WORLD, **options)


def read_part(model: nn.Module, optimizer: torch.optim.Optimizer, num_stages: int = 1) -> Part:
    objects = ProtectedObjects({"model": model, "adam": optimizer}, sharded=True)
    manifest = Manifest(placement=Placement((num_stages, 1, 1)), aliases=objects.aliases)
    return as_part(objects.read_tensors(), manifest)


def fill(model: nn.Module, held: dict[int, Part]) -> tuple[dict[str, Tensor], Moved]:
    """Give a model and a new optimizer the state of the parts that the ranks hold."""
    optimizer, group, moved = torch.optim.AdamW(model.parameters()), dist.group.WORLD, []
    objects = ProtectedObjects({"model": model, "adam": optimizer}, sharded=True)
    source = gather(bytes([bool(held)]), group).index(b"\1")
    # With this budget, boxes are cut and packed.
    assembly.reshard = lambda *a, **k: moved.append(reshard.reshard(*a, **k, budget_bytes=600))
    world = group, Link.of(group), [0] * group.size()
    assembly.assemble(objects, held, source, *world, lambda: None, print)
    return tensors_of(model, optimizer), moved[0]


def bits(tensors: Mapping[str, Tensor]) -> Bits:
    """The whole tensors; all ranks of a DTensor's mesh call it."""
    found = {}
    for name, tensor in tensors.items():
        full = tensor.detach().resolve_conj()
        full = full.full_tensor() if isinstance(full, DTensor) else full
        data = full.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
        found[name] = (str(full.dtype), tuple(full.shape), data)
    return found


class Net(nn.Module):
    """Sizes that no number of ranks divides, a tensor smaller than the world, a scalar, buffers."""

    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(7, 22)
        self.down = nn.Linear(22, 7, bias=False)
        self.scale = nn.Parameter(torch.rand(2, 3))
        self.register_buffer("count", torch.tensor(41))
        self.register_buffer("mask", torch.tensor([True, False, True]))

    def forward(self, x: Tensor) -> Tensor:
        return self.down(torch.relu(self.up(x)))


def net(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(Net(), Net(), Net())


TP = {f"{i}.up": ColwiseParallel() for i in range(3)} | {
    f"{i}.down": RowwiseParallel() for i in range(3)
}


def plain(seed: int, *sizes: int) -> nn.Module:
    return net(seed)


def fsdp(seed: int, *sizes: int) -> nn.Module:
    """Over one axis, or with replicas over the first of two."""
    names = ("replicas", "shards")[-len(sizes) :]
    mesh = init_device_mesh("cpu", sizes, mesh_dim_names=names)
    model = net(seed)
    for layer in model:
        fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def tp(seed: int, num_dp: int, num_tp: int) -> nn.Module:
    mesh = init_device_mesh("cpu", (num_dp, num_tp), mesh_dim_names=("dp", "tp"))
    return parallelize_module(net(seed), mesh["tp"], TP)


def fsdp_tp(seed: int, num_dp: int, num_tp: int) -> nn.Module:
    mesh = init_device_mesh("cpu", (num_dp, num_tp), mesh_dim_names=("dp", "tp"))
    model = parallelize_module(net(seed), mesh["tp"], TP)
    for layer in model:
        fully_shard(layer, mesh=mesh["dp"])
    return fully_shard(model, mesh=mesh["dp"])


def train(model: nn.Module, num_steps: int = 2) -> torch.optim.Optimizer:
    """AdamW; gradients of its own making, so that nothing depends on how it is parallel."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(num_steps):
        for index, param in enumerate(model.parameters()):
            generator = torch.Generator().manual_seed(100 * step + index)
            grad = torch.randn(param.shape, generator=generator)
            param.grad = distribute_like(grad, param) if isinstance(param, DTensor) else grad
        optimizer.step()
    return optimizer


def distribute_like(full: Tensor, like: DTensor) -> DTensor:
    local = full
    for dim, spans in enumerate(entry_of("grad", like, "parameters").spans):
        local = torch.cat(
            [local.narrow(dim, a, b - a) for a, b in spans] or [local.narrow(dim, 0, 0)], dim
        )
    return DTensor.from_local(
        local.contiguous().clone(),
        like.device_mesh,
        like.placements,
        run_check=False,
        shape=like.shape,
        stride=like.stride(),
    )


Build = Callable[..., nn.Module]


def change(
    process: int,
    directory: Path,
    old: tuple[Build, tuple[int, ...], Sequence[int]],
    new: tuple[Build, tuple[int, ...], Sequence[int]],
    keepers: Mapping[int, int],
) -> tuple[Bits | None, Bits | None]:
    """What the old world had, and what the new one has; None: the process is not in it.

    keepers: dead old rank -> old rank that keeps a copy of its state.
    """
    build, sizes, members = old
    rank = join(directory, "old", members, process)
    before, held, old_state = None, {}, {}
    if rank is not None:
        model = build(1, *sizes)
        state = tensors_of(model, optimizer := train(model))
        before = bits(state)
        part = read_part(model, optimizer, sizes[0] if build is stages else 1)
        told: list[Any] = [None] * len(members)
        dist.all_gather_object(told, part)
        copies = {dead: told[dead] for dead, keeper in keepers.items() if keeper == rank}
        held, old_state = {rank: part, **copies}, state
        snapshot = {name: local_of(tensor).clone() for name, tensor in state.items()}
    build, sizes, members = new
    rank = join(directory, "new", members, process)
    if rank is None:
        return before, None
    state, _ = fill(build(2, *sizes), held)
    for name, tensor in old_state.items():  # the old state is as it was
        assert torch.equal(local_of(tensor), snapshot[name]), name
    return before, bits(state)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "keepers"),
    [
        pytest.param(
            (fsdp, (4,), [0, 1, 2, 3]),
            (fsdp, (3,), [0, 1, 3]),
            {2: 0},
            id="fsdp 4 to 3",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            (fsdp, (3,), [0, 1, 2]),
            (fsdp, (4,), [3, 0, 1, 2]),
            {},
            id="fsdp 3 to 4",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            (fsdp, (4,), [0, 1, 2, 3]),
            (fsdp, (2,), [1, 2]),
            {0: 1, 3: 1},
            id="fsdp 4 to 2",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            (fsdp, (2, 2), [0, 1, 2, 3]),
            (fsdp, (3,), [3, 0, 2]),
            {},
            id="hsdp to fsdp 3",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            (fsdp, (2, 2), [0, 1, 2, 3]),
            (fsdp, (2, 2), [0, 1, 4, 3]),
            {},
            id="hsdp, replaced",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            (tp, (2, 2), [0, 1, 2, 3]), (tp, (3, 1), [0, 1, 2]), {}, id="tp2 dp2 to tp1 dp3"
        ),
        pytest.param(
            (tp, (2, 2), [0, 1, 2, 3]),
            (tp, (1, 2), [1, 2]),
            {},
            id="tp2 dp2 to tp2 dp1",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            (fsdp_tp, (2, 2), [0, 1, 2, 3]), (fsdp_tp, (1, 4), [3, 2, 1, 0]), {}, id="fsdp over tp"
        ),
        pytest.param(
            (fsdp, (3,), [0, 1, 2]),
            (fsdp_tp, (2, 2), [0, 1, 2, 3]),
            {},
            id="fsdp to fsdp over tp",
            marks=pytest.mark.slow,
        ),
        pytest.param((plain, (), [0, 1]), (fsdp, (4,), [0, 2, 1, 3]), {}, id="replicas to fsdp"),
        pytest.param(
            (fsdp, (4,), [0, 1, 2, 3]),
            (plain, (), [0, 1, 2, 3]),
            {},
            id="to replicas",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_another_layout(tmp_path, old, new, keepers) -> None:
    num = max(*old[2], *new[2]) + 1
    results = run_ranks(tmp_path, num, change, tmp_path, old, new, keepers)
    before = [bits for bits, _ in results if bits is not None]
    after = [bits for _, bits in results if bits is not None]
    assert len(before) == len(old[2]) and len(after) == len(new[2])
    expected = before[0]
    assert "1.up.weight/exp_avg_sq of adam" in expected and "2.scale/step of adam" in expected
    for bits_of_rank in [*before, *after]:
        assert bits_of_rank.keys() == expected.keys()
        for name in expected:
            assert bits_of_rank[name] == expected[name], name


# ---------------------------------------------------------------- pipeline stages, ties


def stages(seed: int, *sizes: int) -> nn.Module:
    """Stage `rank % sizes[0]` of three layers, each layer under its own name of the whole model."""
    whole = net(seed)
    num = sizes[0]
    mine = [i for i in range(3) if i * num // 3 == dist.get_rank() % num]
    return nn.ModuleDict({str(i): whole[i] for i in mine})


def pipeline(
    process: int, directory: Path, old: tuple[int, list[int]], new: tuple[int, list[int]]
) -> tuple[Bits | None, Bits | None]:
    return change(process, directory, (stages, old[:1], old[1]), (stages, new[:1], new[1]), {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param((2, [0, 1]), (1, [0, 1]), id="pp2 to pp1"),
        pytest.param((1, [0, 1]), (2, [1, 0]), id="pp1 to pp2"),
        pytest.param((2, [0, 1, 2, 3]), (3, [1, 4, 2]), id="pp2 dp2 to pp3"),
    ],
)
def test_layers_move_to_other_stages_with_their_optimizer_state(tmp_path, old, new) -> None:
    results = run_ranks(tmp_path, max(*old[1], *new[1]) + 1, pipeline, tmp_path, old, new)
    expected: Bits = {}
    for before, _ in results:
        expected.update(before or {})
    assert {name.split(".")[0] for name in expected} == {"0", "1", "2"}
    for rank, process in enumerate(new[1]):
        after = results[process][1]
        mine = {str(i) for i in range(3) if i * new[0] // 3 == rank % new[0]}
        assert after == {n: b for n, b in expected.items() if n.split(".")[0] in mine}


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(50, 8)
        self.head = nn.Linear(8, 50, bias=False)
        self.head.weight = self.embed.weight


def tied(rank: int) -> None:
    """Rank 0 has it; a newcomer gets it once, tied; then it is untied over two stages."""
    torch.manual_seed(rank)
    model = Tied()
    optimizer = train(model)
    state = tensors_of(model, optimizer)
    assert "head.weight" in state and "head.weight/step of adam" not in state
    part = read_part(model, optimizer)
    assert len(part.tensors) == len(KEYS) and not any("head" in name for name in part.tensors)
    state, moved = fill(model, {} if rank else {0: part})
    once = sum(t.nbytes for name, t in state.items() if name != "head.weight")
    assert (moved.sent_bytes, moved.received_bytes) == ((once, 0) if rank == 0 else (0, once))
    dist.broadcast(full := model.embed.weight.detach().clone(), 0)
    assert torch.equal(full, model.embed.weight)

    stage = nn.ModuleDict({"head": nn.Linear(8, 50, bias=False)} if rank else {})
    if not rank:
        stage["embed"] = nn.Embedding(50, 8)
    split, _ = fill(stage, {} if rank else {0: part})
    assert set(split) == {f"{('embed', 'head')[rank]}.weight{k}" for k in KEYS}
    for key in KEYS:
        got = split[f"{('embed', 'head')[rank]}.weight{key}"]
        assert torch.equal(got, state[f"embed.weight{key}"])


KEYS = ("", "/exp_avg of adam", "/exp_avg_sq of adam", "/step of adam")


def test_a_tied_weight_moves_once_and_can_be_untied(tmp_path) -> None:
    run_ranks(tmp_path, 2, tied)


# ---------------------------------------------------------------- kinds of tensors


def odd(seed: int) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    found: dict[str, Tensor] = {}
    for dtype in (
        torch.float64,
        torch.float16,
        torch.bfloat16,
        torch.int64,
        torch.int8,
        torch.bool,
        torch.complex64,
    ):
        for shape in [(), (0,), (3, 0, 2), (1,), (7,), (5, 3), (2, 3, 4), (200, 33)]:
            raw = torch.randint(0, 256, (*shape, dtype.itemsize), generator=generator)
            raw = (raw % 2 if dtype == torch.bool else raw).to(torch.uint8)
            found[f"{dtype}{shape}"] = raw.view(dtype).reshape(shape)  # NaNs of all kinds too
    found["channels last"] = torch.randn(2, 3, 4, 5, generator=generator).to(
        memory_format=torch.channels_last
    )
    found["transposed"] = torch.randn(70, 60, generator=generator).t()
    found["a slice"] = torch.randn(50, 40, generator=generator)[3:40, ::2]
    found["conjugate"] = torch.randn(4, dtype=torch.complex64, generator=generator).conj()
    found["long"] = torch.randn(50_000, generator=generator)
    return found


def sharded(full: Mapping[str, Tensor], mesh: Any) -> dict[str, Tensor]:
    """Over dim 0, or dim 1 where there is one and the name is of odd length."""
    found: dict[str, Tensor] = {}
    for name, tensor in full.items():
        dims = list(range(tensor.ndim))
        placement = Shard(dims[len(name) % 2 % len(dims)]) if dims else Replicate()
        found[name] = distribute_tensor(
            tensor.resolve_conj().clone(), mesh, [placement], src_data_rank=None
        )
    return found


def kinds(rank: int, budget_bytes: int) -> None:
    # With the tiny budget, the largest tensors would only add tens of thousands of equal messages.
    full = {name: its for name, its in odd(3).items() if its.numel() <= 5 * budget_bytes}
    mesh = init_device_mesh("cpu", (3,))
    for old in (full, sharded(full, mesh)):
        layouts = layouts_of(old)
        for new in (
            {name: torch.zeros_like(t) for name, t in full.items()},  # strides kept
            sharded({name: torch.zeros_like(t) for name, t in full.items()}, mesh),
        ):
            held = {} if rank == 2 and old is full else {rank: dict(old)}
            move(layouts, held, new, budget_bytes=budget_bytes)
            assert bits(new) == bits(full)


@pytest.mark.slow
@pytest.mark.parametrize("budget_bytes", [64 << 20, 10_000, 500])
def test_every_kind_of_tensor(tmp_path, budget_bytes) -> None:
    run_ranks(tmp_path, 3, kinds, budget_bytes)


def converted(rank: int) -> None:
    mesh = init_device_mesh("cpu", (3,))
    full = {"w": torch.randn(10, 4, generator=torch.Generator().manual_seed(0)).bfloat16()}
    full["c"] = torch.arange(7)
    old = sharded(full, mesh)
    new = {
        "w": distribute_tensor(torch.zeros(10, 4), mesh, [Shard(1)], src_data_rank=None),
        "c": torch.zeros(7, dtype=torch.int32),
    }
    moved = move(layouts_of(old), {rank: dict(old)}, new)
    assert moved.received_bytes < 10 * 4 * 2 + 7 * 8  # as it was, and not as it is
    assert torch.equal(new["w"].full_tensor(), full["w"].float())
    assert torch.equal(new["c"], torch.arange(7, dtype=torch.int32))


def test_another_dtype_is_converted_at_the_receiver(tmp_path) -> None:
    run_ranks(tmp_path, 3, converted)


def nothing(rank: int) -> None:
    mesh = init_device_mesh("cpu", (3,))
    state = sharded(odd(1), mesh)
    layouts = layouts_of(state)
    moved = move(layouts, {rank: dict(state)}, state)
    assert moved[:3] == (0, 0, 0)
    other = sharded(odd(2), mesh)
    moved = move(layouts, {rank: dict(state)}, other)
    assert moved.sent_bytes == moved.received_bytes == 0 < moved.copied_bytes
    assert bits(other) == bits(state)


@pytest.mark.slow
def test_what_stays_as_it_was_is_not_moved(tmp_path) -> None:
    run_ranks(tmp_path, 3, nothing)


def with_progress(progress: Callable[[], None]) -> Link:
    return Link.of(dist.group.WORLD)._replace(progress=progress)


def in_place(rank: int, fails: bool) -> None:
    """The new tensors lie in the memory of the old ones: rank 1 gets what is to come before what it
    has. It may fail when that has arrived."""
    memory = torch.arange(60.0) + 100 * rank
    half = {"w": DTensor.from_local(memory[:30], init_device_mesh("cpu", (2,)), [Shard(0)])}
    before, old_bits = bits(half), memory.clone()
    layouts = layouts_of(half)
    new = {"w": memory}

    def progress() -> None:
        if fails and rank == 1:
            raise InterruptedError

    try:
        move(layouts, {rank: dict(half)}, new, link=with_progress(progress))
    except InterruptedError, RuntimeError:
        assert fails and torch.equal(memory, old_bits)
    else:
        assert not fails and bits(new) == before


@pytest.mark.parametrize("fails", [False, True])
def test_memory_of_the_old_state_is_written_at_the_end(tmp_path, fails) -> None:
    run_ranks(tmp_path, 2, in_place, fails)


def in_a_group(rank: int) -> None:
    """Of ranks 3, 1 and 2 only, which are 0, 1 and 2 in it; the mesh has the world's ranks."""
    members = [3, 1, 2]
    group = dist.new_group(members, sort_ranks=False)
    mesh = DeviceMesh("cpu", members)
    full = {"w": torch.arange(50.0).reshape(10, 5)}
    old, of_all = sharded(full, mesh), {"w": torch.zeros(10, 5)}
    move(layouts_of(old), {rank: dict(old)}, of_all)  # rank 0 has a DTensor without any box
    assert torch.equal(of_all["w"], full["w"])
    if rank not in members:
        return
    new = {"w": torch.zeros(10, 5)}
    move(
        layouts_of(old, group),
        {members.index(rank): dict(old)},
        new,
        group,
        nodes=members,
    )
    assert torch.equal(new["w"], full["w"])


def test_in_a_group_of_some_ranks(tmp_path) -> None:
    run_ranks(tmp_path, 4, in_a_group)


# ---------------------------------------------------------------- entries


def described(rank: int) -> None:
    """Against DTensor's own local tensors, and DCP's offsets, for sizes that nothing divides."""
    mesh = init_device_mesh("cpu", (2, 3), mesh_dim_names=("a", "b"))
    for size in (0, 1, 2, 5, 6, 7, 13):
        for first in (Replicate(), Shard(0), Shard(1)):
            for second in (Replicate(), Shard(0), Shard(1)):
                full = torch.arange(size * 4.0).reshape(size, 4)
                tensor = distribute_tensor(full, mesh, [first, second], src_data_rank=None)
                grid = layouts_of({"w": tensor}).tensors["w"].grid
                check_spans(full, tensor, grid.spans_of(rank))
                shape, offset = compute_local_shape_and_global_offset(
                    tensor.shape, mesh, tensor.placements
                )
                assert all(
                    (spans[0][0], sum(b - a for a, b in spans)) == (offset[d], shape[d])
                    for d, spans in enumerate(grid.spans_of(rank))
                    if spans
                )
    with pytest.raises(ConfigError, match=r"w .*P\(sum\)"):
        entry_of("w", DTensor.from_local(torch.ones(3), mesh["a"], [Partial()]), "parameters")
    for size in (5, 6, 7, 13):
        model = parallelize_module(
            nn.Sequential(nn.Linear(3, size)), mesh["b"], {"0": ColwiseParallel()}
        )
        with torch.no_grad():
            full = torch.arange(size * 3.0).reshape(size, 3)
            model[0].weight.copy_(distribute_tensor(full, mesh["b"], [Shard(0)]))
        fully_shard(model, mesh=mesh["a"])
        tensor = model[0].weight
        assert "_StridedShard" in str(type(tensor.placements[0]))
        grid = layouts_of({"w": tensor}).tensors["w"].grid
        check_spans(full, tensor, grid.spans_of(rank))


def check_spans(full: Tensor, tensor: Tensor, all_spans: Any) -> None:
    assert entry_of("w", tensor, "parameters").spans == all_spans or not local_of(tensor).numel()
    for dim, spans in enumerate(all_spans):
        rows = [full.narrow(dim, a, b - a) for a, b in spans] or [full.narrow(dim, 0, 0)]
        full = torch.cat(rows, dim)
    local = local_of(tensor)
    assert torch.equal(full, local) or full.numel() == local.numel() == 0


@pytest.mark.slow
def test_entries_say_what_dtensor_does(tmp_path) -> None:
    run_ranks(tmp_path, 6, described)


# ---------------------------------------------------------------- what is refused


def refused(rank: int, case: str) -> str:
    mesh = init_device_mesh("cpu", (2,))
    zeros = torch.zeros(6, 2)
    old: dict[str, Tensor] = {"a.w": zeros, "b.w": distribute_tensor(zeros, mesh, [Shard(0)])}
    new = {name: torch.ones(6, 2) for name in old}
    held = {rank: dict(old)}
    layouts = layouts_of(old)
    if case == "names":
        new["c.w"] = new.pop("a.w")
    elif case == "shape" or (case == "shapes differ" and rank):
        new["a.w"] = torch.ones(6, 3)
    elif case == "missing" and rank:
        held = {}
    try:
        move(layouts, held, new)
    except (ConfigError, CheckpointMissing, CheckpointCorrupt) as error:
        assert torch.equal(old["a.w"], zeros)
        return f"{type(error).__name__}: {error}"
    return "nothing"


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        (
            "names",
            "ConfigError: the model or its optimizer has other tensors than the state that "
            "is to be resharded: new: c.w; gone: a.w; build the same model, under the same names",
        ),
        (
            "shape",
            "ConfigError: a.w was of shape (6, 2) and is now of shape (6, 3): build the same model",
        ),
        (
            "shapes differ",
            "ConfigError: a.w is float32 of shape (6, 2) on some ranks and float32 "
            "of shape (6, 3) on others",
        ),
        ("missing", "CheckpointMissing: no remaining rank has b.w[3:6, 0:2], which rank 0 needs"),
    ],
)
def test_what_cannot_be_is_said_on_every_rank(tmp_path, case, expected) -> None:
    assert run_ranks(tmp_path, 2, refused, case) == [expected] * 2


# ---------------------------------------------------------------- in the middle


def bounded(rank: int) -> int:
    """160 MB go over; beside the state itself no more than the budget, and what torch keeps."""
    mesh = init_device_mesh("cpu", (2,))
    num = 10_000_000
    old: dict[str, Tensor] = {
        str(i): DTensor.from_local(torch.full((num // 2, 2), float(i)), mesh, [Shard(0)])
        for i in range(4)
    }
    new: dict[str, Tensor] = {
        str(i): DTensor.from_local(torch.ones(num, 1), mesh, [Shard(1)]) for i in range(4)
    }
    layouts = layouts_of(old)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    moved = move(layouts, {rank: dict(old)}, new, budget_bytes=8 << 20)
    grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    assert moved.received_bytes == 4 * num // 2 * 4
    for name, tensor in new.items():
        assert torch.all(local_of(tensor) == float(name))
    return grown >> 10


@pytest.mark.slow
def test_memory_is_bounded(tmp_path) -> None:
    for grown in run_ranks(tmp_path, 2, bounded):
        assert grown < 8 + 30, f"grew by {grown} MiB"


def one_part_at_a_time(rank: int) -> float:
    """Return the most memory that the old and the new part have had together, in parts."""
    mesh, num = init_device_mesh("cpu", (2,)), 16
    old, new = {}, {}
    for i in range(num):
        old[f"{i:02}"] = DTensor.from_local(torch.full((512, 1024), float(i)), mesh, [Shard(0)])
        new[f"{i:02}"] = DTensor.from_local(torch.empty(1024, 512), mesh, [Shard(1)])
        local_of(new[f"{i:02}"]).untyped_storage().resize_(0)
    olds = [StorageWeakRef(local_of(its).untyped_storage()) for its in old.values()]
    counts = []

    def count() -> None:
        filled = [bool(local_of(its).untyped_storage().nbytes()) for its in new.values()]
        counts.append(sum(filled) + sum(not its.expired() for its in olds))

    held, link = {rank: old}, with_progress(count)
    move(layouts_of(old), held, new, budget_bytes=2 << 20, link=link)
    assert all((local_of(its) == int(name)).all() for name, its in new.items())
    assert all(its.expired() for its in olds)
    return max(counts) / num


def test_old_tensors_are_freed_while_new_ones_are_filled(tmp_path) -> None:
    assert max(run_ranks(tmp_path, 2, one_part_at_a_time)) <= 1.125


def dies(rank: int) -> tuple[bool, str]:
    """Rank 1 is killed after some messages; the others keep what they had."""
    mesh = init_device_mesh("cpu", (3,))
    full = {str(i): torch.full((3000, 100), float(i)) for i in range(8)}
    old = sharded(full, mesh)
    snapshot = {name: local_of(t).clone() for name, t in old.items()}
    new = {name: torch.zeros_like(t) for name, t in full.items()}
    layouts = layouts_of(old)
    count = 0

    def progress() -> None:
        nonlocal count
        count += 1
        if rank == 1 and count == 5:
            os.kill(os.getpid(), signal.SIGKILL)

    try:
        move(
            layouts,
            {rank: dict(old)},
            new,
            budget_bytes=1 << 20,
            link=with_progress(progress),
        )
    except RuntimeError as error:
        same = all(torch.equal(local_of(t), snapshot[name]) for name, t in old.items())
        return same, str(error)
    return False, "it came to its end"


def test_a_death_in_the_middle_leaves_the_old_state(tmp_path) -> None:
    first, killed, last = run_ranks(tmp_path, 3, dies)
    assert killed == -signal.SIGKILL
    assert first[0] and last[0], (first, last)
