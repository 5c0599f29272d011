"""Orders node tests, and acts on their results. node_test.py has the pairs and the verdict.

* **All nodes are tested** in a recovery that has no suspect, and when the job lacks nodes that it
  has excluded. If the network is down, or if the job cannot do without the bad node, it waits with
  its state in memory, and tests again. They are also tested for a slow link (slow_links.py).
* **A node without a rank is tested** when it comes, and from time to time while the job trains. It
  gets its first rank only after a test. Such a test has no consequence for the nodes that train.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from resilient.core import on_demand
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Phase, Plan, Wait
from resilient.ext.machines.messages import (
    NETWORK_WAIT,
    NEXT_TEST_WAIT,
    NODE_TEST_WAIT,
    Finding,
    Ground,
    MachineConfig,
    NodeTested,
    RunNodeTest,
)
from resilient_run.core.decisions.draft import DecisionDraft, without
from resilient_run.core.decisions.faults.verdict import HANG
from resilient_run.core.decisions.members.next_members import next_step
from resilient_run.core.decisions.members.standby import usable_nodes
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.inquiry import Inquiry, NodeTest, TestedNodes
from resilient_run.ext.machines.messages import NodeEvidence, OpenTrials
from resilient_run.ext.machines.speed import slow_links
from resilient_run.ext.machines.standing import (
    can_do_without,
    exclude_node,
    readmit,
)

if TYPE_CHECKING:
    from resilient_run.ext.machines import node_test
else:
    node_test = on_demand.module("resilient_run.ext.machines.node_test")

TEST_PAUSE_S = 5.0
"""Time between two node tests, while the job waits for its network."""

TEST_EVERY = 5
"""While the job trains, it tests its nodes without ranks after this many time limits of a test."""


def advance_test(draft: DecisionDraft) -> bool:
    """Begin a test of all nodes if one is due in this recovery, or draw the conclusions of a test.
    Return whether the job waits."""
    state = draft.state
    if state.waits_for(NODE_TEST_WAIT):
        if not draft.expired and not _has_answers(state):
            return True
        draft.set(wait=None)
        if state[Inquiry].needs_test:
            return _conclude(draft)
        _conclude_about_standby(draft)
        return False
    if state.waits_for(NETWORK_WAIT):
        if not draft.expired:
            return True
        draft.set(wait=None)
    ring = sorted({*usable_nodes(state), *(state.nodes.keys() & state[OpenTrials].suspects)})
    if not state[Inquiry].needs_test or not _begin_test(draft, ring):
        return False
    if state[Inquiry].tests_until_s is None:
        draft.update(Inquiry, tests_until_s=draft.now_s + state.config.min_nodes_timeout_s)
    return True


def begin_with_newcomers(draft: DecisionDraft, plan: Plan) -> bool:
    """Test the nodes that would get their first ranks in this plan, unless that has happened while
    they waited. Return whether the job waits."""
    state, last = draft.state, draft.state.plan
    assert last is not None
    tested, test = set(state[TestedNodes].tested), state[TestedNodes].test
    if state.footprint.has_device and test is not None and test.is_of_standby:
        # A node that was lost or excluded may have failed on a link that only devices use.
        tested -= state.records.where(lambda record: record.num_losses)
    new = sorted(plan.nodes - last.nodes - tested)
    if not new or state.phase is Phase.FORMING:
        return False
    draft.update(Inquiry, needs_test=False)
    return _begin_test(draft, [*_partners(state, plan.nodes - set(new)), *new])


def watch_standby(draft: DecisionDraft) -> Wait | None:
    """Test the nodes without ranks while the job trains. Return the wait for the next test."""
    plan, config, test = draft.state.plan, draft.state.config, draft.state[TestedNodes].test
    assert plan is not None
    if not MachineConfig.of(config).node_test_timeout_s or len(draft.state.nodes) <= plan.num_nodes:
        return None
    every_s = TEST_EVERY * MachineConfig.of(config).node_test_timeout_s
    if test is not None and test.results is not None:
        by_s = test.began_s + MachineConfig.of(config).node_test_timeout_s + config.lease_s
        if draft.now_s < by_s and not _has_answers(draft.state):
            return Wait(NEXT_TEST_WAIT, "the test of the nodes without ranks", by_s)
        _conclude_about_standby(draft)
    state = draft.state
    waiting = state.nodes.keys() - plan.nodes - state.barred_nodes
    # A node that has only failed in the training would pass the test, so it is not asked.
    waiting = waiting & {*usable_nodes(state), *_failed_in_a_test(state)}
    if not waiting or not state.generation.stepped:
        return None
    if (
        test
        and draft.now_s < test.began_s + every_s
        and waiting <= state[TestedNodes].tested.keys()
    ):
        return Wait(NEXT_TEST_WAIT, "the next node test", test.began_s + every_s)
    busy = _partners(state, plan.nodes, len(waiting & state[NodeEvidence].exclusions.keys()))
    has_begun = _begin_test(draft, [*busy, *sorted(waiting)], busy)
    return watch_standby(draft) if has_begun else None


def is_testing_newcomers(state: JobState) -> bool:
    """Return whether a node without ranks is in its first test."""
    test = state[TestedNodes].test
    if test is None or test.results is None or state.plan is None:
        return False
    return bool(test.nodes - state.plan.nodes - state[TestedNodes].tested.keys())


def _partners(state: JobState, nodes: Iterable[str], num_guests: int = 0) -> list[str]:
    """Return some of these nodes, which are known to work. A pair of them shows whether the test
    works."""
    return sorted(state.nodes.keys() & nodes)[-max(num_guests, 2) :]


def _failed_in_a_test(state: JobState) -> list[str]:
    """Return the excluded nodes that return if they pass a test now.

    While the job trains, a test cannot use the links of its devices. So such a test is enough only
    if the job could grow. The node is then tested on its devices before it gets ranks.
    """
    is_weak = state.phase is Phase.RUNNING and state.footprint.has_device
    is_weak = is_weak and len(usable_nodes(state)) >= state.config.max_nodes
    return [
        node
        for node, finding in state[NodeEvidence].exclusions.items()
        if not finding.is_of_training and (finding.ground is Ground.STANDBY_TEST or not is_weak)
        if not (finding.ground is Ground.LISTED and state[NodeEvidence].machines[node].needs_repair)
    ]


def _begin_test(draft: DecisionDraft, ring: Sequence[str], busy: Sequence[str] = ()) -> bool:
    """Order a node test, if one is possible. Return whether it has begun.

    Args:
        busy: see `RunNodeTest`. If there are none, the job waits for the test.
    """
    state, config, last = draft.state, draft.state.config, draft.state[TestedNodes].test
    assert state.plan is not None
    timeout_s = MachineConfig.of(config).node_test_timeout_s
    store = state.stores.get(state.plan.generation + 1)
    guests = state[NodeEvidence].exclusions.keys() & (
        state.nodes if state[Inquiry].needs_test else ring
    )
    rounds = node_test.rounds([node for node in ring if node not in guests], sorted(guests))
    if not timeout_s or not rounds or store is None:
        return False
    # A new leader does not know the tests of the old one, but its clock has another value.
    number = max(last.number + 1 if last else 0, int(1000 * abs(draft.now_s)))
    order = RunNodeTest(number, rounds, store, timeout_s, tuple(busy))
    draft.update(
        TestedNodes, test=NodeTest(number, frozenset(order.nodes), draft.now_s, bool(busy))
    )
    draft.do(order)
    draft.why(f"testing {len(order.nodes)} nodes")
    if not busy:  # the nodes answer within their own limit, unless they are lost
        draft.wait(NODE_TEST_WAIT, "the nodes to test their links", timeout_s + config.lease_s)
    return True


def note_results(draft: DecisionDraft, events: Sequence[NodeTested]) -> None:
    """Keep the answers of the nodes until all have answered."""
    test = draft.state[TestedNodes].test
    if test is None or test.results is None:
        return
    answers = (event for event in events if event.number == test.number)
    if new := {answer.node: answer.result for answer in answers if answer.node in test.nodes}:
        draft.update(TestedNodes, test=replace(test, results={**test.results, **new}))


def forget_test(draft: DecisionDraft, left: ev.NodeLeft) -> None:
    """Forget what is known of a node that has left. Another machine may return under its name."""
    node = left.node
    test, tested = draft.state[TestedNodes].test, draft.state[TestedNodes].tested
    draft.update(TestedNodes, tested=without(tested, [node]))
    if test is not None and test.results is not None:
        results = without(test.results, [node])
        draft.update(TestedNodes, test=replace(test, nodes=test.nodes - {node}, results=results))


def _has_answers(state: JobState) -> bool:
    test = state[TestedNodes].test
    assert test is not None and test.results is not None
    return test.results.keys() >= test.nodes


def _judge(draft: DecisionDraft, *, is_short: bool = False) -> node_test.NodeFindings:
    """End the test, let the excluded nodes return that have passed it, and return its findings.

    Args:
        is_short: the job lacks nodes, so it also takes those back that have failed in the training.
    """
    state, test = draft.state, draft.state[TestedNodes].test
    assert state.plan is not None and test is not None and test.results is not None
    excluded = state[NodeEvidence].exclusions
    found = node_test.judge(test.results, excluded)
    tested = {node: node in found.good for node in sorted(test.nodes - state.plan.nodes)}
    draft.update(
        TestedNodes,
        test=replace(test, results=None),
        tested={**state[TestedNodes].tested, **tested},
    )
    back = found.good.intersection(excluded if is_short else _failed_in_a_test(state))
    readmit(draft, back, "it has passed the node test")
    bad = (found.bad.keys() & state.nodes.keys()) - excluded.keys()
    return found._replace(bad={node: found.bad[node] for node in sorted(bad)})


def _conclude_about_standby(draft: DecisionDraft) -> None:
    """Exclude the nodes without ranks that have failed their test.

    Nothing speaks against the other nodes, or against the network. If they fail, the test may be
    wrong, so this has no consequence.
    """
    for node, evidence in _judge(draft).bad.items():
        state = draft.state
        assert state.plan is not None
        trains = state.phase is Phase.RUNNING
        if node not in state.plan.nodes and (trains or not state.may_hold(node)):
            ground = Ground.STANDBY_TEST if trains else Ground.NODE_TEST
            exclude_node(draft, node, Finding(evidence, state.committed_step, ground))


def _conclude(draft: DecisionDraft) -> bool:
    """Exclude the bad nodes after a test of all nodes. Return whether the job waits."""
    test, is_search = draft.state[TestedNodes].test, draft.state[Inquiry].link_search is not None
    assert test is not None and test.results is not None
    found = _judge(draft, is_short=next_step(draft.state) is None)
    # A device that computes wrongly is worse than any slow link.
    if is_search and not any(result.problem for result in test.results.values()):
        excluded = draft.state[NodeEvidence].exclusions
        slow_links.conclude(draft, node_test.judge(test.results, excluded, node_test.SLOWED))
        return advance_test(draft)
    draft.update(Inquiry, link_search=None)
    is_doubt_new = not found.doubtful & found.bad.keys() <= draft.state[Inquiry].doubted
    draft.update(Inquiry, doubted=found.doubtful)
    if is_doubt_new and draft.now_s < (draft.state[Inquiry].tests_until_s or 0.0):
        return advance_test(draft)  # if the network has come back, the node passes now
    problem = f"the network, because many nodes fail the node test: {found.outage}"
    problem = problem if found.outage else ""
    for node, evidence in found.bad.items():
        if can_do_without(draft.state, node):
            draft.set(num_without_progress=0)
            exclude_node(
                draft, node, Finding(evidence, draft.state.committed_step, Ground.NODE_TEST)
            )
        else:
            problem = f"a replacement or a repair of node {node}, because {evidence}"
    if found.bad or found.outage:  # this explains the hangs so far
        seen = frozenset(key for key in draft.state.errors_seen if key[1] != HANG)
        draft.set(errors_seen=seen)
    # In the end, the job tries to train anyway, because the test itself may be wrong.
    if not problem or draft.now_s >= (draft.state[Inquiry].tests_until_s or 0.0):
        draft.update(Inquiry, needs_test=False)
        return False
    draft.wait(NETWORK_WAIT, problem, TEST_PAUSE_S)
    return True
