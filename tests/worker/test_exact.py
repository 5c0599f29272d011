"""Gradients of exact=True: the same bits at any world size; what cannot have them is refused."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from resilient.core.batches import BatchSchedule
from resilient.errors import ConfigError
from resilient.gradients import buckets
from resilient.gradients.reducers import Reducers
from resilient.state.rng import set_seed
from tests.forms import slow
from tests.worker.ranks import run_ranks

WORLDS = (1, 2, 3, 4, 5)


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "FIRST_BUCKET_BYTES", 600)
    monkeypatch.setattr(buckets, "BUCKET_BYTES", 1500)


class Net(nn.Module):
    """BatchNorm, dropout, a branch that only some parts take, a parameter that nobody uses."""

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        torch.manual_seed(5)
        self.body = nn.Sequential(
            nn.Linear(6, 40), nn.BatchNorm1d(40), nn.ReLU(), nn.Dropout(0.3), nn.Linear(40, 31)
        )
        self.head = nn.Linear(31, 4)
        self.branch = nn.Linear(31, 4)
        self.unused = nn.Parameter(torch.ones(3))
        self.to(dtype)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.body(x)
        return self.branch(hidden) if x[0, 0] > 0.4 else self.head(hidden)


class Scenario:
    """One loop over the parts of a few batches, as a Batch makes it; what is seen is kept.

    Attributes:
        seen: tensors that have to be the same in every world, in order.
    """

    def __init__(
        self, rank: int, world_size: int, schedule: BatchSchedule, *modules: nn.Module
    ) -> None:
        self.rank, self.world_size, self.schedule = rank, world_size, schedule
        self.exchanges = Reducers(group=None, world_size=world_size, rank=rank, exact=True)
        self.modules = modules
        for module in modules:
            self.exchanges.add(module)
        self.seen: list[Any] = []
        draw = torch.Generator().manual_seed(2)
        self.x = torch.randn(schedule.num_samples, 6, generator=draw)
        self.y = torch.randint(0, 4, (schedule.num_samples,), generator=draw)

    def microbatches(self, step: int, loop: int = 0) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        span = self.schedule.batch(step)
        microbatches = self.schedule.microbatches(span, self.rank, self.world_size)
        self.exchanges.begin_microbatches(
            self.schedule.num_microbatches_of(span), len(microbatches)
        )
        if not microbatches:
            self.exchanges.microbatch(0, True, 0, span.num_samples, 0)
        previous = 0
        for index, microbatch in enumerate(microbatches):
            is_last = index == len(microbatches) - 1
            self.exchanges.microbatch(
                index, is_last, microbatch.num_samples, span.num_samples, previous
            )
            previous = microbatch.num_samples
            set_seed(1000 * step + 100 * loop + microbatch.number)
            yield (
                self.x[microbatch.start : microbatch.stop],
                self.y[microbatch.start : microbatch.stop],
            )
        self.exchanges.end_microbatches()

    def see(self, *modules: nn.Module) -> None:
        for module in modules or self.modules:
            self.seen += [None if p.grad is None else p.grad.clone() for p in module.parameters()]
            self.seen += [p.detach().clone() for p in module.parameters()]
            self.seen += [b.clone() for b in module.buffers()]

    def step(self, optimizer: torch.optim.Optimizer) -> None:
        self.exchanges.flush(optimizer)
        optimizer.step()


def same_in_every_world(
    tmp_path: Any, fn: Callable[..., list[Any]], *args: Any, worlds: tuple[int, ...] = WORLDS
) -> list[Any]:
    """Runs fn(rank, world_size, *args) in worlds of several sizes; returns what all of them saw."""
    first: list[Any] | None = None
    for world_size in worlds:
        for rank, seen in enumerate(run_ranks(tmp_path, world_size, fn, world_size, *args)):
            first = seen if first is None else first
            assert len(seen) == len(first) > 0
            for number, (a, b) in enumerate(zip(seen, first, strict=True)):
                where = f"item {number} of rank {rank} of {world_size}"
                assert (a is None) == (b is None), where
                assert a is None or torch.equal(a, b), where
    assert first is not None
    return first


# ---------------------------------------------------------------- one backward a part


def train(
    rank: int, world_size: int, schedule: BatchSchedule, dtype: torch.dtype, set_to_none: bool
) -> Any:
    model = Net(dtype)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(schedule.num_steps):
        for x, y in run.microbatches(step):
            F.cross_entropy(model(x.to(dtype)), y).backward()
        run.seen.append(nn.utils.clip_grad_norm_(model.parameters(), 0.5))
        run.step(optimizer)
        run.see()
        optimizer.zero_grad(set_to_none)
    return run.seen


@pytest.mark.parametrize(
    ("num_microbatches", "dtype", "set_to_none"),
    [
        slow(4, torch.float32, True),
        slow(12, torch.float32, True),
        slow(12, torch.float32, False),
        slow(6, torch.float64, True),
        (3, torch.bfloat16, True),
        slow(1, torch.float32, True),
    ],
    ids=str,
)
def test_the_same_bits_in_every_world(tmp_path, num_microbatches, dtype, set_to_none):
    # Three whole batches and a short one, whose parts are fewer and uneven.
    schedule = BatchSchedule(84, 24, num_microbatches, epochs=2, drop_last=False)
    seen = same_in_every_world(tmp_path, train, schedule, dtype, set_to_none)
    assert any(value is None for value in seen)  # the gradient of the parameter that nobody uses


def by_microbatches(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    model = Net(torch.float64)
    model.body[3].p = 0.0
    run = Scenario(rank, world_size, schedule, model)
    for x, y in run.microbatches(0):
        F.cross_entropy(model(x.double()), y).backward()
    return [p.grad for p in model.parameters()]


def test_it_is_the_gradient_of_the_mean_over_the_batch(tmp_path):
    schedule = BatchSchedule(22, 24, 6, drop_last=False)
    found = same_in_every_world(tmp_path, by_microbatches, schedule, worlds=(3,))
    model = Net(torch.float64)
    model.body[3].p = 0.0
    run = Scenario(0, 1, schedule)
    span = schedule.batch(0)
    for microbatch in schedule.microbatches(span, 0, 1):
        x, y = (
            run.x[microbatch.start : microbatch.stop].double(),
            run.y[microbatch.start : microbatch.stop],
        )
        (F.cross_entropy(model(x), y) * microbatch.num_samples / span.num_samples).backward()
    for a, param in zip(found, model.parameters(), strict=True):
        assert (a is None) == (param.grad is None)
        if a is not None:
            torch.testing.assert_close(a, param.grad)


# ---------------------------------------------------------------- other loops


def two_losses(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """Two backwards a part, of one forward; gradients are cleared only every other step."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(schedule.num_steps):
        for x, y in run.microbatches(step):
            out = model(x)
            F.cross_entropy(out, y).backward(retain_graph=True)
            (out.square().mean() + model(x.flip(0)).abs().mean()).backward()
        run.step(optimizer)
        run.see()
        if step % 2:
            optimizer.zero_grad()
    return run.seen


def gan(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """Two modules, two loops over the same parts; the generator's loss reaches both."""
    torch.manual_seed(3)
    maker = nn.Sequential(nn.Linear(6, 20), nn.BatchNorm1d(20), nn.Dropout(0.2), nn.Linear(20, 6))
    critic = nn.Sequential(
        nn.utils.spectral_norm(nn.Linear(6, 20)), nn.ReLU(), nn.Dropout(0.2), nn.Linear(20, 1)
    )
    makers = torch.optim.Adam(maker.parameters(), lr=1e-3)
    critics = torch.optim.Adam(critic.parameters(), lr=1e-3)
    run = Scenario(rank, world_size, schedule, maker, critic)
    for step in range(schedule.num_steps):
        for x, _ in run.microbatches(step):
            made = maker(torch.randn_like(x)).detach()
            (critic(made).mean() - critic(x).mean()).backward()
        run.step(critics)
        makers.zero_grad()
        for x, _ in run.microbatches(step, loop=1):
            (-critic(maker(torch.randn_like(x))).mean()).backward()
        run.step(makers)
        run.see()
        critics.zero_grad()
    return run.seen


def accumulated_in_the_loop(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """zero_grad() at the top of the loop over the parts, and clipping inside of it.

    (Not with a short batch: a rank without a part of it clips nothing.)
    """
    schedule = replace(schedule, drop_last=True)
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(schedule.num_steps):
        for x, y in run.microbatches(step):
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        run.step(optimizer)
        run.see()
    return run.seen


class Checkpointed(nn.Module):
    def __init__(self, reentrant: bool) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.reentrant = reentrant
        self.first = nn.Linear(6, 30)
        self.body = nn.Sequential(nn.Linear(30, 30), nn.Dropout(0.3), nn.ReLU())
        self.last = nn.Linear(30, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(checkpoint(self.body, self.first(x), use_reentrant=self.reentrant))


def checkpointed(rank: int, world_size: int, schedule: BatchSchedule, reentrant: bool) -> Any:
    model = Checkpointed(reentrant)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(schedule.num_steps):
        for x, y in run.microbatches(step):
            F.cross_entropy(model(x), y).backward()
        run.step(optimizer)
        run.see()
        optimizer.zero_grad()
    return run.seen


def kept_gradients(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """A script that keeps gradients of older steps finds them as they were."""
    model = Net()
    run = Scenario(rank, world_size, schedule, model)
    kept = []
    for step in range(schedule.num_steps):
        for x, y in run.microbatches(step):
            F.cross_entropy(model(x), y).backward()
        kept.append([p.grad for p in model.parameters()])
        run.see()
        model.zero_grad()
    flat = [grad for grads in kept for grad in grads]
    return [*run.seen, *flat]


def scaled(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """A GradScaler with a batch whose gradients overflow."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=2)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(schedule.num_steps):
        for x, y in run.microbatches(step):
            with torch.autocast("cpu", dtype=torch.bfloat16):
                out = model(x)
            loss = F.cross_entropy(out.float(), y) * (float("inf") if step == 2 else 1)
            scaler.scale(loss).backward()
        run.exchanges.flush(optimizer)
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        run.seen += [
            torch.tensor(scaler.get_scale()),
            *[p.detach().clone() for p in model.parameters()],
        ]
        run.seen += [b.clone() for b in model.buffers()]
        optimizer.zero_grad()
    return run.seen


@pytest.mark.parametrize(
    ("fn", "args"),
    [
        slow(two_losses, ()),
        (gan, ()),
        slow(accumulated_in_the_loop, ()),
        slow(checkpointed, (False,)),
        slow(kept_gradients, ()),
        slow(scaled, ()),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
@pytest.mark.parametrize("num_microbatches", [slow(4), 6])
def test_other_loops(tmp_path, fn, args, num_microbatches):
    schedule = BatchSchedule(84, 24, num_microbatches, epochs=1, drop_last=False)
    same_in_every_world(tmp_path, fn, schedule, *args, worlds=(1, 3, 4))


# ---------------------------------------------------------------- refused


@contextlib.contextmanager
def refused(text: str) -> Iterator[None]:
    with pytest.raises(ConfigError, match=text):
        yield


def alone(num_microbatches: int = 3, *modules: nn.Module) -> Scenario:
    return Scenario(0, 1, BatchSchedule(24, 12, num_microbatches), *modules)


def test_an_optimizer_that_steps_between_microbatches_is_refused():
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = alone(3, model)
    with refused("between two microbatches of a global batch: call optimizer.step"):
        for x, y in run.microbatches(0):
            F.cross_entropy(model(x), y).backward()
            run.step(optimizer)


def test_a_backward_outside_of_the_microbatches_is_refused():
    model = Net()
    run = alone(3, model)
    for x, y in run.microbatches(0):
        F.cross_entropy(model(x), y).backward()
    with refused("outside of the microbatches of a batch"):
        model.head.weight.square().sum().backward()


def test_gradients_that_are_set_between_microbatches_are_refused():
    model = Net()
    run = alone(3, model)
    with refused("was set between two microbatches"):
        for x, y in run.microbatches(0):
            F.cross_entropy(model(x), y).backward()
            for param in model.parameters():
                param.grad = torch.zeros_like(param)


def test_more_backwards_for_an_earlier_microbatch_are_refused():
    model = Net()
    run = alone(3, model)
    with refused("equally often for each microbatch"):
        for number, (x, y) in enumerate(run.microbatches(0)):
            for _ in range(2 if number == 0 else 1):
                F.cross_entropy(model(x), y).backward()


def test_more_backwards_for_the_last_microbatch_are_refused():
    """Which part is a rank's last depends on the world."""
    model = Net()
    run = alone(3, model)
    with refused("equally often for each"):
        for number, (x, y) in enumerate(run.microbatches(0)):
            for _ in range(2 if number == 2 else 1):
                F.cross_entropy(model(x), y).backward()


class BreaksOff(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> torch.Tensor:
        raise ArithmeticError("no good")


def test_a_backward_that_is_broken_off_and_passed_over_is_refused():
    """Some of its gradients are in the sums already."""
    model = Net()
    run = alone(3, model)
    with refused("was broken off"):
        for number, (x, y) in enumerate(run.microbatches(0)):
            hidden = model.body(x)
            if number == 1:
                hidden = BreaksOff.apply(hidden)
            with contextlib.suppress(ArithmeticError):
                F.cross_entropy(model.head(hidden), y).backward()


def left_early(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """A loop that is left at its last part: it has ended when the step is committed."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(schedule.num_steps):
        num_microbatches = len(schedule.microbatches(schedule.batch(step), rank, world_size))
        for number, (x, y) in enumerate(run.microbatches(step)):
            F.cross_entropy(model(x), y).backward()
            if number == num_microbatches - 1:
                break
        run.step(optimizer)
        run.exchanges.settle()
        run.see()
        optimizer.zero_grad()
    return run.seen


@pytest.mark.slow
def test_a_loop_that_is_left_early(tmp_path):
    schedule = BatchSchedule(84, 24, 4, epochs=1, drop_last=False)
    same_in_every_world(tmp_path, left_early, schedule)


def test_sync_batch_norm_and_sparse_gradients_are_refused():
    with refused("net.1 is a SyncBatchNorm"):
        alone(1, nn.ModuleDict({"net": nn.Sequential(nn.Linear(6, 4), nn.SyncBatchNorm(4))}))
    with refused("is complex"):
        alone(1, nn.Linear(6, 4, dtype=torch.complex64))
    model = nn.Embedding(10, 3, sparse=True)
    run = alone(1, model)
    with refused("sparse"):
        for _ in run.microbatches(0):
            model(torch.tensor([1, 2])).sum().backward()


def test_a_microbatch_without_a_backward_counts_as_zeros():
    model = Net(torch.float64)
    run = alone(4, model)
    for number, (x, y) in enumerate(run.microbatches(0)):
        if number != 1:
            F.cross_entropy(model(x.double()), y).backward()
    assert model.body[0].weight.grad is not None and model.body[0].weight.grad.any()


def test_a_look_at_gradients_by_autograd_takes_none_away():
    net = nn.Linear(6, 2)
    scenario = alone(2, net)
    for x, _ in scenario.microbatches(0):
        net(x).square().mean().backward()
    before = [param.grad.clone() for param in net.parameters()]
    torch.autograd.grad(net(scenario.x).sum(), list(net.parameters()))
    for param, grad in zip(net.parameters(), before, strict=True):
        assert torch.equal(param.grad, grad)


def test_a_last_microbatch_without_a_backward_loses_none_of_the_others():
    net = nn.Linear(6, 2)
    scenario = alone(2, net)
    for step in range(2):  # accumulated over two batches, no step in between
        for number, (x, _) in enumerate(scenario.microbatches(step)):
            if step == 1 or number == 0:
                net(x).sum().backward()
        scenario.exchanges.end_microbatches()
        sums = [param.grad.clone() for param in net.parameters()]
        if step == 0:
            first = sums
            assert all(grad.any() for grad in first)
    assert not any(torch.equal(a, b) for a, b in zip(first, sums, strict=True))
    assert sums[1][0] == 9  # the bias: one part of 6 samples, then two; each half of its batch
