"""The habits of ordinary training scripts: each is refused or accepted.

A script gets a stand-in for the job, which only calls the check between its steps. Whatever
its variables hold at `job.protect`, and at the first `job.epochs`, counts as restored.
"""

import copy
import datetime
import heapq
import io
import itertools
import logging
import random
import sys
import time
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import FunctionType, SimpleNamespace

import numpy
import pytest
import torch
from torch import nn
from tqdm import tqdm, trange

import resilient
from resilient.core.state.objects.walk import Classifier, walk
from resilient.ext.script_checks.carried.loops import CarriedVariables
from resilient.ext.script_checks.carried.refusal import refusal_of

log = logging.getLogger(__name__)
DATA = list(torch.arange(24.0).view(6, 4))
EXPECTED = {}


@pytest.fixture
def loops_may_carry_observations() -> None:
    """Leave the check on."""


class Checked(Exception):
    pass


class Batches:
    __module__ = "resilient.core.data.loader"
    num_done = 0

    def __init__(self, job: FakeJob | None) -> None:
        self._job = job

    def __iter__(self):
        return self.only_first(len(DATA))

    def only_first(self, number=1):
        for x in DATA[:number]:
            if self._job is not None:
                self._job.look()
            yield x
            if self._job is not None:
                self._job.step += 1


class Fields:
    def __init__(self, model, frame) -> None:
        self._classifier = Classifier()
        self._classifier.set_protected([model, *model.parameters()])
        parts = walk("", [DATA, *frame.f_locals.values()], self._classifier.classify)
        self._known = {id(part): part for _, part, _ in parts}

    def is_known(self, value) -> bool:
        return id(value) in self._known or self.is_restored_tensor(value)

    def is_restored_tensor(self, value) -> bool:
        return isinstance(value, torch.Tensor) and self._classifier.is_foreign(value)

    def is_anchored(self, value) -> bool:
        return False


class FakeJob:
    __module__ = "resilient.api.job"
    rank = step = 0
    section = staticmethod(nullcontext)

    def __init__(self) -> None:
        self.model = nn.Linear(4, 4)

    def protect(self, **objects) -> None:
        frame = sys._getframe(1)
        frame = frame.f_back if frame.f_code.co_name == "loader" else frame
        self._fields = Fields(self.model, frame)
        protected = [self.model, *objects.values()]
        self._check = CarriedVariables(frame, protected, self._fields, time.monotonic())

    def loader(self) -> Batches:
        self.protect(loader=(loader := Batches(self)))
        return loader

    def epochs(self, number: int):
        if not self.step:
            self._fields.__init__(self.model, sys._getframe(1))
        for epoch in range(number):
            self._check.num_epochs += 1
            yield epoch

    def look(self) -> None:
        if found := self._check.look(sys._getframe(1), self.step):
            raise Checked(found)

    def commit(self) -> None:
        self.step += 1
        self.look()

    commit = FunctionType(commit.__code__, {"__name__": __module__})


for method in Batches.only_first, FakeJob.look, FakeJob.epochs:  # these are no part of a script
    setattr(
        Batches if method is Batches.only_first else FakeJob,
        method.__name__,
        FunctionType(
            method.__code__, globals() | {"__name__": "resilient"}, None, method.__defaults__
        ),
    )


def expect(refused: str = "", advice: str = "", step: int = 2):
    """Register a script with the names in its refusal, which must come by this step."""

    def register(script):
        EXPECTED[script] = sorted(refused.split()), advice, step
        return script

    return register


# ---------------------------------------------------------------- loops over job.commit()


@expect("it", advice="Write `range(job.step, 9)`")
def a_schedule_from_the_count(job, model):
    job.protect()
    for it in range(9):
        model(DATA[0] * min(1, it / 5))
        job.commit()


@expect("it", advice="Write `trange(job.step + 1, 9)`")
def a_count_from_one(job, model):
    job.protect()
    bar = trange(1, 9, disable=True)
    for it in bar:
        model(DATA[0] * it)
        job.commit()


@expect("range", advice="Write `range(job.step, 9)`")
def too_many_steps_after_a_fault(job, model):
    job.protect()
    for _ in range(9):
        job.commit()


@expect("it", advice="Write `range(progress.step, 9)`")
def a_start_that_is_read_before_it_is_restored(job, model):
    progress = SimpleNamespace(step=0)
    job.protect()
    start = progress.step
    for it in range(start, 9):
        progress.step = it + 1
        job.commit()


@expect()
def a_start_that_is_read_in_the_line_of_the_loop(job, model):
    progress = SimpleNamespace(step=0)
    job.protect()
    for it in range(progress.step, 9):
        progress.step = it + 1
        job.commit()


@expect("it", advice="all microbatches")
def microbatches_that_begin_at_the_step(job, model):
    job.protect()
    for it in range(job.step, 9):
        model(DATA[it % 6])
        if it % 2:
            job.commit()


@expect("low", advice="State(low=low)")
def a_first_value_that_is_unpacked(job, model):
    low, _ = DATA[0].aminmax()
    job.protect()
    for _ in range(job.step, 9):
        low = low * 2
        job.commit()


@expect("DATA")
def data_from_its_beginning(job, model):
    job.protect()
    for x in tqdm(DATA, disable=True):
        model(x)
        job.commit()


@expect("noise")
def data_from_a_generator(job, model):
    def noise():
        while True:
            yield torch.randn(4)

    job.protect()
    for x in noise():
        model(x)
        job.commit()


@expect()
def counts_that_continue(job, model):
    job.protect()
    first = job.step // 3
    for epoch in range(first, 3):
        for index, x in enumerate(DATA[job.step % 3 :], job.step % 3):
            for part in range(2):
                model(x * epoch * index * part)
            job.commit()


@expect()
def steps_that_are_skipped(job, model):
    job.protect()
    for it in range(9):
        if it < job.step:
            continue
        model(DATA[0] * it)
        job.commit()


@expect()
def a_count_that_does_not_end_the_loop(job, model):
    job.protect()
    for _ in range(99):
        job.commit()
        if job.step >= 9:
            break


@expect("stats", advice="Move the change before that call")
def a_change_after_the_commit(job, model):
    stats, best = resilient.State(count=0), resilient.State(loss=1.0)
    job.protect(stats=stats, best=best)
    while job.step < 9:
        job.commit()
        stats.count += 1
        with job.section():
            best.loss /= 2


def count_step(stats):
    stats.count += 1


def show_step(step):
    log.info("step %d at %f", step, time.time())


@expect("scheduler losses")
def calls_after_the_commit(job, model):
    scheduler = torch.optim.lr_scheduler.StepLR(torch.optim.SGD(model.parameters()), 1)
    losses = []
    job.protect(scheduler=scheduler)
    while job.step < 9:
        job.commit()
        if job.step > 5:
            scheduler.step()
        losses.append(1.0)


@expect()
def a_commit_within_the_batches(job, model):
    stats = resilient.State(count=0, total=0)
    job.protect(stats=stats, loader=(loader := Batches(None)))

    def train_epoch():
        for _ in loader:
            job.commit()
            count_step(stats)
            stats.total += 1

    for _ in job.epochs(2):
        train_epoch()
        model(DATA[0])


@expect()
def only_reports_after_the_commit(job, model):
    job.protect()
    bar = tqdm(disable=True)
    while job.step < 9:
        loss = model(DATA[0]).sum()
        job.commit()
        print(f"{loss.item():.2f}", round(time.perf_counter()))
        show_step(job.step)
        bar.update(1)
        if job.step == 8:
            torch.save(model.state_dict(), io.BytesIO())
        with job.section():
            model(torch.rand(4))


# ---------------------------------------------------------------- harmful habits


@expect("aux best_weights first_loss plateau_at should_stop tokens total")
def values_that_only_seem_to_be_set_again(job, model):
    losses, records, optimizer = [], {"best": 9.0}, torch.optim.SGD(model.parameters())
    loader = job.loader()
    aux, first_loss, plateau_at, should_stop, total = 0.0, None, None, False, 0.0
    tokens = job.step * 8
    for epoch in job.epochs(3):
        for x in loader:
            losses.append(model(x).sum().item() + aux)
            optimizer.step()
            if first_loss is None:
                first_loss = losses[-1]
            if plateau_at is None and losses[-1] > first_loss:
                plateau_at = job.step
            if job.step == 8:
                should_stop = True
            tokens += int((x > 3).sum())
            total += losses[-1]
            if job.step % 4 == 3:
                optimizer.zero_grad()
                losses.append(total + tokens)
                total = 0.0
        if epoch >= 0:
            aux = 0.5
        if losses[-1] < records["best"]:
            records["best"], best_weights = losses[-1], copy.deepcopy(model.state_dict())
        if should_stop:
            break
    model.load_state_dict(best_weights)


class Patience:
    def __init__(self):
        self.best, self.num_bad = 1.0, 0

    def __call__(self, loss):
        self.num_bad += loss >= self.best or 1


@expect("trainer callbacks order best", advice="Create it before the first loop", step=4)
def objects_that_an_epoch_creates(job, model):
    loader, early = job.loader(), SimpleNamespace(stop=Patience())
    for _ in job.epochs(2):
        trainer, callbacks = SimpleNamespace(stop=Patience()), [Patience()]
        order, best = list(range(99)), []
        for x in loader:
            loss = model(x).sum().item()
            if job.step == 3:
                random.shuffle(order)
                heapq.heappush(best, loss)
                for callback in [*callbacks, trainer.stop, early.stop]:
                    callback(loss)


class MetricLogger:
    def __init__(self):
        self.meters = defaultdict(Meter)

    def update(self, **values):
        for name, value in values.items():
            self.meters[name].update(value)

    def log_every(self, iterable, period):
        i, start, end, data_time = 0, time.time(), time.time(), Meter()
        for item in iterable:
            data_time.update(time.time() - end)
            yield item
            if i % period == 0:
                log.info("%s", (i, self.meters, data_time.total, time.time() - start))
            i += 1  # noqa: SIM113
            end = time.time()


@expect("it i metric_logger", advice="begin it at the `num_done` of the loader")
def an_epoch_like_that_of_dino(job, model):
    def train_one_epoch(data_loader, epoch):
        metric_logger = MetricLogger()
        for it, x in enumerate(metric_logger.log_every(data_loader, 10)):
            it = 6 * epoch + it
            metric_logger.update(loss=model(x * it).sum().item())
        return metric_logger.meters

    loader = job.loader()
    for epoch in job.epochs(2):
        train_one_epoch(loader, epoch)


class Runner:
    def __init__(self, model):
        self.model, self.num_steps, self.hooks = model, 0, [Patience()]

    def run_epoch(self, loader):
        for idx, x in enumerate(loader):
            self.hooks[0](self.model(x * idx).sum().item())
            self.num_steps += 1


@expect("idx")
def a_runner_like_that_of_mmengine(job, model):
    runner = Runner(model)
    loader = job.loader()
    for _ in job.epochs(2):
        runner.run_epoch(loader)


def sample_time():
    return torch.rand(()).item()


@expect("level")
def what_looks_like_a_clock_or_a_cache(job, model):
    loader = job.loader()
    level, ids, args = 0.0, {}, Namespace(decay=0.9)
    args.began_s = time.time()
    for _ in job.epochs(2):
        for x in loader:
            level = args.decay * level + sample_time()
            model(x * level * ids.setdefault(len(x), len(ids)))


def validate(model, batches):
    return model(next(batches))


@expect("held_out data.rows", advice="begin a new pass")
def iterators_that_later_steps_advance(job, model):
    held_out, unused = forever(DATA), iter(DATA)  # noqa: F841
    data = SimpleNamespace(rows=iter(DATA), unused=iter(DATA))
    loader = job.loader()
    for _ in job.epochs(2):
        for _ in loader:
            if job.step == 9:
                validate(model, held_out)
                validate(model, data.rows)


STREAM = itertools.cycle(range(99))


class Validator:
    def __init__(self):
        self.batches, self.unused = forever(DATA), iter(DATA)

    def run(self, model):
        return validate(model, self.batches) * next(STREAM)


@expect(f"validator.batches {__name__}.STREAM", step=4)
def iterators_that_only_a_helper_names(job, model):
    validator = Validator()
    loader = job.loader()
    for _ in job.epochs(2):
        for _ in loader:
            if job.step == 3:
                validator.run(model)


@expect("other", advice="Pass it to job.protect()")
def a_second_optimizer(job, model):
    head = nn.Linear(4, 1)
    other, plain = torch.optim.Adam(head.parameters()), torch.optim.SGD(head.parameters())
    loader = job.loader()
    for _ in job.epochs(2):
        for x in loader:
            head(x).sum().backward()
            other.step()
            plain.step()


@expect("i rates", advice="Use the number of the epoch")
def counts_beside_the_epochs(job, model):
    loader, rates = job.loader(), [0.1, 0.01]
    for i, (_, rate) in enumerate(zip(job.epochs(2), rates, strict=True)):
        for x in loader:
            model(x * i * rate)


@expect("rate", step=4)
def a_warm_up_that_ends_elsewhere(job, model):
    loader, rate = job.loader(), 0.0
    for _ in job.epochs(2):
        for x in loader:
            if job.step < 4:
                rate = 0.1 * (job.step + 1) / 4
            model(x * rate)


@expect("num_bad", step=4)
def an_option_that_the_loop_turns_on(job, model):
    args = Namespace(counts=False)
    loader, num_bad = job.loader(), 0
    for _ in job.epochs(2):
        for _ in loader:
            vars(args).update(counts=job.step == 3)
            if args.counts:
                num_bad += 1


@expect("previous target last_loss")
def variables_without_a_first_value(job, model):
    loader = job.loader()
    for epoch in job.epochs(2):
        for x in loader:
            if job.step > 0:
                model(x - previous)  # noqa: F821
            if job.step % 4 == 0:
                target = x
            loss = model(x - target)
            previous = x  # noqa: F841
        if epoch > 0:
            print(loss - last_loss)  # noqa: F821
        last_loss = loss  # noqa: F841


@expect("best")
def variables_that_functions_assign(job, model):
    loader = job.loader()
    for _ in job.epochs(2):
        _epoch_with_closures(job, model, loader)


def _epoch_with_closures(job, model, loader):
    best, loss, features = None, None, None

    def compute():
        nonlocal loss
        loss = model(x).sum()

    def remember():
        nonlocal best
        if job.step % 4 == 3:
            best = loss

    def keep(module, inputs, output):
        nonlocal features
        features = output

    model.register_forward_hook(keep)
    for x in loader:  # noqa: B007
        compute()
        remember()
        log.info("%s", (loss, best, features))


@expect("DATA labels")
def other_data_beside_the_loader(job, model):
    loader, labels = job.loader(), [0, 1] * 3
    for _ in job.epochs(2):
        for x, unlabelled, label in zip(loader, itertools.cycle(DATA), labels):
            model(x + unlabelled + label)


class CenteredLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(4))

    def forward(self, output):
        self.center = 0.9 * self.center + 0.1 * output.detach()
        return output - self.center


@expect("criterion projection teacher table")
def modules_and_caches_of_an_epoch(job, model):
    loader, projection = job.loader(), None
    for _ in job.epochs(2):
        criterion, teacher, table = CenteredLoss(), nn.BatchNorm1d(2), {}
        for x in loader:
            if projection is None:
                projection = torch.randn(4)
            if len(x) not in table:
                table[len(x)] = model(x).detach()
            criterion(model(x * projection - table[len(x)]))
            teacher(x.view(2, 2))


@expect("total")
def a_second_phase(job, model):
    loader = job.loader()
    for _ in job.epochs(1):
        for x in loader:
            model(x)
    history = []
    for _ in job.epochs(2):
        total = 0.0
        for x in loader:
            total += model(x).sum().item()
        history.append(total)


@expect("labels scores limit order")
def results_of_the_model_in_other_types(job, model):
    job.protect(loader=(loader := job.loader()))
    labels = model(DATA[0]).argmax()
    scores = model(DATA[0]).detach().numpy()
    limit, order = scores.max(), labels.view(1).tolist()
    sizes = torch.tensor([param.numel() for param in model.parameters()])
    for _ in job.epochs(2):
        for x in loader:
            model(x * labels * float(scores[0] > limit) * order[0] / sizes[0])


def easy_samples(model):
    return [index for index, x in enumerate(DATA) if model(x).sum() > -9]


@expect("easy")
def results_of_the_model_that_are_no_tensors(job, model):
    job.protect(loader=(loader := job.loader()))
    easy = easy_samples(model)
    mood = str(model(DATA[0]).sum() > 0)
    trained = [param for param in model.parameters() if param.requires_grad]
    for _ in job.epochs(2):
        for x in loader:
            model(x * len(easy) * len(mood) * trained[0].sum())


@expect()
def a_closure_of_each_step(job, model):
    loader = job.loader()
    for _ in job.epochs(2):
        for x in loader:

            def closure(x=x):
                return model(x)

            closure()


@expect("start", advice="Compute it before job.protect()")
def copies_of_restored_weights(job, model):
    first, loader = copy.deepcopy(model), Batches(job)
    job.protect(loader=loader)
    start, weights = model.weight.clone(), list(model.parameters())
    for _ in job.epochs(1):
        for x in loader:
            model(first(x) @ start @ weights[0])
    teacher, wrapper = copy.deepcopy(model), nn.Sequential(model)
    score = model(DATA[0]).sum().item()
    for _ in job.epochs(2):
        for x in loader:
            wrapper(teacher(x))
    return score


@expect("is_first")
def what_looks_harmless(job, model):
    loader, lines, seen, is_first = job.loader(), [], set(), True

    def flush():
        if len(lines) < 4:
            return
        lines.clear()

    for _ in job.epochs(2):
        for x in loader:
            if (key := x.sum().item()) not in seen:
                seen.add(key)
                model(x)
            if is_first:
                model.bias.data.copy_(x)
                is_first = False
            lines.append(key)
            flush()


# ---------------------------------------------------------------- harmless habits


class Meter:
    total = count = 0

    def update(self, value, n=1):
        self.total += value * n
        self.count += n


class Lazy(OrderedDict):
    """Stands for a mapping that imports a module for each value that is read."""

    def _refuse(self, *_):
        raise AssertionError("a method of this object was called")

    values = items = keys = __iter__ = __getitem__ = __len__ = __eq__ = __getattr__ = _refuse


def now():
    return time.perf_counter()


@expect()
def measurements_of_the_machine(job, model):
    loader = job.loader()
    peak, num_tokens, waited_s, began_s, marked_s = 0, 0, 0.0, time.time(), None
    ended_s, today = now(), datetime.datetime.now()
    for _ in job.epochs(2):
        data_time, waits, times = Meter(), Counter(), []
        for x in loader:
            data_time.update(time.time() - began_s)
            wait_s = now() - ended_s
            waited_s += wait_s
            waits["data"] += wait_s
            times.append(datetime.datetime.now() - today)
            if job.step == 4:
                marked_s = now()
            peak = max(peak, torch.cuda.max_memory_allocated() // 2**20)
            num_tokens += x.numel()
            log.info("%s", (marked_s, waits, peak, num_tokens / (time.time() - began_s)))
            ended_s, today = now(), datetime.datetime.now()


@expect()
def objects_that_exist_before_the_loop(job, model):
    loader = job.loader()
    meter, cache, total, draws = Meter(), {}, torch.zeros(4), numpy.random.default_rng(0)
    for _ in job.epochs(2):
        both, lazy = [meter, cache], Lazy(first=1)
        for x in loader:
            both[0].update(cache.setdefault(job.step, draws.random()))
            total += x * (lazy is None)


@expect()
def what_each_step_leaves_as_it_was(job, model):
    loader, lines, static, step_loss, mask = job.loader(), [], torch.zeros(4), 0.0, None

    def flush():
        log.info("%s", lines)
        del lines[:]

    for _ in job.epochs(2):
        for x in tqdm(loader, file=io.StringIO()):
            if mask is None:
                mask = torch.ones(x.shape[0], device=x.device)
            static.copy_(x)
            lines.append(model(static * mask))
            step_loss += x.sum().item()
            flush()
            if loader is not None and hasattr(loader, "step_due") is not None:
                step_loss = 0


@expect()
def flags_bars_and_work_in_the_background(job, model):
    loader, is_done, future, count = job.loader(), False, None, job.step
    with ThreadPoolExecutor(1) as pool:
        for _ in job.epochs(3):
            bar = tqdm(loader, file=io.StringIO())
            for x in bar:
                bar.set_postfix(loss=model(x * count).sum().item())
                count += 1
                if job.step >= 8:
                    is_done = True
                    break
            if future is not None:
                future.result()
            future = pool.submit(len, DATA)
            if is_done:
                break


@expect()
def messages_that_are_printed_once(job, model):
    seen = set()
    loader, is_first = job.loader(), True
    for _ in job.epochs(2):
        for x in loader:
            if is_first and job.rank == 0:
                size = model(x).shape
                log.info("%s", size)
            is_first = False
            if len(x) not in seen:
                seen.add(len(x))
                log.info("a new length")


@expect()
def a_warm_up(job, model):
    loader, rate = job.loader(), 0.1
    for _ in job.epochs(2):
        for x in loader:
            if job.step < 4:
                rate = 0.1 * (job.step + 1) / 4
            model(x * rate)


@expect("num_steps")
def options_that_are_off(job, model):
    args = Namespace(patience=0, schedule="cosine", counts=True)
    loader, average, phase, num_bad, rate, num_steps, sign = job.loader(), None, "b", 0, 1.0, 0, 1
    for epoch in job.epochs(2):
        if epoch == 1 and phase == "a":
            rate = 0.5
        if epoch >= 1 and phase == "b":
            sign = -1
        for x in loader:
            model(x * rate * sign * num_steps)
            if args.schedule in ("step", "exponential"):
                rate *= 0.9
            elif args.counts:
                num_steps += 1
            if average is not None:
                average.update(model)
        if args.patience > 0:
            num_bad += 1
            if num_bad > args.patience:
                break


def forever(loader):
    while True:
        yield from loader


@expect()
def a_second_protected_loader(job, model):
    loader, few = Batches(job), Batches(None)
    job.protect(loader=loader, few=few)
    endless, again = forever(few), iter(few)
    for _ in job.epochs(2):
        for x, y in zip(loader, itertools.cycle(few)):
            try:
                z = next(again)
            except StopIteration:
                again = iter(few)
                z = next(again)
            model(x + y + z + next(endless))


@expect()
def variables_of_one_condition(job, model):
    loader = job.loader()
    for _ in job.epochs(2):
        order = list(range(4))
        random.shuffle(order)
        for x in loader:
            if job.step % 2 == 0:
                norm = x.norm()
            squares = [
                its * its  # a variable of the comprehension
                for its in x[order]
            ]
            its = model(x)
            if job.step % 2 == 0:
                log.info("%s", (norm, squares, its))


@expect()
def epochs_of_one_step(job, model):
    loader = job.loader()
    for epoch in job.epochs(3):
        rates = [1 / (1 + epoch)]
        for x in loader.only_first():
            model(x * epoch * rates[0])


class VectorEnv:
    __module__ = "gymnasium.vector"

    def __init__(self, envs) -> None:
        self.envs, self.observations = envs, numpy.zeros(2)

    def step(self) -> None:
        self.observations += 1


@expect("late")
def environments_of_a_library(job, model):
    envs, loader = VectorEnv([Namespace()]), job.loader()
    for _ in job.epochs(2):
        late = VectorEnv([Namespace()])
        for _ in loader:
            envs.step()
            late.step()


def _run(script, job) -> None:
    script(job, job.model)


@pytest.mark.parametrize("script", EXPECTED, ids=lambda script: script.__name__)
def test_a_habit_is_refused_or_accepted(script):
    names, advice, step = EXPECTED[script]
    job, found = FakeJob(), []
    try:
        FunctionType(_run.__code__, {"__name__": "resilient.api.train"})(script, job)
    except Checked as checked:
        found = checked.args[0]
    assert sorted(row.name for row in found) == names
    assert advice in refusal_of(found)
    assert job.step <= step if found else job.step > 2
