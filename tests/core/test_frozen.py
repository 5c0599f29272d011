"""The core's `replace` does what `dataclasses.replace` does, whatever the class needs."""

from __future__ import annotations

import dataclasses

import pytest

from resilient.core.frozen import replace
from resilient.core.model import (
    Config,
    JobState,
    Member,
    Plan,
    ResumeKind,
    ResumePoint,
    Slot,
    Worker,
)
from resilient.core.parallel import Parallel
from resilient.errors import ConfigError


def test_it_gives_an_equal_record_and_leaves_the_old_one() -> None:
    state = JobState(Config())
    changed = replace(state, committed_step=7, nodes={"n0": 2})
    assert changed == dataclasses.replace(state, committed_step=7, nodes={"n0": 2})
    assert state == JobState(Config())
    with pytest.raises(dataclasses.FrozenInstanceError):
        changed.committed_step = 8  # type: ignore[misc]


def test_a_field_that_there_is_not_is_refused() -> None:
    with pytest.raises(TypeError, match="JobState has no comitted_step"):
        replace(JobState(Config()), comitted_step=7)


def test_what_was_computed_from_the_old_fields_is_not_kept() -> None:
    first, second = Worker("n0", 0), Worker("n0", 1)
    members = (Member(0, Slot("n0", 0), first),)
    plan = Plan(0, members, ("n0", 1), ResumePoint(ResumeKind.INITIAL, 0))
    assert plan.rank_of(first) == 0
    other = replace(plan, members=(Member(0, Slot("n0", 0), second),))
    assert (other.rank_of(first), other.rank_of(second)) == (None, 0)


def test_a_class_that_checks_its_fields_still_does() -> None:
    with pytest.raises(ConfigError):
        replace(Parallel(), tensor=(0,))
