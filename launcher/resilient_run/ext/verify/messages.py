"""What a new leader inherits about the checks of `--verify-every`."""

from resilient.ext.verify.messages import FirstResult, Mismatch, Partners
from resilient_run.core.decisions.state import DurablePart

UNVERIFIED = "its state may be corrupted"
"""The reason for which the ranks are killed after a mismatch."""


class VerifyHistory(DurablePart, frozen=True):
    """What the checks have found so far. For the first three attributes, see `Precautions`.

    Attributes:
        mismatch: why the state of all ranks was discarded. The next committed step resets it.
    """

    first_result: FirstResult | None = None
    verifies_at_once: bool = False
    partners: Partners = Partners.UNTRIED
    mismatch: Mismatch | None = None

    @property
    def discards_steps(self) -> bool:
        return self.mismatch is not None
