"""Notes that the coordinator takes at once have the same result as one note after the other."""

from collections.abc import Sequence
from copy import deepcopy
from itertools import chain, permutations

import pytest
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import (
    Config,
    ErrorInfo,
    FaultKind,
    Harm,
    Outcome,
    Phase,
    StateCopy,
    Worker,
)
from resilient.ext.machines.messages import JoinedMachine, Machine
from resilient_run.core.decisions.job import coordinator
from resilient_run.core.decisions.state import Decision, JobState
from tests.unit.decisions.job import CONFIG, training

NOW_S = 6.0
W = [Worker(f"n{rank}", rank) for rank in range(6)]
LIVE = (StateCopy(40),)


def failed(rank: int, harm: Harm = Harm.NONE, *, in_collective: bool = False) -> ev.WorkerFailed:
    error = ErrorInfo("builtins.RuntimeError", "train.py:7", f"the text of rank {rank}", harm)
    return ev.WorkerFailed(W[rank], 0, 40, error, in_collective, LIVE)


def after(state: JobState, *events: ev.Event) -> JobState:
    for event in events:
        state = coordinator.step(state, event, NOW_S).state
    return state


def on_devices(min_nodes: int = 1) -> JobState:
    state = training(replace(CONFIG, min_nodes=min_nodes, max_nodes=len(W)), len(W)).core
    return replace(state, footprint=state.footprint.with_device(True))


def noted(state: JobState, events: Sequence[ev.Event]) -> Decision:
    """Note the events at once, and compare the result with that of single notes."""
    untouched, single = deepcopy(state), [Decision(state)]
    assert all(coordinator.is_note(state, event, NOW_S) for event in events)
    first, *further = coordinator.note(state, events, NOW_S)
    for event in events:
        single += coordinator.note(single[-1].state, [event], NOW_S)
    assert state == untouched
    assert first.state == single[-1].state and first.state.phase is state.phase
    assert first.faults == tuple(chain(*(one.faults for one in single)))
    assert first.effects == tuple(chain(*(one.effects for one in single)))
    assert len(further) == len(events) - 1
    assert not any(one.effects or one.faults for one in further)
    return first


def test_failures_and_deaths_keep_their_order_and_their_victims() -> None:
    state = after(on_devices(), failed(0, in_collective=True))
    of_workers: list[list[ev.Event]] = [
        [failed(1, Harm.CONTEXT), ev.WorkerExited(W[1], 1, 40)],
        [ev.WorkerExited(W[2], -11, 40, in_abort=True)],
        [failed(3), failed(3)],
        [failed(4, in_collective=True), ev.WorkerExited(W[4], -9, 40)],
    ]
    kinds = set()
    for order in permutations(of_workers):
        faults = noted(state, list(chain(*order))).faults
        kinds.add(tuple(fault.kind for fault in sorted(faults, key=lambda f: f.worker)[:2]))
    device, died, victim = FaultKind.DEVICE, FaultKind.DIED, FaultKind.VICTIM
    assert kinds == {(device, victim), (victim, died), (victim, victim)}


def test_the_report_that_ends_stopping_is_decided() -> None:
    state = after(on_devices(), *map(failed, range(4)))
    events: list[ev.Event] = [failed(4), ev.WorkerExited(W[0], -9), ev.WorkerExited(W[4], -9)]
    assert coordinator.first_notes(state, events, NOW_S) == events
    events.insert(2, failed(5))
    assert coordinator.first_notes(state, events, NOW_S) == events[:2]


def test_nodes_join_at_once() -> None:
    joined = [
        ev.NodeJoined(
            f"n{i}", 2, 1, rack="r", extras=extras(JoinedMachine(machine=Machine(f"m{i}")))
        )
        for i in range(3)
    ]
    state = after(coordinator.initial(Config(min_nodes=4, max_nodes=4)), joined[0])
    restarted = replace(joined[1], incarnation=2, rack="")
    assert noted(state, [*joined[1:], restarted]).state.racks == {"n0": "r", "n2": "r"}


def test_signalled_nodes_leave_until_none_would_stay() -> None:
    first, *others = (ev.DrainRequested(15, node=worker.node) for worker in W)
    state = noted(after(on_devices(min_nodes=3), first), others).state
    assert state.records.asked == {worker.node for worker in W[:-1]} and state.drain is not None


def test_the_first_script_that_fails_after_the_training_is_the_cause() -> None:
    state = after(on_devices(), *(ev.WorkerFinished(worker, 0, 40, LIVE) for worker in W))
    exits = [ev.WorkerExited(W[rank], status) for rank, status in enumerate((0, 3, 4))]
    first, *_ = coordinator.note(state, exits, NOW_S)
    assert first.cause is not None and first.cause.worker == W[1]
    assert first.state.outcome is Outcome.SCRIPT_FAILED
    assert first.effects == tuple(ev.TerminateWorker(worker, 15) for worker in W[3:])


@pytest.mark.parametrize(
    "event", [failed(1), ev.WorkerExited(W[1], -9), ev.DrainRequested(15, node="n1")]
)
def test_an_event_is_no_note_if_it_ends_the_generation_or_a_time_limit_is_over(
    event: ev.Event,
) -> None:
    running = on_devices()
    stopping = after(running, failed(0))
    assert stopping.phase is Phase.STOPPING and stopping.deadline_s is not None
    assert not coordinator.is_note(running, event, NOW_S)
    assert coordinator.is_note(stopping, event, NOW_S)
    assert not coordinator.is_note(stopping, event, stopping.deadline_s)
