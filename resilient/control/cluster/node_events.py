"""The events that an agent receives, and the effects that its node must carry out.

These events and effects belong to the decisions in control/cluster/node.py, as those in
control/events.py belong to the coordinator. An event says what was observed. The agent carries out
the effects in their order, and so does the simulated agent.
"""

from __future__ import annotations

from msgspec import Struct

from resilient.control import events as ev
from resilient.control.cluster import log as ch
from resilient.control.model import Fault, Outcome, Plan

# ---------------------------------------------------------------- events


class Registered(Struct, frozen=True):
    """The rendezvous has given this node a lease, as a new incarnation.

    Attributes:
        ends_s: when the lease ends; None for a lease without end.
    """

    incarnation: int
    ends_s: float | None


class Renewed(Struct, frozen=True):
    """The lease was renewed.

    Attributes:
        ends_s: the new end. It counts from the time at which the renewal was sent, and not from its
            answer. The rendezvous may have received the renewal at any time between the two.
    """

    ends_s: float


class LeaseEnded(Struct, frozen=True):
    """The rendezvous says that the lease has ended, or the agent can no longer follow the
    changes."""


class Elected(Struct, frozen=True):
    """This node was elected as leader, in this term."""

    term: int


class Changed(Struct, frozen=True):
    """The next change from the rendezvous."""

    change: ch.Change


class Seen(Struct, frozen=True):
    """The agent has observed something that the coordinator must know, whichever node leads."""

    event: ev.Event


class ReportsStored(Struct, frozen=True):
    """The rendezvous has all reports up to that number."""

    number: int


NodeEvent = (
    Registered | Renewed | LeaseEnded | Elected | Changed | Seen | ReportsStored | ev.TimePassed
)

# ---------------------------------------------------------------- effects


class Register(Struct, frozen=True):
    """Get a lease as a new incarnation, and answer with Registered."""

    node: str
    num_slots: int


class Campaign(Struct, frozen=True):
    """Stand for election, unless the node already does, and answer with Elected when it is won. If
    the rendezvous takes this node for the leader already, a new term begins."""


class SendReports(Struct, frozen=True):
    """Write these reports to the rendezvous in one transaction, and answer with ReportsStored.

    There is only one such request at a time, and a repeated request contains all earlier reports
    too. Otherwise a report could overtake an earlier one, and a leader that takes them in order
    would never see the earlier one.
    """

    reports: tuple[tuple[int, ev.Event], ...]


class Advise(Struct, frozen=True):
    """Pass the event to the leader. Nothing is lost if it does not arrive."""

    event: ev.Event


class Forget(Struct, frozen=True):
    """Remove the reports of this node up to that number from the rendezvous, because a plan has
    answered them."""

    up_to: int


class Lead(Struct, frozen=True):
    """Begin to lead: feed control/cluster/leader.py with all changes, from the first one on."""

    term: int


class StepDown(Struct, frozen=True):
    """Stop leading. Give the leadership back if the rendezvous has not taken it away already,
    because a leader cannot resume a term."""


class EnterGeneration(Struct, frozen=True):
    """Let the members of the plan on this node enter the generation."""

    plan: Plan


class Fence(Struct, frozen=True):
    """Let the workers of this node leave the generation and any older one, and keep their state.
    They must not write any checkpoint."""

    generation: int
    reason: str


class CarryOut(Struct, frozen=True):
    """Carry out an effect of the leader that concerns workers of this node."""

    effect: ev.Effect


class End(Struct, frozen=True):
    """End the agent, and kill what is left on this node, because the job is over. The attributes
    are those of log.Closed."""

    reason: str
    outcome: Outcome | None
    cause: Fault | None = None
    signum: int | None = None


NodeEffect = (
    Register
    | Campaign
    | SendReports
    | Advise
    | Forget
    | Lead
    | StepDown
    | EnterGeneration
    | Fence
    | CarryOut
    | End
)
