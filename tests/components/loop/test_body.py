"""A checkpoint counts only when the script has run the whole body of its loop."""

from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import nn
from torch.distributed.fsdp import fully_shard

import resilient
from resilient.core.loop.final_weights import FinalWeights
from resilient.core.protocol.model import ResumePoint
from resilient.core.protocol.resume_point import alone, newest_resume_point
from resilient.errors import Interrupted
from tests.components.loop.test_steps import BEGINNING, DATA, Process, train_on
from tests.components.ranks import run_ranks
from tests.components.state.writing import disk_of


def protect(job: resilient.Job, **more: object) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer, **more)
    return model, optimizer


def confirmed(process: Process) -> int | None:
    """Return the step that the tensors would be offered for, without leaving the generation."""
    labels = process.context.protected.sources.own_labels()
    return labels[0].step if labels else None


def test_the_step_of_a_section_counts_from_the_request_for_the_next_batch():
    process, seen = Process(), []
    with process.enter() as job:
        training = protect(job, loader=(loader := job.loader(DATA, 4)))
        for _ in job.epochs(1):
            for x in loader:
                seen.append(confirmed(process))
                train_on(x, *training)
                with job.section("evaluation"):
                    seen.append(confirmed(process))
                seen.append(confirmed(process))
    assert seen == [0, None, None, 1, None, None, 2, None, None]


@pytest.mark.parametrize("ending", ["section", "commit"])
def test_the_last_step_of_an_epoch_counts_from_the_end_of_the_epoch(ending):
    """The script leaves the loop after a section, or it commits each step itself."""
    process, seen = Process(), []
    with process.enter() as job:
        training = protect(job, loader=(loader := job.loader(DATA, 6)))
        for _ in job.epochs(2):
            seen.append(confirmed(process))
            for x in loader:
                train_on(x, *training)
                if ending == "section":
                    with job.section("evaluation"):
                        break
                job.commit()
                assert confirmed(process) is None
            seen.append(confirmed(process))
    assert seen == [0, None, 1 if ending == "section" else 2, None]


def test_a_section_before_the_optimizer_leaves_the_generators_as_they_are():
    """So the ranks keep their random numbers, however they divide an evaluation."""
    with Process().enter() as job:
        training = protect(job, loader=(loader := job.loader(DATA, 4)))
        for _ in job.epochs(1):
            for x in loader:
                before = torch.get_rng_state()
                with job.section("evaluation"):
                    torch.rand(3)
                assert torch.equal(torch.get_rng_state(), before)
                train_on(x, *training)
        assert job.step == 3


def train_until(job: resilient.Job, last_step: int, at_top=lambda epoch: None) -> None:
    """Train with three steps in each epoch, and leave as a fault would after this step."""
    training = protect(job, loader=(loader := job.loader(DATA, 4)))
    for epoch in job.epochs(2):
        at_top(epoch)
        for x in loader:
            if job.step == last_step:
                return
            train_on(x, *training)


def newest_in(process: Process) -> ResumePoint:
    step, num_sections = process.context.protected.state_copies()[0].version
    return replace(ResumePoint.in_memory(step, (0,)), num_sections=num_sections)


def test_a_task_that_is_done_does_not_run_again_after_a_fault():
    process, point, seen = Process(), BEGINNING, []
    for last_step in 2, 5:
        with process.enter(point) as job:
            job.every(2, lambda: seen.append(process.context.step), name="task")
            train_until(job, last_step)
        point = newest_in(process)
    assert seen == [2, 4]


def test_the_repeated_code_before_the_batches_replaces_no_file(tmp_path: Path):
    process, point, seen = Process(), BEGINNING, []

    def save(epoch: int) -> None:
        seen.append(epoch)
        torch.save(len(seen), tmp_path / str(epoch))

    for last_step in 4, 5:
        with process.enter(point) as job:
            job.mark_handled("seen")
            train_until(job, last_step, save)
        point = newest_in(process)
    assert seen == [0, 1, 1] and torch.load(tmp_path / "1") == 2


def commit_last(job: resilient.Job, seen: list[str]) -> None:
    for _ in range(1):
        seen.append("body")
        job.commit()


def commit_early(job: resilient.Job, seen: list[str]) -> None:
    for _ in range(1):
        job.commit()
        seen.append("body")


def skip_early(job: resilient.Job, seen: list[str]) -> None:
    for _ in range(1):
        job.skip()
        seen.append("body")


@pytest.mark.parametrize("end", [commit_last, commit_early, skip_early])
def test_a_checkpoint_stays_open_until_the_optimizer_if_code_follows(end):
    process, seen = Process(), []
    with process.enter() as job:
        model, optimizer = protect(job)
        if end is not skip_early:
            train_on(DATA, model, optimizer)
        end(job, [])
        seen.append(confirmed(process))
        model(DATA)  # it may be an evaluation
        seen.append(confirmed(process))
        job._call.steps.hooks.before_optimizer.append(lambda _: seen.append(confirmed(process)))
        train_on(DATA, model, optimizer)
    assert seen == ([1, 1, 1] if end is commit_last else [None, None, 1])


@pytest.mark.parametrize("end", [commit_last, commit_early, skip_early])
def test_a_step_does_not_count_after_an_abort_within_its_commit(end):
    process, seen = Process(), []
    with process.enter() as job:
        training = protect(job)
        if end is not skip_early:
            train_on(DATA, *training)
        job._call.steps.hooks.after_step.append(process.abort)
        with pytest.raises(Interrupted):
            end(job, seen)
        assert job.step == 1 and bool(seen) == (end is commit_last)
    assert process.steps_offered() == []


def change_shards_in_a_section(rank: int, is_late: bool) -> tuple[float, list[float]]:
    """Return the rate and the bias that a recovery from the end of the first step gives."""
    process, point = Process(rank, 2), BEGINNING
    for _ in range(2):
        with process.enter(point) as job:
            model = fully_shard(nn.Linear(4, 4), mesh=job.mesh)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
            job.protect(model=model, optimizer=optimizer)
            if job.step:
                return optimizer.param_groups[0]["lr"], model.bias.to_local().tolist()
            commit_around_a_section(job, model, optimizer, is_late)
            job._call.steps.vote_for_step(None)
        dist.all_gather_object(held := [(), ()], process.context.protected.state_copies())
        held = [alone(*its) for its in enumerate(held)]
        point = newest_resume_point(held, committed_step=1, durable_step=None)
    raise AssertionError("the job has begun again")


def commit_around_a_section(job, model, optimizer, is_late: bool) -> None:
    for _ in range(1):
        train_on(DATA, model, optimizer)
        if is_late:
            job.commit()
        with job.section("evaluation"), torch.no_grad():
            optimizer.param_groups[0]["lr"] /= 2
            model.bias.fill_(7)
        job.commit()


@pytest.mark.parametrize("is_late", [False, True])
def test_a_checkpoint_has_the_changes_of_its_section(tmp_path: Path, is_late):
    assert run_ranks(tmp_path, 2, change_shards_in_a_section, is_late) == [(0.25, [7, 7])] * 2


def test_the_last_checkpoint_lacks_what_the_code_after_the_loop_writes(tmp_path: Path):
    protected = (process := Process()).context.protected
    disk_of(protected, tmp_path)
    with process.enter() as job:
        call = job._call
        call.final_weights = call.epochs._final_weights = FinalWeights(call.context, call.steps)
        model, optimizer = protect(job)
        for _ in range(11):
            train_on(DATA, model, optimizer)
            job.commit()
        trained = model.weight.detach().clone()
        model.weight.data.zero_()
        job._call.finish()
    assert process.steps_offered() == [11]
    assert torch.equal(protected.sources.parts()[0].tensors["model.weight"], trained)
