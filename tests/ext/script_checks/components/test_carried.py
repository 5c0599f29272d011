"""A loop that carries variables from step to step without protection is refused."""

import copy
import itertools
import math
import re
import sys
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import FunctionType, SimpleNamespace

import numpy
import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from tqdm import tqdm

import resilient

LOSSES: list[float] = []
NUM_STEPS = 0


@pytest.fixture
def loops_may_carry_observations() -> None:
    """Leave the check on."""


class Meter:
    total = 0.0

    def add_value(self, value: float) -> None:
        self.total += value


def said_by(capfd, loop) -> str:
    @resilient.train
    def main(job):
        model = DDP(nn.Linear(4, 1))
        groups = [{"params": model.parameters()}]
        optimizer = torch.optim.SGD(groups, lr=0.1)

        def step(x):
            loss = model(x).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            return loss.item()

        loader = job.loader(torch.randn(16, 4), 4)

        def protect(**more):
            job.protect(model=model, optimizer=optimizer, loader=loader, **more)

        loop(job, loader, protect, step, model, groups)

    return refusal_of(capfd, main)


def refusal_of(capfd, main) -> str:
    code = 0
    try:
        main()
    except SystemExit as exit:
        code = exit.code
    text = capfd.readouterr().err
    assert code == (2 if text else 0), text
    return text


def careless(job, loader, protect, step, model, groups):
    total, best, has_improved, values = 0.0, math.inf, False, iter(range(99))
    count = 0
    protect()
    for _ in job.epochs(2):
        meter, history, draws = Meter(), [], numpy.random.default_rng(0)
        for i, x in enumerate(loader):
            loss = step(x * draws.random() * next(values) * has_improved * i)
            total += loss
            count += 1
            meter.add_value(loss)
            if job.step == 3:
                history.append(best)
        has_improved, best = total < best, min(best, total)


def rows_in(text: str) -> dict[str, str]:
    return dict(re.findall(r'^  "([\w.]+)" (.*)$', text, re.MULTILINE))


def names_in(text: str) -> list[str]:
    return sorted(rows_in(text))


def test_one_refusal_has_a_row_with_a_place_and_a_cure_for_each_variable(capfd):
    rows = rows_in(said_by(capfd, careless))
    positions = {"i", "count", "values"}
    assert rows.keys() == {"total", "best", "has_improved", "meter", "history", "draws"} | positions
    assert rows["total"].startswith(f"at {__file__}:{careless.__code__.co_firstlineno + 8} ")
    assert "resilient.State(best=math.inf)" in rows["best"]
    assert "Create it before the first loop" in rows["meter"]
    assert "through job.loader()" in rows["values"]
    assert "begin it at `job.step`" in rows["count"]
    for name, row in rows.items():
        offered = re.findall(r"mark_handled\((.*?)\)", row)
        assert offered == [f'"{name}"'] * (name not in positions)


def test_a_variable_that_is_marked_as_handled_is_not_named(capfd):
    def marks(job, *arguments):
        job.mark_handled("total", "meter", "i", "count", "values")
        careless(job, *arguments)

    assert names_in(said_by(capfd, marks)) == ["best", "draws", "has_improved", "history"]


def test_the_loop_of_a_framework_is_not_named_even_in_a_clone(capfd, monkeypatch):
    monkeypatch.setitem(sys.modules, "megatron.training", SimpleNamespace(__file__=__file__))
    of_clone = FunctionType(careless.__code__, globals() | {"__name__": "megatron.training"})
    assert not said_by(capfd, of_clone)


def test_the_wrapper_of_a_framework_is_not_named_even_in_a_clone(capfd, monkeypatch):
    class Wrapper:
        __module__ = "lightning.fabric.wrappers"

        def __init__(self, inner):
            self.inner = inner

        def __getattr__(self, name):
            return getattr(self.inner, name)

    @resilient.train
    def main(job):
        model, loader = DDP(nn.Linear(4, 1)), job.loader(torch.randn(16, 4), 4)
        optimizer = Wrapper(torch.optim.SGD(model.parameters(), lr=0.1))
        job.protect(model=model, optimizer=optimizer.inner, loader=loader)
        for _ in job.epochs(2):
            for x in loader:
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()

    monkeypatch.setitem(sys.modules, Wrapper.__module__, SimpleNamespace(__file__=__file__))
    assert not refusal_of(capfd, main)


def noisy(job, loader, protect, step, model, groups):
    count = job.step
    sign = 1
    if not groups:
        count = int(__file__.split("-")[1])
    protect()
    for epoch in job.epochs(2):
        if epoch >= 1:
            sign = -1
        began_s = ended_s = time.time()
        num_samples, num_lines, times, rate = 0, 0, [], 0.1
        for index, x in enumerate(loader):
            for group in groups:
                group["lr"] = rate / (1 + count)
            step(sign * x * (ended_s >= began_s))
            count, rate, ended_s = count + 1, rate / 2, time.time()
            times.append(time.time() - began_s)
            num_samples += len(x)
            speed = num_samples / sum(times)
            if num_lines % 2:
                print(index, speed)
            num_lines += 2 * index


def test_what_is_printed_counts_but_no_clock_and_no_counter_that_follows_the_job(capfd):
    assert names_in(said_by(capfd, noisy)) == ["index", "num_lines", "rate"]


def changes_objects(job, loader, protect, step, model, groups):
    global NUM_STEPS
    stats, meter, cache, count = resilient.State(best=math.inf), Meter(), {}, 0
    average, draws = nn.Linear(4, 1).requires_grad_(False), numpy.random.default_rng(0)

    def draw():
        nonlocal count
        count += 1
        return count

    protect()
    row = model.module.weight.data[0]
    for _ in job.epochs(2):
        for x in loader:
            loss = step(x * cache.setdefault(draw(), draws.random()))
            meter.add_value(loss)
            LOSSES.append(loss)
            average.weight.lerp_(model.module.weight.detach(), 0.5)
            row[0] *= 0.5
            NUM_STEPS += 1
        stats.best = min(stats.best, loss)


def test_objects_that_exist_before_the_loop_may_change(capfd):
    assert said_by(capfd, changes_objects) == ""


def test_a_later_change_is_refused_at_the_next_checkpoint(capfd):
    def changes_late(job, loader, protect, step, model, groups):
        protect()
        for epoch in job.epochs(9):
            meter = Meter()
            for x in loader:
                loss = step(x)
                if job.step == 13:
                    meter.add_value(loss)
            assert epoch <= 3

    assert names_in(said_by(capfd, changes_late)) == ["meter"]


def careful(job, loader, protect, step, model, groups):
    stats, meter = resilient.State(total=0.0, losses=[], sizes=[]), Meter()
    losses, loss, began_s = stats.losses, None, time.time()
    lists = [losses]
    protect(stats=stats, meter=meter)
    for epoch in job.epochs(2):
        rate, stats.total = 0.1 / (1 + epoch), 0.0
        sizes = stats.sizes = []
        for i, x in enumerate(loader, loader.num_done):
            for group in groups:
                group["lr"] = rate / (1 + i)
            parts = []
            parts.append(loss := step(x))
            stats.total += sum(part for part in parts)
            losses.append(loss)
            lists[0].append(loss)
            sizes.append(len(x))
            meter.add_value(loss)
            if job.rank == 0:
                text = f"{time.time() - began_s}"
            began_s = time.time()
            if job.rank == 0:
                assert text
        assert loss is not None


def test_a_loop_with_declared_state_gets_no_message(capfd):
    assert said_by(capfd, careful) == ""


def with_helpers(job, loader, protect, step, model, groups):
    def counted():
        num_samples = 0
        for x in loader:
            num_samples += len(x)
            yield num_samples, x

    def train_one_epoch():
        total = 0.0
        for _, x in counted():
            total += step(x)
        return total

    protect()
    for _ in job.epochs(2):
        train_one_epoch()


def test_helper_functions_and_generators_count(capfd):
    assert names_in(said_by(capfd, with_helpers)) == ["num_samples", "total"]


def with_harmless_habits(job, loader, protect, step, model, groups):
    is_done, clip, norm, future, by_size, first = False, 1.0, None, None, {}, job.step
    protect()
    noise, clone, scores, count = torch.Generator(), nn.Linear(4, 1), [], first
    with ThreadPoolExecutor(1) as pool:
        for _ in job.epochs(3):
            for x in loader:
                noise.manual_seed(count)
                scale = by_size.setdefault(count, 1.0)
                step(x + scale * torch.randn(4, generator=noise))
                if clip > 0:
                    norm = x.norm()
                print(norm, future)
                count += 1
                if count >= 6:
                    is_done = True
                    break
            clone.load_state_dict(model.module.state_dict())
            scores.append(clone(x))
            future = pool.submit(len, scores)
            scores.clear()
            if is_done:
                break


def test_flags_settings_and_objects_that_are_filled_anew_are_accepted(capfd):
    assert said_by(capfd, with_harmless_habits) == ""


def with_epoch_values(job, loader, protect, step, model, groups):
    other, fixed = job.loader(torch.randn(16, 4), 4), None
    protect(other=other)
    refilled = nn.Linear(4, 1)
    for epoch in job.epochs(3):
        teacher = copy.deepcopy(model.module)
        if epoch == 1:
            loader = other
        anchor = [its.detach().clone() for its in model.parameters()]
        before = model.module(torch.ones(4)).item()
        refilled.load_state_dict(model.module.state_dict())
        total = 0.0
        for x in loader:
            if fixed is None:
                fixed = x
            total += step(fixed * anchor[0] * teacher(x) * refilled(x))
        print(total, before)


def test_what_an_epoch_sets_before_its_batches_is_refused(capfd):
    expected = ["anchor", "before", "fixed", "loader", "teacher", "total"]
    assert names_in(said_by(capfd, with_epoch_values)) == expected


def enumerated(job, loader, protect, step, model, groups):
    protect()
    for _ in job.epochs(1):
        for i, x in enumerate(tqdm(loader, disable=True), start=1):
            step(x * i)


def sliced(job, loader, protect, step, model, groups):
    protect()
    for _ in job.epochs(1):
        for x in itertools.islice(loader, 3):
            step(x)


def zipped(job, batches, protect, step, model, groups):
    protect()
    for _ in job.epochs(1):
        for _, x in zip(range(3), batches):  # noqa: B905
            step(x)


@pytest.mark.parametrize(
    ("loop", "call"),
    [
        (enumerated, "enumerate(tqdm(loader, disable=True), loader.num_done + 1)"),
        (sliced, "islice(loader, 3 - loader.num_done)"),
        (zipped, "zip(range(batches.num_done, 3), batches)"),
    ],
)
def test_a_count_of_the_batches_is_refused_with_the_right_call(capfd, loop, call):
    assert f"Write `{call}`" in said_by(capfd, loop)


@pytest.mark.parametrize(("printed_every", "names"), [(2, []), (3, ["i"])])
def test_a_count_that_begins_again_with_each_step_is_accepted(capfd, printed_every, names):
    def accumulates(job, loader, protect, step, model, groups):
        protect()
        for _ in job.epochs(1):
            for i, x in enumerate(loader):
                if (i + 1) % 2 == 0:
                    step(x)
                if i % printed_every == 0:
                    print(x)

    assert names_in(said_by(capfd, accumulates)) == names


def test_a_loop_without_a_loader(capfd):
    @resilient.train
    def main(job):
        model = DDP(nn.Linear(4, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        job.protect(model=model, optimizer=optimizer)
        inputs = torch.randn(4, 4)
        while job.step < 3:
            model(inputs).sum().backward()
            inputs = torch.randn(4, 4)
            optimizer.step()
            optimizer.zero_grad()
            job.commit()

    assert names_in(refusal_of(capfd, main)) == ["inputs"]


def test_a_loop_around_the_train_function_does_not_count(capfd):
    texts = []
    for _ in range(2):
        texts += [said_by(capfd, careful)]
    assert texts == ["", ""]


def test_the_check_keeps_no_batch_alive(capfd):
    def loop(job, loader, protect, step, model, groups):
        protect(batches=resilient.State())
        seen = weakref.WeakSet()
        for _ in job.epochs(1):
            for x in loader:
                seen.add(x)
                step(x)
        assert len(seen) == 1

    said_by(capfd, loop)


def test_a_script_that_is_installed_like_a_library(capfd, monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "__file__", "/usr/lib/site-packages/train.py")
    assert "total" in said_by(capfd, careless)
