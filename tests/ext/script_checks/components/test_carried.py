"""A loop that carries variables from step to step without protection is refused."""

import itertools
import math
import re
import sys
import time
import weakref
from argparse import Namespace
from collections import Counter, OrderedDict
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


@pytest.fixture
def loops_may_carry_observations() -> None:
    """Leave the check on."""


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
    return sorted(re.findall(r'"([\w.]+)"', text.partition("job.mark_handled(")[2]))


def test_one_refusal_has_each_kind_of_carried_variable(capfd):
    (text,) = said_by(capfd, careless).splitlines()
    expected = "total best has_improved meter history draws values average LOSSES"
    assert names_in(text) == sorted(expected.split())
    assert f"the loop at {__file__}:{careless.__code__.co_firstlineno + 5} carries " in text
    assert "resilient.State(best=math.inf, has_improved=False, total=0.0)" in text
    assert re.search(r"Pass [\w, ]*meter[\w, ]* to job.protect\(\)", text)
    assert "values through job.loader()" in text


def test_a_variable_that_is_marked_as_handled_is_not_named(capfd):
    def marks(job, *arguments):
        job.mark_handled("total", "average", "LOSSES", "values")
        careless(job, *arguments)

    assert names_in(said_by(capfd, marks)) == ["best", "draws", "has_improved", "history", "meter"]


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


def test_an_update_counts_as_a_change(capfd):
    assert names_in(said_by(capfd, warms_up)) == ["count", "schedule", "shown"]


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


class Timer:
    def __init__(self):
        self.last_s, self.times = time.time(), []

    def tick(self):
        now_s = time.perf_counter()
        self.times.append(now_s - self.last_s)
        self.last_s = now_s


def scale_of(cache: dict, size: float) -> float:
    if size not in cache:
        cache[size] = 1.0
    return cache[size]


def with_clocks_and_caches(job, loader, protect, step, model, groups):
    timer, waits, by_size, by_sum, waited_s, mask = Timer(), Counter(), {}, {}, 0.0, None
    protect()
    for _ in job.epochs(2):
        device, params = next(model.parameters()).device, list(model.parameters())
        ones = torch.ones(4, device=next(model.parameters()).device)
        ended_s, step_loss, first, is_empty = time.time(), 0.0, loader.num_done, False
        for i, x in enumerate(loader, first):
            if is_empty := not len(x):
                break
            wait_s = time.time() - ended_s
            waited_s += wait_s
            waits["data"] += wait_s
            if mask is None:
                mask = torch.ones(x.shape[1], device=device)
            if len(x) not in by_size:
                by_size[len(x)] = 1.0
            step_loss += step(x * mask * ones * by_size[len(x)] * scale_of(by_sum, x.sum().item()))
            if loader.step_due:
                print(i, step_loss, waited_s, waits, len(params))
                step_loss = 0.0
            timer.tick()
            ended_s = time.time()
        assert not is_empty


def test_clocks_caches_and_sums_within_a_step_are_accepted(capfd):
    assert said_by(capfd, with_clocks_and_caches) == ""


class Trainer:
    def __init__(self, step):
        self.make_step, self.loss, self.count = step, None, 0

    def step(self, x):
        self.loss = self.make_step(x)


class Counting(Trainer):
    def step(self, x):
        self.make_step(x * self.count)
        self.count += 1


@pytest.mark.parametrize(("kind", "names"), [(Trainer, []), (Counting, ["trainer"])])
def test_what_each_step_fills_before_it_reads_it_is_accepted(capfd, kind, names):
    def fills(job, loader, protect, step, model, groups):
        trainer, logs, static = kind(step), {}, torch.zeros(4, 4)
        protect()
        for _ in job.epochs(2):
            for x in loader:
                static.copy_(x)
                trainer.step(static)
                logs["loss"] = trainer.loss
                print(logs)

    assert names_in(said_by(capfd, fills)) == names


def with_harmless_habits(job, loader, protect, step, model, groups):
    is_done, clip, norm, future, scores, by_size = False, 1.0, None, None, [], {}
    noise, copy, first = torch.Generator(), nn.Linear(4, 1), job.step
    count = first
    protect()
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
            copy.load_state_dict(model.module.state_dict())
            scores.append(copy(x))
            future = pool.submit(len, scores)
            scores.clear()
            if is_done:
                break


def test_flags_settings_and_objects_that_are_filled_anew_are_accepted(capfd):
    assert said_by(capfd, with_harmless_habits) == ""


def with_hidden_updates(job, loader, protect, step, model, groups):
    tracker, options, best = SimpleNamespace(best=1.0), Namespace(n=0), {"loss": None}
    average, center = nn.Linear(4, 1), torch.zeros(4)
    protect()
    for _ in job.epochs(2):
        bar = tqdm(enumerate(loader), disable=True)
        for i, x in bar:
            loss = step(x * i - center)
            for mean, param in zip(average.parameters(), model.parameters(), strict=True):
                mean.data.lerp_(param.data, 0.5)
        options.n += 1
        center.mul_(0.9).add_(x.mean(0))
        if loss < tracker.best:
            tracker.best = loss
        if best["loss"] is None or loss < best["loss"]:
            best["loss"] = loss


def test_updates_of_attributes_and_of_tensors_are_refused(capfd):
    expected = ["average", "best", "center", "i", "options", "tracker"]
    assert names_in(said_by(capfd, with_hidden_updates)) == expected


def with_epoch_values(job, loader, protect, step, model, groups):
    other, teacher, fixed = job.loader(torch.randn(16, 4), 4), nn.Linear(4, 1), None
    protect(other=other)
    for epoch in job.epochs(3):
        if epoch == 1:
            loader = other
        anchor = [its.detach().clone() for its in model.parameters()]
        before = model.module(torch.ones(4)).item()
        teacher.load_state_dict(model.module.state_dict())
        total = 0.0
        for x in loader:
            if fixed is None:
                fixed = x
            total += step(fixed * anchor[0] * teacher(x))
        print(total, before)


def test_what_an_epoch_sets_before_its_batches_is_refused(capfd):
    expected = ["anchor", "before", "fixed", "loader", "teacher", "total"]
    assert names_in(said_by(capfd, with_epoch_values)) == expected


class Environment:
    __module__ = "gym_of_a_library"

    def __init__(self):
        self.inner = SimpleNamespace(state=numpy.zeros(2))

    def step(self):
        self.inner.state += 1


def with_environments(job, loader, protect, step, model, groups):
    environment, sampler = Environment(), Environment()
    protect()
    for _ in job.epochs(1):
        for x in loader:
            step(x)
            environment.step()
        sampler.step()  # as the noise scheduler of a diffusion model, which begins anew


def test_an_object_of_a_library_that_changes_with_each_step_is_refused(capfd):
    assert names_in(said_by(capfd, with_environments)) == ["environment"]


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
    assert f"write `{call}`" in said_by(capfd, loop)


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
    assert "carries" in said_by(capfd, careless)
