"""The choice of the steps that a job with sparse commits only counts."""

from contextlib import closing
from types import SimpleNamespace as Parts

import pytest
import torch
from resilient.core.loop.sparse import SparseCommits

from resilient.core.protocol.setbacks import CopyInterval


@pytest.fixture
def job():
    """Return a rank in step 11, whose job has just chosen sparse commits."""
    votes = Parts(flags=[], is_flagged=False, are_on_device=False)
    choice = CopyInterval(50, 0.0, 0.0, 0.0, 0.0, True)
    memory = Parts(choice=choice, has_checkpoint=True, newest_step=10)
    context = Parts(step=10, protected=Parts(memory=memory, first_public_step=0))
    place = Parts(resume_point=Parts(faults=Parts(steps=())), has_peers=True, rank=1)
    commits = Parts(votes=votes, is_behind=False, is_asked_to_pause=False)

    def counts(step: int) -> bool:
        context.step = step - 1
        votes.is_flagged = any(flag() for flag in votes.flags)
        return sparse.may_count(step, [])

    with closing(sparse := SparseCommits(context, place, torch.device("cpu"), commits)):
        yield Parts(sparse=sparse, counts=counts)


@pytest.mark.parametrize("is_wished", [False, True])
def test_no_step_is_counted_before_the_ranks_could_wish_for_its_commit(job, is_wished):
    job.sparse.wishes.append(lambda: is_wished)
    assert [job.counts(step) for step in (11, 12)] == [False, not is_wished]


def test_a_single_early_section_does_not_end_the_sparse_commits(job):
    job.sparse.note_early_section()
    assert [job.counts(step) for step in (11, 1000, 1100)] == [False, False, True]
