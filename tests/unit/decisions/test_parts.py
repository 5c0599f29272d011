"""Each node reads a part of each record, which has all that it needs and does not grow."""

from collections import Counter

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Plan, RankRun, ResumeKind, ResumePoint, Slot, Worker
from resilient.ext.machines.messages import RunNodeTest
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster.contacts import Contacts
from resilient_run.core.decisions.cluster.liveness import NUM_NEAR_LEADER, NUM_WATCHERS
from resilient_run.core.decisions.cluster.parts import NodePlans, OrderPart, PlanPart, divide
from resilient_run.core.serialization import serialize
from resilient_run.ext.machines.node_test import rounds
from resilient_run.ext.machines.node_testing.handover import part_of

START = ResumePoint(ResumeKind.INITIAL, 0)


def job_of(num_nodes: int, num_standby: int = 0) -> tuple[Plan, dict[str, ch.NodeArrived]]:
    names = [f"node-{index:05d}" for index in range(num_nodes + num_standby)]
    runs = tuple(RankRun(name, 0, 8 * index, 8) for index, name in enumerate(names[:num_nodes]))
    racks = tuple(index // 18 for index in range(num_nodes))
    nodes = {name: ch.NodeArrived(name, 1, 8, f"{name}:29400") for name in names}
    idle = enumerate(names[num_nodes:])
    donors = tuple((Worker(name, -1 - index), 8 * index) for index, name in idle)
    return Plan(0, runs, ("host", 1), START, donors=donors, racks=racks), nodes


def records_of(plan: Plan, nodes: dict[str, ch.NodeArrived]) -> list[ch.Published | ch.Ordered]:
    """Return a record of each kind that names all nodes."""
    incarnations, workers = dict.fromkeys(nodes, 1), tuple(m.worker for m in plan.members)
    starts = [ev.StartWorker(member.worker, member.slot) for member in plan.members]
    test = RunNodeTest(0, rounds(list(plan.nodes)), ("host", 1), 60.0, tuple(plan.nodes))
    orders = (ev.AnnouncePlan(plan), *starts), (ev.AbortGeneration(0, workers, "why"),), (test,)
    published = ch.Published(plan, dict.fromkeys(nodes, (1, 9)), incarnations)
    return [published, *(ch.Ordered(1, 1, effects, incarnations) for effects in orders)]


def test_no_part_grows_with_the_job() -> None:
    def largest_bytes(num_nodes: int) -> list[int]:
        plan, nodes = job_of(num_nodes, num_standby=num_nodes // 5)
        divided = [divide(record, nodes) for record in records_of(plan, nodes)]
        named = [max(map(len, map(serialize, parts.own.values()))) for parts in divided]
        return [*named, *(len(serialize(parts.other)) for parts in divided)]

    for small, large in zip(largest_bytes(150), largest_bytes(600), strict=True):
        assert large < 1.1 * small


@pytest.mark.parametrize("num_nodes", [2, 33, 34, 36, 300])
def test_every_agent_is_watched_and_none_by_many(num_nodes: int) -> None:
    plan, nodes = job_of(num_nodes - 1, num_standby=1)
    parts, leader, watched = divide(ch.Published(plan), nodes), "node-00001", {}
    for node in nodes:
        contacts = Contacts()
        for change in nodes[leader], ch.LeaderChanged(leader, 1), parts.own[node]:
            contacts.follow(change)
        watched[node] = contacts.watched(node, num_nodes, nodes if node == leader else {})
        assert node not in plan.nodes or plan.next_node(node) in contacts.nodes
    num_watchers = Counter(other for others in watched.values() for other in others)
    assert num_watchers.keys() == set(nodes) and all(watched.values())
    assert not any(node in others for node, others in watched.items())
    assert min(num_nodes - 1, NUM_NEAR_LEADER) <= len(watched.pop(leader)) < 2 * NUM_NEAR_LEADER
    assert min(num_nodes - 1, NUM_NEAR_LEADER / 2) <= num_watchers.pop(leader) < 2 * NUM_NEAR_LEADER
    assert max(*map(len, watched.values()), *num_watchers.values()) <= NUM_WATCHERS + 1


def test_a_part_does_not_bring_back_a_node_that_has_left() -> None:
    plan, nodes = job_of(3)
    contacts, back = Contacts(), ch.NodeArrived("node-00002", 5, 8, "elsewhere:1")
    for change in ch.NodeGone("node-00001", 1), back, divide(ch.Published(plan), nodes).other:
        assert change is not None
        contacts.follow(change)
    assert list(contacts.nodes.values()) == [back, nodes["node-00000"]]
    contacts.follow(ch.NodeGone("node-00002", 1))
    assert contacts.nodes["node-00002"] == back


def test_a_list_of_all_nodes_removes_dead_contacts_but_not_newer_ones() -> None:
    contacts, (dead, alive, unknown, newer) = Contacts(), job_of(4)[1].values()
    contacts.add([dead, alive, newer])
    contacts.correct([dead, alive], [alive, unknown])
    contacts.add([dead])
    assert set(contacts.nodes.values()) == {alive, unknown, newer}


def test_a_node_knows_its_ranks_within_its_role() -> None:
    runs = (
        RankRun("a", 0, 0, 2),
        RankRun("b", 0, 2, 3),
        RankRun("c", 0, 5, 1),
        RankRun("a", 2, 9, 1),
    )
    roles = {"a": "trainer", "b": "reader", "c": "trainer"}
    nodes = {name: ch.NodeArrived(name, 1, 3, role=role) for name, role in roles.items()}
    plans = NodePlans(Plan(0, runs, ("host", 1), START), nodes)
    found = [plans.of(name).own for name in roles]
    assert [(own.node_rank, own.role_ranks, own.role_world_size) for own in found if own] == [
        (0, (0, 1, 3), 4),
        (1, (0, 1, 2), 3),
        (2, (2,), 4),
    ]
    assert plans.of("a").members[-1].slot == Slot("a", 2) and plans.of(None).last == found[0]


@pytest.mark.parametrize("num_nodes", [2, 5, 40])
def test_a_node_tests_the_same_with_its_share_as_with_the_whole_order(num_nodes: int) -> None:
    _, nodes = job_of(num_nodes)
    whole = RunNodeTest(3, rounds(list(nodes)), ("host", 1), 60.0, tuple(nodes)[-1:])
    parts = divide(ch.Ordered(1, 1, (whole,), dict.fromkeys(nodes, 1)), nodes)
    for node in nodes:
        part = parts.own[node]
        assert isinstance(part, OrderPart) and isinstance(share := part.effects[0], RunNodeTest)
        assert share.busy
        assert part_of(share, node, {}, {}, 0.0) == part_of(whole, node, {}, {}, 0.0)
        assert set(whole.partners(node)) - {None} <= {contact.node for contact in part.contacts}


def test_standby_nodes_have_different_sources() -> None:
    plan, nodes = job_of(200, num_standby=20)
    parts = divide(ch.Published(plan), nodes)
    standby = [parts.own[node] for node in nodes if node not in plan.nodes]
    named = Counter(n for part in standby if isinstance(part, PlanPart) for n in part.plan.ranked)
    assert named.pop("node-00000") == 20 and max(named.values()) <= 3
