"""What a new leader inherits about an outage."""

from msgspec import Struct

from resilient.core.protocol.model import Worker
from resilient_run.core.decisions.state import DurablePart


class Outage(Struct, frozen=True):
    """An outage in progress.

    Attributes:
        text: its newest error, for people.
        step: it is over when the job has committed a later step.
        num_failures: the number of attempts that have failed.
        waited_s: for how long it had stopped the job at the last failure or plan.
        nodes: those that have failed in the last attempt.
        proven: the suspects that are excluded if the current attempt passes the step.
        scouts: the workers that show whether a new process gets through the preamble.
        has_tried_processes: ranks have got new processes, or cannot get any. An exchange resets it.
        renew_s, move_s: the values of `waited_s` from which these trials may be repeated.
        hides_disk: it has hit the look at the disk, which may have the steps of an earlier start.
    """

    text: str
    step: int
    num_failures: int = 0
    waited_s: float = 0.0
    nodes: frozenset[str] = frozenset()
    proven: frozenset[str] = frozenset()
    scouts: tuple[Worker, ...] = ()
    has_tried_processes: bool = False
    renew_s: float = 0.0
    move_s: float = 0.0
    hides_disk: bool = False


class OutageState(DurablePart, frozen=True):
    """outage: the one in progress."""

    outage: Outage | None = None
