"""What a new leader inherits about wrong steps, skipped steps and rollbacks."""

from msgspec import Struct

from resilient.core.protocol.model import Version
from resilient.core.protocol.steps import StepSpans
from resilient.ext.nan.messages import Spike
from resilient_run.core.decisions.state import DurablePart


class RollBack(Struct, frozen=True):
    """A roll-back in progress.

    Attributes:
        resumed_from: the value of `Durable.resumed_from` before it.
        has_disk: a checkpoint was on disk when it began.
    """

    spike: Spike
    resumed_from: tuple[tuple[int, Version], ...]
    has_disk: bool


class NanHistory(DurablePart, frozen=True):
    """What the job has found and decided so far. For the first four attributes, see `Precautions`.

    Attributes:
        num_skips: how often the job has decided to skip steps.
        roll_back: the one in progress. The first committed step after the return resets it.
    """

    watch_until: int = 0
    wrong_step: int = -1
    skipped: StepSpans = ()
    unreachable_step: int = -1
    num_skips: int = 0
    roll_back: RollBack | None = None

    @property
    def return_step(self) -> int | None:
        return None if self.roll_back is None else self.roll_back.spike.target
