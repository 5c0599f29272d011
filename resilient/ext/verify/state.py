"""Lets only those steps become checkpoints at which the ranks compare their states."""

from resilient.core.state.extension import StateExtension


class Verification(StateExtension):
    """The interval of `--verify-every`.

    Attributes:
        every: the number of steps between two comparisons. All nodes have the same value.
    """

    def __init__(self, every: int) -> None:
        self.every = every

    def waits_for_verdict(self, step: int) -> bool:
        return True

    def compares_replicas(self) -> bool:
        return True

    def may_copy(self, step: int) -> bool:
        # After a mismatch, the job returns to a step that is divisible by the interval. A copy of
        # another step could displace the copy of that step.
        return step % self.every == 0
