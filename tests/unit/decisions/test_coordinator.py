"""The coordinator as a whole: its table is complete, it is pure, and it holds its bounds."""

from typing import Any

import pytest
from msgspec import structs

from resilient.core.protocol import events as ev
from resilient.core.protocol import installed, resume_point
from resilient.core.protocol.model import (
    Config,
    ErrorInfo,
    Fault,
    FaultKind,
    Outcome,
    Phase,
    RankStack,
    ResumeKind,
    ResumePoint,
    Slot,
    StateCopy,
    Worker,
)
from resilient.core.protocol.resume_point import alone
from resilient.core.protocol.storage import Persisted
from resilient.errors import ConfigError
from resilient.ext.machines.messages import (
    HealthCheckFailed,
    HealthNoted,
    HealthRestored,
    LinksDoubted,
    NodeResult,
    NodeTested,
    PaceChanged,
    RankWork,
    Remedy,
    WorkerSlow,
    WorkMeasured,
)
from resilient.ext.services.messages import ServiceAwaited, ServicesUsed, ServiceUse
from resilient.ext.trainings.messages import TrainingAsked
from resilient.ext.updates.messages import CodeObtained, Update, UpdateRequested
from resilient_run.core.decisions.faults import verdict as policy
from resilient_run.core.decisions.job import coordinator
from resilient_run.core.decisions.policy import installed_policies
from resilient_run.core.decisions.state import Decision, JobState
from tests.scenarios.scenario import Scenario
from tests.support.configs import with_options

W0, W1, W2 = (Worker("n0", number) for number in range(3))
ERROR = ErrorInfo("builtins.ValueError", "train.py:7")
LIVE = (StateCopy(5, "live"),)


# ---------------------------------------------------------------- the table


EXAMPLES: dict[type[Any], ev.Event] = {
    type(event): event
    for event in (
        ev.NodeJoined("n1", 2),
        ev.NodeLeft("n0"),
        ev.CheckpointsInMemory("n0", LIVE),
        ev.StoreOpened(1, "127.0.0.1", 2),
        ev.WorkerReady(W2),
        ev.WorkerJoined(W0, 0),
        ev.WorkerRestored(W0, 0),
        ev.WorkerStepped(W0, 0, 6),
        ev.ScriptStepped(W0),
        ev.SizeFixed(W0, 0),
        ev.ReturnedEarly(W0, 0),
        ev.WorkerInterrupted(W0, 0, 5, LIVE),
        ev.WorkerFailed(W0, 0, 5, ERROR, False, LIVE),
        ev.WorkerFinished(W0, 0, 5, LIVE),
        ev.WorkerExited(W0, -9, 5),
        TrainingAsked(W0, 2),
        ev.WorkersHung(0, (W0, W1), 5, 0.0),
        ev.WorkersStill(0, (W0, W1), 5, 30.0),
        ServiceAwaited(0),
        ServicesUsed("n0/1", (("reward", ServiceUse(3, 1, 0.5)),)),
        ev.StacksRead(0, (RankStack(0, "load", "data.py:7"),)),
        WorkMeasured("n0", 0, (RankWork(0, 0.1, 0.2, 0.01, 0.1, 0.05, 16.0, 0.16),)),
        WorkerSlow(W0, 0, remedy=Remedy.NEW_PROCESS),
        PaceChanged(0, 5, 0.2, 0.1, 3.0),
        LinksDoubted(0, "slow"),
        ev.NodesSilent(("n1",)),
        ev.PaceMeasured(0.1),
        ev.RoomForSpares("n0", has_room=False),
        HealthCheckFailed(Slot("n0", 0), "bad"),
        HealthRestored(Slot("n0", 0)),
        NodeTested("n0", 1, NodeResult()),
        ev.Warned("slow kernel", "each commit takes longer"),
        HealthNoted("n0", "host.shm", "warn", "host.shm: 64.0 MiB of 64.0 MiB free"),
        Persisted(W0, 5),
        ev.DrainRequested(15),
        ev.ReleaseRequested("n0", "n0", 1),
        UpdateRequested(Update(7, "new", "n0", False, 20, 60.0)),
        CodeObtained("n0", 7),
        ev.SignalHeld("n0"),
        ev.StateKept(W0, 0, LIVE),
        ev.OrdersDelayed(4.0),
        ev.TimePassed(),
        ev.Alike(ev.WorkerInterrupted(W0, 0, 5, LIVE), ((0, 1),)),
    )
}


def in_phase(phase: Phase, config: Config) -> Scenario:
    """A world of two, brought to that phase."""
    scenario = Scenario()
    scenario.state = coordinator.initial(config)
    if phase is Phase.FORMING:
        scenario.line("fresh 2")
        scenario.line("ready w0")
    else:
        scenario.line("world 2")
    scenario.now_s = 10.0
    lines = {
        Phase.STOPPING: ["exited w1 -9 step=5"],
        Phase.COLLECTING: ["exited w1 -9 step=5", "interrupted w0 step=5"],
        Phase.RESTORING: ["ready w2", "exited w1 -9 step=5", "interrupted w0 step=5"],
        Phase.CLOSED: ["drain 15", "interrupted w0 step=0 none", "interrupted w1 step=0 none"],
    }
    for line in lines.get(phase, []):
        scenario.line(line)
    assert scenario.state.phase is phase
    return scenario


def test_every_cell_of_the_table_is_there() -> None:
    events = set(installed.Event.__args__)
    of_policies = installed_policies(Config(is_durable=True)).events
    assert len(coordinator.TABLE) + len(of_policies) == len(events)
    assert {*coordinator.TABLE, *of_policies} == events == set(EXAMPLES)
    for row in coordinator.TABLE.values():
        assert set(row) == set(Phase)


@pytest.mark.slow
@pytest.mark.parametrize("event", EXAMPLES.values(), ids=lambda event: type(event).__name__)
@pytest.mark.parametrize("phase", Phase, ids=lambda phase: phase.value)
def test_every_cell_can_be_tried(phase: Phase, event: ev.Event) -> None:
    """Right, stale and future generations: no cell raises, all leave a sound state."""
    events = [event]
    if hasattr(event, "generation"):
        events = [structs.replace(event, generation=g) for g in (0, 1, 7)]
    for tried in events:
        scenario = in_phase(phase, Config(is_durable=True))
        before = scenario.state
        decision = coordinator.step(before, tried, 11.0)
        assert decision == coordinator.step(before, tried, 11.0)
        assert decision.reason
        if decision.state.phase in (Phase.STOPPING, Phase.COLLECTING):
            assert decision.wake_s is not None and decision.wake_s > 11.0
        assert not decision.state.finished or isinstance(decision.effects[-1], ev.Finish)


def test_after_finish_nothing_is_decided() -> None:
    scenario = in_phase(Phase.CLOSED, Config())
    for number in range(3):
        scenario.line(f"exited w{number} 75")
    assert scenario.state.finished
    for event in EXAMPLES.values():
        decision = coordinator.step(scenario.state, event, 20.0)
        assert decision == Decision(scenario.state, (), None, "the job has ended")


@pytest.mark.parametrize("last_step", [5, 0], ids=["in a step", "in the set-up of a new process"])
def test_the_cause_of_the_end_is_told(last_step: int) -> None:
    scenario = in_phase(Phase.RUNNING, Config(num_spares=0))
    for line in (
        "failed w1 step=5",
        "interrupted w0 step=5",
        "enter",
        "store 2",
        "failed w0 step=5",
        "interrupted w1 step=5",
        "enter",
        f"failed w0 step={last_step}",
        "interrupted w1 step=5",
        "exited w0 1",
    ):
        scenario.line(line)
    decision = coordinator.step(scenario.state, ev.WorkerExited(W1, 1), 20.0)
    (finish,) = decision.effects
    assert isinstance(finish, ev.Finish) and finish.root_cause is not None
    assert finish.outcome is Outcome.TRAIN_FUNCTION_FAILED
    assert (finish.root_cause.rank, finish.root_cause.step) == (0, 5)
    assert "the same error came again at step 5" in finish.reason


# ---------------------------------------------------------------- policy and cut


def fault(kind: FaultKind, status: int | None = None, note: str = "") -> Fault:
    return Fault(kind, W0, 0, 0, 5, 1.0, status=status, note=note)


@pytest.mark.parametrize(
    ("faults", "expected"),
    [
        ([], None),
        ([fault(FaultKind.COLLECTIVE), fault(FaultKind.RAISED), fault(FaultKind.DIED, -9)], 2),
        ([fault(FaultKind.COLLECTIVE), fault(FaultKind.RAISED)], 1),
        ([fault(FaultKind.RAISED), fault(FaultKind.HUNG)], 1),
        ([fault(FaultKind.HUNG), fault(FaultKind.HUNG, -9)], 1),
        ([fault(FaultKind.HUNG, -9), fault(FaultKind.DIED, 1)], 1),
        ([fault(FaultKind.DIED, 1), fault(FaultKind.DIED, -9)], 0),
        ([fault(FaultKind.DIED, 1), fault(FaultKind.NODE_LOST)], 0),
        ([fault(FaultKind.COLLECTIVE, note="a"), fault(FaultKind.COLLECTIVE, note="b")], 0),
    ],
)
def test_root_cause(faults: list[Fault], expected: int | None) -> None:
    found = policy.root_cause(faults)
    assert found is (None if expected is None else faults[expected])


@pytest.mark.parametrize(
    ("held", "committed", "persisted", "expected"),
    [
        ({}, 0, None, ResumePoint(ResumeKind.INITIAL, 0)),
        ({}, 7, None, None),
        ({}, 7, 4, ResumePoint(ResumeKind.DURABLE, 4)),
        ({0: [7], 1: [7]}, 7, None, ResumePoint.in_memory(7, (0, 1))),
        ({0: [7], 1: [8]}, 8, None, ResumePoint.in_memory(8, (1,))),
        ({0: [7], 1: [6, 7], 2: [6]}, 8, 5, ResumePoint.in_memory(7, (0, 1))),
        ({0: [4]}, 7, 4, ResumePoint.in_memory(4, (0,))),
        ({0: [3]}, 7, 4, ResumePoint(ResumeKind.DURABLE, 4)),
        ({0: [0], 1: [0]}, 0, None, ResumePoint.in_memory(0, (0, 1))),
    ],
)
def test_the_resume_point(
    held: dict[int, list[int]], committed: int, persisted: int | None, expected: ResumePoint | None
) -> None:
    groups = [alone(rank, tuple(map(StateCopy, steps))) for rank, steps in held.items()]
    found = resume_point.newest_resume_point(
        groups, committed_step=committed, durable_step=persisted
    )
    assert found == expected


# ---------------------------------------------------------------- configuration


@pytest.mark.parametrize(
    "config",
    [
        {"min_world_size": 0},
        {"num_spares": -1},
        {"max_restarts": -1},
        {"grace_s": 0.0},
        {"interrupt_timeout_s": 20.0},
        {"kill_timeout_s": 70.0},
        {"kill_timeout_s": 5.0},
    ],
)
def test_a_configuration_out_of_range_is_refused(config: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        coordinator.initial(with_options(Config(), **config))


def test_a_state_is_never_changed_in_place() -> None:
    state: JobState = in_phase(Phase.RUNNING, Config()).state
    copies = {f.name: getattr(state, f.name) for f in structs.fields(state)}
    frozen = {name: dict(v) if isinstance(v, dict) else v for name, v in copies.items()}
    for event in EXAMPLES.values():
        coordinator.step(state, event, 50.0)
    for name, value in frozen.items():
        assert getattr(state, name) == value, name


def test_the_first_world_size_stays_in_every_plan() -> None:
    """Also where nothing was committed before the world shrank: parts keep their size."""
    state = coordinator.initial(Config(replace=False, num_spares=0))
    plans = []
    for now_s, event in enumerate(
        [
            ev.NodeJoined("n0", 3),
            ev.StoreOpened(0, "h", 1),
            *(ev.WorkerReady(worker) for worker in (W0, W1, W2)),
            ev.StoreOpened(1, "h", 2),
            ev.WorkerExited(W1, -9),
            ev.WorkerInterrupted(W0, 0, 0, ()),
            ev.WorkerInterrupted(W2, 0, 0, ()),
        ]
    ):
        decision = coordinator.step(state, event, float(now_s))
        state = decision.state
        plans += [e.plan for e in decision.effects if isinstance(e, ev.PublishPlan)]
    assert [(p.world_size, p.first_world_size, p.resume_point.kind) for p in plans] == [
        (3, 3, ResumeKind.INITIAL),
        (2, 3, ResumeKind.INITIAL),
    ]


def test_a_stopped_job_says_that_its_last_step_is_lost() -> None:
    """All ranks die after one of them was asked to write the step to disk."""
    scenario = Scenario()
    for line in ("config is_durable=yes", "world 2", "drain 15", "out step=40", "exited w0 -9"):
        scenario.line(line)
    assert "not written" not in scenario.state.ending.reason
    scenario.line("exited w1 -9")
    assert "40 steps" in scenario.state.ending.reason
    assert scenario.state.outcome is Outcome.NOT_SAVED


@pytest.mark.parametrize(("checkpoint_every", "num_plans"), [(10, 25), (100, 11)])
def test_the_loss_of_all_nodes_ends_only_a_job_that_does_not_advance(
    checkpoint_every: int, num_plans: int
) -> None:
    scenario = Scenario()
    for line in (
        "config is_durable=yes max_nodes=2 num_spares=0",
        "cluster 1 1",
        "stepped w0 step=1",
    ):
        scenario.line(line)
    for number in range(1, 26):
        step, worker = 100 + 100 * ((number - 1) // checkpoint_every), f"w{number}"
        for line in (f"store {number}", "node-left n0", "node n0 1", f"ready {worker}"):
            scenario.line(line)
        scenario.line(f"persisted {worker} step={step}")
        if scenario.state.outcome is not None:
            assert "lost 10 times" in scenario.state.ending.reason
            break
        scenario.line("enter")
        scenario.line(f"stepped {worker} step={step + 1}")
    assert scenario.state.plan.generation == num_plans
