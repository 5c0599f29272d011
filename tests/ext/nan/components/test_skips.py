"""The skipped steps belong to the state."""

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Precautions, ResumeKind, ResumePoint
from resilient.ext.nan.messages import NanPrecautions
from resilient.ext.nan.skips import SkippedSteps


def started_with(step: int) -> SkippedSteps:
    precautions = Precautions(extras=extras(NanPrecautions(skipped=((step, step),))))
    skipped = SkippedSteps(live=None)
    skipped.enter(ResumePoint(ResumeKind.DURABLE, 5, precautions=precautions))
    return skipped


def test_a_start_skips_its_own_steps_and_those_of_its_checkpoint():
    skipped = started_with(9)
    skipped.load_state_dict(started_with(7).state_dict())
    assert [step for step in range(20) if step in skipped] == [7, 9]
