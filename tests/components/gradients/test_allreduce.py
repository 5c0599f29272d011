"""The reducers for meshes and for `exact=True`, against arithmetic done in one process."""

import math
import os
import signal
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from resilient.core.gradients.allreduce import AllreduceReducer
from resilient.errors import ConfigError
from tests.components.gradients.stepping import BatchSchedule, Stepper, in_microbatches
from tests.components.ranks import run_ranks
from tests.support.forms import slow

WORLD_SIZE = 4


def mlp(dtype: torch.dtype = torch.float32) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 16), nn.ReLU(), nn.Linear(16, 4)
    ).to(dtype)


def samples(
    count: int, seed: int = 1, dtype: torch.dtype = torch.float32
) -> tuple[torch.Tensor, ...]:
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 8, generator=generator)
    return x.to(dtype), torch.randint(4, (count,), generator=generator)


def loss_of(model: Callable[..., Any], x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(model(x).float() if x.dtype is torch.bfloat16 else model(x), y)


def grads_of(model: nn.Module) -> list[torch.Tensor | None]:
    return [None if p.grad is None else p.grad.clone() for p in model.parameters()]


def params_of(model: nn.Module) -> list[torch.Tensor]:
    return [p.detach().clone() for p in model.parameters()]


def assert_all_equal(results: list[Any]) -> None:
    """Bitwise, rank by rank."""
    for other in results[1:]:
        assert len(other) == len(results[0])
        for a, b in zip(results[0], other, strict=True):
            assert (a is None and b is None) or torch.equal(a, b)


def assert_close(actual: list[Any], expected: list[Any], **tolerance: float) -> None:
    assert len(actual) == len(expected)
    for a, b in zip(actual, expected, strict=True):
        torch.testing.assert_close(a, b, **tolerance)


# ---------------------------------------------------------------- microbatches


def whole_gradient(schedule: BatchSchedule, step: int = 0) -> list[torch.Tensor | None]:
    """Return the gradient of a whole global batch, from plain autograd and in float64."""
    model = mlp(torch.float64)
    start, stop = schedule.batch(step)
    x, y = samples(schedule.num_samples, dtype=torch.float64)
    loss_of(model, x[start:stop], y[start:stop]).backward()
    return grads_of(model)


def gradient_by_microbatches(
    rank: int, world_size: int, schedule: BatchSchedule, exact: bool = False
) -> list[Any]:
    """Return the gradients of each step. The loss of padding is infinite or NaN."""
    model = mlp(torch.float64)
    x, y = samples(schedule.num_samples, dtype=torch.float64)
    results: list[Any] = []
    stepper = Stepper(rank, world_size, schedule, model, exact=exact)
    for step in range(schedule.steps_per_epoch):
        for piece in stepper.microbatches(step):
            loss = loss_of(model, x[piece], y[piece])
            (loss * (math.inf, math.nan)[step % 2] if stepper.is_padding else loss).backward()
        results += grads_of(model)  # a script clips them here, before the optimizer steps
        model.zero_grad(set_to_none=step % 2 == 0)
    return results


def check_weights(tmp_path: Any, world_size: int, schedule: BatchSchedule, exact: bool) -> None:
    steps = range(schedule.steps_per_epoch)
    results = run_ranks(tmp_path, world_size, gradient_by_microbatches, world_size, schedule, exact)
    assert_all_equal(results)
    assert_close(results[0], [grad for step in steps for grad in whole_gradient(schedule, step)])


@pytest.mark.parametrize(
    ("world_size", "largest"),
    [slow(1, None), (1, 2), slow(2, 2), (3, 2), slow(4, None), slow(4, 1), (3, None)],
)
def test_weighted_by_samples_whatever_the_world(tmp_path, world_size, largest):
    # The last of the four batches has 5 samples.
    check_weights(tmp_path, world_size, BatchSchedule(29, 8, max_microbatch=largest), False)


@pytest.mark.slow
@pytest.mark.parametrize("exact", [False, True], ids=["usual", "exact"])
@pytest.mark.parametrize("world_size", [1, 3, slow(5)])
def test_padding_whose_loss_is_not_finite_does_not_reach_the_gradients(tmp_path, world_size, exact):
    check_weights(tmp_path, world_size, in_microbatches(29, 8, 4), exact)


def test_the_results_of_autograd_grad_get_no_weight():
    """A script makes a loss of them, such as a gradient penalty, which gets the weight later."""
    model, plain, (x, y) = mlp(), mlp(), samples(6)
    for piece in Stepper(0, 1, in_microbatches(6, 8, 4), model, exact=True).microbatches():
        ours, expected = (
            torch.autograd.grad(loss_of(its, x[piece], y[piece]), list(its.parameters()))
            for its in (model, plain)
        )
        assert_all_equal([ours, expected])
        loss_of(model, x[piece], y[piece]).backward()
    loss_of(plain, x, y).backward()
    assert_close(grads_of(model), grads_of(plain))


def num_weight_hooks(rank: int) -> list[int]:
    stepper = Stepper(rank, 2, BatchSchedule(21, 8), mlp())
    hooks = stepper.gradients.weights._handles
    return [len(hooks) for step in range(3) for _ in stepper.microbatches(step)]


def test_no_gradient_has_a_hook_for_its_weight_while_all_batches_have_the_same_size(tmp_path):
    assert run_ranks(tmp_path, 2, num_weight_hooks) == [[0, 0, 6]] * 2


def test_a_module_that_is_frozen_for_a_while_gets_its_weights_afterwards():
    schedule, model = in_microbatches(8, 8, 2), mlp(torch.float64)
    x, y = samples(8, dtype=torch.float64)
    stepper = Stepper(0, 1, schedule, model)
    model.requires_grad_(False)
    for piece in stepper.microbatches():
        assert not stepper.is_first or not any(p.requires_grad for p in model.parameters())
        loss_of(model.requires_grad_(True), x[piece], y[piece]).backward()
    assert_close(grads_of(model), whole_gradient(schedule))


def test_a_backward_pass_after_the_commit_does_not_get_the_weight_of_the_last_batch():
    schedule, model = in_microbatches(4, 8, 2), mlp(torch.float64)
    x, y = samples(4, dtype=torch.float64)
    stepper = Stepper(0, 1, schedule, model)
    for piece in stepper.microbatches():
        loss_of(model, x[piece], y[piece]).backward()
    assert stepper.is_padding
    stepper.gradients.settle()
    model.zero_grad()
    loss_of(model, x, y).backward()
    assert_close(grads_of(model), whole_gradient(schedule))


def without_backward_for_padding(rank: int, schedule: BatchSchedule, exact: bool) -> list[Any]:
    model = mlp(torch.float64)
    x, y = samples(schedule.num_samples, dtype=torch.float64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    stepper, results = Stepper(rank, 3, schedule, model, exact=exact), []
    for step in range(2):
        for piece in stepper.microbatches(step):
            if not stepper.is_padding:
                loss_of(model, x[piece], y[piece]).backward()
        stepper.step(optimizer, optimizer)  # only the first step exchanges the gradients
        results += grads_of(model)
        model.zero_grad()
    return results


@pytest.mark.parametrize("exact", [False, True], ids=["usual", "exact"])
def test_a_rank_whose_last_batch_has_no_backward_pass_takes_part_at_flush(tmp_path, exact):
    schedule = in_microbatches(11, 8, 4)
    results = run_ranks(tmp_path, 3, without_backward_for_padding, schedule, exact)
    assert_all_equal(results)
    assert_close(results[0], whole_gradient(schedule, 0) + whole_gradient(schedule, 1))


class Gan:
    def __init__(self, dtype: torch.dtype = torch.float64) -> None:
        torch.manual_seed(0)
        self.g = nn.Sequential(nn.Linear(3, 6), nn.Tanh(), nn.Linear(6, 8)).to(dtype)
        self.d = nn.Sequential(nn.Linear(8, 6), nn.Tanh(), nn.Linear(6, 1)).to(dtype)
        self.opt_g = torch.optim.SGD(self.g.parameters(), lr=0.1, momentum=0.9)
        self.opt_d = torch.optim.SGD(self.d.parameters(), lr=0.1, momentum=0.9)


def train_gan(rank: int, world_size: int, in_turns: bool, set_to_none: bool) -> list[Any]:
    """Train a GAN whose discriminator has two backward passes for each batch.

    Args:
        world_size: 0 stands for plain autograd on whole batches.
        in_turns: only one optimizer steps in each step, and the loss of the generator leaves
            gradients in the discriminator. Otherwise both step together.
    """
    gan, schedule = Gan(), in_microbatches(52, 8, 4)  # the last batch has two microbatches
    x, _ = samples(52, dtype=torch.float64)
    noise = x[:, :3].flip(1)
    stepper = Stepper(rank, world_size, schedule, gan.g, gan.d) if world_size else None
    for step in range(schedule.steps_per_epoch):
        optimizers = [(gan.opt_d, gan.opt_g)[step % 2]] if in_turns else [gan.opt_d, gan.opt_g]
        for optimizer in optimizers:
            optimizer.zero_grad(set_to_none)
        for piece in stepper.microbatches(step) if stepper else [slice(*schedule.batch(step))]:
            if gan.opt_d in optimizers:
                F.softplus(-gan.d(x[piece])).mean().backward()
                F.softplus(gan.d(gan.g(noise[piece]).detach())).mean().backward()
            if gan.opt_g in optimizers:
                loss = F.softplus(-gan.d(gan.g(noise[piece]))).mean()
                loss.backward(inputs=None if in_turns else list(gan.g.parameters()))
        for optimizer in optimizers:
            if stepper:
                stepper.gradients.flush(optimizer)
            optimizer.step()
    return params_of(gan.g) + params_of(gan.d)


@pytest.mark.slow
@pytest.mark.parametrize("set_to_none", [True, slow(False)])
@pytest.mark.parametrize("in_turns", [True, slow(False)], ids=["in turns", "together"])
def test_a_gan_in_worlds_of_every_size(tmp_path, in_turns, set_to_none):
    expected = train_gan(0, 0, in_turns, set_to_none)
    for world_size in (1, 3, 5):
        results = run_ranks(tmp_path, world_size, train_gan, world_size, in_turns, set_to_none)
        assert_all_equal(results)
        assert_close(results[0], expected)


def accumulate(rank: int, world_size: int, schedule: BatchSchedule) -> list[Any]:
    """zero_grad() only after two batches: the gradients of both add up."""
    model = mlp(torch.float64)
    x, y = samples(schedule.num_samples, dtype=torch.float64)
    stepper = Stepper(rank, world_size, schedule, model)
    for step in range(2):
        for piece in stepper.microbatches(step):
            loss_of(model, x[piece], y[piece]).backward()
    return grads_of(model)


@pytest.mark.parametrize("world_size", [1, slow(2), 3, slow(4)])
def test_gradients_that_are_not_cleared_add_up_once(tmp_path, world_size):
    schedule = BatchSchedule(14, 8, max_microbatch=2)
    first, second = whole_gradient(schedule, 0), whole_gradient(schedule, 1)
    results = run_ranks(tmp_path, world_size, accumulate, world_size, schedule)
    assert_all_equal(results)
    assert_close(results[0], [a + b for a, b in zip(first, second, strict=True)])


def clear_between_microbatches(rank: int, num_before: int) -> None:
    model = mlp()
    x, y = samples(8)
    stepper = Stepper(rank, 2, in_microbatches(8, 8, 4), model)
    with pytest.raises(ConfigError, match="cleared"):
        for piece in stepper.microbatches():
            for _ in range(num_before):  # as the loss of a generator reaches its discriminator
                loss_of(model, x[piece], y[piece]).backward()
            model.zero_grad()
            loss_of(model, x[piece], y[piece]).backward()


@pytest.mark.parametrize("num_before", [0, 1])
def test_clearing_between_microbatches_is_refused(tmp_path, num_before):
    assert run_ranks(tmp_path, 2, clear_between_microbatches, num_before) == [None] * 2


# ---------------------------------------------------------------- kinds of modules


class Branching(nn.Module):
    """Uses `even` or `odd` as it is told; `never` never; `frozen` has no gradient."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(8, 8)
        self.even, self.odd, self.never = nn.Linear(8, 4), nn.Linear(8, 4), nn.Linear(8, 4)
        self.frozen = nn.Linear(8, 8)
        self.frozen.requires_grad_(False)

    def forward(self, x: torch.Tensor, is_even: bool) -> torch.Tensor:
        h = self.frozen(self.first(x))
        return self.even(h) if is_even else self.odd(h)


def branches(rank: int, use_ddp: bool) -> list[Any]:
    model = Branching()
    x, y = samples(16)
    x, y = x[rank::4], y[rank::4]
    results: list[Any] = []
    if use_ddp:
        ddp: Any = DistributedDataParallel(model, find_unused_parameters=True)
    else:
        ddp, exchange = model, AllreduceReducer(model, dist.group.WORLD)
    for step in range(3):
        loss_of(lambda x, step=step: ddp(x, (rank + step) % 2 == 0), x, y).backward()
        results += grads_of(model)
        model.zero_grad()
    if not use_ddp:
        exchange.detach()
    return results


def test_unused_and_frozen_parameters(tmp_path):
    ours = run_ranks(tmp_path, WORLD_SIZE, branches, False)
    ddp = run_ranks(tmp_path, WORLD_SIZE, branches, True)
    assert_all_equal(ours)
    assert [g is None for g in ours[0]] == [g is None for g in ddp[0]]
    assert_close([g for g in ours[0] if g is not None], [g for g in ddp[0] if g is not None])


def test_unfreezing_later_is_refused():
    model = Branching()
    stepper = Stepper(0, 1, in_microbatches(8, 8, 1), model, exact=True)
    model.frozen.requires_grad_(True)
    with pytest.raises(ConfigError, match=r"frozen\.weight was frozen"):
        next(stepper.microbatches())


class Checkpointed(nn.Module):
    def __init__(self, use_reentrant: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.use_reentrant = use_reentrant
        self.first, self.last = nn.Linear(8, 8), nn.Linear(8, 4)
        self.inner = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))
        self.unused = nn.Linear(8, 8)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for layer in self.inner:
            x = checkpoint(
                lambda h, layer=layer: layer(h).tanh(), x, use_reentrant=self.use_reentrant
            )
        return self.last(x)


def checkpoints(rank: int, use_reentrant: bool) -> list[Any]:
    model = Checkpointed(use_reentrant)
    x, y = samples(16)
    exchange = AllreduceReducer(model, dist.group.WORLD)
    loss_of(model, x[4 * rank : 4 * rank + 4], y[4 * rank : 4 * rank + 4]).backward()
    exchange.detach()
    return grads_of(model)


@pytest.mark.parametrize("use_reentrant", [True, False])
def test_activation_checkpointing(tmp_path, use_reentrant):
    results = run_ranks(tmp_path, WORLD_SIZE, checkpoints, use_reentrant)
    model = Checkpointed(False)
    loss_of(model, *samples(16)).backward()
    assert_all_equal(results)
    assert_close(
        [g for g in results[0] if g is not None], [g for g in grads_of(model) if g is not None]
    )
    assert [g is None for g in results[0]] == [g is None for g in grads_of(model)]


def mixed_dtypes_and_strides(rank: int) -> list[Any]:
    torch.manual_seed(0)
    model = nn.ModuleDict(
        {
            "conv": nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last),
            "low": nn.Linear(4, 4).bfloat16(),
            "out": nn.Linear(4, 2),
        }
    )
    exchange = AllreduceReducer(model, dist.group.WORLD)
    x = torch.randn(4, 3, 5, 5, generator=torch.Generator().manual_seed(rank))
    h = model["conv"](x.contiguous(memory_format=torch.channels_last)).mean((2, 3))
    model["out"](model["low"](h.bfloat16()).float()).sum().backward()
    exchange.detach()
    weight = model["conv"].weight
    assert weight.grad.stride() == weight.stride() and not weight.is_contiguous()
    return grads_of(model)


def test_several_dtypes_and_channels_last(tmp_path):
    results = run_ranks(tmp_path, 2, mixed_dtypes_and_strides)
    assert_all_equal(results)
    assert all(bool(grad.any()) for grad in results[0])


def detached(rank: int) -> list[Any]:
    model = mlp()
    AllreduceReducer(model, dist.group.WORLD).detach()
    loss_of(model, *samples(8, rank)).backward()
    return grads_of(model)


def test_nothing_is_exchanged_after_detach(tmp_path):
    one, other = run_ranks(tmp_path, 2, detached)
    assert not torch.equal(one[0], other[0])


# ---------------------------------------------------------------- failures


def lose_a_rank(rank: int, where: str) -> Any:
    model = mlp()
    stepper = Stepper(rank, 2, BatchSchedule(8, 8), model)
    (exchange,) = stepper.gradients._reducers
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    x, y = samples(8)
    for step in range(3):
        next(stepper.microbatches(step))
        if step == 2 and rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            if where == "backward" or step < 2:
                loss_of(model, x, y).backward()
            stepper.step(optimizer)
        except RuntimeError as error:
            stepper.gradients.detach()
            assert exchange._group is None
            before = params_of(model)
            model.zero_grad()
            loss_of(model, x, y).backward()  # alone, without hooks
            assert all(p.grad is not None for p in model.parameters())
            assert_all_equal([before, params_of(model)])
            return step, type(error).__name__, str(error)
        optimizer.zero_grad()
    return "no error"


@pytest.mark.parametrize("where", ["backward", "flush"])
def test_a_failed_collective_raises_at_once(tmp_path, where):
    survivor, killed = run_ranks(tmp_path, 2, lose_a_rank, where)
    assert killed == -signal.SIGKILL
    step, name, text = survivor
    assert step == 2 and name != "ConfigError" and "Timed out" not in text, text


def broken_backward(rank: int) -> list[Any]:
    """A backward that raises half way, on every rank; the next batch is as if it had not been."""
    model = mlp()
    stepper = Stepper(rank, 2, BatchSchedule(16, 16), model)
    x, y = samples(8, rank)

    def refuse(_: torch.Tensor) -> None:
        raise KeyError("half way")

    next(stepper.microbatches())
    handle = model[2].weight.register_hook(refuse)
    with pytest.raises(KeyError, match="half way"):
        loss_of(model, x, y).backward()
    handle.remove()
    model.zero_grad()
    next(stepper.microbatches())
    loss_of(model, x, y).backward()
    return grads_of(model)


def test_a_backward_that_was_broken_off_leaves_nothing_behind(tmp_path):
    results = run_ranks(tmp_path, 2, broken_backward)
    assert_all_equal(results)
    model = mlp()
    for rank in range(2):
        (loss_of(model, *samples(8, rank)) / 2).backward()
    assert_close(results[0], grads_of(model))
