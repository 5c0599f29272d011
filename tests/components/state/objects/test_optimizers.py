"""Optimizers that keep their state in unusual ways compute what they compute in plain torch."""

import gc
import threading
import weakref
from pathlib import Path

import numpy
import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.utils._python_dispatch import TorchDispatchMode

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.storage import CheckpointOptions, StorageSettings
from resilient.core.state.objects.optimizer_values import KnownNames, packages_of
from resilient.core.state.objects.optimizers import KeptGradients
from resilient.core.state.protect import Protected
from resilient.core.torch_private.tensors import local_tensor, tree_leaves
from resilient.errors import ConfigError
from resilient.ext.nan.messages import NanSettings
from resilient.ext.nan.poison import PoisonCheck
from tests.components.ranks import run_ranks
from tests.components.state.test_protect_sharded import BEGINNING, Entries, refusal, whole
from tests.components.state.writing import (
    checkpoint_step,
    persist,
    with_disk,
)
from tests.support import optimizers as kinds

DATA = torch.randn(8, 24, generator=torch.Generator().manual_seed(5))
KINDS = [
    *(kinds.Rotating, kinds.ByteMomentum, kinds.ScaledAdam, kinds.Slow),
    *(kinds.WithHelpers, kinds.Flat, kinds.Masters),
]


def build(kind, width=24):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(24, width), nn.Tanh(), nn.Linear(width, 4))
    return model, kind(list(model.parameters()))


def make_step(model, optimizer):
    model.zero_grad()
    model(DATA).square().mean().backward()
    optimizer.step()


def enter(protected, kind, point=BEGINNING, **options):
    model, optimizer = build(kind, **options)
    objects = {"model": model, "optimizer": optimizer}
    protected.protect(objects, resume_point=point, rank=0, world_size=1)
    return model, optimizer


def train(protected, model, optimizer, steps):
    for step in steps:
        make_step(model, optimizer)
        checkpoint_step(protected, step + 1)


def same_bits(one, other):
    return all(torch.equal(*pair) for pair in zip(whole(one), whole(other), strict=True))


@pytest.mark.parametrize("kind", KINDS)
def test_a_survivor_and_a_new_process_keep_the_bits_of_plain_torch(kind, tmp_path):
    notes, point = [], BEGINNING
    storage = StorageSettings(checkpoints=CheckpointOptions(str(tmp_path), 0))
    settings = WorkerSettings(extras=extras(storage, NanSettings(checks_finite=True)))
    options = {"note": notes.append, "settings": settings}
    protected = Protected(**options)
    for stop, is_new_process in ((3, False), (5, True), (7, False), (8, True), (11, False)):
        model, optimizer = enter(protected, kind, point)
        train(protected, model, optimizer, range(point.step, stop))
        assert protected.extensions[PoisonCheck].in_checkpoint() is None
        if is_new_process:
            persist(protected, tmp_path)
            protected, point = Protected(**options), ResumePoint(ResumeKind.DURABLE, stop)
        else:
            assert [copy.step for copy in protected.state_copies()] == [stop]
            point = ResumePoint.in_memory(stop, (0,))
    plain = build(kind)
    for _ in range(11):
        make_step(*plain)
    assert same_bits(model, plain[0]) and not notes


class NewBytes(TorchDispatchMode):
    """Counts the bytes of the results that have new memory."""

    num_bytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        given, made = (
            {leaf.untyped_storage() for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)}
            for tree in ((args, kwargs), result)
        )
        self.num_bytes += sum(storage.nbytes() for storage in made - given)
        return result


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_commit_copies_the_state(kind):
    """The smallest of these states has one byte for each weight. Checksums need a few kilobytes."""
    protected = Protected()
    model, optimizer = enter(protected, kind, width=512 if kind is kinds.Rotating else 16384)
    train(protected, model, optimizer, range(3))
    make_step(model, optimizer)
    with NewBytes() as counter:
        checkpoint_step(protected, 4)
    states = protected.live.checkpoint.snapshot.states.values()
    assert {type(tensor) for tensor in states} <= {torch.Tensor, nn.Parameter}
    assert counter.num_bytes < sum(tensor.nbytes for tensor in states) / 4


class Counting(torch.optim.SGD):
    """Has a setting and a counter in attributes, and replaces a tensor in each step."""

    setting = 1

    def __init__(self, params):
        super().__init__(params, lr=0.1)
        self.rank, self.count, self.sums = self.setting, 0, [torch.zeros(2)]

    def step(self, closure=None):
        self.count, self.sums = self.count + 1, [self.sums[0] + 1]


def test_an_attribute_that_has_not_changed_stays_as_the_set_up_makes_it(monkeypatch):
    model, optimizer = enter(protected := Protected(), Counting)
    first = weakref.ref(optimizer.sums[0])
    train(protected, model, optimizer, range(2))
    assert first() is None, "the job keeps no tensor alive"
    protected.state_copies()
    monkeypatch.setattr(Counting, "setting", 2)
    _, again = enter(protected, Counting, ResumePoint.in_memory(2, (0,)))
    assert (again.rank, again.count, again.sums[0].tolist()) == (2, 2, [2, 2])
    # Code that runs again before the batches leaves no trace.
    again.rank, again.count, again.late = 5, 9, 1
    protected.replay.rewind_modules()
    assert (again.rank, again.count, hasattr(again, "late")) == (2, 2, False)


def test_a_helper_that_outlives_the_call_stays_in_the_state():
    """The survivor finds the changed helper in its set-up, but a new process does not."""

    def make(params):
        optimizer = Counting(params)
        optimizer.helper = helper
        return optimizer

    helper, protected = {"level": 0}, Protected()
    model, optimizer = enter(protected, make)
    helper |= {"level": 1, "late": torch.ones(2)}
    train(protected, model, optimizer, [0])
    protected.state_copies()
    train(protected, *enter(protected, make, ResumePoint.in_memory(1, (0,))), [1])
    protected.state_copies()
    helper = {"level": 0}
    enter(protected, make, ResumePoint.in_memory(2, (0,)))
    assert helper["level"] == 1 and helper["late"].tolist() == [1, 1]


def test_a_key_that_the_training_deletes_from_a_group_stays_deleted():
    protected, point = Protected(), BEGINNING
    for step in range(3):
        keys = {"warm": True, f"new in call {step}": 1}
        objects = enter(protected, lambda ps, k=keys: torch.optim.SGD([{"params": ps, **k}]), point)
        (group,) = objects[1].param_groups
        assert ("warm" in group) == (not step) and f"new in call {step}" in group
        protected.replay.drop_added_groups()
        del group["warm"]
        train(protected, *objects, [step])
        protected.state_copies()
        point = ResumePoint.in_memory(step + 1, (0,))


def test_a_rate_that_is_a_tensor_continues_with_its_newest_value():
    def kind(params):
        return torch.optim.SGD(params, lr=torch.tensor(0.5))

    model, optimizer = enter(protected := Protected(), kind)
    for step in range(3):
        optimizer.param_groups[0]["lr"].div_(2)  # a scheduler changes it in place, too
        train(protected, model, optimizer, [step])
    protected.state_copies()
    _, optimizer = enter(protected, kind, ResumePoint.in_memory(3, (0,)))
    assert optimizer.param_groups[0]["lr"] == 0.5 / 8


def test_state_from_the_set_up_that_the_training_deletes_stays_deleted():
    model, optimizer = enter(protected := Protected(), torch.optim.Adagrad)
    make_step(model, optimizer)
    del optimizer.state[model[0].weight]
    checkpoint_step(protected, 1)
    protected.state_copies()
    model, optimizer = enter(protected, torch.optim.Adagrad, ResumePoint.in_memory(1, (0,)))
    assert [param in optimizer.state for param in model.parameters()] == [False, True, True, True]


def test_a_step_that_knows_the_number_of_ranks_is_noticed():
    class Scaling(torch.optim.SGD):
        world_size = 2

        def step(self, closure=None):
            (group,) = self.param_groups
            group["lr"] = 0.1 * self.world_size
            self.state[group["params"][0]]["share"] = group["params"][0].grad / self.world_size

    train(protected := Protected(), *enter(protected, Scaling), range(1))
    (entry,) = protected.live.registry.optimizers
    assert entry.reads_world_size


class Prepared(torch.optim.Adagrad):
    """Has its state from the set-up, and writes to it through views. The tensor "last" is the
    memory of a parameter at first, and each step replaces it."""

    def __init__(self, params):
        super().__init__(params)
        state, group = self.state[params[0]], self.param_groups[0]
        state |= {"array": numpy.zeros(2), "list": [0.0], "last": params[0].detach()}
        group |= {"array": numpy.zeros(2), "list": [0.0], "tensor": torch.zeros(2)}
        views = [state["sum"].numpy(), state["array"][:], state["list"], group["array"][:]]
        views += group["list"], group["tensor"].data

        def write(*_):
            for view in views:
                view[0] += 1
            state["last"] = state["sum"] + 1

        self.register_step_post_hook(write)

    def values(self):
        group = self.param_groups[0]
        found = [*self.state[group["params"][0]].values(), *map(group.get, ("array", "list"))]
        return [torch.as_tensor(value).tolist() for value in (*found, group["tensor"])]


def test_views_from_the_set_up_stay_valid(tmp_path):
    protected, point, old = with_disk(tmp_path), BEGINNING, lambda: None
    for stop in (2, 4, 6, 8):
        model, optimizer = enter(protected, Prepared, point)
        gc.collect()
        assert old() is None, "the job keeps no second copy"
        protected.replay.rewind_modules()
        train(protected, model, optimizer, range(point.step, stop))
        if stop == 4:
            persist(protected, tmp_path)
            protected = with_disk(tmp_path)
            point = ResumePoint(ResumeKind.DURABLE, stop)
        else:
            old = weakref.ref(optimizer.state[model[0].weight]["sum"].untyped_storage())
            protected.state_copies()
            point = ResumePoint.in_memory(stop, (0,))
    plain = build(Prepared)
    for _ in range(8):
        make_step(*plain)
    assert same_bits(model, plain[0]) and optimizer.values() == plain[1].values()


def test_an_attribute_does_not_become_a_copy_of_a_protected_object():
    protected, point = Protected(), BEGINNING
    for step in range(2):
        (model, optimizer), norms = build(Counting), []
        objects = {"model": model, "optimizer": optimizer, "norms": norms}
        protected.protect(objects, resume_point=point, rank=0, world_size=1)
        optimizer.norms = norms
        protected.replay.rewind_modules()
        assert optimizer.norms is norms
        train(protected, model, optimizer, [step])
        protected.state_copies()
        point = ResumePoint.in_memory(1, (0,))


def test_a_saved_state_creates_only_objects_of_the_package_of_its_optimizer():
    known = KnownNames({}, {}, packages_of(kinds.WithHelpers))
    assert known.class_named(kinds.__name__, "Projector") is kinds.Projector
    for name in (("subprocess", "Popen"), (kinds.__name__, "OrderedDict"), ("torch", "Tensor")):
        assert known.class_named(*name) is None


def test_an_unknown_object_in_the_state_is_refused():
    model, optimizer = enter(protected := Protected(), Counting)
    optimizer.state[model[0].bias]["lock"] = threading.Lock()
    with pytest.raises(ConfigError, match=r"optimizer.state.model.0.bias.lock \(_thread.lock\)"):
        checkpoint_step(protected, 1)


SHARDED = [torch.optim.Adagrad, kinds.Slow, kinds.Masters, kinds.ScaledAdam, kinds.ByteMomentum]


def train_on_meshes(rank: int) -> dict[str, tuple[list[str], list[str]]]:
    """Make two steps on each of several shardings. Return the refusals and the notes."""
    mesh, found = init_device_mesh("cpu", (2,)), {}

    def sharded(kind, dim):
        model, _ = build(list)
        fully_shard(model, mesh=mesh, shard_placement_fn=lambda param: Shard(dim % param.ndim))
        return model, kind(list(model.parameters()))

    for kind in SHARDED:
        entries, point, plain, refusals, notes = Entries(rank), BEGINNING, sharded(kind, 0), [], []
        entries.state.context.note = notes.append
        for dim in (0, 0, 1, 0):
            model, optimizer = sharded(kind, dim)
            objects = {"model": model, "optimizer": optimizer}
            made = [state["sum"] for state in optimizer.state.values()]  # of Adagrad
            refusals.append(refusal(lambda: entries.enter((1, 2, 1), point, **objects)))  # noqa: B023
            for step in () if refusals[-1] else (point.step, point.step + 1):
                make_step(*plain)
                train(entries.state, model, optimizer, [step])
                assert same_bits(model, plain[0]), (kind, step)
                assert all(
                    old is new["sum"]
                    for old, new in zip(made, optimizer.state.values(), strict=False)
                )
                states = entries.state.live.checkpoint.snapshot.states.values()
                assert {type(local_tensor(tensor)) for tensor in states} == {torch.Tensor}
            point = entries.leave()
        found[kind.__name__] = refusals, notes
    return found


@pytest.mark.slow
def test_with_fsdp2_the_state_follows_another_sharding_or_says_so(tmp_path: Path):
    found, _ = run_ranks(tmp_path, 2, train_on_meshes)
    assert found["Adagrad"] == found["Slow"] == found["Masters"] == ([""] * 4, [])
    for refusals, _ in (found["ScaledAdam"], found["ByteMomentum"]):
        assert "cannot be resharded" in refusals.pop(2)
        assert refusals == [""] * 3
    (note,) = found["ByteMomentum"][1]
    assert note.startswith("optimizer.state.model.0.weight.momentum.codes is not divided like")


def count_on_each_rank(rank: int) -> list[tuple[int, str]]:
    """Return the count and the first line, for an attribute and for a number in a group."""
    found = []
    for values_of in vars, lambda optimizer: optimizer.param_groups[0]:
        entries, point, notes = Entries(rank), BEGINNING, []
        entries.state.context.note = notes.append
        for step in range(2):
            model, optimizer = build(Counting)
            entries.enter(None, point, model=model, optimizer=optimizer)
            values = values_of(optimizer)
            values["tally"] = values.get("tally", 0) + 1 + rank
            train(entries.state, model, optimizer, [step])
            if entries.state.replicas.digests_differ():
                entries.state.replicas.compare_tensors(has_ddp=True)
            point = entries.leave()
        found.append((values["tally"], "".join(notes).partition(" is a shard")[0]))
    return found


def test_a_number_that_differs_between_the_ranks_makes_shards(tmp_path: Path):
    first, second = run_ranks(tmp_path, 2, count_on_each_rank)
    words = "tally differs between the ranks, so the state of each rank"
    assert first == [(2, f"optimizer.{words}"), (2, f"optimizer.param_groups.0.{words}")]
    assert second == [(4, "")] * 2


def join_two_stages(rank: int, has_tally: bool = False) -> list[list[float]]:
    """Return what the views from the set-up show after the stages have become replicas."""
    entries, point = Entries(rank), BEGINNING
    for mesh, stages in ((2, 1, 1), [rank]), ((1, 2, 1), [0, 1]):
        model = nn.ModuleDict({str(stage): nn.Linear(2, 2, bias=False) for stage in stages})
        optimizer, views = torch.optim.SGD(model.named_parameters()), []
        for param in model.parameters():
            optimizer.state[param] = state = {"list": [0], "array": numpy.zeros(1), 0: 0}
            views.append([state, state["list"], state["array"][:]])
        kept = {KeptGradients.NAME: KeptGradients([optimizer])}
        if entries.enter(mesh, point, model=model, optimizer=optimizer, **kept) == 0:
            model[str(rank)].weight.grad = torch.zeros(2, 2) if rank else None
            for view in views[0]:
                view[0] = 1 + rank
            optimizer.param_groups[0]["tally"] = rank * has_tally
            checkpoint_step(entries.state, 1)
        point = entries.leave()
    assert [param.grad is None for param in model.parameters()] == [True, False]
    return [[float(view[0]) for view in of_stage] for of_stage in views]


def test_views_from_the_set_up_follow_a_pipeline_to_another_mesh(tmp_path: Path):
    first, second = run_ranks(tmp_path, 2, join_two_stages)
    assert first == second == [[1] * 3, [2] * 3]


def join_stages_with_tallies(rank: int) -> None:
    with pytest.raises(ConfigError, match=r"param_groups.0.tally differs"):
        join_two_stages(rank, has_tally=True)


def test_a_number_in_the_groups_of_one_stage_cannot_follow_another_mesh(tmp_path: Path):
    run_ranks(tmp_path, 2, join_stages_with_tallies)


def test_each_optimizer_has_its_own_habit_of_clearing_gradients():
    def make():
        params = [nn.Parameter(torch.ones(1)) for _ in range(2)]
        return params, KeptGradients([torch.optim.SGD([param]) for param in params])

    (dropped, cleared), old = make()
    cleared.grad = torch.zeros(1)
    for _ in range(2):
        dropped.grad = torch.ones(1)
        state = old.state_dict()
    (dropped, cleared), new = make()
    new.load_state_dict(state)
    assert dropped.grad is None and cleared.grad == 0
