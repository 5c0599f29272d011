"""A step is finished only when the script has run the whole body of its loop."""

import os
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest import mock

import pytest
import torch
from msgspec.structs import replace
from torch import nn
from torch.distributed.fsdp import fully_shard

import resilient
from resilient.core.loop.between_steps.call_sites import site_of_error
from resilient.core.process import new_process
from resilient.core.protocol import wire
from resilient.core.protocol.model import ResumePoint
from resilient.core.state.small_state.rank_state import RecordsLost
from resilient.errors import ConfigError, Interrupted
from tests.components.loop.test_steps import BEGINNING, DATA, Process, train_on
from tests.components.ranks import run_ranks


def protect(job: resilient.Job, **more: object) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer, **more)
    return model, optimizer


def finished(process: Process) -> int | None:
    """Return what the agent would report if the process died now."""
    return process.context.page.read().finished_step


def test_the_step_of_a_section_is_finished_with_the_request_for_the_next_batch():
    process, seen = Process(), []
    with process.enter() as job:
        training = protect(job, loader=(loader := job.loader(DATA, 4)))
        for _ in job.epochs(1):
            for x in loader:
                seen.append(finished(process))
                train_on(x, *training)
                with job.section("evaluation"):
                    seen.append(finished(process))
                seen.append(finished(process))
    assert seen == [0, 0, 0, 1, 1, 1, 2, 2, 2]


@pytest.mark.parametrize("ending", ["section", "commit"])
def test_the_last_step_of_an_epoch_is_finished_with_the_epoch(ending):
    """The script leaves the loop after a section, or it commits each step itself."""
    process, seen = Process(), []
    with process.enter() as job:
        training = protect(job, loader=(loader := job.loader(DATA, 6)))
        for _ in job.epochs(2):
            seen.append(finished(process))
            for x in loader:
                train_on(x, *training)
                if ending == "section":
                    with job.section("evaluation"):
                        break
                job.commit()
                seen.append("tail")
            seen.append(finished(process))
    expected = [0, 0, 1, 1] if ending == "section" else [0, 1, 2, 3]
    assert [its for its in seen if its != "tail"] == expected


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
def test_an_abort_within_the_commit_leaves_the_step_open_if_code_follows(end):
    process, seen = Process(), []
    with process.enter() as job:
        training = protect(job)
        if end is not skip_early:
            train_on(DATA, *training)
        job._call.steps.hooks.after_commit.append(process.abort)
        with pytest.raises(Interrupted) as caught:
            end(job, seen)
        is_open = job._call.steps.body.is_open(1, site_of_error(caught.value))
        assert (job.step, finished(process), is_open) == (1, len(seen), not seen)


@pytest.mark.parametrize("place", ["tail", "next step"])
def test_a_rank_that_ends_in_the_next_pass_has_finished_the_last_step(place):
    """The evaluation in the tail looks like a forward pass of the next step."""
    with Process().enter() as job:
        model, optimizer = protect(job)
        with pytest.raises(Interrupted) as caught:
            while True:
                if job.step:
                    raise Interrupted
                train_on(DATA, model, optimizer)
                job.commit()
                if model(DATA).requires_grad and place == "tail":
                    raise Interrupted
        assert job._call.steps.body.is_open(1, site_of_error(caught.value)) == (place == "tail")


def renewed(process: Process, point: ResumePoint) -> Process:
    """Return the new process that takes over from this one."""
    client, new, fds = mock.Mock(**{"is_aborted.return_value": False}), Process(), []
    client.has_order.return_value = False
    client.ask_for_new_process = lambda variables, files: fds.extend(map(os.dup, files))
    order = wire.Start(1, 0, 0, 1, "", 0, point, {})
    with mock.patch.object(os, "_exit"):
        new_process.start_again(client, process.context, order, None)
    new_process.continue_order(fds, new.context)
    return new


@pytest.mark.parametrize("is_renewed", [False, True])
@pytest.mark.parametrize("end", [commit_last, commit_early])
def test_the_record_of_a_lost_rank_shows_no_end_of_a_step_that_was_open(end, is_renewed):
    """The record has left at the commit, and the node may have been lost in the code after it."""
    process, is_lost = Process(), True
    with process.enter() as job:
        train_on(DATA, *protect(job))
        end(job, [])
    process.steps_offered()
    point = replace(ResumePoint.in_memory(1, (0,)), unreported=((0, 0),))
    if is_renewed:
        process = renewed(process, point)
    with suppress(RecordsLost), process.enter(point) as job:
        protect(job)
        is_lost = False
    assert is_lost == (end is commit_early)


def evaluate_shards(rank: int, is_late: bool, changes: bool) -> None:
    refusal = pytest.raises(ConfigError, match=r"section.*job.commit\(\).*changed")
    with refusal if is_late and changes else nullcontext(), Process(rank, 2).enter() as job:
        model = fully_shard(nn.Linear(4, 4), mesh=job.mesh)
        job.protect(model=model, optimizer=(optimizer := torch.optim.SGD(model.parameters())))
        for _ in range(1):
            train_on(DATA, model, optimizer)
            if is_late:
                job.commit()
            with job.section("evaluation"):
                optimizer.param_groups[0]["lr"] /= 1 + changes


@pytest.mark.parametrize(("is_late", "changes"), [(True, True), (True, False), (False, True)])
def test_a_section_after_the_commit_must_not_change_shards(tmp_path: Path, is_late, changes):
    assert run_ranks(tmp_path, 2, evaluate_shards, is_late, changes) == [None, None]
