"""Gradients that a script keeps, adds to, clears late or in its loop: against plain autograd.

Each habit runs in worlds that are smaller and larger than the number of microbatches, and with full
and short batches.
"""

from collections.abc import Callable, Iterator

import pytest
import torch
from torch import nn

from resilient.core.gradients.batches import Microbatch
from resilient.core.state.objects.optimizers import KeptGradients
from tests.components.gradients.stepping import BatchSchedule, Span, Stepper, in_microbatches
from tests.components.ranks import run_ranks
from tests.support.forms import slow

NUM_STEPS = 3
X = torch.randn(19, 8, generator=torch.Generator().manual_seed(1))  # batches of 12, 7 and 12


class Plain:
    """Takes the place of a `Stepper` for plain autograd on whole batches."""

    is_first = True

    def microbatches(self, step: int) -> Iterator[slice]:
        yield slice(12, 19) if step == 1 else slice(12)

    def step(self, optimizer: torch.optim.Optimizer) -> None:
        optimizer.step()


class Loop:
    """The objects of a script with two modules."""

    def __init__(self, make_stepper: Callable[..., Stepper | Plain]) -> None:
        torch.manual_seed(3)
        self.body, self.head = nn.Linear(8, 4), nn.Linear(4, 1)
        self.params = [*self.body.parameters(), *self.head.parameters()]
        self.optimizer = torch.optim.SGD(self.params, lr=0.1)
        self.stepper = make_stepper(self.body, self.head)
        self.microbatches = self.stepper.microbatches

    def backward(self, microbatch: slice, *, twice: bool = False) -> None:
        outputs = self.head(self.body(X[microbatch]))
        (outputs.square() if twice else outputs).mean().backward()

    def step(self) -> None:
        self.stepper.step(self.optimizer)


def cleared_after_the_step(loop: Loop, step: int) -> None:
    for microbatch in loop.microbatches(step):
        loop.backward(microbatch)
    loop.step()
    loop.optimizer.zero_grad()


def set_to_zero(loop: Loop, step: int) -> None:
    for microbatch in loop.microbatches(step):
        loop.backward(microbatch)
    loop.step()
    loop.optimizer.zero_grad(set_to_none=False)


def never_cleared(loop: Loop, step: int) -> None:
    for microbatch in loop.microbatches(step):
        loop.backward(microbatch)
    loop.step()


def cleared_in_the_loop(loop: Loop, step: int) -> None:
    for microbatch in loop.microbatches(step):
        if loop.stepper.is_first:
            loop.optimizer.zero_grad()
        loop.backward(microbatch)
    loop.step()


def two_backwards_a_microbatch(loop: Loop, step: int) -> None:
    for microbatch in loop.microbatches(step):
        loop.backward(microbatch)
        loop.backward(microbatch, twice=True)
    loop.step()
    if step != 1:
        loop.optimizer.zero_grad()


def cleared_in_a_step_without_a_backward(loop: Loop, step: int) -> None:
    """As where a batch's loss is not finite, and is passed over."""
    for microbatch in loop.microbatches(step):
        if loop.stepper.is_first:
            loop.optimizer.zero_grad()
        if step != 1:
            loop.backward(microbatch)
    loop.step()


def only_one_module_is_reached(loop: Loop, step: int) -> None:
    for microbatch in loop.microbatches(step):
        if step == 1:
            loop.head(X[microbatch, :4]).mean().backward()
        else:
            loop.backward(microbatch)
    loop.step()
    if step == 1:
        loop.optimizer.zero_grad()


HABITS: list[Callable[[Loop, int], None]] = [
    cleared_after_the_step,
    set_to_zero,
    never_cleared,
    cleared_in_the_loop,
    two_backwards_a_microbatch,
    cleared_in_a_step_without_a_backward,
    only_one_module_is_reached,
]
Seen = list[list[torch.Tensor | None]]


def run(habit: Callable[[Loop, int], None], loop: Loop) -> Seen:
    """Gradients and parameters after each step."""
    seen: Seen = []
    for step in range(NUM_STEPS):
        habit(loop, step)
        seen.append([None if p.grad is None else p.grad.clone() for p in loop.params])
        seen.append([p.detach().clone() for p in loop.params])
    return seen


def run_all(rank: int, world_size: int, schedule: BatchSchedule, exact: bool) -> list[Seen]:
    def make_stepper(*modules: nn.Module) -> Stepper:
        return Stepper(rank, world_size, schedule, *modules, exact=exact)

    return [run(habit, Loop(make_stepper)) for habit in HABITS]


def compare(results: list[list[Seen]]) -> None:
    """Each rank with plain autograd, and the ranks with each other, bit by bit."""
    for number, habit in enumerate(HABITS):
        expected = run(habit, Loop(lambda *_: Plain()))
        for rank, seen in enumerate(result[number] for result in results):
            for place, (ours, plain) in enumerate(zip(seen, expected, strict=True)):
                where = f"{habit.__name__}, rank {rank}, step {place // 2}"
                for a, b, first in zip(ours, plain, results[0][number][place], strict=True):
                    assert (a is None) == (b is None), where
                    if a is not None:
                        torch.testing.assert_close(a, b, atol=1e-5, rtol=1e-5, msg=where)
                        assert torch.equal(a, first), f"{where}: not rank 0's"


@pytest.mark.slow
@pytest.mark.parametrize("exact", [False, slow(True)], ids=["usual", "exact"])
@pytest.mark.parametrize("world_size", [slow(1), 2, slow(4)])
@pytest.mark.parametrize("num_microbatches", [1, slow(2), 3, slow(4), slow(12)])
def test_gradients_that_are_kept_or_cleared(tmp_path, world_size, exact, num_microbatches):
    schedule = in_microbatches(19, 12, num_microbatches)
    compare(run_ranks(tmp_path, world_size, run_all, world_size, schedule, exact))


class Reversed(BatchSchedule):
    def microbatches(self, span: Span, rank: int, world_size: int) -> tuple[Microbatch, ...]:
        return super().microbatches(span, world_size - 1 - rank, world_size)


@pytest.mark.slow
def test_the_first_rank_may_have_only_padding(tmp_path):
    """This happens with a stream, some of whose shards have ended."""
    compare(run_ranks(tmp_path, 3, run_all, 3, Reversed(19, 12, fixed_size=3), False))


@pytest.mark.parametrize("set_to_none", [False, True])
def test_only_gradients_that_outlive_a_step_return_as_zeros(monkeypatch, set_to_none):
    """`Module.to` swaps the gradients of a sharded module, so a commit must not refer to them."""
    layer = nn.Linear(8, 1)
    optimizer = torch.optim.SGD(layer.parameters())
    kept = KeptGradients([optimizer])
    for _ in range(2):
        optimizer.zero_grad(set_to_none)
        layer(X).sum().backward()
        state = kept.state_dict()
    monkeypatch.setattr(torch.__future__, "get_swap_module_params_on_conversion", lambda: True)
    layer.to("cpu")
    optimizer.zero_grad()
    kept.load_state_dict(state)
    assert (layer.weight.grad is None) == set_to_none
