"""The time limits for stopping a rank, which follow from its device and from its state."""

from msgspec import Struct

_LEAVE_FACTOR = 3
"""An abort of NCCL takes 0.5 s, and 10 ms for each of up to 1,024 queued collectives (the guide of
NVIDIA's Resiliency Extension). That is about twice the default for a CPU."""
_END_FACTOR = 4
"""A killed process has kept its GPU for 26 s (sglang pull request 32829)."""
_COPY_BYTES_PER_S = 5e9
"""A rank first ends the copy of its state that is in progress. This slow speed is an assumption."""
_FREED_BYTES_PER_S = 3e9
"""The process of that report had pinned 243 GB, and a rank pins up to three copies of its state."""


class Footprint(Struct, frozen=True):
    """The device and the state size of a rank, which make it slow to stop.

    Attributes:
        has_device: it trains on a device of its own, such as a GPU.
        state_bytes: the largest state that a rank has reported after its first step.
    """

    has_device: bool = False
    state_bytes: int = 0

    def with_state(self, num_bytes: int) -> Footprint:
        return Footprint(self.has_device, max(self.state_bytes, num_bytes))

    def with_device(self, has_device: bool) -> Footprint:
        return Footprint(has_device, self.state_bytes)

    def leave_s(self, interrupt_timeout_s: float, step_s: float) -> float:
        """Return the time to leave the train function after an abort. A step may end first."""
        abort_s = interrupt_timeout_s * (_LEAVE_FACTOR if self.has_device else 1)
        return max(abort_s, 3 * step_s) + self.state_bytes / _COPY_BYTES_PER_S

    def end_s(self, kill_timeout_s: float) -> float:
        """Return the time in which a process must end after SIGKILL, and give its memory back."""
        least_s = kill_timeout_s * (_END_FACTOR if self.has_device else 1)
        return least_s + self.state_bytes / _FREED_BYTES_PER_S
