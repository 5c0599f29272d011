"""Data types of the decisions: slots, workers, plans, faults and waits.

All classes are frozen. A decision returns a new state and never changes the old one, so the
simulator, the tests and a replayed journal can repeat any decision. All times are in seconds of the
caller's monotonic clock.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, KeysView, Sequence
from enum import Enum, StrEnum
from functools import cached_property
from itertools import accumulate
from math import prod
from typing import ClassVar, Literal, NamedTuple, TypeAlias

from msgspec import Struct, field
from msgspec.structs import replace

from resilient.core.protocol import installed
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.ranks import (
    MAX_RANKS,
    Ranks,
    Span,
    Spans,
    check_spans,
    describe,
    from_ranks,
    from_spans,
    full,
    iterate,
    spans,
)
from resilient.core.protocol.setbacks import Setbacks
from resilient.errors import ConfigError


class Slot(NamedTuple):
    """A place that can run a worker: a node, and a local rank on it."""

    node: str
    local_rank: int

    def __str__(self) -> str:
        return f"{self.node}:{self.local_rank}"


class Worker(NamedTuple):
    """A worker process, named by its node and by a number that the job never uses again."""

    node: str
    number: int

    def __str__(self) -> str:
        return f"{self.node}/{self.number}"


def workers_by_node(workers: Iterable[Worker]) -> dict[str, tuple[Worker, ...]]:
    found: defaultdict[str, list[Worker]] = defaultdict(list)
    for worker in workers:
        found[worker.node].append(worker)
    return {node: tuple(of_node) for node, of_node in found.items()}


class Phase(Enum):
    """The phase of the job. The journal and the report use these names."""

    FORMING = "forming"  # the workers start; an unmodified script stays here until it ends
    RUNNING = "running"  # every rank has restored its state and trains
    STOPPING = "stopping"  # aborted: wait until every rank has left the generation or is dead
    COLLECTING = "collecting"  # choose the next members, and wait for replacements
    RESTORING = "restoring"  # the ranks create their process groups and restore the state
    CLOSED = "closed"  # the outcome is decided; wait until every process has ended


NEEDS_RANK = 72
"""The exit code of a spare whose script reads its rank before the train function. Such a script
cannot have spares, because a spare has no rank yet."""

DEVICE_LOST_EXIT_CODE = 71
SIGKILL_STATUS = -9

TORCH_TIMEOUT_S = 1800.0  # the default of a process group
START_S = 600.0
"""The usual time in which a process starts, including its imports and its preamble."""


class Status(Enum):
    """The current activity of a living worker."""

    STARTING = "starting"  # runs, but has not reached the train function
    READY = "ready"  # waits: it has never been in a generation, or has left the last one
    ENTERED = "entered"  # was told to enter a generation, and has no process groups yet
    JOINED = "joined"  # has the process groups of the generation, and restores the state
    RESTORED = "restored"  # trains
    FINISHED = "finished"  # its train function has returned; it waits, and may have to enter again


INSIDE = (Status.ENTERED, Status.JOINED, Status.RESTORED)
"""The states of a worker that is in a generation, and reports when it leaves this generation."""


class FaultKind(Enum):
    """The kind of a fault. The values are texts for people."""

    DIED = "died"  # the process ended, with an exit code or by a signal
    RAISED = "raised"  # the train function raised
    DEVICE = "device"  # the train function raised, and the process can no longer use its device
    COLLECTIVE = "collective"  # a collective failed in the train function
    VICTIM = "victim"  # an abort has cost the process its device or its life, so it is not to blame
    HUNG = "hung"  # no progress during the hang timeout
    SLOW = "slow"  # slower than the other ranks, so its process or its node is replaced
    CORRUPTED = "corrupted"  # the ranks have found that their states differ
    FINDING = "anomaly"  # a rank has left because of a `RankFinding`
    NODE_LOST = "node lost"


class Harm(Enum):
    """The damage that an error has done, beyond ending the call of the train function."""

    NONE = ""
    MEMORY = "out of memory"
    CONTEXT = "context"  # the CUDA context is lost: every later call in this process fails
    HARDWARE = "hardware"  # the same, and the device reports that it is broken


class RankFinding(Struct, frozen=True):
    """Base class of the reasons for which a rank leaves its generation without an exception."""

    kind: ClassVar[FaultKind] = FaultKind.FINDING
    spoils_state: ClassVar[bool] = False
    """Whether the rank must not offer its copies of the state any more."""

    step: int

    def as_error(self) -> ErrorInfo:
        """Return the form in which the rank reports it."""
        raise NotImplementedError


class Rereading(RankFinding, frozen=True, tag=True):
    """The request to read the kept loaders from further back. This is no fault.

    Attributes:
        way: the first `reader.Way` that the next generation may try.
    """

    way: int
    why: str

    def __str__(self) -> str:
        return self.why

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", rereading=self)


class LostRecords(RankFinding, frozen=True, tag=True):
    """The request to return to an earlier step, because the small state of some ranks is lost with
    their nodes. This is no further fault.

    Attributes:
        step: that of the resume point.
    """

    ranks: Spans

    def __post_init__(self) -> None:
        check_spans(self.ranks)

    def __str__(self) -> str:
        who = describe(from_spans(self.ranks))
        return f"no node has the state of {who} at step {self.step}, so the job goes further back"

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", lost_records=self)


class BadBatch(Struct, frozen=True):
    """The batch that a rank has loaded or computed when it raised an error. It is only for people.

    Attributes:
        samples: in words.
        step: the step that the job must skip to avoid this batch. None: no skip would help.
        ends_data: the error has ended an iterator, so nothing after this batch can be read.
    """

    samples: str
    step: int | None = None
    ends_data: bool = False


class ErrorInfo(Struct, frozen=True):
    """The description of an exception. The coordinator compares errors to recognize repetitions.

    Attributes:
        type_name: the full name of the class, with its module.
        frame: the innermost frame of the user's own code, as "file:line in function".
        text: the formatted traceback, for people. It is never parsed.
        harm: what the error has damaged.
        reentered: a process raised the error when it called the train function again, and a new
            process may not raise it. This is any error before `job.protect`, or a full memory
            before the first commit.
        at_import: an import failed soon after the start of an unmodified script. It would fail
            again after a restart.
        exit_code: the train function has called `sys.exit` with this number; otherwise 0.
        rereading: it has left because a kept loader has not repeated its batches.
        lost_records: it has left because the resume point lacks the small state of some ranks.
        batch: the error came with this batch.
    """

    type_name: str
    frame: str
    text: str = ""
    harm: Harm = Harm.NONE
    reentered: bool = False
    at_import: bool = False
    exit_code: int = 0
    rereading: Rereading | None = None
    lost_records: LostRecords | None = None
    batch: BadBatch | None = None
    extras: installed.Extras = ()

    @property
    def is_transient(self) -> bool:
        """Whether something outside the job has failed, so that time may cure the error."""
        return any(extra.is_transient(self) for extra in self._details)

    @property
    def other_program(self) -> str:
        """The name of the program outside of the job from which the error has come, or ""."""
        return next(filter(None, (extra.other_program for extra in self._details)), "")

    @property
    def is_of_restore(self) -> bool:
        """Whether a stored state has caused the error, and neither the script nor a machine."""
        return any(extra.is_of_restore for extra in self._details)

    @property
    def finding(self) -> RankFinding | None:
        """The reason for which the rank has left, without an exception of the script."""
        findings = (extra.finding for extra in self._details)
        return next(filter(None, findings), self.rereading or self.lost_records)

    @property
    def _details(self) -> list[ErrorExtra]:
        return [extra for extra in self.extras if isinstance(extra, ErrorExtra)]

    @property
    def ends_process(self) -> bool:
        """Return whether the process that raised the error has to be replaced."""
        return self.harm in (Harm.CONTEXT, Harm.HARDWARE)


class ErrorExtra(Extra[ErrorInfo], frozen=True):
    """What an extension knows about an error. `ErrorInfo` describes the questions."""

    @property
    def finding(self) -> RankFinding | None:
        return None

    @property
    def other_program(self) -> str:
        return ""

    @property
    def is_of_restore(self) -> bool:
        return False

    def is_transient(self, error: ErrorInfo) -> bool:
        return False


class Fault(Struct, frozen=True):
    """A fault, as an agent observed it.

    Attributes:
        worker, rank, generation, step: where the fault was. The step counts committed steps.
        seen_s: when the fault was noticed.
        began_s: when the fault began, if that is known. For a hang, this is the time of the last
            progress. For an injected fault, it is the time of the injection. It is on the clock
            of the leader, and is late by the time that the report was on its way.
        status: the exit code, or minus the number of the signal. None if the process has not ended.
        error: the exception, if there was one.
        note: evidence for people, such as the last lines of the log or "out of memory".
        hang: one sentence about the ranks that began the hang and those that wait for them. "" for
            other faults, and if no stacks were read.
        place, in_section: see `events.WorkerExited`.
        is_late: other ranks have committed the step, so the fault came after its gradients. This is
            known only for a root cause.
    """

    kind: FaultKind
    worker: Worker
    rank: int | None
    generation: int
    step: int
    seen_s: float
    began_s: float | None = None
    status: int | None = None
    error: ErrorInfo | None = None
    note: str = ""
    hang: str = ""
    place: str = ""
    in_section: bool = False
    is_late: bool = False

    @property
    def is_transient(self) -> bool:
        """Whether a transient error has ended the train function or the preamble."""
        is_own = self.kind in (FaultKind.RAISED, FaultKind.DIED)
        return is_own and self.error is not None and self.error.is_transient


Symptom: TypeAlias = tuple[int, str, str]
"""The step, the kind and the place of an error, a crash or a hang; see `Durable.errors_seen`."""


class RankStack(Struct, frozen=True):
    """The place in the code at which a rank was when its stack was read.

    Attributes:
        function: the innermost function of the user's code, or the collective that it has called.
        place: the line of the user's code, as "data.py:7"; or "the end of the train function".
        waits: the rank waits there for other ranks.
        state: why there is no stack, as "stopped (SIGSTOP)"; "" if there is one.
        stall_s: seconds since the last progress of the rank.
    """

    rank: int
    function: str = ""
    place: str = ""
    waits: bool = False
    state: str = ""
    stall_s: float = 0.0


class ResumeKind(Enum):
    """The source of the state of a resume point."""

    INITIAL = "initial"  # no step was ever committed, so the job begins at step 0
    MEMORY = "memory"  # living ranks have a copy of the state
    DURABLE = "disk"  # the newest complete checkpoint that outlives the nodes has the state


class Version(NamedTuple):
    """A point in the history of the state. A later point compares as larger.

    Attributes:
        step: number of committed steps.
        num_sections: number of sections that have ended after this step.
    """

    step: int
    num_sections: int = 0

    @classmethod
    def last_of(cls, step: int) -> Version:
        """Return an upper bound for the versions of a step."""
        return cls(step, 1 << 31)


class Precautions(Struct, frozen=True, omit_defaults=True):
    """The orders that follow from what the ranks have found so far.

    Attributes:
        is_at_limit: a request of a rank to go back to an older step would end the job.
        way: the largest `Rereading.way` since the last committed step.
        keeps_size: all further plans have the size and the mesh of this one; see `SizeFixed`.
    """

    is_at_limit: bool = False
    way: int = 0
    keeps_size: bool = False
    extras: installed.Extras = ()

    @property
    def _details(self) -> list[PrecautionsExtra]:
        return [extra for extra in self.extras if isinstance(extra, PrecautionsExtra)]

    @property
    def goes_back(self) -> bool:
        """Whether the generation gives up newer steps on request, with their checkpoints."""
        return any(extra.goes_back for extra in self._details)

    def is_watched(self, step: int) -> bool:
        """Return whether an extension may reject the step after this many committed ones."""
        return any(extra.is_watched(step) for extra in self._details)


class PrecautionsExtra(Extra[Precautions], frozen=True):
    """The precautions of an extension. `Precautions` describes the questions."""

    @property
    def goes_back(self) -> bool:
        return False

    def is_watched(self, step: int) -> bool:
        return False


class ResumePoint(Struct, frozen=True):
    """A resume point: the step from which a generation continues, and the ranks that have its
    state.

    Attributes:
        step: number of committed steps.
        sources: ranks of the new generation that have the state of this step in memory.
            Empty unless kind is MEMORY. All other ranks receive the state from them;
            state/moving/routes.py says who sends to whom.
        lost: shards that no rank has any more. This is why an older step has to do.
        num_shards: the number of shards that `lost` counts in.
        sharding_id: the sharding metadata of the copies; see StateCopy. If it is set, a rank that
            has any of the shards is a source rank.
        num_sections: see `Version`. It is 0 unless kind is MEMORY.
        is_start: an earlier start of the job has made this step. The script may have other settings
            now.
        report_step: the ranks report when they have committed this many steps, as they do for their
            first step. The job has then passed the step of a fault. 0: nobody waits for that.
        first_generation: the copies that older generations have made of this version are of a
            branch that the job has given up.
        precautions: for the steps after this one.
        faults: those up to this return, from which the ranks choose the interval of their copies.
    """

    kind: ResumeKind
    step: int
    sources: Spans = ()
    lost: Spans = ()
    num_shards: int = 1
    sharding_id: int = 0
    num_sections: int = 0
    is_start: bool = False
    report_step: int = 0
    first_generation: int = -1
    precautions: Precautions = Precautions()
    faults: Setbacks = Setbacks()
    extras: installed.Extras = ()

    def __post_init__(self) -> None:
        check_spans(self.sources)
        check_spans(self.lost)

    @classmethod
    def in_memory(cls, step: int, source_ranks: Iterable[int]) -> ResumePoint:
        """Return the resume point whose whole state each of these ranks has."""
        return cls(ResumeKind.MEMORY, step, spans(from_ranks(source_ranks)))

    @property
    def source_ranks(self) -> tuple[int, ...]:
        """The ranks of `sources`, ascending."""
        return tuple(iterate(from_spans(self.sources)))

    @property
    def version(self) -> Version:
        return Version(self.step, self.num_sections)

    @property
    def first_public_step(self) -> int:
        """The first step of which anything may leave a rank, or 0. Earlier ones are provisional."""
        return max((extra.first_public_step for extra in self._details), default=0)

    @property
    def is_of_other_code(self) -> bool:
        """Whether this start of the job has made the step with another version of the script."""
        return any(extra.is_of_other_code for extra in self._details)

    @property
    def _details(self) -> list[PointExtra]:
        return [extra for extra in self.extras if isinstance(extra, PointExtra)]

    @property
    def may_lack_objects(self) -> bool:
        """Whether a script with other protected objects may have made the copies of this state."""
        return self.is_of_other_code or (self.is_start and self.kind is ResumeKind.DURABLE)

    def is_in(self, state_copy: StateCopy) -> bool:
        """Return whether a copy in memory has this state, or a shard of it."""
        is_same = (state_copy.version, state_copy.sharding_id) == (self.version, self.sharding_id)
        return is_same and state_copy.generation >= self.first_generation


class PointExtra(Extra[ResumePoint], frozen=True):
    """The orders of an extension for a generation. `ResumePoint` describes the questions."""

    @property
    def first_public_step(self) -> int:
        return 0

    @property
    def is_of_other_code(self) -> bool:
        return False


class Member(Struct, frozen=True):
    """A rank of a plan, with its slot and its process."""

    rank: int
    slot: Slot
    worker: Worker


class RankRun(NamedTuple):
    """Consecutive ranks on one node, whose local ranks and workers' numbers are consecutive too.

    Attributes:
        local_rank, number: those of the first of these ranks.
    """

    node: str
    local_rank: int
    number: int
    length: int


def runs_of(members: Iterable[Member]) -> tuple[RankRun, ...]:
    """Return the runs of members that are in the order of their ranks."""
    runs: list[RankRun] = []
    for member in members:
        node, local_rank = member.slot
        number, last = member.worker.number, runs[-1] if runs else None
        if last and last[:3] == (node, local_rank - last.length, number - last.length):
            runs[-1] = RankRun(*last[:3], last.length + 1)
        else:
            runs.append(RankRun(node, local_rank, number, 1))
    return tuple(runs)


class Plan(Struct, frozen=True, dict=True):
    """The description of a generation.

    Only leaders read the whole plan, and each node gets its own part. It has about one entry for
    each node, because it must fit into one record of the rendezvous.

    Attributes:
        runs: the slots and the workers, in the order of the ranks 0..world_size-1.
        store: (host, port) of the TCPStore of this generation.
        resume_point: the resume point.
        first_world_size: world size of the first generation, which determines the size of the
            global batch for the whole job. With a mesh, it is the data-parallel size.
        mesh: sizes of the axes (pp, dp, tp). Rank (p * dp + d) * tp + t is at (p, d, t). None if
            the train function has asked for no mesh.
        idle: slots with a living worker that have no place in the mesh.
        parallel: the options from which the mesh was chosen.
        donors: workers without a rank that have a part of the state which no rank has. Each comes
            with the rank that receives this part.
        in_new_processes: workers that have trained before continue in new processes, because one of
            them had too little memory for the recovery, or the job begins again after an anomaly.
        renewed: workers that do so because a symptom has come twice.
        seed: a number that stays the same in this start of the job, and differs between jobs.
        racks: a number for each of `nodes`, which is equal for the nodes of one rack. It is empty
            unless the nodes have named several racks.
    """

    generation: int
    runs: tuple[RankRun, ...]
    store: tuple[str, int]
    resume_point: ResumePoint
    first_world_size: int = 0
    mesh: tuple[int, int, int] | None = None
    idle: tuple[Slot, ...] = ()
    parallel: Parallel | None = None
    donors: tuple[tuple[Worker, int], ...] = ()
    in_new_processes: bool = False
    renewed: tuple[Worker, ...] = ()
    seed: int = 0
    racks: tuple[int, ...] = ()
    extras: installed.Extras = ()

    def __post_init__(self) -> None:
        if min((run.length for run in self.runs), default=1) < 1 or self.world_size > MAX_RANKS:
            raise ValueError("impossible runs of ranks")
        if self.mesh is not None and (min(self.mesh) < 1 or prod(self.mesh) != self.world_size):
            raise ValueError("the mesh does not fit the number of ranks")
        if not all(0 <= rank < self.world_size for _, rank in self.donors):
            raise ValueError("a source of the state for a rank that does not exist")
        if self.racks and len(self.racks) != self.num_nodes:
            raise ValueError("the racks do not fit the number of nodes")

    @cached_property
    def world_size(self) -> int:
        return sum(run.length for run in self.runs)

    @cached_property
    def members(self) -> tuple[Member, ...]:
        """The members of the plan, in the order of their ranks."""
        everywhere = (member for node in self.nodes for member in self.members_on(node))
        return tuple(sorted(everywhere, key=lambda member: member.rank))

    @property
    def nodes(self) -> KeysView[str]:
        """The nodes that have a rank, in the order of their lowest ranks."""
        return self._by_node.keys()

    @property
    def num_nodes(self) -> int:
        return len(self._by_node)

    @cached_property
    def rack_of(self) -> dict[str, int]:
        """The rack of each node. Without `racks`, each node counts as a rack of its own."""
        return dict(zip(self.nodes, self.racks or range(self.num_nodes), strict=True))

    @cached_property
    def ring(self) -> tuple[str, ...]:
        """The nodes in the order in which each keeps the copies of the one before it.

        The racks fill every second place, the largest one first, and then the places in between. So
        neighbours share a rack only if this rack has more than half of the nodes.
        """
        ring, rack_of, sizes = list(self.nodes), self.rack_of, Counter(self.racks)
        if self.racks:
            by_rack = sorted(ring, key=lambda node: (-sizes[rack_of[node]], rack_of[node]))
            half = (len(ring) + 1) // 2
            ring[::2], ring[1::2] = by_rack[:half], by_rack[half:]
        return tuple(ring)

    @cached_property
    def position_of(self) -> dict[str, int]:
        """The position of each node in `ring`."""
        return {node: index for index, node in enumerate(self.ring)}

    def next_node(self, node: str) -> str:
        """Return the node that keeps the peer checkpoints and the records of this one."""
        return self.ring[(self.position_of[node] + 1) % self.num_nodes]

    def members_on(self, node: str) -> list[Member]:
        """Return the members on that node, in the order of their ranks."""
        return [
            Member(first + i, Slot(node, run.local_rank + i), Worker(node, run.number + i))
            for first, run in self._by_node.get(node, ())
            for i in range(run.length)
        ]

    def ranks_on(self, node: str) -> tuple[int, ...]:
        """Return the ranks on that node, ascending."""
        runs = self._by_node.get(node, ())
        return tuple([rank for first, run in runs for rank in range(first, first + run.length)])

    def by_node(self, ranks: Ranks) -> Iterator[tuple[str, Span]]:
        """Yield these ranks of the plan in ascending spans, each of which is on one node."""
        for first, last in spans(ranks & full(self.world_size)):
            index = bisect_right(self._ends, first)
            while first <= last:
                end = min(self._ends[index], last + 1)
                yield self.runs[index].node, (first, end - 1)
                first, index = end, index + 1

    @cached_property
    def _ends(self) -> list[int]:
        """For each run, the rank after its last one."""
        return list(accumulate(run.length for run in self.runs))

    def rank_of(self, worker: Worker) -> int | None:
        """Return the rank of the worker in this plan, or None."""
        for first, run in self._by_node.get(worker.node, ()):
            if 0 <= (offset := worker.number - run.number) < run.length:
                return first + offset
        return None

    def has_slot(self, slot: Slot) -> bool:
        runs = self._by_node.get(slot.node, ())
        return any(0 <= slot.local_rank - run.local_rank < run.length for _, run in runs)

    @cached_property
    def _by_node(self) -> dict[str, list[tuple[int, RankRun]]]:
        """The runs of each node, each with its first rank."""
        found: dict[str, list[tuple[int, RankRun]]] = {}
        first = 0
        for run in self.runs:
            found.setdefault(run.node, []).append((first, run))
            first += run.length
        return found


SourceName: TypeAlias = Literal["live", "copy", "memory", "disk"]

DISTANCES: dict[SourceName, int] = {
    "live": 0,  # the tensors with which a process has trained
    "copy": 0,  # a part that a process has borrowed
    "memory": 1,  # a checkpoint in the memory of a node
    "disk": 2,
}
"""How far each place is from the training. All places beyond 0 have checkpoints."""


class StateCopy(Struct, frozen=True, omit_defaults=True):
    """The label of a copy of the state, or of one shard. It is the same in every place.

    In a report, one label may stand for a run of shards whose labels are otherwise equal.

    Attributes:
        step, num_sections: see `Version`.
        source: the place of the copy; see DISTANCES.
        generation: the generation that restored or committed this state. A copy is useless if a
            later generation continued from an older version. -1 means the generation of the report
            that contains this copy.
        shard, num_shards: which part of the state the copy has. Ranks with the same part are
            replicas.
        sharding_id: identifies the sharding metadata (state/moving/sharding.py) that says which
            elements each shard has. Only shards with the same metadata make a complete state. 0:
            the job has no mesh, and the copy has the whole state. Other values are only compared.
        length: the number of consecutive shards for which the label stands, from `shard` on.
        is_spread: each rank of a `Group` has only its own one of these shards, in the order of the
            ranks. Otherwise each of them has all.
    """

    step: int
    source: SourceName = "live"
    generation: int = -1
    shard: int = 0
    num_shards: int = 1
    sharding_id: int = 0
    num_sections: int = 0
    length: int = 1
    is_spread: bool = False

    @property
    def version(self) -> Version:
        return Version(self.step, self.num_sections)

    @property
    def shards(self) -> range:
        """The shards for which the label stands. It is empty if the label is impossible."""
        end = self.shard + self.length
        return range(self.shard, end) if self.shard >= 0 and end <= self.num_shards else range(0)

    def of_shard(self, shard: int) -> StateCopy:
        """Return the label of one of the `shards`."""
        is_same = self.length == 1 and not self.is_spread and shard == self.shard
        return self if is_same else replace(self, shard=shard, length=1, is_spread=False)

    @property
    def is_live(self) -> bool:
        return self.source == "live"

    @property
    def distance(self) -> int:
        return DISTANCES[self.source]

    def of(self, generation: int) -> StateCopy:
        """Return the copy with this generation, if the report has not named one."""
        return self if self.generation >= 0 else replace(self, generation=generation)

    @property
    def turn(self) -> tuple[int, int]:
        """The generation and the step, which order the copies by when the ranks began them."""
        return self.generation, self.step

    @property
    def words(self) -> tuple[int, ...]:
        """The LABEL_WORDS numbers that stand for this label in shared memory, without its place."""
        shard = self.shard, self.num_shards, self.sharding_id
        return self.step, self.generation, *shard, self.num_sections

    @classmethod
    def from_words(cls, words: Sequence[int], source: SourceName) -> StateCopy:
        step, generation, shard, num_shards, sharding_id, num_sections = words
        return cls(step, source, generation, shard, num_shards, sharding_id, num_sections)


LABEL_WORDS = len(StateCopy(0).words)

Copies: TypeAlias = tuple[StateCopy, ...]

Group: TypeAlias = tuple[Span, Copies]
"""Consecutive ranks with their copies of the state. A few groups describe a job of any size,
because "each rank has its own shard of this version" is one label."""


class WorkerReport(Struct, frozen=True):
    """A living worker, as its node reports it to a new leader.

    Attributes:
        status: the last status that the agent knows. READY also if the worker has left its
            generation.
        slot: None for a spare.
        generation: the generation that the worker is in, or has left last; -1 before the first one.
        step: number of committed steps that the node has heard of.
        state_copies: the copies of the state that the worker has. Empty while it is in a
            generation.
    """

    worker: Worker
    status: Status
    slot: Slot | None = None
    generation: int = -1
    step: int = 0
    state_copies: tuple[StateCopy, ...] = ()


class Outcome(Enum):
    """How the job ended. The launcher and the documentation map each outcome to an exit code."""

    DONE = "done"
    TRAIN_FUNCTION_FAILED = "train function failed"
    MISCONFIGURED = "misconfigured"  # the train function raised a ConfigError
    UNRECOVERABLE = "unrecoverable"
    NODE_LOST = "node lost"  # this node has lost the job, or the job has too few nodes
    DRAINED = "drained"
    NOT_SAVED = "not saved"  # the job has finished or stopped, but its newest step is not on disk
    UNREADABLE = "unreadable"  # the storage does not deliver the checkpoint that the job needs
    OUTAGE = "outage"  # a storage, a connection or a service has failed for too long
    UNFIT = "unfit"  # this node never got a rank
    SCRIPT_FAILED = "script failed"  # an unmodified script failed; the job has its exit code
    SIGNALLED = "signalled"  # an unmodified script was stopped by a signal


ASKED_BY = "asked to stop by"
# The numbers are those of Linux. A decision may not import `signal`.
_STOP_SIGNALS = {1: "HUP", 2: "INT", 3: "QUIT", 10: "USR1", 12: "USR2", 15: "TERM"}


def stop_signal_name(signum: int) -> str:
    return f"SIG{_STOP_SIGNALS[signum]}" if signum in _STOP_SIGNALS else f"signal {signum}"


def stop_reason(signum: int) -> str:
    """Return the text for a request to stop. The signal 0 stands for `job.stop()`."""
    return (
        f"{ASKED_BY} {stop_signal_name(signum)}" if signum else "the script has called job.stop()"
    )


class Config(Struct, frozen=True):
    """The options of the user. Times are in seconds.

    Attributes:
        min_world_size: the job never trains on fewer ranks. None: the user has not set it, and
            `JobState.min_world_size` follows from the other options.
        num_spares: number of spares on each node, for scripts with a train function.
        replace: if False, the world shrinks at once instead of replacing a dead rank.
        max_restarts: how often all processes of a script without a train function start again.
        max_deaths_per_slot: a slot is excluded after this number of deaths without a committed
            step.
        max_generations_without_progress: the job ends after this number of generations without a
            step above the highest one so far.
        interrupt_timeout_s: the least time that a rank has to leave its train function after an
            abort. `Footprint` has the real limit.
        kill_timeout_s: the same for the end of a process after SIGKILL. After the limit, its slot
            is excluded.
        start_timeout_s: the time from the first worker that reaches the train function to the last
            one, at the start of the job. Late workers are killed and replaced. A recovery waits
            this long for replacements without which the job cannot continue. None: the user has
            set no limit; see job/late_workers.py.
        rendezvous_timeout_s: how long a recovery waits for replacements, before the world shrinks.
        last_source_timeout_s: extra time to leave the generation for ranks that have the only copy
            of the state. If their node may not have heard of the generation, they get
            orphan_timeout_s.
        grace_s: the time from SIGTERM to SIGKILL. It also limits a drain.
        is_durable: the job has a place for checkpoints that outlive its nodes.
        makes_copies: the job makes checkpoints while it trains, in memory or on disk.
        last_write_timeout_s: how long a finished job may take to write its last step to disk.
        min_nodes, max_nodes: the option `--nnodes MIN:MAX`. With fewer nodes, the job waits and
            keeps its state. Further nodes are standby nodes.
        last_call_s: how long the start waits for further nodes, after min_nodes have joined.
        min_nodes_timeout_s: the job ends if it has had fewer than min_nodes for this long.
        grow_delay_s: a new node gets ranks at the earliest this long after the generation began.
        adapts_growth: the user has not chosen this delay, so it applies only to a node that was
            lost before, and to an unmodified script; see members/scale_up.py.
        orphan_timeout_s: how long a node without a lease may continue to train. If no rank of the
            last generation can be reached, the next generation waits this long, because the old one
            may still train.
        lease_s: the time that the lease of a node lasts without a renewal.
        outage_timeout_s: the job ends if an outage has stopped it for this long.
        time_between_faults_s: see `Setbacks.given_s`.
    """

    min_world_size: int | None = 1
    num_spares: int = 1
    replace: bool = True
    max_restarts: int = 0
    max_deaths_per_slot: int = 3
    max_generations_without_progress: int = 3
    interrupt_timeout_s: float = 5.0
    kill_timeout_s: float = 10.0
    start_timeout_s: float | None = START_S
    rendezvous_timeout_s: float = 60.0
    last_source_timeout_s: float = 30.0
    grace_s: float = 30.0
    is_durable: bool = field(default=False, name="persists")
    makes_copies: bool = False
    last_write_timeout_s: float = 1200.0
    min_nodes: int = 1
    max_nodes: int = 1
    last_call_s: float = 30.0
    min_nodes_timeout_s: float = 600.0
    grow_delay_s: float = 30.0
    adapts_growth: bool = False
    orphan_timeout_s: float = 300.0
    lease_s: float = 10.0
    outage_timeout_s: float = 900.0
    time_between_faults_s: float = 0.0
    extras: installed.Extras = ()

    @property
    def start_s(self) -> float:
        """The time in which a process is expected to start."""
        return self.start_timeout_s or START_S

    def fixed_to(self, plan: Plan) -> Config:
        """Return the options of a job that keeps the size of this plan."""
        return replace(
            self,
            min_world_size=plan.world_size,
            replace=True,
            min_nodes=plan.num_nodes,
            max_nodes=self.max_nodes if plan.mesh else plan.num_nodes,  # a mesh leaves nodes idle
        )

    def check(self) -> None:
        """Raise ConfigError if a value is out of range, or if the timeouts are not in order."""
        if self.min_world_size is not None and self.min_world_size < 1:
            raise ConfigError("--min-world-size must be at least 1")
        if self.num_spares < 0 or self.max_restarts < 0:
            raise ConfigError("--spares and --max-restarts must not be negative")
        if not 1 <= self.min_nodes <= self.max_nodes:
            raise ConfigError("--nnodes must be MIN:MAX with 1 <= MIN <= MAX")
        if min(self.interrupt_timeout_s, self.kill_timeout_s, self.grace_s) <= 0:
            raise ConfigError("timeouts must be greater than 0 seconds")
        if not self.interrupt_timeout_s < self.kill_timeout_s < self.rendezvous_timeout_s:
            raise ConfigError(
                "timeouts must be ordered: interrupt < kill < rendezvous; they are "
                f"{self.interrupt_timeout_s:g} s, {self.kill_timeout_s:g} s and "
                f"{self.rendezvous_timeout_s:g} s"
            )


class WaitKind(StrEnum):
    """The names of the kernel's waits. An extension names its own ones in its messages."""

    NODES = "nodes"  # there are fewer nodes or ranks than the minimum
    LAST_CALL = "last call"  # the start waits for nodes beyond the minimum
    NEWER_STEP = "newer step"  # unreachable nodes may have a newer step than all others
    ORPHANS = "orphans"  # the last generation may still train on unreachable nodes
    WORKERS = "workers"  # workers have not reached the train function yet
    READERS = "readers"  # workers start on nodes without ranks, whose memory has a newer step
    RETURNED = "returned"  # the workers of a node that is back are still in their old generation
    HAND_OVER = "hand-over"  # the workers of leaving nodes give their state to other workers
    SCAN = "scan"  # a worker looks for the newest checkpoint on disk
    STORE = "store"  # the TCPStore of the next generation is not open yet
    RESTORE = "restore"  # the ranks restore the state
    SCALE_UP = "scale-up"  # standby nodes are ready, but the generation is too young to end it
    PAUSE = "pause"  # the ranks go on to a point at which they lose no step, within a time limit
    SAME_FAULT = "same fault"  # in a comparison, the other ranks get the time to fail, too
    LEAVE = "leave"  # the ranks leave the aborted generation
    LAST_SOURCE = "last source"  # the same, in the extra time for the only copies of the state
    LAST_WRITE = "last write"  # the newest step is written to disk before the job ends
    EXIT = "exit"  # processes end by themselves
    KILL = "kill"  # processes end after SIGKILL


class Wait(Struct, frozen=True):
    """The wait of the coordinator. It has at most one at a time, and no other time limit.

    Attributes:
        kind: a `WaitKind`, or one of the `Policy.waits` of an extension.
        text: completes the sentence "waiting until 12:04:10 for ...".
        until_s: when the job gives up this wait; None if it has no time limit.
    """

    kind: str
    text: str
    until_s: float | None
