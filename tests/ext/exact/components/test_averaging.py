"""Gradients of exact=True: the same bits at any world size; what cannot have them is refused."""

import contextlib
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from resilient.errors import ConfigError
from resilient.ext.exact import buckets
from tests.components.gradients.stepping import BatchSchedule, Stepper, in_microbatches
from tests.components.ranks import run_ranks
from tests.support.forms import slow

WORLDS = (1, 2, 3, 4, 5)


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "FIRST_BUCKET_BYTES", 600)
    monkeypatch.setattr(buckets, "BUCKET_BYTES", 1500)


class Net(nn.Module):
    """BatchNorm, dropout, a branch that only some microbatches take, and an unused parameter."""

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


class Scenario(Stepper):
    """A rank with `exact=True` and its data.

    Attributes:
        seen: tensors that have to be the same in every world, in order.
    """

    def __init__(
        self, rank: int, world_size: int, schedule: BatchSchedule, *modules: nn.Module
    ) -> None:
        super().__init__(rank, world_size, schedule, *modules, exact=True)
        self.modules = modules
        self.seen: list[Any] = []
        draw = torch.Generator().manual_seed(2)
        self.x = torch.randn(schedule.num_samples, 6, generator=draw)
        self.y = torch.randint(0, 4, (schedule.num_samples,), generator=draw)

    def batches(self, step: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        return ((self.x[piece], self.y[piece]) for piece in self.microbatches(step))

    def see(self) -> None:
        """Note the gradients, the parameters, the buffers and the next random numbers."""
        for module in self.modules:
            self.seen += [None if p.grad is None else p.grad.clone() for p in module.parameters()]
            self.seen += [p.detach().clone() for p in module.parameters()]
            self.seen += [b.clone() for b in module.buffers()]
        self.seen += [torch.rand(2), torch.tensor(random.random())]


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


# ---------------------------------------------------------------- one backward a microbatch


def train(
    rank: int, world_size: int, schedule: BatchSchedule, dtype: torch.dtype, set_to_none: bool
) -> Any:
    model = Net(dtype)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(2 * schedule.steps_per_epoch):
        for x, y in run.batches(step):
            F.cross_entropy(model(x.to(dtype)), y).backward()
        run.seen.append(nn.utils.clip_grad_norm_(model.parameters(), 0.5))
        run.step(optimizer)
        run.see()
        optimizer.zero_grad(set_to_none)
    return run.seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_microbatches", "dtype", "set_to_none"),
    [
        (4, torch.float32, True),
        (12, torch.float32, True),
        (12, torch.float32, False),
        (6, torch.float64, True),
        (3, torch.bfloat16, True),
        (1, torch.float32, True),
    ],
    ids=str,
)
def test_the_same_bits_in_every_world(tmp_path, num_microbatches, dtype, set_to_none):
    # Three whole batches and a short one, whose microbatches are fewer and uneven.
    schedule = in_microbatches(84, 24, num_microbatches)
    seen = same_in_every_world(tmp_path, train, schedule, dtype, set_to_none)
    assert any(value is None for value in seen)  # the gradient of the parameter that nobody uses


def by_microbatches(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    model = Net(torch.float64)
    model.body[3].p = 0.0
    run = Scenario(rank, world_size, schedule, model)
    for x, y in run.batches(0):
        F.cross_entropy(model(x.double()), y).backward()
    return [p.grad for p in model.parameters()]


def test_it_is_the_gradient_of_the_mean_over_the_batch(tmp_path):
    schedule = in_microbatches(22, 24, 6)
    found = same_in_every_world(tmp_path, by_microbatches, schedule, worlds=(3,))
    model = Net(torch.float64)
    model.body[3].p = 0.0
    run = Scenario(0, 1, schedule)
    for x, y in zip(run.x.double().split(4), run.y.split(4), strict=True):
        (F.cross_entropy(model(x), y) * len(x) / 22).backward()
    for a, param in zip(found, model.parameters(), strict=True):
        assert (a is None) == (param.grad is None)
        if a is not None:
            torch.testing.assert_close(a, param.grad)


def draws(rank: int) -> tuple[list[float], list[float]]:
    """Return random numbers from each microbatch, and from the code after each optimizer step."""
    model = nn.Linear(6, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = Scenario(rank, 3, in_microbatches(12, 6, 3), model)
    within, after = [], []
    for step in range(2):
        for x, _ in run.batches(step):
            within.append(torch.rand(rank + 1)[0].item())
            model(x).sum().backward()
        for _ in range(2):
            run.step(optimizer)
            after += [torch.rand(()).item(), random.random()]
    return within, after


def test_random_numbers_are_equal_on_all_ranks_from_the_first_optimizer_step_on(tmp_path):
    within, after = zip(*run_ranks(tmp_path, 3, draws), strict=True)
    assert after[0] == after[1] == after[2]
    numbers = [number for its in (*within, after[0]) for number in its]
    assert len(set(numbers)) == len(numbers) == 14  # no seed is used twice


# ---------------------------------------------------------------- other loops


def two_losses(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """Two backwards a microbatch, of one forward; gradients are cleared only every other step."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(schedule.steps_per_epoch):
        for x, y in run.batches(step):
            out = model(x)
            F.cross_entropy(out, y).backward(retain_graph=True)
            (out.square().mean() + model(x.flip(0)).abs().mean()).backward()
        run.step(optimizer)
        run.see()
        if step % 2:
            optimizer.zero_grad()
    return run.seen


def gan(rank: int, world_size: int, schedule: BatchSchedule, in_turns: bool) -> Any:
    """Train two modules in turns or together. The loss of the maker reaches both of them."""
    torch.manual_seed(3)
    maker = nn.Sequential(nn.Linear(6, 20), nn.BatchNorm1d(20), nn.Dropout(0.2), nn.Linear(20, 6))
    critic = nn.Sequential(
        nn.utils.spectral_norm(nn.Linear(6, 20)), nn.ReLU(), nn.Dropout(0.2), nn.Linear(20, 1)
    )
    makers = torch.optim.Adam(maker.parameters(), lr=1e-3)
    critics = torch.optim.Adam(critic.parameters(), lr=1e-3)
    run = Scenario(rank, world_size, schedule, maker, critic)
    for step in range(schedule.steps_per_epoch):
        optimizers = [(critics, makers)[step % 2]] if in_turns else [critics, makers]
        for x, _ in run.batches(step):
            if makers in optimizers:
                (-critic(maker(torch.randn_like(x))).mean()).backward()
                critics.zero_grad()
            if critics in optimizers:
                made = maker(torch.randn_like(x)).detach()
                (critic(made).mean() - critic(x).mean()).backward()
        run.step(*optimizers)
        run.see()
        makers.zero_grad()
        critics.zero_grad()
    return run.seen


def accumulated_in_the_loop(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """Clear and clip the gradients for each batch, and not only if the step is due."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = Scenario(rank, world_size, schedule, model)
    for step in range(schedule.steps_per_epoch):
        for x, y in run.batches(step):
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
    for step in range(schedule.steps_per_epoch):
        for x, y in run.batches(step):
            F.cross_entropy(model(x), y).backward()
        run.step(optimizer)
        run.see()
        optimizer.zero_grad()
    return run.seen


def kept_gradients(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """A script that keeps gradients of older steps finds them as they were."""
    model = Net()
    run = Scenario(rank, world_size, schedule, model)
    kept, copies = [], []
    for step in range(schedule.steps_per_epoch):
        for x, y in run.batches(step):
            F.cross_entropy(model(x), y).backward()
        kept.append([p.grad for p in model.parameters()])
        run.gradients.settle()
        run.see()
        model.zero_grad()
        copies.append([None if grad is None else grad.clone() for grad in kept[-1]])
    torch.testing.assert_close(kept, copies, rtol=0, atol=0)
    return run.seen


def scaled(rank: int, world_size: int, schedule: BatchSchedule) -> Any:
    """A GradScaler with a batch whose gradients overflow."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=2)
    run = Scenario(rank, world_size, schedule, model)

    def flush(*_):
        run.gradients.flush(optimizer)

    optimizer.register_step_pre_hook(flush)
    for step in range(schedule.steps_per_epoch):
        for x, y in run.batches(step):
            with torch.autocast("cpu", dtype=torch.bfloat16):
                out = model(x)
            loss = F.cross_entropy(out.float(), y) * (float("inf") if step == 2 else 1)
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scale = scaler.get_scale()
        scaler.step(optimizer)
        scaler.update()
        assert (scaler.get_scale() < scale) == (step == 2)
        if step == 2:  # the optimizer has not stepped, so only the commit ends the microbatches
            optimizer.zero_grad()
            run.gradients.settle()
        run.see()
        optimizer.zero_grad()
    return run.seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fn", "args"),
    [
        slow(two_losses, ()),
        (gan, (True,)),
        slow(gan, (False,)),
        slow(accumulated_in_the_loop, ()),
        slow(checkpointed, (False,)),
        slow(kept_gradients, ()),
        slow(scaled, ()),
    ],
    ids=lambda value: getattr(value, "__name__", None) or "-".join(map(str, value)),
)
@pytest.mark.parametrize("num_microbatches", [slow(2), slow(4), 6])
def test_other_loops(tmp_path, fn, args, num_microbatches):
    schedule = in_microbatches(84, 24, num_microbatches)
    same_in_every_world(tmp_path, fn, schedule, *args, worlds=(1, 3, 4))


# ---------------------------------------------------------------- refused


@contextlib.contextmanager
def refused(text: str) -> Iterator[None]:
    with pytest.raises(ConfigError, match=text):
        yield


def alone(num_microbatches: int = 3, *modules: nn.Module) -> Scenario:
    return Scenario(0, 1, in_microbatches(24, 12, num_microbatches), *modules)


def test_an_optimizer_that_steps_between_microbatches_is_refused():
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = alone(3, model)
    with refused("if loader.step_due:"):
        for x, y in run.batches(0):
            F.cross_entropy(model(x), y).backward()
            run.step(optimizer)


def test_a_backward_before_the_first_batch_is_refused():
    model = Net()
    alone(3, model)
    with refused("must come between"):
        model.head.weight.square().sum().backward()


def test_a_backward_after_the_step_of_any_optimizer_is_refused():
    """A GAN must not train its generator on the same batch after the step of its critic."""
    maker, critic = nn.Linear(6, 6), nn.Linear(6, 1)
    run = alone(1, maker, critic)
    x, _ = next(run.batches(0))
    critic(x).mean().backward()
    run.step(torch.optim.SGD(critic.parameters(), lr=0.1))
    with refused("optimizers together"):
        critic.requires_grad_(False)(maker(x)).mean().backward()


def test_gradients_that_are_set_between_microbatches_are_refused():
    model = Net()
    run = alone(3, model)
    with refused("was set between"):
        for x, y in run.batches(0):
            F.cross_entropy(model(x), y).backward()
            for param in model.parameters():
                param.grad = torch.zeros_like(param)


def test_more_backwards_for_an_earlier_microbatch_are_refused():
    model = Net()
    run = alone(3, model)
    with refused("equally often"):
        for number, (x, y) in enumerate(run.batches(0)):
            for _ in range(2 if number == 0 else 1):
                F.cross_entropy(model(x), y).backward()
        run.step(torch.optim.SGD(model.parameters(), lr=0.1))


def test_more_backwards_for_the_last_microbatch_are_refused():
    """Which microbatch is a rank's last depends on the world."""
    model = Net()
    run = alone(3, model)
    with refused("equally often"):
        for number, (x, y) in enumerate(run.batches(0)):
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
        for number, (x, y) in enumerate(run.batches(0)):
            hidden = model.body(x)
            if number == 1:
                hidden = BreaksOff.apply(hidden)
            with contextlib.suppress(ArithmeticError):
                F.cross_entropy(model.head(hidden), y).backward()


def test_sync_batch_norm_and_sparse_gradients_are_refused():
    with refused("net.1 is a SyncBatchNorm"):
        alone(1, nn.ModuleDict({"net": nn.Sequential(nn.Linear(6, 4), nn.SyncBatchNorm(4))}))
    with refused("is complex"):
        alone(1, nn.Linear(6, 4, dtype=torch.complex64))
    model = nn.Embedding(10, 3, sparse=True)
    run = alone(1, model)
    with refused("sparse"):
        for _ in run.batches(0):
            model(torch.tensor([1, 2])).sum().backward()


@pytest.mark.parametrize("left_out", range(4))
def test_a_microbatch_without_a_backward_counts_as_zeros(left_out):
    net = nn.Linear(6, 2)
    run = alone(4, net)
    for step in range(2):  # the gradients of the first step are not cleared
        for number, (x, _) in enumerate(run.batches(step)):
            if (step, number) != (0, left_out):
                net(x).sum().backward()
    counted = torch.cat([x for number, x in enumerate(run.x.split(3)) if number != left_out])
    torch.testing.assert_close(net.weight.grad, counted.sum(0).expand(2, 6) / 4)


def test_a_look_at_gradients_by_autograd_takes_none_away():
    net = nn.Linear(6, 2)
    scenario = alone(2, net)
    for x, _ in scenario.batches(0):
        net(x).square().mean().backward()
    before = [param.grad.clone() for param in net.parameters()]
    torch.autograd.grad(net(scenario.x).sum(), list(net.parameters()))
    for param, grad in zip(net.parameters(), before, strict=True):
        assert torch.equal(param.grad, grad)
