"""A protected loader that repeats beside another one gives the batches of plain torch, whichever
step a fault interrupts."""

import contextlib
import itertools
import random
import sys
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, RandomSampler

from resilient.core.data.beside.consumers import IteratorCall
from resilient.core.data.beside.passes import _CycledPass
from resilient.core.protocol.model import ResumePoint
from resilient.core.state.small_state.rng import set_seed
from resilient.errors import ConfigError, Interrupted
from tests.components.loop.test_steps import BEGINNING, Process, checkpoint_each_step

NUM_EPOCHS, NUM_STEPS = 3, 7


class Numbers(Dataset):
    def __init__(self, length: int, *, is_noisy: bool) -> None:
        self.length, self.is_noisy = length, is_noisy

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> float:
        return index + (random.random() if self.is_noisy else 0.0)


def forever(loader):
    while True:
        yield from loader


def with_progress(items):
    for item in items:  # noqa: UP028  as in a progress bar
        yield item


# Each form is the loop of a script. `step` gets the batches of one step.


def cycled(epochs, many, few, step):
    for _ in epochs:
        for pair in zip(many, itertools.cycle(few)):
            step(pair)


def cycled_first(epochs, many, few, step):
    for _ in epochs:
        for pair in with_progress(zip(itertools.cycle(few), many)):
            step(pair)


def cycled_across_epochs(epochs, many, few, step):
    others = itertools.cycle(few)
    for _ in epochs:
        for batch in many:
            step((batch, next(others), next(others)))


def generator(epochs, many, few, step):
    for _ in epochs:
        for pair in zip(many, forever(few), strict=False):
            step(pair)


def generator_first_across_epochs(epochs, many, few, step):
    others = forever(few)
    for _ in epochs:
        for pair in zip(others, many, strict=False):
            step(pair)


def generator_of_each_epoch(epochs, many, few, step):
    for _ in epochs:
        others = forever(few)
        for batch in many:
            step((batch, next(others)))


def generator_across_epochs(epochs, many, few, step):
    others = forever(few)
    for _ in epochs:
        for batch in many:
            step((batch, next(others)))


def begun_again(epochs, many, few, step, *, in_each_epoch=True):
    others = iter(few)
    for _ in epochs:
        others = iter(few) if in_each_epoch else others
        for batch in many:
            try:
                other = next(others)
            except StopIteration:
                others = iter(few)
                other = next(others)
            step((batch, other))


def begun_again_across_epochs(*arguments):
    begun_again(*arguments, in_each_epoch=False)


def with_old_iterators_alive(epochs, many, few, step):
    kept = []
    for _ in epochs:
        kept.append(forever(few))
        for batch in many:
            step((batch, next(kept[-1])))


def first_batch_in_each_step(epochs, many, few, step):
    for _ in epochs:
        for batch in many:
            step((batch, next(iter(few))))


def whole_pass_in_each_step(epochs, many, few, step):
    for _ in epochs:
        for batch in many:
            step((batch, *few))


def until_it_ends(epochs, many, few, step):
    for _ in epochs:
        others = iter(few)
        for batch in many:
            step((batch, next(others, torch.zeros(1))))


def with_looks(epochs, many, few, step):
    others = forever(few)
    for _ in epochs:
        for batch in many:
            step((batch, next(others), next(iter(many))))
        list(few)


def with_an_early_look(epochs, many, few, step):
    for _ in epochs:
        next(iter(few))
        for pair in zip(many, forever(few), strict=False):
            step(pair)


FORMS = [
    *(cycled, cycled_first, cycled_across_epochs, generator, generator_first_across_epochs),
    *(generator_of_each_epoch, generator_across_epochs, begun_again, begun_again_across_epochs),
    *(first_batch_in_each_step, whole_pass_in_each_step, until_it_ends, with_looks),
    *(with_an_early_look, with_old_iterators_alive),
]


def run(form: Any, faults: Any, *, rebuild: bool = True, is_noisy: bool = True, **options: Any):
    """Return the batches and a random number of each step. Without faults, only torch runs."""
    found, fault, job, optimizer = [], None, None, None

    def step(batches: Any) -> None:
        if job is not None and job.step == fault:
            raise Interrupted
        found.append(([batch.tolist() for batch in batches], torch.rand(()).item()))
        if optimizer is not None:
            optimizer.step()

    def make() -> tuple[DataLoader, DataLoader]:
        set_seed(0)
        data = Numbers(6, is_noisy=is_noisy)
        few = DataLoader(data, 2, sampler=RandomSampler(data), **options)
        return DataLoader(Numbers(NUM_STEPS, is_noisy=True)), few

    if faults is None:
        form(range(NUM_EPOCHS), *make(), step)
        return found
    process, point = Process(), BEGINNING
    for fault in *faults, None:
        with contextlib.suppress(Interrupted), process.enter(point) as entered:
            job = entered
            model = torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters())
            many, few = (job.loader(one, rebuild=rebuild) for one in make())
            job.protect(model=model, optimizer=optimizer, many=many, few=few)
            job.mark_handled("step.found")  # the notes of the test
            checkpoint_each_step(job)
            form(job.epochs(NUM_EPOCHS), many, few, step)
        point = ResumePoint.in_memory(fault or 0, (0,))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("rebuild", [True, False])
@pytest.mark.parametrize("form", FORMS)
def test_each_step_has_the_batches_of_plain_torch(form, rebuild):
    is_noisy = not (rebuild and "cycled" in form.__name__)
    expected = run(form, None, is_noisy=is_noisy)
    assert len(expected) == NUM_EPOCHS * NUM_STEPS
    for faults in (), range(1, len(expected)), (2, 7, 12):
        assert run(form, faults, rebuild=rebuild, is_noisy=is_noisy) == expected, faults


@pytest.mark.parametrize("form", [cycled, generator_across_epochs])
def test_the_data_workers_draw_what_they_draw_in_plain_torch(form):
    expected = run(form, None, num_workers=1)
    assert run(form, (2, 5, 7), num_workers=1, rebuild=False) == expected
    assert run(form, (2, 5, 7), num_workers=1) == run(form, (), num_workers=1)


def counting(epochs, many, few, step):
    def passes():
        number = 0
        while True:
            yield from few
            number += 1

    for _ in epochs:
        for pair in zip(many, passes(), strict=False):
            step(pair)


def cycled_indirectly(epochs, many, few, step):
    for _ in epochs:
        others = itertools.cycle(map(torch.clone, few))
        for batch in many:
            step((batch, next(others)))


def without_a_leader(epochs, many, few, step):
    for _ in epochs:
        for pair in itertools.islice(zip(itertools.cycle(many), itertools.cycle(few)), 9):
            step(pair)


@pytest.mark.parametrize(
    ("form", "options", "words"),
    [
        (cycled, {}, "could not load the batches of few again"),
        (counting, {}, "a fault would reset its variable number"),
        (cycled_indirectly, {}, "a cycle reads few through another iterator"),
        (without_a_leader, {"rebuild": False}, "no protected loader ends the epoch"),
    ],
)
def test_what_a_recovery_could_not_repeat_is_refused_in_the_first_step(form, options, words):
    def first_step(epochs, many, few, step):
        form(epochs, many, few, lambda batches: step(batches) or pytest.fail("a step was made"))

    with pytest.raises(ConfigError, match=words):
        run(first_step, (), **options)


def test_a_loop_over_a_generator_is_recognized_after_python_has_specialized_it():
    def requests():
        for _ in range(100):
            yield IteratorCall.of(sys._getframe())

    found = [(request.place, request.is_of_loop) for request in requests()]
    assert set(found) == {(found[0][0], True)}


def test_a_cycle_knows_its_position_if_the_loader_gives_one_object_twice():
    batches, iterator = [same := object(), object(), same], Mock()
    cycled = _CycledPass(Mock(), Mock(), iter(batches), None)
    found = [(cycled.read(iterator), cycled.next_index) for _ in range(9)]
    assert [batch for batch, _ in found] == batches * 3
    assert [index for _, index in found[2:]] == [0, 1, 2, 0, 1, 2, 0]
