"""The state of the coordinator, divided by the lifetime of its parts.

    Durable           lasts as long as the job. It is all that a new leader inherits.
    TermState         lasts as long as the leader.
    GenerationState   lasts from one plan to the next.
    RecoveryState     lasts from the first fault of a generation to the next plan.
    Ending            exists from the moment at which the outcome of the job is decided.

A part begins anew as a whole, so a new field needs no code that resets or archives it. All times
are in seconds of the leader's monotonic clock.

A policy (policy.py) keeps its own state in the same way. It defines a subclass of the `...Part`
with the right lifetime, reads it as `state[Class]`, and changes it with `DecisionDraft.update`.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from math import inf
from typing import Any, NamedTuple, cast

from msgspec import Struct, field
from msgspec.structs import replace

from resilient.core.protocol.events import AnswerRelease, Effect
from resilient.core.protocol.footprint import Footprint
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import (
    Config,
    Fault,
    Group,
    Outcome,
    Phase,
    Plan,
    RankStack,
    Slot,
    StateCopy,
    Status,
    Symptom,
    Version,
    Wait,
    Worker,
    stop_reason,
)
from resilient.core.protocol.ranks import Ranks, from_ranks, has, iterate
from resilient.core.protocol.resume_point import only_ranks
from resilient_run.core.decisions import installed
from resilient_run.core.decisions.records import NodeRecords
from resilient_run.core.decisions.roster import Roster, WorkerState


def shows_checkpoint(copies: Collection[StateCopy]) -> bool:
    """Return whether these copies in memory show that the job has had a whole checkpoint. Shards of
    a single step do not, because a fault may have interrupted the first checkpoint."""
    return any(copy.num_shards == 1 for copy in copies) or len({copy.step for copy in copies}) > 1


class Sizes(Struct, frozen=True, omit_defaults=True):
    """What the job has learned about its size; see faults/sizes.py. 0 stands for nothing.

    Attributes:
        trained_ranks, trained_nodes: the size of the last generation that has made a step.
        min_ranks, max_nodes: the script has failed just beyond these limits.
        errors: the symptoms that have come on the trained size, so no other size is to blame.
        killed_ranks: the smaller size on which SIGKILL has ended an attempt since the last step.
        given: `min_world_size` and `replace` as they were before `min_ranks` was set.
    """

    trained_ranks: int = 0
    trained_nodes: int = 0
    min_ranks: int = 0
    max_nodes: int = 0
    errors: frozenset[Symptom] = frozenset()
    killed_ranks: int = 0
    given: tuple[int | None, bool] | None = None

    def limit(self, config: Config) -> Config:
        """Return the options with these limits. Dead ranks are replaced if the job needs them."""
        if self.min_ranks:
            config = replace(config, min_world_size=self.min_ranks, replace=True)
        return replace(config, max_nodes=self.max_nodes) if self.max_nodes else config


class Durable(Struct, frozen=True, kw_only=True):
    """The facts about a job that no node could report again. They are published with each plan.

    They contain no points in time, because each node has its own clock.

    Attributes:
        nodes: number of slots of each node.
        incarnations: the incarnation of each node. Nodes that have left keep their last one.
        records: what the job has found out and decided about each node.
        answers: the newest ones to `resilient drain`. A request may be repeated after its answer.
        serving_node: the node whose agent serves the rendezvous; "" if none does.
        racks: the rack of each node that has named one. Nodes that have left keep theirs.
        node_ranks: the --node-rank of each node, unless it is 0. The first ranks follow it.
        num_asked_ranks: the number of slots of the `config.min_nodes` smallest nodes with which the
            job began, including excluded slots. With a mesh, it is at most the size of the first
            mesh.
        next_number: the number of the next worker that starts.
        managed: a worker has reached `@resilient.train`. So the script has a train function.
        can_have_spares: False if a spare has ended with NEEDS_RANK.
        num_restarts: number of restarts before any worker reached a train function.
        num_free_restarts: those that do not count, because progress has followed them, or because a
            policy has excused them.
        last_optimizer_steps: those that an unmodified script has made before its last restart.
        usual_step_s: the measured time of a step, from which some limits are derived; None before
            it is known.
        footprint: the device and the size of a rank, from which these limits are derived, too.
        script_timeout_s: the longest timeout of the script's process groups that is known.
        committed_step: the newest step that any worker is known to have committed.
        durable_step: the newest step that is known to be complete on disk.
        doubted_step: the newest checkpoint that a rank could not use, or that a return may have
            given up; 0 if there was none. Workers and agents still remember it. So up to this step,
            only a new look at the disk counts.
        has_own_checkpoints: see `WorkerRestored`.
        is_young: the job has begun at step 0, and is not known to have had a memory checkpoint.
        in_memory: the complete checkpoints in the memory of each node.
        resumed_from: the generation and the version of each resume point so far. All later versions
            of older generations were given up. Entries that rule out nothing more are removed. So
            the first entry has the step from which this start has begun.
        distrusted_generation: the newest generation whose state may be wrong, or -1. Of the copies
            that it and the older ones have made, only the checkpoints count.
        keeps_size: all further plans have the size and the mesh of this one; see `SizeFixed`.
        sizes: those on which the script has trained and failed.
        rereading_way: the largest `Rereading.way` since the last committed step.
        errors_seen: (step, class, frame) of errors that were a root cause, since this step was last
            reached. For a hang it is (step, "hang", where it began), and for a crash it is (step,
            the exit status, the line of the script). Each also adds (step, "any fault", its node).
        deaths: number of deaths of each slot since the last committed step.
        num_without_progress: number of attempts in a row without progress; see faults/progress.py.
        repeated_step: the highest step below `committed_step` at which an attempt has ended.
            A new step resets it.
        num_total_losses: how often all ranks were lost with their nodes since the job has advanced.
    """

    nodes: Mapping[str, int] = {}
    incarnations: Mapping[str, int] = {}
    records: NodeRecords = NodeRecords()
    answers: tuple[AnswerRelease, ...] = ()
    serving_node: str = ""
    racks: Mapping[str, str] = {}
    node_ranks: Mapping[str, int] = {}
    num_asked_ranks: int = 1
    next_number: int = 0
    managed: bool = False
    can_have_spares: bool = True
    num_restarts: int = 0
    num_free_restarts: int = 0
    last_optimizer_steps: int = 0
    usual_step_s: float | None = None
    footprint: Footprint = Footprint()
    script_timeout_s: float = 0.0
    committed_step: int = 0
    durable_step: int | None = field(default=None, name="persisted_step")
    doubted_step: int = 0
    is_young: bool = False
    has_own_checkpoints: bool = False
    in_memory: Mapping[str, tuple[StateCopy, ...]] = {}
    resumed_from: tuple[tuple[int, Version], ...] = ()
    distrusted_generation: int = -1
    keeps_size: bool = False
    sizes: Sizes = Sizes()
    rereading_way: int = 0
    errors_seen: frozenset[Symptom] = frozenset()
    deaths: Mapping[Slot, int] = {}
    num_without_progress: int = 0
    repeated_step: int = 0
    num_total_losses: int = 0
    extras: installed.Extras = ()


class TermState(Struct, frozen=True):
    """The knowledge of the policies that a new leader does not inherit."""

    extras: tuple[Extra[Any], ...] = ()


class GenerationState(Struct, frozen=True):
    """The knowledge about the generation of the current plan.

    Attributes:
        began_s: when its plan was published, or an unmodified script was started.
        reached_step: the value of `committed_step` at that time.
        usual_life_s: how long the recent generations before it have lasted; inf if none is known.
        is_restored: all its ranks have got their state.
        stepped: it has committed a step.
        entry_s: the time from its plan to its first step.
        step: the newest step that it is known to have committed; 0 if there is none.
        optimizer_steps: the most that an ended process of an unmodified script has made in it.
        is_step_known: one of its ranks has left it or has ended, and has told its last step.
        finished_step: the step after which its train function has returned.
        commit_status_unknown: no rank is left that knows whether it has committed a step.
        ranks_possibly_training: ranks that were in it when the lease of their node ended.
        killed_by_s: when the ranks that were killed last must be gone.
        num_spare_deaths: the number of spares that have ended by themselves.
        pause_reason: why its ranks were told to pause; "" if they were not.
        pause_by_s: when it is aborted if no rank has paused.
        waiting, waiting_until_s: the ranks that stand still, and until when this is known.
        returned_early: the first worker that has returned without `job.protect`.
        debugged_until_s: until when a worker counts as being in a debugger.
        provisional_until: its steps count only when it has committed this many; 0 if they count at
            once. Until then, the job keeps its members, and would return to its resume point.
        is_rejected: it is provisional, and none of its steps will count.
    """

    began_s: float = 0.0
    reached_step: int = 0
    usual_life_s: float = inf
    is_restored: bool = False
    stepped: bool = False
    entry_s: float = 0.0
    step: int = 0
    optimizer_steps: int = 0
    is_step_known: bool = False
    finished_step: int = 0
    commit_status_unknown: bool = False
    ranks_possibly_training: Ranks = 0
    killed_by_s: float = -inf
    num_spare_deaths: int = 0
    pause_reason: str = ""
    pause_by_s: float = inf
    waiting: Ranks = 0
    waiting_until_s: float = -inf
    returned_early: Worker | None = None
    debugged_until_s: float = -inf
    provisional_until: int = 0
    is_rejected: bool = False
    extras: tuple[Extra[Any], ...] = ()


class RecoveryState(Struct, frozen=True):
    """The evidence from which the next plan is made.

    Attributes:
        faults: the faults, in the order in which they were noticed.
        stacks: the stacks of the ranks, which were read because of a fault.
        are_workers_late: the replacements have had their time, although other waits came between.
        signalled: the nodes that leave after a signal or a notice, including those that have left.
        senders: their workers that were told to give state to others, each with `has_shards`.
        receivers, receivers_by_s: the workers that still receive such state, and their time limit.
        saves_s: when a job that waits for nodes will try to save its state. None: not planned yet.
    """

    faults: tuple[Fault, ...] = ()
    stacks: tuple[RankStack, ...] = ()
    are_workers_late: bool = False
    signalled: frozenset[str] = frozenset()
    senders: frozenset[tuple[Worker, bool]] = frozenset()
    receivers: frozenset[Worker] = frozenset()
    receivers_by_s: float = -inf
    saves_s: tuple[float, ...] | None = None
    extras: tuple[Extra[Any], ...] = ()


PAUSE_SHARE = 1 / 3
"""The share of a grace period in which the ranks may pause. After an abort at its end, they can
still leave before the half begins that belongs to the checkpoint."""


class Drain(Struct, frozen=True):
    """The request to stop the whole job, or one node.

    Attributes:
        began_s: when the leader has got the request.
        by_s: the end of the grace period, when everything must have ended.
        cause: see `DrainRequested.reason`.
    """

    signum: int
    began_s: float
    by_s: float
    cause: str = ""

    @property
    def pause_by_s(self) -> float:
        """The time limit of the pause. `job.stop()` needs none, as all ranks have committed."""
        return self.began_s + (PAUSE_SHARE * (self.by_s - self.began_s) if self.signum else 0)

    @property
    def write_from_s(self) -> float:
        """The job waits for nothing after this time, because it keeps half of its time for the
        checkpoint."""
        return (self.began_s + self.by_s) / 2

    @property
    def reason(self) -> str:
        return self.cause or stop_reason(self.signum)


class Ending(Struct, frozen=True):
    """The end of the job: its outcome, and its reason for people.

    Attributes:
        is_precaution: the job only saves its state as at its end, and then continues.
        scripts_go_on: the train function has returned, and the code after it runs.
        succeeded: the ranks whose scripts have then ended with exit code 0.
        finished: all processes have ended, and no event has an effect any more.
    """

    outcome: Outcome
    reason: str = ""
    is_precaution: bool = False
    scripts_go_on: bool = False
    succeeded: Ranks = 0
    finished: bool = False
    extras: tuple[Extra[Any], ...] = ()


# ---------------------------------------------------------------- the state of the policies


class DurablePart(Extra[Durable], frozen=True):
    """The state of a policy that a new leader inherits. Define it in ext/NAME/messages.py.

    Its properties are the answers that the choice of members and of a resume point depends on.
    """

    @property
    def barred_nodes(self) -> Collection[str]:
        """The nodes that get no rank, but keep their workers."""
        return ()

    @property
    def return_step(self) -> int | None:
        """The newest step from which the job may continue; None unless it is going back."""
        return None

    @property
    def discards_steps(self) -> bool:
        """Whether the job may begin again if no checkpoint is left, although it has trained."""
        return False

    @property
    def announcements(self) -> Sequence[Effect]:
        """The announcements that each plan repeats, for the nodes that have missed them."""
        return ()

    def reorder(self, slots: Sequence[Slot], tp: int) -> list[int] | None:
        """Return the old index for each new one, if slots change places in the next plan.

        Args:
            slots: the slot of each rank, and then the idle slots.
            tp: the size of a tensor-parallel group, which must stay on one node.
        """
        return None


def announcements_in(durable: Durable) -> tuple[Effect, ...]:
    parts = (part for part in durable.extras if isinstance(part, DurablePart))
    return tuple(effect for part in parts for effect in part.announcements)


class TermPart(Extra[TermState], frozen=True):
    """The state of a policy that lasts as long as the leader."""


class GenerationPart(Extra[GenerationState], frozen=True):
    """The state of a policy that lasts from one plan to the next."""

    @property
    def fitness(self) -> Mapping[str, bool]:
        """The standby nodes that get ranks before the others (True), or after them (False)."""
        return {}


class RecoveryPart(Extra[RecoveryState], frozen=True):
    """The state of a policy that lasts from the first fault of a generation to the next plan."""


class EndingPart(Extra[Ending], frozen=True):
    """The state of a policy that lasts from the decision to end the job until the job closes."""


# ---------------------------------------------------------------- the whole state


class JobState(Durable, frozen=True):
    """Everything that the coordinator remembers between two events.

    A new leader has the durable part from the last plan. It makes the rest from this plan and from
    the reports of the nodes (job/failover.py).

    Attributes:
        config: the options of the user, or the result of `Config.fixed_to` after `SizeFixed`.
        wait: what the job waits for; None while it simply trains.
        plan: the plan of the current generation. In FORMING, it is the intended plan of generation
            0.
        parallel: the meshes that the train function allows; None if it asks for none.
        roster: what the members of the plan are doing.
        unranked: living workers without a rank: spares, and replacements that are not ready yet.
        full_nodes: the nodes whose memory has no room for spares.
        stores: address of the TCPStore of each later generation, as far as it is open.
        store_node: the node that serves them.
        cut_off_s: when the last of the unreachable nodes was lost. The waits for these nodes are
            counted from this time.
        root_cause: the root cause of the latest recovery, or of the end of the job.
        last_call_over: the wait for nodes beyond the minimum is over. Only used at the start.
        num_scale_ups: restarts of an unmodified script whose only reason was a new node.
            `--max-restarts` does not count them.
        failed_node: where the last fault of an unmodified script has begun, or "".
        avoided_nodes: those whose place a standby node has taken after faults of such a script, the
            oldest first. `--max-restarts` does not count these restarts either.
        node_drains: the first request of each node to stop, if this leader has got it.
        holding_nodes: the nodes that keep a signal from their scripts; see `SignalHeld`.
    """

    config: Config
    phase: Phase = Phase.FORMING
    wait: Wait | None = None
    plan: Plan | None = None
    parallel: Parallel | None = None
    roster: Roster = Roster()
    unranked: Mapping[Worker, WorkerState] = {}
    full_nodes: frozenset[str] = frozenset()
    stores: Mapping[int, tuple[str, int]] = {}
    store_node: str = ""
    cut_off_s: float = -inf
    root_cause: Fault | None = None
    last_call_over: bool = False
    num_scale_ups: int = 0
    failed_node: str = ""
    avoided_nodes: tuple[str, ...] = ()
    term: TermState = TermState()
    generation: GenerationState = GenerationState()
    recovery: RecoveryState = RecoveryState()
    drain: Drain | None = None
    node_drains: Mapping[str, Drain] = {}
    holding_nodes: frozenset[str] = frozenset()
    ending: Ending | None = None

    def __getitem__[Part: Extra[Any]](self, kind: type[Part]) -> Part:
        """Return the state of a policy."""
        if issubclass(kind, DurablePart):
            return kind.of(self)
        if issubclass(kind, GenerationPart):
            return kind.of(self.generation)
        if issubclass(kind, RecoveryPart):
            return kind.of(self.recovery)
        if issubclass(kind, TermPart):
            return kind.of(self.term)
        return kind() if self.ending is None else kind.of(self.ending)

    def updated(self, kind: type[Extra[Any]], /, **changes: Any) -> JobState:
        """Return the state with other values for these fields of a policy."""
        if issubclass(kind, DurablePart):
            return replace(self, extras=kind.update(self, **changes).extras)
        if issubclass(kind, GenerationPart):
            return replace(self, generation=kind.update(self.generation, **changes))
        if issubclass(kind, RecoveryPart):
            return replace(self, recovery=kind.update(self.recovery, **changes))
        if issubclass(kind, TermPart):
            return replace(self, term=kind.update(self.term, **changes))
        assert self.ending is not None
        return replace(self, ending=kind.update(self.ending, **changes))

    @property
    def _durable_parts(self) -> tuple[DurablePart, ...]:
        return cast("tuple[DurablePart, ...]", self.extras)

    @property
    def outcome(self) -> Outcome | None:
        """How the job ends; None while it continues."""
        return None if self.ending is None or self.ending.is_precaution else self.ending.outcome

    @property
    def finished(self) -> bool:
        """Whether the job has ended, so that no event has an effect any more."""
        return self.ending is not None and self.ending.finished

    @property
    def scripts_go_on(self) -> bool:
        """Whether the training is over, and the scripts run the code after `main()`."""
        return self.ending is not None and self.ending.scripts_go_on

    @property
    def has_trained(self) -> bool:
        """Whether this start of the job has committed a step."""
        return bool(self.resumed_from) and self.committed_step > self.resumed_from[0][1].step

    @property
    def has_memory_checkpoint(self) -> bool:
        return any(self.in_memory.values())

    @property
    def is_planned_end(self) -> bool:
        """Whether the ranks may have paused, so that they offer their tensors."""
        return bool(self.generation.pause_reason or self.drain or self.recovery.signalled)

    @property
    def is_distrusted(self) -> bool:
        """Whether only the checkpoints of the generation count, and no other copy of its state."""
        return self.is_current(self.distrusted_generation)

    @property
    def excluded(self) -> frozenset[Slot]:
        """The slots that must not get a rank."""
        return self.records.excluded_slots

    @property
    def is_provisional(self) -> bool:
        """Whether the steps of the generation do not count yet; see `GenerationState`."""
        return self.generation.provisional_until > 0

    @property
    def doubts_durable(self) -> bool:
        """Whether the disk may have a checkpoint whose report has not counted."""
        return self.doubted_step > (self.durable_step or 0)

    @property
    def deadline_s(self) -> float | None:
        """The time limit of the wait; None without one."""
        return None if self.wait is None else self.wait.until_s

    @property
    def kill_timeout_s(self) -> float:
        """The time in which a process must end after SIGKILL."""
        return self.footprint.end_s(self.config.kill_timeout_s)

    def waits_for(self, *kinds: str) -> bool:
        """Return whether the job has a wait of one of these kinds."""
        return self.wait is not None and self.wait.kind in kinds

    @property
    def is_training(self) -> bool:
        """Whether the ranks may make steps now. An unmodified script does so in FORMING."""
        runs_script = self.phase is Phase.FORMING and self.plan is not None and not self.managed
        return runs_script or self.phase is Phase.RUNNING

    def is_current(self, generation: int) -> bool:
        """Return whether this is the generation of the plan."""
        return self.plan is not None and self.plan.generation == generation

    def rank_of(self, worker: Worker) -> int | None:
        """Return the rank of the worker in the plan. A worker whose node was lost has none any
        more."""
        if self.plan is None or worker in self.unranked:
            return None
        return self.plan.rank_of(worker)

    def worker(self, worker: Worker) -> WorkerState | None:
        """Return what is known of the worker; None if its process has ended or never existed."""
        rank = self.rank_of(worker)
        return self.unranked.get(worker) if rank is None else self.member_state(rank)

    def living_among(self, workers: Iterable[Worker]) -> dict[Worker, WorkerState]:
        """Return what is known of those of these workers that have a process, in their order.

        The question whether a set has one rank takes time for all ranks. So this function asks each
        set only once, and is much faster for many workers than `worker`.
        """
        ranks = {worker: self.rank_of(worker) for worker in workers}
        asked, roster = from_ranks(r for r in ranks.values() if r is not None), self.roster
        statuses = {rank: one for one in Status for rank in iterate(roster.of(one) & asked)}
        killed, found = set(iterate(roster.killed & asked)), {}
        for worker, rank in ranks.items():
            if rank is None and worker in self.unranked:
                found[worker] = self.unranked[worker]
            elif rank is not None and rank in statuses:
                found[worker] = self._member_state(rank, statuses[rank], rank in killed)
        return found

    def workers_of(self, ranks: Ranks) -> list[Worker]:
        """Return the workers with these ranks, in ascending order of workers."""
        members = self.plan.members if self.plan else ()
        return sorted([members[rank].worker for rank in iterate(ranks)])

    def held(self) -> list[Group]:
        """Return the copies that waiting ranks have reported. Ranks that were killed are left
        out."""
        roster = self.roster
        return only_ranks(roster.state_copies, roster.waiting & ~roster.killed)

    @property
    def barred_nodes(self) -> frozenset[str]:
        """The nodes that get no rank, but keep their workers: because they leave, or by policy."""
        nodes = self.records.leaving
        for part in self._durable_parts:
            if barred := part.barred_nodes:
                nodes = nodes.union(barred)
        return nodes

    @property
    def fitness(self) -> Mapping[str, bool]:
        """The standby nodes that get ranks before the others (True), or after them (False)."""
        parts = cast("tuple[GenerationPart, ...]", self.generation.extras)
        return {node: is_fit for part in parts for node, is_fit in part.fitness.items()}

    def reorder(self, slots: Sequence[Slot], tp: int = 1) -> list[int] | None:
        """Return the old index for each new one, if a policy lets slots change their places."""
        return next(filter(None, (part.reorder(slots, tp) for part in self._durable_parts)), None)

    @property
    def may_grow(self) -> bool:
        """Return whether other nodes can join. Without a rendezvous, nodes have no incarnation."""
        return self.config.max_nodes > 1 or any(self.incarnations.values())

    @property
    def min_world_size(self) -> int:
        """Return the smallest number of ranks on which the user lets the job train.

        Many scripts compute something else on fewer ranks, so this needs a permission. A range of
        nodes allows as few ranks as its minimum has, whether nodes or single slots are missing.
        """
        if self.config.min_world_size is not None:
            return self.config.min_world_size
        mesh_has_minimum = self.parallel is not None and self.parallel.min_world_size > 1
        return 1 if mesh_has_minimum or not self.config.replace else self.num_asked_ranks

    @property
    def return_step(self) -> int | None:
        """The newest step from which the job may continue; None unless it is going back."""
        steps = (part.return_step for part in self._durable_parts)
        return min((step for step in steps if step is not None), default=None)

    @property
    def discards_steps(self) -> bool:
        """Whether the job may begin again if no checkpoint is left, although it has trained."""
        return any(part.discards_steps for part in self._durable_parts)

    def is_too_new(self, step: int) -> bool:
        """Return whether a checkpoint of this step is too new for the return in progress."""
        return (last_step := self.return_step) is not None and step > last_step

    def is_continued(self, state_copy: StateCopy) -> bool:
        """Return whether the job has continued from the state in this copy.

        A later generation may have resumed from an older version. Then the copy is of a branch that
        the job has given up, and mixing both would corrupt the parameters. The job also gives up
        each copy that may be wrong.
        """
        if self.generation.provisional_until and self._is_void(state_copy):
            return False
        is_distrusted = 0 <= state_copy.generation <= self.distrusted_generation
        if is_distrusted and (not state_copy.distance or self.is_too_new(state_copy.step)):
            return False
        return state_copy.generation >= self.first_generation_of(state_copy.version)

    def _is_void(self, state_copy: StateCopy) -> bool:
        """Return whether this copy is from a provisional generation that has ended too early."""
        if not self.is_current(state_copy.generation):
            return False
        is_early = state_copy.step < self.generation.provisional_until
        return (is_early and self.phase is Phase.COLLECTING) or self.generation.is_rejected

    def first_generation_of(self, version: Version) -> int:
        """Return the last generation that has begun before this version, or -1."""
        for generation, resumed in reversed(self.resumed_from):
            if resumed < version:
                return generation
        return -1

    def racks_of(self, nodes: Iterable[str]) -> list[str]:
        """Return the rack of each node, or "" if it has named none."""
        return [self.racks.get(node, "") for node in nodes]

    def memory_of(self, node: str) -> tuple[StateCopy, ...]:
        """Return the memory checkpoints of the node, without those that the job has given up."""
        return tuple(filter(self.is_continued, self.in_memory.get(node, ())))

    def may_hold(self, node: str) -> bool:
        """Return whether the memory or a worker of the node has a copy, or may still report one."""
        ranks, roster = self.plan.ranks_on(node) if self.plan else (), self.roster
        waiting = roster.waiting & ~roster.killed
        unranked = (known for worker, known in self.unranked.items() if worker.node == node)
        return (
            bool(self.memory_of(node))
            or any(known.may_hold for known in unranked)
            or any(has(waiting, rank) and roster.state_copies_of(rank) for rank in ranks)
        )

    def member_state(self, rank: int) -> WorkerState | None:
        """Return what is known of the member with that rank; None if its process has ended."""
        status = self.roster.status_of(rank)
        if status is None:
            return None
        return self._member_state(rank, status, has(self.roster.killed, rank))

    def _member_state(self, rank: int, status: Status, is_killed: bool) -> WorkerState:
        assert self.plan is not None
        slot, copies = self.plan.members[rank].slot, self.roster.state_copies_of(rank)
        generation = self.plan.generation if self.plan.first_world_size else -1
        return WorkerState(status, slot, generation, copies, is_killed)

    @property
    def workers(self) -> Mapping[Worker, WorkerState]:
        """All living workers. This builds a dictionary, so use it to describe a job and not for
        decisions."""
        members = self.plan.members if self.plan else ()
        known = ((member.worker, self.member_state(member.rank)) for member in members)
        return {**{w: state for w, state in known if state is not None}, **self.unranked}


class Decision(NamedTuple):
    """The result of one step of the coordinator.

    Attributes:
        state: the new state.
        effects: what to do, in this order.
        wake_s: call `step` again with TimePassed at this time; None if that is not needed.
        reason: one sentence for people. It is never parsed.
        faults: the faults that this step has noted.
        cause: the root cause, if this step has chosen it or has learned more about it.
        wait: what the job waits for from now on, if this step has changed it.
        has_more: the event was only noted, and another one follows; see `coordinator.note`.
    """

    state: JobState
    effects: tuple[Effect, ...] = ()
    wake_s: float | None = None
    reason: str = ""
    faults: tuple[Fault, ...] = ()
    cause: Fault | None = None
    wait: Wait | None = None
    has_more: bool = False
