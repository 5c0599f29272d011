"""The messages about broken and slow machines: health checks, node tests, and the verdicts."""

from collections.abc import Iterable, Sequence
from enum import Enum
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from resilient.core.protocol.events import (
    DrainRequested,
    NodeJoined,
)
from resilient.core.protocol.messages import Audience, Effect, Event, Extra
from resilient.core.protocol.model import (
    Config,
    Slot,
    Symptom,
    Worker,
)

# The names of the waits that the policy begins.
NODE_TEST_WAIT = "node test"  # the nodes test their links and their devices
NETWORK_WAIT = "network"  # the job cannot train on the nodes that have passed, and tests again soon
NEXT_TEST_WAIT = "next test"  # the job trains, and tests its nodes without ranks from time to time


class Ground(Enum):
    """The kind of a finding. It chooses the remedies (`trials.LADDERS`)."""

    SYMPTOM = "symptom"  # the same error, crash, hang or anomaly has come twice
    OUTAGE = "outage"  # a storage or a connection keeps failing
    MANY_FAULTS = "many faults"  # the node has had far more faults than the others
    SLOW_RANK = "slow rank"
    SLOW_LINK = "slow link"  # it works, so the usual node test would let the node return
    DAMAGE = "damage"  # some slots of the node are excluded, or it has failed a health check
    NODE_TEST = "node test"
    STANDBY_TEST = "standby test"  # it used no device for the links, because the job trained
    LISTED = "listed"  # the machine file lists the machine of the node


class Finding(Struct, frozen=True):
    """The reason for a trial, or for the exclusion of a node.

    Attributes:
        evidence: one or two sentences for people.
        step: a trial is passed when the job has committed a later step.
        symptom: what would come again if the work were to blame.
        rank: the rank of a symptom or of the last one of many faults, or the slow rank.
        slots: the damaged slots. It is empty if the finding is about the whole node.
    """

    evidence: str
    step: int
    ground: Ground
    symptom: Symptom | None = None
    rank: int | None = None
    slots: frozenset[Slot] = frozenset()

    @property
    def is_of_training(self) -> bool:
        """Whether only the training has shown the fault, so that the node would pass a test."""
        of_tests = Ground.DAMAGE, Ground.NODE_TEST, Ground.STANDBY_TEST, Ground.LISTED
        return self.ground not in of_tests


class Machine(Struct, frozen=True):
    """The machine of a node, with its record from earlier jobs; see machine_records.py.

    Attributes:
        name: its name for the scheduler. "": it is not known, so nothing is recorded.
        evidence: why it is listed as excluded, for people; "" if it is not.
        num_faults: how many root causes were on it.
        usual_faults: how many the other machines have had on average while it trained with them.
        needs_repair: it is listed for a reason that the node test cannot refute, such as a mount.
    """

    name: str = ""
    evidence: str = ""
    num_faults: int = 0
    usual_faults: float = 0.0
    needs_repair: bool = False


class Move(NamedTuple):
    """A rank that leaves its slot. If the target has a rank, that one moves the other way."""

    rank: int
    source: Slot
    target: Slot


class Remedy(Enum):
    """The change that a trial makes; see trials.py."""

    NEW_PROCESS = "new process"
    RENEWAL = "renewal"
    OTHER_NODE = "other node"
    FREE_DEVICE = "free device"
    EXCHANGE = "exchange"


class NodeStanding(Enum):
    """The verdict of the job on a node; see trials.py and standing.py."""

    SUSPECT = "suspect"  # other nodes take its ranks
    EXCLUDED = "excluded"
    READMITTED = "readmitted"  # it may have ranks again


class LinkResult(Struct, frozen=True):
    """The result of the collective of two nodes.

    Attributes:
        problem: why it has failed, for people; "" if it has passed.
        time_s: how long the transfer took, without the time to connect.
        on_devices: it ran on accelerators, which transfer far more bytes than processors.
    """

    partner: str
    problem: str = ""
    time_s: float = 0.0
    on_devices: bool = False


class NodeResult(Struct, frozen=True):
    """The results of a node in a node test.

    Attributes:
        links: in the order of the rounds. A link is left out if it could not be tested, for example
            for lack of memory.
        problem: which device computes wrongly or has failed, or which link the health checks have
            found down, for people; "" if there is none.
        note: why a link or a device could not be tested, for people. No decision depends on it.
        has_untested_devices: a device could not be tested. It may be full, or dead.
    """

    links: tuple[LinkResult, ...] = ()
    problem: str = ""
    note: str = ""
    has_untested_devices: bool = False


class RankWork(Struct, frozen=True):
    """How a rank has spent its newest steps. The work is the time in which it does not wait for the
    other ranks.

    Attributes:
        low_s, high_s: a quarter of the steps had less work, and a quarter had more.
        data_s, compute_s: medians of the two parts of the work: to load the data, and the rest.
        wait_s: median of the time in which the rank waits for the other ranks.
        num_samples: median of the samples in a step.
        step_s: median of the whole steps. If their work varies, it is steadier than the sum above.
        stall_s: how far the mean wait exceeds its median, if the mean step does so, too.
        least_wait_s: the shortest wait in any step.
        excess_s: the most by which the rank has computed longer than usual, and has waited less in
            return. Batches of different lengths cause this, but an evaluation does not.
        queued_s: median of the time in which the rank waits for a processor.
    """

    rank: int
    low_s: float
    high_s: float
    data_s: float
    compute_s: float
    wait_s: float
    num_samples: float
    step_s: float
    stall_s: float = 0.0
    least_wait_s: float = 0.0
    excess_s: float = 0.0
    queued_s: float = 0.0


class WorkMeasured(Event, frozen=True):
    """The work of the ranks on one node has changed. The journal leaves this event out.

    Attributes:
        step: the number of steps that the node has committed.
    """

    is_advice = True
    is_measurement = True

    node: str
    generation: int
    ranks: tuple[RankWork, ...]
    step: int = 0


class WorkerSlow(Event, frozen=True):
    """Ranks of a node, or of a pipeline stage, need more time for their work than the other ranks.

    Attributes:
        worker: the slowest of them.
        note: the evidence, for people.
        remedy: the one that the job should try now, if any.
        has_followed: they were slow on their former node, too, so it may have ranks again.
    """

    worker: Worker
    generation: int
    note: str = ""
    remedy: Remedy | None = None
    has_followed: bool = False


class Delay(Enum):
    """The cause of the additional time in a slow step. The value is a text for people."""

    LINKS = "all ranks wait longer for each other, so a link or the network is slow"
    DATA = "the ranks wait longer for their data"
    PROCESSORS = "the ranks wait longer for a processor, so their machines are busy"
    RANKS = "the other ranks wait for a slow one"
    SIZE = "the job has fewer ranks"


class PaceChanged(Event, frozen=True):
    """A slowdown of the job has begun, changed or ended. This event is only for the journal.

    Attributes:
        step: the newest step that is known to be committed.
        step_s: the time of a step, until the next such event or the end of the generation.
        expected_s: the time in which the job has done the same work before. It equals `step_s` if
            the pace is normal again.
        age_s: for how long the steps have taken this time already.
        cause: for people, if a slowdown begins. "": the last one continues or ends.
    """

    generation: int
    step: int
    step_s: float
    expected_s: float
    age_s: float
    cause: str = ""


class LinksDoubted(Event, frozen=True):
    """Waits for the network have cost the job as much time as a test of its links would.

    Attributes:
        evidence: for people.
        has_stayed: no test is asked for. The job is no faster after the last one.
    """

    generation: int
    evidence: str = ""
    has_stayed: bool = False


class HealthCheckFailed(Event, frozen=True):
    """A health check has failed, so the slot must not get a rank any more."""

    slot: Slot
    note: str


class HealthRestored(Event, frozen=True):
    """The health check that had excluded the slot passes again."""

    slot: Slot


class HealthNoted(Event, frozen=True):
    """A health check has found something that people should know.

    Attributes:
        name, verdict, text: of the check.
        slot: the local rank that the check is about; None if it is about the node.
        compare_s: the check is about to exclude something, unless it fails on all other nodes
            within this time. 0: the note is only for the journal.
    """

    node: str
    name: str
    verdict: str
    text: str
    slot: int | None = None
    compare_s: float = 0.0


class DistrustCheck(Effect, frozen=True):
    """Let a health check only warn until it passes again, because it fails on all nodes at once."""

    name: str
    nodes: tuple[str, ...]

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return ((node, replace(self, nodes=(node,))) for node in self.nodes)


class NodeTested(Event, frozen=True):
    """The answer of a node to the RunNodeTest with this number."""

    node: str
    number: int
    result: NodeResult


class RunNodeTest(Effect, frozen=True):
    """Let these nodes test their devices and their links, and answer with NodeTested.

    Attributes:
        number: identifies the test. A node gives up an older test that still runs.
        rounds: the pairs of nodes that meet in each round.
        store: (host, port) of the TCPStore at which they meet.
        timeout_s: each node answers within this time.
        busy: nodes whose ranks train meanwhile. Their devices are left alone, so a pair with such
            a node runs its collective on the processors.
    """

    number: int
    rounds: tuple[tuple[tuple[str, str], ...], ...]
    store: tuple[str, int]
    timeout_s: float
    busy: tuple[str, ...] = ()

    @property
    def nodes(self) -> set[str]:
        """All nodes that take part."""
        return {node for pairs in self.rounds for pair in pairs for node in pair}

    def partners(self, node: str) -> list[str | None]:
        """Return the partner of a node in each round; None if it has none in this round."""
        return [
            next((a if b == node else b for a, b in pairs if node in (a, b)), None)
            for pairs in self.rounds
        ]

    def shares(self) -> Iterable[tuple[str, Effect]]:
        """A node gets its own pairs. It also gets the first pair, which says who cleans up, and
        at least one busy node if there is any, which says that the job trains."""
        pair_of = [{node: pair for pair in pairs for node in pair} for pairs in self.rounds]
        busy = set(self.busy)
        for node in sorted(self.nodes):
            rounds = [[pairs[node]] if node in pairs else [] for pairs in pair_of]
            rounds[0] = list(dict.fromkeys([*self.rounds[0][:1], *rounds[0]]))
            share = replace(self, rounds=tuple(map(tuple, rounds)))
            yield node, replace(share, busy=tuple(sorted(share.nodes & busy)) or self.busy[:1])

    def contacts(self) -> Sequence[str]:
        return sorted(self.nodes)


class MoveRanks(Effect, frozen=True):
    """Report that ranks get new processes, or exchange their places. text: a line for people."""

    audience = Audience.LEADER

    text: str


class NameLinks(Effect, frozen=True):
    """Report the result of a search for a slow link that replaces no node. text: for people."""

    audience = Audience.LEADER

    text: str


class JudgeNode(Effect, frozen=True):
    """Report that a node is a suspect, is excluded, or may have ranks again.

    is_needed: it may have ranks only because the job cannot do without it.
    """

    audience = Audience.LEADER

    node: str
    standing: NodeStanding
    evidence: str
    is_needed: bool = False

    @property
    def text(self) -> str:
        """A line for people."""
        what = {
            NodeStanding.SUSPECT: "gives up its ranks",
            NodeStanding.EXCLUDED: "is excluded",
            NodeStanding.READMITTED: "may have ranks again",
        }
        return f"node {self.node} {what[self.standing]}: {self.evidence}"


class ListMachine(Effect, frozen=True):
    """List a machine as excluded in the machine file. For the attributes, see `Machine`."""

    audience = Audience.LEADER

    name: str
    evidence: str
    needs_repair: bool = False


class ClearMachine(Effect, frozen=True):
    """Take a machine off the list of the machine file. with_faults: also forget its faults."""

    audience = Audience.LEADER

    name: str
    with_faults: bool = False


class CountFault(Effect, frozen=True):
    """Add a fault to the record of a machine. others: the machines that have trained with it.

    number: -1 takes the fault back, because it has turned out to be one of the script.
    """

    audience = Audience.LEADER

    name: str
    others: tuple[str, ...]
    number: int = 1


MachineChange = ListMachine | ClearMachine | CountFault


class JoinedMachine(Extra[NodeJoined], frozen=True):
    """The machine on which a node runs.

    Attributes:
        machine: the machine of the node, with its record.
    """

    machine: Machine = Machine()


class DrainEvidence(Extra[DrainRequested], frozen=True):
    """The reason for which a node leaves without a signal.

    Attributes:
        evidence: the health check for which the node leaves; "" if it has another reason.
    """

    evidence: str = ""


class MachineConfig(Extra[Config], frozen=True):
    """The option for the node test.

    Attributes:
        node_test_timeout_s: the time in which a node must end its part of a node test. 0: the job
            tests no nodes.
    """

    node_test_timeout_s: float = 0.0
