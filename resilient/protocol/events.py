"""The events that the coordinator receives, and the effects that it asks for.

An event says what an agent has observed, and never what to do. The agents carry out the effects, in
their order. If an effect names a worker that has ended in the meantime, nothing happens, because
the end of the worker is an event of its own. If an event names an older generation, it changes only
what the coordinator knows about this process.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from resilient.protocol.activity import ServiceUse
from resilient.protocol.anomalies import Poison, StepSpans, describe_steps
from resilient.protocol.mesh.parallel import Parallel
from resilient.protocol.messages import Delivery, FromAgent, FromWorker
from resilient.protocol.messages import Effect as Effect
from resilient.protocol.messages import Event as Event
from resilient.protocol.model import (
    ErrorInfo,
    Fault,
    FaultKind,
    Group,
    Machine,
    NodeResult,
    NodeStanding,
    Outcome,
    Plan,
    RankStack,
    Remedy,
    Slot,
    StateCopy,
    Training,
    Update,
    WaitKind,
    Worker,
    WorkerReport,
    workers_by_node,
)
from resilient.protocol.ranks import Spans, check_spans

# ---------------------------------------------------------------- events


class NodeJoined(Event, frozen=True):
    """A node has joined the job, with the workers that run on it.

    Attributes:
        incarnation: the incarnation of the node. If the coordinator knows the node in this
            incarnation already, it ignores the event.
        workers: the workers on the node. There are some if a new leader asks for them, or if a node
            returns after its lease had ended. These workers have kept their state.
        term: the term of the leader for which this report was made.
        persisted_step: the newest step on disk that one of the workers has reported.
        managed: one of the workers has reached the train function.
        parallel: see WorkerReady.
        in_memory: see CheckpointsInMemory.
        committed_step: the newest step that a worker of the node has reported, even a dead one.
        machine: the machine of the node, with its record.
        serves: the rendezvous runs in the agent of the node.
        rack: the value of its option --rack.
        code: see WorkerReady.
        usual_step_s: see PaceMeasured; 0 if the node has measured none.
        node_rank: the value of its option --node-rank.
    """

    node: str
    num_slots: int
    incarnation: int = 0
    workers: tuple[WorkerReport, ...] = ()
    term: int = 0
    persisted_step: int | None = None
    managed: bool = False
    parallel: Parallel | None = None
    in_memory: tuple[StateCopy, ...] = ()
    committed_step: int = 0
    machine: Machine = Machine()
    serves: bool = False
    rack: str = ""
    code: str = ""
    usual_step_s: float = 0.0
    node_rank: int = 0


class NodeLeft(Event, frozen=True):
    """A node has left the job.

    Attributes:
        certain: True if all processes of the node are known to be gone, because its agent said so
            or reset its connections. False if only its lease has ended: the node may be cut off
            from the rendezvous, and its ranks may still train.
    """

    node: str
    note: str = ""
    incarnation: int = 0
    certain: bool = True


class StoreOpened(Event, frozen=True):
    """The TCPStore listens that OpenStore has asked for."""

    generation: int
    host: str
    port: int


class WorkerReady(Event, FromWorker, frozen=True):
    """The worker has reached the train function for the first time.

    Attributes:
        persisted_step: the newest step that is complete on disk, if there is one.
        parallel: the meshes that the train function allows; None if it asks for none.
        timeout_s: the longest timeout of the script's process groups so far.
        code: the digest of its code version; "" if it has none.
    """

    worker: Worker
    persisted_step: int | None = None
    parallel: Parallel | None = None
    timeout_s: float = 0.0
    code: str = ""


class WorkerJoined(Event, FromWorker, frozen=True):
    """The worker has created the process groups of the generation.

    has_device: it trains on a device of its own, such as a GPU.
    """

    worker: Worker
    generation: int
    has_device: bool = False


class WorkerRestored(Event, FromWorker, frozen=True):
    """The worker has the state of the resume point, and begins to train.

    set_up_s: the time from the call of the train function to `job.protect`. Only rank 0 reports it,
    so that the events of the other ranks are equal and can be merged.
    timeout_s: see `WorkerReady`.
    inherited: the skipped steps in the checkpoint of an earlier start. Only rank 0 reports them.
    has_own_checkpoints: the train function loads a checkpoint of its framework if it begins again.
    """

    worker: Worker
    generation: int
    set_up_s: float | None = None
    timeout_s: float = 0.0
    inherited: StepSpans = ()
    has_own_checkpoints: bool = False


class WorkerStepped(Event, FromWorker, frozen=True):
    """The worker has committed its first step of the generation, or `ResumePoint.report_step`. A
    node reports this for only one of its workers.

    step: number of committed steps.
    state_bytes: the size of the tensors in the state of this rank.
    """

    worker: Worker
    generation: int
    step: int
    state_bytes: int = 0


class SizeFixed(Event, FromWorker, frozen=True):
    """The worker has found that the script works only with the size and the mesh of its generation.
    A node reports this for only one of its workers.

    why: the reason and the advice, for people. It is "" if the user has allowed no other size.
    """

    worker: Worker
    generation: int
    why: str = ""


class WorkerInterrupted(Event, FromWorker, frozen=True):
    """The worker has left its train function because of an abort, and waits.

    Attributes:
        step: number of committed steps.
        is_open: the body of the loop may have had more code to run for the last of them.
    """

    worker: Worker
    generation: int
    step: int
    state_copies: tuple[StateCopy, ...]
    persisted_step: int | None = None
    is_open: bool = False

    @property
    def finished_step(self) -> int | None:
        """The number of steps whose code the worker has run to its end."""
        return self.step - self.is_open


class WorkerFailed(Event, FromWorker, frozen=True):
    """The train function raised an exception before the worker had noticed any abort.

    The worker waits. If it can no longer use its device, it ends.

    Attributes:
        in_collective: the innermost frames are those of a collective.
        is_open: see `WorkerInterrupted`.
    """

    worker: Worker
    generation: int
    step: int
    error: ErrorInfo
    in_collective: bool
    state_copies: tuple[StateCopy, ...]
    persisted_step: int | None = None
    is_open: bool = False

    @property
    def finished_step(self) -> int | None:
        """See `WorkerInterrupted`. If the process ends, its `WorkerExited` tells."""
        return None if self.error.ends_process else self.step - self.is_open

    @property
    def kind(self) -> FaultKind:
        """The kind of fault that this is."""
        if self.error.mismatch is not None:
            return FaultKind.CORRUPTED
        if self.error.finding is not None:
            return FaultKind.ANOMALY
        if self.error.ends_process:
            return FaultKind.DEVICE
        return FaultKind.COLLECTIVE if self.in_collective else FaultKind.RAISED


class WorkerFinished(Event, FromWorker, frozen=True):
    """The train function has returned, and the worker waits for the other ranks."""

    worker: Worker
    generation: int
    step: int
    state_copies: tuple[StateCopy, ...]
    persisted_step: int | None = None

    @property
    def finished_step(self) -> int | None:
        return self.step


class WorkerExited(Event, frozen=True):
    """The process has ended.

    Attributes:
        status: the exit code, or minus the number of the signal.
        step: number of committed steps, which the agent reads from the shared-memory page of the
            worker.
        age_s: how long ago an injected fault began, or None. See `WorkersHung`.
        optimizer_steps: number of optimizer steps of an unmodified script, for the report; None for
            a managed script.
        place: the line of the user's code at which a signal such as SIGSEGV has ended the process,
            as "file:line in function"; "" if it is not known.
        in_section: it was in a section.
        finished_step: see `WorkerInterrupted`. None: it is not known.
        in_rehearsal: it was in a rehearsal.
        in_abort: it has crashed, or has given its device up, while its generation was aborted.
    """

    worker: Worker
    status: int
    step: int = 0
    persisted_step: int | None = None
    age_s: float | None = None
    note: str = ""
    error: ErrorInfo | None = None
    optimizer_steps: int | None = None
    place: str = ""
    in_section: bool = False
    in_rehearsal: bool = False
    in_abort: bool = False
    finished_step: int | None = None


class TrainingAsked(Event, FromWorker, frozen=True):
    """The script of a worker has reached a training that this job does not run.

    Attributes:
        number: the number of the next training, or of an earlier one whose result is missing.
        why: the reason why the process lacks this result.
    """

    worker: Worker
    number: int
    why: str = ""


class CheckpointsInMemory(Event, frozen=True):
    """The complete checkpoints in the memory of a node.

    The node reports them before it reports that a worker has left its generation or has ended.
    While its ranks do not train, it reports every change, because a peer checkpoint may still
    arrive.
    """

    node: str
    state_copies: tuple[StateCopy, ...]


class WorkersHung(Event, frozen=True):
    """Workers have made no progress during the hang timeout.

    Attributes:
        workers: the workers without progress. The first one is the most likely cause.
        age_s: how long ago the first of them stopped. An event never has a time, because the
            clock of its node cannot be compared with that of the leader.
        stopped: those of them that the kernel has stopped. They cannot leave the generation.
    """

    generation: int
    workers: tuple[Worker, ...]
    step: int
    age_s: float
    note: str = ""
    stopped: tuple[Worker, ...] = ()


class WorkersStill(Event, frozen=True):
    """Workers stand still, which need not be a fault. The node repeats this while it is true.

    Attributes:
        waiting: the ranks of the node, if each has been in one wait for the learned time.
        step, age_s: their lowest step, and the shortest of their waits.
        debugged: the workers that are in a debugger.
        stopped: the workers that a signal has stopped in their preamble for the learned time.
    """

    is_advice = True

    generation: int
    waiting: tuple[Worker, ...]
    step: int = 0
    age_s: float = 0.0
    debugged: tuple[Worker, ...] = ()
    stopped: tuple[Worker, ...] = ()


class ServiceAwaited(Event, frozen=True):
    """A rank has waited for a service, and its step takes long. The node repeats this until
    ExcuseRanks answers it."""

    is_advice = True

    generation: int


class ServicesUsed(Event, frozen=True):
    """The sums of `job.wait` on one node, by name. They are only written to the journal.

    source: identifies the agent. The event takes the place of the earlier ones from this source.
    """

    is_advice = True

    source: str
    uses: tuple[tuple[str, ServiceUse], ...]


class StacksRead(Event, frozen=True):
    """The answer of a node to DumpStacks. It comes before its ranks leave the generation."""

    generation: int
    stacks: tuple[RankStack, ...]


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


class NodesSilent(Event, frozen=True):
    """The agents of these nodes have missed the pings of another one. The journal leaves this event
    out."""

    nodes: tuple[str, ...]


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


class PaceMeasured(Event, frozen=True):
    """The usual time of a step is now about this long."""

    is_advice = True

    usual_step_s: float


class RoomForSpares(Event, frozen=True):
    """The memory of a node has room for its spares again, or has none. At first, it has room."""

    node: str
    has_room: bool


class HealthCheckFailed(Event, frozen=True):
    """A health check has failed, so the slot must not get a rank any more."""

    slot: Slot
    note: str


class HealthRestored(Event, frozen=True):
    """The health check that had excluded the slot passes again."""

    slot: Slot


class Warned(Event, frozen=True):
    """A process of the job has given a warning. It is only written to the journal.

    is_logged: the process has logged it, so the leader need not print it.
    """

    kind: str
    text: str
    is_logged: bool = False


class HealthNoted(Event, frozen=True):
    """A health check has found something that people should know. It is only written to the
    journal.

    Attributes:
        name, verdict, text: of the check.
        slot: the local rank that the check is about; None if it is about the node.
    """

    node: str
    name: str
    verdict: str
    text: str
    slot: int | None = None


class NodeTested(Event, frozen=True):
    """The answer of a node to the RunNodeTest with this number."""

    node: str
    number: int
    result: NodeResult


class Persisted(Event, FromWorker, frozen=True):
    """The answer to Persist and to ScanCheckpoints.

    Attributes:
        step: the newest step that is complete on disk. None if there is none, or if the worker has
            not written the first shard.
        note: why the write or the look has failed; "" if it has not.
        attempt: the value in the Persist that this event answers; 0 after ScanCheckpoints.
        poison: the write has failed because of this, so no further attempt with this copy helps.
        outage: the look has failed because of this; see `ErrorInfo`.
    """

    worker: Worker
    step: int | None
    note: str = ""
    attempt: int = 0
    poison: Poison | None = None
    outage: str = ""


class DrainRequested(Event, FromWorker, frozen=True):
    """The job or a node was asked to stop after the current step, by a signal or by a notice.

    Attributes:
        signum: the signal. 0: the script has called `job.stop()`.
        force: the request came twice, so everything is killed at once.
        node: the node that was asked. If the other nodes are enough, it leaves alone. "": the whole
            job ends.
        spent_s: the part of the grace period that the script has had to react to the signal.
        evidence: the health check for which the node leaves; "" if it has another reason.
    """

    signum: int
    force: bool = False
    node: str = ""
    spent_s: float = 0.0
    evidence: str = ""


class ReleaseRequested(Event, frozen=True):
    """`resilient drain` asks that a node leaves, if the job can continue without it. The event
    comes again until AnswerRelease answers it.

    Attributes:
        name: the name of the node, or of its machine.
        asker: the node on which the command waits.
        command: a random number, which tells the repeats of one command from a new command.
    """

    is_advice = True

    name: str
    asker: str
    command: int


class UpdateRequested(Event, frozen=True):
    """`resilient update` asks for this update, whose revision is the newest one that its node
    knows. The event comes again until a later revision is announced."""

    is_advice = True

    update: Update


class CodeObtained(Event, frozen=True):
    """A node has the code of the update with this token. problem: why it has not, for people."""

    node: str
    token: int
    problem: str = ""


class OrdersDelayed(Event, frozen=True):
    """The last decisions have been written to the rendezvous, but this took so long."""

    delay_s: float


class TimePassed(Event, frozen=True):
    """A time at which the decision asked to be woken has come."""

    is_advice = True


MemberEvent = WorkerJoined | WorkerRestored | WorkerStepped | WorkerInterrupted | WorkerFinished


class Alike(Event, frozen=True):
    """The same event of many ranks of one generation.

    In a world of 8,000 ranks, each phase of a recovery brings 8,000 equal events. To handle them
    one by one would take seconds. So the leader merges events that differ only in the worker, and
    in the copies of the state.

    Attributes:
        event: the event of the first of these ranks.
        ranks: the ranks in the generation of the event.
        groups: the copies that these ranks have reported. None: each has those of `event`.
    """

    event: MemberEvent
    ranks: Spans
    groups: tuple[Group, ...] | None = None

    def __post_init__(self) -> None:
        check_spans(self.ranks)
        check_spans(tuple(ranks for ranks, _ in self.groups or ()))


ENDS_WAIT: dict[WaitKind, type[Event]] = {
    WaitKind.NODES: NodeJoined,
    WaitKind.LAST_CALL: NodeJoined,
    WaitKind.NEWER_STEP: NodeJoined,
    WaitKind.ORPHANS: NodeJoined,
    WaitKind.NODE_TEST: NodeTested,
    WaitKind.NETWORK: TimePassed,
    WaitKind.OUTAGE: TimePassed,
    WaitKind.NEXT_START: TimePassed,
    WaitKind.WORKERS: WorkerReady,
    WaitKind.READERS: WorkerReady,
    WaitKind.RETURNED: WorkerInterrupted,
    WaitKind.SCAN: Persisted,
    WaitKind.STORE: StoreOpened,
    WaitKind.RESTORE: WorkerRestored,
    WaitKind.SCALE_UP: TimePassed,
    WaitKind.NEXT_TEST: NodeTested,
    WaitKind.PAUSE: WorkerInterrupted,
    WaitKind.PROBATION: WorkerStepped,
    WaitKind.SAME_FAULT: WorkerFailed,
    WaitKind.LEAVE: WorkerInterrupted,
    WaitKind.LAST_SOURCE: WorkerInterrupted,
    WaitKind.LAST_WRITE: Persisted,
    WaitKind.EXIT: WorkerExited,
    WaitKind.KILL: WorkerExited,
}
"""The event that normally ends each wait. A fault or the time limit may end the wait instead."""

# ---------------------------------------------------------------- effects


class WorkerOrder(Effect, frozen=True):
    """Base class of the effects that concern one worker."""

    needs_lease = True

    worker: Worker

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return [(self.worker.node, self)]


class OpenStore(Effect, frozen=True):
    """Open a new TCPStore for that generation, and answer with StoreOpened."""

    delivery = Delivery.LEADER

    generation: int


class AnnouncePlan(Effect, frozen=True):
    """Tell the nodes the intended first plan, before its workers are started.

    An unmodified script trains with this plan. A script with a train function waits for
    PublishPlan.
    """

    plan: Plan

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return [(node, self) for node in self.plan.nodes]


class StartWorker(WorkerOrder, frozen=True):
    """Start a process.

    Attributes:
        slot: the worker gets the environment of the rank that this slot has in the newest plan,
            if it has one. None for a spare, which has no RANK in its environment.
        code: the digest of its code version. "": it runs the files of its node.
    """

    slot: Slot | None
    restart_count: int = 0
    code: str = ""


class PublishPlan(Effect, frozen=True):
    """Write the plan to the rendezvous, so that all nodes see it and enter its generation."""

    plan: Plan


class AbortGeneration(Effect, frozen=True):
    """Let these workers abort their process groups and leave the generation."""

    generation: int
    workers: tuple[Worker, ...]
    reason: str

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return _shares_by_workers(self)


class PauseGeneration(Effect, frozen=True):
    """Let these workers leave the generation at the next point at which an abort loses no step."""

    generation: int
    workers: tuple[Worker, ...]

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return _shares_by_workers(self)


class ExcuseRanks(Effect, frozen=True):
    """Let all nodes count the time without progress from now, because a service has taken it."""

    delivery = Delivery.SIGNAL

    generation: int


class DumpStacks(Effect, frozen=True):
    """Write the stacks of these workers to the log directory, and answer with StacksRead. The
    effects that follow have to wait for it, because an abort changes the stacks."""

    workers: tuple[Worker, ...]

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return _shares_by_workers(self)


class TerminateWorker(WorkerOrder, frozen=True):
    """Send SIGTERM or another signal to the worker. KillWorker follows when the grace period is
    over."""

    signum: int = 15


class KillWorker(WorkerOrder, frozen=True):
    """Send SIGKILL to the worker and to everything that it has started.

    Attributes:
        after_s: wait this long, because the worker is about to end by itself.
    """

    reason: str
    after_s: float = 0.0


class ExcludeSlot(Effect, frozen=True):
    """Report that the slot gets no rank any more.

    is_proven: a comparison with other devices has shown that this one is broken.
    """

    delivery = Delivery.LEADER

    slot: Slot
    reason: str
    is_proven: bool = False

    @property
    def text(self) -> str:
        """A line for people."""
        node, local_rank = self.slot
        return f"on node {node}, local rank {local_rank} is left out: {self.reason}"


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
        """A node gets its own pairs. It also gets the very first pair, which says who cleans up, and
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

    delivery = Delivery.LEADER

    text: str


class NameLinks(Effect, frozen=True):
    """Report the result of a search for a slow link that replaces no node. text: for people."""

    delivery = Delivery.LEADER

    text: str


class SkipSteps(Effect, frozen=True):
    """Report that the job leaves out the batches of these steps from its next plan on."""

    delivery = Delivery.LEADER

    steps: StepSpans
    reason: str

    @property
    def text(self) -> str:
        """A line for people."""
        return f"the job skips {describe_steps(self.steps)}: {self.reason}"


class JudgeNode(Effect, frozen=True):
    """Report that a node is a suspect, is excluded, or may have ranks again.

    is_needed: it may have ranks only because the job cannot do without it.
    """

    delivery = Delivery.LEADER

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

    delivery = Delivery.LEADER

    name: str
    evidence: str
    needs_repair: bool = False


class ClearMachine(Effect, frozen=True):
    """Take a machine off the list of the machine file. with_faults: also forget its faults."""

    delivery = Delivery.LEADER

    name: str
    with_faults: bool = False


class CountFault(Effect, frozen=True):
    """Add a fault to the record of a machine. others: the machines that have trained with it.

    number: -1 takes the fault back, because it has turned out to be one of the script.
    """

    delivery = Delivery.LEADER

    name: str
    others: tuple[str, ...]
    number: int = 1


MachineChange = ListMachine | ClearMachine | CountFault


class Persist(WorkerOrder, FromAgent, frozen=True):
    """Let this worker write its copy of a step to the checkpoint directory, and answer with
    Persisted.

    Attributes:
        copies: one copy for each shard that the worker writes, all of the same version. Without
            any, it only writes the small state of the ranks of its node.
        attempt: only shards of the same attempt are combined into a checkpoint.
    """

    step: int
    copies: tuple[StateCopy, ...]
    attempt: int = 0

    @property
    def shards(self) -> tuple[int, ...]:
        return tuple(its.shard for its in self.copies)


class ScanCheckpoints(WorkerOrder, FromAgent, frozen=True):
    """Let this waiting worker find the newest step that is complete on disk, and answer with
    Persisted. The checkpoints of the damaged steps do not count, nor those after `last_step`."""

    damaged_steps: tuple[int, ...] = ()
    last_step: int | None = None


class Close(Effect, frozen=True):
    """Tell these workers that every rank has finished, so that their `main()` returns.

    The outcome and its reason are for a later leader.
    """

    workers: tuple[Worker, ...]
    outcome: Outcome = Outcome.DONE
    reason: str = "every rank has finished"

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return _shares_by_workers(self)


class Stop(Effect, frozen=True):
    """Tell these workers that the job has failed or was asked to stop. The worker whose train
    function raised raises this error again out of `main()`, and the others exit.

    signum: that of the request to stop, or None. It is for a later leader.
    """

    workers: tuple[Worker, ...]
    outcome: Outcome
    reason: str
    signum: int | None = None

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return _shares_by_workers(self)


class Release(Effect, frozen=True):
    """Let this node kill its workers and leave the job. The job continues without it.

    by_command: `resilient drain` has asked for it, and no signal.
    """

    node: str
    reason: str
    by_command: bool = False

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return [(self.node, self)]


class AnswerRelease(Effect, frozen=True):
    """Answer the ReleaseRequested with the same values.

    refusal: why no node leaves, as a line for people; "" if the node is released.
    """

    name: str
    asker: str
    command: int
    refusal: str = ""

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return [(self.asker, self)]


class AnnounceUpdate(Effect, frozen=True):
    """Tell all nodes and all later leaders this revision of an update."""

    delivery = Delivery.ANNOUNCEMENT

    update: Update

    def contacts(self) -> Sequence[str]:
        return [self.update.holder]


class Finish(Effect, frozen=True):
    """End the job, because all processes have ended, or wait for the next training.

    Attributes:
        next_training: the agents go on with this job. None: they end.
    """

    outcome: Outcome
    root_cause: Fault | None
    reason: str
    next_training: Training | None = None


def _shares_by_workers(
    effect: AbortGeneration | PauseGeneration | DumpStacks | Close | Stop,
) -> Iterable[tuple[str, Effect]]:
    by_node = workers_by_node(effect.workers)
    return [(node, replace(effect, workers=workers)) for node, workers in by_node.items()]
