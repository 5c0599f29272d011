"""Each use of the data that a recovery would not repeat is refused, and no other."""

import contextlib
import itertools
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

import resilient
from resilient.core.protocol.model import ResumePoint
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.errors import Interrupted
from tests.components.loop.test_steps import BEGINNING, Process


def protect(job: Any, loader: Any, **more: Any) -> torch.optim.Optimizer:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    job.protect(model=model, optimizer=optimizer, loader=loader, **more)
    return optimizer


def counting():
    return (number for number in itertools.count())


@pytest.mark.parametrize("use", ["training", "evaluation", "handled"])
def test_a_plain_loader_beside_the_protected_one(capfd, use):
    @resilient.train
    def main(job):
        loader, other = job.loader(range(6), 1), DataLoader(range(6))
        optimizer = protect(job, loader)
        job.mark_handled(*["range"] * (use == "handled"))
        for _ in job.epochs(2):
            for _ in loader if use == "evaluation" else zip(loader, other, strict=False):
                optimizer.step()
                list(other)

    with pytest.raises(SystemExit) if use == "training" else contextlib.nullcontext():
        main()
    assert ("would begin again after" in capfd.readouterr().err) == (use == "training")


@pytest.mark.parametrize(
    ("make", "moves"),
    [
        (lambda: DataLoader(range(4)), False),
        (lambda: DataLoader(range(4), num_workers=1, persistent_workers=True), False),
        (counting, True),
        (lambda: (batch for batch in DataLoader(range(99))), True),
    ],
    ids=["new iterators", "persistent workers", "a generator", "both"],
)
@pytest.mark.parametrize("reads", [False, True])
def test_a_read_of_the_original(capfd, make, moves, reads):
    @resilient.train
    def main(job):
        loader = job.loader(original := make())
        optimizer = protect(job, loader)
        for _ in job.epochs(3):
            for _ in itertools.islice(loader, 4 - loader.num_done):
                optimizer.step()
            if reads:
                next(iter(original))

    with pytest.raises(SystemExit) if moves and reads else contextlib.nullcontext():
        main()
    assert ("loader directly" in capfd.readouterr().err) == (moves and reads)


@pytest.mark.parametrize("rebuild", [False, True])
def test_an_iterator_of_the_protected_loader_gets_no_line(capfd, rebuild):
    @resilient.train
    def main(job):
        loader = job.loader(DataLoader(range(4)), rebuild=rebuild)
        optimizer = protect(job, loader)
        for _ in job.epochs(1):
            batches = iter(loader)
            while next(batches, None) is not None:
                optimizer.step()

    main()
    assert not capfd.readouterr().err


def test_a_kept_generator_may_be_read_with_next():
    def train(job: Any, fault: int | None) -> Any:
        loader = job.loader(counting())
        assert next(loader) == 0
        optimizer = protect(job, loader)
        for _ in job.epochs(3):
            for _ in range(loader.num_done, 4):
                batch = next(loader)
                if job.step == fault:
                    raise Interrupted
                optimizer.step()
                yield batch

    with contextlib.closing(NodeMemory.create()) as memory:
        process, point, found = Process(copies=MemoryCheckpoints(memory, 1, print)), BEGINNING, []
        for fault in 2, 4, 9, None:
            with contextlib.suppress(Interrupted), process.enter(point) as job:
                found.extend(train(job, fault))
            point = ResumePoint.in_memory(fault or 0, (0,))
    assert found == list(range(1, 13))
