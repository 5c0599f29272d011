"""The events that the coordinator receives, and the effects that it asks for.

An event says what an agent has observed, and never what to do. The agents carry out the effects, in
their order. If an effect names a worker that has ended in the meantime, nothing happens, because
the end of the worker is an event of its own. If an event names an older generation, it changes only
what the coordinator knows about this process.
"""

from collections.abc import Iterable

from msgspec import Struct, field
from msgspec.structs import replace

from resilient.core.protocol import installed
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.messages import Audience, FromAgent, FromWorker
from resilient.core.protocol.messages import Effect as Effect
from resilient.core.protocol.messages import Event as Event
from resilient.core.protocol.model import (
    ErrorInfo,
    Fault,
    FaultKind,
    Group,
    Outcome,
    Plan,
    RankStack,
    ResumePoint,
    Slot,
    StateCopy,
    Worker,
    WorkerReport,
    workers_by_node,
)
from resilient.core.protocol.ranks import Spans, check_spans

# ---------------------------------------------------------------- events


class NodeJoined(Event, frozen=True):
    """A node has joined the job, with the workers that run on it.

    Attributes:
        incarnation: the incarnation of the node. If the coordinator knows the node in this
            incarnation already, it ignores the event.
        workers: the workers on the node. There are some if a new leader asks for them, or if a node
            returns after its lease had ended. These workers have kept their state.
        term: the term of the leader for which this report was made.
        durable_step: the newest step on disk that one of the workers has reported.
        managed: one of the workers has reached the train function.
        parallel: see WorkerReady.
        in_memory: see CheckpointsInMemory.
        committed_step: the newest step that a worker of the node has reported, even a dead one.
        serves: the rendezvous runs in the agent of the node.
        rack: the value of its option --rack.
        usual_step_s: see PaceMeasured; 0 if the node has measured none.
        node_rank: the value of its option --node-rank.
    """

    node: str
    num_slots: int
    incarnation: int = 0
    workers: tuple[WorkerReport, ...] = ()
    term: int = 0
    durable_step: int | None = field(default=None, name="persisted_step")
    managed: bool = False
    parallel: Parallel | None = None
    in_memory: tuple[StateCopy, ...] = ()
    committed_step: int = 0
    serves: bool = False
    rack: str = ""
    usual_step_s: float = 0.0
    node_rank: int = 0
    extras: installed.Extras = ()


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
    """The TCPStore listens that OpenStore has asked for. node: the leader, with which it ends."""

    generation: int
    host: str
    port: int
    node: str = ""


class WorkerReady(Event, FromWorker, frozen=True):
    """The worker has reached the train function for the first time.

    Attributes:
        durable_step: the newest step that is complete on disk, if there is one.
        parallel: the meshes that the train function allows; None if it asks for none.
        timeout_s: the longest timeout of the script's process groups so far.
    """

    worker: Worker
    durable_step: int | None = field(default=None, name="persisted_step")
    parallel: Parallel | None = None
    timeout_s: float = 0.0
    extras: installed.Extras = ()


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
    has_own_checkpoints: the train function loads a checkpoint of its framework if it begins again.
    """

    worker: Worker
    generation: int
    set_up_s: float | None = None
    timeout_s: float = 0.0
    has_own_checkpoints: bool = False
    extras: installed.Extras = ()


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


class ScriptStepped(Event, FromWorker, frozen=True):
    """Rank 0 of an unmodified script has made its first optimizer step. Only the report needs this.

    Attributes:
        restored_steps: the steps that its optimizer had counted before. 0: it has not been loaded,
            or counts no steps.
        checkpoint_age_s: how long ago the file was written that it has resumed from, or None.
    """

    worker: Worker
    restored_steps: int = 0
    checkpoint_age_s: float | None = None


class SizeFixed(Event, FromWorker, frozen=True):
    """The worker has found that the script works only with the size and the mesh of its generation.
    A node reports this for only one of its workers.

    why: the reason and the advice, for people. It is "" if the user has allowed no other size.
    """

    worker: Worker
    generation: int
    why: str = ""


class ReturnedEarly(Event, FromWorker, frozen=True):
    """The train function has returned without `job.protect`. The worker may still wait for a vote.
    A node reports this for only one of its workers."""

    worker: Worker
    generation: int


class WorkerInterrupted(Event, FromWorker, frozen=True):
    """The worker has left its train function because of an abort, and waits.

    Attributes:
        step: number of committed steps.
    """

    worker: Worker
    generation: int
    step: int
    state_copies: tuple[StateCopy, ...]
    durable_step: int | None = field(default=None, name="persisted_step")


class WorkerFailed(Event, FromWorker, frozen=True):
    """The train function raised an exception before the worker had noticed any abort.

    The worker waits. If it can no longer use its device, it ends.

    Attributes:
        in_collective: the innermost frames are those of a collective.
    """

    worker: Worker
    generation: int
    step: int
    error: ErrorInfo
    in_collective: bool
    state_copies: tuple[StateCopy, ...]
    durable_step: int | None = field(default=None, name="persisted_step")

    @property
    def kind(self) -> FaultKind:
        """The kind of fault that this is."""
        if (finding := self.error.finding) is not None:
            return finding.kind
        if self.error.ends_process:
            return FaultKind.DEVICE
        return FaultKind.COLLECTIVE if self.in_collective else FaultKind.RAISED


class WorkerFinished(Event, FromWorker, frozen=True):
    """The train function has returned, and the worker waits for the other ranks."""

    worker: Worker
    generation: int
    step: int
    state_copies: tuple[StateCopy, ...]
    durable_step: int | None = field(default=None, name="persisted_step")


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
        in_abort: it has crashed, or has given its device up, while its generation was aborted.
        with_zygote: the death of its zygote has ended it.
    """

    worker: Worker
    status: int
    step: int = 0
    durable_step: int | None = field(default=None, name="persisted_step")
    age_s: float | None = None
    note: str = ""
    error: ErrorInfo | None = None
    optimizer_steps: int | None = None
    place: str = ""
    in_section: bool = False
    in_abort: bool = False
    extras: installed.Extras = ()
    with_zygote: bool = False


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
        stopped: the workers that a signal has stopped for the learned time, in their preamble or
            in an unmodified script.
    """

    is_advice = True

    generation: int
    waiting: tuple[Worker, ...]
    step: int = 0
    age_s: float = 0.0
    debugged: tuple[Worker, ...] = ()
    stopped: tuple[Worker, ...] = ()


class StacksRead(Event, frozen=True):
    """The answer of a node to DumpStacks. It comes before its ranks leave the generation."""

    generation: int
    stacks: tuple[RankStack, ...]


class NodesSilent(Event, frozen=True):
    """The agents of these nodes have missed the pings of another one. The journal leaves this event
    out."""

    nodes: tuple[str, ...]


class PaceMeasured(Event, frozen=True):
    """The usual time of a step is now about this long."""

    is_advice = True

    usual_step_s: float


class RoomForSpares(Event, frozen=True):
    """The memory of a node has room for its spares again, or has none. At first, it has room."""

    node: str
    has_room: bool


class Warned(Event, frozen=True):
    """A process of the job has given a warning. It is only written to the journal.

    is_logged: the process has logged it, so the leader need not print it.
    """

    kind: str
    text: str
    is_logged: bool = False


class DrainRequested(Event, FromWorker, frozen=True):
    """The job or a node was asked to stop after the current step, by a signal or by a notice.

    Attributes:
        signum: the signal. 0: the script has called `job.stop()`.
        force: the request came twice, so everything is killed at once.
        node: the node that was asked. If another node stays, it leaves alone. "": the whole job
            ends.
        spent_s: the part of the grace period that is over, for example because the script has had
            it to react to the signal. It is negative if a notice gives more time than this period.
        reason: the cause in words, if the node only acts as after this signal.
    """

    signum: int
    force: bool = False
    node: str = ""
    spent_s: float = 0.0
    extras: installed.Extras = ()
    reason: str = ""


class SignalHeld(Event, frozen=True):
    """This node has got a signal to which its script reacts. The script would stop the whole job,
    so it hears of the signal only if the other nodes get one, too; see NotifyScripts."""

    node: str


class StateKept(Event, FromWorker, frozen=True):
    """The answer to KeepState, with all copies that the worker has now."""

    worker: Worker
    generation: int
    state_copies: tuple[StateCopy, ...]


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


# ---------------------------------------------------------------- effects


class WorkerOrder(Effect, frozen=True):
    """Base class of the effects that concern one worker."""

    needs_lease = True

    worker: Worker

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return [(self.worker.node, self)]


class HandOver(Struct, frozen=True):
    """The state that the workers of leaving nodes give to other workers between two generations.

    Attributes:
        generation: the one that has ended.
        number: differs between two hand-overs of a worker after that generation.
        store: (host, port) of the TCPStore at which each pair meets.
        resume_point: names the version of the state.
        has_shards: False: the others lack only the small state of the ranks.
        timeout_s: the workers give up after this time.
    """

    generation: int
    number: int
    store: tuple[str, int]
    resume_point: ResumePoint
    has_shards: bool
    timeout_s: float


class GiveState(WorkerOrder, FromAgent, frozen=True):
    """Let this waiting worker send its state to the one that names it in KeepState."""

    hand_over: HandOver = field(name="bequest")


class KeepState(WorkerOrder, FromAgent, frozen=True):
    """Let this waiting worker receive the state of others, and keep it in host memory until the
    next restore. It answers with StateKept, also after a failure.

    Attributes:
        donors: the numbers of the workers that give it.
        num_on_node: the number of donors whose state goes to this node.
    """

    hand_over: HandOver = field(name="bequest")
    donors: tuple[int, ...]
    num_on_node: int


class NotifyScripts(Effect, frozen=True):
    """Let these nodes pass on the signal of their SignalHeld, because the whole job has got it."""

    nodes: tuple[str, ...]

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return [(node, NotifyScripts((node,))) for node in self.nodes]


class OpenStore(Effect, frozen=True):
    """Open a new TCPStore for that generation, and answer with StoreOpened."""

    audience = Audience.LEADER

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
    """

    slot: Slot | None
    restart_count: int = 0
    extras: installed.Extras = ()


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


class ReportWaits(Effect, frozen=True):
    """Report soon if these workers wait in their set-up, because a rank has left the others."""

    generation: int
    workers: tuple[Worker, ...]

    def shares(self) -> Iterable[tuple[str, Effect]]:
        return _shares_by_workers(self)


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

    audience = Audience.LEADER

    slot: Slot
    reason: str
    is_proven: bool = False

    @property
    def text(self) -> str:
        """A line for people."""
        node, local_rank = self.slot
        return f"on node {node}, local rank {local_rank} is left out: {self.reason}"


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


class Finish(Effect, frozen=True):
    """End the job, because all processes have ended, or wait for a further job.

    Attributes:
        goes_on: the agents continue with another job, so the rendezvous must stay.
    """

    outcome: Outcome
    root_cause: Fault | None
    reason: str
    goes_on: bool = False
    extras: installed.Extras = ()


def _shares_by_workers(
    effect: AbortGeneration | PauseGeneration | ReportWaits | DumpStacks | Close | Stop,
) -> Iterable[tuple[str, Effect]]:
    by_node = workers_by_node(effect.workers)
    return [(node, replace(effect, workers=workers)) for node, workers in by_node.items()]
