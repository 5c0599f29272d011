"""The ranks take back a state that has trained on a step which the job skips."""

from types import SimpleNamespace

import pytest

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Precautions, ResumeKind, ResumePoint
from resilient.core.protocol.steps import joined_steps
from resilient.ext.nan.messages import NanPrecautions, Spike
from resilient.ext.nan.roll_backs import RollBacks
from resilient.ext.nan.skips import SkippedSteps


def restored(loaded, oldest_step: int, directory: str = "") -> RollBacks:
    """Return a rank that has restored step 20 with these skips, in a job that skips 10 to 25."""
    point = ResumePoint(
        ResumeKind.MEMORY,
        20,
        precautions=Precautions(extras=extras(NanPrecautions(skipped=((10, 25),)))),
    )
    skipped = SimpleNamespace(
        steps=joined_steps(NanPrecautions.of(point.precautions).skipped_from(20), loaded)
    )
    memory = SimpleNamespace(labels=lambda: [SimpleNamespace(step=oldest_step)])
    copies = SimpleNamespace(memory=memory)
    protected = SimpleNamespace(extensions={SkippedSteps: skipped}, memory_checkpoints=copies)
    return RollBacks(protected, None, directory, point)


@pytest.mark.parametrize(("loaded", "target"), [((), 10), (((10, 13),), 14), (((10, 19),), None)])
def test_the_job_returns_to_the_first_step_that_the_state_has_not_skipped(loaded, target):
    spike = restored(loaded, 5).unfinished()
    assert (spike and spike.target) == target


def test_a_line_names_a_state_that_cannot_be_taken_back(capfd):
    assert restored((), 15).unfinished() is None
    assert "checkpoint of step 10 or before" in capfd.readouterr().err


def test_a_line_names_a_request_that_cannot_be_stored(capfd):
    spike = Spike(40, 30, ((30, 40),))
    assert restored((), 5, "/dev/null/node").ask(spike) == spike
    assert "undo the rollback of step 40" in capfd.readouterr().err
