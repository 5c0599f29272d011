"""Gradients that a script keeps, adds to, clears late or in its loop: against plain autograd.

Every habit, in worlds smaller and larger than the number of parts, with whole and short batches,
and where one rank has two parts and another none.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest
import torch
from torch import nn

from resilient.core.batches import BatchSchedule
from resilient.gradients.reducers import Reducers
from tests.forms import slow
from tests.worker.ranks import run_ranks

NUM_STEPS = 3


class Microbatch(NamedTuple):
    x: torch.Tensor
    weight: float  # in the global batch
    is_first: bool  # of this rank's


class Loop:
    """What a script sees of one run.

    Args:
        num_microbatches: of each global batch.
        exact: None: all parts in this process, without an exchange.
        assigned: by rank, its parts; None: as usual.
    """

    def __init__(
        self,
        num_microbatches: int,
        rank: int,
        world_size: int,
        exact: bool | None,
        assigned: list[list[int]] | None = None,
    ) -> None:
        torch.manual_seed(3)
        self.body, self.head = nn.Linear(8, 4), nn.Linear(4, 1)
        self.params = [*self.body.parameters(), *self.head.parameters()]
        self.optimizer = torch.optim.SGD(self.params, lr=0.1)
        # Twelve samples, then seven, in parts of uneven sizes, then twelve.
        self._schedule = BatchSchedule(19, 12, num_microbatches, epochs=2, drop_last=False)
        self._x = torch.randn(19, 8, generator=torch.Generator().manual_seed(1))
        self._rank, self._world_size, self._assigned = rank, world_size, assigned
        self._exchanges: Reducers | None = None
        if exact is not None:
            self._exchanges = Reducers(group=None, world_size=world_size, rank=rank, exact=exact)
            self._exchanges.add(self.body)
            self._exchanges.add(self.head)

    def microbatches(self, step: int) -> Iterator[Microbatch]:
        span = self._schedule.batch(step)
        every = self._schedule.microbatches(span, 0, 1)
        exchanges, ranks = self._exchanges, None
        if exchanges is None:
            mine = every
        elif self._assigned is None:
            mine = self._schedule.microbatches(span, self._rank, self._world_size)
        else:
            mine = [every[number] for number in self._assigned[self._rank] if number < len(every)]
            assigned = enumerate(self._assigned)
            ranks = [r for r, numbers in assigned if any(n < len(every) for n in numbers)]
        if exchanges is not None:
            exchanges.begin_microbatches(self._schedule.num_microbatches_of(span), len(mine), ranks)
            if not mine:
                exchanges.microbatch(0, True, 0, span.num_samples, 0)
        previous = 0
        for index, microbatch in enumerate(mine):
            if exchanges is not None:
                is_last = index == len(mine) - 1
                exchanges.microbatch(
                    index, is_last, microbatch.num_samples, span.num_samples, previous
                )
            previous = microbatch.num_samples
            rows = self._x[[i % 19 for i in range(microbatch.start, microbatch.stop)]]
            yield Microbatch(rows, microbatch.num_samples / span.num_samples, index == 0)
        if exchanges is not None:
            exchanges.end_microbatches()

    def backward(self, microbatch: Microbatch, *, twice: bool = False) -> None:
        outputs = self.head(self.body(microbatch.x))
        loss = outputs.square().sum() if twice else outputs.sum()
        (loss * microbatch.weight if self._exchanges is None else loss).backward()

    def step(self) -> None:
        if self._exchanges is not None:
            self._exchanges.flush(self.optimizer)
        self.optimizer.step()
        if self._exchanges is not None:
            self._exchanges.settle()

    def close(self) -> None:
        if self._exchanges is not None:
            self._exchanges.detach()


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
        if microbatch.is_first:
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


def two_loops(loop: Loop, step: int) -> None:
    for twice in (False, True):
        for microbatch in loop.microbatches(step):
            loop.backward(microbatch, twice=twice)
    loop.step()
    if step != 1:
        loop.optimizer.zero_grad()


def a_look_before_the_step(loop: Loop, step: int) -> None:
    for microbatch in loop.microbatches(step):
        loop.backward(microbatch)
    with torch.no_grad():
        for microbatch in loop.microbatches(step):
            loop.head(loop.body(microbatch.x))
    loop.step()
    if step != 1:
        loop.optimizer.zero_grad()


def cleared_in_a_loop_without_a_backward(loop: Loop, step: int) -> None:
    """As where a batch's loss is not finite, and is passed over."""
    for microbatch in loop.microbatches(step):
        if microbatch.is_first:
            loop.optimizer.zero_grad()
        if step != 1:
            loop.backward(microbatch)
    loop.step()


def only_one_module_is_reached(loop: Loop, step: int) -> None:
    for microbatch in loop.microbatches(step):
        if step == 1:
            loss = loop.head(microbatch.x[:, :4]).sum()
            (loss * microbatch.weight if loop._exchanges is None else loss).backward()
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
    two_loops,
    a_look_before_the_step,
    cleared_in_a_loop_without_a_backward,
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
    loop.close()
    return seen


def run_all(
    rank: int, world_size: int, num_microbatches: int, exact: bool, assigned: list[list[int]] | None
) -> list[Seen]:
    return [
        run(habit, Loop(num_microbatches, rank, world_size, exact, assigned)) for habit in HABITS
    ]


def compare(results: list[list[Seen]], num_microbatches: int) -> None:
    """Each rank with plain autograd, and the ranks with each other, bit by bit."""
    for number, habit in enumerate(HABITS):
        expected = run(habit, Loop(num_microbatches, 0, 1, None))
        for rank, seen in enumerate(result[number] for result in results):
            for place, (ours, plain) in enumerate(zip(seen, expected, strict=True)):
                where = f"{habit.__name__}, rank {rank}, step {place // 2}"
                for a, b, first in zip(ours, plain, results[0][number][place], strict=True):
                    assert (a is None) == (b is None), where
                    if a is not None:
                        torch.testing.assert_close(a, b, atol=1e-5, rtol=1e-5, msg=where)
                        assert torch.equal(a, first), f"{where}: not rank 0's"


@pytest.mark.parametrize("exact", [False, slow(True)], ids=["usual", "exact"])
@pytest.mark.parametrize("world_size", [slow(1), 2, slow(4)])
@pytest.mark.parametrize("num_microbatches", [1, slow(2), 3, slow(4), slow(12)])
def test_gradients_that_are_kept_or_cleared(tmp_path, world_size, exact, num_microbatches):
    args = (world_size, num_microbatches, exact, None)
    compare(run_ranks(tmp_path, world_size, run_all, *args), num_microbatches)


@pytest.mark.parametrize(
    "assigned", [[[0, 1], [], [2]], slow([[], [0], [1, 2]]), slow([[], [0, 1, 2], []])], ids=str
)
def test_one_rank_has_several_microbatches_and_another_none(tmp_path, assigned):
    """As with the shards of a stream, some of which have ended."""
    compare(run_ranks(tmp_path, 3, run_all, 3, 3, False, assigned), 3)
