"""A fault within a step leaves the state of the newest checkpoint.

The ranks run real train functions without an agent. So the test decides the order of all events.
"""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from itertools import islice
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.core.devices.generation import GenerationContext
from resilient.core.loop import checkpoints
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import NoAgent, ProcessContext
from resilient.core.loop.votes import VotePlace
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.protect import Protected
from resilient.core.torch_private import gloo
from resilient.errors import ConfigError, Interrupted
from tests.components.ranks import run_ranks
from tests.support.waiting import wait_until

DATA = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
BEGINNING = ResumePoint(ResumeKind.INITIAL, 0)


class Process:
    """A worker, whose generations the test begins and aborts."""

    def __init__(
        self, rank: int = 0, world_size: int = 1, copies: MemoryCheckpoints | None = None
    ) -> None:
        self._place, self._generation = (rank, rank, world_size), -1
        client = NoAgent()
        protected = Protected(client.page, memory_checkpoints=copies)
        self.context = ProcessContext(client, protected, first_world_size=world_size)

    @contextmanager
    def enter(self, resume_point: ResumePoint = BEGINNING) -> Iterator[resilient.Job]:
        """Run the block as the train function of the next generation."""
        self._generation += 1
        generation_context = GenerationContext(self._generation, *self._place, resume_point)
        call = TrainCall(self.context, generation_context, torch.device("cpu"))
        try:
            yield resilient.Job(call)
        finally:
            call.close(is_interrupted=True)

    def abort(self) -> None:
        self.context.client.is_aborted = lambda generation: generation == self._generation

    def steps_offered(self) -> list[int]:
        return [its.step for its in self.context.protected.state_copies()]


def checkpoint_each_step(job: resilient.Job) -> None:
    """Act like `--commits all`, so that a test can continue from any step."""
    job._call.steps.checkpoints.is_due = lambda step: True


def begin_training(job: resilient.Job, model: nn.Module) -> torch.optim.Optimizer:
    """Protect the model, and commit the first step, which always waits for all ranks."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    train_on(DATA, model, optimizer)
    job.commit()
    return optimizer


def train_on(x: Tensor, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def is_lost_here(rank: int, gate: Path) -> bool:
    """Return True on rank 1, as soon as rank 0 has come here and needs nothing earlier from it."""
    if rank == 0:
        gate.touch()
    wait_until(gate.exists, "rank 0 comes to the gate")
    return rank == 1


def vote_in_each_way(rank: int, world_size: int, gate: Path) -> None:
    with Process(rank, world_size).enter() as job:
        votes = job._call.steps.votes
        if rank == 0:  # the others need it for their rounds, but it never waits for them
            with suppress(KeyError), votes.voting_at_error(VotePlace.SECTION):
                raise KeyError
            gate.touch()
        else:
            wait_until(gate.exists, "rank 0 has voted")
            assert not votes.wait_for_all()
        torch.distributed.barrier()
        assert votes.wait_for_all()
        with pytest.raises((ConfigError, torch.distributed.DistError), match=r"places|synchron"):
            votes.wait_for_all(VotePlace.SECTION if rank else VotePlace.SECTION_END)
        torch.distributed.barrier()


@pytest.mark.slow
@pytest.mark.parametrize("world_size", [2, 5])
def test_each_host_hears_of_the_flag_and_the_place_of_one_rank(tmp_path, world_size):
    assert not any(run_ranks(tmp_path, world_size, vote_in_each_way, world_size, tmp_path / "gate"))


def ask_for_a_stop(rank: int, slow_step_s: float, num_questions: int) -> list[int]:
    checkpoints._VOTE_EVERY_S = 0  # or the pace of the steps would decide which of them vote
    process, found = Process(rank, 2), []
    process.context.grace_s = 10 * slow_step_s if rank else 1e9
    with process.enter() as job:
        optimizer = begin_training(job, model := DDP(nn.Linear(4, 4)))
        while job.step < 10:
            process.context.client.has_stop_notice = rank == 0 and job.step >= 6
            if max(job.stop_requested() for _ in range(num_questions)):
                found.append(job.step)
            train_on(DATA, model, optimizer)
            job.commit()
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("slow_s", "num_questions", "step"), [(1e9, 1, 7), (0, 1, 6), (1e9, 2, 6)])
def test_a_stop_travels_with_the_votes_only_of_quick_steps(tmp_path, slow_s, num_questions, step):
    assert run_ranks(tmp_path, 2, ask_for_a_stop, slow_s, num_questions) == [[*range(step, 10)]] * 2


def lose_a_shard_before_the_optimizer(rank: int, gate: Path) -> list[int] | None:
    process = Process(rank, 2)
    with process.enter() as job:
        model = fully_shard(nn.Linear(4, 4), mesh=job.mesh)
        optimizer = begin_training(job, model)
        model(DATA).sum().backward()
        if is_lost_here(rank, gate):
            return None
        with suppress(RuntimeError):  # this is the error of gloo
            optimizer.step()
    return process.steps_offered()


def test_no_shard_is_stepped_unless_all_ranks_come_to_the_optimizer(tmp_path):
    """Rank 0 has its gradients, and has not heard of a fault. But its shard of step 2 would be of
    no use without that of rank 1."""
    offered, _ = run_ranks(tmp_path, 2, lose_a_shard_before_the_optimizer, tmp_path / "gate")
    assert offered == [1]


def step_after_a_failed_exchange(rank: int, gate: Path) -> list[int] | None:
    process = Process(rank, 2)
    with process.enter() as job:
        model = DDP(nn.Linear(4, 4))
        optimizer = begin_training(job, model)
        loss = model(DATA).sum()
        if is_lost_here(rank, gate):
            return None
        with suppress(RuntimeError):  # as a script does that expects to run out of memory
            loss.backward()
        process.abort()
        with suppress(Interrupted):
            optimizer.step()
    return process.steps_offered()


def test_a_script_that_catches_the_error_of_an_exchange_cannot_step(tmp_path):
    """It would train with the gradients of a single rank."""
    offered, _ = run_ranks(tmp_path, 2, step_after_a_failed_exchange, tmp_path / "gate")
    assert offered == [1]


def break_the_group_of_the_votes(rank: int) -> list[bool]:
    with Process(rank, 2).enter() as job:
        before, watch = gloo._open_connections(), job._call.steps.connections
        job.protect(model=nn.Linear(4, 4))
        found, own = [watch.has_new_break()], gloo._open_connections() - before
        dist.barrier()
        for fd, inode in own if rank == 0 else ():
            with gloo._duplicate(fd, inode) as connection:
                connection.shutdown(socket.SHUT_RDWR)
        found.append(watch.has_new_break())
        dist.barrier()
    return found


def test_a_script_that_catches_the_error_of_a_vote_leaves_a_sign_of_the_fault(tmp_path):
    """The default group may still be connected to the rank that dies."""
    assert run_ranks(tmp_path, 2, break_the_group_of_the_votes)[0] == [False, True]


def test_the_code_before_the_batches_changes_the_model_only_once():
    """This code runs again after a fault in its epoch, but the restored step includes it."""

    def build() -> tuple[nn.Module, torch.optim.Optimizer]:
        torch.manual_seed(1)
        model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        return model, torch.optim.SGD(model.parameters(), lr=0.1)

    @torch.no_grad()
    def begin_epoch(epoch: int, model: nn.Module) -> None:
        model(DATA)  # this changes the buffers
        if epoch:
            model[0].weight.mul_(0.5)

    def train(job: resilient.Job, fault_step: int | None = None) -> nn.Module | None:
        (model, optimizer), loader = build(), job.loader(DATA, 4)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for epoch in job.epochs(2):
            begin_epoch(epoch, model)
            for x in loader:
                if job.step == fault_step:
                    return None
                train_on(x, model, optimizer)
        return model

    process = Process()
    with process.enter() as job:
        train(job, fault_step=4)
    assert process.steps_offered() == [4]
    with process.enter(ResumePoint.in_memory(4, (0,))) as job:
        model = train(job)
    plain, optimizer = build()
    for epoch in range(2):
        begin_epoch(epoch, plain)
        for x in DATA.split(4):
            train_on(x, plain, optimizer)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("ending", ["optimizer", "scaler", "skip"])
def test_the_end_of_the_loader_does_not_end_a_step(ending):
    seen = []
    with Process().enter() as job:
        model, scaler = nn.Linear(4, 4), torch.amp.GradScaler("cpu")
        optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.1), job.loader(DATA, 4)
        job.every(2, lambda: seen.append("task"))
        job.protect(model=model, optimizer=optimizer, loader=loader, scaler=scaler)
        for _ in job.epochs(2):
            batches = iter(loader)
            while group := list(islice(batches, 2)):
                if ending == "skip":
                    job.skip()
                    continue
                factor = torch.inf if ending == "scaler" else 1.0
                scaler.scale(model(torch.cat(group)).sum() * factor).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            seen.append(job.step)
    assert seen == ["task", 2, "task", 4]


@pytest.mark.parametrize("habit", ["at once", "ahead", "one backward pass"])
def test_a_weight_that_reading_ahead_loses_is_refused_before_the_update(habit):
    """The microbatches have 3 and 2 samples."""
    refusal = pytest.raises(ConfigError, match="its weight")
    with nullcontext() if habit == "at once" else refusal, Process().enter() as job:
        model = nn.Linear(4, 4)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = job.loader(DATA[:10], 1, num_replicas=5, max_batch_size=3)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        for _ in job.epochs(1):
            batches = iter(loader)
            for _ in range(2):
                group = list(islice(batches, 2)) if habit == "ahead" else islice(batches, 2)
                losses = (model(x).mean() for x in group)
                for loss in [sum(losses)] if habit == "one backward pass" else losses:
                    loss.backward()
                assert loader.step_due
                optimizer.step()
                assert habit == "at once"


def test_a_count_of_all_ranks_is_refused_if_the_batches_already_need_weights():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(ConfigError, match='normalization="step"'), Process().enter() as job:
            model = nn.Linear(4, 4)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            loader = job.loader(DATA[:10], 1, num_replicas=5, max_batch_size=3)
            job.protect(model=model, optimizer=optimizer, loader=loader)
            for _ in job.epochs(1):
                for x in loader:
                    dist.all_reduce(num_tokens := torch.tensor(len(x)))
                    (model(x).sum() / num_tokens).backward()
                    if loader.step_due:
                        optimizer.step()
        assert job._call.context.step == 0
    finally:
        dist.destroy_process_group()


def test_a_commit_for_each_microbatch_counts_no_step():
    with Process().enter() as job:
        model = nn.Linear(4, 4)
        job.protect(model=model, optimizer=torch.optim.SGD(model.parameters()))
        model(DATA).sum().backward()
        job.commit()
        assert job.step == 0
