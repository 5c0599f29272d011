"""One process: what it holds, when, and that it comes back bit by bit in new or old objects."""

import contextlib
import copy
import ctypes
import io
import itertools
import threading
import weakref
from types import SimpleNamespace

import msgspec
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.lr_scheduler import (
    CosineAnnealingLR,
    LambdaLR,
    MultiStepLR,
    OneCycleLR,
    ReduceLROnPlateau,
    SequentialLR,
)
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from resilient.core.protocol.model import ResumeKind, ResumePoint, StateCopy
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.page import Page
from resilient.core.protocol.storage import Persist
from resilient.core.protocol.wire import SELF
from resilient.core.state.copies import slots
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.part_files import PartImage, read_image
from resilient.core.state.disk import checkpoint_reader
from resilient.core.state.disk.checkpoint_files import DiskRequest
from resilient.core.state.objects.nested import with_nested
from resilient.core.state.objects.plain import State
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.protect import Protected
from resilient.core.state.small_state.rank_state import RankState, RecordsLost
from resilient.errors import CheckpointCorrupt, CheckpointMissing, ConfigError
from tests.components.data.sources import StatefulItems, make_source
from tests.components.state.passes import Passes
from tests.components.state.writing import (
    checkpoint_section,
    checkpoint_step,
    disk_of,
    persist,
    read_checkpoint,
    steps_in_memory,
    with_disk,
)
from tests.support.forms import slow
from tests.support.waiting import WAIT_S, wait_until


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(6, 8)
        self.norm = nn.BatchNorm1d(8)
        self.hidden = nn.Linear(8, 8)
        self.dropout = nn.Dropout(0.2)
        self.head = nn.Linear(8, 6, bias=False)
        self.head.weight = self.embedding.weight  # tied
        self.frozen = nn.Linear(3, 3).requires_grad_(False)
        self.register_buffer("mask", torch.ones(400, 400), persistent=False)

    def forward(self, x):
        return self.head(self.dropout(self.hidden(self.norm(self.embedding(x)))))


class Cursor:
    def __init__(self):
        self.consumed = 0

    def state_dict(self):
        return {"consumed": self.consumed}

    def load_state_dict(self, state):
        self.consumed = state["consumed"]


class Run:
    """A training of one rank; `objects` are made anew by `build`, as a train function does."""

    def __init__(self, protected, build, resume_point=None, model=None):
        self.protected = protected
        self.objects = build() if model is None else build(model)
        self.step = protected.protect(
            self.objects,
            resume_point=resume_point or ResumePoint(ResumeKind.INITIAL, 0),
            rank=0,
            world_size=1,
        )
        self.model = self.objects["model"]
        self.optimizer = self.objects["optimizer"]

    def backward(self):
        x = torch.randint(0, 6, (8,))
        loss = F.cross_entropy(self.model(x), x)
        loss.backward()
        return loss

    def half_step(self):
        """Up to, but without, the commit."""
        self.optimizer.zero_grad()
        loss = self.backward()
        self.optimizer.step()
        for name, value in self.objects.items():
            if name.startswith("scheduler"):
                if isinstance(value, ReduceLROnPlateau):
                    value.step(loss.item())
                else:
                    value.step()
            if name == "ema":
                value.update_parameters(self.model)
        if "cursor" in self.objects:
            self.objects["cursor"].consumed += 1

    def train(self, num_steps=1):
        for _ in range(num_steps):
            self.half_step()
            assert self.protected.live.stepped
            self.commit()
        return self

    def commit(self):
        self.step += 1
        checkpoint_step(self.protected, self.step)


def with_memory():
    """Return a state that has a memory checkpoint of each step."""
    return Protected(
        Page.create(), memory_checkpoints=MemoryCheckpoints(NodeMemory.create(), 1, print)
    )


def state_of(objects):
    """All of it, copied, by plain torch means."""
    return copy.deepcopy(
        {
            name: (
                {**dict(value.named_parameters()), **dict(value.named_buffers())}
                if isinstance(value, nn.Module)
                else value.state_dict()
            )
            for name, value in objects.items()
        }
    )


def assert_same(a, b, path="state"):
    assert type(a) is type(b) or isinstance(a, torch.Tensor), f"{path}: {type(a)}, {type(b)}"
    if isinstance(a, torch.Tensor):
        assert a.dtype == b.dtype and a.shape == b.shape and a.device == b.device, path
        assert torch.equal(a, b), f"{path} differs"
    elif isinstance(a, dict):
        assert a.keys() == b.keys(), path
        for key in a:
            assert_same(a[key], b[key], f"{path}.{key}")
    elif isinstance(a, (list, tuple)):
        assert len(a) == len(b), path
        for index, (x, y) in enumerate(zip(a, b, strict=True)):
            assert_same(x, y, f"{path}.{index}")
    else:
        assert a == b, f"{path}: {a!r}, {b!r}"


def full_build(make_optimizer, make_scheduler=None):
    def build(model=None):
        model = model if model is not None else Net()
        optimizer = make_optimizer(model)
        objects = {"model": model, "optimizer": optimizer, "cursor": Cursor()}
        if make_scheduler is not None:
            objects["scheduler"] = make_scheduler(optimizer)
        return objects

    return build


def two_groups(kind, **options):
    def make(model):
        trained = [p for p in model.parameters() if p.requires_grad]
        groups = [{"params": trained[:2], "lr": 0.02}, {"params": trained[2:], "weight_decay": 0.1}]
        return kind(groups, lr=0.05, **options)

    return make


OPTIMIZERS = {
    "AdamW": two_groups(torch.optim.AdamW, amsgrad=True),
    "AdamW-fused": two_groups(torch.optim.AdamW, fused=True),
    "Adam-for-loop": two_groups(torch.optim.Adam, foreach=False),
    "SGD": two_groups(torch.optim.SGD),
    "SGD-momentum": two_groups(torch.optim.SGD, momentum=0.9, nesterov=True),
    "SGD-fused": two_groups(torch.optim.SGD, momentum=0.9, fused=True),
    "Adagrad": two_groups(torch.optim.Adagrad),
    "Adafactor": two_groups(torch.optim.Adafactor),
    "NAdam": two_groups(torch.optim.NAdam),
    "Rprop": lambda model: torch.optim.Rprop(model.parameters()),
    "ASGD": two_groups(torch.optim.ASGD),
    "tensor-lr": lambda m: torch.optim.AdamW(m.parameters(), lr=torch.tensor(0.01), foreach=False),
}
SCHEDULERS = {
    "cosine": lambda o: CosineAnnealingLR(o, 20),
    "one-cycle": lambda o: OneCycleLR(o, max_lr=0.1, total_steps=50),
    "multi-step": lambda o: MultiStepLR(o, [2, 4, 4]),
    "lambda": lambda o: LambdaLR(o, lambda step: 0.9**step),
    "plateau": lambda o: ReduceLROnPlateau(o, patience=0),
    "sequential": lambda o: SequentialLR(
        o, [LambdaLR(o, lambda s: 0.1 * s + 0.1), CosineAnnealingLR(o, 9)], milestones=[3]
    ),
}
BUILDS = {
    **{name: full_build(make) for name, make in OPTIMIZERS.items()},
    **{name: full_build(OPTIMIZERS["SGD-momentum"], make) for name, make in SCHEDULERS.items()},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BUILDS)
@pytest.mark.parametrize(
    ("where", "reuse"),
    [
        slow("clean", False),
        slow("clean", True),
        slow("dirty", False),
        ("dirty", True),
        slow("in backward", False),
        slow("in backward", True),
    ],
)
def test_interrupted_and_entered_again(name, where, reuse):
    """Three steps, an interruption somewhere in the fourth, four more: as if nothing had been."""
    build = BUILDS[name]
    torch.manual_seed(5)
    unbroken = Run(Protected(), build).train(8)

    torch.manual_seed(5)
    protected = with_memory()
    run = Run(protected, build).train(3)
    step, expected = run.step, state_of(run.objects)
    if where == "dirty":
        run.half_step()
    elif where == "in backward":
        run.backward()  # moves batch norm's buffers and the generators
    state_copies = protected.state_copies()
    assert state_copies[0] == StateCopy(step, "memory" if where == "dirty" else "live")
    model = run.model if reuse else None
    del run
    torch.rand(7)
    again = Run(protected, build, ResumePoint.in_memory(step, (0,)), model)
    assert again.step == step
    assert_same(state_of(again.objects), expected)
    assert all(p.grad is None for p in again.model.parameters())
    again.train(8 - step)
    assert_same(state_of(again.objects), state_of(unbroken.objects))


@pytest.mark.parametrize("is_in_step", [False, True])
def test_taken_over_by_a_new_process(is_in_step):
    build = BUILDS["one-cycle"]
    torch.manual_seed(5)
    unbroken = Run(Protected(), build).train(4)
    torch.manual_seed(5)
    old, new = Protected(), Protected()
    run = Run(old, build).train(1)
    if is_in_step:
        run.backward()
    old.state_copies()
    (part,) = old.sources.parts()
    PartImage(part).write(file := io.BytesIO())
    new.sources.borrowed = [read_image(memoryview(bytearray(file.getvalue())))[0]]
    assert new.state_copies() == (StateCopy(1, "copy"),)
    again = Run(new, build, ResumePoint.in_memory(1, (0,))).train(3)
    assert_same(state_of(again.objects), state_of(unbroken.objects))


def test_a_survivor_copies_nothing():
    protected = Protected()
    build = BUILDS["AdamW"]
    run = Run(protected, build).train(4)
    tensors = [*run.model.parameters(), *run.optimizer.state[run.model.hidden.weight].values()]
    versions = [t._version for t in tensors]
    assert protected.state_copies() == (StateCopy(4, "live"),)
    again = Run(protected, build, ResumePoint.in_memory(4, (0,)), run.model)
    assert again.optimizer is not run.optimizer
    state = again.optimizer.state[again.model.hidden.weight].values()
    assert all(a is b for a, b in zip([*again.model.parameters(), *state], tensors, strict=True))
    assert [t._version for t in tensors] == versions


def test_the_same_objects_again():
    """Made at module level, not in the train function."""
    objects = full_build(OPTIMIZERS["AdamW"], SCHEDULERS["cosine"])()
    protected = with_memory()
    run = Run(protected, lambda: objects).train(2)
    expected = state_of(objects)
    run.half_step()
    assert protected.state_copies() == (StateCopy(2, "memory"),)
    again = Run(protected, lambda: objects, ResumePoint.in_memory(2, (0,)))
    assert_same(state_of(objects), expected)
    assert protected.state_copies() == (StateCopy(2, "live"),)
    assert len(objects["optimizer"]._optimizer_step_pre_hooks) == 0  # released
    assert again.step == 2


def test_the_same_memory_checkpoint_again_and_again():
    """The optimizer must not keep the tensors of the checkpoint, and write to them."""
    torch.manual_seed(1)
    unbroken = Run(Protected(), BUILDS["AdamW"]).train(6)
    torch.manual_seed(1)
    protected = with_memory()
    run = Run(protected, BUILDS["AdamW"]).train(3)
    for _ in range(3):
        run.half_step()
        assert protected.state_copies() == (StateCopy(3, "memory"),)
        run = Run(protected, BUILDS["AdamW"], ResumePoint.in_memory(3, (0,)), run.model)
    run.train(3)
    assert_same(state_of(run.objects), state_of(unbroken.objects))


@pytest.fixture
def memory():
    with contextlib.closing(NodeMemory.create()) as memory:
        yield memory


def trained_with(memory, num_steps):
    """Return a run with a memory checkpoint of each step, and without a copy in progress."""
    protected = Protected(memory_checkpoints=MemoryCheckpoints(memory, 1, print))
    run = Run(protected, BUILDS["AdamW"])
    for _ in range(num_steps):
        run.train()
        protected.context.wait_for_writer()
    return run


def test_the_optimizer_waits_for_the_copy_of_the_last_step(memory, monkeypatch):
    """A device copies beside the forward and the backward pass. The test takes its place."""
    run, seen = trained_with(memory, 4), []
    expected = state_of(run.objects)["optimizer"], run.model.hidden.weight.detach().clone()

    def wait_for_copies():
        seen.append((state_of(run.objects)["optimizer"], run.model.hidden.weight.detach().clone()))

    monkeypatch.setattr(run.protected.memory_checkpoints, "wait_for_copies", wait_for_copies)
    run.backward()
    assert not seen
    run.optimizer.step()
    assert_same(seen, [expected])


def returned_to(step, memory):
    """Train five steps, lose the live state, and continue from the memory checkpoint of a step."""
    run = trained_with(memory, 5)
    run.half_step()
    assert run.protected.state_copies() == (StateCopy(5, "memory"),)
    return Run(run.protected, BUILDS["AdamW"], ResumePoint.in_memory(step, (0,)))


def test_the_memory_checkpoints_of_abandoned_steps_are_erased(memory):
    """The repeated steps may have other results, for example on another number of ranks."""
    returned_to(4, memory)
    assert [its.step for its in memory.checkpoints()] == [4]


def test_a_restored_optimizer_does_not_follow_the_slot_of_its_checkpoint(memory):
    """A later checkpoint overwrites this slot."""
    run = returned_to(5, memory)
    expected, newest = state_of(run.objects), memory.checkpoints()[0]
    assert newest.step == 5
    memory.write_bytes(newest.slot, 0, bytes(newest.num_bytes))
    assert_same(state_of(run.objects), expected)


def test_what_is_held_when():
    protected = Protected()
    assert protected.state_copies() == ()
    run = Run(protected, BUILDS["SGD-momentum"])
    assert protected.live.has_step(0) and not protected.live.stepped
    run.half_step()
    assert not protected.live.has_step(0) and not protected.live.has_step(1)
    run.commit()
    assert protected.live.has_step(1) and not protected.live.has_step(0)
    run.train(2)
    with torch.no_grad():
        run.model.hidden.bias += 1
    assert protected.state_copies() == (), "written to without a step"
    assert not protected.live.has_step(3)


def large(model=None):
    model = model or nn.Linear(1024, 1024, bias=False)
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters(), fused=True)}


def step_large(run):
    run.model.weight.grad = run.model.weight.detach()
    run.optimizer.step()
    run.commit()


def test_no_step_and_no_section_allocates_a_copy_of_the_state():
    run = Run(Protected(), large)
    with Passes(run.model.weight.nbytes) as passes:
        for _ in range(5):
            run.protected.replay.watch_writes()
            run.protected.replay.begin_batches()
            step_large(run)
            checkpoint_section(run.protected)
    assert passes.num_allocated == pytest.approx(2, abs=0.02), "the moments of AdamW"


@pytest.mark.parametrize("end", ["rewind_modules", "check_unseen_writes"])
def test_a_write_that_no_mark_shows_is_found_after_an_early_rewind(end):
    step_large(run := Run(protected := Protected(), large))
    number = ctypes.c_float.from_address(run.model.weight.data_ptr())
    protected.replay.watch_writes()
    number.value = 7
    protected.replay.rewind_modules(is_early=True)
    with pytest.raises(CheckpointMissing):
        getattr(protected.replay, end)()


WRITES = {
    "counted": lambda run: run.model.weight.detach().mul_(2),
    "data": lambda run: run.model.weight.data.mul_(2),
    "set": lambda run: setattr(run.model.weight, "data", run.model.weight.data * 2),
    "numpy": lambda run: run.model.weight.detach().numpy().fill(7),
    "state": lambda run: run.optimizer.state[run.model.weight]["exp_avg"].data.zero_(),
}


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("is_known", [False, True])
def test_code_that_runs_again_before_the_batches_changes_no_bit(write, is_known):
    """The writes are undone if the code has made them before. Else the state is given up."""
    protected = Protected()
    run = Run(protected, large)
    for _ in range(5):
        protected.replay.watch_writes()
        if is_known and run.step == 2:
            WRITES[write](run)
        protected.replay.begin_batches()
        step_large(run)
    expected = state_of(run.objects)
    protected.state_copies()
    run = Run(protected, large, ResumePoint.in_memory(5, (0,)), run.model)
    protected.replay.expect_repetition(is_unknown=False)
    protected.replay.watch_writes()
    WRITES[write](run)
    if is_known:
        protected.replay.rewind_modules()
        assert_same(state_of(run.objects), expected)
    else:
        with pytest.raises(CheckpointMissing, match="did not before"):
            protected.replay.rewind_modules()
    assert protected.state_copies() == ((StateCopy(5, "live"),) if is_known else ())


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("puts_back", [False, True])
def test_an_interrupted_section_leaves_the_state_only_if_it_has_its_bits(write, puts_back):
    run = Run(Protected(), large)
    for _ in range(3):
        step_large(run)
    before = copy.deepcopy(run.protected.live.tensors())
    WRITES[write](run)
    for key, tensor in run.protected.live.tensors().items() if puts_back else ():
        tensor.detach().copy_(before[key])
    assert run.protected.state_copies() == ((StateCopy(3, "live"),) if puts_back else ())


@pytest.mark.parametrize("name", ["AdamW-fused", "SGD-fused"])
def test_fused_steps_do_not_move_versions_but_are_seen(name):
    """AdamW counts its steps in a tensor whose version does move, but SGD leaves no such trace."""
    protected = Protected()
    run = Run(protected, BUILDS[name]).train(3)
    run.half_step()
    assert not protected.live.has_step(3), "the hook shows it before anything is read"
    assert protected.state_copies() == ()


def test_written_over_before_protect_is_said():
    protected = Protected()
    run = Run(protected, BUILDS["AdamW"]).train(3)
    assert protected.state_copies() == (StateCopy(3, "live"),)
    nn.init.zeros_(run.model.hidden.weight)
    with pytest.raises(CheckpointMissing, match=r"job\.build"):
        Run(protected, BUILDS["AdamW"], ResumePoint.in_memory(3, (0,)), run.model)


def test_lbfgs_comes_back_from_the_middle_of_its_step():
    def build(model=None):
        model = model or nn.Linear(4, 2)
        return {"model": model, "optimizer": torch.optim.LBFGS(model.parameters(), max_iter=3)}

    x = torch.randn(16, 4)

    def step(run):
        def closure():
            run.optimizer.zero_grad()
            loss = run.model(x).square().mean()
            loss.backward()
            return loss

        run.optimizer.step(closure)

    def train(run, n):
        for _ in range(n):
            step(run)
            run.commit()
        return run

    torch.manual_seed(0)
    unbroken = train(Run(Protected(), build), 7)
    torch.manual_seed(0)
    protected = with_memory()
    run = train(Run(protected, build), 4)
    step(run)
    assert protected.state_copies() == (StateCopy(4, "memory"),)
    run = train(Run(protected, build, ResumePoint.in_memory(4, (0,))), 3)
    assert_same(state_of(run.objects), state_of(unbroken.objects))


def test_a_fault_between_two_optimizers_returns_to_the_memory_checkpoint():
    def build():
        a, b = nn.Linear(3, 3), nn.Linear(3, 3)
        return {
            "model": a,
            "critic": b,
            "optimizer": torch.optim.Adam(a.parameters()),
            "critic_optimizer": torch.optim.Adam(b.parameters()),
        }

    protected = with_memory()
    run = Run(protected, build)

    def half(k):
        for model, optimizer in (("model", "optimizer"), ("critic", "critic_optimizer")):
            run.objects[model](torch.ones(2, 3)).sum().backward()
            run.objects[optimizer].step()
            if k == "first":
                return

    for _ in range(5):
        half("both")
        run.commit()
    expected = state_of(run.objects)
    half("first")
    assert protected.state_copies() == (StateCopy(5, "memory"),)
    again = Run(protected, build, ResumePoint.in_memory(5, (0,)))
    assert_same(state_of(again.objects), expected)


def test_average_is_big_state_without_an_optimizer():
    def build(model=None):
        objects = BUILDS["SGD"](model)
        objects["ema"] = AveragedModel(
            objects["model"], multi_avg_fn=get_ema_multi_avg_fn(0.9), use_buffers=True
        )
        return objects

    protected = with_memory()
    run = Run(protected, build).train(2)
    expected = state_of(run.objects)
    run.half_step()
    assert protected.state_copies() == (StateCopy(2, "memory"),)
    again = Run(protected, build, ResumePoint.in_memory(2, (0,)))
    assert_same(state_of(again.objects), expected)
    assert again.objects["ema"].n_averaged.item() == 2


def test_scaler():
    def build():
        model = nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2)
        return {"model": model, "optimizer": optimizer, "scaler": scaler}

    protected = Protected()
    run = Run(protected, build)
    scaler = run.objects["scaler"]

    def step(value):
        run.optimizer.zero_grad()
        scaler.scale(run.model(torch.full((2, 4), value)).sum()).backward()
        assert not protected.live.stepped, "scaling a loss is no step"
        scaler.step(run.optimizer)
        scaler.update()

    step(1.0)
    assert protected.live.stepped
    checkpoint_step(protected, 1)
    assert not protected.live.stepped
    step(float("inf"))  # the optimizer is not called, and yet the step was made
    assert protected.live.stepped
    checkpoint_step(protected, 2)
    step(1.0)
    checkpoint_step(protected, 3)
    expected = scaler.state_dict()
    assert expected["scale"] == 512.0 and expected["_growth_tracker"] == 1
    protected.state_copies()
    again = Run(protected, build, ResumePoint.in_memory(3, (0,)))
    again.objects["scaler"].scale(torch.ones(()))
    assert again.objects["scaler"].state_dict() == expected


def test_disabled_scaler():
    def build():
        model = nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        return {
            "model": model,
            "optimizer": optimizer,
            "scaler": torch.amp.GradScaler("cpu", enabled=False),
        }

    protected = Protected()
    run = Run(protected, build)
    run.model(torch.ones(1, 4)).sum().backward()
    run.optimizer.step()
    checkpoint_step(protected, 1)
    protected.state_copies()
    trained = run.model.weight.detach().clone()
    again = Run(protected, build, ResumePoint.in_memory(1, (0,)))
    assert torch.equal(again.model.weight, trained) and not again.objects["scaler"].is_enabled()


def test_tied_weights_and_a_module_given_twice():
    model = Net()
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    registry = ProtectedObjects(
        {"model": model, "again": model, "part": model.hidden, "optimizer": optimizer}
    )
    assert len(registry.parameters) == len(list(model.parameters()))
    assert all(key.startswith("model.") for key in registry.parameters)
    assert [key for key in registry.parameters if "head" in key] == []
    assert len([key for key in registry.read_buffers() if "running_mean" in key]) == 1


def test_parameters_that_only_the_optimizer_knows():
    def build():
        weight = torch.zeros(3, requires_grad=True)
        return {"optimizer": torch.optim.Adam([weight], lr=0.1), "cursor": Cursor()}

    protected = Protected()
    objects = build()
    protected.protect(
        objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1
    )
    weight = objects["optimizer"].param_groups[0]["params"][0]
    (weight * torch.arange(3)).sum().backward()
    objects["optimizer"].step()
    checkpoint_step(protected, 1)
    protected.state_copies()
    new = build()
    protected.protect(new, resume_point=ResumePoint.in_memory(1, (0,)), rank=0, world_size=1)
    assert torch.equal(new["optimizer"].param_groups[0]["params"][0], weight)


def test_each_commit_copies_the_buffers_into_the_same_memory():
    protected = Protected()
    run = Run(protected, BUILDS["SGD"]).train(5)
    mask = protected.live.checkpoint.snapshot.buffers["model.mask"]
    run.model.mask.data[-1, -2] = 7
    assert mask[-1, -2] == 1
    run.train(1)
    second = protected.live.checkpoint.snapshot.buffers
    assert second["model.mask"] is mask and mask[-1, -2] == 7
    assert second["model.norm.running_mean"] is not run.model.norm.running_mean
    assert torch.equal(second["model.norm.running_mean"], run.model.norm.running_mean)


class Lazy(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(2, 2)
        self.register_buffer("seen", None)
        self.scale = None

    def forward(self, x):
        if self.scale is None:
            del self.scale
            self.register_buffer("scale", x.abs().mean())
        self.seen = x.sum(0) if self.seen is None else self.seen + x.sum(0)  # replaced, not written
        return self.linear(x) * self.scale


def test_buffers_that_appear_later_or_are_replaced():
    def build():
        model = Lazy()
        return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}

    protected = Protected()
    run = Run(protected, build)
    for step in range(1, 5):
        run.model(torch.full((2, 2), float(step))).sum().backward()
        run.optimizer.step()
        if step == 4:
            run.model.register_buffer("late", torch.ones(1))
        checkpoint_step(protected, step)
    expected = dict(run.model.named_buffers())
    assert set(expected) == {"seen", "scale", "late"}
    protected.state_copies()
    again = Run(protected, build, ResumePoint.in_memory(4, (0,)))
    assert_same(dict(again.model.named_buffers()), expected)


def test_a_group_added_while_training():
    protected = Protected()

    def build(extra=False):
        model = nn.ModuleDict({"a": nn.Linear(2, 2), "b": nn.Linear(2, 2)})
        optimizer = torch.optim.SGD(model["a"].parameters(), lr=0.1, momentum=0.9)
        if extra:
            optimizer.add_param_group({"params": model["b"].parameters()})
        return {"model": model, "optimizer": optimizer}

    run = Run(protected, build)
    for step in range(1, 5):
        if step == 3:
            run.optimizer.add_param_group({"params": run.model["b"].parameters()})
        run.model["b"](run.model["a"](torch.ones(1, 2))).sum().backward()
        run.optimizer.step()
        checkpoint_step(protected, step)
    expected = state_of(run.objects)
    protected.state_copies()
    for make in (build, lambda: build(True)):
        again = Run(protected, make, ResumePoint.in_memory(4, (0,)))
        assert_same(state_of(again.objects), expected)


def two_layers(kind=torch.optim.SGD):
    model = nn.ModuleDict({"a": nn.Linear(2, 2), "b": nn.Linear(2, 2)})
    groups = [{"params": [model["a"].weight]}, {"params": [model["a"].bias], "lr": 0.2}]
    return {"model": model, "optimizer": kind(groups, lr=0.1, momentum=0.9)}


def exchange_a_parameter(run):
    run.optimizer.param_groups[0]["params"][0] = run.model["b"].weight


@pytest.mark.parametrize(
    "change", [exchange_a_parameter, lambda run: run.optimizer.param_groups.pop(0)]
)
def test_groups_that_change_without_growing(change):
    def trained(run):
        names = {param: name for name, param in run.model.named_parameters()}
        return [([*map(names.get, its["params"])], its["lr"]) for its in run.optimizer.param_groups]

    run = Run(protected := Protected(), two_layers)
    for step in range(1, 6):
        if step == 4:
            change(run)
        run.model["b"](run.model["a"](torch.ones(1, 2))).sum().backward()
        run.optimizer.step()
        checkpoint_step(protected, step)
    protected.state_copies()
    assert trained(Run(protected, two_layers, ResumePoint.in_memory(5, (0,)))) == trained(run)


def assign_twice_the_weights(module):
    module.load_state_dict({key: 2 * its for key, its in module.state_dict().items()}, assign=True)


@pytest.mark.parametrize("is_in_section", [False, True])
def test_a_parameter_that_is_replaced_comes_back(is_in_section):
    run = Run(protected := Protected(), two_layers)
    for step in range(1, 5):
        checkpoint_step(protected, step)
    if is_in_section:
        assign_twice_the_weights(run.model["b"])
        checkpoint_section(protected)
    else:
        assign_twice_the_weights(run.model["b"])
        checkpoint_step(protected, 5)
    (held,) = protected.state_copies()
    point = ResumePoint.in_memory(held.step, (0,))
    point = msgspec.structs.replace(point, num_sections=held.num_sections)
    assert_same(Run(protected, two_layers, point).model.state_dict(), run.model.state_dict())


def replace_the_weights(model):
    assign_twice_the_weights(model["b"])


def replace_a_layer(model):
    model["b"] = copy.deepcopy(model["b"])


def replace_a_buffer(model):
    model["b"].scale = model["b"].scale + 1


def add_a_buffer(model):
    model["b"].register_buffer("late", torch.ones(2))


@pytest.mark.parametrize(
    "change", [replace_the_weights, replace_a_layer, replace_a_buffer, add_a_buffer]
)
def test_an_alias_of_a_new_tensor_comes_back_as_an_alias(change):
    def build():
        objects = two_layers()
        objects["model"]["b"].register_buffer("scale", torch.ones(2))
        return objects | {"stats": State(best=None)}

    run = Run(protected := Protected(), build)
    for step in range(1, 5):
        checkpoint_step(protected, step)
    change(run.model)
    run.objects["stats"].best = run.model.state_dict()
    checkpoint_step(protected, 5)
    protected.state_copies()
    again = Run(protected, build, ResumePoint.in_memory(5, (0,)))
    for tensor in again.model.state_dict().values():
        tensor.fill_(7)
    assert_same(again.objects["stats"].best, again.model.state_dict())


@pytest.mark.parametrize("change", [replace_the_weights, replace_a_layer])
def test_the_settings_follow_a_new_parameter_and_the_old_one_is_freed(change):
    run = Run(protected := Protected(), two_layers)
    old = weakref.ref(run.model["b"].weight)
    change(run.model)
    checkpoint_step(protected, 1)
    run.model["b"].eval().weight.requires_grad_(False)
    checkpoint_step(protected, 2)
    is_freed = old() is None
    protected.state_copies()
    new = Run(protected, two_layers, ResumePoint.in_memory(2, (0,))).model["b"]
    assert (new.weight.requires_grad, new.bias.requires_grad, new.training) == (False, True, False)
    assert is_freed


def test_an_alias_of_a_replaced_parameter_does_not_overwrite_the_restored_one():
    def build():
        objects = two_layers()
        return objects | {"stats": State(first=objects["model"].state_dict())}

    run = Run(protected := Protected(), build)
    replace_the_weights(run.model)
    checkpoint_step(protected, 1)
    expected = copy.deepcopy(run.model.state_dict())
    protected.state_copies()
    assert_same(Run(protected, build, ResumePoint.in_memory(1, (0,))).model.state_dict(), expected)


class OwnList(torch.optim.SGD):
    """Has the groups of an inner optimizer in a list of its own."""

    def __init__(self, params, **options):
        self.base = torch.optim.SGD(params, **options)
        super().__init__(self.base.param_groups)


def share_a_new_group(run):
    run.optimizer.base.add_param_group({"params": []})
    run.optimizer.param_groups.append(run.optimizer.base.param_groups[-1])


def train_a_stranger(run):
    run.optimizer.add_param_group({"params": [nn.Parameter(torch.ones(3))]})


def train_a_new_layer(run):
    run.model["c"] = nn.Linear(2, 2)
    run.optimizer.add_param_group({"params": run.model["c"].parameters()})


@pytest.mark.parametrize(
    ("kind", "change", "words"),
    [
        (torch.optim.SGD, train_a_stranger, "a parameter of shape (3,) that no protected module"),
        (torch.optim.SGD, train_a_new_layer, "model.c.bias was added"),
        (torch.optim.SGD, lambda run: run.model.update({"c": nn.Linear(2, 2)}), "model.c.bias was"),
        (torch.optim.SGD, lambda run: assign_twice_the_weights(run.model), "a.weight was replaced"),
        (torch.optim.SGD, lambda run: run.model.double(), "a.weight has got another shape or type"),
        (OwnList, share_a_new_group, "the parameter groups of optimizer have changed"),
    ],
)
def test_a_change_that_cannot_come_back_is_refused_at_its_commit(kind, change, words):
    run = Run(protected := Protected(), lambda: two_layers(kind))
    for step in range(1, 4):
        checkpoint_step(protected, step)
    change(run)
    with pytest.raises(ConfigError) as caught:
        checkpoint_step(protected, 4)
    assert words in str(caught.value)


def test_what_is_found_inside_a_plain_object():
    objects = two_layers()
    scheduler, deep = MultiStepLR(objects["optimizer"], [1]), nn.Linear(1, 1)
    owner = SimpleNamespace(scheduler=scheduler, part=objects["model"]["a"])
    owner.a = State(b=[[{(1, 2): SimpleNamespace(owner=owner, c=[deep])}]])
    found = with_nested(objects | {"x": owner}, lambda its: its)
    assert found == objects | {"x": owner, "x/scheduler": scheduler, "x/a/b/0/0/0/c/0": deep}


class Forwarding:
    def __init__(self, module):
        self.module = module

    def __getattr__(self, name):
        return getattr(self.module, name)


class WithHelpers(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.optimizer = torch.optim.SGD(self.parameters())
        self.average, self.options = Forwarding(nn.Linear(1, 1)), SimpleNamespace(owner=self)
        self.options.criterion = nn.MSELoss()


def test_what_is_found_in_the_attributes_of_a_module():
    found = with_nested({"x": nn.Sequential(WithHelpers())}, lambda its: its)
    assert list(found) == ["x", "x/0/optimizer", "x/0/average", "x/0/average/module"]


def test_extra_state_and_own_format_of_an_optimizer():
    class WithExtra(nn.Linear):
        calls = 0

        def get_extra_state(self):
            return {"calls": self.calls}

        def set_extra_state(self, state):
            self.calls = state["calls"]

    class Lookahead(torch.optim.SGD):
        def state_dict(self):
            return {**super().state_dict(), "slow": self.slow}

        def load_state_dict(self, state):
            state = dict(state)
            self.slow = state.pop("slow")
            super().load_state_dict(state)

    def build():
        model = WithExtra(2, 2)
        optimizer = Lookahead(model.parameters(), lr=0.1, momentum=0.9)
        optimizer.slow = torch.zeros(2)
        return {"model": model, "optimizer": optimizer}

    protected = Protected()
    run = Run(protected, build)
    for step in range(1, 5):
        run.model(torch.ones(1, 2)).sum().backward()
        run.model.calls += 1
        run.optimizer.step()
        run.optimizer.slow += 1
        checkpoint_step(protected, step)
    protected.state_copies()
    again = Run(protected, build, ResumePoint.in_memory(4, (0,)))
    assert again.model.calls == 4
    assert torch.equal(again.optimizer.slow, torch.full((2,), 4.0))
    assert_same(
        [s["momentum_buffer"] for s in again.optimizer.state.values()],
        [s["momentum_buffer"] for s in run.optimizer.state.values()],
    )


def test_scheduler_that_writes_the_rate_when_loaded():
    class Eager(CosineAnnealingLR):
        def load_state_dict(self, state):
            super().load_state_dict(state)
            for group in self.optimizer.param_groups:
                group["lr"] = 99.0

    build = full_build(OPTIMIZERS["SGD"], lambda o: Eager(o, 20))
    protected = Protected()
    run = Run(protected, build).train(3)
    rates = [group["lr"] for group in run.optimizer.param_groups]
    protected.state_copies()
    again = Run(protected, build, ResumePoint.in_memory(3, (0,)))
    assert [group["lr"] for group in again.optimizer.param_groups] == rates


def test_a_scheduler_is_restored_into_the_objects_that_it_still_had():
    made = []

    def make(optimizer):
        scheduler = SCHEDULERS["sequential"](optimizer)
        made.append(([], torch.zeros(2), [0], {"epochs": len(made)}))
        seen, total, scheduler.replaced, scheduler.options = made[-1]
        scheduler._schedulers[1].pair = seen, {"total": total}
        return scheduler

    protected, build = Protected(), full_build(OPTIMIZERS["SGD"], make)
    run = Run(protected, build)
    made[0][0].append(1)
    made[0][1].add_(2)
    run.objects["scheduler"].replaced = [3]
    for step in 1, 2:
        run.train()
        protected.state_copies()
        run = Run(protected, build, ResumePoint.in_memory(step, (0,)))
        scheduler, (seen, total, replaced, options) = run.objects["scheduler"], made[-1]
        pair = scheduler._schedulers[1].pair
        assert pair[0] is seen and pair[1]["total"] is total
        assert (seen, total.tolist(), scheduler.replaced) == ([1], [2, 2], [3])
        assert (replaced, options) == ([0], {"epochs": step})


def test_generators_on_disk_for_a_rank_whose_process_left_none(tmp_path):
    """The rank gets the state from elsewhere, but the disk may have its generators."""
    protected = with_disk(tmp_path)
    Run(protected, BUILDS["SGD"]).train(7)
    persist(protected, tmp_path)
    first = torch.rand(3)
    protected.records.in_process.clear()
    Run(protected, BUILDS["SGD"], ResumePoint.in_memory(7, (0,)))
    assert torch.equal(torch.rand(3), first)
    protected.records.in_process.clear()
    disk_of(protected, tmp_path / "empty")
    with pytest.raises(RecordsLost, match=r"rank 0.*step 7"):
        Run(protected, BUILDS["SGD"], ResumePoint.in_memory(7, (0,)))


def test_a_checkpoint_that_lacks_a_record_is_passed_over_or_refused(tmp_path, monkeypatch):
    def start(step, handled=()):
        point, place = ResumePoint(ResumeKind.DURABLE, step), {"rank": 0, "world_size": 1}
        protected = with_disk(tmp_path)
        return protected.protect(BUILDS["SGD"](), resume_point=point, handled=handled, **place)

    run = Run(protected := with_disk(tmp_path), BUILDS["SGD"])
    for step in 2, 4:
        run.train(2)
        persist(protected, tmp_path)
        wait_until(lambda step=step: checkpoint_reader.newest_complete(tmp_path) == step, "a write")
    monkeypatch.setattr(
        RankState, "_record_to_restore", lambda *_: None
    )  # as if another rank had written
    with pytest.raises(CheckpointCorrupt, match=r"4 lacks.*rank 0.*mark_handled"):
        start(4)
    with pytest.raises(ConfigError, match=r'no older one.* job.mark_handled\("generators"\)'):
        start(2)
    assert start(2, handled=["generators"]) == 2


@pytest.mark.parametrize(
    ("objects", "words"),
    [
        (lambda m, o: {"model": m, "cursor": object()}, ["cursor", "state_dict()"]),
        (lambda m, o: {"model": m, "data": StatefulItems(0, 0)}, ["data=", "job.loader(data)"]),
        (lambda m, o: {"model": m, "data": make_source("stateful-0", 0, 0)}, ["job.loader(data)"]),
        (lambda m, o: {"model": m, "lr": 0.1}, ["lr", "float"]),
        (lambda m, o: {"model": nn.LazyLinear(3)}, ["model.weight", "run one batch"]),
        (lambda m, o: {"model": m, "o": Duck(m)}, ["o=", "without torch's step hooks"]),
        (lambda m, o: {"model": m, "o": Unhooked(m)}, ["o=", "no torch step hooks"]),
        (lambda m, o: {"model": m, "x": Holder({"a": [print]})}, ["x.a.0", "builtin_function"]),
        (
            lambda m, o: {"model": nn.Module().register_module("x", None) or Meta()},
            ["model.w", "meta"],
        ),
    ],
)
def test_refused_in_one_line(objects, words):
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(ConfigError) as caught:
        Protected().protect(
            objects(model, optimizer),
            resume_point=ResumePoint(ResumeKind.INITIAL, 0),
            rank=0,
            world_size=1,
        )
    text = str(caught.value)
    assert "\n" not in text
    for word in words:
        assert word in text


class Meta(nn.Module):
    def __init__(self):
        super().__init__()
        self.w = nn.Parameter(torch.zeros(2, device="meta"))


class Holder:
    def __init__(self, state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Duck(Holder):
    def __init__(self, model):
        super().__init__({})
        self.param_groups = [{"params": list(model.parameters())}]

    def step(self):
        pass


class Unhooked(torch.optim.SGD):
    def __init__(self, model):
        self.param_groups = [{"params": list(model.parameters())}]

    def step(self):
        pass


@pytest.mark.parametrize("change", ["shape", "dtype", "missing", "extra", "objects", "order"])
def test_other_objects_at_the_next_entry(change):
    protected = Protected()

    def build(**options):
        model = nn.Sequential(nn.Linear(2, options.get("width", 2)), *options.get("more", []))
        model.to(options.get("dtype", torch.float32))
        order = options.get("order", list)
        objects = {"model": model, "optimizer": torch.optim.SGD(order(model.parameters()), lr=0.1)}
        return objects | options.get("objects", {})

    first = build(more=[nn.Linear(2, 2)] if change == "missing" else [])
    protected.protect(first, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1)
    protected.state_copies()
    other = {
        "shape": {"width": 3},
        "dtype": {"dtype": torch.float64},
        "missing": {},
        "extra": {"more": [nn.Linear(2, 2)]},
        "objects": {"objects": {"cursor": Cursor()}},
        "order": {"order": lambda params: list(params)[::-1]},  # as sets give them
    }[change]
    new = build(**other)
    before = state_of(new)
    with pytest.raises(ConfigError) as caught:
        protected.protect(new, resume_point=ResumePoint.in_memory(0, (0,)), rank=0, world_size=1)
    assert "\n" not in str(caught.value)
    expected = {
        "shape": "model.0.weight",
        "dtype": "model.0.weight",
        "missing": "model.1.weight",
        "extra": "model.1.weight",
        "objects": "cursor",
        "order": "in another order",
    }[change]
    assert expected in str(caught.value)
    assert_same(state_of(new), before)
    assert protected.state_copies() == (StateCopy(0, "live"),)


@pytest.mark.parametrize("writes", [False, True])
def test_a_section_counts_only_after_its_vote(writes):
    """A fault interrupts the vote for the second section, whose record is stored already."""
    protected, build = with_memory(), BUILDS["AdamW"]
    run, states, generators = Run(protected, build).train(4), [], []
    for number in range(2):
        protected.context.wait_for_writer()
        if writes:
            run.model.frozen.weight.data.mul_(2)  # as a target network
        run.objects["cursor"].consumed += 1
        states.append(state_of(run.objects))
        generators.append(torch.get_rng_state())
        protected.live.num_sections += 1
        read_checkpoint(protected)
        protected.memory.copy(is_wanted=True)
        if number == 0:
            protected.confirm()
        torch.rand(1)
    assert [(its.source, *its.version) for its in protected.state_copies()] == [("memory", 4, 1)]
    point = msgspec.structs.replace(ResumePoint.in_memory(4, (0,)), num_sections=1)
    assert_same(state_of(Run(protected, build, point).objects), states[0])
    assert torch.equal(torch.get_rng_state(), generators[0])


def test_a_state_is_neither_offered_nor_copied_before_its_vote(memory):
    run = trained_with(memory, 4)
    run.half_step()
    run.protected.count_step(5)
    read_checkpoint(run.protected)
    assert run.protected.live.is_copied
    assert run.protected.state_copies() == (StateCopy(4, "memory"),)
    run.protected.finish_copies()
    assert max(its.step for its in memory.checkpoints()) == 4


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_confirmed_state_is_copied_later_only_if_it_is_unchanged(memory, is_changed):
    protected = Protected(memory_checkpoints=MemoryCheckpoints(memory, 100, print))
    run = Run(protected, BUILDS["AdamW"]).train(3)
    run.model.hidden.bias.data.add_(is_changed)
    protected.memory.copy(is_wanted=True, waits=True)
    protected.finish_copies()
    assert (3 in [its.step for its in memory.checkpoints()]) != is_changed


def test_a_new_process_continues_from_the_memory_checkpoint():
    build = BUILDS["AdamW"]
    torch.manual_seed(5)
    unbroken = Run(Protected(), build).train(8)
    torch.manual_seed(5)
    old = Run(with_memory(), build).train(4).protected
    old.context.wait_for_writer()
    new = Protected(
        memory_checkpoints=MemoryCheckpoints(old.context.memory_checkpoints.memory, 1, print)
    )
    run = Run(new, build, ResumePoint.in_memory(4, (0,)))
    assert_same(state_of(run.train(4).objects), state_of(unbroken.objects))


def test_a_needed_step_gets_its_copy_although_its_slots_are_slow_to_get(monkeypatch):
    protected = Protected(memory_checkpoints=MemoryCheckpoints(NodeMemory.create(), 100, print))
    Run(protected, BUILDS["AdamW"]).half_step()
    checkpoints, polls = protected.context.memory_checkpoints, threading.Semaphore(0)

    def reserve(*arguments, below=checkpoints.memory.reserve):
        for _ in range(3):
            assert polls.acquire(timeout=WAIT_S)
        return below(*arguments)

    monkeypatch.setattr(slots, "_SMALL_BYTES", 0)
    monkeypatch.setattr(checkpoints.memory, "reserve", reserve)
    monkeypatch.setattr(protected.context, "progress", polls.release)
    protected.count_step(1)
    protected.read_state()
    protected.memory.copy(is_wanted=True, waits=True)
    protected.confirm()
    protected.release()
    checkpoints.finish()
    assert steps_in_memory(checkpoints) == [1]


def test_a_process_without_a_state_writes_the_memory_checkpoint_to_disk(tmp_path):
    """A stop can come while all ranks evaluate after the last step of an epoch."""
    protected = with_memory()
    disk_of(protected, tmp_path)
    run = Run(protected, BUILDS["AdamW"]).train(4)
    expected, generator = run.model.hidden.weight.clone(), torch.get_rng_state()
    run.half_step()
    assert protected.state_copies() == (StateCopy(4, "memory"),)
    disk_of(protected, tmp_path).persist_last(
        Persist(SELF, 4, (StateCopy(4),)), DiskRequest(str(tmp_path))
    )
    new = with_disk(tmp_path)
    again = Run(new, BUILDS["AdamW"], ResumePoint(ResumeKind.DURABLE, 4))
    assert torch.equal(again.model.hidden.weight, expected)
    assert torch.equal(torch.get_rng_state(), generator)


def test_a_state_copy_names_the_generation_that_made_it():
    """A state that was committed in one generation is not another's until that one restored it."""
    build = BUILDS["SGD"]
    objects = build()
    protected = Protected()
    options = {"rank": 0, "world_size": 1}
    protected.protect(
        objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), generation=3, **options
    )
    checkpoint_step(protected, 1)
    assert protected.state_copies() == (StateCopy(1, "live", 3),)
    with pytest.raises(ConfigError):  # generation 4 ends before anything is restored in it
        protected.protect({}, resume_point=ResumePoint.in_memory(1, (0,)), generation=4, **options)
    assert protected.state_copies() == (StateCopy(1, "live", 3),)
    protected.protect(objects, resume_point=ResumePoint.in_memory(1, (0,)), generation=5, **options)
    assert protected.state_copies()[0] == StateCopy(1, "live", 5)


def test_commit_without_protect():
    with pytest.raises(ConfigError, match=r"job\.protect"):
        checkpoint_step(Protected(), 1)


def test_small_state_that_turns_bad_later():
    holder = Holder({"x": 1})
    protected = Protected()
    run = Run(protected, lambda: {**BUILDS["SGD"](), "log": holder}).train(1)
    holder.state["fn"] = print
    with pytest.raises(ConfigError, match=r"log\.fn"):
        run.train(1)


def test_rewind_before_the_first_batch():
    protected = Protected()
    run = Run(protected, BUILDS["SGD"]).train(2)
    state = torch.get_rng_state()
    protected.state_copies()
    run = Run(protected, BUILDS["SGD"], ResumePoint.in_memory(2, (0,)))
    torch.rand(3)
    protected.replay.rewind_rng()
    assert torch.equal(torch.get_rng_state(), state)
    run.train(1)
    state = torch.get_rng_state()
    protected.replay.rewind_rng()
    assert torch.equal(torch.get_rng_state(), state), "only before the first step"


def test_the_state_of_an_optimizer_keeps_its_strides():
    def build(model=None):
        model = model or nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
        return {"model": model, "optimizer": torch.optim.Adam(model.parameters())}

    protected = Protected()
    run = Run(protected, build)
    for step in itertools.chain((1, 2)):
        run.model(torch.ones(1, 3, 5, 5)).sum().backward()
        run.optimizer.step()
        state = run.optimizer.state[run.model.weight]
        state["basis"] = torch.eye(4) if step == 1 else torch.linalg.qr(torch.rand(4, 4)).Q
        state["exp_avg_sq"] = state["exp_avg_sq"].contiguous()
        checkpoint_step(protected, step)
    snapshot = protected.live.checkpoint.snapshot
    new = build()
    registry = ProtectedObjects({**new, **Protected().own_objects})
    flat = {key: t.contiguous().clone() for key, t in snapshot.states.items()}
    snapshot.states = flat
    registry.restore(snapshot)
    weight = new["model"].weight
    assert new["optimizer"].state[weight]["exp_avg"].stride() == weight.stride()
    for name, tensor in new["optimizer"].state[weight].items():
        assert tensor.stride() == state[name].stride(), name
    assert_same(new["optimizer"].state_dict(), run.optimizer.state_dict())


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_last_checkpoint_never_has_weights_that_were_loaded_after_the_last_step(
    tmp_path, is_kept
):
    protected = with_disk(tmp_path)
    run = Run(protected, BUILDS["AdamW"]).train(3)
    last = {f"model.{name}": its.detach().clone() for name, its in run.model.named_parameters()}
    if is_kept:
        protected.result.keep(has_checkpoint=True)
    for param in run.model.parameters():
        param.data.fill_(7.0)
    protected.result.end_function()
    assert protected.state_copies() == ((StateCopy(3, "live"),) if is_kept else ())
    if is_kept:
        disk_of(protected, tmp_path).persist_last(
            Persist(SELF, 3, (StateCopy(3),)), DiskRequest(str(tmp_path))
        )
        torch.testing.assert_close(
            checkpoint_reader.load(tmp_path, 3).snapshot().parameters, last, rtol=0, atol=0
        )
