"""The changes that the rendezvous reports: one ordered stream, of which a leader reads all.

The decisions of the agents rely on this order. Each write of a leader is a transaction that also
checks who leads. So all orders of a leader come before the `LeaderChanged` that ends its term. An
agent that has seen this change has seen every order of the old leader, and what it reports to the
new leader is complete.

The other nodes read only their own parts of this stream; see parts.py.
"""

from collections.abc import Mapping

from resilient.core.protocol import installed
from resilient.core.protocol.messages import Message
from resilient.core.protocol.model import Fault, Outcome, Plan
from resilient_run.core.decisions.state import Durable


class NodeArrived(Message, frozen=True):
    """A node has joined the job.

    Attributes:
        address: "host:port" at which its agent answers other agents; "" if there are no others.
        role: the option `--role` of its workers.
    """

    node: str
    incarnation: int
    num_slots: int
    address: str = ""
    role: str = ""


class NodeGone(Message, frozen=True):
    """A node has left, or its lease has ended.

    Attributes:
        certain: all processes of the node are known to be gone.
    """

    node: str
    incarnation: int
    certain: bool = False


class LeaderChanged(Message, frozen=True):
    """Another node leads now. node: None if no node leads."""

    node: str | None
    term: int


class Reported(Message, frozen=True):
    """A node has reported an event to the leader.

    Attributes:
        number: the number of the report; 0 for advice, which the rendezvous does not keep.
    """

    node: str
    incarnation: int
    number: int
    event: installed.Event


class Published(Message, frozen=True):
    """A plan, with everything that a later leader must know.

    Attributes:
        incarnations: the incarnation of each node that has a rank in the plan. An agent that has
            restarted under the same name does not enter a generation that was meant for its
            predecessor.
        answered: for each node, its incarnation and the number of the newest report that the plan
            takes into account.
        archive: the state of the coordinator, without what the nodes report again (see
            decisions/job/failover.py). None if no other node could take over.
    """

    plan: Plan
    answered: Mapping[str, tuple[int, int]] = {}
    incarnations: Mapping[str, int] = {}
    archive: Durable | None = None


class Ordered(Message, frozen=True):
    """Effects of the leader. Each agent gets those that concern its own workers.

    Attributes:
        number: increases within the term. Since (term, number) only increases, an agent can
            recognize an order that it has carried out already.
        incarnations: the incarnation of each node that the order concerns. An agent that has
            restarted under the same name ignores orders to its predecessor.
        managed: the script has a train function. This is written once, before the first plan, for
            later leaders.
        replaces: the number of an order of this term that the rendezvous deletes, or 0.
    """

    term: int
    number: int
    effects: tuple[installed.Effect, ...]
    incarnations: Mapping[str, int] = {}
    managed: bool = False
    replaces: int = 0


class Closed(Message, frozen=True):
    """The job has ended. Nothing follows in the stream.

    Attributes:
        cause: the fault from which the exit code of an unmodified script is derived.
        signum: the signal that has ended the job; None if there was none.
        goes_on, extras: see `events.Finish`.
    """

    reason: str
    outcome: Outcome | None = None
    cause: Fault | None = None
    signum: int | None = None
    goes_on: bool = False
    extras: installed.Extras = ()


Change = NodeArrived | NodeGone | LeaderChanged | Reported | Published | Ordered | Closed
