"""A step is committed before its verdict, and a bad verdict returns to the step before.

The test takes the place of the vote and of the device. So it decides when a verdict arrives.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn

from resilient.core.protocol.model import Rereading, ResumeKind, ResumePoint
from resilient.core.state.verdict import Verdict
from resilient.errors import Interrupted
from resilient.ext.inject.call import InjectionPoints
from resilient.ext.inject.injector import Injector
from tests.components.loop.test_steps import BEGINNING, DATA, Process
from tests.components.ranks import run_ranks


class LateVerdict(Verdict):
    """A verdict that the host gets only if it waits for it."""

    def poll(self) -> None:
        return None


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


class GatedProcess(Process):
    @contextmanager
    def train(self, training: Training, point: ResumePoint = BEGINNING) -> Iterator[None]:
        with self.enter(point) as self.job:
            self.training, self.steps = training, self.job._call.steps
            self.job.protect(**vars(training))
            self._vote_hook = next(iter(training.optimizer._optimizer_step_pre_hooks))
            while self.job.step < 3:
                training.step()
                self.job.commit()
            yield

    def vote(self, *, is_good: bool) -> LateVerdict:
        verdict = LateVerdict(torch.tensor(int(is_good)))
        self.steps.votes.verdict = self.context.protected.context.verdict = verdict
        self.steps.votes.leave = mock.Mock(side_effect=Interrupted("the verdict is bad"))
        return verdict

    def make_step(self, *, is_good: bool) -> None:
        self.steps.settle()
        # The test casts the vote.
        self.training.optimizer._optimizer_step_pre_hooks.pop(self._vote_hook, None)
        self.steps.strategy._prepare_step = lambda optimizer: None
        verdict, optimizer = self.vote(is_good=is_good), self.training.optimizer
        with mock.patch.dict(vars(optimizer), found_inf=1.0 - verdict.on_device):
            self.training.step()

    def steps_offered(self) -> list[int]:
        self.steps.settle_after_abort()
        return super().steps_offered()

    def may_gate(self, steps_in_memory: tuple[int, ...] = (2,)) -> bool:
        memory = SimpleNamespace(has_checkpoint=bool(steps_in_memory))
        with mock.patch.object(self.context.protected.context, "memory_checkpoints", memory):
            return self.context.protected.live.may_gate


@pytest.mark.parametrize(("is_good", "commits"), [(True, True), (False, True), (False, False)])
def test_the_verdict_decides_with_which_step_a_survivor_continues(is_good, commits):
    process, step = GatedProcess(), 5 + is_good
    with process.train(Training()):
        for _ in range(2):
            process.make_step(is_good=True)
            process.job.commit()
        process.make_step(is_good=is_good)
        process.job.log(loss=0.5)
        if commits:
            process.job.commit()
        shown = process.context.page.read()
        assert (process.job.step, shown.step, shown.loss) == (5 + commits, 5, None)
        assert process.steps_offered() == [step]
        buffers = process.context.protected.live.snapshot(step).buffers
        assert buffers["model.1.num_batches_tracked"] == step
        shown = process.context.page.read()
        assert (process.job.step, shown.step, shown.loss) == (step, step, 0.5 if is_good else None)
    with process.train(training := Training(), ResumePoint(ResumeKind.MEMORY, step, ((0, 0),))):
        for _ in range(step, 8):
            training.step()
            process.job.commit()
        found, losses = copy.deepcopy((training.model.state_dict(), training.losses))
    plain = Training()
    for _ in range(8):
        plain.step()
    assert losses == plain.losses
    assert not [
        key for key, value in plain.model.state_dict().items() if not value.equal(found[key])
    ]


def test_the_first_provisional_commit_may_be_in_inference_mode():
    process = GatedProcess()
    with process.train(Training()):
        process.make_step(is_good=True)
        with torch.inference_mode(), process.job.section("evaluation"):
            pass
        for _ in range(2):
            process.make_step(is_good=True)
            process.job.commit()
        assert process.steps_offered() == [6]


def test_a_frozen_module_may_be_created_in_inference_mode():
    process, training = GatedProcess(), Training()
    with torch.inference_mode():
        training.encoder = nn.Linear(2, 3).requires_grad_(False)
    with process.train(training):
        assert process.may_gate()


def test_a_bad_verdict_after_the_update_leaves_no_step():
    """The script has started a collective after its optimizer."""
    process = GatedProcess()
    with process.train(Training()):
        process.make_step(is_good=True)
        process.vote(is_good=False)
        process.steps.end_step()
        assert (process.steps_offered(), process.job.step) == ([], 3)
        assert not process.context.protected.live.known_writes.late


def get_different_verdicts(rank: int) -> tuple[list[int], int]:
    process = GatedProcess(rank, 2)
    with process.train(training := Training()):
        process.steps.votes.before_optimizer()
        process.steps.votes._has_voters = lambda: False  # a vote of the host would settle
        process.make_step(is_good=rank == 0)
        training.losses.append(training.model[0].weight.sum().item())
        process.steps.end_step()
        offered = process.steps_offered()
    with process.train(training := Training(), ResumePoint(ResumeKind.MEMORY, 3, ((1, 1),))):
        return offered, len(training.losses)


def test_a_rank_with_a_good_verdict_returns_to_the_step_of_one_with_a_bad_verdict(tmp_path):
    """The other rank has run the rest of its step without the update."""
    assert run_ranks(tmp_path, 2, get_different_verdicts) == [([4], 3), ([3], 3)]


def test_an_overlooked_late_write_loses_the_step_and_is_known_afterwards():
    process = GatedProcess()
    with process.train(training := Training()):
        process.make_step(is_good=False)
        training.model[0].weight.data.mul_(0.5)
        process.steps.end_step()
        assert process.may_gate()
        assert process.steps_offered() == []
        assert process.context.protected.live.known_writes.late


WAYS_OUT = {
    "a copy": lambda process: process.context.protected.live.part_to_store(4, 0),
    "a stored record": lambda process: process.context.protected.memory.store_record(4),
    "a section": lambda process: process.steps.sections.begin("evaluation"),
    "a scan": lambda process: process.steps.check_state(),
    "a finding": lambda process: process.steps.leave_with(Rereading(4, 1, "")),
    "a stop": lambda process: process.steps.commits.request_stop(),
    "the end of the batches": lambda process: process.steps.end_batches(),
    "the end of the function": lambda process: process.job._call.finish(),
    "an injected fault": lambda process: process.steps.reached("batch"),
}


@pytest.mark.parametrize("way", WAYS_OUT)
def test_nothing_provisional_leaves_the_process(way):
    process = GatedProcess()
    with process.train(Training()):
        call, injector = process.job._call, Injector(None)
        injector.arm(("raise:rank=0,step=4",), rank=0, generation=0)
        call.extensions.add(InjectionPoints(call, injector))
        process.make_step(is_good=False)
        process.steps.end_step()
        with pytest.raises(Interrupted):
            WAYS_OUT[way](process)
        assert (process.job.step, process.steps.finding) == (3, None)


def add_late_average(training: Training) -> None:
    training.average = torch.optim.swa_utils.AveragedModel(training.model)


def add_inner_average(training: Training) -> None:
    training.model.average = copy.deepcopy(training.model).requires_grad_(False)
    training.model.average.forward = lambda x: x


def add_frozen_layer(training: Training) -> None:
    training.model.append(nn.Linear(4, 4).requires_grad_(False))


def shrink_in_a_hook(training: Training) -> None:
    training.optimizer.register_step_post_hook(lambda *_: training.model[0].weight.data.mul_(0.9))


def shrink_in_one_step(training: Training) -> None:
    @torch.no_grad()
    def shrink(*_: object) -> None:
        if len(training.losses) == 3:
            training.model[0].weight.mul_(0.9)

    training.optimizer.register_step_post_hook(shrink)


@pytest.mark.parametrize(
    "habit",
    [add_frozen_layer, add_late_average, add_inner_average, shrink_in_a_hook, shrink_in_one_step],
)
def test_a_rank_gates_only_with_a_checkpoint_and_without_late_writes(habit):
    process = GatedProcess()
    habit(training := Training())
    with process.train(training):
        training.step()
        process.job.commit()
        assert not process.may_gate(steps_in_memory=())
        assert process.may_gate() == (habit is add_frozen_layer)


@pytest.mark.parametrize("changes_at", [None, 5, 11])
def test_a_twin_stops_the_gate_for_good_only_if_it_changes(changes_at, monkeypatch):
    """The write moves no version counter, and is in no step that compares checksums."""
    monkeypatch.setattr("resilient.core.state.committed_step.late_writes.TWIN_STEPS", 8)
    process, gated = GatedProcess(), []
    add_inner_average(training := Training())
    with process.train(training):
        for step in range(3, 19):
            gated += [step] * process.may_gate()
            training.step()
            if step == changes_at:
                training.model.average[0].weight.data.mul_(0.5)
            process.job.commit()
    assert gated == list(range(9, {None: 19, 5: 9, 11: 17}[changes_at]))
