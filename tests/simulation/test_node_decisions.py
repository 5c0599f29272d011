"""The decisions of single nodes and about slow ranks, each under the fault that it is made for.

Each test shows that the decision is taken, and that a promise is broken if the decision is wrong.
The faults are given, so the tests do not depend on what a seed draws.
"""

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import Config, Outcome
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.liveness import Liveness
from resilient_run.core.decisions.cluster.node_state import NodeState
from resilient_run.core.decisions.cluster.parts import PlanPart
from resilient_run.core.decisions.cluster.rules import (
    node_lease,
    node_orders,
    node_reports,
    node_stop,
)
from resilient_run.ext.machines.speed import slow_ranks
from resilient_run.ext.storage.node_policy import (
    DiskPolicy,
    WritersProbed,
)
from tests.simulation.faults.kinds import InjectedFault, Settings
from tests.simulation.run import Result, run
from tests.simulation.test_cluster import broken, describe

CONFIG = Config(num_spares=0, last_call_s=5.0, max_generations_without_progress=10)
SETTINGS = Settings(
    CONFIG,
    slots=(),
    length=50,
    step_s=2.0,
    spread=0.0,
    late_collective=False,
    sloppy=False,
    checkpoint_steps=0,
    hang_timeout_s=60.0,
    group_timeout_s=0.0,
)


@dataclasses.dataclass(frozen=True)
class Case:
    """A job of 100 s with these faults."""

    slots: tuple[int, ...]
    faults: list[InjectedFault]
    config: Config = CONFIG
    restart_s: float = 1.0
    memory_steps: int = 0

    def run(self) -> Result:
        config = replace(self.config, max_nodes=len(self.slots))
        chosen = dataclasses.replace(
            SETTINGS,
            config=config,
            slots=self.slots,
            restart_s=(self.restart_s,),
            memory_steps=self.memory_steps,
        )
        return run(0, num_nodes=len(self.slots), faults=self.faults, chosen=chosen)

    def trace(self, outcome: Outcome = Outcome.DONE) -> str:
        """Return the trace of a run that keeps all promises."""
        result = self.run()
        assert result.violation is None, describe(result, len(self.slots))
        assert result.outcome is outcome
        return "\n".join(result.trace)


def ignore(state: NodeState, event: Any, now_s: float) -> Any:
    return state, [], ""


def test_a_leader_that_is_cut_off_from_its_peers_makes_way(monkeypatch: pytest.MonkeyPatch) -> None:
    case = Case((1, 1, 1, 1), [InjectedFault("isolate", 20.0, duration_s=100.0)])
    trace = case.trace()
    assert trace.count("it is this one that is cut off") == 1 and "leads, term 2" in trace

    def judge_each(
        silent_s: Mapping[str, float], num_peers: int, limit_s: float, *_: object
    ) -> Liveness:
        return Liveness(tuple(name for name, its_s in silent_s.items() if its_s >= limit_s))

    monkeypatch.setattr(node_lease, "judge_silence", judge_each)
    assert broken(case.run()) == "expulsion"


def test_of_two_nodes_the_leader_stays_and_the_other_one_waits() -> None:
    trace = Case((1, 1), [InjectedFault("isolate", 20.0, duration_s=40.0)]).trace()
    assert trace.count("cannot be reached: continuing without it") == 1
    assert "cannot reach the agent of the leader" in trace and "term 2" not in trace
    assert trace.count("registered as") == 3


@pytest.mark.parametrize(
    "news",
    [[], [nm.Changed(ch.LeaderChanged("other", 2))], [nm.LeaseEnded(), nm.Registered(99, 100.0)]],
    ids=["nothing", "leader", "incarnation"],
)
def test_a_plan_waits_for_the_lease_only_until_the_next_inventory(
    monkeypatch: pytest.MonkeyPatch, news: list[nm.NodeEvent]
) -> None:
    """The leader may give other ranks to the workers that an inventory shows as free."""
    step, seen = node.step, []

    def record(state: NodeState, event: Any, now_s: float) -> node.NodeDecision:
        if (
            isinstance(getattr(event, "change", None), PlanPart)
            and state.leadership.own_term is None
        ):
            seen.append((state, event))
        return step(state, event, now_s)

    monkeypatch.setattr(node, "step", record)
    Case((1, 1), []).trace()
    state, published = seen[0]
    assert state.lease.ends_s is not None
    late_s = state.lease.ends_s - state.config.fence_margin_s / 2
    for event in [published, *news]:
        state = step(state, event, late_s).state
    assert (node_orders.plan_to_enter(state) is None) is bool(news)
    effects = step(state, nm.Renewed(late_s + 10.0), late_s).effects
    assert any(isinstance(its, nm.EnterGeneration) for its in effects) is not bool(news)


def test_a_dead_agent_is_expelled_by_another_one_or_evicted_by_its_successor() -> None:
    panic = InjectedFault("panic", 20.0, node=1, duration_s=2.0)
    assert "n0 expels n1, which is dead" in Case((1, 1), [panic]).trace()
    alone = Case((1,), [dataclasses.replace(panic, at_s=1.0, duration_s=2.0)]).trace()
    assert "NodeGone(node=n0, incarnation=1, certain=True)" in alone


def test_a_node_waits_for_its_name_through_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """The outage renews the lease of the dead agent, which then seems to be alive."""
    power = InjectedFault("power", 20.0, node=1, duration_s=2.0)
    cut = InjectedFault("datacut", 20.0, node=1, duration_s=30.0)  # or its peer would expel it
    case = Case((1, 1), [power, cut, InjectedFault("outage", 25.0, duration_s=20.0)])
    assert "waiting until its lease ends" in case.trace()
    right = node_lease.on_rendezvous_failed

    def counts_on(state: NodeState, event: nm.RendezvousFailed, now_s: float) -> Any:
        after, *rest = right(state, event, now_s)
        return after.with_attempts(taken=state.attempts.taken), *rest

    monkeypatch.setitem(node._HANDLERS, nm.RendezvousFailed, counts_on)
    assert broken(case.run()) == "end of a node"


def test_the_echo_of_a_signal_forces_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    once, echo, twice = (
        Case((1, 1), [InjectedFault("signal", 20.0, node=1, arg=arg), outage])
        for outage in [InjectedFault("outage", 19.0, duration_s=5.0)]
        for arg in range(3)
    )
    assert "n1 ends: drained: asked to leave" in once.trace()
    assert "n1 ends: drained: asked to leave" in echo.trace()
    assert "21.000 n1 ends: drained: asked to stop by SIGTERM" in twice.trace()
    monkeypatch.setattr(node_stop, "SAME_SIGNAL_S", 0.0)
    assert broken(echo.run()) == "end of a node"


def test_a_node_stops_although_no_leader_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = [
        InjectedFault("pause", 19.9, node=1, duration_s=9.0),
        InjectedFault("signal", 20.0, node=0),
    ]
    case = Case(
        (2, 1), faults, replace(CONFIG, grace_s=1.0, interrupt_timeout_s=1.0, kill_timeout_s=2.0)
    )
    assert "n0 ends: drained: asked to stop by SIGTERM, and no leader has" in case.trace()
    monkeypatch.setattr(node_stop, "stop_if_asked", lambda state, event, now_s: None)
    assert broken(case.run()) == "end of a node"


def sharded(faults: list[InjectedFault]) -> Result:
    """Run a job with one shard on each of four nodes, of which it needs two."""
    config = replace(CONFIG, min_nodes=2, max_nodes=4, is_durable=True)
    chosen = dataclasses.replace(
        SETTINGS, config=config, slots=(1,) * 4, parallel=Parallel(shard_data=True), memory_steps=4
    )
    result = run(0, num_nodes=4, faults=faults, chosen=chosen)
    assert result.violation is None, describe(result, 4)
    return result


def newest_reported(result: Result) -> int:
    """Return the newest step with which a rank has left a generation."""
    return max(map(int, re.findall(r"WorkerInterrupted\(.*?step=(\d+)", "\n".join(result.trace))))


@pytest.mark.parametrize("gap_s", [0.0, 0.01, 0.04, 0.1, 0.2, 0.5, 3.0])
def test_signals_in_turn_write_the_newest_step_of_a_sharded_job(gap_s: float) -> None:
    """Two neighbours are asked first. Together they have a shard and its peer checkpoint."""
    result = sharded([InjectedFault("signal", 23.0 + i * gap_s, node=3 - i) for i in range(4)])
    assert result.outcome is Outcome.DRAINED
    assert f"writing step {newest_reported(result)} to disk" in "\n".join(result.trace)
    assert not any(" is lost" in line for line in result.trace)


def test_two_nodes_that_leave_together_hand_over_their_shards() -> None:
    result = sharded([InjectedFault("signal", 23.0, node=node) for node in (2, 3)])
    assert result.outcome is Outcome.DONE
    plans = [line for line in result.trace if " store Published " in line]
    assert f"memory {newest_reported(result)} " in plans[-1]
    assert not any(" is lost" in line for line in result.trace)


def test_an_unfit_node_leaves_and_waits_until_it_is_healthy() -> None:
    trace = Case((1, 1), [InjectedFault("unfit", 20.0, node=1, duration_s=40.0)]).trace()
    assert "n1 ends: drained: asked to leave" in trace
    assert trace.count("should not train, and waits") == 1 and trace.count("n1 registered") == 2


def test_the_job_continues_without_a_node_that_has_lost_its_zygote() -> None:
    trace = Case((1, 1), [InjectedFault("zygote", 20.0, node=1)]).trace()
    assert "n1 ends: node lost: the zygote has ended" in trace


def test_another_worker_writes_for_a_frozen_one(monkeypatch: pytest.MonkeyPatch) -> None:
    case = Case((2,), [InjectedFault("writer", 20.0)], replace(CONFIG, is_durable=True))
    trace = case.trace()
    assert "is stopped while it writes" in trace and "step 50 is on disk" in trace
    monkeypatch.setitem(DiskPolicy.events, WritersProbed, ignore)
    assert broken(case.run()) == "frozen writer"


ONCE = [InjectedFault("once", 1.0), InjectedFault("crash", 20.0, arg=-9)]


def test_ranks_that_cannot_train_twice_get_new_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    case = Case((2,), ONCE, memory_steps=4)
    trace = case.trace()
    assert trace.count("cannot be called twice") == 1 and "continues in a new process" in trace
    monkeypatch.setattr(node_reports, "_note_reentry_error", lambda state, error: (state, []))
    assert broken(case.run()) == "new processes"


def test_a_restarting_rank_keeps_the_only_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    config = replace(CONFIG, orphan_timeout_s=15.0, last_source_timeout_s=10.0)
    case = Case((2,), [*ONCE, InjectedFault("crash", 30.0, arg=-9)], config, restart_s=45.0)
    assert "KillWorker" not in case.trace()
    monkeypatch.setitem(node._HANDLERS, nm.Restarting, ignore)
    assert broken(case.run()) == "no copy is killed"


def test_a_slow_rank_is_replaced_and_then_excluded(monkeypatch: pytest.MonkeyPatch) -> None:
    process, slot = (Case((2, 2), [InjectedFault("lag", 20.0, slot=1, arg=arg)]) for arg in (0, 1))
    trace = process.trace()
    assert "rank 1 gets a new process" in trace and "is excluded" not in trace
    assert "WorkMeasured" not in "".join(line for line in trace.split("\n") if " leader " in line)
    assert "device n0:1 is excluded: it is slow with a new process, too" in slot.trace()
    monkeypatch.setattr(slow_ranks, "_is_slow", lambda work, usual: work.rank == 0)
    assert broken(process.run()) == "slow ranks"
