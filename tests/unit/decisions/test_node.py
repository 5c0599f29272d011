"""The agent's own machine: reports until a plan answers them, the lease, fencing itself."""

from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    ErrorInfo,
    Member,
    Outcome,
    Plan,
    RankRun,
    ResumeKind,
    ResumePoint,
    Slot,
    StateCopy,
    Status,
    Worker,
    WorkerReport,
    runs_of,
)
from resilient.core.protocol.storage import (
    BadCheckpoint,
    Persist,
    Persisted,
    ScanCheckpoints,
    StorageInfo,
)
from resilient.errors import ConfigError
from resilient.ext.machines.messages import HealthCheckFailed, HealthRestored
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node as n
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_state import NodeConfig
from resilient_run.core.decisions.cluster.parts import NodePlans, OrderPart, divide
from resilient_run.core.decisions.cluster.rules import node_lease
from resilient_run.core.decisions.state import Durable
from resilient_run.ext.machines.node_policy import Unfit
from resilient_run.ext.storage.node_policy import (
    NUM_FROZEN_PROBES,
    PROBE_S,
    ProbeWriters,
    WatchedWriters,
    WritersProbed,
)

CONFIG = NodeConfig("n0", 2, repeat_s=1.0, fence_margin_s=2.0)
ERROR = ErrorInfo("RuntimeError", "train.py:3 in main")
EXIT = ev.WorkerExited(Worker("n0", 1), -9, step=7)
STEPPED = ev.WorkerStepped(Worker("n0", 0), 0, 1)


def plan(generation: int, *nodes: str) -> Plan:
    members = tuple(
        Member(rank, Slot(node, 0), Worker(node, rank)) for rank, node in enumerate(nodes)
    )
    return Plan(generation, runs_of(members), ("h", 1), ResumePoint(ResumeKind.INITIAL, 0))


def changed(record: ch.Published | ch.Ordered) -> nm.Changed:
    """Return what n0 reads of a record. An empty order stands for nothing."""
    return nm.Changed(divide(record, {}).of("n0") or OrderPart(1, 0))


def enters(plan: Plan) -> nm.EnterGeneration:
    return nm.EnterGeneration(NodePlans(plan, {}).of("n0"))


def published(plan: Plan, answered: int = 0, inc: int = 1) -> nm.Changed:
    return changed(ch.Published(plan, {"n0": (inc, answered)}, {"n0": inc}))


def ordered(*effects: ev.Effect, term: int = 1, number: int = 1) -> nm.Changed:
    return changed(ch.Ordered(term, number, effects, {"n0": 1}))


LEFT = nm.Seen(ev.WorkerInterrupted(Worker("n0", 0), 0, 5, (StateCopy(5),)))
GOES_ON = nm.Say(
    "this node cannot renew its lease in the rendezvous. Its ranks go on until a fault, and for "
    "300 s at most"
)
LATE = "did not stop in time"
W0, W1, OTHER = Worker("n0", 0), Worker("n0", 1), Worker("n1", 1)


def inventory(effect: nm.NodeEffect) -> ev.NodeJoined:
    """The last report of what was sent."""
    assert isinstance(effect, nm.SendReports)
    event = effect.reports[-1][1]
    assert isinstance(event, ev.NodeJoined)
    return event


class Agent:
    def __init__(self, *, ends_s: float | None = None) -> None:
        self.state, self.now_s = n.initial(CONFIG), 0.0
        assert self.tell(nm.Opened()) == [nm.ProbeLeader()]
        assert self.tell(nm.LeaderProbed()) == [nm.Register()]
        assert self.tell(nm.Registered(1, ends_s)) == [nm.Campaign()]

    def tell(self, event: nm.NodeEvent) -> list[nm.NodeEffect]:
        decision = n.step(self.state, event, self.now_s)
        assert decision == n.step(self.state, event, self.now_s)
        assert decision.reason
        self.state, self.wake_s = decision.state, decision.wake_s
        assert self.wake_s is None or self.wake_s > self.now_s, "it would spin"
        return list(decision.effects)

    def enter(self, plan: Plan) -> None:
        """Its members are started, reach the decorator, and enter."""
        members = [m for m in plan.members if m.slot.node == "n0"]
        for member in members:
            start = ev.StartWorker(member.worker, member.slot)
            self.tell(ordered(start, number=self.state.leadership.last_order[1] + 1))
            self.tell(nm.Seen(ev.WorkerReady(member.worker)))
        assert self.tell(published(plan, self.state.outbox.next_number)) == [
            nm.Forget(self.state.outbox.next_number),
            enters(plan),
        ]

    def at(self, now_s: float) -> list[nm.NodeEffect]:
        self.now_s = now_s
        return self.tell(ev.TimePassed())

    def store(self) -> None:
        """The rendezvous takes in all that was reported."""
        for report in self.state.outbox.reports:
            self.tell(nm.ReportsStored(report.number))


def test_a_report_is_sent_at_once_and_again_until_it_is_stored() -> None:
    agent = Agent()
    assert agent.tell(nm.Seen(EXIT)) == [nm.SendReports(((1, EXIT),))]
    assert agent.wake_s == 1.0
    assert agent.at(0.5) == []
    assert agent.at(1.0) == [nm.SendReports(((1, EXIT),))]
    assert agent.tell(nm.ReportsStored(1)) == []
    assert agent.wake_s is None
    assert agent.at(9.0) == []


def test_reports_go_one_request_at_a_time_and_cannot_overtake() -> None:
    agent = Agent()
    assert agent.tell(nm.Seen(STEPPED)) == [nm.SendReports(((1, STEPPED),))]
    assert agent.tell(nm.Seen(EXIT)) == []
    assert agent.tell(nm.ReportsStored(1)) == [nm.SendReports(((2, EXIT),))]
    assert agent.tell(nm.Seen(LEFT.event)) == []
    both = nm.SendReports(((2, EXIT), (3, LEFT.event)))
    assert agent.at(1.0) == [both]  # what may be on its way still is in it, too


def test_orders_to_a_former_life_are_none_of_this_one() -> None:
    agent = Agent(ends_s=10.0)
    agent.tell(nm.LeaseEnded())
    agent.tell(nm.Registered(2, 30.0))
    start = ev.StartWorker(W0, Slot("n0", 0))
    assert agent.tell(ordered(start)) == []
    reborn = n.initial(CONFIG)  # reads the stream before it is registered
    for order in (ordered(start), changed(ch.Ordered(1, 2, (start,)))):
        assert n.step(reborn, order, 0.0).effects == ()


def test_a_report_is_kept_until_a_plan_answers_it() -> None:
    agent = Agent()
    agent.tell(nm.Seen(STEPPED))
    agent.tell(nm.Seen(EXIT))
    agent.tell(nm.ReportsStored(1))
    agent.tell(nm.ReportsStored(2))
    assert [r.number for r in agent.state.outbox.reports] == [1, 2]
    effects = agent.tell(published(plan(1, "n0", "n1"), 1))
    assert effects == [nm.Forget(1), enters(plan(1, "n0", "n1"))]
    assert [r.number for r in agent.state.outbox.reports] == [2]


def test_a_new_incarnation_tells_what_it_runs_and_what_the_node_was_asked() -> None:
    agent = Agent(ends_s=10.0)
    agent.tell(nm.Changed(ch.LeaderChanged("n1", 1)))
    drain = ev.DrainRequested(15, node="n0")
    agent.tell(nm.Seen(drain))
    agent.tell(nm.Seen(EXIT))
    agent.tell(nm.ReportsStored(1))
    assert agent.tell(nm.LeaseEnded()) == [nm.ProbeLeader()]
    assert agent.tell(nm.Seen(STEPPED)) == []  # nowhere to tell it to
    effects = agent.tell(nm.Registered(2, 30.0))
    assert effects[0] == nm.Campaign()
    told = [event for e in effects if isinstance(e, nm.SendReports) for _, event in e.reports]
    assert told == [drain, ev.NodeJoined("n0", 2, 2, (), 1, committed_step=7)]


def test_each_leader_is_told_what_the_node_runs() -> None:
    agent = Agent(ends_s=1e6)
    first = agent.tell(nm.Changed(ch.LeaderChanged("n1", 1)))
    assert first == [nm.SendReports(((1, ev.NodeJoined("n0", 2, 1, (), 1)),))]
    agent.store()
    assert agent.tell(nm.Changed(ch.LeaderChanged("n1", 1))) == []
    agent.enter(plan(0, "n0", "n1"))
    agent.tell(nm.Seen(ev.WorkerJoined(W0, 0)))
    agent.tell(nm.Seen(ev.WorkerRestored(W0, 0)))
    agent.tell(ordered(ev.StartWorker(Worker("n0", 7), None), number=9))
    agent.store()
    (effect,) = agent.tell(nm.Changed(ch.LeaderChanged("n2", 2)))
    joined = inventory(effect)
    assert joined.term == 2
    assert joined.workers == (
        WorkerReport(W0, Status.RESTORED, Slot("n0", 0), 0),
        WorkerReport(Worker("n0", 7), Status.STARTING),
    )
    held = (StateCopy(5), StateCopy(4, "copy", 0))
    agent.tell(nm.Seen(ev.WorkerInterrupted(W0, 3, 5, held)))
    agent.store()
    (effect,) = agent.tell(nm.Changed(ch.LeaderChanged("n1", 3)))
    joined = inventory(effect)
    left = WorkerReport(W0, Status.READY, Slot("n0", 0), 3, 5, (StateCopy(5, "live", 3), held[1]))
    assert joined.workers[0] == left


def test_an_order_is_carried_out_once_and_only_by_those_it_concerns() -> None:
    agent = Agent()
    start = ev.StartWorker(W0, Slot("n0", 0))
    assert agent.tell(ordered(start, ev.StartWorker(OTHER, Slot("n1", 0)))) == [nm.CarryOut(start)]
    assert agent.tell(ordered(start)) == []
    assert agent.tell(ordered(start, number=2)) == []  # it runs already
    abort = ev.AbortGeneration(0, (W0, OTHER), "why")
    mine = nm.CarryOut(ev.AbortGeneration(0, (W0,), "why"))
    assert agent.tell(ordered(abort, number=3)) == [mine]
    agent.tell(nm.Changed(ch.LeaderChanged("n1", 5)))
    assert agent.tell(ordered(ev.KillWorker(W0, "why"), term=4, number=9)) == []  # deposed


def test_without_a_lease_nothing_is_persisted() -> None:
    agent = Agent(ends_s=10.0)
    persist = Persist(W0, 5, (StateCopy(5),))
    assert agent.tell(ordered(persist, number=1)) == [nm.CarryOut(persist)]
    agent.now_s = 9.0
    assert agent.tell(ordered(persist, number=2)) == []


def test_an_abort_that_comes_before_the_entry_is_answered_at_once() -> None:
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0", "n1"))
    agent.tell(nm.Seen(ev.WorkerInterrupted(W0, 0, 5, (StateCopy(5),))))
    agent.store()
    agent.now_s = 8.5
    assert agent.tell(published(plan(1, "n0", "n1"))) == []
    agent.tell(ordered(ev.AbortGeneration(1, (W0,), "late"), number=5))
    effects = agent.tell(nm.Renewed(18.0))
    assert not [e for e in effects if isinstance(e, nm.EnterGeneration)]
    left = ev.WorkerInterrupted(W0, 1, 5, (StateCopy(5, "live", 0),))
    assert agent.state.outbox.reports[-1].event == left


def test_each_leader_is_told_which_slots_are_not_fit() -> None:
    agent = Agent()
    bad, worse = (HealthCheckFailed(Slot("n0", number), "bad") for number in (0, 1))
    agent.tell(nm.Seen(bad))
    agent.tell(nm.Seen(worse))
    agent.tell(nm.Changed(ch.LeaderChanged("n1", 5)))
    assert [r.event for r in agent.state.outbox.reports][-2:] == [bad, worse]
    agent.tell(nm.Seen(HealthRestored(Slot("n0", 0))))
    agent.tell(nm.Changed(ch.LeaderChanged("n2", 6)))
    told = [r.event for r in agent.state.outbox.reports]
    assert isinstance(told[-2], ev.NodeJoined) and told[-1] == worse
    assert bad not in told


def test_advice_is_told_once() -> None:
    agent = Agent()
    pace = ev.PaceMeasured(0.5)
    assert agent.tell(nm.Seen(pace)) == [nm.Advise(pace)]
    assert agent.state.outbox.reports == ()


def test_a_plan_is_entered_once() -> None:
    agent = Agent()
    assert agent.tell(published(plan(1, "n0"))) == [enters(plan(1, "n0"))]
    assert agent.tell(published(plan(1, "n0"))) == []
    assert agent.tell(published(plan(0, "n0"))) == []
    assert agent.tell(published(plan(2, "n1"))) == []  # stands by


def test_leadership_comes_and_goes() -> None:
    agent = Agent()
    assert agent.tell(nm.Elected(3)) == [nm.Lead(3)]
    agent.tell(nm.Changed(ch.LeaderChanged("n0", 3)))
    agent.store()
    assert agent.tell(nm.Changed(ch.LeaderChanged(None, 3))) == [nm.StepDown(), nm.Campaign()]
    assert agent.tell(nm.Changed(ch.LeaderChanged(None, 3))) == []


def test_alone_in_its_generation_it_stops_before_the_lease_ends() -> None:
    agent = Agent(ends_s=10.0)
    agent.tell(nm.Elected(1))
    agent.enter(plan(0, "n0", "n0"))
    assert agent.wake_s == 8.0
    assert agent.at(7.9) == []
    assert agent.at(8.0) == [nm.StepDown(), nm.Fence(0, "the lease is ending")]
    agent.tell(LEFT)
    agent.store()
    late = nm.CarryOut(ev.KillWorker(W1, LATE))
    assert agent.wake_s == 9.0
    assert agent.at(9.0) == [late]
    assert agent.at(9.5) == []
    assert agent.tell(published(plan(1, "n0"))) == []  # enters nothing
    agent.tell(nm.LeaseEnded())
    agent.tell(nm.Registered(2, 60.0))
    assert agent.tell(published(plan(2, "n0"))) == []  # meant for its former life
    assert agent.tell(published(plan(3, "n0"), inc=2)) == [enters(plan(3, "n0"))]


def test_among_others_it_goes_on_until_it_sees_a_fault() -> None:
    agent = Agent(ends_s=10.0)
    agent.tell(nm.Elected(1))
    agent.enter(plan(0, "n0", "n1"))
    assert agent.at(8.0) == [nm.StepDown(), GOES_ON]
    assert agent.at(300.0) == []
    effects = agent.tell(nm.Seen(EXIT))
    assert nm.Fence(0, "a fault while the lease could not be renewed") in effects
    agent.store()
    assert agent.wake_s == 305.0
    assert agent.at(305.0) == [nm.CarryOut(ev.KillWorker(W0, LATE))]


def test_among_others_it_goes_on_no_longer_than_orphans_may() -> None:
    """All of its peers may be cut off with it, and others have begun anew without them."""
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0", "n1"))
    assert agent.at(8.0) == [GOES_ON]
    assert agent.at(309.9) == []
    assert agent.at(310.0) == [nm.Fence(0, "without a lease for too long")]


def test_a_node_that_is_cut_off_alone_does_not_wait_as_long_as_orphans() -> None:
    def silent(node: str, silent_s: float) -> list[nm.NodeEffect]:
        return agent.tell(nm.PeersSilent({ch.NodeArrived(node, 1, 1): silent_s}, 1))

    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0", "n1"))
    told = [nm.Advise(ev.NodesSilent(("n1",)))]
    assert silent("n1", CONFIG.ttl_s) == told, "with a lease, the leader decides"
    assert agent.at(8.0) == [GOES_ON]
    assert silent("n1", CONFIG.ttl_s - 1) == silent("standby", CONFIG.ttl_s) == []
    reason = "no answer from node n1 while the lease could not be renewed"
    assert silent("n1", CONFIG.ttl_s) == [nm.Fence(0, reason)]


def test_registered_anew_it_leaves_what_it_was_in() -> None:
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0", "n1"))
    agent.now_s = 11.0
    agent.tell(nm.LeaseEnded())
    assert nm.Fence(0, "registered anew") in agent.tell(nm.Registered(2, 21.0))
    agent.tell(LEFT)
    agent.store()
    assert agent.at(16.0) == [] and not agent.state.lease.fenced


def test_a_renewal_moves_the_end_and_a_late_one_unfences() -> None:
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0"))
    agent.now_s = 5.0
    agent.tell(nm.Renewed(15.0))
    assert agent.wake_s == 13.0
    assert agent.at(13.0) == [nm.Fence(0, "the lease is ending")]
    agent.tell(LEFT)
    agent.store()
    agent.now_s = 14.0
    assert agent.tell(nm.Renewed(23.0)) == [nm.Campaign()]
    assert agent.tell(published(plan(1, "n0"))) == [enters(plan(1, "n0"))]


def test_elected_without_a_lease_it_does_not_lead() -> None:
    agent = Agent(ends_s=10.0)
    agent.now_s = 9.0
    assert nm.Lead(1) not in agent.tell(nm.Elected(1))


def test_a_lease_without_end_is_never_fenced() -> None:
    agent = Agent(ends_s=None)
    agent.tell(published(plan(0, "n0")))
    assert agent.at(1e9) == [] and agent.wake_s is None


def test_after_the_end_nothing_is_done() -> None:
    agent = Agent(ends_s=10.0)
    agent.tell(nm.Changed(ch.Closed("over", Outcome.DONE)))
    assert agent.tell(nm.Seen(EXIT)) == [] and agent.wake_s is None


@pytest.mark.parametrize("config", [{"num_slots": 0}, {"repeat_s": 0.0}, {"fence_margin_s": -1.0}])
def test_a_config_out_of_range_is_refused(config: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        n.initial(NodeConfig(**{"node": "n0", "num_slots": 1, **config}))  # type: ignore[arg-type]


# ---------------------------------------------------------------- found by the simulator


def test_who_was_frozen_beyond_the_lease_is_given_the_time_to_come_out() -> None:
    """The deadline has been missed in any case: what the workers hold is worth more than haste."""
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0"))
    agent.store()
    assert agent.at(24.0) == [nm.Fence(0, "the lease is ending")]
    assert agent.wake_s == 24.0 + CONFIG.interrupt_timeout_s
    assert agent.at(28.9) == []
    assert agent.at(29.0) == [nm.CarryOut(ev.KillWorker(W0, LATE))]


def test_a_fence_just_before_the_deadline_of_its_kills_keeps_it() -> None:
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0"))
    agent.store()
    assert agent.at(8.9) == [nm.Fence(0, "the lease is ending")]
    assert agent.at(9.0) == [nm.CarryOut(ev.KillWorker(W0, LATE))]


def test_the_newest_generation_is_fenced() -> None:
    """One that does not die is inside an old one still: to fence that one would stop nobody."""
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0", "n1"))
    agent.tell(ordered(ev.StartWorker(Worker("n0", 2), Slot("n0", 1)), number=5))
    agent.tell(nm.Seen(ev.WorkerReady(Worker("n0", 2))))
    newer = replace(plan(1, "n0"), runs=(RankRun("n0", 1, 2, 1),))
    agent.tell(published(newer))
    agent.store()
    inside = {worker: known.generation for worker, known in agent.state.inventory.workers.items()}
    assert inside == {W0: 0, Worker("n0", 2): 1}
    assert agent.at(8.0) == [nm.Fence(1, "the lease is ending")]
    late = [nm.CarryOut(ev.KillWorker(worker, LATE)) for worker in (W0, Worker("n0", 2))]
    assert agent.at(9.0) == late


KILL, PERSIST = ev.KillWorker(W0, "did not leave"), Persist(W0, 5, (StateCopy(5),))
SCAN, START = ScanCheckpoints(W0), ev.StartWorker(Worker("n0", 9), None)


def test_orders_that_come_while_the_lease_ends_wait_for_its_renewal() -> None:
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0", "n1"))
    agent.store()
    agent.now_s = 8.5
    order = ordered(KILL, PERSIST, SCAN, START, ev.DumpStacks((W0,)), number=5)
    assert agent.tell(order) == [nm.CarryOut(ev.DumpStacks((W0,))), GOES_ON]
    assert agent.tell(order) == []
    effects = agent.tell(nm.Renewed(18.0))
    late = [nm.CarryOut(KILL), nm.CarryOut(PERSIST), nm.CarryOut(SCAN), nm.CarryOut(START)]
    assert effects == [nm.Campaign(), *late]
    assert Worker("n0", 9) in agent.state.inventory.workers
    assert agent.tell(nm.Renewed(19.0)) == []  # once


@pytest.mark.parametrize("lost", [False, True])
def test_orders_that_come_after_the_lease_has_ended_are_never_carried_out(lost: bool) -> None:
    """A link that comes back first brings what was ordered before this node was given up: whoever
    leads now asks for what it runs, and decides anew. A kill would hit the only copy."""
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0"))
    assert nm.Fence(0, "the lease is ending") in agent.at(8.0)
    agent.tell(LEFT)
    agent.store()
    agent.now_s = 300.0
    if lost:
        agent.tell(nm.LeaseEnded())
    assert agent.tell(ordered(KILL, START, PERSIST, number=5)) == []
    if not lost:
        gone = agent.tell(nm.Changed(ch.NodeGone("n0", 1)))
        assert nm.ProbeLeader() in gone
    effects = agent.tell(nm.Registered(2, 330.0))
    assert not [effect for effect in effects if isinstance(effect, nm.CarryOut)]
    effects = agent.tell(nm.Renewed(340.0))
    assert not [effect for effect in effects if isinstance(effect, nm.CarryOut)]
    workers = agent.state.inventory.workers
    assert W0 in workers and Worker("n0", 9) not in workers


def test_an_abort_needs_no_lease() -> None:
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0", "n1"))
    agent.now_s = 50.0
    abort = ev.AbortGeneration(0, (W0,), "why")
    assert nm.CarryOut(abort) in agent.tell(ordered(abort, number=5))


def test_a_term_is_led_once() -> None:
    agent = Agent(ends_s=10.0)
    assert nm.Lead(3) in agent.tell(nm.Elected(3))
    assert agent.tell(nm.Elected(3)) == []
    agent.tell(nm.Changed(ch.LeaderChanged("n0", 3)))
    assert nm.StepDown() in agent.at(8.0)
    agent.tell(nm.Renewed(20.0))
    agent.tell(nm.Changed(ch.LeaderChanged(None, 4)))
    assert agent.tell(nm.Elected(3)) == [nm.Campaign()]


def test_the_end_of_its_own_lease_in_the_stream_is_its_end() -> None:
    agent = Agent(ends_s=10.0)
    agent.tell(nm.Elected(1))
    assert agent.tell(nm.Changed(ch.NodeGone("n1", 1))) == []
    assert agent.tell(nm.Changed(ch.NodeGone("n0", 7))) == []  # of another incarnation
    assert agent.tell(nm.Changed(ch.NodeGone("n0", 1))) == [nm.StepDown(), nm.ProbeLeader()]
    assert agent.tell(nm.LeaseEnded()) == []  # it knows
    assert agent.tell(nm.Renewed(99.0)) == []  # an answer that comes too late


def test_an_inventory_has_what_is_on_disk_and_whether_the_script_is_managed() -> None:
    agent = Agent(ends_s=1e6)
    agent.state = replace(agent.state, config=replace(CONFIG, is_durable=True))
    agent.tell(ordered(ev.StartWorker(W0, Slot("n0", 0))))
    first = inventory(agent.tell(nm.Changed(ch.LeaderChanged("n1", 1)))[-1])
    assert (first.durable_step, first.managed) == (None, False)
    agent.store()
    agent.tell(nm.Seen(ev.WorkerReady(W0, 20)))
    agent.tell(nm.Seen(Persisted(W0, 40)))
    agent.tell(nm.Seen(ev.WorkerExited(W0, -9, 35, durable_step=30)))
    agent.store()
    second = inventory(agent.tell(nm.Changed(ch.LeaderChanged("n0", 2)))[-1])
    assert (second.durable_step, second.managed, second.workers) == (40, True, ())


def test_a_member_that_stands_by_without_a_lease_enters_when_it_has_one_again() -> None:
    agent = Agent(ends_s=10.0)
    agent.now_s = 8.5
    assert agent.tell(published(plan(0, "n0", "n1"))) == []
    effects = agent.tell(nm.Renewed(18.0))
    assert effects == [nm.Campaign(), enters(plan(0, "n0", "n1"))]


def test_the_end_of_the_job_is_told_once() -> None:
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0"))
    closed = nm.Changed(ch.Closed("over", Outcome.DRAINED))
    assert agent.tell(closed) == [nm.End("over", Outcome.DRAINED)]
    assert agent.tell(closed) == [] and agent.at(8.0) == []
    assert agent.tell(ordered(KILL, number=9)) == []


def test_a_plan_for_its_former_life_is_not_entered() -> None:
    """It was decided before anybody knew that this agent came back."""
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0"))
    agent.tell(LEFT)
    agent.tell(nm.LeaseEnded())
    agent.tell(nm.Registered(2, 60.0))
    agent.store()
    assert agent.tell(published(plan(1, "n0"), inc=1)) == []
    assert agent.tell(published(plan(2, "n0"), inc=2)) == [enters(plan(2, "n0"))]


@pytest.mark.parametrize("nodes", [("n0",), ("n1",)])
def test_a_newer_plan_ends_the_generation_before_it(nodes: tuple[str, ...]) -> None:
    """Whoever reads that there is a newer one has the proof that its own is over."""
    agent = Agent()
    agent.enter(plan(0, "n0", "n1"))
    effects = agent.tell(published(plan(1, *nodes)))
    assert effects[0] == nm.Fence(0, "the job has continued without them")
    assert agent.state.inventory.workers[W0].generation == 0  # it has not entered anything
    assert agent.at(5.0) == [nm.CarryOut(ev.KillWorker(W0, LATE))]


def test_who_stays_in_an_older_generation_is_killed_whatever_others_enter() -> None:
    agent = Agent(ends_s=100.0)
    agent.enter(plan(0, "n0", "n0"))
    agent.now_s = 1.0
    agent.tell(nm.LeaseEnded())
    assert nm.Fence(0, "registered anew") in agent.tell(nm.Registered(2, 100.0))
    agent.tell(LEFT)
    agent.store()
    agent.tell(published(plan(1, "n0"), inc=2))
    assert agent.state.inventory.workers[W0].generation == 1
    assert agent.at(6.0) == [nm.CarryOut(ev.KillWorker(W1, LATE))]


def test_what_a_plan_answers_is_of_one_incarnation() -> None:
    """Numbers begin anew with an agent: those of a former life answer nothing of this one."""
    agent = Agent()
    agent.tell(nm.Seen(STEPPED))
    answered = {"n0": (9, 40)}
    agent.tell(changed(ch.Published(plan(1, "n1"), answered, {"n1": 2})))
    assert [report.number for report in agent.state.outbox.reports] == [1]


def test_deferred_orders_end_with_the_term_that_gave_them() -> None:
    """The next leader is told what runs here, and decides from that."""
    agent = Agent(ends_s=10.0)
    agent.tell(nm.Changed(ch.LeaderChanged("n1", 1)))
    agent.now_s = 8.5
    agent.tell(ordered(ev.StartWorker(W0, Slot("n0", 0))))
    agent.tell(nm.Changed(ch.LeaderChanged("n2", 2)))
    effects = agent.tell(nm.Renewed(20.0))
    assert not [effect for effect in effects if isinstance(effect, nm.CarryOut)]


def test_long_steps_have_longer_to_come_out() -> None:
    agent = Agent(ends_s=100.0)
    agent.enter(plan(0, "n0", "n1"))
    agent.tell(nm.Seen(ev.PaceMeasured(30.0)))
    agent.tell(nm.LeaseEnded())
    agent.tell(nm.Registered(2, 100.0))
    agent.store()
    assert agent.at(89.0) == []
    agent.tell(nm.Renewed(200.0))
    assert agent.at(90.0) == [nm.CarryOut(ev.KillWorker(W0, LATE))]


def test_who_does_not_end_after_a_kill_is_reported() -> None:
    """Nobody watches it any more, and a leader would take it for one that restores."""
    agent = Agent(ends_s=100.0)
    agent.enter(plan(0, "n0", "n1"))
    agent.tell(nm.LeaseEnded())
    agent.tell(nm.Registered(2, 100.0))
    agent.store()
    assert agent.at(5.0) == [nm.CarryOut(ev.KillWorker(W0, LATE))]
    (effect,) = agent.at(10.0)
    assert isinstance(effect, nm.SendReports)
    hung = effect.reports[-1][1]
    assert isinstance(hung, ev.WorkersHung)
    assert (hung.generation, hung.workers) == (0, (W0,))
    agent.store()
    assert agent.at(50.0) == []


def test_without_a_rendezvous_nobody_waits_for_ever() -> None:
    config = NodeConfig("n0", 1, give_up_s=60.0)
    state = n.step(n.initial(config), nm.Registered(1, 10.0), 0.0).state
    decision = n.step(state, ev.TimePassed(), 8.0)
    assert not decision.effects and decision.wake_s is not None
    state = decision.state
    times = []
    while not state.closed:
        assert decision.wake_s is not None
        times.append(decision.wake_s)
        decision = n.step(state, ev.TimePassed(), decision.wake_s)
        state = decision.state
    assert times[-1] == 68.0  # from the moment on that the lease began to end
    (end,) = [effect for effect in decision.effects if isinstance(effect, nm.End)]
    assert end.outcome is Outcome.NODE_LOST and "cannot be reached" in end.reason


def test_as_long_as_its_generation_goes_on_a_node_gives_nothing_up() -> None:
    agent = Agent(ends_s=10.0)
    agent.state = replace(agent.state, config=replace(CONFIG, give_up_s=60.0))
    agent.enter(plan(0, "n0", "n1"))
    agent.now_s = 100.0
    assert agent.tell(ev.TimePassed()) == [GOES_ON]
    assert not agent.state.closed
    effects = agent.tell(nm.Seen(ev.WorkerFailed(W0, 0, 5, ERROR, True, (StateCopy(5),))))
    assert not any(isinstance(effect, nm.End) for effect in effects)
    agent.now_s = 160.0
    assert any(isinstance(effect, nm.End) for effect in agent.tell(ev.TimePassed()))


def asked_to_stop(*, ends_s: float = 10.0) -> Agent:
    """A node of two that trains, and is asked to stop at second 20."""
    agent = Agent(ends_s=ends_s)
    agent.state = replace(agent.state, config=replace(CONFIG, grace_s=30.0, is_durable=True))
    agent.enter(plan(0, "n0", "n1"))
    agent.now_s = 20.0
    agent.tell(nm.Seen(ev.DrainRequested(15)))
    return agent


def ends(effects: list[nm.NodeEffect]) -> list[nm.End]:
    return [effect for effect in effects if isinstance(effect, nm.End)]


def test_asked_to_stop_without_a_lease_it_waits_for_one_and_then_ends() -> None:
    agent = asked_to_stop()
    agent.at(34.9)
    assert not agent.state.lease.fenced and agent.wake_s == 35.0
    back = n.step(n.step(agent.state, nm.LeaseEnded(), 34.9).state, nm.Registered(2, 60.0), 34.9)
    assert any(isinstance(effect, nm.SendReports) for effect in back.effects)  # the leader decides
    assert nm.Fence(0, "asked to stop by SIGTERM") in agent.at(35.0)
    effects = agent.tell(LEFT)
    (end,) = ends(effects)
    assert (end.outcome, end.signum) == (Outcome.NOT_SAVED, 15)
    assert "not written" in end.reason
    assert not any(isinstance(e, nm.CarryOut) for e in effects), (
        "without a lease nothing is written"
    )


def outcome_after(*events: nm.NodeEvent) -> Outcome | None:
    """Return how a node with a checkpoint directory ends at a second signal after these events."""
    agent = asked_to_stop()
    for event in (*events, nm.Signalled(15)):
        agent.tell(event)
    agent.now_s += 1.0
    (end,) = ends(agent.tell(nm.Signalled(15)))
    return end.outcome


def test_a_node_claims_only_a_step_that_it_knows_to_be_on_disk() -> None:
    left = ev.WorkerInterrupted(W0, 0, 5, (StateCopy(5),), durable_step=8)
    assert outcome_after(nm.Seen(left)) is Outcome.DRAINED
    # A rank that trains may be far ahead of the only step that it has reported.
    trains = (ev.WorkerRestored(W0, 0), STEPPED, ev.WorkerReady(W1, durable_step=8))
    assert outcome_after(*map(nm.Seen, trains)) is Outcome.NOT_SAVED
    # Workers still remember a checkpoint that has proved damaged, here or on another node.
    error = StorageInfo.update(ERROR, checkpoint=BadCheckpoint(8, "damaged", is_damaged=True))
    failed = ev.WorkerFailed(W0, 0, 5, error, False, (StateCopy(5),), 8)
    assert outcome_after(nm.Seen(failed)) is Outcome.NOT_SAVED
    elsewhere = ch.Published(plan(1, "n1"), archive=Durable(doubted_step=8))
    assert outcome_after(nm.Seen(left), changed(elsewhere)) is Outcome.NOT_SAVED


def test_who_does_not_leave_its_generation_is_over_with_the_grace_period() -> None:
    agent = asked_to_stop()
    effects: list[nm.NodeEffect] = []
    while not agent.state.closed:
        assert agent.wake_s is not None
        effects = agent.at(agent.wake_s)
    assert agent.now_s == 50.0 and ends(effects)


@pytest.mark.parametrize("is_heard", [True, False])
def test_with_a_lease_the_leader_is_asked_if_it_can_be(is_heard: bool) -> None:
    agent = asked_to_stop(ends_s=100.0)
    if is_heard:
        agent.store()
    agent.at(34.9)
    assert not agent.state.lease.fenced
    agent.at(35.0)
    assert agent.state.lease.fenced is not is_heard


def test_a_script_without_a_train_function_gets_the_signal_itself() -> None:
    agent = Agent(ends_s=10.0)
    agent.tell(ordered(ev.StartWorker(W0, Slot("n0", 0))))
    agent.now_s = 20.0
    agent.tell(nm.Seen(ev.DrainRequested(15)))
    signalled = nm.CarryOut(ev.TerminateWorker(W0, 15))
    assert [signalled in agent.at(now_s) for now_s in (34.9, 35.0, 36.0)] == [False, True, False]
    (end,) = ends(agent.tell(nm.Seen(ev.WorkerExited(W0, -15))))
    assert end.outcome is Outcome.SIGNALLED


# ---------------------------------------------------------------- registering, and giving up


def newcomer() -> Agent:
    """An agent that has sent its first request to register."""
    agent = Agent()
    agent.state = n.initial(CONFIG)
    agent.tell(nm.Opened())
    agent.tell(nm.LeaderProbed())
    return agent


def refuse(agent: Agent, answer: nm.NodeEvent, until_s: float) -> list[nm.NodeEffect]:
    """Give this answer to each request to register, and return the other effects."""
    effects = agent.tell(answer)
    while not agent.state.closed and agent.now_s < until_s:
        assert nm.ProbeLeader() in agent.at(agent.now_s + node_lease.RETRY_S)
        assert agent.tell(nm.LeaderProbed()) == [nm.Register()]
        effects += agent.tell(answer)
    return effects


def test_a_name_that_stays_taken_for_longer_than_a_lease_ends_only_this_node() -> None:
    agent = newcomer()
    said, end = refuse(agent, nm.NameRefused("taken", 7), 100.0)
    assert said == nm.Say("taken; waiting until its lease ends, because it may be dead")
    assert isinstance(end, nm.End) and end.outcome is Outcome.NODE_LOST
    assert agent.now_s == CONFIG.ttl_s + node_lease.NAME_MARGIN_S + node_lease.RETRY_S


def test_a_refusal_that_is_read_late_proves_nothing() -> None:
    agent = newcomer()
    agent.tell(nm.NameRefused("taken", 7))
    agent.at(0.5)
    agent.tell(nm.LeaderProbed())
    agent.now_s = 70.0  # the machine was suspended
    assert agent.tell(nm.NameRefused("taken", 7)) == []


def test_a_node_waits_for_its_own_old_lease_however_long_it_lasts() -> None:
    agent = Agent(ends_s=10.0)
    agent.tell(nm.LeaseEnded())
    agent.tell(nm.LeaderProbed())
    assert not ends(refuse(agent, nm.NameRefused("taken", 1), 30.0))


def test_only_a_node_that_has_never_registered_gives_the_rendezvous_up() -> None:
    silence, mistake = nm.RendezvousFailed("no answer"), nm.RendezvousFailed("wrong password", True)
    agent = newcomer()
    (end,) = ends(refuse(agent, silence, 100.0))
    assert end.reason.startswith("no rendezvous after 60 s: no answer") and agent.now_s == 60.5
    assert end.outcome is Outcome.NODE_LOST, "the other nodes may train"
    assert newcomer().tell(mistake) == [nm.End("wrong password", Outcome.MISCONFIGURED)]
    agent = Agent(ends_s=10.0)
    agent.tell(nm.LeaseEnded())
    agent.tell(nm.LeaderProbed())
    assert refuse(agent, mistake, 100.0) == [nm.Say("wrong password")]


def test_a_failed_watch_starts_no_second_attempt_to_register() -> None:
    agent = newcomer()
    agent.tell(nm.RendezvousFailed("no answer", answers_register=False))
    assert agent.at(5.0) == []


def test_signals_limit_the_last_upload_even_after_the_end() -> None:
    agent = Agent()
    agent.tell(nm.Changed(ch.Closed("over", Outcome.DONE)))
    assert agent.tell(nm.Signalled(15)) == [nm.LimitCheckpoints(CONFIG.grace_s)]
    agent.now_s = 1.0
    assert agent.tell(nm.Signalled(15)) == [nm.LimitCheckpoints(0.0)]


def test_an_unfit_node_waits_before_the_start_only_if_it_has_peers() -> None:
    unfit = Unfit("hot")
    end = nm.End("this node should not train: hot", Outcome.UNFIT)
    assert n.step(n.initial(replace(CONFIG, has_peers=False)), unfit, 0.0).effects == (end,)
    state = n.step(n.initial(replace(CONFIG, give_up_s=60.0)), unfit, 0.0).state
    assert [n.step(state, unfit, now_s).effects for now_s in (60.0, 61.0)] == [(), (end,)]


def test_a_writer_that_continues_now_and_then_is_not_killed() -> None:
    agent = Agent()
    agent.state = replace(agent.state, config=replace(CONFIG, is_durable=True))
    agent.enter(plan(0, "n0", "n1"))
    agent.tell(ordered(PERSIST, number=5))
    assert agent.at(PROBE_S) == [ProbeWriters((W0,))]
    stopped = [WritersProbed((W0,))] * NUM_FROZEN_PROBES
    assert not any(map(agent.tell, [*stopped, WritersProbed(()), *stopped]))
    agent.tell(nm.Seen(Persisted(W0, 5)))
    assert agent.tell(stopped[0]) == [] and not WatchedWriters.of(agent.state).writers


def test_the_late_report_of_a_restarted_worker_does_not_hide_its_new_generation() -> None:
    """Otherwise the node would take the worker for one that waits, and would never fence it."""
    agent = Agent(ends_s=10.0)
    agent.enter(plan(0, "n0"))
    agent.tell(LEFT)
    agent.tell(published(plan(1, "n0")))
    outbox = agent.state.outbox.reports
    agent.tell(nm.Restarting(W0, 0))  # the fence of an older generation does not end this one
    assert agent.state.outbox.reports == outbox
    agent.tell(nm.Restarting(W0, 1))
    left = ev.WorkerInterrupted(W0, 1, 5, (StateCopy(5, "live", 0),))
    assert agent.state.outbox.reports[-1].event == left
    agent.tell(published(plan(2, "n0")))
    agent.tell(nm.Seen(left))
    assert nm.Fence(2, "the lease is ending") in agent.at(8.0)


@pytest.mark.parametrize(
    ("script_s", "times_s", "arrives", "expected"),
    [
        (0.0, (10.0, 1799.0, 1800.0), False, [True, True, False]),
        (0.0, (2400.0, 2401.0), False, [True, False]),
        (7200.0, (10.0, 7199.0, 7200.0), False, [True, True, False]),
        (0.0, (10.0, 1800.0, 3600.0), True, [True, True, True]),
    ],
    ids=["default of torch", "first attempt", "timeout of the script", "separate restarts"],
)
def test_a_node_reports_for_a_restarting_rank_only_as_long_as_torch_would_wait(
    script_s: float, times_s: tuple[float, ...], arrives: bool, expected: list[bool]
) -> None:
    agent, has_reported = Agent(ends_s=1e6), []
    agent.enter(plan(0, "n0"))
    agent.tell(nm.Seen(ev.WorkerReady(W0, timeout_s=script_s)))
    agent.tell(LEFT)
    for generation, time_s in enumerate(times_s, 1):
        agent.tell(published(plan(generation, "n0")))
        agent.at(time_s)
        agent.tell(nm.Restarting(W0, generation))
        left = ev.WorkerInterrupted(W0, generation, 5, (StateCopy(5, "live", 0),))
        has_reported.append(left in [report.event for report in agent.state.outbox.reports])
        if arrives:
            agent.tell(nm.Seen(left))
    assert has_reported == expected


def recover(num_nodes: int, num_slots: int) -> list[nm.SendReports]:
    """Return what a node writes in a recovery if its ranks report one after the other, 0.1 ms
    apart, and the rendezvous answers at once."""
    runs = tuple(RankRun(f"n{i}", 0, i * num_slots, num_slots) for i in range(num_nodes))
    first = replace(plan(0, "n0"), runs=runs)
    agent, writes = Agent(), []
    agent.enter(first)
    agent.store()
    workers = [member.worker for member in first.members_on("n0")]

    def report(events: Iterable[ev.Event]) -> None:
        for event in events:
            agent.now_s += 1e-4
            for effect in agent.tell(nm.Seen(event)):
                assert isinstance(effect, nm.SendReports)
                writes.append(effect)
                agent.tell(nm.ReportsStored(effect.reports[-1][0]))

    report(ev.WorkerInterrupted(worker, 0, 5, (StateCopy(5),)) for worker in workers)
    agent.tell(published(replace(first, generation=1), agent.state.outbox.next_number - 1))
    report(ev.WorkerJoined(worker, 1) for worker in workers)
    report(ev.WorkerRestored(worker, 1) for worker in workers)
    report(ev.WorkerStepped(worker, 1, 6) for worker in workers)
    return writes


@pytest.mark.parametrize(("num_nodes", "num_slots"), [(10, 8), (1000, 8), (1000, 2)])
def test_the_writes_of_a_recovery_grow_only_with_the_nodes(num_nodes: int, num_slots: int) -> None:
    writes = recover(num_nodes, num_slots)
    assert [len(write.reports) for write in writes] == [num_slots, num_slots, num_slots, 1]


def test_a_report_waits_only_a_moment_for_other_ranks_and_a_fault_not_at_all() -> None:
    runs = (RankRun("n0", 0, 0, 2), *(RankRun(f"n{i}", 0, 2 * i, 2) for i in range(1, 1001)))
    for ends_wait in (ev.TimePassed(), nm.Seen(ev.WorkersHung(0, (W1,), 5, 0.0))):
        agent = Agent()
        agent.enter(replace(plan(0, "n0"), runs=runs))
        agent.store()
        assert agent.tell(LEFT) == [] and agent.at(0.05) == []
        assert agent.wake_s == pytest.approx(0.1)
        agent.now_s = 0.11 if isinstance(ends_wait, ev.TimePassed) else 0.06
        (write,) = agent.tell(ends_wait)
        assert isinstance(write, nm.SendReports) and write.reports[0][1] == LEFT.event


# ---------------------------------------------------------------- a script that reacts to a stop


def notified() -> Agent:
    """Return an agent with two ranks that has told its script of SIGTERM at 100 s."""
    agent = Agent()
    agent.enter(plan(0, "n0", "n0", "n1"))
    agent.tell(nm.ScriptHandles((15,)))
    agent.now_s = 100.0
    assert nm.NotifyScript((W0, W1), 15) not in agent.tell(nm.Signalled(15))
    assert nm.NotifyScript((W0, W1), 15) in agent.tell(nm.Seen(ev.DrainRequested(15)))
    assert agent.tell(nm.Seen(ev.DrainRequested(15))) == [], "the other rank has got it, too"
    return agent


def outbox(agent: Agent) -> list[ev.Event]:
    events = (report.event for report in agent.state.outbox.reports)
    return [event for event in events if not isinstance(event, ev.SignalHeld)]


def test_a_script_does_not_hear_of_a_signal_that_the_other_nodes_have_not_got() -> None:
    agent = Agent()
    agent.enter(plan(0, "n0", "n1"))
    agent.tell(nm.ScriptHandles((15,)))
    agent.now_s = 100.0
    effects = [*agent.tell(nm.Signalled(15)), *agent.at(105.0)]
    assert not any(isinstance(effect, nm.NotifyScript) for effect in effects)
    assert outbox(agent) == [ev.DrainRequested(15, node="n0", spent_s=5.0)]


def test_a_notice_brings_its_own_deadline_and_the_signal_after_it_is_the_first() -> None:
    agent = Agent()
    agent.enter(plan(0, "n0", "n1"))
    assert nm.LimitCheckpoints(120.0) in agent.tell(nm.Preempted(120.0))
    assert outbox(agent) == [ev.DrainRequested(15, node="n0", spent_s=-90.0)]
    agent.now_s += 2.0
    assert not ends(agent.tell(nm.Signalled(15)))


def test_a_process_that_does_not_die_does_not_turn_a_stop_into_a_success() -> None:
    agent = Agent()
    agent.enter(plan(0, "n0", "n0"))
    agent.tell(LEFT)  # the second worker never leaves
    agent.tell(published(plan(1, "n0")))
    agent.tell(nm.ScriptHandles((15,)))
    agent.tell(nm.Seen(ev.DrainRequested(15)))
    assert ev.DrainRequested(15) not in outbox(agent)
    agent.tell(nm.Seen(ev.WorkerFinished(W0, 1, 9, (StateCopy(9),))))
    assert ev.DrainRequested(15) in outbox(agent)


def test_a_script_that_returns_after_the_notice_stops_the_whole_job() -> None:
    agent, finished = notified(), [ev.WorkerFinished(w, 0, 5, (StateCopy(5),)) for w in (W0, W1)]
    for report in finished:
        agent.tell(nm.Seen(report))
    assert outbox(agent) == [finished[0], ev.DrainRequested(15, node=""), finished[1]]


@pytest.mark.parametrize("exit_code", [0, 99])
def test_after_the_notice_only_an_exit_code_of_the_script_is_a_failure(exit_code: int) -> None:
    agent = notified()
    failed = ev.WorkerFailed(W0, 0, 5, replace(ERROR, exit_code=exit_code), False, ())
    agent.tell(nm.Seen(failed))
    assert outbox(agent) == ([failed] if exit_code else [ev.DrainRequested(15, node=""), failed])


def test_a_script_that_ignores_the_notice_is_stopped_after_half_of_the_grace_period() -> None:
    agent = notified()
    agent.tell(nm.ReportsStored(agent.state.outbox.reports[-1].number))
    assert agent.wake_s == 115.0 and agent.at(114.9) == []
    agent.at(115.0)
    assert outbox(agent) == [ev.DrainRequested(15, node="n0", spent_s=15.0)]


@pytest.mark.parametrize("reaches_agent", [False, True])
def test_sigterm_kills_a_worker_unless_it_reaches_the_agent_too(reaches_agent: bool) -> None:
    agent = Agent()
    agent.enter(plan(0, "n0", "n0"))
    agent.store()
    agent.now_s = 1.0
    assert agent.tell(nm.WorkerSignalled(W1)) == [] and agent.wake_s == 3.0
    agent.now_s = 2.9
    agent.tell(nm.Signalled(15) if reaches_agent else nm.WorkerSignalled(W1))
    assert (nm.EndSignalled(W1) in agent.at(3.0)) is not reaches_agent
    assert (ev.DrainRequested(15, node="n0") in outbox(agent)) is reaches_agent
    assert nm.EndSignalled(W1) not in agent.at(3.1)


def test_a_second_signal_does_not_wait_for_the_script() -> None:
    agent = notified()
    agent.now_s = 101.0
    assert ends(agent.tell(nm.Signalled(15)))


def test_a_signal_that_the_script_does_not_handle_is_reported_at_once() -> None:
    agent = Agent()
    agent.enter(plan(0, "n0", "n1"))
    agent.tell(nm.ScriptHandles((15,)))
    agent.tell(nm.Signalled(2))
    assert outbox(agent) == [ev.DrainRequested(2, node="n0")]


def test_a_node_names_its_silent_neighbours_to_the_leader_once_in_a_lease_time() -> None:
    agent = Agent()
    agent.tell(nm.Changed(ch.LeaderChanged("n1", 1)))
    agent.tell(nm.ReportsStored(1))
    silent = nm.PeersSilent({ch.NodeArrived(name, 1, 2): 1.0 for name in ("n1", "n2")}, 3)
    told = []
    for agent.now_s in range(12):
        told += [(agent.now_s, effect) for effect in agent.tell(silent)]
    assert told == [(now_s, nm.Advise(ev.NodesSilent(("n2",)))) for now_s in (0, 10)]
