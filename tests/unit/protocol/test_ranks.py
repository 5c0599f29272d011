"""Sets of ranks, and what is kept with them: nothing differs from a record for each rank."""

import itertools
import random

import pytest
from msgspec import structs

from resilient.core.protocol import events as ev
from resilient.core.protocol import ranks
from resilient.core.protocol.model import (
    Config,
    Member,
    Phase,
    Plan,
    ResumeKind,
    ResumePoint,
    Slot,
    StateCopy,
    Status,
    Worker,
    runs_of,
)
from resilient.core.protocol.resume_point import groups_of
from resilient_run.core.decisions.job import coordinator
from resilient_run.core.decisions.roster import Roster
from resilient_run.core.decisions.state import JobState

WIDTHS = (0, 1, 2, 17, 64, 300)


def some_sets(num_sets: int = 300) -> list[set[int]]:
    rng = random.Random(5)
    sets: list[set[int]] = [set(range(width)) for width in WIDTHS]
    for _ in range(num_sets):
        width, share = rng.choice(WIDTHS), rng.choice([0.01, 0.5, 0.99])
        sets.append({rank for rank in range(width) if rng.random() < share})
    return sets


def test_a_set_and_back() -> None:
    for wanted in some_sets():
        mask = ranks.from_ranks(random.Random(1).sample(sorted(wanted), len(wanted)))
        assert mask == sum(ranks.bit(rank) for rank in wanted)
        assert list(ranks.iterate(mask)) == sorted(wanted)
        assert ranks.count(mask) == len(wanted)
        assert [rank for rank in range(310) if ranks.has(mask, rank)] == sorted(wanted)
        spans = ranks.spans(mask)
        assert ranks.from_spans(spans) == mask
        assert [r for first, last in spans for r in range(first, last + 1)] == sorted(wanted)
        assert all(a[1] + 1 < b[0] for a, b in itertools.pairwise(spans))
    assert ranks.full(0) == 0 and list(ranks.iterate(ranks.full(70))) == list(range(70))


def test_a_large_set_can_be_shown() -> None:
    """Python refuses to write out a number of 80,000 bits; a failing test must be able to."""
    large = ranks.full(80_000) & ~ranks.bit(7)
    assert ranks.show(large) == "0-6,8-79999" and ranks.show(0) == "-"
    state = JobState(
        Config(), roster=Roster(ready=large, state_copies=(((8, 79_999), (StateCopy(5),)),))
    )
    assert "ready=0-6,8-79999" in repr(state)


# ---------------------------------------------------------------- the roster


def test_the_roster_is_a_record_for_each_rank() -> None:
    rng = random.Random(9)
    roster = Roster(starting=ranks.full(12))
    known = dict.fromkeys(range(12), (Status.STARTING, ()))
    held = [(), (StateCopy(4),), (StateCopy(5),), (StateCopy(4, "copy"),)]
    for _ in range(500):
        some = set(rng.sample(sorted(known), rng.randint(0, len(known))))
        if rng.random() < 0.05 and len(known) > 3:
            roster = roster.without(ranks.from_ranks(list(some)[:1]))
            known = {rank: was for rank, was in known.items() if rank not in list(some)[:1]}
        else:
            status, state_copies = rng.choice(list(Status)), rng.choice(held)
            roster = roster.put(ranks.from_ranks(some), status, [((0, 11), state_copies)])
            known |= dict.fromkeys(some, (status, state_copies))
        assert set(ranks.iterate(roster.alive)) == set(known)
        for rank, was in known.items():
            assert (roster.status_of(rank), roster.state_copies_of(rank)) == was
        by_rank = ((rank, known[rank][1]) for rank in sorted(known))
        assert [*roster.state_copies] == groups_of(by_rank), "equal neighbours are one group"


def test_a_kill_is_forgotten_with_the_process() -> None:
    roster = Roster(ready=0b11, killed=0b01).put(0b01, Status.READY, [((0, 0), (StateCopy(3),))])
    assert roster.killed == 0b01
    assert roster.without(0b01) == Roster(ready=0b10)


# ---------------------------------------------------------------- plans


def plan(*workers: Worker, generation: int = 0, slots: tuple[Slot, ...] = ()) -> Plan:
    slots = slots or tuple(Slot(w.node, rank) for rank, w in enumerate(workers))
    members = tuple(Member(r, s, w) for r, (s, w) in enumerate(zip(slots, workers, strict=True)))
    return Plan(generation, runs_of(members), ("h", 1), ResumePoint(ResumeKind.INITIAL, 0))


def test_a_plan_finds_workers_slots_and_nodes() -> None:
    some = plan(Worker("a", 0), Worker("b", 1), Worker("a", 2))
    assert [some.rank_of(Worker("a", n)) for n in range(3)] == [0, None, 2]
    assert some.has_slot(Slot("b", 1)) and not some.has_slot(Slot("b", 0))
    assert some.ranks_on("a") == (0, 2) and some.ranks_on("c") == ()


def test_the_next_node_is_in_another_rack_wherever_possible() -> None:
    for size in range(2, 8):
        plain = plan(*(Worker(f"n{number}", number) for number in range(size)))
        assert plain.ring == tuple(plain.nodes)
        for racks in itertools.product(range(3), repeat=size):
            made = structs.replace(plain, racks=racks)
            assert sorted(made.ring) == sorted(made.nodes)
            same = [made.rack_of[its] == made.rack_of[made.next_node(its)] for its in made.nodes]
            assert sum(same) == max(2 * max(map(racks.count, racks)) - size, 0), racks


def test_the_runs_of_a_plan_give_its_members_back() -> None:
    rng = random.Random(3)
    for _ in range(200):
        places = [(f"n{n // 5}", n % 5, n) for n in range(20) if rng.random() < 0.9]
        for number in range(100, 100 + rng.randint(0, 3)):
            places.insert(rng.randint(0, len(places)), (f"n{rng.randrange(6)}", number, number))
        members = tuple(
            Member(rank, Slot(node, local_rank), Worker(node, number))
            for rank, (node, local_rank, number) in enumerate(places)
        )
        made = Plan(0, runs_of(members), ("h", 1), ResumePoint(ResumeKind.INITIAL, 0))
        assert made.members == members
        assert [made.rank_of(member.worker) for member in members] == list(range(len(members)))
        assert list(made.nodes) == list(dict.fromkeys(node for node, *_ in places))


def test_a_new_plan_keeps_the_members_that_stay() -> None:
    state, plans = world(6)
    state = feed(state, ev.WorkerReady(Worker("n0", 6)))
    state = feed(state, ev.WorkerExited(Worker("n0", 2), -9))
    state = feed(state, ev.Alike(interrupted(0), ((0, 1), (3, 5))), plans)
    assert state.phase is Phase.RESTORING and plans[-1].generation == 1
    same = [a == b for a, b in zip(plans[0].members, plans[-1].members, strict=True)]
    assert same == [True, True, False, True, True, True]
    assert plans[-1].members[2].worker == Worker("n0", 6)
    assert len(plans[0].runs) == 1 and len(plans[-1].runs) == 3


# ---------------------------------------------------------------- many ranks at once


def interrupted(generation: int, step: int = 5) -> ev.WorkerInterrupted:
    return ev.WorkerInterrupted(Worker("n0", 0), generation, step, (StateCopy(step),))


def feed(state: JobState, event: ev.Event, plans: list[Plan] | None = None) -> JobState:
    decision = coordinator.step(state, event, 10.0)
    if plans is not None:
        plans += [effect.plan for effect in decision.effects if isinstance(effect, ev.PublishPlan)]
    return decision.state


def world(num_slots: int) -> tuple[JobState, list[Plan]]:
    """It trains in generation 0, told rank by rank."""
    plans: list[Plan] = []
    state = feed(coordinator.initial(Config()), ev.NodeJoined("n0", num_slots))
    state = feed(state, ev.StoreOpened(0, "h", 1))
    for number in range(num_slots):
        state = feed(state, ev.WorkerReady(Worker("n0", number)), plans)
    for number in range(num_slots):
        state = feed(state, ev.WorkerJoined(Worker("n0", number), 0))
        state = feed(state, ev.WorkerRestored(Worker("n0", number), 0))
    assert state.phase is Phase.RUNNING
    return feed(state, ev.StoreOpened(1, "h", 2)), plans


@pytest.mark.parametrize("spans", [((0, 5),), ((0, 1), (3, 3)), ((4, 9),)])
@pytest.mark.parametrize("generation", [0, 1])
@pytest.mark.parametrize("setting", ["running", "stopping", "restoring"])
def test_alike_is_the_same_as_one_by_one(
    spans: tuple[tuple[int, int], ...], generation: int, setting: str
) -> None:
    """But for what is said on the way: who is told to leave, and why."""
    state, plans = world(6)
    if setting != "running":
        state = feed(state, ev.WorkersHung(0, (Worker("n0", 3),), 5, 1.0))
    if setting == "restoring":
        state = feed(state, ev.Alike(interrupted(0), ((0, 5),)), plans)
        assert state.phase is Phase.RESTORING
    assert state.plan is not None
    first = state.plan.members[0].worker
    for event in (
        ev.WorkerJoined(first, generation),
        ev.WorkerRestored(first, generation),
        ev.WorkerStepped(first, generation, 6),
        interrupted(generation, 6),
        ev.WorkerFinished(first, generation, 6, (StateCopy(6),)),
    ):
        at_once = feed(state, ev.Alike(event, spans))
        one_by_one = state
        for rank in (rank for a, b in spans for rank in range(a, min(b, 5) + 1)):
            event = structs.replace(event, worker=state.plan.members[rank].worker)
            one_by_one = feed(one_by_one, event)
        assert at_once == one_by_one, event
