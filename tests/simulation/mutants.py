"""Mistakes that are put into the decisions on purpose. The checkers must find each of them.

`python -m tests.simulation.mutants [NAME...]` prints which check finds each mistake, and after
how many seeds.

A mistake is a function that stands in for one in launcher/resilient_run/core/decisions, and is
given the right one as its first argument. Its name is the mutation's, its docstring says what was
programmed wrong.
"""

import dataclasses
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import permutations
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol import resume_point as resume_points
from resilient.core.protocol.mesh import choice
from resilient.core.protocol.model import (
    Group,
    Outcome,
    Phase,
    Precautions,
    ResumePoint,
    Slot,
    StateCopy,
    Status,
    Wait,
    WaitKind,
    Worker,
)
from resilient.core.protocol.ranks import Ranks, from_spans, spans
from resilient.core.protocol.storage import BadCheckpoint, Persisted
from resilient.ext.nan.messages import NanConfig, NanInfo, NanPrecautions
from resilient_run.core.decisions.cluster import leader, node
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_state import NodeConfig, NodeState, StopRequest
from resilient_run.core.decisions.cluster.parts import OrderPart
from resilient_run.core.decisions.cluster.rules import (
    node_fence,
    node_orders,
    node_reports,
    node_rules,
    node_stop,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import progress
from resilient_run.core.decisions.faults import verdict as policy
from resilient_run.core.decisions.job import (
    coordinator,
    ending,
    failover,
    orders,
    recovery,
    stop_requests,
    transitions,
)
from resilient_run.core.decisions.job.handlers import failures
from resilient_run.core.decisions.job.handlers import nodes as node_handlers
from resilient_run.core.decisions.job.handlers import progress as progress_handlers
from resilient_run.core.decisions.members import donors, membership, next_members, standby, waits
from resilient_run.core.decisions.members.membership import Membership
from resilient_run.core.decisions.policy import FaultVerdict
from resilient_run.core.decisions.records import NodeRecords
from resilient_run.core.decisions.roster import WorkerState
from resilient_run.core.decisions.state import Ending, JobState
from resilient_run.ext.machines import blame as machines
from resilient_run.ext.machines import exchange, inspection, node_test, trials
from resilient_run.ext.machines.messages import OpenTrials
from resilient_run.ext.nan import policy as anomalies
from resilient_run.ext.nan import roll_backs as spikes
from resilient_run.ext.nan.messages import NanHistory
from resilient_run.ext.outages import origin
from resilient_run.ext.outages import policy as back_off
from resilient_run.ext.outages.messages import OutageState
from resilient_run.ext.storage import last_write, scans
from resilient_run.ext.storage.last_write import LastWrite
from resilient_run.ext.storage.messages import DamagedCheckpoints
from resilient_run.ext.updates import switching as updates
from resilient_run.ext.updates.messages import AnnouncedUpdates, CodeHistory
from tests.simulation.faults.kinds import MESHES, draw_all, plain_settings, with_stops
from tests.simulation.run import Violation, run

MAX_SEEDS = 1000
NUM_NODES = (1, 2, 3, 2, 4, 3, 2, 8)
"""Of the seeds in turn: small clusters are fast, and have the worst of it."""

SEVERAL = (4, 5, 6)
"""For mistakes that need several nodes to do harm."""


# ---------------------------------------------------------------- what a mutation is

Place = tuple[Any, Any]
"""(module or class, name), or (table, key)."""


@dataclass(frozen=True)
class Mutant:
    """One mistake.

    Attributes:
        seed: the first one that finds it, when that was last looked up: it is tried first.
        nodes: of the seeds in turn.
        memory_steps: the number of steps between two memory checkpoints in all of its runs.
        has_mesh: all of its runs have a mesh. Otherwise none has.
        has_disk: all of its runs have a checkpoint directory with its faults, and may get the
            notice of a stop. Otherwise none has these faults, which end many jobs early.
        has_machines: all of its runs have one broken machine, or one bug that looks like it.
        family: all of its runs are from this family of seeds.
        num_sections: the number of sections after each step in all of its runs.
    """

    name: str
    mistake: str
    patches: tuple[tuple[Any, Any, Callable[..., Any]], ...]
    seed: int
    nodes: tuple[int, ...]
    memory_steps: int
    has_mesh: bool
    has_disk: bool
    has_machines: bool
    family: str
    num_sections: int

    def violation(self, seed: int) -> Violation | None:
        num_nodes = self.nodes[seed % len(self.nodes)]
        if self.family:
            return run(seed, num_nodes=3, family=self.family).violation
        if self.has_machines:
            return run(2 * seed, num_nodes=3, family="machines").violation
        parallel = MESHES[seed % len(MESHES)] if self.has_mesh else None
        drawn = plain_settings(seed, num_nodes)
        # A job that may train on fewer ranks meets more faults before it ends.
        config = replace(drawn.config, min_world_size=drawn.config.min_world_size or 1)
        config = replace(config, makes_copies=self.memory_steps > 0)
        chosen = dataclasses.replace(
            drawn,
            config=config,
            memory_steps=self.memory_steps,
            parallel=parallel,
            num_sections=self.num_sections,
        )
        if self.has_disk:
            config = replace(config, is_durable=True)
            chosen = with_stops(
                seed, dataclasses.replace(chosen, config=config, checkpoint_steps=7)
            )
        faults = draw_all(seed, chosen, with_disk=self.has_disk)
        return run(seed, num_nodes=num_nodes, faults=faults, chosen=chosen).violation

    @contextmanager
    def applied(self) -> Iterator[None]:
        with ExitStack() as stack:
            for where, key, broken in self.patches:
                if isinstance(where, dict):
                    stack.enter_context(patch.dict(where, {key: broken}))
                else:
                    stack.enter_context(patch.object(where, key, broken))
            yield


MUTANTS: dict[str, Mutant] = {}


def mistake(
    *places: Place,
    seed: int,
    nodes: tuple[int, ...] = NUM_NODES,
    memory_steps: int = 0,
    has_mesh: bool = False,
    has_disk: bool = False,
    has_machines: bool = False,
    family: str = "",
    num_sections: int = 0,
) -> Callable[[Callable[..., Any]], Mutant]:
    def registered(broken: Callable[..., Any]) -> Mutant:
        patches = tuple((where, key, _stands_in(broken, where, key)) for where, key in places)
        name = broken.__name__.replace("_", " ")
        assert broken.__doc__ is not None
        told = " ".join(broken.__doc__.split())
        job = nodes, memory_steps, has_mesh, has_disk, has_machines, family, num_sections
        mutant = MUTANTS[name] = Mutant(name, told, patches, seed, *job)
        return mutant

    return registered


def _stands_in(broken: Callable[..., Any], where: Any, key: Any) -> Callable[..., Any]:
    right = where[key] if isinstance(where, dict) else getattr(where, key)

    def called(*arguments: Any, **keywords: Any) -> Any:
        return broken(right, *arguments, **keywords)

    return called


class Found(NamedTuple):
    """Who has noticed. num_seeds: runs that it took, this one too."""

    checker: str
    text: str
    seed: int
    num_seeds: int
    cpu_s: float


@cache
def find(name: str, max_seeds: int = MAX_SEEDS, *, is_quick: bool = True) -> Found | None:
    """A seed that notices. One at which the unbroken code fails as well proves nothing.

    is_quick: begins with the one that is known to have noticed; else it is the first of all.
    """
    began_s, mutant = time.process_time(), MUTANTS[name]
    for seed in [*[mutant.seed] * is_quick, *range(max_seeds)]:
        with mutant.applied():
            seen = mutant.violation(seed)
        if seen is None or mutant.violation(seed) is not None:
            continue
        last_frame = seen.text.rpartition('  File "')[2].partition('"')[0]
        assert last_frame != __file__, f"the stand-in is wrong, not the product:\n{seen.text}"
        return Found(seen.checker, seen.text, seed, seed + 1, time.process_time() - began_s)
    return None


def table(names: Sequence[str]) -> str:
    lines = ["| mutation | what was programmed wrong | found by | seeds | CPU s |"]
    lines += ["|---|---|---|---|---|"]
    for name in names:
        found = find(name, is_quick=False)
        how = "nobody | |"
        if found is not None:
            how = f"`{found.checker}` | {found.num_seeds} | {found.cpu_s:.1f}"
        lines.append(f"| {name} | {MUTANTS[name].mistake} | {how} |")
    return "\n".join(lines)


def resume_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """Break the coordinator for the rest of a test: one fault is enough for somebody to notice."""
    for where, key, broken in resumes_one_step_too_early.patches:
        monkeypatch.setattr(where, key, broken)


# ---------------------------------------------------------------- leases and fences

_NodeResult = tuple[NodeState, list[nm.NodeEffect], str]
_OfNode = Callable[..., _NodeResult]


def _without(result: _NodeResult, kind: type[Any]) -> _NodeResult:
    state, effects, reason = result
    return state, [effect for effect in effects if not isinstance(effect, kind)], reason


@mistake((node_fence, "begin_fence"), seed=24)
def never_fences_itself(
    right: _OfNode, state: NodeState, generation: int, reason: str, *_: Any
) -> _NodeResult:
    """A node whose lease has ended continues to train, although other nodes may have its ranks."""
    return state, [], reason


@mistake((node_rules, "is_lease_ending"), seed=222, nodes=(2,), memory_steps=1)
def fences_too_late(right: _OfNode, state: NodeState, now_s: float) -> bool:
    """The node stops after the end of its lease, and not before it."""
    ends_s = state.lease.ends_s
    return ends_s is not None and now_s >= ends_s + state.config.fence_margin_s


@mistake((node_rules, "is_alone"), seed=222, nodes=(2,), memory_steps=1)
def waits_for_peers_it_has_not(right: _OfNode, state: NodeState) -> bool:
    """A node that trains alone waits for a failed collective before it stops."""
    return False


@mistake((node_orders, "enter_if_due"), seed=8)
def enters_without_a_lease(right: _OfNode, state: NodeState, now_s: float) -> _NodeResult:
    """A node takes part in a recovery without checking that it still has a lease."""
    free = state.with_lease(is_lost=False, ends_s=None, fenced=False)
    after, effects, reason = right(free, now_s)
    return replace(after, lease=state.lease), effects, reason


@mistake((node._HANDLERS, nm.Registered), seed=42)
def comes_back_without_a_fence(
    right: _OfNode, state: NodeState, event: nm.Registered, now_s: float
) -> _NodeResult:
    """A node that lost its lease and got a new one continues in the old generation."""
    result = _without(right(state, event, now_s), nm.Fence)
    return result[0].with_fence(kill_s=state.fence.kill_s), *result[1:]


@mistake((node._HANDLERS, nm.LeaseEnded), seed=24)
def never_comes_back(
    right: _OfNode, state: NodeState, event: nm.LeaseEnded, now_s: float
) -> _NodeResult:
    """A node that has lost its lease never asks for another one."""
    after, effects, reason = right(state, event, now_s)
    return replace(after, attempts=state.attempts), effects, reason


@mistake((node._HANDLERS, nm.Renewed), seed=434)
def renewed_and_stays_out(
    right: _OfNode, state: NodeState, event: nm.Renewed, now_s: float
) -> _NodeResult:
    """A plan arrives while the lease is about to end. When the lease is renewed, the node ignores
    this plan.
    """
    return _without(right(state, event, now_s), nm.EnterGeneration)


# ---------------------------------------------------------------- orders and reports


@mistake((node._CHANGES, OrderPart), seed=306)
def carries_orders_out_twice(
    right: _OfNode, state: NodeState, change: OrderPart, now_s: float
) -> _NodeResult:
    """Orders have no numbers. A node that reads an order again carries it out again."""
    return right(state.with_leadership(last_order=(0, 0), newest_term=0), change, now_s)


@mistake((node._CHANGES, OrderPart), seed=3)
def obeys_orders_to_its_former_life(
    right: _OfNode, state: NodeState, change: OrderPart, now_s: float
) -> _NodeResult:
    """An order names a node, but not its incarnation. So a node that has come back obeys old
    orders.
    """
    mine = None if change.incarnation is None else state.lease.incarnation
    return right(state, replace(change, incarnation=mine), now_s)


@mistake((node_reports, "report_inventory"), seed=8)
def tells_only_one_leader(
    right: Callable[..., _NodeResult | None], state: NodeState, event: Any, now_s: float
) -> _NodeResult | None:
    """A node reports its workers to the first leader only, and not to each new leader."""
    reported = state.leadership.inventory_reported
    if reported is not None and reported[0] == state.lease.incarnation:
        return None
    return right(state, event, now_s)


@mistake((node_reports, "send_due"), seed=63)
def never_repeats_a_report(
    right: Callable[..., Any], state: NodeState, now_s: float
) -> tuple[NodeState, Sequence[nm.NodeEffect]]:
    """A node waits for the answer to a lost request without a timeout."""
    return (state, []) if state.outbox.sent_s is not None else right(state, now_s)


@mistake((node._HANDLERS, nm.ReportsStored), seed=1)
def takes_all_for_stored(
    right: _OfNode, state: NodeState, event: nm.ReportsStored, now_s: float
) -> _NodeResult:
    """A node takes an answer for reports that were not in the request."""
    return right(state, nm.ReportsStored(state.outbox.next_number), now_s)


# ---------------------------------------------------------------- leaders


@mistake((leader, "_take_over_if_due"), seed=4)
def does_not_wait_for_inventories(right: Callable[..., None], turn: Any) -> None:
    """A new leader decides after the first node has reported. It takes all other nodes for lost."""
    known = turn.state.nodes
    turn.set(nodes={name: one for name, one in known.items() if one.joined is not None})
    right(turn)
    turn.set(nodes=known)


@mistake((leader._HANDLERS, leader.WriteFailed), seed=341)
def writes_a_record_once(right: Callable[..., None], turn: Any, event: Any) -> None:
    """A leader does not repeat a write that was not answered."""
    turn.set(in_flight=False, queue=turn.state.queue[1:])


@mistake((leader._Turn, "decide"), seed=2)
def only_notes_a_time_limit(right: Callable[..., None], turn: Any, event: ev.Event) -> None:
    """No decision follows the note that time has passed, so the old timer stays."""
    if isinstance(event, ev.TimePassed) and turn.state.job.plan is not None:
        turn.note([event])
    else:
        right(turn, event)


def _forgets(**fields: Any) -> Callable[..., failover.Resumed]:
    """As `failover.resume`, of an archive that lacks these."""

    def resume(
        right: Callable[..., failover.Resumed], config: Any, inputs: Any, now_s: float
    ) -> failover.Resumed:
        published = inputs.published
        if published is not None and published.archive is not None:
            published = replace(published, archive=replace(published.archive, **fields))
        return right(config, replace(inputs, published=published), now_s)

    return resume


@mistake((failover, "resume"), seed=587)
def new_leader_forgets_exclusions(*arguments: Any, **keywords: Any) -> failover.Resumed:
    """A new leader does not know which slots are excluded."""
    return _forgets(records=NodeRecords())(*arguments, **keywords)


@mistake((failover, "resume"), seed=222, nodes=(2,), memory_steps=1)
def new_leader_forgets_what_was_abandoned(*arguments: Any, **keywords: Any) -> failover.Resumed:
    """A new leader does not know from which steps older generations continued."""
    return _forgets(resumed_from=())(*arguments, **keywords)


@mistake((failover, "resume"), seed=8)
def new_leader_counts_from_0(
    right: Callable[..., failover.Resumed], *arguments: Any, **keywords: Any
) -> failover.Resumed:
    """A new leader numbers workers from 0 again."""
    resumed = right(*arguments, **keywords)
    return resumed._replace(state=replace(resumed.state, next_number=0))


@mistake((failover, "resume"), seed=8)
def new_leader_reads_no_orders(
    right: Callable[..., failover.Resumed], config: Any, inputs: Any, now_s: float
) -> failover.Resumed:
    """A new leader gives numbers to workers that the old leader has already used since the last
    plan.
    """
    return right(config, replace(inputs, newest_worker=-1), now_s)


@mistake((failover, "resume"), seed=59, nodes=(2, 3))
def new_leader_reads_no_reports(
    right: Callable[..., failover.Resumed], config: Any, inputs: Any, now_s: float
) -> failover.Resumed:
    """A new leader ignores reports that were sent to the old leader since the last plan."""
    return right(config, replace(inputs, backlog=()), now_s)


@mistake((failover, "resume"), seed=8)
def new_leader_misses_nobody(
    right: Callable[..., failover.Resumed], *arguments: Any, **keywords: Any
) -> failover.Resumed:
    """A new leader does not notice which nodes left before it began to lead."""
    resumed = right(*arguments, **keywords)
    events = tuple(event for event in resumed.events if not isinstance(event, ev.NodeLeft))
    return resumed._replace(events=events)


# ---------------------------------------------------------------- who may be in the next generation


def _without_exclusions(state: JobState) -> JobState:
    records = state.records.without_exclusion(state.records.marked)
    return replace(state, records=records.change(records.marked, defects={}))


@mistake((next_members, "choose_members"), seed=5)
def gives_an_excluded_slot_a_rank(
    right: Callable[..., Membership], state: JobState, **keywords: Any
) -> Membership:
    """An excluded slot gets a rank."""
    return right(_without_exclusions(state), **keywords)


@mistake((transitions, "slots_of"), (orders, "slots_of"), (standby, "slots_of"), seed=5)
def fills_excluded_slots(
    right: Callable[..., Iterator[Slot]], state: JobState, name: str
) -> Iterator[Slot]:
    """A standby node gets ranks on all of its slots, including the excluded ones."""
    return right(_without_exclusions(state), name)


@mistake((next_members, "choose_members"), seed=4)
def takes_in_more_than_the_most(
    right: Callable[..., Membership], state: JobState, **keywords: Any
) -> Membership:
    """All standby nodes get ranks, although this exceeds the maximum number of nodes."""
    return right(replace(state, config=replace(state.config, max_nodes=10**6)), **keywords)


@mistake((recovery, "too_few"), seed=6)
def goes_on_below_the_minimum(
    right: Callable[..., str], state: JobState, chosen: Membership, *rest: Any
) -> str:
    """The job continues with fewer nodes than the minimum."""
    return "" if chosen.world_size else right(state, chosen, *rest)


@mistake((membership, "_dense"), seed=21)
def leaves_holes_in_the_ranks(right: Callable[..., Any], filled: Ranks) -> dict[int, int]:
    """After the loss of ranks, ranks beyond the new world size keep their numbers."""
    return {}


@mistake((membership, "_take"), seed=19)
def gives_one_spare_two_ranks(
    right: Callable[..., Any], extra: dict[Worker, WorkerState], slot: Slot, *, ready: bool
) -> Worker | None:
    """A spare that got a rank stays in the list of spares."""
    return right(dict(extra), slot, ready=ready)


@mistake(
    (transitions, "staff"),
    *((module, "staff") for module in (failures, node_handlers, progress_handlers)),
    (recovery, "staff"),
    seed=8,
)
def forgets_the_spares(right: Callable[..., None], *_: Any, **__: Any) -> None:
    """The job starts neither spares nor the workers of standby nodes."""


@mistake((next_members, "choose_members"), seed=80)
def never_starts_a_replacement(
    right: Callable[..., Membership], state: JobState, **keywords: Any
) -> Membership:
    """The job waits for a replacement without starting one."""
    return dataclasses.replace(right(state, **keywords), to_start=())


@mistake((membership, "_take"), seed=173, nodes=(1, 2))
def takes_who_is_not_ready(
    right: Callable[..., Any], extra: dict[Worker, WorkerState], slot: Slot, *, ready: bool
) -> Worker | None:
    """A worker gets a rank while it is still starting, or still in an older generation."""
    return right(extra, slot, ready=True) or right(extra, slot, ready=False)


@mistake((recovery, "_hand_over"), seed=7)
def keeps_members_among_the_unranked(
    right: Callable[..., None], draft: DecisionDraft, *rest: Any
) -> None:
    """A worker that got a rank stays in the list of workers without a rank."""
    unranked = dict(draft.state.unranked)
    right(draft, *rest)
    draft.set(unranked={**unranked, **draft.state.unranked})


# ---------------------------------------------------------------- from which step it goes on


@mistake((next_members, "newest_resume_point"), seed=0, memory_steps=4)
def resumes_one_step_too_early(
    right: Callable[..., Any], *held: Any, **known: Any
) -> ResumePoint | None:
    """The job continues one step before the newest step of which a copy exists."""
    resume_point: ResumePoint | None = right(*held, **known)
    return resume_point and replace(resume_point, step=max(0, resume_point.step - 1))


@mistake((next_members, "newest_resume_point"), seed=0, memory_steps=4)
def resumes_from_the_oldest(
    right: Callable[..., ResumePoint | None], held: Iterator[Group], **known: Any
) -> ResumePoint | None:
    """The job continues from the oldest copy, and not from the newest one."""
    groups = list(held)
    steps = [state_copy.step for _, state_copies in groups for state_copy in state_copies]
    if not steps:
        return right(groups, **known)
    oldest = [(ranks, tuple(h for h in what if h.step == min(steps))) for ranks, what in groups]
    return right(oldest, **{**known, "durable_step": None})


@mistake((next_members, "newest_resume_point"), seed=38)
def forgets_the_disk(
    right: Callable[..., ResumePoint | None], held: Any, **known: Any
) -> ResumePoint | None:
    """The job ignores checkpoints on disk."""
    return right(held, **{**known, "durable_step": None})


@mistake((next_members, "newest_resume_point"), seed=4, memory_steps=1)
def takes_everybody_for_a_source(
    right: Callable[..., ResumePoint | None], held: Iterator[Group], **known: Any
) -> ResumePoint | None:
    """A rank with an older copy is asked to send the newest one."""
    groups = list(held)
    resume_point = right(groups, **known)
    if resume_point is None or not resume_point.source_ranks:
        return resume_point
    return replace(resume_point, sources=spans(from_spans(ranks for ranks, what in groups if what)))


@mistake((JobState, "is_continued"), seed=77)
def counts_an_abandoned_branch(
    right: Callable[..., bool], state: JobState, held: StateCopy
) -> bool:
    """The job counts steps from which no later generation has continued."""
    return True


@mistake((recovery, "_for_lost_nodes"), seed=10, memory_steps=1)
def does_not_wait_for_sources(right: Callable[..., Wait | None], *_: Any) -> None:
    """The job gives up an unreachable node, although this node has the only copy of the state."""


@mistake((waits, "for_orphans"), seed=852)
def does_not_wait_for_orphans(right: Callable[..., Wait | None], *_: Any) -> None:
    """No node of the last generation answers. The job takes all of them for dead."""


# ---------------------------------------------------------------- verdicts, bounds, the end


@mistake((coordinator.TABLE[ev.NodeLeft], Phase.RESTORING), seed=42)
def loses_nodes_in_silence(
    right: Callable[..., None], draft: DecisionDraft, event: ev.NodeLeft
) -> None:
    """A node is lost while the other nodes restore their state, and the job does not react."""
    draft.set(nodes={node: num for node, num in draft.state.nodes.items() if node != event.node})


@mistake((JobState, "is_current"), seed=75, nodes=SEVERAL)
def hears_any_generation(right: Callable[..., bool], state: JobState, generation: int) -> bool:
    """A report about an older generation counts for the current one."""
    return True


@mistake((DecisionDraft, "wait"), seed=0)
def waits_without_a_bound(
    right: Callable[..., None], draft: DecisionDraft, kind: str, text: str, timeout_s: Any
) -> None:
    """No phase of a recovery has a timeout."""
    right(draft, kind, text, None)


@mistake((transitions, "_enforce"), seed=29)
def never_kills_who_stays(right: Callable[..., None], draft: DecisionDraft, inside: Ranks) -> None:
    """A rank that does not leave the train function gets more time, without an end."""
    draft.wait(WaitKind.LEAVE, "", draft.state.config.kill_timeout_s)


@mistake((transitions, "_enforce"), seed=388, nodes=SEVERAL)
def kills_who_came_out(right: Callable[..., None], draft: DecisionDraft, inside: Ranks) -> None:
    """After the timeout, the job kills all ranks, and not only those that did not leave."""
    roster = draft.state.roster
    right(draft, roster.alive & ~roster.killed)


@mistake((transitions, "judge"), seed=62)
def counts_an_error_twice(right: Callable[..., FaultVerdict], state: JobState) -> FaultVerdict:
    """The first occurrence of an error counts as a repetition in a new process."""
    cause = policy.root_cause(state.recovery.faults)
    if cause is not None and cause.error is not None:
        key = (cause.step, cause.error.type_name, cause.error.frame)
        state = replace(state, errors_seen=state.errors_seen | {key})
        state = state.updated(OpenTrials, new_ranks=((0, 99),))
    return right(state)


@mistake((progress, "count_attempt"), seed=5)
def forgets_that_a_step_was_made(right: Callable[..., Any], state: JobState, **_: Any) -> JobState:
    """A generation that has committed steps counts as one without progress."""
    assert state.plan is not None
    return replace(state, num_without_progress=state.plan.generation + 1)


@mistake((progress, "has_new_step"), seed=3, family="endless")
def takes_a_repeated_step_for_a_new_one(right: Callable[..., bool], state: JobState) -> bool:
    """A job that returns by exactly one step after each death never ends."""
    assert state.plan is not None
    return right(state) or state.generation.step == state.plan.resume_point.step + 1


@mistake((transitions._ADVANCE, Phase.RUNNING), seed=12)
def is_done_when_the_first_one_is(right: Callable[..., None], draft: DecisionDraft) -> None:
    """The job ends when the first rank has returned from the train function."""
    if draft.state.roster.of(Status.FINISHED):
        ending.close(draft, Outcome.DONE, "every rank has finished")
    else:
        right(draft)


@mistake((recovery, "_without_state"), seed=0, memory_steps=4, nodes=(1,))
def asks_for_nodes_on_a_single_one(right: Callable[..., Ending], *arguments: Any) -> Ending:
    """A job on one node that has lost its state ends with exit code 68, and not with 70."""
    return replace(right(*arguments), outcome=Outcome.NODE_LOST)


@mistake((recovery, "_without_state"), seed=39, memory_steps=4, nodes=(3,))
def asks_for_nodes_without_a_state(right: Callable[..., Ending], state: JobState, held: Any) -> Any:
    """A job on several nodes that has lost its state ends with exit code 68, and not with 70."""
    ended = right(state, held)
    return replace(ended, outcome=Outcome.NODE_LOST) if state.config.max_nodes > 1 else ended


@mistake((transitions, "judge"), seed=45, nodes=(1, 2))
def asks_for_nodes_without_progress(
    right: Callable[..., FaultVerdict], state: JobState
) -> FaultVerdict:
    """A job that makes no progress ends with exit code 68, and not with 70."""
    verdict = right(state)
    is_stuck = verdict.outcome is Outcome.UNRECOVERABLE
    return verdict._replace(outcome=Outcome.NODE_LOST) if is_stuck else verdict


# ---------------------------------------------------------------- memory checkpoints

_InMemory = Callable[[JobState, Membership], list[Group]]


@mistake((next_members, "memory_checkpoints_for"), seed=2, memory_steps=4)
def uses_the_older_memory_checkpoint(right: _InMemory, state: JobState, chosen: Membership) -> Any:
    """The job continues from the older of the two memory checkpoints of a node."""
    return [(ranks, held[-1:]) for ranks, held in right(state, chosen)]


@mistake((next_members, "memory_checkpoints_for"), seed=2, memory_steps=4)
def forgets_the_memory_checkpoints(right: _InMemory, state: JobState, chosen: Membership) -> Any:
    """The job ignores memory checkpoints."""
    return []


@mistake((next_members, "memory_checkpoints_for"), seed=23, memory_steps=4)
def reads_the_memory_of_another_node(right: _InMemory, state: JobState, chosen: Membership) -> Any:
    """Rank 0 is asked to read a memory checkpoint that only another node has."""
    return [((0, 0), held) for _, held in right(state, chosen)]


@mistake((next_members, "memory_checkpoints_for"), seed=222, nodes=(2,), memory_steps=1)
def uses_an_abandoned_memory_checkpoint(
    right: _InMemory, state: JobState, chosen: Membership
) -> Any:
    """The job uses a memory checkpoint, although a later generation began before its step."""
    return right(replace(state, resumed_from=()), chosen)


# ---------------------------------------------------------------- meshes

_MESH: dict[str, Any] = {"memory_steps": 4, "has_mesh": True}


@mistake((resume_points, "_by_version"), seed=0, **_MESH)
def mixes_steps(right: Callable[..., Any], held: Iterator[Group], **keywords: Any) -> Any:
    """A shard of an older step takes the place of a lost shard."""
    there = right(held, **keywords)
    for new, old in permutations(there, 2):
        if old.sharding_id == new.sharding_id and old.version < new.version:
            there[new] = there[old] + there[new]
    return there


@mistake((resume_points, "_by_version"), seed=21, nodes=(3,), memory_steps=1, has_mesh=True)
def mixes_shardings(right: Callable[..., Any], held: Iterator[Group], **keywords: Any) -> Any:
    """A shard of another mesh takes the place of a lost shard with the same number."""
    there = right(held, **keywords)
    for one, other in permutations(there, 2):
        if one.version == other.version:
            there[one] += [pair for pair in there[other] if pair[1].shards.stop <= one.num_shards]
    return there


@mistake(
    (coordinator.TABLE[ev.CheckpointsInMemory], Phase.STOPPING),
    (coordinator.TABLE[ev.CheckpointsInMemory], Phase.RUNNING),
    seed=9,
    **_MESH,
)
def forgets_the_peer_checkpoints(
    right: Callable[..., None], draft: DecisionDraft, event: ev.CheckpointsInMemory
) -> None:
    """The job ignores the shards that a node has received from another node."""
    plan = draft.state.plan
    assert plan is not None
    kept = (
        label.of_shard(shard)
        for label in event.state_copies
        for shard in label.shards
        if (label.generation, label.num_shards) != (plan.generation, plan.world_size)
        or shard in plan.ranks_on(event.node)
    )
    right(draft, replace(event, state_copies=tuple(kept)))


# ---------------------------------------------------------------- sections


@mistake((resume_points, "_by_version"), seed=0, num_sections=1, memory_steps=1, has_mesh=True)
def mixes_sections(right: Callable[..., Any], held: Iterator[Group]) -> Any:
    """A shard from before a section takes the place of a lost shard."""
    there = right(held)
    for new, old in permutations(there, 2):
        if new == old._replace(version=(old.version.step, old.version.num_sections + 1)):
            there[new] = there[old] + there[new]
    return there


# ---------------------------------------------------------------- lost records


@mistake((failures, "_give_up_step"), seed=176, family="records")
def looks_for_lost_records_again(right: Callable[..., None], *_: Any) -> None:
    """The job continues from the same step after it has heard that records are lost."""


# ---------------------------------------------------------------- the last write

_DISK: dict[str, Any] = {"nodes": (1, 2, 3), "has_disk": True}


@mistake((last_write, "_give_up"), seed=11, **_DISK)
def claims_an_unsaved_step(right: Callable[..., None], draft: DecisionDraft, *_: Any) -> None:
    """A job whose last write has failed ends as done, or as stopped."""
    assert draft.state.outcome is not None
    ending.close(draft, draft.state.outcome, "the write has failed")


@mistake((last_write, "note_written"), seed=1, **_DISK)
def writes_the_last_step_once(
    right: Callable[..., None], draft: DecisionDraft, event: Persisted
) -> None:
    """The job gives up when the first attempt to write its last step has failed."""
    right(draft, event)
    if draft.state[LastWrite].problem:
        draft.update(LastWrite, by_s=draft.now_s)


@mistake((last_write, "note_written"), seed=1, **_DISK)
def pauses_until_the_end(
    right: Callable[..., None], draft: DecisionDraft, event: Persisted
) -> None:
    """After a failed write, the job waits until its time is over, but makes no other attempt."""
    right(draft, event)
    if draft.state[LastWrite].problem:
        draft.update(LastWrite, retry_s=draft.state[LastWrite].by_s)


@mistake((last_write, "_last_step"), seed=187, nodes=(1,), memory_steps=4, has_disk=True)
def stops_without_the_memory_checkpoint(right: Callable[..., Any], state: JobState, _: Any) -> Any:
    """If the ranks die during a stop, the job does not write the memory checkpoint."""
    return right(state, ())


@mistake((last_write, "_may_be_newer_elsewhere"), seed=188, **_DISK)
def stops_without_the_absent_nodes(right: Callable[..., bool], *_: Any) -> bool:
    """A stop claims that the newest step is on disk, although all ranks are cut off."""
    return False


@mistake((stop_requests, "pause"), seed=198, **_DISK)
def aborts_at_a_signal(
    right: Callable[..., None], draft: DecisionDraft, reason: str, by_s: float, **_: bool
) -> None:
    """A signal interrupts the ranks wherever they are."""
    right(draft, reason, draft.now_s)


@mistake((last_write, "_num_lost_steps"), seed=187, nodes=(1,), memory_steps=4, has_disk=True)
def hides_the_lost_steps(right: Callable[..., int], state: JobState) -> int:
    """A stop that has only written a memory checkpoint does not say what it has lost."""
    return 0


@mistake((node_stop, "_has_unsaved_step"), seed=188, **_DISK)
def a_node_claims_an_unsaved_step(right: Callable[..., bool], state: NodeState) -> bool:
    """A node that stops without a leader claims that its newest step is on disk."""
    return False


@mistake((node_stop, "has_reacted"), seed=86, **_DISK)
def takes_a_notice_for_the_end(right: Callable[..., bool], *_: Any) -> bool:
    """A script returns early at the notice of a stop, and the job ends as done."""
    return False


@mistake((node_stop, "after_notice"), seed=789, **_DISK)
def a_notice_prolongs_the_grace_period(
    right: Callable[..., Any], config: NodeConfig, notice: StopRequest, now_s: float
) -> StopRequest:
    """The grace period begins only when the script has had its time."""
    return notice._replace(at_s=notice.at_s + right(config, notice, now_s).spent_s)


# ---------------------------------------------------------------- checkpoints that cannot be used


@mistake((scans, "_doubt_disk"), seed=2, **_DISK)
def takes_an_error_for_damage(
    right: Callable[..., None], draft: DecisionDraft, bad: BadCheckpoint
) -> None:
    """After an error of the storage, the job takes the checkpoint before."""
    right(draft, replace(bad, is_damaged=True))


@mistake((recovery, "_has_had_no_copy"), seed=2, **_DISK)
def begins_again_after_damage(right: Callable[..., bool], state: JobState) -> bool:
    """If no checkpoint can be used, the job begins at step 0."""
    return right(state) or state.doubts_durable


@mistake((recovery, "_has_had_no_copy"), seed=0, memory_steps=4)
def begins_again_after_any_loss(right: Callable[..., bool], state: JobState) -> bool:
    """A job whose memory checkpoints are lost with their nodes begins at step 0."""
    return True


@mistake((recovery, "_has_had_no_copy"), seed=173, **_DISK)
def never_begins_again(right: Callable[..., bool], state: JobState) -> bool:
    """A job whose ranks die before its first copy ends."""
    return False


@mistake((scans, "_needs_scan"), seed=3, **_DISK)
def does_not_look_for_the_one_before(
    right: Callable[..., bool], state: JobState, *rest: Any
) -> bool:
    """After a damaged checkpoint, the job ends without a look for an older one."""
    return not state[DamagedCheckpoints].steps and right(state, *rest)


@mistake((back_off.OutagesPolicy, "judge"), seed=0, family="outages")
def counts_an_outage_as_a_bug(right: Callable[..., Any], *_: Any) -> None:
    """The error of an outage is counted like any other one."""


@mistake((back_off, "back_off_after"), seed=2, family="outages")
def back_offs_do_not_grow(right: Callable[..., float], *_: Any) -> float:
    """The job tries again each second."""
    return 1.0


@mistake((back_off, "_is_time_over"), seed=2, family="outages")
def waits_only_a_minute(right: Callable[..., bool], state: JobState) -> bool:
    """The job ignores the time that the user allows for an outage."""
    outage = state[OutageState].outage
    return outage is not None and outage.waited_s > 60


@mistake((origin, "_has_stayed"), seed=2, family="outages")
def blames_a_node_for_a_server(right: Callable[..., bool], state: JobState) -> bool:
    """An error that has followed its rank in an exchange counts against the node."""
    return state[OpenTrials].exchange is not None


@mistake((origin, "_replace_proven"), seed=44, family="outages")
def replaces_a_stale_node_late(right: Callable[..., bool], draft: Any, nodes: Any) -> bool:
    """A node with a stale mount keeps its ranks for minutes, although a standby node waits."""
    return draft.state[OutageState].outage.waited_s > 200 and right(draft, nodes)


@mistake((origin, "_is_safe"), seed=8, family="outages")
def keeps_stale_handles(right: Callable[..., bool], *_: Any, **__: Any) -> bool:
    """No rank gets a new process in an outage."""
    return False


@mistake((scans, "judge_checkpoint"), seed=2, **_DISK)
def reads_a_checkpoint_once(right: Callable[..., Any], state: JobState) -> Any:
    """A single error of the storage ends the job."""
    verdict = right(state)
    is_error = verdict is not None and not state[DamagedCheckpoints].steps
    return verdict._replace(outcome=Outcome.UNREADABLE) if is_error else verdict


@mistake((DecisionDraft, "know"), seed=46, **_DISK)
def believes_in_a_damaged_checkpoint(
    right: Callable[..., None],
    draft: DecisionDraft,
    committed_step: int = 0,
    durable_step: int | None = None,
) -> None:
    """A worker still remembers a damaged checkpoint, and its report counts."""
    draft.see_durable(durable_step)
    right(draft, committed_step)


# ---------------------------------------------------------------- broken machines


@mistake((trials, "suspect"), seed=2, has_machines=True)
def uses_no_standby_node(right: Callable[..., bool], *_: Any, **__: Any) -> bool:
    """A node with many faults keeps its ranks, although a standby node waits."""
    return False


@mistake((machines, "_renew"), seed=26, has_machines=True)
def blames_a_machine_for_an_old_process(right: Callable[..., Any], *_: Any) -> None:
    """A rank moves at once, and passes its step only because it has a new process."""


@mistake((donors, "_giving_nodes"), seed=44, nodes=(2,), memory_steps=10, has_mesh=True)
def ignores_the_state_of_excluded_slots(right: Callable[..., Any], state: JobState) -> Any:
    """The job returns to a checkpoint, although a worker in an excluded slot has its shard."""
    return right(state) - {slot.node for slot in state.excluded}


@mistake((machines, "_may_be_of_age"), seed=26, has_machines=True)
def renews_only_one_node(right: Callable[..., bool], draft: DecisionDraft, *rest: Any) -> bool:
    """The script is blamed if an error comes in the old processes of a second node."""
    return draft.state[OpenTrials].renewal is None and right(draft, *rest)


@mistake((machines, "replaceable_nodes"), seed=199, has_machines=True)
def keeps_a_node_with_too_few_devices(right: Callable[..., Any], state: JobState) -> Any:
    """A sharded job that has lost one device waits for nodes, although a standby node is there."""
    return ()


@mistake((policy, "_places_of_cause"), seed=306, has_machines=True)
def needs_the_same_symptom_twice(right: Callable[..., Any], state: JobState) -> Any:
    """A machine that fails in another way each time ends the job."""
    return set()


@mistake((exchange, "has_stayed"), seed=12, has_machines=True)
def blames_the_script_after_an_exchange(right: Callable[..., bool], *_: Any) -> bool:
    """A fault that stays with its machine ends the job as a bug of the script."""
    return False


@mistake((orders, "_compares_ranks"), seed=96, has_machines=True)
def blames_the_fastest_node(right: Callable[..., bool], state: JobState) -> bool:
    """After an exchange, the first error interrupts the ranks that would raise it, too."""
    return False


@mistake((trials, "deciding_step"), seed=2, has_machines=True)
def never_hears_that_the_step_is_passed(right: Callable[..., int], state: JobState) -> int:
    """A job that has returned to a checkpoint does not notice that its suspect was to blame."""
    return 0


@mistake((node_test, "judge"), seed=23, has_machines=True)
def blames_each_node_of_a_failed_pair(right: Callable[..., Any], results: Any, *rest: Any) -> Any:
    """The good partners of a bad node are excluded, too, and never return."""
    failed = (name for name, its in results.items() if any(link.problem for link in its.links))
    return right(results, *rest)._replace(good=frozenset(), bad=dict.fromkeys(failed, "no answer"))


@mistake((inspection, "watch_standby"), seed=7, has_machines=True)
def tests_no_waiting_node(right: Callable[..., Any], draft: DecisionDraft) -> None:
    """While the job trains, nobody notices that a node without ranks breaks, or is repaired."""


# ---------------------------------------------------------------- resilient drain


@mistake((transitions, "pause"), seed=14, family="drains")
def drains_without_a_pause(
    right: Callable[..., None], draft: DecisionDraft, reason: str, **_: bool
) -> None:
    """The ranks are aborted in the middle of their step."""
    (orders.abort if draft.state.records.drained else right)(draft, reason)


@mistake((stop_requests, "_answer"), seed=0, family="drains")
def refuses_in_silence(right: Callable[..., None], draft: Any, requests: Any, why: str) -> None:
    """A command that is refused waits for ever."""
    right(draft, () if why else requests, why)


@mistake((stop_requests, "_answer"), seed=6, family="drains")
def calls_a_refusal_a_success(right: Callable[..., None], draft: Any, asked: Any, why: str) -> None:
    """The command returns with 0, although the node stays."""
    right(draft, asked, "" if "without it" in why else why)


@mistake((recovery, "keep_drained"), seed=73, family="drains")
def stops_for_a_drain(right: Callable[..., bool], draft: DecisionDraft) -> bool:
    """The job stops if it loses other nodes before the drained one has left."""
    return False


@mistake((stop_requests, "_is_needed"), seed=2, family="drains")
def lets_the_store_of_the_ranks_go(right: Callable[..., bool], state: JobState, node: str) -> bool:
    """A leader that is drained leaves while the next generation meets at its store."""
    return right(replace(state, store_node=""), node)


# ---------------------------------------------------------------- growth


@mistake((transitions, "scale_up_due_s"), seed=6, family="growth")
def never_grows(right: Callable[..., float | None], state: JobState) -> None:
    """The job takes no node in that joins after its start."""


@mistake((transitions, "pause"), seed=0, family="growth")
def grows_without_a_pause(right: Callable[..., None], draft: DecisionDraft, reason: str) -> None:
    """The ranks are aborted for a scale-up, as if they always had their last step."""
    (orders.abort if reason == "adding standby nodes" else right)(draft, reason)


# ---------------------------------------------------------------- racks


@mistake((membership, "best_ready"), seed=34, family="racks")
def takes_any_standby_node(right: Callable[..., Any], state: JobState, *rest: Any) -> Any:
    """The first standby node replaces a lost one, whatever its rack is."""
    return right(replace(state, racks={}), *rest)


@mistake((membership, "assign"), (choice, "assign"), seed=2, family="racks")
def gives_a_node_any_ranks(right: Callable[..., Any], free: Any, *rest: Any) -> Any:
    """The nodes that join do not get the ranks that their racks have lost."""
    return right(dict.fromkeys(free), *rest)


@mistake((choice, "assign"), seed=26, family="racks")
def ignores_the_groups_of_a_mesh(right: Callable[..., Any], *arguments: Any) -> Any:
    """The ranks follow the racks, although a rack ends in the middle of a group."""
    return right(*arguments[:3])


@mistake((recovery, "_with_racks"), seed=2, family="racks")
def keeps_copies_in_their_rack(right: Callable[..., Any], state: JobState, plan: Any) -> Any:
    """Each node sends its copies to the node with the next ranks."""
    return plan


# ---------------------------------------------------------------- roll-backs


@mistake((JobState, "is_too_new"), seed=4, family="roll-backs")
def goes_back_too_little(right: Callable[..., bool], state: JobState, step: int) -> bool:
    """A roll-back takes a memory checkpoint that has already trained on the spike."""
    return False


@mistake((scans, "_needs_scan"), seed=0, family="roll-backs")
def gives_a_roll_back_up_at_once(right: Callable[..., bool], state: JobState, *rest: Any) -> bool:
    """The job does not look for an older checkpoint on disk."""
    return state[NanHistory].roll_back is None and right(state, *rest)


@mistake((spikes, "review"), seed=16, family="roll-backs")
def rolls_back_without_a_limit(right: Callable[..., Any], draft: Any, verdict: Any) -> Any:
    """The roll-backs do not count against --max-skips."""
    draft.update(NanHistory, num_skips=0)
    return right(draft, verdict)


@mistake((NanPrecautions, "skipped_from"), seed=31, family="roll-backs")
def takes_any_state_for_rolled_back(right: Any, precautions: Precautions, step: int) -> Any:
    """A restored state claims to have skipped all steps that the plan skips."""
    return right(precautions, 0)


# ---------------------------------------------------------------- NaN


@mistake((DecisionDraft, "keep_only_checkpoints"), seed=2, family="nan")
def keeps_the_poisoned_state(right: Callable[..., None], draft: DecisionDraft) -> None:
    """After an anomaly, the job continues with the state that its ranks have."""


@mistake((last_write, "note_written"), seed=409, family="nan")
def writes_poison_again(right: Callable[..., None], draft: DecisionDraft, event: Persisted) -> None:
    """The job takes a poisoned last step for an error of the storage."""
    right(draft, replace(event, poison=None))


@mistake((failures, "note_leaving"), seed=44, family="nan")
def is_done_with_poison(
    right: Callable[..., Ranks], draft: DecisionDraft, event: Any, ranks: Ranks, status: Status
) -> Ranks:
    """A rank that finds poison at the end of the training counts as finished."""
    has_found = isinstance(event, ev.WorkerFailed) and NanInfo.of(event.error).anomaly is not None
    if not has_found or draft.state.config.makes_copies:  # a copy would have found it earlier
        return right(draft, event, ranks, status)
    right(draft, event, ranks, Status.FINISHED)
    return 0


@mistake((JobState, "is_continued"), seed=10, family="nan")
def gives_up_good_checkpoints(right: Callable[..., bool], state: JobState, its: StateCopy) -> bool:
    """After an anomaly, the job also gives up its memory checkpoints, and may begin again."""
    return right(state, its) and not state.is_distrusted


@mistake((anomalies, "note_anomaly"), seed=116, family="nan")
def makes_no_copy_before_the_wrong_step(
    right: Callable[..., None], draft: DecisionDraft, event: ev.WorkerFailed
) -> None:
    """A job that ends because of a batch does not have its last good step on disk."""
    right(draft, event)
    draft.update(NanHistory, wrong_step=-1)


@mistake((machines, "_move_repeated"), seed=38, family="nan")
def skips_without_a_comparison(
    right: Callable[..., Any], draft: DecisionDraft, verdict: FaultVerdict, finding: Any
) -> Any:
    """A job that may skip a step does not try it on other hardware."""
    return verdict if NanConfig.of(draft.state.config).skips_nan else right(draft, verdict, finding)


@mistake((exchange, "has_stayed"), seed=78, family="nan")
def blames_a_machine_for_a_batch(right: Callable[..., bool], *_: Any) -> bool:
    """A NaN that has followed its batch in an exchange counts against the hardware."""
    return True


@mistake((failover, "archive"), seed=9, family="nan")
def a_new_leader_forgets_the_skips(right: Callable[..., Any], state: JobState) -> Any:
    """The skipped steps are not published with the plan."""
    return right(state.updated(NanHistory, skipped=()))


@mistake((anomalies, "skip_if_allowed"), seed=24, family="nan")
def skips_without_a_limit(right: Callable[..., Any], draft: DecisionDraft, verdict: Any) -> Any:
    """The job does not count the steps that it skips."""
    draft.update(NanHistory, num_skips=0)
    return right(draft, verdict)


@mistake((updates, "_advance_probation"), seed=0, family="updates")
def accepts_code_after_one_step(
    right: Callable[..., None], draft: DecisionDraft, plan: Any, probation: Any
) -> None:
    """The first step of the new code ends its probation."""
    right(draft, plan, replace(probation, end_step=plan.resume_point.step + 1))


@mistake((failover, "resume"), seed=1, family="updates")
def a_new_leader_forgets_the_update(
    right: Callable[..., Any], config: Any, inputs: Any, now_s: float
) -> Any:
    """A new leader does not read what was announced since the last plan."""
    return right(config, AnnouncedUpdates().into(inputs), now_s)


@mistake((updates, "_have_all_obtained"), seed=0, family="updates")
def switches_before_the_code_has_spread(right: Callable[..., bool], *_: Any) -> bool:
    """The probation does not wait until all nodes have its code."""
    return True


@mistake((updates, "_is_kept"), seed=14, family="updates")
def tries_code_without_a_way_back(right: Callable[..., bool], *_: Any) -> bool:
    """A probation begins although no memory checkpoint has the state of the update."""
    return True


@mistake((updates, "conclude"), seed=0, family="updates")
def blames_slots_for_new_code(right: Callable[..., bool], draft: DecisionDraft) -> bool:
    """The deaths in a probation count like any others."""
    orders.count(draft, draft.state.recovery.faults if draft.state.is_provisional else ())
    return right(draft)


@mistake((updates, "_advance_probation"), seed=0, family="updates")
def gives_up_code_that_goes_on(
    right: Callable[..., None], draft: DecisionDraft, *rest: Any
) -> None:
    """An update fails while its ranks still train, so that they keep their steps."""
    update = draft.state[CodeHistory].newest
    if draft.state.generation.stepped and update and not update.is_over:
        updates._fail(draft, "too early")
    right(draft, *rest)


@mistake((anomalies, "note_anomaly"), seed=2, family="nan")
def watches_no_step(right: Callable[..., None], draft: DecisionDraft, event: Any) -> None:
    """The ranks repeat their steps without a look, so the job never finds the wrong one."""
    right(draft, event)
    draft.update(NanHistory, watch_until=0)


def main(names: Sequence[str]) -> None:
    rows = table([]).splitlines()
    for name in names or list(MUTANTS):
        print("\n".join([*rows, table([name]).splitlines()[-1]]), flush=True)
        rows = []


if __name__ == "__main__":
    main(sys.argv[1:])
