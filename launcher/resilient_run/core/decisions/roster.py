"""The coordinator's knowledge of the living workers.

The members of the plan are kept as sets of ranks (`Roster`), because there may be 100,000 of them.
The few workers without a rank have a record each (`WorkerState`). `JobState.worker` hides this
difference.
"""

from collections.abc import Container, Sequence

from msgspec import Struct
from msgspec.structs import replace

from resilient.core.protocol.model import (
    INSIDE,
    Group,
    Slot,
    StateCopy,
    Status,
    WorkerReport,
)
from resilient.core.protocol.ranks import Ranks, from_spans, has, show
from resilient.core.protocol.resume_point import copies_of, only_ranks, with_groups, without_ranks


class WorkerState(Struct, frozen=True):
    """The coordinator's knowledge of a living worker.

    Attributes:
        slot: None for a spare.
        generation: the generation that the worker is in, or has left last; -1 before the first one.
        state_copies: the copies of the state that the worker reported when it left its generation.
            Empty while it is in a generation.
        killed: the worker was sent SIGKILL, and the coordinator waits for its end.
    """

    status: Status = Status.STARTING
    slot: Slot | None = None
    generation: int = -1
    state_copies: tuple[StateCopy, ...] = ()
    killed: bool = False

    @property
    def may_hold(self) -> bool:
        """Whether the worker has a copy of the state, or may still report one."""
        return bool(self.state_copies) or self.status in INSIDE


def unranked_state_of(report: WorkerReport, taken: Container[Slot | None] = ()) -> WorkerState:
    """Return the state of a worker without a rank. If another worker has its slot, it becomes a
    spare."""
    slot = None if report.slot in taken else report.slot
    status = Status.READY if report.status is Status.FINISHED else report.status
    return WorkerState(status, slot, report.generation, report.state_copies)


class Roster(Struct, frozen=True):
    """The activities of the members of the current plan, as sets of ranks.

    Each living rank is in exactly one of the sets that are named like the values of `Status`. A
    rank in none of these sets has no process any more. Sets keep a decision about many ranks as
    fast as one about a few.

    Attributes:
        killed: living ranks that were sent SIGKILL.
        lost: ranks whose node has left the job. Their process and their slot are gone.
        state_copies: the copies that ranks reported when they left the generation, ascending. A
            rank is in at most one of the groups, and in none if it has no copy or is still inside.
    """

    starting: Ranks = 0
    ready: Ranks = 0
    entered: Ranks = 0
    joined: Ranks = 0
    restored: Ranks = 0
    finished: Ranks = 0
    killed: Ranks = 0
    lost: Ranks = 0
    state_copies: tuple[Group, ...] = ()

    @property
    def alive(self) -> Ranks:
        """The ranks that have a process, even if it was sent SIGKILL."""
        return (
            self.starting | self.ready | self.entered | self.joined | self.restored | self.finished
        )

    @property
    def inside(self) -> Ranks:
        """The ranks that are in the generation, and report when they leave it."""
        return self.entered | self.joined | self.restored

    @property
    def waiting(self) -> Ranks:
        """The ranks that can enter the next generation."""
        return self.ready | self.finished

    def of(self, status: Status) -> Ranks:
        found: Ranks = getattr(self, status._value_)  # `value` is a slow property
        return found

    def status_of(self, rank: int) -> Status | None:
        return next((status for status in Status if has(self.of(status), rank)), None)

    def state_copies_of(self, rank: int) -> tuple[StateCopy, ...]:
        return copies_of(self.state_copies, (rank, rank))

    def put(self, ranks: Ranks, status: Status, groups: Sequence[Group] = ()) -> Roster:
        """Set the status of these ranks, and the copies that they have.

        Args:
            groups: ascending. Ranks that are not among `ranks` are ignored.
        """
        rest = self._before(ranks)
        changes = {status.value: rest.of(status) | ranks}
        new = only_ranks([group for group in groups if group[1]], ranks)
        return replace(rest, state_copies=tuple(with_groups(rest.state_copies, new)), **changes)

    def without(self, ranks: Ranks) -> Roster:
        """Remove these ranks, because their processes have ended."""
        return replace(self._before(ranks), killed=self.killed & ~ranks)

    def _before(self, ranks: Ranks) -> Roster:
        """Remove these ranks from all statuses and from all groups of copies."""
        others = ~ranks
        return replace(
            self,
            starting=self.starting & others,
            ready=self.ready & others,
            entered=self.entered & others,
            joined=self.joined & others,
            restored=self.restored & others,
            finished=self.finished & others,
            state_copies=tuple(without_ranks(self.state_copies, ranks)),
        )

    def __repr__(self) -> str:
        sets = {status.value: self.of(status) for status in Status}
        sets |= {"killed": self.killed, "lost": self.lost}
        shown = [f"{name}={show(ranks)}" for name, ranks in sets.items() if ranks]
        shown += [f"{show(from_spans([ranks]))} hold {held}" for ranks, held in self.state_copies]
        return f"Roster({'; '.join(shown)})"
