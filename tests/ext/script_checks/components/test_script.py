"""Mistakes in ordinary training scripts. Each one ends the script with a line that helps."""

import copy
import itertools
import sys
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    TensorDataset,
)

import resilient
from resilient.errors import ConfigError

DATA = TensorDataset(torch.randn(64, 4), torch.randint(0, 2, (64,)))


class Script:
    """A correct script. A test replaces one of its parts by a mistake."""

    accumulate = 1

    def loader(self, job: resilient.Job) -> Any:
        return job.loader(DATA, 8, shuffle=True, accumulate=self.accumulate)

    def model(self, job: resilient.Job) -> nn.Module:
        return DDP(nn.Linear(4, 2))

    def protect(self, job: resilient.Job, **objects: Any) -> None:
        job.protect(**objects)

    def epochs(self, job: resilient.Job) -> Any:
        return job.epochs(2)

    def after_backward(self, job: resilient.Job, model: nn.Module) -> None:
        pass

    def run(self, job: resilient.Job) -> None:
        model = self.model(job)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = self.loader(job)
        self.protect(job, model=model, optimizer=optimizer, loader=loader)
        for _ in self.epochs(job):
            for x, y in loader:
                functional.cross_entropy(model(x), y).backward()
                self.after_backward(job, model)
                optimizer.step()
                optimizer.zero_grad()


class ReadsADataLoader(Script):
    def loader(self, job):
        return DataLoader(DATA, 1)

    def epochs(self, job):
        return range(10)

    def protect(self, job, *, loader, **objects):
        job.protect(**objects)


class MisspellsAnArgument(Script):
    def loader(self, job):
        return job.loader(DATA, 8, shufle=True)


class CountsEpochsItself(Script):
    def epochs(self, job):
        return range(2)


class ProtectsNothing(Script):
    def protect(self, job, **objects):
        pass

    def epochs(self, job):
        return range(2)


class ProtectsNoLoader(Script):
    def protect(self, job, *, loader, **objects):
        job.protect(**objects)


class StepsTooEarly(Script):
    accumulate = 2


class StepsTooEarlyOnFewerRanks(Script):
    def loader(self, job):
        return job.loader(DATA, 8, max_batch_size=8, num_replicas=2, normalization="batch")


class ZipsTwoStreams(Script):
    def loader(self, job):
        self.loaders = [job.loader(lambda *_: iter(DATA), 8) for _ in range(2)]
        return (batch for batch, _ in zip(*self.loaders, strict=True))

    def protect(self, job, *, loader, **objects):
        job.protect(first=self.loaders[0], second=self.loaders[1], **objects)


class ProtectsOneOfTwoLoaders(Script):
    def loader(self, job):
        self.loaders = [job.loader(DATA, 8) for _ in range(2)]
        return (batch for batch, _ in zip(*self.loaders, strict=True))

    def protect(self, job, *, loader, **objects):
        job.protect(first=self.loaders[0], **objects)


class TrainsTwiceInAnEpoch(Script):
    def loader(self, job):
        self.own = job.loader(DATA, 8)
        return (batch for _ in range(2) for batch in self.own)

    def protect(self, job, *, loader, **objects):
        job.protect(loader=self.own, **objects)


class KeepsTheLoaderOfAnEarlierEpoch(Script):
    """A recovery in the second epoch would not have this loader."""

    def loader(self, job):
        return self

    def protect(self, job, *, loader, **objects):
        job.protect(loader=job.loader(DATA, 8), **objects)

    def epochs(self, job):
        for epoch in job.epochs(2):
            if epoch == 0:
                self.own = job.loader(DATA, 16)
            yield epoch

    def __iter__(self):
        return iter(self.own)


class ProtectsAKeptDataLoader(Script):
    def loader(self, job):
        return DataLoader(DATA, 8)


class CreatesTheSchedulerLate(Script):
    def protect(self, job, *, optimizer, **objects):
        self.optimizer = optimizer
        job.protect(optimizer=optimizer, **objects)

    def after_backward(self, job, model):
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 1)


class ForgetsTheScaler(Script):
    def protect(self, job, **objects):
        self.scaler = torch.amp.GradScaler("cpu")
        job.protect(**objects)

    def after_backward(self, job, model):
        self.scaler.scale(torch.ones(()))


class ForgetsTheNames(Script):
    def protect(self, job, **objects):
        job.protect(*objects.values())


class CountsInText(Script):
    def epochs(self, job):
        return job.epochs("2")


class ExitsItself(Script):
    def after_backward(self, job, model):
        sys.exit(0)


class BuildsTheWrapper(Script):
    def model(self, job):
        return job.build(lambda: DDP(nn.Linear(4, 2)))


MISTAKES: dict[Callable[[], Script], str] = {
    ReadsADataLoader: "Read the training data from a protected job.loader()",
    MisspellsAnArgument: "job.loader() has no argument shufle=",
    CountsEpochsItself: "write `for epoch in job.epochs(10):` instead of",
    ProtectsNothing: "job.protect(model=model, optimizer=optimizer, loader=loader) comes before",
    ProtectsNoLoader: "job.epochs() needs a protected loader",
    StepsTooEarly: "more batches belong to this step",
    StepsTooEarlyOnFewerRanks: "write `if loader.step_due:` before optimizer.step()",
    ZipsTwoStreams: "cannot use iterable data together with another protected loader",
    ProtectsOneOfTwoLoaders: "Pass each loader of the training to job.protect()",
    TrainsTwiceInAnEpoch: "it may train on it only once",
    KeepsTheLoaderOfAnEarlierEpoch: "For another loader in each epoch",
    ProtectsAKeptDataLoader: "before it, and read that loader in the loop",
    CreatesTheSchedulerLate: '"self.scheduler" cannot be restored',
    ForgetsTheScaler: "a fault would reset the GradScaler, because it is not protected",
    ForgetsTheNames: "write job.protect(model=model, optimizer=optimizer, loader=loader)",
    CountsInText: "the number of epochs or steps must be a whole number",
    ExitsItself: "Use `return` to end the function",
    BuildsTheWrapper: "write DDP(job.build(make))",
}


@pytest.mark.parametrize(
    ("before", "after", "continues"),
    [((3, 10), (2, 16), True), ((7, 36), (6, 42), True), ((8, 32), (7, 36), True),
     ((2, 16), (3, 10), True), ((3, 10), (3, 11), False), ((3, 10), (2, 17), False)],
)  # fmt: skip
def test_a_batch_size_may_be_rounded_for_each_number_of_ranks(before, after, continues):
    """The pairs are a number of ranks and a batch size, as from `32 // job.world_size`."""

    @resilient.train
    def main(job):
        def loader(world_size, batch_size):
            call = job._call
            call.generation_context.world_size = world_size
            call.context.first_world_size = world_size
            return job.loader(torch.zeros(999), batch_size)

        state, new = loader(*before).state_dict(), loader(*after)
        with nullcontext() if continues else pytest.raises(ConfigError, match="batch_size is"):
            new.load_state_dict(state)

    main()


def test_the_script_without_a_mistake_ends_well(capfd):
    @resilient.train
    def main(job):
        Script().run(job)
        job.log(loss=torch.tensor(0.25))
        return job._call.context.page

    shown = main().read()
    assert (shown.step, shown.total_steps, shown.loss) == (16, 16, 0.25)
    assert "resilient:" not in capfd.readouterr().err


def test_each_way_to_read_the_loader_trains_on_every_sample_once():
    seen: list[list[int]] = []

    @resilient.train
    def main(job):
        numbers = TensorDataset(DATA.tensors[0], torch.arange(64))
        loader = job.loader(numbers, 8, shuffle=True)
        other = job.loader(numbers, 16, shuffle=True, seed=1)
        next(iter(loader))  # to find out the shape of the samples, for example
        model = DDP(nn.Linear(4, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        job.protect(model=model, optimizer=optimizer, loader=loader, other=other)

        def step(x, indexes):
            logits = model(x)
            with torch.inference_mode():
                best = logits.argmax(1)  # its version counter cannot be read
            assert best.shape == (8,)
            logits.sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            seen[-1] += indexes.tolist()

        for epoch in job.epochs(5):
            seen.append([])
            if epoch == 0:
                copy.deepcopy(model)
                next(iter(loader))  # only looks
                for x, indexes in loader:
                    step(x, indexes)
                next(iter(loader))  # to draw a picture of it, for example
            elif epoch == 1:
                batches = iter(loader)
                for _ in range(len(loader)):
                    step(*next(batches))
            elif epoch == 2:
                for i, (x, indexes) in enumerate(loader):
                    if i == 3:
                        break
                    step(x, indexes)
            else:
                for (x, indexes), _ in zip(loader, other, strict=False):
                    step(x, indexes)

    main()
    assert [len(epoch) for epoch in seen] == [64, 64, 24, 32, 32]
    for epoch, indexes in enumerate(seen):
        sampler = DistributedSampler(DATA, 1, 0)
        sampler.set_epoch(epoch)
        assert indexes == list(sampler)[: len(indexes)]
    assert all(len(set(epoch)) == len(epoch) for epoch in seen)


ROWS = torch.arange(32.0).view(8, 4)
LOADERS = {
    "built": lambda job: job.loader(ROWS, 1),
    "kept": lambda job: job.loader(DataLoader(ROWS), rebuild=False),
    "list": lambda job: job.loader(list(ROWS.split(1))),
    "iterator": lambda job: job.loader(iter(ROWS.split(1))),
}


def new_in_each_step(loader, train):
    for _ in range(3):
        train(next(iter(loader)))


def new_after_two_steps(loader, train):
    for count in 2, 1:
        batches = iter(loader)
        for _ in range(count):
            train(next(batches))


def loop_after_one_step(loader, train):
    train(next(iter(loader)))
    for x in loader:
        train(x)


def train_with(kind: str, epoch: Callable[..., None], num_epochs: int = 1) -> list[int]:
    """Return the numbers of the rows on which the script has trained."""
    seen = []

    @resilient.train
    def main(job):
        model, loader = nn.Linear(4, 2), LOADERS[kind](job)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        job.protect(model=model, optimizer=optimizer, loader=loader)

        def train(x):
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            seen.append(int(x[0, 0]) // 4)

        for _ in job.epochs(num_epochs):
            epoch(loader, train)

    main()
    return seen


@pytest.mark.parametrize("epoch", [new_in_each_step, new_after_two_steps, loop_after_one_step])
@pytest.mark.parametrize("kind", ["built", "kept", "list"])
def test_training_on_a_pass_that_torch_would_begin_again_is_refused(kind, epoch, capsys):
    with pytest.raises(SystemExit, match="2"):
        train_with(kind, epoch)
    assert "trains on a second iterator over loader" in capsys.readouterr().err


@pytest.mark.parametrize("epoch", [new_in_each_step, new_after_two_steps])
def test_a_new_pass_over_an_iterator_continues_it(epoch):
    assert train_with("iterator", epoch) == [0, 1, 2]


@pytest.mark.parametrize("kind", ["built", "kept", "list"])
def test_an_evaluation_after_a_dropped_pass_gets_all_batches(kind):
    def epoch(loader, train):
        batches = iter(loader)
        train(next(batches))
        train(next(batches))
        del batches
        assert torch.equal(torch.cat(list(loader)), ROWS)

    assert train_with(kind, epoch, 2) == [0, 1, 0, 1]


class Numbers(IterableDataset):
    def __iter__(self):
        return ((DATA.tensors[0][index], index) for index in range(64))


@pytest.mark.parametrize("data", [list(Numbers()), Numbers()], ids=["map-style", "iterable"])
def test_max_steps_ends_a_loop_and_the_next_loop_continues_its_epoch(data):
    seen = []

    @resilient.train
    def main(job):
        model = DDP(nn.Linear(4, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = job.loader(data, 8)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for num_epochs, max_steps in ((None, 3), (None, 3), (1, 8), (None, 11), (2, 100)):
            for epoch in job.epochs(num_epochs, max_steps=max_steps):
                seen.append((epoch, []))
                for x, indexes in loader:
                    seen[-1][1].append(int(indexes[0]) // 8)
                    model(x).sum().backward()
                    optimizer.step()
        return job.step

    assert main() == 16
    assert seen == [(0, [0, 1, 2]), (0, [3, 4, 5, 6, 7]), (1, [0, 1, 2]), (1, [3, 4, 5, 6, 7])]


def test_batches_without_an_optimizer_step_belong_to_the_next_step(capfd):
    """The last batch of an epoch is left out, and so is the first one of the last step."""
    steps = []

    @resilient.train
    def main(job):
        model = DDP(nn.Linear(4, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = job.loader(DATA, 8)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for epoch in job.epochs(max_steps=5):
            for index, (x, _) in enumerate(loader):
                if index in (0, 4, 7):
                    continue
                model(x).sum().backward()
                if index != 2:  # its gradients are accumulated
                    optimizer.step()
                    optimizer.zero_grad()
                    steps.append((epoch, index, job.step))

    main()
    assert steps == [(0, 1, 0), (0, 3, 1), (0, 5, 2), (0, 6, 3), (1, 1, 4)]
    assert "gradients" not in capfd.readouterr().err


@pytest.mark.parametrize("reads_ahead", [False, True])
def test_a_wrapper_that_reads_ahead_is_refused(capfd, reads_ahead):
    def in_pairs(loader):
        batches = iter(loader)
        if reads_ahead:
            return itertools.pairwise(batches)
        return zip(batches, batches, strict=True)

    @resilient.train
    def main(job):
        model = DDP(nn.Linear(4, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = job.loader(DATA, 8)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for _ in job.epochs(1):
            for (x, _), _ in in_pairs(loader):
                model(x).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

    with pytest.raises(SystemExit, match="2") if reads_ahead else nullcontext():
        main()
    assert ("reads the loader ahead" in capfd.readouterr().err) == reads_ahead


def test_exact_refuses_a_communication_hook(capfd):
    class Compresses(Script):
        def model(self, job):
            model = DDP(nn.Linear(4, 2))
            model.register_comm_hook(None, fp16_compress_hook)
            return model

    with pytest.raises(SystemExit):
        resilient.train(Compresses().run, exact=True)()
    assert "exact=True does not support register_comm_hook()" in capfd.readouterr().err


def test_exact_refuses_fsdp(capfd):
    class Sharded(Script):
        def model(self, job):
            return fully_shard(nn.Linear(4, 2), mesh=job.mesh)

    with pytest.raises(SystemExit):
        resilient.train(Sharded().run, exact=True)()
    assert "exact=True does not support FSDP2" in capfd.readouterr().err


def test_exact_ends_the_microbatches_also_if_a_scaler_skips_the_step():
    """An average of the weights must then see the buffers of the first microbatch, as always."""

    @resilient.train(exact=True)
    def main(job):
        model = DDP(nn.BatchNorm1d(4, momentum=1.0))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler("cpu")
        loader = job.loader(DATA, 8, num_replicas=2)
        job.protect(model=model, optimizer=optimizer, scaler=scaler, loader=loader)
        for _ in job.epochs(max_steps=1):
            for x, _ in loader:
                scaler.scale(model(x).sum() * torch.inf).backward()
                if loader.step_due:
                    scaler.step(optimizer)
                    scaler.update()
                    mean = model.module.running_mean.clone()
        return mean

    torch.testing.assert_close(main(), DATA.tensors[0][:16:2].mean(0))


@pytest.mark.parametrize("script", MISTAKES, ids=lambda script: script.__name__)
def test_a_mistake_is_one_line(capfd, script):
    with pytest.raises(SystemExit) as ended:
        resilient.train(script().run)()
    assert ended.value.code == 2
    (line,) = capfd.readouterr().err.splitlines()
    # Only the return shows that a script has not searched for a rate in its setup.
    place = "job.protect(" if script is ProtectsNothing else f"{__file__}:"
    assert line.startswith(f"resilient: {place}") and MISTAKES[script] in line
