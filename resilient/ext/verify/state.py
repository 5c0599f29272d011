"""Lets only those steps become checkpoints at which the ranks compare their states."""

from __future__ import annotations

from collections.abc import Set

from resilient.state.extension import StateExtension
from resilient.state.protect import Protected


class Verification(StateExtension):
    """The interval of `--verify-every`.

    Attributes:
        every: the number of steps between two comparisons, or 0. After `Protected.protect`, it is
            the same on all ranks.
    """

    def __init__(self, every: int) -> None:
        self.every = every

    def report(self) -> bytes:
        return b"%d" % self.every if self.every else b""

    def agree(self, reports: Set[bytes]) -> None:
        self.every = max(map(int, reports), default=0)

    def waits_for_verdict(self, step: int) -> bool:
        return self.every > 0

    def compares_replicas(self) -> bool:
        return self.every > 0

    def may_copy(self, step: int) -> bool:
        # After a mismatch, the job returns to a step that is divisible by the interval. A copy of
        # another step could displace the copy of that step.
        return not self.every or step % self.every == 0


def verify_every(protected: Protected) -> int:
    """Return the value of `--verify-every`, or 0."""
    verification = protected.extensions.get(Verification)
    return 0 if verification is None else verification.every
