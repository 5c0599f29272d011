"""A mutable draft of one decision: the state so far, the effects so far, and the reasons.

The state of the job is frozen, but a decision changes it several times. So the handlers and
transitions of one step write into the same `DecisionDraft`, and the coordinator returns its result.
`DecisionDraft` contains no rules. What concerns many ranks is done with sets of ranks, so that it
is fast in a large world. A single worker is looked up by name, whether it has a rank or not. A
table with an entry for each node is changed through `own`, so that a decision copies it only once.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.events import Effect
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import (
    Fault,
    FaultKind,
    Group,
    Member,
    Phase,
    StateCopy,
    Status,
    Wait,
    Worker,
)
from resilient.core.protocol.ranks import Ranks, bit, from_ranks, iterate
from resilient.core.protocol.resume_point import alone
from resilient_run.core.decisions.roster import Roster, WorkerState
from resilient_run.core.decisions.state import JobState

_Table = Literal[
    "nodes",
    "incarnations",
    "racks",
    "node_ranks",
    "in_memory",
    "node_drains",
    "unranked",
]


class DecisionDraft:
    """The draft of one decision."""

    def __init__(self, state: JobState, now_s: float) -> None:
        self.state = state
        self.now_s = now_s
        self.effects: list[Effect] = []
        self.reasons: list[str] = []
        self.noted: list[Fault] = []
        self._own: dict[object, dict[Any, Any]] = {}  # the copies that this decision has made

    def set(self, **changes: Any) -> None:
        """Change these fields of the state."""
        self.state = replace(self.state, **changes)

    def own(self, name: _Table) -> dict[Any, Any]:
        """Return this table of the state as a dictionary that may be changed.

        The state before the decision never changes. But an earlier value of `state` in the same
        decision may share the dictionary.
        """
        if getattr(self.state, name) is not self._own.get(name):
            self._own[name] = dict(getattr(self.state, name))
            self.set(**{name: self._own[name]})
        return self._own[name]

    def set_generation(self, **changes: Any) -> None:
        self.set(generation=replace(self.state.generation, **changes))

    def set_recovery(self, **changes: Any) -> None:
        self.set(recovery=replace(self.state.recovery, **changes))

    def set_ending(self, **changes: Any) -> None:
        assert self.state.ending is not None
        self.set(ending=replace(self.state.ending, **changes))

    def update(self, kind: type[Extra[Any]], /, **changes: Any) -> None:
        """Change these fields in the state of a policy."""
        self.state = self.state.updated(kind, **changes)

    def put_entry(self, kind: type[Extra[Any]], table: str, key: object, value: object) -> None:
        """Change one entry of a table in the state of a policy. Like `own`, it copies only once."""
        entries = getattr(self.state[kind], table)
        if entries is self._own.get((kind, table)):
            self._own[kind, table][key] = value
        else:
            self._own[kind, table] = {**entries, key: value}
            self.update(kind, **{table: self._own[kind, table]})

    def do(self, *effects: Effect) -> None:
        """Add effects, which the agents carry out in this order."""
        self.effects.extend(effects)

    def why(self, reason: str) -> None:
        """Add a reason for people."""
        self.reasons.append(reason)

    def enter(self, phase: Phase) -> None:
        """Enter a phase. This ends the wait of the last one."""
        self.set(phase=phase, wait=None)

    def wait(self, kind: str, text: str, timeout_s: float | None) -> None:
        """Begin a wait, which may take this long. For the arguments, see `Wait`."""
        self.set(wait=Wait(kind, text, None if timeout_s is None else self.now_s + timeout_s))
        self.limit_wait()

    def limit_wait(self) -> None:
        """Let the wait end with the grace period of a drain at the latest, whatever the phase."""
        wait, drain = self.state.wait, self.state.drain
        if wait and wait.until_s is not None and drain and self.now_s < drain.by_s:
            self.set(wait=replace(wait, until_s=min(wait.until_s, drain.by_s)))

    @property
    def expired(self) -> bool:
        """Whether the time limit of the wait has passed."""
        return self.state.deadline_s is not None and self.now_s >= self.state.deadline_s

    @property
    def drain_is_over(self) -> bool:
        """Whether a drain was requested and its grace period has passed. Then only SIGKILL is
        used."""
        return self.state.drain is not None and self.now_s >= self.state.drain.by_s

    # ---------------------------------------------------------------- records of the nodes

    def mark(self, nodes: Iterable[str], **changes: Any) -> None:
        """Change these fields in the records of these nodes."""
        self.set(records=self.state.records.change(nodes, **changes))

    # ---------------------------------------------------------------- members, as sets of ranks

    def put(self, ranks: Ranks, status: Status, groups: Sequence[Group] = ()) -> None:
        """Set the status of these ranks, and the copies of the state that they have."""
        self.set(roster=self.state.roster.put(ranks, status, groups))

    def inside(self) -> Ranks:
        """Return the living ranks that have not left the current generation."""
        return self.state.roster.inside & ~self.state.roster.killed

    def bits(self, workers: Iterable[Worker]) -> Ranks:
        """Return the ranks of these workers. Workers without a rank are left out."""
        ranks = (self.state.rank_of(worker) for worker in workers)
        return from_ranks([rank for rank in ranks if rank is not None])

    # ---------------------------------------------------------------- workers, by name

    def member(self, worker: Worker) -> Member | None:
        """Return the member that this worker is in the plan, or None."""
        plan, rank = self.state.plan, self.state.rank_of(worker)
        return None if plan is None or rank is None else plan.members[rank]

    def living(self, *statuses: Status) -> list[Worker]:
        """Return the workers that were not killed, ascending. Only those with one of these
        statuses, if any are given."""
        roster = self.state.roster
        ranks = 0
        for status in statuses or Status:
            ranks |= roster.of(status)
        unranked = [
            worker
            for worker, known in self.state.unranked.items()
            if not known.killed and (not statuses or known.status in statuses)
        ]
        return sorted([*self.state.workers_of(ranks & ~roster.killed), *unranked])

    def are_alive(self, workers: Iterable[Worker]) -> bool:
        """Return whether each of these workers has a process, even if it was killed."""
        members = [worker for worker in workers if worker not in self.state.unranked]
        return (self.bits(members) & self.state.roster.alive).bit_count() == len({*members})

    def change(self, worker: Worker, **changes: Any) -> None:
        """Change what is known of a worker. If it has a rank, this can be its status and its
        copies."""
        rank = self.state.rank_of(worker)
        if rank is None:
            unranked = self.own_unranked()
            unranked[worker] = replace(unranked[worker], **changes)
        else:
            self.put(bit(rank), changes["status"], [alone(rank, changes.get("state_copies", ()))])

    def drop(self, workers: Iterable[Worker]) -> None:
        """Remove these workers, because their processes have ended."""
        ranks = []
        for worker in workers:
            rank = self.state.rank_of(worker)
            if rank is not None:
                ranks.append(rank)
            elif worker in self.state.unranked:
                del self.own_unranked()[worker]
        if ranks:
            self.set(roster=self.state.roster.without(from_ranks(ranks)))

    def drop_all(self) -> None:
        """Remove all workers. The ranks on lost nodes remain known."""
        self.set(roster=Roster(lost=self.state.roster.lost), unranked={})

    def own_unranked(self) -> dict[Worker, WorkerState]:
        """Return the workers without a rank, as a dictionary that may be changed; see `own`."""
        return self.own("unranked")

    def kill_ranks(self, ranks: Ranks, reason: str) -> None:
        """Kill the workers with these ranks, except those that were killed already."""
        fresh = ranks & ~self.state.roster.killed
        self.do(*(ev.KillWorker(worker, reason) for worker in self.state.workers_of(fresh)))
        self._killed(fresh)

    def kill(self, workers: Iterable[Worker], reason: str, after_s: float = 0.0) -> None:
        """Kill these workers in this order, except those that were killed already.

        Args:
            after_s: see events.KillWorker.
        """
        workers, ranks = list(workers), []
        killed = set(iterate(self.bits(workers) & self.state.roster.killed))
        for worker in workers:
            rank = self.state.rank_of(worker)
            if rank is None:
                unranked = self.own_unranked()
                if unranked[worker].killed:
                    continue
                unranked[worker] = replace(unranked[worker], killed=True)
            elif rank in killed:
                continue
            else:
                ranks.append(rank)
            self.do(ev.KillWorker(worker, reason, after_s))
        self._killed(from_ranks(ranks), after_s)

    def _killed(self, ranks: Ranks, after_s: float = 0.0) -> None:
        """Note that these ranks were killed, and when their processes must have ended."""
        if ranks:
            roster, by_s = self.state.roster, self.state.generation.killed_by_s
            gone_by_s = self.now_s + after_s + self.state.kill_timeout_s
            self.set(roster=replace(roster, killed=roster.killed | ranks))
            self.set_generation(killed_by_s=max(by_s, gone_by_s))

    @property
    def anyone(self) -> bool:
        """Whether any process is left."""
        return bool(self.state.roster.alive or self.state.unranked)

    @property
    def anyone_living(self) -> bool:
        """Whether any process is left that was not killed."""
        roster = self.state.roster
        return bool(roster.alive & ~roster.killed) or any(
            not known.killed for known in self.state.unranked.values()
        )

    # ---------------------------------------------------------------- faults and knowledge

    def usable(self, state_copies: Iterable[StateCopy], generation: int) -> tuple[StateCopy, ...]:
        """Return the copies that a worker has reported, without those of steps that the job has
        given up."""
        named = (state_copy.of(generation) for state_copy in state_copies)
        return tuple(filter(self.state.is_continued, named))

    def keep_only_checkpoints(self) -> None:
        """Give up all other copies of the state, also those that are reported later."""
        assert self.state.plan is not None
        self.set(distrusted_generation=self.state.plan.generation)
        self.drop_given_up()

    def drop_given_up(self) -> None:
        """Drop the copies of all workers that the job has given up since they were reported."""
        state = self.state
        assert state.plan is not None
        held = (
            (ranks, self.usable(copies, state.plan.generation))
            for ranks, copies in state.roster.state_copies
        )
        groups = tuple((ranks, copies) for ranks, copies in held if copies)
        self.set(roster=replace(state.roster, state_copies=groups))
        self.drop_unusable()

    def drop_unusable(self) -> None:
        """Drop the copies of workers without a rank that the job has given up."""
        held = [(w, known) for w, known in self.state.unranked.items() if known.state_copies]
        for worker, known in held:
            self.change(worker, state_copies=self.usable(known.state_copies, known.generation))

    def know(self, committed_step: int = 0, durable_step: int | None = None) -> None:
        """Note the newest committed step and the newest step on disk, if these are newer than what
        is known."""
        if not 0 < (durable_step or 0) <= self.state.doubted_step:
            self.see_durable(durable_step)
        if committed_step > self.state.committed_step:  # see faults/progress.py
            self.set(committed_step=committed_step, num_without_progress=0, repeated_step=0)

    def see_durable(self, step: int | None) -> None:
        """Note a step that is on disk, if it is newer than the known one."""
        known = self.state.durable_step
        if step is not None and (known is None or step > known):
            self.set(durable_step=step)
            self.know(step)

    def doubt_durable(self, step: int) -> None:
        """Forget what is on disk. No report of a checkpoint up to this step counts any more."""
        self.set(durable_step=None, doubted_step=max(self.state.doubted_step, step))

    def know_progress(self, joined: ev.NodeJoined) -> None:
        """Note the newest step that a node knows of."""
        step = max([joined.committed_step, *(report.step for report in joined.workers)])
        self.know(step, joined.durable_step)

    def time_ago(self, age_s: float | None) -> float | None:
        """Return the time on the clock of the leader for an age that a node has reported."""
        return None if age_s is None else self.now_s - age_s

    def fault(self, kind: FaultKind, worker: Worker, step: int, **details: Any) -> None:
        """Note a fault of one worker."""
        self.faults(kind, [worker], step, **details)

    def faults(self, kind: FaultKind, workers: Iterable[Worker], step: int, **details: Any) -> None:
        """Note the same fault of each of these workers, in this order."""
        self.note_faults([self.new_fault(kind, worker, step, **details) for worker in workers])

    def faults_of(self, kind: FaultKind, ranks: Ranks, step: int, **details: Any) -> None:
        """Note the same fault of each of these ranks, in ascending order of workers."""
        self.faults(kind, self.state.workers_of(ranks), step, **details)

    def new_fault(self, kind: FaultKind, worker: Worker, step: int, **details: Any) -> Fault:
        """Return a fault that is seen now, without noting it."""
        rank, plan = self.state.rank_of(worker), self.state.plan
        return Fault(
            kind, worker, rank, plan.generation if plan else -1, step, self.now_s, **details
        )

    def note_faults(self, faults: Sequence[Fault]) -> None:
        """Note these faults, in this order. Each call copies the earlier faults."""
        self.noted += faults
        self.set_recovery(faults=(*self.state.recovery.faults, *faults))

    def cannot_train(self, ranks: Ranks) -> None:
        """Note that these ranks have left the generation, even if their node was cut off."""
        training = self.state.generation.ranks_possibly_training
        self.set_generation(ranks_possibly_training=training & ~ranks)


def describe_status(status: int) -> str:
    """Return "ended with exit code 1" or "was killed by signal 9"."""
    return f"was killed by signal {-status}" if status < 0 else f"ended with exit code {status}"


def without[Value](by_node: Mapping[str, Value], nodes: Iterable[str]) -> dict[str, Value]:
    """Return a copy of the mapping without these nodes."""
    gone = set(nodes)
    return {node: value for node, value in by_node.items() if node not in gone}
