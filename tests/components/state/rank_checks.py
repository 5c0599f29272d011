"""What the ranks of test_transfer do; each function is one test's body, on every rank."""

import os
import resource
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from msgspec.structs import replace
from torch import nn

from resilient.core import system_calls
from resilient.core.protocol.model import ResumeKind, ResumePoint, StateCopy, Version
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state import watch
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.disk import checkpoint_reader, checkpoint_retention, checkpoint_writer
from resilient.core.state.encoding import encode
from resilient.core.state.manifest import Metadata
from resilient.core.state.moving import direct, restore, transfer
from resilient.core.state.moving import reshard_plan as core_reshard
from resilient.core.state.moving.restore import Restoration
from resilient.core.state.moving.routes import Route
from resilient.core.state.moving.transfer import Link, copy_parts
from resilient.core.state.parts import as_part
from resilient.core.state.protect import Protected
from resilient.core.state.small_state.record import record_of
from resilient.core.state.snapshot import StateSnapshot
from resilient.core.state.training import resumption
from resilient.core.state.training.replicas import Replicas
from resilient.core.torch_private import gloo
from resilient.errors import ConfigError, Interrupted
from tests.components.state.passes import Passes
from tests.components.state.writing import (
    checkpoint_step,
    part_of,
    persist,
    with_disk,
)
from tests.support.waiting import ENDLESS_S, wait_at_gate

DTYPES = [
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.int8,
    torch.uint8,
    torch.bool,
    torch.complex64,
    torch.complex128,  # safetensors has no name for it
]


def _odd_tensors() -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(3)
    tensors = {}
    for dtype in DTYPES:
        for shape in [(), (0,), (3, 0, 2), (1,), (7,), (5, 3), (2, 3, 4)]:
            raw = torch.randint(0, 256, (*shape, 16), generator=generator).to(torch.uint8)
            flat = raw.reshape(-1)[: raw.numel() // 16 * dtype.itemsize].clone()
            if dtype == torch.bool:
                flat = flat % 2
            tensors[f"{dtype}{shape}"] = flat.view(dtype).reshape(shape)  # NaNs of all kinds too
    tensors["channels last"] = torch.randn(2, 3, 4, 5, generator=generator).to(
        memory_format=torch.channels_last
    )
    tensors["transposed"] = torch.randn(700, 600, generator=generator).t()
    tensors["a slice"] = torch.randn(50, 40, generator=generator)[3:40, ::2]
    tensors["conjugate"] = torch.randn(4, dtype=torch.complex64, generator=generator).conj()
    tensors["long"] = torch.randn(500_000, generator=generator)
    return tensors


def _bits(tensor: torch.Tensor) -> bytes:
    flat = tensor.detach().resolve_conj().contiguous().reshape(-1)
    return bytes(flat.view(torch.uint8).numpy())


def every_kind_of_tensor(rank: int, world_size: int, directory: Path) -> None:
    """Two holders, five receivers, pieces of 100 kB: each tensor arrives bit by bit."""
    core_reshard.PIECE_BYTES, transfer.ALONE_BYTES = 100_000, 10_000
    transfer.MIN_READ_BYTES = transfer.READ_BYTES = 50_000
    senders, receivers = [1, 4], [0, 2, 3, 5, 6]
    routes = {0: Route(senders, receivers)}
    tensors = _odd_tensors()
    progress = []
    link = Link.of(dist.group.WORLD)._replace(progress=lambda: progress.append(1))
    if rank in senders:
        buffers = {"own": torch.full((100_000,), float(rank))}
        snapshot = StateSnapshot(5, Metadata({"cursor": {"consumed": rank}}), tensors, buffers)
        copy_parts({0: as_part(snapshot)}, routes, link)
    else:
        memory = {key: torch.empty_like(t) for key, t in tensors.items()}  # strides kept
        memory["own"] = torch.empty(100_000)
        snapshot = copy_parts({}, routes, link, lambda key, _: memory[key])[0].snapshot()
        assert snapshot.step == 5 and snapshot.metadata.objects == {"cursor": {"consumed": 1}}
        assert (snapshot.buffers["own"] == 1).all(), "buffers may differ, and must not be mixed"
        for key, tensor in tensors.items():
            got = snapshot.parameters[key]
            assert got is memory[key]
            assert got.dtype == tensor.dtype and got.shape == tensor.shape, key
            assert _bits(got) == _bits(tensor), key
    assert len(progress) > 30


def memory_is_bounded(rank: int, world_size: int, directory: Path) -> None:
    """400 MB go over; beside the state itself no more than a few chunks are used."""
    num = 25_000_000
    state = {str(i): torch.full((num,), float(i)) for i in range(4)}
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    routes, link = {0: Route([0], [1, 2])}, Link.of(dist.group.WORLD)
    if rank == 0:
        copy_parts({0: part_of(1, state)}, routes, link)
    else:
        for tensor in state.values():
            tensor.zero_()
        snapshot = copy_parts({}, routes, link, lambda key, _: state[key])[0].snapshot()
        assert all(torch.all(snapshot.parameters[str(i)] == i) for i in range(4))
    grown = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024
    assert grown < 64 + 60, f"grew by {grown:.0f} MiB"


# ---------------------------------------------------------------- through Protected


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a = nn.Linear(6, 8)
        self.norm = nn.BatchNorm1d(8)
        self.b = nn.Linear(8, 6, bias=False)
        self.tied = nn.Linear(8, 6, bias=False)
        self.tied.weight = self.b.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = F.dropout(self.norm(self.a(x)), 0.3)
        return self.b(x) + self.tied(x)


def _build() -> dict:
    model = Net()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 30)
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def _step(
    objects: dict, protected: Protected, step: int, world_size: int, commit=True, steps=True
) -> None:
    objects["optimizer"].zero_grad()
    x = torch.randn(4, 6)  # of the rank's own generators
    objects["model"](x).square().mean().backward()
    for param in objects["model"].parameters():
        dist.all_reduce(param.grad)
        param.grad /= world_size
    for buffer in objects["model"].buffers():
        dist.broadcast(buffer, 0)
    if not steps:
        return
    objects["optimizer"].step()
    objects["scheduler"].step()
    if commit:
        checkpoint_step(protected, step)


def _bits_of(objects: dict) -> bytes:
    tensors = [*objects["model"].parameters(), *objects["model"].buffers()]
    for state in objects["optimizer"].state_dict()["state"].values():
        tensors += state.values()
    rate = objects["optimizer"].param_groups[0]["lr"]
    return b"".join(map(_bits, tensors)) + repr((rate, objects["scheduler"].state_dict())).encode()


def _assert_equal_on_all_ranks(objects: dict) -> None:
    found: list = [None] * dist.get_world_size()
    dist.all_gather_object(found, _bits_of(objects))
    assert all(other == found[0] for other in found)


def _on_node(memory: NodeMemory) -> Protected:
    """Return the state of a process whose node keeps its records, but no memory checkpoints."""
    return Protected(memory_checkpoints=MemoryCheckpoints(memory, 0, print))


def _enter(
    protected: Protected,
    resume_point: ResumePoint,
    rank: int,
    world_size: int,
    generation: int = -1,
) -> dict:
    objects = _build()
    if resume_point.kind is ResumeKind.INITIAL:
        for param in objects["model"].parameters():  # as the constructor of DDP does
            dist.broadcast(param.detach(), 0)
    step = protected.protect(
        objects,
        resume_point=resume_point,
        rank=rank,
        world_size=world_size,
        group=dist.group.WORLD,
        generation=generation,
    )
    assert step == resume_point.step
    return objects


def joiners_become_twins(rank: int, world_size: int, directory: Path) -> None:
    """Ranks 0 and 2 lose everything after step 3, as replaced processes would. Rank 2 has made
    a further step. All go on, and end as the ranks of an unbroken run do."""

    def unbroken() -> bytes:
        torch.manual_seed(100 + rank)
        protected = Protected()
        objects = _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size)
        for step in range(1, 8):
            _step(objects, protected, step, world_size)
        return _bits_of(objects) + bytes(torch.get_rng_state().numpy())

    expected = unbroken()
    torch.manual_seed(100 + rank)
    memory = NodeMemory.create()
    protected = _on_node(memory)
    objects = _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size)
    for step in range(1, 4):
        _step(objects, protected, step, world_size)
    _step(objects, protected, 4, world_size, steps=rank == 2)
    if rank in (0, 2):
        torch.manual_seed(5)
        protected = _on_node(memory)
    else:
        assert protected.state_copies() == (StateCopy(3, "live"),)
    objects = _enter(protected, ResumePoint.in_memory(3, (1, 3)), rank, world_size)
    _assert_equal_on_all_ranks(objects)
    assert objects["model"].tied.weight is objects["model"].b.weight
    for step in range(4, 8):
        _step(objects, protected, step, world_size)
    _assert_equal_on_all_ranks(objects)
    assert _bits_of(objects) + bytes(torch.get_rng_state().numpy()) == expected
    memory.close()


def ahead_by_one(rank: int, world_size: int, directory: Path) -> None:
    """Only rank 0 has committed step 3. It returns to the others, with its own generators."""
    torch.manual_seed(rank)
    protected = Protected()
    objects = _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size)
    for step in range(1, 3):
        _step(objects, protected, step, world_size)
    state = torch.get_rng_state()
    _step(objects, protected, 3, world_size, steps=rank == 0)
    assert protected.state_copies()[0] == StateCopy(3 if rank == 0 else 2, "live")
    torch.manual_seed(1)
    objects = _enter(protected, ResumePoint.in_memory(2, (1, 2)), rank, world_size)
    assert torch.equal(torch.get_rng_state(), state)
    _assert_equal_on_all_ranks(objects)
    assert protected.state_copies()[0] == StateCopy(2, "live")


def interrupted_in_the_first_collective(rank: int, world_size: int, directory: Path) -> None:
    """Others may hold step 0 by then; this rank receives it, and nobody has its random numbers."""
    beginning = ResumePoint(ResumeKind.INITIAL, 0)
    for victim, is_replaced in product(range(2), (False, True)):
        memory = NodeMemory.create()
        protected, objects = _on_node(memory), _build()
        torch.manual_seed(5 + rank)
        expected = torch.rand(3)
        torch.manual_seed(5 + rank)
        if rank == victim:
            place = {"rank": rank, "world_size": 2, "group": dist.group.WORLD}
            severed = patch.object(resumption, "with_owners", side_effect=RuntimeError("severed"))
            with severed, pytest.raises(RuntimeError, match="severed"):
                protected.protect(objects, resume_point=beginning, **place)
            assert protected.state_copies() == ()
        else:
            protected.protect(objects, resume_point=beginning, rank=rank, world_size=2)
        torch.manual_seed(99)
        again = _on_node(memory) if rank == victim and is_replaced else protected
        _enter(again, ResumePoint.in_memory(0, (1 - victim,)), rank, 2)
        assert torch.equal(torch.rand(3), expected)
        memory.close()


def records_follow_their_ranks(rank: int, world_size: int, directory: Path) -> None:
    """The processes change places. Each rank goes on with the random numbers of its place."""
    torch.manual_seed(rank)
    protected = Protected()
    objects = _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size)
    _step(objects, protected, 1, world_size)
    states: list = [None] * world_size
    dist.all_gather_object(states, torch.get_rng_state())
    protected.state_copies()
    group = dist.new_group([1, 0], sort_ranks=False)
    place = {"rank": 1 - rank, "world_size": 2, "group": group}
    protected.protect(_build(), resume_point=ResumePoint.in_memory(1, (0, 1)), **place)
    assert torch.equal(torch.get_rng_state(), states[1 - rank])


def gets_its_newest_record(rank: int, world_size: int) -> bool:
    """Rank 1 has crashed, and exchanges places with rank 2. A donor has given its records to
    rank 0. The new process of rank 2 finds only an old record of this rank."""
    torch.manual_seed(rank)
    protected = Protected()
    objects = _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size, generation=0)
    old = encode(replace(record_of(protected.records.find(Version(0))), generation=-1))
    _step(objects, protected, 1, world_size)
    found: list = [None] * world_size
    dist.all_gather_object(found, (torch.get_rng_state(), old, protected.records.find(Version(1))))
    protected.state_copies()
    if rank == 0:
        protected.records.borrowed = [(1, found[1][1]), (1, found[1][2])]
    elif rank == 1:
        protected = Protected()
        protected.records.in_process[Version(1)] = record_of(found[2][1])
    group, new_rank = dist.new_group([0, 2, 1], sort_ranks=False), [0, 2, 1][rank]
    place = {"rank": new_rank, "world_size": 3, "group": group}
    protected.protect(_build(), resume_point=ResumePoint.in_memory(1, (0, 1)), **place)
    assert protected.records.borrowed == []
    dist.barrier()
    return torch.equal(torch.get_rng_state(), found[new_rank][0])


def other_model_at_a_joiner(rank: int, world_size: int, directory: Path) -> None:
    """A ConfigError that names the tensor, on the rank whose model differs, and intact state."""
    protected = Protected()
    _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size)
    if rank == 0:
        # The other rank will take part in nothing after the transfer.
        Protected._settle_records = Restoration.restore_rank = lambda *arguments: None
        Replicas.check_restored = lambda *arguments: None
        _enter(protected, ResumePoint.in_memory(0, (0,)), rank, world_size)
        return
    model = Net()
    model.a = nn.Linear(6, 9)
    optimizer = torch.optim.AdamW(model.parameters())
    try:
        Protected().protect(
            _build() | {"model": model, "optimizer": optimizer},
            resume_point=ResumePoint.in_memory(0, (0,)),
            rank=rank,
            world_size=world_size,
            group=dist.group.WORLD,
        )
    except ConfigError as error:
        assert "model.a.weight" in str(error)
        # what is on its way is taken, so that the group can be left in order
        dist.recv(torch.empty(4096, dtype=torch.uint8), 0)
    else:
        raise AssertionError("a model of another shape was accepted")


def a_survivor_only_sends(
    rank: int, world_size: int, directory: Path, *, may_read: bool = True
) -> None:
    """Ranks 0 and 1 give half of the state each. Torch makes no other pass over it, and the watch
    reads it only to look for writes of the script: in its set-up, and before its batches."""

    def enter(protected: Protected, model: nn.Module, resume_point: ResumePoint) -> dict:
        objects = {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}
        place = {"rank": rank, "world_size": world_size, "group": dist.group.WORLD}
        protected.protect(objects, resume_point=resume_point, handled=["generators"], **place)
        return objects

    core_reshard.PIECE_BYTES = transfer.ALONE_BYTES = 1 << 16
    torch.manual_seed(0)
    protected, model = Protected(), nn.Linear(512, 512, bias=False)
    optimizer = enter(protected, model, ResumePoint(ResumeKind.INITIAL, 0))["optimizer"]
    for step in range(1, 6):
        model.weight.grad = torch.ones(512, 512)
        optimizer.step()
        optimizer.zero_grad()
        checkpoint_step(protected, step)
    expected = [_bits(its.clone()) for its in protected.live.tensors().values()]
    protected.state_copies()
    if rank == 2:
        protected, model = Protected(), nn.Linear(512, 512, bias=False)
    moved, carry_out = [], transfer.carry_out
    transfer.carry_out = lambda *args: moved.append(carry_out(*args))
    hashing = patch.object(watch, "hashes_at", wraps=watch.hashes_at)
    with Passes(model.weight.nbytes) as passes, hashing as hashes_at:
        enter(protected, model, ResumePoint.in_memory(5, (0, 1)))
        protected.replay.expect_repetition(is_unknown=False)
        protected.replay.watch_writes()
        protected.replay.rewind_modules()
        protected.replay.begin_batches()
    assert [_bits(its) for its in protected.live.tensors().values()] == expected
    ((sent, received, copied),) = (its[:3] for its in moved)
    wanted = (0, 0, 0) if may_read else (0, 3, 0) if rank == 2 else (1.5, 0, 0)  # through gloo
    shares = [its / model.weight.nbytes for its in (sent, received, copied)]
    assert shares == pytest.approx(wanted, abs=0.07)
    # The watch reads with xxhash, so torch sees only its checksums, and the step counter.
    assert passes.num_read < 0.05 and passes.num_written < 0.01
    assert passes.num_allocated == pytest.approx(2 * (rank == 2), abs=0.05)
    num_hashed = sum(sum(call.args[1]) for call in hashes_at.call_args_list)
    assert num_hashed / (3 * model.weight.nbytes) == pytest.approx(2 - (rank == 2), abs=0.01)


def gloo_serves_if_the_kernel_refuses(rank: int, world_size: int, directory: Path) -> None:
    with patch.object(system_calls, "process_vm_readv", side_effect=PermissionError):
        a_survivor_only_sends(rank, world_size, directory, may_read=False)


def gloo_serves_another_container(rank: int, world_size: int, directory: Path) -> None:
    """The process id of each sender belongs to the receiver, which has other values there."""
    pids: list[Any] = [None] * world_size
    dist.all_gather_object(pids, os.getpid())
    with patch.object(direct, "os", SimpleNamespace(getpid=lambda: pids[2], readlink=os.readlink)):
        a_survivor_only_sends(rank, world_size, directory, may_read=False)


def a_wrong_transfer_is_noticed(rank: int, world_size: int, directory: Path) -> None:
    """The receiver compares its tensors with the checksums that the sender took at the commit."""
    protected = Protected()
    objects = _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size)
    _step(objects, protected, 1, world_size)
    protected.state_copies()
    protected = Protected() if rank else protected

    def with_wrong_weight(*args: Any) -> dict:
        for part in (received := copy_parts(*args)).values():
            part.tensors["model.a.weight"][0, 0] += 1
        return received

    with patch.object(restore, "copy_parts", with_wrong_weight):
        objects, group = _build(), dist.group.WORLD
        place = {"rank": rank, "world_size": world_size, "group": group, "handled": ["generators"]}
        protected.protect(objects, resume_point=ResumePoint.in_memory(1, (0,)), **place)
    assert protected.live.checkpoint.written() == ({"model.a.weight"} if rank else set())


def generators_come_late(rank: int, world_size: int, directory: Path) -> None:
    """Rank 1 stops in the middle of leaving its generators, twice at once: one goes on when all
    but them is written, the other when the checkpoint is published and what was left is removed."""
    checkpoint_writer.STALE_TIMEOUT_S = checkpoint_writer.RANKS_TIMEOUT_S = ENDLESS_S
    notes: list[str] = []
    target = directory / "checkpoints"
    final = target / "step-00000002"
    protected = with_disk(target, note=notes.append)
    objects = _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size)
    own = target / ".rank-step-00000002-00001"
    began: list[Any] = []
    in_place = os.replace

    def late(source: Any, place: Any) -> None:
        if place == own:
            began.append(place)
            if len(began) == 1:
                wait_at_gate(
                    lambda: list(target.glob(".pending-*/metadata/shard-*"))
                )  # rank 0 writes its part
                assert not final.exists(), "published without rank 1"
            else:
                wait_at_gate(lambda: final.exists() and not own.exists())  # rank 0 publishes
        in_place(source, place)

    os.replace = late
    for step in (1, 2):
        _step(objects, protected, step, world_size)
    objects["optimizer"].zero_grad()
    mine = protected.records.find(Version(2))
    persist(protected, target)
    wait_at_gate(lambda: rank != 1 or began)  # the thread that writes begins
    protected.state_copies()
    everyones: list[Any] = [None] * world_size
    dist.all_gather_object(everyones, (mine, notes))
    assert [said for _, said in everyones] == [[]] * world_size
    if rank == 0:
        assert checkpoint_reader.newest_complete(target) == 2
        for other, (rng, _) in enumerate(everyones):
            assert checkpoint_reader.load_record(target, 2, other) == rng
        checkpoint_retention.prune(target, 2)
        assert os.listdir(target) == ["step-00000002"]


def a_source_dies_in_the_middle(rank: int, world_size: int, directory: Path) -> None:
    """The receiver's call raises, it holds nothing, and can be given the state afterwards."""
    protected = Protected()
    big, transfer.READ_BYTES = nn.Linear(6000, 6000), 1 << 20
    group = dist.new_group([0, 1])
    objects = {"model": big}
    if rank == 0:
        protected.protect(
            objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1
        )

        class Gone(Exception):
            pass

        calls = []

        def progress() -> None:
            calls.append(1)
            if len(calls) == 2:
                raise Gone

        protected.context.progress = progress  # type: ignore[method-assign]
        try:
            protected.protect(
                objects,
                resume_point=ResumePoint.in_memory(0, (0,)),
                rank=0,
                world_size=2,
                group=group,
            )
        except Gone:
            pass
        assert protected.state_copies() == (StateCopy(0, "live"),), "a keeper stays one"
        dist.destroy_process_group(group)
        del group
        (directory / "aborted").touch()
    else:
        gloo.leave_lost_operations((directory / "aborted").exists, in_all_waits=False)
        try:
            protected.protect(
                objects,
                resume_point=ResumePoint.in_memory(0, (0,)),
                rank=1,
                world_size=2,
                group=group,
            )
        except RuntimeError, Interrupted:
            pass
        else:
            raise AssertionError("half a state was taken for a whole one")
        assert protected.state_copies() == ()
    del protected


def a_borrowed_state_outlives_a_transfer(rank: int, world_size: int, directory: Path) -> None:
    """Rank 0 has continued in a new program, and has the only copy when the transfer fails."""
    protected = Protected()
    _enter(protected, ResumePoint(ResumeKind.INITIAL, 0), rank, world_size)
    parts, protected = protected.sources.parts(), Protected()
    protected.sources.borrowed = [] if rank else parts
    severed = patch.object(transfer, "carry_out", side_effect=RuntimeError("severed"))
    with severed, pytest.raises(RuntimeError, match="severed"):
        _enter(protected, ResumePoint.in_memory(0, (0,)), rank, world_size)
    assert protected.state_copies() == (() if rank else (StateCopy(0, "copy"),))


def other_orders_of_parameters(rank: int, world_size: int, directory: Path) -> None:
    """This is refused at the start, and not only when a rank receives the state of another one."""
    model = Net()
    params = [*model.parameters()][:: -1 if rank else 1]
    with pytest.raises(ConfigError, match="another order"):
        Protected().protect(
            {"model": model, "optimizer": torch.optim.SGD(params)},
            resume_point=ResumePoint(ResumeKind.INITIAL, 0),
            rank=rank,
            world_size=world_size,
            group=dist.group.WORLD,
        )


def other_numbers_of_optimizers(rank: int, world_size: int, directory: Path) -> None:
    """Both ranks raise the same ConfigError, so that no rank waits for ever."""
    more = {"second": torch.optim.SGD(Net().parameters())} if rank else {}
    with pytest.raises(ConfigError, match=r"optimizers.* 1 .*rank 0.* 2 .*rank 1"):
        Protected().protect(
            {**_build(), **more},
            resume_point=ResumePoint(ResumeKind.INITIAL, 0),
            rank=rank,
            world_size=world_size,
            group=dist.group.WORLD,
        )
