"""Messages between an agent and its decisions in node.py.

An event tells `node.step` what has happened, and an effect tells the agent what to do. An effect
that needs an answer names the events that give it. These messages never leave the process.
"""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import Fault, Outcome, Worker
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster.parts import NodeChange, NodePlan

# ---------------------------------------------------------------- events


class PolicyEvent(Struct, frozen=True):
    """Base class of the events that a `NodePolicy` handles."""


class Opened(Struct, frozen=True):
    """The agent is ready to train, and can send requests to the rendezvous from now on.

    Attributes:
        serves: the rendezvous runs in this agent, so the job cannot continue without this node.
        extras: what the services add to each `NodeJoined` of this node.
    """

    serves: bool = False
    extras: tuple[Extra[Any], ...] = ()


class LeaderProbed(Struct, frozen=True):
    """The answer to ProbeLeader.

    Attributes:
        silent: the name of the leader if its agent has not answered; otherwise "".
    """

    silent: str = ""


class NameRefused(Struct, frozen=True):
    """The rendezvous has refused to register this node, because a lease has its name.

    Attributes:
        incarnation: the incarnation that has the lease.
        is_dead: the agent of that incarnation ran on this machine, and is known to have ended.
    """

    problem: str
    incarnation: int
    is_dead: bool = False


class RendezvousFailed(Struct, frozen=True):
    """An attempt to register, or to follow the changes, has failed.

    Attributes:
        is_mistake: the user must change something, for example a password.
        answers_register: this event is the answer to Register.
        is_done: the job has ended without this node, and has succeeded.
    """

    problem: str
    is_mistake: bool = False
    answers_register: bool = True
    is_done: bool = False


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
    """The next change in the stream of this node."""

    change: NodeChange


class Seen(Struct, frozen=True):
    """The agent has observed something that the coordinator must know, whichever node leads."""

    event: ev.Event


class ReportsStored(Struct, frozen=True):
    """The rendezvous has all reports up to that number."""

    number: int


class PeerDied(Struct, frozen=True):
    """The port of another agent refuses connections, so this agent has certainly ended."""

    peer: ch.NodeArrived


class PeersSilent(Struct, frozen=True):
    """Other agents have missed their last pings. The event comes again while they do.

    Attributes:
        silent_s: for each of these agents, how long it has not answered.
        num_peers: the number of the agents that this one always watches.
        doubted: the further ones, which it watches because other agents cannot reach them.
    """

    silent_s: Mapping[ch.NodeArrived, float]
    num_peers: int
    doubted: frozenset[str] = frozenset()


class Restarting(Struct, frozen=True):
    """A worker that was told to leave this generation is running the script up to the train
    function."""

    worker: Worker
    generation: int


class Signalled(Struct, frozen=True):
    """The agent has got a signal that asks it to stop."""

    signum: int


class WorkerSignalled(Struct, frozen=True):
    """This worker has got SIGTERM."""

    worker: Worker


class Preempted(Struct, frozen=True):
    """The machine will be taken away after this time, and no signal has said so."""

    within_s: float


class ScriptHandles(Struct, frozen=True):
    """The script reacts to these signals by itself."""

    signums: tuple[int, ...]


class Broke(Struct, frozen=True):
    """The agent has lost something without which it cannot continue, such as its zygote.

    Attributes:
        outcome, cause: what the coordinator has decided so far, if this node leads.
        is_closed: the coordinator has also written the last step, if that was necessary.
    """

    reason: str
    outcome: Outcome | None = None
    cause: Fault | None = None
    is_closed: bool = False


NodeEvent = (
    Opened
    | LeaderProbed
    | NameRefused
    | RendezvousFailed
    | Registered
    | Renewed
    | LeaseEnded
    | Elected
    | Changed
    | Seen
    | ReportsStored
    | PeerDied
    | PeersSilent
    | Restarting
    | Signalled
    | WorkerSignalled
    | Preempted
    | ScriptHandles
    | Broke
    | PolicyEvent
    | ev.TimePassed
)

# ---------------------------------------------------------------- effects


class PolicyEffect(Struct, frozen=True):
    """Base class of the effects of a `NodePolicy`, which a service of the agent carries out."""


class ProbeLeader(Struct, frozen=True):
    """Stop using the last lease. If another node leads, ask its agent for an answer. In any case,
    answer with LeaderProbed."""


class Register(Struct, frozen=True):
    """Try once to get a lease as a new incarnation. Answer with Registered, NameRefused or
    RendezvousFailed.

    Attributes:
        evict: a dead incarnation of this node, whose lease is ended first.
    """

    evict: int | None = None


class Abstain(Struct, frozen=True):
    """Do not renew the lease any more. Until it ends, the workers have time to leave their
    generation."""


class Expel(Struct, frozen=True):
    """Try once to end the lease of another node.

    Attributes:
        term: the term in which this node leads. None: the other agent is known to be dead, which
            any node may report.
    """

    peer: ch.NodeArrived
    term: int | None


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
    """Begin to lead: feed decisions/cluster/leader.py with all changes, from the first one on."""

    term: int


class StepDown(Struct, frozen=True):
    """Stop leading. Give the leadership back if the rendezvous has not taken it away already,
    because a leader cannot resume a term."""


class EnterGeneration(Struct, frozen=True):
    """Let the members of the plan on this node enter the generation.

    Attributes:
        in_new_processes: workers that have trained before continue in new processes.
    """

    plan: NodePlan
    in_new_processes: bool = False


class Fence(Struct, frozen=True):
    """Let the workers of this node leave the generation and any older one, and keep their state.
    They must not write any checkpoint."""

    generation: int
    reason: str


class CarryOut(Struct, frozen=True):
    """Carry out an effect of the leader that concerns workers of this node."""

    effect: ev.Effect


class LimitCheckpoints(Struct, frozen=True):
    """Cancel the writes and uploads of checkpoints that are not complete after this time."""

    within_s: float


class NotifyScript(Struct, frozen=True):
    """Tell the script in these workers that this signal has come."""

    workers: tuple[Worker, ...]
    signum: int


class EndSignalled(Struct, frozen=True):
    """Kill this worker, and report that SIGTERM has ended it."""

    worker: Worker


class Say(Struct, frozen=True):
    """Print one line for the user."""

    text: str


class End(Struct, frozen=True):
    """End the agent, and kill what is left on this node, because the job is over for this node. The
    attributes are those of log.Closed and events.Release."""

    reason: str
    outcome: Outcome | None
    cause: Fault | None = None
    signum: int | None = None
    by_command: bool = False
    extras: tuple[Extra[Any], ...] = ()


NodeEffect = (
    ProbeLeader
    | Register
    | Abstain
    | Expel
    | Campaign
    | SendReports
    | Advise
    | Forget
    | Lead
    | StepDown
    | EnterGeneration
    | Fence
    | CarryOut
    | LimitCheckpoints
    | NotifyScript
    | EndSignalled
    | Say
    | End
    | PolicyEffect
)
