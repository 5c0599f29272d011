"""The state of one agent, divided by the topic and the lifetime of its parts.

    NodeArrival   is complete when the agent can send requests to the rendezvous.
    Attempts      begins anew with the end of each lease.
    NodeLease     begins anew with each registration.
    Fencing       begins anew with each fence.

The other parts last as long as the agent, because its workers outlive both leases and leaders. The
rules that change the state are in node.py. All times are in seconds of this node's monotonic clock.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.footprint import Footprint
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import TORCH_TIMEOUT_S, StateCopy, Worker, WorkerReport
from resilient.errors import ConfigError
from resilient_run.core.decisions.cluster.parts import NodePlan


class NodeConfig(Struct, frozen=True):
    """The options of one agent. Times are in seconds.

    Attributes:
        node: its name.
        num_slots: number of workers that it can run.
        repeat_s: after this time, a report that the rendezvous has not confirmed is sent again.
        fence_margin_s: how long before the end of its lease a node begins to stop. Workers that
            have not left the generation after half of this time are killed.
        interrupt_timeout_s: how long workers may take to leave the generation, if the lease gives
            them this time.
        orphan_timeout_s: the longest time that ranks continue to train without a lease.
        give_up_s: how long a node waits if it has no lease and none of its workers is in a
            generation, or if it is unfit at the start. Then the job is over for this node.
        grace_s: the time between a request to stop and the end of this node, if no leader can be
            reached.
        is_durable: the job has a checkpoint directory.
        kill_timeout_s: the time in which a process must end after SIGKILL.
        has_peers: the job may have other nodes.
        ttl_s: the time that a lease lasts without a renewal.
        connect_timeout_s: how long to wait for the rendezvous at the start.
        detects_hangs: workers that stand still may be killed.
        rack: the name of its rack, or "".
        node_rank: the value of its option --node-rank.
        start_timeout_s: the time for the preamble of a new process; None if the user has set none.
    """

    node: str
    num_slots: int
    repeat_s: float = 1.0
    fence_margin_s: float = 2.0
    interrupt_timeout_s: float = 5.0
    orphan_timeout_s: float = 300.0
    give_up_s: float = math.inf
    grace_s: float = 30.0
    is_durable: bool = False
    kill_timeout_s: float = 10.0
    has_peers: bool = True
    ttl_s: float = 10.0
    connect_timeout_s: float = 60.0
    detects_hangs: bool = True
    rack: str = ""
    node_rank: int = 0
    start_timeout_s: float | None = None

    def check(self) -> None:
        """Raise ConfigError if a value is out of range."""
        if self.num_slots < 1:
            raise ConfigError("a node must have at least 1 rank")
        if not (self.repeat_s > 0 and self.fence_margin_s >= 0):
            raise ConfigError("the times of a node must be greater than 0 seconds")
        if not self.interrupt_timeout_s < self.orphan_timeout_s:
            raise ConfigError(
                "the interrupt timeout of a node must be shorter than its orphan timeout"
            )


class NodeArrival(Struct, frozen=True):
    """The facts that an agent finds out before it first tries to register.

    Attributes:
        opened_s: since when the agent can send requests to the rendezvous.
        serves, extras: see `node_messages.Opened`.
    """

    opened_s: float | None = None
    serves: bool = False
    extras: tuple[Extra[Any], ...] = ()


class Attempts(Struct, frozen=True):
    """The attempts of a node to get a lease.

    Attributes:
        due_s: when the next attempt begins; None while one is in progress.
        sent_s: when the last request to register was sent.
        taken: another incarnation that has the name of this node, and since when the rendezvous has
            said so without interruption.
    """

    due_s: float | None = None
    sent_s: float = 0.0
    taken: tuple[int, float] | None = None


class NodeLease(Struct, frozen=True):
    """The newest lease of this node, even if it has ended.

    Attributes:
        incarnation: the incarnation of this node, which comes with the lease; None before the
            first one.
        ends_s: None if the lease has no end, or if there is none yet.
        is_lost: the rendezvous has ended the lease.
        abstains: the node lets the lease end, because it is cut off from the other nodes.
        fenced: the node has fenced itself, and waits for a renewal or for a new lease.
        deferred: orders that came while there was no lease. They are carried out if it is renewed
            after all.
    """

    incarnation: int | None = None
    ends_s: float | None = None
    is_lost: bool = False
    abstains: bool = False
    fenced: bool = False
    deferred: tuple[ev.Effect, ...] = ()


class Fencing(Struct, frozen=True):
    """The last fence of this node. The workers must obey it even if the node has a lease again.

    Attributes:
        generation: the workers must leave this generation and any older one.
        kill_s: when workers are killed that have not left; None if the node waits for no worker.
        has_killed: they were killed. kill_s now says when to report that they did not end.
    """

    generation: int = -1
    kill_s: float | None = None
    has_killed: bool = False


class KnownLeaders(Struct, frozen=True):
    """The current leader, and this node's exchanges with the leaders.

    Attributes:
        own_term: the term in which this node leads; None if it does not lead.
        newest_term, leader: the term and the node of the newest leader.
        last_order: (term, number) of the newest order that was carried out.
        inventory_reported: (incarnation, term) for which the inventory was last reported.
    """

    own_term: int | None = None
    newest_term: int = 0
    last_order: tuple[int, int] = (0, 0)
    inventory_reported: tuple[int, int] | None = None
    leader: str = ""


class KnownPlans(Struct, frozen=True):
    """The newest plans, and how far this node has followed them.

    Attributes:
        published: the newest plan that was published.
        announced: the newest plan that was only announced.
        is_meant: the published plan was made for this incarnation of the node.
        entered: the last generation that the members on this node were told to enter.
        aborted: the newest generation that an order has aborted.
    """

    published: NodePlan | None = None
    announced: NodePlan | None = None
    is_meant: bool = False
    entered: int = -1
    aborted: int = -1

    @property
    def newest(self) -> NodePlan | None:
        """The plan from which a new worker gets its rank."""
        return self.published or self.announced


class Report(Struct, frozen=True):
    """An event for the coordinator that waits in the outbox.

    Attributes:
        number: increases with each report. A leader takes each number of an incarnation once, and
            in order.
        stored: the rendezvous has the report.
    """

    number: int
    event: ev.Event
    stored: bool = False


class Outbox(Struct, frozen=True):
    """The reports of this node on their way to the leader.

    Attributes:
        reports: those that no plan has answered yet, in order.
        next_number: the number of the next report.
        sent_s: when the reports were sent that the rendezvous has not confirmed yet.
        gather_s: until when the reports of some ranks wait for those of the others; None if no
            report waits.
    """

    reports: tuple[Report, ...] = ()
    next_number: int = 1
    sent_s: float | None = None
    gather_s: float | None = None


class Inventory(Struct, frozen=True):
    """The workers and the steps of this node, from which it reports to each new leader.

    Attributes:
        workers: the living workers of this node.
        durable_step: the newest step on disk that a worker has reported.
        doubted_step: see `Durable`.
        committed_step: the newest step that a worker has reported, even if it has ended since.
        in_memory: the complete checkpoints in the memory of this node, as last reported.
        has_room: see `RoomForSpares`.
        managed: a worker has reached the train function.
        parallel: the meshes that the train function allows.
    """

    workers: Mapping[Worker, WorkerReport] = {}
    durable_step: int | None = None
    doubted_step: int = 0
    committed_step: int = 0
    in_memory: tuple[StateCopy, ...] = ()
    has_room: bool = True
    managed: bool = False
    parallel: Parallel | None = None


class Reentry(Struct, frozen=True):
    """The node's records of the ranks that must continue in new processes.

    Attributes:
        errors: the type and the frame of each error that a process has raised when it called the
            train function again.
        enters_once: a process can call the train function only once.
        workers_before: the workers as they were before they were told to enter the last generation.
        entered_s: when they were told.
        began_s: for each worker in whose name the node has reported, when its restart has begun.
            The worker's own next report removes the entry.
        script_timeout_s: the longest timeout of the script's process groups, and at least the
            default of torch.
    """

    errors: frozenset[tuple[str, str]] = frozenset()
    enters_once: bool = False
    workers_before: Mapping[Worker, WorkerReport] = {}
    entered_s: float = 0.0
    began_s: Mapping[Worker, float] = {}
    script_timeout_s: float = TORCH_TIMEOUT_S


class StopRequest(NamedTuple):
    """The first request to stop that a node has got.

    Attributes:
        at_s: when the grace period has begun.
        spent_s: the part of it that was over when the leader was told; see `events.DrainRequested`.
        extras, cause: the `extras` and the `reason` of its `events.DrainRequested`.
    """

    at_s: float
    signum: int
    reason: str
    spent_s: float = 0.0
    extras: tuple[Extra[Any], ...] = ()
    cause: str = ""


class NodeStop(Struct, frozen=True):
    """The requests to stop this node, and how far it has passed them on.

    Attributes:
        asked: the first request to stop, by a signal, a worker or a health check.
        script_signums: the signals to which the script reacts by itself.
        notice: a request to stop that the leader does not know yet, because the script may react.
        is_held: the script does not know it either; see `events.SignalHeld`.
        signalled_s: when the agent got the last signal that counts.
        has_forwarded: the signal of the request was sent to the processes of an unmodified script.
        kills_s: when each worker that has got SIGTERM is killed, unless the node is asked to stop.
    """

    asked: StopRequest | None = None
    script_signums: frozenset[int] = frozenset()
    notice: StopRequest | None = None
    is_held: bool = False
    signalled_s: float | None = None
    has_forwarded: bool = False
    kills_s: Mapping[Worker, float] = {}


class NodeState(Struct, frozen=True):
    """Everything that an agent remembers between two events.

    Each `with_` method returns the state with other values in the fields of the part that it names.

    Attributes:
        waits_s: since when the node has no lease and no worker in a generation.
        usual_step_s: the usual step time. A rank that computes leaves the generation only after its
            step.
        footprint: the device and the state size of a rank, from which its time to leave follows.
        said: the lines that the user has got since the last registration. None is printed twice.
        told_silent: when this node has named each silent node to the leader.
        closed: the job is over for this node.
        extras: the states of the policies.
    """

    config: NodeConfig
    arrival: NodeArrival = NodeArrival()
    attempts: Attempts = Attempts()
    lease: NodeLease = NodeLease()
    fence: Fencing = Fencing()
    leadership: KnownLeaders = KnownLeaders()
    plans: KnownPlans = KnownPlans()
    outbox: Outbox = Outbox()
    inventory: Inventory = Inventory()
    reentry: Reentry = Reentry()
    stop: NodeStop = NodeStop()
    waits_s: float | None = None
    usual_step_s: float = 0.0
    footprint: Footprint = Footprint()
    said: frozenset[str] = frozenset()
    told_silent: Mapping[str, float] = {}
    closed: bool = False
    extras: tuple[Extra[Any], ...] = ()

    def with_arrival(self, **changes: Any) -> NodeState:
        return replace(self, arrival=replace(self.arrival, **changes))

    def with_attempts(self, **changes: Any) -> NodeState:
        return replace(self, attempts=replace(self.attempts, **changes))

    def with_lease(self, **changes: Any) -> NodeState:
        return replace(self, lease=replace(self.lease, **changes))

    def with_fence(self, **changes: Any) -> NodeState:
        return replace(self, fence=replace(self.fence, **changes))

    def with_leadership(self, **changes: Any) -> NodeState:
        return replace(self, leadership=replace(self.leadership, **changes))

    def with_plans(self, **changes: Any) -> NodeState:
        return replace(self, plans=replace(self.plans, **changes))

    def with_outbox(self, **changes: Any) -> NodeState:
        return replace(self, outbox=replace(self.outbox, **changes))

    def with_inventory(self, **changes: Any) -> NodeState:
        return replace(self, inventory=replace(self.inventory, **changes))

    def with_reentry(self, **changes: Any) -> NodeState:
        return replace(self, reentry=replace(self.reentry, **changes))

    def with_stop(self, **changes: Any) -> NodeState:
        return replace(self, stop=replace(self.stop, **changes))
