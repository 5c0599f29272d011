"""The habits of ordinary training scripts: each is refused, suspected or accepted.

A script gets a stand-in for the job, which only calls the check between its steps.
"""

import copy
import functools
import heapq
import itertools
import logging
import random
import sys
import time
from argparse import Namespace
from collections import defaultdict
from contextlib import nullcontext
from types import FunctionType

import pytest
import torch
from torch import nn
from tqdm import tqdm, trange

import resilient
from resilient.core.checks import suspicions
from resilient.ext.script_checks.carried import CarriedVariables, refusal_of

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
        for x in DATA:
            yield x
            if self._job is not None:
                self._job.end_step()

    def only_first(self):
        yield DATA[0]
        self._job.end_step()


class FakeJob:
    __module__ = "resilient.api.job"
    rank = step = 0
    epochs = staticmethod(range)
    section = staticmethod(nullcontext)

    def __init__(self) -> None:
        self.model = nn.Linear(4, 4)

    def protect(self, **objects) -> None:
        self._check = CarriedVariables([self.model, *objects.values()], lambda value: False)

    def loader(self) -> Batches:
        self.protect(loader=(loader := Batches(self)))
        return loader

    def end_step(self) -> None:
        self.step += 1
        if (found := self._check.look(sys._getframe(1), self.step)) is not None:
            raise Checked(found)

    def commit(self) -> None:
        self.end_step()

    commit = FunctionType(commit.__code__, {"__name__": __module__})


def expect(refused: str = "", suspected: str = "", advice: str = ""):
    def register(script):
        EXPECTED[script] = sorted(refused.split()), sorted(suspected.split()), advice
        return script

    return register


# ---------------------------------------------------------------- loops over job.commit()


@expect("it", advice="write `range(job.step, 9)`")
def a_schedule_from_the_count(job, model):
    job.protect()
    for it in range(9):
        model(DATA[0] * min(1, it / 5))
        job.commit()


@expect("it", advice="write `trange(job.step + 1, 9)`")
def a_count_from_one(job, model):
    job.protect()
    bar = trange(1, 9, disable=True)
    for it in bar:
        model(DATA[0] * it)
        job.commit()


@expect("range", advice="write `range(job.step, 9)`")
def too_many_steps_after_a_fault(job, model):
    job.protect()
    for _ in range(9):
        job.commit()


@expect("DATA")
def data_from_its_beginning(job, model):
    job.protect()
    for x in tqdm(DATA, disable=True):
        model(x)
        job.commit()


@expect(suspected="noise")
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


@expect("stats", advice="change stats before this call")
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


@expect(suspected="count_step torch.rand model")
def calls_after_the_commit(job, model):
    stats = resilient.State(count=0)
    job.protect(stats=stats)
    while job.step < 9:
        while job.step < 5:
            job.commit()
            count_step(stats)
            if torch.rand(()) < 0:
                break
        print(model(DATA[0]))


@expect(suspected="count_step stats")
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
            torch.save(model.state_dict(), "model.pt")
        with job.section():
            model(torch.rand(4))


# ---------------------------------------------------------------- harmful habits


class Patience:
    def __init__(self):
        self.best, self.num_bad = 1.0, 0

    def __call__(self, loss):
        self.num_bad += loss >= self.best

    def on_epoch_end(self, loss):
        self(loss)


class Owner:
    def __init__(self):
        self.stop = Patience()
        self.decide = functools.partial(Patience.on_epoch_end, Patience())


@expect("trainer.stop trainer.decide callbacks")
def helpers_within_objects(job, model):
    trainer, callbacks, loader = Owner(), [Patience()], job.loader()
    for _ in job.epochs(2):
        for x in loader:
            loss = model(x).sum().item()
        trainer.stop(loss)
        trainer.decide(loss)
        for callback in callbacks:
            callback.on_epoch_end(loss)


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


@expect("best", "features")
def variables_that_functions_assign(job, model):
    loader, best, loss, features = job.loader(), None, None, None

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
    for _ in job.epochs(2):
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


@expect("order best")
def changes_by_functions(job, model):
    loader, order, best = job.loader(), list(range(4)), []
    for _ in job.epochs(2):
        random.shuffle(order)
        for x in loader:
            loss = model(x[order]).sum().item()
        heapq.heappush(best, loss)


class CenteredLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(4))

    def forward(self, output):
        self.center = 0.9 * self.center + 0.1 * output.detach()
        return output - self.center


@expect("criterion projection", "teacher table")
def modules_and_caches_with_state(job, model):
    loader, criterion, teacher = job.loader(), CenteredLoss(), nn.BatchNorm1d(2)
    projection, table = None, {}
    for _ in job.epochs(2):
        for x in loader:
            if projection is None:
                projection = torch.randn(4)
            if len(x) not in table:
                table[len(x)] = model(x).detach()
            criterion(model(x * projection - table[len(x)]))
            teacher(x.view(2, 2))


@expect("total history")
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


@expect(suspected="easy mood")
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


@expect("start teacher score", advice="Compute start before job.protect()")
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


@expect("lines seen is_first")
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


class Stopwatch:
    def __init__(self):
        self.total_s, self.num_calls = 0.0, 0

    def __enter__(self):
        self.began_s = time.perf_counter()

    def __exit__(self, *_):
        self.total_s += time.perf_counter() - self.began_s
        self.num_calls += 1

    def lap(self):
        self.__exit__()

    @property
    def mean_s(self):
        if not self.num_calls:
            return 0.0
        return self.total_s / self.num_calls


class Meter:
    total = count = 0

    def update(self, value, n=1):
        self.total += value * n
        self.count += n


@expect()
def measurements_of_the_machine(job, model):
    loader, forward, whole, data_time = job.loader(), Stopwatch(), Stopwatch(), Meter()
    peak, num_tokens, began_s = 0, 0, time.time()
    whole.__enter__()
    for _ in job.epochs(2):
        for x in loader:
            data_time.update(time.time() - began_s)
            with forward:
                model(x)
            whole.lap()
            peak = max(peak, torch.cuda.max_memory_allocated() // 2**20)
            num_tokens += x.numel()
            log.info("%s", (forward.mean_s, peak, num_tokens / (time.time() - began_s)))


class Table:
    def __init__(self):
        self.sums, self.count = defaultdict(float), 0

    def record(self, key, value):
        self.sums[key] += value
        self.count += 1

    def dump(self):
        log.info("%s", (self.sums, self.count))
        self.sums.clear()
        self.count = 0


@expect()
def buffers_that_each_step_empties(job, model):
    loader, lines, table = job.loader(), [], Table()

    def flush():
        log.info("%s", lines)
        del lines[:]

    for _ in job.epochs(2):
        for x in loader:
            lines.append(model(x))
            table.record("loss", 1.0)
            flush()
            table.dump()


@expect()
def messages_that_are_printed_once(job, model):
    loader, is_first, seen = job.loader(), True, set()
    for _ in job.epochs(2):
        for x in loader:
            if is_first and job.rank == 0:
                size = model(x).shape
                log.info("%s", size)
            is_first = False
            if len(x) not in seen:
                seen.add(len(x))
                log.info("a new length")


@expect(suspected="rate")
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
            sign = -1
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
        self.envs, self.num_steps = envs, 0

    def step(self) -> None:
        self.num_steps += 1


@expect("unprotected", suspected="envs")
def environments_of_a_library(job, model):
    envs, unprotected = VectorEnv([sim := Namespace()]), VectorEnv([Namespace()])
    job.protect(sim=sim)
    for _ in range(job.step, 9):
        envs.step()
        unprotected.step()
        job.commit()


def _run(script) -> None:
    job = FakeJob()
    script(job, job.model)


@pytest.mark.parametrize("script", EXPECTED, ids=lambda script: script.__name__)
def test_a_habit_is_refused_suspected_or_accepted(script, request):
    suspicions.clear()
    request.addfinalizer(suspicions.clear)
    run = FunctionType(_run.__code__, {"__name__": "resilient.api.train", "FakeJob": FakeJob})
    with pytest.raises(Checked) as checked:
        run(script)
    found = checked.value.args[0]
    *names, advice = EXPECTED[script]
    assert [sorted(its.name for its in found), sorted(suspicions.found)] == names
    assert advice in refusal_of(found)
