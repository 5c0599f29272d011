"""What a new leader inherits about the checkpoints on disk."""

from resilient_run.core.decisions.state import DurablePart


class DamagedCheckpoints(DurablePart, frozen=True):
    """The checkpoints that were found damaged since the last committed step, ascending."""

    steps: tuple[int, ...] = ()
