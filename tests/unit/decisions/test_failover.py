"""How a leader takes over: from the last plan, its archive, and what the nodes tell."""

import pytest
from msgspec.structs import fields, replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Member,
    Outcome,
    Phase,
    Plan,
    RankRun,
    ResumeKind,
    ResumePoint,
    Slot,
    StateCopy,
    Version,
    WaitKind,
    Worker,
    runs_of,
)
from resilient_run.core.decisions.cluster import leader as ld
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.job import coordinator, failover
from resilient_run.core.decisions.records import NodeRecords
from resilient_run.core.decisions.state import Durable
from tests.scenarios.scenario import parse_report, parse_worker
from tests.unit.decisions.job import CONFIG, Job, show, training


def test_it_waits_until_every_node_has_told_what_it_runs() -> None:
    job = Job()
    job.arrive("n0")
    job.arrive("n1")
    job.arrive("n2")
    assert job.elect("n1") == [] and job.joined("n0") == [] and job.joined("n1") == []
    assert job.opened == [] and job.state is not None and job.state.job is None
    # Who does not answer keeps it waiting no longer than its lease.
    assert job.gone("n2") == ["start w0 n0/0", "start w1@n1 n1/0"]
    assert job.opened == [0]


def test_it_begins_once_the_stream_has_confirmed_it() -> None:
    job = Job()
    job.arrive("n0")
    job.term, job.state = 1, ld.initial(CONFIG, "n0", 1)
    job.feed(job.nodes["n0"])
    job.joined("n0")
    assert job.opened == []
    job.feed(ch.LeaderChanged(None, 0))  # of the one before
    assert job.opened == []
    job.feed(ch.LeaderChanged("n0", 1))
    assert job.opened == [0]


def test_what_was_told_to_an_older_leader_does_not_count() -> None:
    job = Job()
    job.arrive("n0")
    job.elect("n0")
    job.joined("n0")
    job.elect("n0")
    assert job.state is not None and job.state.job is None
    job.joined("n0")
    assert job.core.nodes == {"n0": 1}


def forget_the_leader_after_two_barren_generations(job: Job) -> None:
    assert job.published is not None and job.published.archive is not None
    archive = replace(job.published.archive, committed_step=9, num_without_progress=2)
    job.published, job.state = replace(job.published, archive=archive), None


def test_steps_of_dead_ranks_count_after_their_node_has_lost_its_lease() -> None:
    job = training(num_nodes=1)
    forget_the_leader_after_two_barren_generations(job)
    job.gone("n0")
    job.arrive("n0")
    job.elect("n0")
    inventory = replace(job.inventory("n0", "persisted=7"), committed_step=12)
    assert job.report("n0", inventory) == ["start w1 n0/0"]
    assert job.core.num_without_progress == 0


def test_a_generation_of_which_no_rank_is_left_may_have_made_new_steps() -> None:
    """The archive is from before the first step, so the generation only seems to repeat steps."""
    job = training()
    forget_the_leader_after_two_barren_generations(job)
    job.gone("n0")
    job.gone("n1")
    job.arrive("n2")
    job.elect("n2")
    job.joined("n2")
    assert job.core.phase is Phase.COLLECTING and job.core.num_without_progress == 0


def test_a_generation_of_which_no_rank_is_left_may_have_outlived_earlier_faults() -> None:
    job = training()
    assert job.published is not None and job.published.archive is not None
    faults = {"deaths": {Slot("n0", 0): 2}, "errors_seen": frozenset({(0, "1", "")})}
    archive = replace(job.published.archive, **faults)
    job.published, job.state = replace(job.published, archive=archive), None
    job.gone("n0")
    job.gone("n1")
    job.arrive("n2")
    job.elect("n2")
    job.joined("n2")
    assert not job.core.deaths and not job.core.errors_seen


def test_while_everybody_trains_nobody_notices() -> None:
    job = training()
    assert job.elect("n1") == []
    assert job.joined("n0", "w0/0:restored:g0:s40") == []
    assert job.joined("n1", "w1@n1/0:restored:g0:s40") == []
    assert job.core.phase is Phase.RUNNING and job.core.committed_step >= 1
    assert job.opened[-1] == 1
    assert job.exited("w0") == ["abort 0: w1@n1"]


def test_while_the_first_workers_start_none_is_started_twice() -> None:
    job = Job()
    job.arrive("n0")
    job.arrive("n1")
    job.elect("n0")
    job.joined("n0")
    assert job.joined("n1") == ["start w0 n0/0", "start w1@n1 n1/0"]
    job.ready("w0")
    job.elect("n1")
    job.joined("n0", "w0/0:ready")
    assert job.joined("n1", "w1@n1/0:starting") == []
    (line,) = job.ready("w1@n1")
    assert line == "publish 0: 0=w0 1=w1@n1; initial 0"


def test_in_the_middle_of_stopping_it_begins_again() -> None:
    job = training()
    job.exited("w1@n1")
    job.feed(job.left("w0", 40))
    assert job.written[-1] == job.orders[-1]  # a replacement was ordered, and has not come yet
    assert show(job.orders[-1]) == ["start w2@n1 n1/0"]
    job.elect("n1")
    job.joined("n0", "w0/0:ready:g0:s40:live40")
    # w1's exit and how w0 left were reported: both count as if they came now.
    assert job.joined("n1", "w2@n1/0:starting") == ["abort 0: w0"]
    assert job.core.phase is Phase.COLLECTING
    assert job.ready("w2@n1") == ["publish 1: 0=w0 1=w2@n1; memory 40 from 0"]


def test_a_rank_that_is_still_inside_is_aborted_again() -> None:
    job = training()
    job.exited("w1@n1")
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g0:s40")
    assert job.joined("n1") == ["abort 0: w0"]
    assert job.feed(job.left("w0", 40)) == ["start w2@n1 n1/0"]


def test_a_death_that_nobody_could_tell_of_is_seen_in_the_inventory() -> None:
    job = training()
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g0:s40")
    assert job.joined("n1") == ["abort 0: w0"]
    assert [fault.worker for fault in job.core.recovery.faults] == [Worker("n1", 1)]


def test_in_the_middle_of_restoring_it_goes_on() -> None:
    job = training()
    job.exited("w1@n1")
    job.feed(job.left("w0", 40))
    job.ready("w2@n1")
    assert job.core.phase is Phase.RESTORING
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g1:s40")
    assert job.joined("n1", "w2@n1/0:joined:g1:s40") == []
    assert job.core.phase is Phase.RESTORING
    job.report("n1", ev.WorkerRestored(Worker("n1", 2), 1))
    assert job.core.phase is Phase.RUNNING


def test_a_failure_while_restoring_is_judged_by_the_next_leader() -> None:
    job = training()
    job.exited("w1@n1")
    job.feed(job.left("w0", 40))
    job.ready("w2@n1")
    job.exited("w2@n1")
    job.elect("n1")
    job.joined("n0", "w0/0:entered:g1:s40")
    assert job.joined("n1") == ["abort 1: w0"]
    assert job.feed(job.left("w0", 40, 1)) == ["start w3@n1 n1/0"]
    assert job.core.num_without_progress == 1


def test_a_node_that_went_and_came_while_nobody_led() -> None:
    job = training()
    job.gone("n1")
    job.arrive("n1")
    job.elect("n0")
    job.joined("n0", "w0/0:restored:g0:s40")
    assert job.joined("n1", "w1@n1/0:ready:g0:s40:live40") == ["abort 0: w0"]
    published = job.feed(job.left("w0", 40))
    assert published == ["publish 1: 0=w0 1=w1@n1; memory 40 from 0,1"]


def test_a_node_that_only_the_last_leader_took_for_lost_comes_in_again() -> None:
    """It read nothing for a while, and never lost its lease: its incarnation is the old one."""
    archive = Durable(nodes={"n0": 1}, incarnations={"n0": 2, "n1": 1}, managed=True)
    plan = Plan(2, (RankRun("n0", 0, 0, 1),), ("h", 1), ResumePoint(ResumeKind.DURABLE, 45))
    back = ev.NodeJoined("n1", 1, 1, (parse_report("w1@n1/0:ready:g0:s41:live41"),))
    inputs = failover.FailoverInputs(ch.Published(plan, archive=archive), (back,))
    resumed = failover.resume(CONFIG, inputs, 0.0)
    assert resumed.events[0] == back
    assert isinstance(resumed.events[1], ev.NodeLeft) and resumed.events[1].node == "n0"


def test_who_holds_the_state_is_known_before_ranks_are_lost() -> None:
    archive = Durable(nodes={"n0": 1, "n2": 1}, incarnations={"n0": 2, "n2": 3})
    members = (
        Member(0, Slot("n0", 0), Worker("n0", 0)),
        Member(1, Slot("n2", 0), Worker("n2", 2)),
    )
    plan = Plan(2, runs_of(members), ("h", 1), ResumePoint(ResumeKind.DURABLE, 45))
    empty = ev.NodeJoined("n0", 1, 5)
    standing_by = ev.NodeJoined("n1", 1, 1, (parse_report("w1@n1/0:ready:g2:s40:live40"),))
    newest = ev.NodeJoined("n2", 1, 6, (parse_report("w2@n2/0:ready:g2:s50:live50"),))
    told = [empty, standing_by, newest]
    inputs = failover.FailoverInputs(ch.Published(plan, archive=archive), tuple(told))
    resumed = failover.resume(CONFIG, inputs, 0.0)
    assert resumed.events == (standing_by, newest, empty)


def test_the_newest_memory_checkpoints_are_known_before_the_first_event() -> None:
    """The loss of a node comes before the backlog, and may end the job at once."""
    archive = Durable(nodes={"n0": 1, "n1": 1}, incarnations={"n0": 1, "n1": 1})
    plan = Plan(2, (RankRun("n1", 0, 0, 1),), ("h", 1), ResumePoint(ResumeKind.INITIAL, 0))
    newest = ev.CheckpointsInMemory("n0", (StateCopy(40, "memory"),))
    published, inventories = ch.Published(plan, archive=archive), (ev.NodeJoined("n0", 1, 1),)
    resumed = failover.resume(CONFIG, failover.FailoverInputs(published, inventories, (newest,)), 0)
    assert [type(event) for event in resumed.events] == [ev.NodeLeft]
    assert resumed.state.in_memory["n0"] == newest.state_copies


@pytest.mark.parametrize("is_dead", [False, True])
def test_a_node_that_was_away_may_still_come_with_the_state(is_dead: bool) -> None:
    """Every copy that the new leader can see is lost: it waits for those that it cannot."""
    archive = Durable(
        nodes={"n0": 1},
        incarnations={"n0": 2, "n1": 1},
        records=NodeRecords().change(["n1"], is_unreachable=True),
        managed=True,
    )
    plan = Plan(
        2,
        (RankRun("n0", 0, 0, 1),),
        ("h", 1),
        ResumePoint(ResumeKind.MEMORY, 45),
    )
    back = ev.NodeJoined("n0", 1, 3)
    dead = [("n1", 1)] if is_dead else []
    published = ch.Published(plan, archive=archive)
    resumed = failover.resume(CONFIG, failover.FailoverInputs(published, (back,), dead=dead), 0.0)
    assert resumed.state.records.unreachable == (frozenset() if is_dead else {"n1"})
    state = coordinator.step(replace(resumed.state, committed_step=46), back, 0.0).state
    assert (state.outcome is Outcome.UNRECOVERABLE) is is_dead


def test_worker_numbers_that_only_orders_know_are_not_given_again() -> None:
    """A worker was started after the last plan, and its node is gone: no inventory knows it."""
    job = training()
    job.arrive("n2")
    assert job.joined("n2") == ["start w2@n2 n2/0"]
    job.gone("n2", certain=True)
    job.arrive("n2")
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g0:s40")
    job.joined("n1", "w1@n1/0:restored:g0:s40")
    assert job.joined("n2") == ["start w3@n2 n2/0"]


def test_worker_numbers_of_inventories_are_not_given_again() -> None:
    job = training()
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g0:s40")
    job.joined("n1", "w1@n1/0:restored:g0:s40", "w17@n1:ready")
    job.exited("w0")
    job.exited("w17@n1")
    assert job.feed(job.left("w1@n1", 40)) == ["start w18 n0/0"]


def test_who_came_is_known_before_who_left() -> None:
    """--nnodes 1: the node that trained is lost, and the new leader's own is there instead."""
    config = replace(CONFIG, max_nodes=1)
    job = training(config, num_nodes=1)
    job.arrive("n1")
    job.joined("n1")
    job.gone("n0")
    job.elect("n1")
    assert job.joined("n1", "w1@n1/0:ready") == []
    nodes = [event for event in job.events if isinstance(event, ev.NodeJoined | ev.NodeLeft)]
    assert [(type(event), event.node) for event in nodes[-2:]] == [
        (ev.NodeJoined, "n1"),
        (ev.NodeLeft, "n0"),
    ]
    assert job.core.phase is Phase.COLLECTING and job.core.outcome is None


@pytest.mark.parametrize("step", [0, 5])
def test_whether_a_generation_made_progress_is_told_by_the_inventories(step: int) -> None:
    """A WorkerStepped is gone with its node's incarnation, or was never heard."""
    job = training(replace(CONFIG, max_generations_without_progress=1, is_durable=True))
    job.reports = []
    job.elect("n1")
    job.joined("n0", f"w0/0:restored:g0:s{step}", "persisted=0")
    job.joined("n1", f"w1@n1/0:restored:g0:s{step}")
    job.exited("w1@n1")
    lines = job.exited("w0")
    if step:
        assert lines == ["start w2 n0/0", "start w3@n1 n1/0"]
    else:
        assert lines == ["closed unrecoverable"]


def test_what_is_on_disk_is_told_by_the_inventories() -> None:
    job = training(replace(CONFIG, is_durable=True))
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g0:s210", "persisted=200")
    job.joined("n1", "w1@n1/0:restored:g0:s210", "persisted=150")
    assert job.core.durable_step == 200
    job.exited("w0")
    job.exited("w1@n1")
    assert job.ready("w2") == []
    assert job.ready("w3@n1", persisted=100) == ["publish 1: 0=w2 1=w3@n1; disk 200"]


def test_that_the_script_is_managed_is_told_by_the_inventories() -> None:
    job = Job()
    for node in ("n0", "n1"):
        job.arrive(node)
    job.elect("n0")
    job.joined("n0")
    job.joined("n1")
    job.ready("w1@n1")
    job.gone("n1", certain=True)
    job.elect("n0")
    job.joined("n0", "w0/0:starting", managed=True)
    job.at(CONFIG.last_call_s)
    assert job.exited("w0", 0) == ["start w3 n0/0"]  # else: the script has ended well, all done


def unmodified_script(max_restarts: int) -> Job:
    """Return a job with ranks on n0 and n1, whose leader n0 has not heard of a train function."""
    job = Job(replace(CONFIG, min_nodes=2, max_nodes=2, max_restarts=max_restarts))
    for node in ("n0", "n1", "n2"):
        job.arrive(node)
    job.elect("n0")
    for node in ("n0", "n1", "n2"):
        job.joined(node)
    return job


@pytest.mark.parametrize(("max_restarts", "step_s"), [(0, 0.5), (1, 0.5), (0, 0.0)])
@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("returns", [False, True])
def test_an_unmodified_script_ends_with_its_leader(max_restarts, step_s, has_failed, returns):
    job = unmodified_script(max_restarts)
    job.state = None
    job.gone("n0")
    if has_failed:  # a collective of gloo notices the loss
        job.exited("w1@n1", 1)
    if returns:
        job.arrive("n0")
    job.elect("n1")
    if returns:
        job.joined("n0")
    job.joined("n2")
    inventory = job.inventory("n1", *["w1@n1/0:starting"] * (not has_failed), managed=False)
    job.report("n1", replace(inventory, usual_step_s=step_s))
    if not has_failed:
        assert job.core.phase is Phase.STOPPING and job.core.next_number == 2
        job.exited("w1@n1", -15)
    if max_restarts or not step_s:  # a script that is still starting gets a further attempt
        assert job.core.root_cause.worker == parse_worker("w0")
        assert job.core.plan.generation == 1
        assert [member.worker.number for member in job.core.plan.members] == [2, 3]
    else:
        end = job.written[-1]
        assert (end.outcome, end.cause.worker) == (Outcome.SCRIPT_FAILED, parse_worker("w0"))


@pytest.mark.parametrize("is_managed", [False, True])
def test_a_script_that_has_lost_no_rank_goes_on_under_a_new_leader(is_managed: bool) -> None:
    job = unmodified_script(0)
    job.gone("n2")
    job.elect("n1")
    assert job.joined("n0", "w0/0:starting") + job.joined("n1", "w1@n1/0:starting") == []
    if is_managed:
        job.ready("w0")
        assert any(line.startswith("publish 0: 0=w0 1=w1@n1") for line in job.ready("w1@n1"))
    else:
        job.exited("w0", 0)
        job.exited("w1@n1", 0)
        assert job.written[-1].outcome is Outcome.DONE


def test_a_start_from_nothing_waits_for_those_who_may_have_made_steps() -> None:
    """Nobody of the last generation is there, and its archive is from before its first step."""
    job = training()
    job.gone("n0")
    job.gone("n1")
    job.arrive("n2")
    job.elect("n2")
    assert "start w2@n2 n2/0" in job.joined("n2")
    assert job.ready("w2@n2") == []
    job.at(400.0)  # whoever has been cut off has stopped by now
    assert job.core.phase is Phase.COLLECTING and job.core.generation.commit_status_unknown
    job.arrive("n0")
    assert job.joined("n0", "w0/0:ready:g0:s7:live7") == [
        "publish 1: 0=w0 1=w2@n2; memory 7 from 0"
    ]


def test_one_of_the_last_generation_can_say_that_it_made_no_step() -> None:
    job = training()
    job.gone("n0")
    job.gone("n1")
    job.arrive("n2")
    job.elect("n2")
    job.joined("n2")
    assert job.ready("w2@n2") == []
    job.arrive("n0")
    assert job.joined("n0", "w0/0:ready:g0:s0") == ["publish 1: 0=w0 1=w2@n2; initial 0"]


def test_a_start_from_nothing_waits_no_longer_than_for_nodes() -> None:
    job = training()
    job.gone("n0")
    job.gone("n1")
    job.arrive("n2")
    job.elect("n2")
    job.joined("n2")
    job.ready("w2@n2")
    began_s = job.now_s
    until_s = began_s + CONFIG.orphan_timeout_s + CONFIG.min_nodes_timeout_s
    times = []
    while job.core.phase is Phase.COLLECTING and job.wake_s is not None:
        times.append(job.wake_s)
        job.at(job.wake_s)
    assert times[-1] == until_s
    assert show(job.written[-1]) == ["publish 1: 0=w2@n2; initial 0"]


def test_a_copy_of_an_abandoned_branch_is_none_for_the_next_leader_either() -> None:
    job = training(replace(CONFIG, max_nodes=3), num_nodes=3)
    job.gone("n2")  # with step 41 of generation 0
    job.feed(job.left("w0", 40))
    job.feed(job.left("w1@n1", 40))
    job.enter()
    job.arrive("n2")
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g1:s45")
    job.joined("n1", "w1@n1/0:restored:g1:s45")
    job.joined("n2", "w2@n2/0:ready:g0:s41:live41:copy40")
    held = job.core.unranked[Worker("n2", 2)].state_copies
    assert held == (StateCopy(40, "copy", 0),)


def test_nor_is_one_on_a_node_that_the_last_plan_knew_already() -> None:
    standing = Worker("n0", 0)
    plan = Plan(2, (RankRun("n1", 0, 1, 1),), ("h", 1), ResumePoint(ResumeKind.DURABLE, 45))
    archive = Durable(
        nodes={"n0": 1, "n1": 1},
        incarnations={"n0": 3, "n1": 2},
        resumed_from=((1, Version(40)), (2, Version(45))),
    )
    inventories = [
        ev.NodeJoined("n0", 1, 3, (parse_report("w0/0:ready:g0:s41:live41:copy40"),)),
        ev.NodeJoined("n1", 1, 2, (parse_report("w1@n1/0:restored:g2:s50"),)),
    ]
    inputs = failover.FailoverInputs(ch.Published(plan, archive=archive), tuple(inventories))
    resumed = failover.resume(CONFIG, inputs, 0.0)
    assert resumed.state.unranked[standing].state_copies == (StateCopy(40, "copy", 0),)
    assert resumed.events == ()


def test_nor_is_it_one_for_the_leader_that_saw_it_come_back() -> None:
    job = training(replace(CONFIG, max_nodes=2), num_nodes=2)
    job.gone("n1")
    job.feed(job.left("w0", 40))
    job.enter()
    job.arrive("n1")
    job.joined("n1", "w1@n1/0:ready:g0:s41:live41")
    job.stepped("w0", 41)
    job.exited("w0")  # the only one that holds anything
    assert not job.core.unranked[Worker("n1", 1)].state_copies
    assert job.core.plan.resume_point.step < 41


@pytest.mark.parametrize(
    ("effect", "outcome", "line"),
    [
        (ev.Close((Worker("n0", 0),)), Outcome.DONE, "close w0 w1@n1"),
        (  # the scripts may be saving the model by themselves, so they get no time limit
            ev.Close((Worker("n0", 0),), Outcome.NOT_SAVED, "why"),
            Outcome.NOT_SAVED,
            "close w0 w1@n1 (not saved)",
        ),
        (
            ev.Stop((Worker("n0", 0),), Outcome.DRAINED, "why", 15),
            Outcome.DRAINED,
            "stop w0 w1@n1 (drained)",
        ),
    ],
)
def test_an_outcome_that_workers_were_told_of_stands(
    effect: ev.Effect, outcome: Outcome, line: str
) -> None:
    """Some of them have left main() already: there is no way back."""
    job = training()
    job.orders.append(ch.Ordered(1, 99, (effect,), {}))
    for word in ("w0", "w1@n1"):
        worker = parse_worker(word)
        told = ev.WorkerFinished(worker, 0, 50, (StateCopy(50),))
        job.reports.append(job.reported(worker.node, told))
    job.elect("n1")
    job.joined("n0", "w0/0:finished:g0:s50:live50")
    lines = job.joined("n1", "w1@n1/0:finished:g0:s50:live50")
    assert job.core.phase is Phase.CLOSED and job.core.outcome is outcome
    assert lines == [line]
    job.exited("w0", 0)
    assert job.exited("w1@n1", 0) == [f"closed {outcome.value}"]
    closed = job.written[-1]  # its signal decides whether Slurm starts the job again
    assert isinstance(closed, ch.Closed) and closed.signum == getattr(effect, "signum", None)


def test_a_drain_that_was_asked_for_since_the_last_plan_is_not_forgotten() -> None:
    job = training()
    job.report("n0", ev.DrainRequested(15))
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g0:s40")
    job.joined("n1", "w1@n1/0:restored:g0:s40")
    job.feed(job.left("w0", 40))
    assert job.feed(job.left("w1@n1", 40)) == ["stop w0 w1@n1 (drained)"]


def test_an_archive_has_no_times_and_no_members() -> None:
    """Times are of one agent's clock; members are told anew: it does not grow with the world."""
    job = training(replace(CONFIG, max_nodes=3), num_nodes=3)
    job.report("n0", ev.PaceMeasured(0.5))
    job.now_s = 1000.0
    job.exited("w1@n1", 1)
    job.gone("n2")
    job.feed(job.left("w0", 40))
    job.ready("w3@n1")
    assert job.published is not None and job.published.plan.generation == 1
    archive = job.published.archive
    assert archive is not None
    assert type(archive) is Durable
    for field in fields(archive):
        value = getattr(archive, field.name)
        assert not field.name.endswith("_s") or field.name in ("usual_step_s", "script_timeout_s")
        assert not isinstance(value, float) or value < 1000.0, field.name
    assert archive.records.unreachable == {"n2"}
    assert (
        archive.usual_step_s == 0.5
        and archive.resumed_from == ((0, Version(0)), (1, Version(40)))
        and archive.managed
    )
    assert archive.records["n2"].num_losses == 1 and archive.committed_step == 40
    assert archive.deaths == {Slot("n1", 0): 1}


def test_a_new_leader_knows_a_pace_that_was_measured_after_the_plan() -> None:
    """Otherwise it would kill the ranks that need a long step to leave the generation."""
    job = training()
    job.elect("n1")
    job.joined("n0", "w0/0:restored:g0:s40")
    inventory = job.inventory("n1", "w1@n1/0:restored:g0:s40")
    job.report("n1", replace(inventory, usual_step_s=60.0))
    assert job.core.usual_step_s == 60.0


def test_what_was_counted_goes_on_counting_under_the_next_leader() -> None:
    """The third death of a slot without a step excludes it, whoever leads."""
    job = training(replace(CONFIG, max_generations_without_progress=9))
    for number, (worker, leader) in enumerate([("w1@n1", "n1"), ("w2@n1", "n0"), ("w3@n1", "n1")]):
        job.exited(worker)
        lines = job.feed(job.left("w0", 40, number))
        if number == 2:
            assert lines == ["publish 3: 0=w0; memory 40 from 0"]
            continue
        job.ready(f"w{number + 2}@n1")
        job.enter()
        job.elect(leader)
        job.joined("n0", f"w0/0:restored:g{number + 1}:s40")
        job.joined("n1", f"w{number + 2}@n1/0:restored:g{number + 1}:s40")
    assert job.core.excluded == {Slot("n1", 0)}


@pytest.mark.parametrize("is_published", [False, True])
def test_a_new_leader_keeps_a_fixed_size(is_published: bool) -> None:
    job = training()
    job.report("n1", ev.SizeFixed(parse_worker("w1@n1"), 0))
    if is_published:
        job.feed(job.left("w0", 5))
        job.feed(job.left("w1@n1", 5))
        job.reports.clear()
    job.state = None
    job.gone("n0", certain=True)
    job.elect("n1")
    job.joined("n1", f"w1@n1/0:restored:g{is_published:d}:s5")
    job.feed(job.left("w1@n1", 5, int(is_published)))
    assert job.core.waits_for(WaitKind.NODES)
