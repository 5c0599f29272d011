"""Which steps get a checkpoint, and that it counts only after its vote."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from unittest import mock

import pytest
import torch
from torch import nn

from resilient.core.protocol.model import Rereading, ResumePoint, StateCopy
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.verdict import Verdict
from resilient.errors import Interrupted
from tests.components.loop.test_body import newest_in
from tests.components.loop.test_steps import BEGINNING, DATA, Process
from tests.components.ranks import run_ranks


class Training:
    """A model with small buffers, a large buffer, random numbers and a schedule."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout())
        self.model.register_buffer("queue", torch.zeros(1 << 20))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.losses: list[float] = []

    def step(self) -> None:
        (loss := self.model(DATA).square().mean()).backward()
        self.model.queue += loss.detach()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()
        self.losses.append(loss.item())


class Rank(Process):
    """A process whose node has room for a copy after every so many steps."""

    def __init__(self, every: int, rank: int = 0, world_size: int = 1) -> None:
        self.memory = NodeMemory.create()
        super().__init__(rank, world_size, MemoryCheckpoints(self.memory, every, print))

    @contextmanager
    def enter_with(self, training: Training, point: ResumePoint = BEGINNING) -> Iterator[None]:
        with self.enter(point) as self.job:
            self.training, self.steps = training, self.job._call.steps
            self.job.protect(**vars(training))
            yield

    def train_until(self, step: int) -> None:
        while self.job.step < step:
            self.context.protected.context.wait_for_writer()
            self.training.step()
            self.job.commit()

    def steps_in_memory(self) -> list[int]:
        self.context.protected.finish_copies()
        return sorted(image.step for image in self.memory.checkpoints())

    def close(self) -> None:
        self.memory.close()


def test_most_steps_only_count_and_a_fault_repeats_them():
    with closing(rank := Rank(every=10)):
        with rank.enter_with(Training()):
            read = set()
            for step in range(1, 24):
                rank.train_until(step)
                read.add(rank.context.protected.live.checkpoint.step)
        assert read == {1, 2, 4, 8, 10, 16, 20}, "the ranks compare themselves at the powers of two"
        assert rank.context.protected.state_copies() == (StateCopy(20, "memory", 0),)
        with rank.enter_with(training := Training(), newest_in(rank)):
            rank.train_until(25)
            losses = list(training.losses)
    plain = Training()
    for _ in range(25):
        plain.step()
    assert losses == plain.losses
    torch.testing.assert_close(
        training.model.state_dict(), plain.model.state_dict(), rtol=0, atol=0
    )


def test_a_copy_does_not_count_if_its_vote_fails():
    with closing(rank := Rank(every=3)), rank.enter_with(Training()):
        rank.train_until(5)
        rank.steps.votes.exchange_flags = mock.Mock(side_effect=Interrupted)
        with pytest.raises(Interrupted):
            rank.train_until(6)
        assert rank.context.protected.live.is_copied
        assert rank.steps_offered() == [rank.steps_in_memory()[-1]] != [6]


def test_a_section_takes_the_checkpoint_of_its_step_again():
    with closing(rank := Rank(every=1)):
        with rank.enter_with(training := Training()):
            rank.train_until(2)
            for _ in range(1):
                training.step()
                rank.job.commit()
                with rank.job.section("evaluation"):
                    training.losses.append(-1.0)
            training.step()
        rank.context.protected.finish_copies()
        with rank.enter_with(training := Training(), newest_in(rank)):
            assert (rank.job.step, training.losses[3:]) == (3, [-1.0])


def pause_one_rank(number: int, world_size: int) -> tuple[list[int], int]:
    rank = Rank(1000, number, world_size)
    client = rank.context.client
    client.abort = lambda _: rank.abort()
    with closing(rank):
        with suppress(Interrupted), rank.enter_with(Training()):
            rank.train_until(33)
            client.paused_generation = 0 if number == world_size - 1 else -1
            rank.train_until(63)
        return rank.steps_offered(), rank.context.step


def test_a_single_rank_pauses_at_a_checkpoint():
    assert pause_one_rank(0, 1) == ([34], 34)


def test_all_ranks_pause_at_a_checkpoint_if_one_is_asked_to(tmp_path):
    first, second = run_ranks(tmp_path, 2, pause_one_rank, 2)
    assert first == second == ([first[1]], first[1]) and first[1] < 63


def differ_between_two_comparisons(number: int) -> int:
    rank = Rank(1, number, 2)
    with rank.enter_with(training := Training()):
        rank.train_until(4)
        training.step()
        training.model[0].bias.data.add_(number)
        rank.job.commit()
    rank.context.protected.finish_copies()
    return rank.context.protected.placement.num_shards


def test_replicas_that_begin_to_differ_become_shards_before_their_copy(tmp_path):
    assert run_ranks(tmp_path, 2, differ_between_two_comparisons) == [2, 2]


def test_a_checkpoint_and_a_frozen_module_may_be_made_in_inference_mode():
    training = Training()
    with torch.inference_mode():
        training.encoder = nn.Linear(2, 3).requires_grad_(False)
    with closing(rank := Rank(every=1)), rank.enter_with(training):
        training.step()
        with torch.inference_mode(), rank.job.section("evaluation"):
            pass
        rank.train_until(3)
        assert rank.steps_offered() == [3]


class LateVerdict(Verdict):
    """A verdict that the host gets only if it waits for it."""

    def poll(self) -> None:
        return None


WAYS_OUT = {
    "a checkpoint": lambda steps: steps.checkpoints.take(),
    "a section": lambda steps: steps.sections.begin("evaluation"),
    "a scan": lambda steps: steps.check_state(),
    "a finding": lambda steps: steps.leave_with(Rereading(4, 1, "")),
    "the next step": lambda steps: steps.votes.before_optimizer(),
    "the end of the batches": lambda steps: steps.end_batches(),
    "the end of the function": lambda steps: steps.end_training(),
}


@pytest.mark.parametrize("way", WAYS_OUT)
def test_nothing_leaves_the_process_after_a_bad_verdict(way):
    """The test takes the place of the device, whose verdict arrives after the step is counted."""
    with closing(rank := Rank(every=4)), rank.enter_with(Training()):
        rank.train_until(5)
        votes = rank.steps.votes
        votes.verdict, votes._has_voters = LateVerdict(torch.tensor(0)), lambda: True
        votes._needs_confirmation = True
        votes.leave = mock.Mock(side_effect=Interrupted("the verdict is bad"))
        with pytest.raises(Interrupted):
            WAYS_OUT[way](rank.steps)
        assert rank.steps.finding is None and rank.steps_in_memory()[-1] == 4
        assert rank.steps_offered() == [4]
