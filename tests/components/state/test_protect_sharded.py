"""What each rank keeps of a sharded state: what is refused, and that the rest goes on unchanged.

Two real ranks, without an agent: the test says who enters which mesh, and from which step.
"""

from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

from resilient.core.protocol.model import ResumeKind, ResumePoint, StateCopy
from resilient.core.protocol.resume_point import alone, newest_resume_point
from resilient.core.state import gather
from resilient.core.state.moving import assembly, shard_checks
from resilient.core.state.moving.shard_checks import check_restored, difference_of
from resilient.core.state.protect import Protected
from resilient.core.state.snapshot import local_of
from resilient.errors import CheckpointCorrupt, ConfigError
from resilient_run.commands.export import read_object
from tests.components.ranks import run_ranks
from tests.components.state.writing import checkpoint_section, checkpoint_step, disk_of, persist

Mesh = tuple[int, int, int]
BEGINNING = ResumePoint(ResumeKind.INITIAL, 0)
DATA = torch.randn(8, 6, generator=torch.Generator().manual_seed(5))


def net() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3))


def sharded_net() -> nn.Sequential:
    return fully_shard(net(), mesh=init_device_mesh("cpu", (2,)))


def backward(model: nn.Module) -> None:
    """Of the same samples on each rank: the average is what one rank would have."""
    model(DATA).square().mean().backward()


def whole(model: nn.Module) -> list[Tensor]:
    found = (p.detach() for p in model.parameters())
    return [p.full_tensor() if isinstance(p, DTensor) else p.clone() for p in found]


class Entries:
    """The entries of one process."""

    def __init__(self, rank: int) -> None:
        self.rank, self.generation = rank, -1
        self.state = Protected()

    def enter(self, mesh: Mesh, resume_point: ResumePoint = BEGINNING, **objects: Any) -> int:
        self.generation += 1
        return self.state.protect(
            objects,
            resume_point=resume_point,
            rank=self.rank,
            world_size=2,
            generation=self.generation,
            group=dist.group.WORLD,
            mesh=mesh,
            copy_every=0,
        )

    def leave(self) -> ResumePoint:
        """The newest step of which the ranks have every shard, as the coordinator finds it."""
        told: list[tuple[StateCopy, ...]] = [(), ()]
        dist.all_gather_object(told, self.state.state_copies())
        held = [alone(rank, its) for rank, its in enumerate(told)]
        return newest_resume_point(held, committed_step=1, durable_step=None)


def refusal(enter: Callable[[], object]) -> str:
    try:
        enter()
    except ConfigError as error:
        return str(error)
    return ""


# ---------------------------------------------------------------- what an optimizer keeps


class CountingAdam(torch.optim.Optimizer):
    """Keeps its step as a number, as many do."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        super().__init__(params, {"lr": 0.05})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for param in self.param_groups[0]["params"]:
            state = self.state[param]
            if not state:
                state.update(step=0, kind="adam", first=torch.zeros_like(param))
                state["second"] = torch.zeros_like(param)
            state["step"] += 1
            state["first"].lerp_(param.grad, 0.1)
            state["second"].lerp_(param.grad.square(), 0.01)
            first = state["first"] / (1 - 0.9 ** state["step"])
            second = state["second"] / (1 - 0.99 ** state["step"])
            param.sub_(self.param_groups[0]["lr"] * first / (second.sqrt() + 1e-8))


def train_over_two_entries(rank: int, disk: str) -> tuple[list[Tensor], list[Tensor]]:
    """disk: where the second one has its state from; "": from memory."""
    entries, resume_point = Entries(rank), BEGINNING
    if disk:
        disk_of(entries.state, disk)
    for stop in (3, 6):
        model = sharded_net()
        optimizer = CountingAdam(model.parameters())
        first = entries.enter((1, 2, 1), resume_point, model=model, optimizer=optimizer)
        for step in range(first, stop):
            backward(model)
            optimizer.step()
            optimizer.zero_grad()
            checkpoint_step(entries.state, step + 1)
        if stop == 3 and disk:
            persist(entries.state, disk)
            dist.barrier()
            entries, resume_point = Entries(rank), ResumePoint(ResumeKind.DURABLE, 3)
            disk_of(entries.state, disk)
        elif stop == 3:
            resume_point = entries.leave()
            assert resume_point.step == 3
    if disk:
        persist(entries.state, disk)
        dist.barrier()
    plain = net()
    optimizer = CountingAdam(plain.parameters())
    for _ in range(6):
        backward(plain)
        optimizer.step()
        optimizer.zero_grad()
    return whole(model), whole(plain)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["memory", "disk"])
def test_optimizer_state_that_is_a_number_follows_its_parameter(
    source: str, tmp_path: Path
) -> None:
    disk = str(tmp_path / "disk") if source == "disk" else ""
    for mine, unbroken in run_ranks(tmp_path, 2, train_over_two_entries, disk):
        for one, other in zip(mine, unbroken, strict=True):
            torch.testing.assert_close(one, other, rtol=0, atol=1e-6)
    if disk:  # FSDP2: each rank has written its part of each tensor
        name, exported = read_object(tmp_path / "disk" / "step-00000006")
        assert name == "model" and list(exported) == list(net().state_dict())
        assert len(exported) == len(mine) and all(map(torch.equal, exported.values(), mine))


def save_with_a_buffer_of_each_rank(rank: int, disk: str) -> None:
    entries, model = Entries(rank), sharded_net()
    disk_of(entries.state, disk)
    model.register_buffer("owner", torch.tensor([float(rank)]))
    entries.enter((1, 2, 1), model=model)
    model.register_buffer("late", torch.full((2 + rank,), 7))
    checkpoint_step(entries.state, 1)
    # Without this collective, rank 0 could still be removing unfinished checkpoints in `enter`.
    entries.state.disk.survey(1, lists=False)
    persist(entries.state, disk)
    dist.barrier()


def test_an_export_has_the_buffers_of_rank_0(tmp_path: Path) -> None:
    run_ranks(tmp_path, 2, save_with_a_buffer_of_each_rank, str(tmp_path / "disk"))
    _, exported = read_object(tmp_path / "disk" / "step-00000001")
    assert exported["owner"].item() == 0 and exported["late"].tolist() == [7, 7]


class Nested(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        super().step()
        for param in self.param_groups[0]["params"]:
            self.state[param]["factors"] = [torch.eye(2), torch.eye(2)]


class Factored(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        super().step()
        for param in self.param_groups[0]["params"]:
            self.state[param]["rows"] = param.grad.square().mean(-1, keepdim=True)


class Average:
    """Of the parameters, empty until the first update."""

    def __init__(self) -> None:
        self.of: dict[str, Tensor] = {}

    def update(self, model: nn.Module) -> None:
        self.of = {name: p.detach().clone() for name, p in model.named_parameters()}

    def state_dict(self) -> dict[str, Tensor]:
        return self.of

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        self.of = state


def keep_what_cannot_be_resharded(rank: int) -> list[str]:
    """What the first commit says."""
    found = []
    for kind, is_averaged in ((Nested, False), (Factored, False), (torch.optim.SGD, True)):
        model, average, entries = sharded_net(), Average(), Entries(rank)
        optimizer = kind(model.parameters(), lr=0.1)
        entries.enter((1, 2, 1), model=model, optimizer=optimizer, average=average)
        backward(model)
        optimizer.step()
        if is_averaged:
            average.update(model)
        found.append(refusal(lambda entries=entries: checkpoint_step(entries.state, 1)))
    return found


def test_what_cannot_be_resharded_is_refused_at_the_commit_that_sees_it_first(
    tmp_path: Path,
) -> None:
    for nested, factored, average in run_ranks(tmp_path, 2, keep_what_cannot_be_resharded):
        assert not nested, "tensors in a list stay on their mesh"
        assert "optimizer.state.model.0.weight.rows is a DTensor" in factored
        assert "average.0.weight is a tensor" in average and "not a module" in average


# ---------------------------------------------------------------- state that appears after protect


class Remembering(nn.Linear):
    """Has a buffer that appears, one that grows, and one that stops sharing its memory."""

    def __init__(self) -> None:
        torch.manual_seed(1)
        super().__init__(6, 4)
        self.register_buffer("num_calls", None)
        self.register_buffer("history", torch.zeros(1))
        self.register_buffer("first", self.history.detach())

    def forward(self, x: Tensor) -> Tensor:
        self.num_calls = torch.ones(1) if self.num_calls is None else self.num_calls + 1
        self.history = torch.cat([self.history, self.num_calls])
        return super().forward(x)


class PlainMomentum(torch.optim.Optimizer):
    """Keeps its momentum in a plain tensor: that of the local shard, or the whole one."""

    def __init__(self, params: Iterable[Tensor], *, is_whole: bool) -> None:
        super().__init__(params, {"is_whole": is_whole})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for param in self.param_groups[0]["params"]:
            gathers = self.defaults["is_whole"] and isinstance(param, DTensor)
            grad = param.grad.full_tensor() if gathers else local_of(param.grad)
            update = self.state[param].setdefault("momentum", torch.zeros_like(grad))
            update.mul_(0.9).add_(grad)
            if gathers:
                update = distribute_tensor(update, param.device_mesh, param.placements)
            local_of(param).sub_(local_of(update), alpha=0.05)


OPTIMIZERS: dict[str, Callable[[Any], dict[str, Any]]] = {
    "shared parameters": lambda model: {
        "adam": torch.optim.Adam(model.parameters(), 0.01),
        "inner/adam": torch.optim.Adam([model.weight], 0.01, betas=(0.5, 0.9)),
        "counting": CountingAdam(model.parameters()),
    },
    "whole momentum": lambda model: {"sgd": PlainMomentum(model.parameters(), is_whole=True)},
    "local momentum": lambda model: {"sgd": PlainMomentum(model.parameters(), is_whole=False)},
}


def train_beside_plain_torch(rank: int, kind: str) -> list[str]:
    """Make a step on each of several shardings, and return the refusal of each one, or ""."""
    entries, resume_point, plain, refusals = Entries(rank), BEGINNING, Remembering(), []
    of_plain, mesh = OPTIMIZERS[kind](plain), init_device_mesh("cpu", (2,))
    for dim in (0, 0, 1, 0):
        model = Remembering()
        fully_shard(model, mesh=mesh, shard_placement_fn=lambda p, dim=dim: Shard(dim % p.ndim))
        optimizers = OPTIMIZERS[kind](model)
        enter = partial(entries.enter, (1, 2, 1), resume_point, model=model, **optimizers)
        refusals.append(refusal(enter))
        if not refusals[-1]:
            for its_model, its_optimizers in ((model, optimizers), (plain, of_plain)):
                its_model.zero_grad()
                backward(its_model)
                for optimizer in its_optimizers.values():
                    optimizer.step()
            checkpoint_step(entries.state, resume_point.step + 1)
            torch.testing.assert_close(whole(model), whole(plain), rtol=0, atol=1e-6)
            torch.testing.assert_close(dict(model.named_buffers()), dict(plain.named_buffers()))
        resume_point = entries.leave()
    return refusals


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["shared parameters", "whole momentum"])
def test_state_from_after_protect_follows_to_another_sharding(kind: str, tmp_path: Path) -> None:
    assert run_ranks(tmp_path, 2, train_beside_plain_torch, kind) == [[""] * 4] * 2


def test_plain_state_of_a_shard_stays_on_its_mesh_and_survives_a_refusal(tmp_path: Path) -> None:
    for lines in run_ranks(tmp_path, 2, train_beside_plain_torch, "local momentum"):
        assert "sgd.state.model.bias.momentum is a plain" in lines.pop(2)
        assert lines == [""] * 3


def exchange_the_stages(rank: int) -> dict[str, float]:
    """Only the first stage has a buffer in its root, and each layer gets one after `protect`."""
    entries, resume_point = Entries(rank), BEGINNING
    for stage in (rank, 1 - rank):
        model = nn.ModuleDict({str(stage): nn.Linear(2, 2)})
        model.register_buffer("offset", None if stage else torch.tensor(5.0 + rank))
        if entries.enter((2, 1, 1), resume_point, model=model) == 0:
            model[str(stage)].register_buffer("late", torch.tensor(1.0 + stage))
            checkpoint_step(entries.state, 1)
        resume_point = entries.leave()
    return {name: its.item() for name, its in model.named_buffers()}


def test_a_buffer_goes_only_to_its_own_stage(tmp_path: Path) -> None:
    found = run_ranks(tmp_path, 2, exchange_the_stages)
    assert found == [{"1.late": 2}, {"offset": 5, "0.late": 1}]


def shard_replicas_with_their_own_buffers(rank: int) -> tuple[dict[str, Any], list[str], str]:
    """Return the buffers on the new mesh, the notes, and the refusal of a model with another
    buffer."""
    entries, notes = Entries(rank), []
    entries.state.context.note = notes.append
    old, other, new = net(), sharded_net(), sharded_net()
    for model in (old, other, new):
        model.register_buffer("grown", torch.zeros(1))
        model.register_buffer("fixed", torch.zeros(2 if model is other else 1))
    entries.enter((1, 2, 1), model=old)
    old.grown = torch.ones(2 + rank)
    old.register_buffer("equal", torch.ones(2))
    old.register_buffer("local", torch.tensor(rank))
    old.register_buffer("single", torch.ones(1) if rank else None)
    checkpoint_step(entries.state, 1)
    line = refusal(lambda: entries.enter((1, 2, 1), entries.leave(), model=other))
    notes.clear()
    entries.enter((1, 2, 1), entries.leave(), model=new)
    return {name: its.tolist() for name, its in new.named_buffers()}, notes, line


def test_no_rank_gets_a_late_buffer_that_may_belong_to_another_one(tmp_path: Path) -> None:
    found = run_ranks(tmp_path, 2, shard_replicas_with_their_own_buffers)
    for buffers, _, line in found:
        assert buffers == {"grown": [0], "fixed": [0], "equal": [1, 1]}
        assert "model.fixed was of shape (1,) and is now of shape (2,)" in line
    (note,) = [note for _, notes, _ in found for note in notes]
    assert note.endswith("begin again: model.grown, model.local, model.single")


def create_a_sharded_buffer(rank: int) -> str:
    entries, model = Entries(rank), sharded_net()
    entries.enter((1, 2, 1), model=model)
    model.register_buffer("average", model[0].weight.detach().clone())
    return refusal(lambda: checkpoint_step(entries.state, 1))


def test_a_sharded_buffer_from_after_protect_is_refused(tmp_path: Path) -> None:
    for line in run_ranks(tmp_path, 2, create_a_sharded_buffer):
        assert "model.average is a DTensor" in line


# ---------------------------------------------------------------- the same mesh again


def enter_the_same_mesh(rank: int) -> None:
    """Nothing is cut then, so the ranks make no plan for boxes."""
    assembly.assemble = None
    entries, resume_point, addresses = Entries(rank), BEGINNING, []
    for step in range(3):
        model = sharded_net()
        optimizer = torch.optim.Adam(model.parameters())
        entries.enter((1, 2, 1), resume_point, model=model, optimizer=optimizer)
        backward(model)
        optimizer.step()
        checkpoint_step(entries.state, step + 1)
        last, resume_point = resume_point, entries.leave()
        assert last.sharding_id in (0, resume_point.sharding_id)
        states = [its["exp_avg"].to_local() for its in optimizer.state.values()]
        addresses.append([its.data_ptr() for its in states])
        addresses[-1].append(states)  # so that no other tensor can get the same memory
    assert addresses[0][:-1] == addresses[1][:-1] == addresses[2][:-1]


def end_a_section_alone(rank: int) -> ResumePoint | None:
    """Only the shard of rank 1 is from after a section with a new rate."""
    entries, model = Entries(rank), sharded_net()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    entries.enter((1, 2, 1), model=model, optimizer=optimizer)
    backward(model)
    optimizer.step()
    checkpoint_step(entries.state, 1)
    if rank == 1:
        optimizer.param_groups[0]["lr"] = 0.5
        checkpoint_section(entries.state)
    return entries.leave()


def test_shards_from_before_and_after_a_section_are_never_joined(tmp_path: Path) -> None:
    assert run_ranks(tmp_path, 2, end_a_section_alone) == [None, None]


def draw_on_a_new_mesh(rank: int) -> tuple[float, float]:
    """Return the next random number of a replica, and that after it has become tensor-parallel."""
    entries, model = Entries(rank), sharded_net()
    torch.manual_seed(rank)
    entries.enter((1, 2, 1), model=model)
    checkpoint_step(entries.state, 1)
    before = torch.rand(()).item()
    entries.enter((1, 1, 2), entries.leave(), model=net())
    return before, torch.rand(()).item()


def test_ranks_that_become_tensor_parallel_draw_the_same_numbers(tmp_path: Path) -> None:
    """Otherwise dropout would give them different copies of the values that they share."""
    before, after = zip(*run_ranks(tmp_path, 2, draw_on_a_new_mesh), strict=True)
    assert before[0] != before[1] and after == (before[0], before[0])


def draw_after_a_move_of_an_object(rank: int) -> float:
    """The first stage has an object, which belongs to the other rank on the new mesh."""
    entries, point = Entries(rank), BEGINNING
    torch.manual_seed(rank)
    for mesh, stages, owner in ((2, 1, 1), [rank], 0), ((1, 2, 1), [0, 1], 1):
        model = nn.ModuleDict({str(stage): nn.Linear(2, 2) for stage in stages})
        own = {"losses": [1.0] * (1 - owner)} if rank == owner else {}
        if entries.enter(mesh, point, model=model, **own) == 0:
            checkpoint_step(entries.state, 1)
        point = entries.leave()
    assert own in ({}, {"losses": [1.0]})
    return torch.rand(()).item()


def test_two_ranks_that_continue_with_the_state_of_one_draw_different_numbers(tmp_path: Path):
    first, second = run_ranks(tmp_path, 2, draw_after_a_move_of_an_object)
    assert first != second


def change_the_order(rank: int) -> None:
    """The optimizer gets its parameters in another order in each call, as from a set."""
    entries, resume_point, plain = Entries(rank), BEGINNING, net()
    unbroken = torch.optim.Adam(plain.parameters())
    for step in range(3):
        model = sharded_net()
        optimizer = torch.optim.Adam([*model.parameters()][:: (-1) ** step])
        entries.enter((1, 2, 1), resume_point, model=model, optimizer=optimizer)
        for its_model, its_optimizer in ((model, optimizer), (plain, unbroken)):
            its_optimizer.zero_grad()
            backward(its_model)
            its_optimizer.step()
        checkpoint_step(entries.state, step + 1)
        resume_point = entries.leave()
    torch.testing.assert_close(whole(model), whole(plain), rtol=0, atol=1e-6)


def test_optimizer_state_follows_its_parameter_to_another_position(tmp_path: Path) -> None:
    run_ranks(tmp_path, 2, change_the_order)


def test_a_rank_that_keeps_its_part_keeps_the_memory_of_its_optimizer_state(tmp_path: Path) -> None:
    run_ranks(tmp_path, 2, enter_the_same_mesh)


# ---------------------------------------------------------------- stages of a pipeline


def build_stages(rank: int) -> dict[str, str]:
    """What protect says to stages of one layer each."""
    torch.manual_seed(1)  # the same on both: so do those that each count from 0
    layer = nn.Linear(6, 6)
    named, counted = nn.ModuleDict({str(rank): layer}), nn.ModuleList([layer])
    groups = [{"params": [p]} for p in layer.parameters()]
    optimizers = {
        "well": torch.optim.SGD(groups, lr=0.1),
        "number": torch.optim.SGD(groups[: 1 + rank], lr=0.1),
        "rates": torch.optim.SGD(layer.parameters(), lr=0.1 * (1 + rank)),
        "names": torch.optim.SGD(named.named_parameters(), lr=0.1),
    }
    found = {
        name: refusal(lambda it=it: Entries(rank).enter((2, 1, 1), model=named, opt=it))
        for name, it in optimizers.items()
    }
    well = optimizers["well"]
    found["counted"] = refusal(lambda: Entries(rank).enter((2, 1, 1), model=counted, opt=well))
    found["unnamed"] = refusal(lambda: Entries(rank).enter((2, 1, 1), opt=well))
    return found


def test_stages_that_could_not_change_places_are_refused_at_once(tmp_path: Path) -> None:
    for told in run_ranks(tmp_path, 2, build_stages):
        assert told["well"] == told["names"] == ""
        assert "opt has 1 parameter groups on rank 0 and 2 on rank 1" in told["number"]
        assert "opt has lr 0.1 in group 0 on rank 0 and 0.2 on rank 1" in told["rates"]
        assert "stages 0, 1 each have a parameter model.0.weight" in told["counted"]
        assert "opt trains a parameter of shape (6, 6)" in told["unnamed"]


def spoil_and_check(spoil: Callable[[], object], *args: Any) -> None:
    with torch.no_grad():
        spoil()
    check_restored(*args)


def restore_wrongly(rank: int, max_eager_ranks: int) -> dict[str, str]:
    """Return the error for each mistake that rank 1 makes after it has restored its state."""
    gather.MAX_EAGER_RANKS = max_eager_ranks
    mistakes: dict[str, Callable[[nn.Sequential, torch.optim.Optimizer], object]] = {
        "none": lambda model, optimizer: None,
        "buffer": lambda model, optimizer: model.counter.add_(1),
        "parameter": lambda model, optimizer: model[2].bias.detach().neg_(),
        "order": lambda model, optimizer: model[0].bias.detach().copy_(model[0].bias.flip(0)),
        "state": lambda model, optimizer: optimizer.state[model[0].bias]["step"].add_(1),
        "lost": lambda model, optimizer: optimizer.state[model[0].bias].pop("exp_avg"),
    }
    errors = dict.fromkeys(mistakes, "")
    for name, mistake in mistakes.items():
        entries, model = Entries(rank), net()
        model.register_buffer("counter", torch.zeros(1))
        optimizer = torch.optim.Adam(model.parameters())
        entries.enter((1, 2, 1), model=model, optimizer=optimizer)
        backward(model)
        optimizer.step()
        checkpoint_step(entries.state, 1)
        resume_point = entries.leave()
        if rank == 1:
            spoil = partial(mistake, model, optimizer)
            shard_checks.check_restored = partial(spoil_and_check, spoil)
        try:
            entries.enter((1, 2, 1), resume_point, model=model, optimizer=optimizer)
        except CheckpointCorrupt as error:
            errors[name] = str(error)
        shard_checks.check_restored = check_restored
    # The mesh of this parameter has two ranks, but only rank 0 protects it.
    half = distribute_tensor(torch.ones(6), init_device_mesh("cpu", (2,)), [Shard(0)])
    try:
        Entries(rank).enter((1, 2, 1), model=nn.ParameterList([] if rank else [half]))
    except CheckpointCorrupt as error:
        errors["missing"] = str(error)
    return errors


@pytest.mark.parametrize("is_large", [False, True])
def test_all_ranks_refuse_a_state_that_was_restored_wrongly(tmp_path: Path, is_large: bool) -> None:
    """In a large group, a reduction of the checksums comes first."""
    for errors in run_ranks(tmp_path, 2, restore_wrongly, 1 if is_large else 2):
        assert errors["none"] == errors["buffer"] == ""
        assert (
            "model.2.bias differs between the replicas on rank 0 and rank 1" in errors["parameter"]
        )
        assert "model.0.bias differs" in errors["order"]
        assert "optimizer.state.model.0.bias.step differs" in errors["state"]
        assert (
            "rank 1 lacks the optimizer state optimizer.state.model.0.bias.exp_avg"
            in errors["lost"]
        )
        assert "model.0[3:6]" in errors["missing"]


class Tied(nn.Module):
    """Two layers that share a weight, or one of them, with a copy of it."""

    def __init__(self, stages: int, stage: int) -> None:
        super().__init__()
        torch.manual_seed(1)
        first, last = nn.Linear(4, 4, bias=False), nn.Linear(4, 4)
        last.weight = first.weight
        if stage == 0:
            self.first = first
        if stage == stages - 1:
            self.last = last


def share_a_weight(rank: int, disk: str) -> dict[str, Tensor]:
    """From two stages to one and back, with the gradients that a script has added up."""
    entries, resume_point = Entries(rank), BEGINNING
    disk_of(entries.state, disk)
    for number, stages in enumerate((2, 1, 2)):
        model = Tied(stages, rank if stages == 2 else 0)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        mesh = (stages, 2 // stages, 1)
        assert entries.enter(mesh, resume_point, model=model, optimizer=optimizer) == 2 * number
        for step in (2 * number, 2 * number + 1):
            step_tied(model, optimizer, step)
            checkpoint_step(entries.state, step + 1)
        if number < 2:
            resume_point = entries.leave()
    persist(entries.state, disk)
    dist.barrier()
    return {name: param.detach() for name, param in model.named_parameters()}


def step_tied(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    for param in model.parameters():
        param.grad = DATA[: len(param), :4].reshape(-1)[: param.numel()].view_as(param) + step % 3
    optimizer.step()


def test_a_weight_that_stages_share_has_a_name_in_each(tmp_path: Path) -> None:
    plain = Tied(1, 0)
    optimizer = torch.optim.Adam(plain.parameters(), lr=0.1)
    for step in range(6):
        step_tied(plain, optimizer, step)
    first, last = run_ranks(tmp_path, 2, share_a_weight, str(tmp_path / "disk"))
    assert torch.equal(first["first.weight"], plain.first.weight)
    assert torch.equal(last["last.weight"], plain.first.weight)
    assert torch.equal(last["last.bias"], plain.last.bias)
    _, exported = read_object(tmp_path / "disk" / "step-00000006")
    assert exported.keys() == plain.state_dict().keys()
    for key, tensor in plain.state_dict().items():
        assert torch.equal(exported[key], tensor), key


@pytest.mark.parametrize(
    ("other", "told"),
    [
        ([{"lr": "0.1"}], ""),
        ([{"lr": "0.1", "param_names": "['b']"}], ""),
        ([], "opt has 1 parameter groups on rank 0 and 0"),
        ([{"lr": "0.1", "decay": "1"}], "opt has decay nothing in group 0 on rank 0 and 1"),
    ],
)
def test_what_makes_groups_different(other: list[dict[str, str]], told: str) -> None:
    assert difference_of({"opt": [{"lr": "0.1"}]}, {"opt": other}) == told


def with_exchanged_groups(rank: int) -> str:
    def enter(model: nn.Sequential, order: tuple[int, int], *where: Any) -> None:
        groups = [{"params": model[i].parameters(), "lr": 0.1 + i} for i in order]
        entries.enter(*where, model=model, sgd=torch.optim.SGD(groups))

    entries = Entries(rank)
    enter(net(), (0, 2), None)
    return refusal(partial(enter, sharded_net(), (2, 0), (1, 2, 1), entries.leave()))


def test_no_parameter_gets_the_rate_of_another_group_on_a_new_mesh(tmp_path: Path) -> None:
    for line in run_ranks(tmp_path, 2, with_exchanged_groups):
        assert "model.2.bias is in another parameter group of sgd" in line


def with_partial_sum(rank: int) -> str:
    entries, model = Entries(rank), sharded_net()
    optimizer = torch.optim.SGD(model.parameters())
    entries.enter((1, 2, 1), model=model, sgd=optimizer)
    optimizer.state[model[0].bias]["norm"] = model[0].bias.detach().square().sum()
    return refusal(partial(checkpoint_step, entries.state, 1))


def test_a_partial_sum_in_the_optimizer_state_is_refused(tmp_path: Path) -> None:
    """A restore would give each rank its own term as if it were the sum."""
    for line in run_ranks(tmp_path, 2, with_partial_sum):
        assert "sgd.state.model.0.bias.norm is placed" in line


def with_listed_moments(rank: int) -> bool:
    entries, point = Entries(rank), BEGINNING
    for _ in range(2):
        optimizer = torch.optim.SGD((model := net()).parameters())
        state = optimizer.state
        if not entries.enter(None, point, model=model, sgd=optimizer):
            state["all"] = [state[model[0].bias].setdefault("moment", torch.ones(5))]
            checkpoint_step(entries.state, 1)
        point = entries.leave()
    return state["all"][0] is state[model[0].bias]["moment"]


def test_state_without_a_parameter_may_refer_to_that_of_one(tmp_path: Path) -> None:
    assert all(run_ranks(tmp_path, 2, with_listed_moments))


# ---------------------------------------------------------------- a module on a smaller mesh


def restore_a_module_on_one_rank(rank: int) -> list[float]:
    entries, resume_point = Entries(rank), BEGINNING
    for value in (1.0, 0.0):
        weight = distribute_tensor(torch.full((2,), value), DeviceMesh("cpu", [0]), [Shard(0)])
        entries.enter((1, 2, 1), resume_point, model=net(), small=nn.ParameterList([weight]))
        checkpoint_step(entries.state, 1)
        found = local_of(entries.state.live.tensors()["small.0"]).tolist()
        resume_point = entries.leave()
    return found


def test_a_rank_beyond_the_mesh_of_a_module_keeps_its_empty_tensors(tmp_path: Path) -> None:
    assert run_ranks(tmp_path, 2, restore_a_module_on_one_rank) == [[1.0, 1.0], []]
