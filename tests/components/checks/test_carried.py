"""One line each names the variables that a loop carries from step to step without protection."""

from __future__ import annotations

import itertools
import math
import re
import sys
import time
import weakref
from collections import OrderedDict
from pathlib import Path
from types import FunctionType, SimpleNamespace

import numpy
import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.checks import carried

LOSSES: list[float] = []


class Meter:
    total = 0.0

    def add_value(self, value: float) -> None:
        self.total += value


class Lazy(OrderedDict):
    """Stands for a mapping that imports a module for each value that is read."""

    def _refuse(self, *_):
        raise AssertionError("a method of this object was called")

    values = items = keys = __iter__ = __getitem__ = __len__ = __eq__ = __getattr__ = _refuse


LAZY = Lazy(first=1)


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

    main()
    return capfd.readouterr().err


def careless(job, loader, protect, step, model, groups):
    total, best, has_improved = 0.0, math.inf, False
    meter, history, draws, values = Meter(), [], numpy.random.default_rng(0), iter(range(99))
    average = nn.Linear(4, 1).requires_grad_(False)
    protect()
    for _ in job.epochs(2):
        for x in loader:
            loss = step(x * draws.random() * next(values) * has_improved)
            total += loss
            meter.add_value(loss)
            LOSSES.append(loss)
            average.weight.lerp_(model.module.weight.detach(), 0.5)
        has_improved, best = total < best, min(best, total)
        history.append(best)
    return history


def names_in(text: str) -> list[str]:
    return sorted(re.findall(r"carries (\w+) from step to step", text))


def test_each_kind_of_carried_variable_is_named_once(capfd):
    text = said_by(capfd, careless)
    expected = "total best has_improved meter history draws values average LOSSES"
    assert names_in(text) == sorted(expected.split()) and len(text.splitlines()) == 9
    assert text.startswith(f"resilient: {__file__}:{careless.__code__.co_firstlineno + 5}: ")
    assert re.search(r"carries best .* in a resilient.State", text)
    assert re.search(r"carries meter .* Pass it to job.protect\(\)\n", text)
    assert re.search(r"carries average .* loses the tensors in average\n", text)


def test_a_variable_that_is_marked_as_handled_is_not_named(capfd):
    def marks(job, *arguments):
        job.mark_handled("total", "average", "LOSSES", "values")
        careless(job, *arguments)

    assert names_in(said_by(capfd, marks)) == ["best", "draws", "has_improved", "history", "meter"]


def test_the_loop_of_a_framework_is_not_named_even_in_a_clone(capfd, monkeypatch):
    monkeypatch.setitem(sys.modules, "megatron.training", SimpleNamespace(__file__=__file__))
    of_clone = FunctionType(careless.__code__, globals() | {"__name__": "megatron.training"})
    assert not said_by(capfd, of_clone)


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


def test_clocks_logs_and_counters_that_follow_the_job_are_not_named(capfd):
    text = said_by(capfd, noisy)
    assert names_in(text) == ["rate"] and len(text.splitlines()) == 1


class Warmup:
    def __init__(self, groups):
        self.update = lambda count: groups[0].update(lr=count / 100)


def warms_up(job, loader, protect, step, model, groups):
    schedule = Warmup(groups)
    count, shown = 0, {}
    protect()
    for _ in job.epochs(2):
        for x in loader:
            step(x)
            count += 1
            schedule.update(count)
            shown.update({count: len(x)})


def test_an_update_is_no_log_if_it_can_reach_the_training(capfd):
    assert names_in(said_by(capfd, warms_up)) == ["count", "schedule"]


def forgets_its_state(job, loader, protect, step, model, groups):
    stats = resilient.State(best=math.inf)
    protect()
    for _ in job.epochs(2):
        for x in loader:
            loss = step(x)
        if loss < stats.best:
            stats.best = loss


def test_a_state_that_is_not_protected_is_named(capfd):
    assert names_in(said_by(capfd, forgets_its_state)) == ["stats"]


def careful(job, loader, protect, step, model, groups):
    stats, meter = resilient.State(total=0.0, losses=[]), Meter()
    losses, loss, began_s = stats.losses, None, time.time()
    lists = [losses]
    protect(stats=stats, meter=meter)
    for epoch in job.epochs(2):
        rate, stats.total = 0.1 / (1 + epoch), 0.0
        for i, x in enumerate(loader, loader.num_done):
            for group in groups:
                group["lr"] = rate / (1 + i)
            parts = []
            parts.append(loss := step(x))
            stats.total += sum(part for part in parts)
            losses.append(loss)
            lists[0].append(loss)
            meter.add_value(LAZY is None)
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


def with_keywords(job, loader, protect, step, model, groups):
    count = 0

    def draw():
        nonlocal count
        count += 1
        return count

    def fit(scale, logs, **kwargs):
        protect(**kwargs)
        for epoch in job.epochs(2):
            for x in loader:
                kwargs["losses"].append(step(scale(x)))
                if "scheduler" in kwargs:
                    kwargs["scheduler"].step()
            logs["epochs"].append(epoch)

    fit(lambda x: x / draw(), {"epochs": []}, losses=[])


def test_a_count_of_a_helper_is_named_but_no_dict_of_protected_objects(capfd):
    assert names_in(said_by(capfd, with_keywords)) == ["count", "logs"]


class EarlyStopping:
    best = math.inf

    def __call__(self, loss: float) -> bool:
        return not self._is_better(loss)

    def _is_better(self, loss: float) -> bool:
        if is_better := loss < self.best:
            self.best = loss
        return is_better


class Masks:
    mask, read_s = None, 0.0

    def get(self, sizes: dict) -> float:
        if self.mask is None:
            self.mask = sizes[1] = 1.0
        self.read_s += time.time()
        self.sums = [0]
        for size in sizes:
            self.sums[0] += size
        return self.mask


@torch.no_grad()
def decay(options: dict, parts: list) -> None:
    options["noise"] *= 0.5
    parts.append(1)


def with_late_helpers(job, loader, protect, step, model, groups):
    stopping, kept, masks, sizes = EarlyStopping(), EarlyStopping(), Masks(), {}
    options, lowest = {"noise": 1.0}, math.inf

    row = model.module.weight.data[0]

    def remember(loss):
        nonlocal lowest
        row[0] *= 2
        if loss < lowest:
            lowest = loss
            LOSSES.append(loss)

    protect(kept=kept)
    for _ in job.epochs(2):
        parts = []
        for x in loader:
            loss = step(x * options["noise"])
        decay(options, parts=parts)
        if job.rank == 1:
            remember(loss)
        if stopping(loss) or kept(loss * masks.get(sizes)):
            break


def test_a_later_change_by_a_helper_is_named_but_no_cache(capfd):
    names = names_in(said_by(capfd, with_late_helpers))
    assert names == ["LOSSES", "lowest", "options", "stopping"]


def enumerated(job, loader, protect, step, model, groups):
    protect()
    for _ in job.epochs(1):
        for i, x in enumerate(loader):
            step(x * i)


def sliced(job, loader, protect, step, model, groups):
    protect()
    for _ in job.epochs(1):
        for x in itertools.islice(loader, 3):
            step(x)


@pytest.mark.parametrize("loop", [enumerated, sliced])
def test_a_count_of_the_batches_is_named(capfd, loop):
    (line,) = said_by(capfd, loop).splitlines()
    assert "counts from 0 again" in line and "enumerate(loader, loader.num_done)" in line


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
            job.commit()

    main()
    assert names_in(capfd.readouterr().err) == ["inputs"]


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
    assert "carries" in said_by(capfd, careless)


def test_the_check_stays_small():
    assert len(Path(carried.__file__).read_text().splitlines()) <= 300
