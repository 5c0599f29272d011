"""Finds broken and slow machines, and lets the job go on without them.

**A node is excluded only after a comparison with other nodes.** This module only connects the
parts to the coordinator:

    blame.py             weighs the evidence of a fault
    trials.py            makes the comparison, with exchange.py
    inspection.py        orders node tests, with node_test.py
    slow_remedies.py     replaces a slow rank, and slow_links.py a node with a slow link
    standing.py          excludes nodes, and lets them return
    check_comparison.py  finds the health checks that fail on all nodes
    machine_records.py   keeps what was found for later jobs
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import ClassVar

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import FaultKind, Phase, Plan, Wait
from resilient.core.protocol.ranks import from_ranks, spans
from resilient.ext.machines.messages import (
    NETWORK_WAIT,
    NEXT_TEST_WAIT,
    NODE_TEST_WAIT,
    HealthCheckFailed,
    HealthNoted,
    HealthRestored,
    LinksDoubted,
    NodeTested,
    PaceChanged,
    WorkerSlow,
    WorkMeasured,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.ending import save_first
from resilient_run.core.decisions.policy import (
    Act,
    AtOnce,
    FaultVerdict,
    Handling,
    Policy,
    with_resume_point,
)
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines import (
    blame,
    check_comparison,
    inspection,
    machine_records,
    standing,
    trials,
)
from resilient_run.ext.machines.blame import RENEWED
from resilient_run.ext.machines.inquiry import Forgiven, Inquiry, TestedNodes
from resilient_run.ext.machines.messages import NodeEvidence, OpenTrials, Trial
from resilient_run.ext.machines.speed import slow_links, slow_remedies
from resilient_run.ext.machines.standing import NODE_EXCLUDED


def _note_joined(draft: DecisionDraft, event: ev.NodeJoined) -> None:
    machine_records.note_joined(draft, event)
    standing.note_joined(draft, event.node)


def _note_plan(draft: DecisionDraft, published: news.PlanPublished) -> None:
    """Note the ranks of a plan that do not continue in a process of the last one."""
    plan, last = published
    old = set() if plan.in_new_processes else {member.worker for member in last.members}
    old.difference_update(plan.renewed)
    new = from_ranks(member.rank for member in plan.members if member.worker not in old)
    draft.update(OpenTrials, new_ranks=spans(new))


def _note_decision(draft: DecisionDraft, decided: news.Decided) -> None:
    machine_records.note_decision(draft, decided.before, decided.event)
    state = draft.state
    if state[Forgiven].nodes:
        draft.update(Forgiven, nodes=frozenset())
    if exclusions := state.records.exclusions:
        assert exclusions.keys().isdisjoint(state[OpenTrials].suspects), "a suspect is excluded"


def _renews_last_copy(draft: DecisionDraft) -> bool:
    """Return whether ranks get new processes, and no other rank has their newest step. After an
    anomaly, the job gives this step up anyway."""
    state = draft.state
    ranks = draft.bits(state[Inquiry].renewed) & ~state.roster.killed
    if not ranks or state.is_distrusted:
        return False
    has_anomaly = any(fault.kind is FaultKind.FINDING for fault in state.recovery.faults)
    return not has_anomaly and not trials.have_replicas(state, ranks)


# ---------------------------------------------------------------- too few nodes


def _readmit(nodes: Collection[str], reason: str) -> Act | None:
    """Return the act that lets these nodes have ranks again; None if there are none."""

    def readmit(draft: DecisionDraft) -> None:
        standing.readmit(draft, nodes, reason, is_needed=True)
        draft.set(wait=None)

    return Act(readmit) if nodes else None


def _hand_over(draft: DecisionDraft, suspects: tuple[Trial, ...]) -> None:
    """Let standby nodes take over from these nodes, which have too few slots left."""
    trials.begin(draft, suspects)
    draft.set(wait=None)


def _unproven_suspects(state: JobState) -> frozenset[str]:
    """Return the suspects that are there, except those with which a fault has stayed."""
    proven = {node for trial in state[OpenTrials].trials if trial.is_proven for node in trial.nodes}
    return frozenset((state.nodes.keys() & state[OpenTrials].suspects) - proven)


def _retest(state: JobState) -> Act | None:
    """Return the act that tests the nodes, if the job could use those that it has excluded."""
    is_stopping = state.records.leaving - state.records.released
    has_tested = state[Inquiry].tests_until_s is not None or state[Inquiry].needs_test
    if is_stopping or has_tested or state.nodes.keys().isdisjoint(state[NodeEvidence].exclusions):
        return None
    return Act(lambda draft: draft.update(Inquiry, needs_test=True))


class MachinesPolicy(Policy):
    """The comparisons of machines, and their consequences."""

    routine_kills = (RENEWED, NODE_EXCLUDED)
    events: ClassVar = {
        HealthCheckFailed: Handling(standing.note_unhealthy, set(Phase) - {Phase.CLOSED}),
        HealthRestored: Handling(standing.note_healthy),
        HealthNoted: Handling(check_comparison.note_result, is_fact=True),
        NodeTested: Handling(AtOnce(inspection.note_results), is_fact=True),
        WorkerSlow: Handling(slow_remedies.begin, (Phase.RUNNING,)),
        LinksDoubted: Handling(slow_links.begin, (Phase.RUNNING,)),
        WorkMeasured: Handling(),
        PaceChanged: Handling(),
    }
    observers: ClassVar = {
        ev.NodeJoined: _note_joined,
        ev.NodeLeft: inspection.forget_test,
        news.SymptomAvoided: blame.drop_symptom,
        news.PlanPublished: _note_plan,
        news.Decided: _note_decision,
    }
    waits: ClassVar = {
        Phase.RUNNING: {NEXT_TEST_WAIT},
        Phase.COLLECTING: {NODE_TEST_WAIT, NETWORK_WAIT},
    }

    def after_event(self, draft: DecisionDraft) -> None:
        trials.judge(draft)

    def nodes_named(self, state: JobState, name: str) -> Sequence[str]:
        return [
            node for node, machine in state[NodeEvidence].machines.items() if machine.name == name
        ]

    def describe_standby(self, state: JobState, node: str, *, is_ready: bool) -> str | None:
        if trial := state[OpenTrials].suspects.get(node):
            return f"{'excluded' if trial.is_proven else 'a suspect'}: {trial.finding.evidence}"
        if not is_ready:
            return None
        return {
            None: "ready, but not tested yet",
            True: "ready, and has passed the node test",
            False: "ready, but the node test showed nothing",
        }[state[TestedNodes].tested.get(node)]

    def find_nodes(self, state: JobState, *, is_last_chance: bool) -> Act | None:
        """The job waits for no other nodes while it has no proof against its own ones."""
        if is_last_chance:
            return _readmit(state.nodes.keys() & standing.findings(state), "no other node has come")
        if state.plan is not None and (damaged := blame.replaceable_nodes(state)):
            return Act(partial(_hand_over, suspects=damaged))
        listed = _readmit(machine_records.needed(state), machine_records.NEEDED)
        if listed is not None or state.plan is None:
            return listed
        unproven = _readmit(_unproven_suspects(state), "no other node can take its ranks")
        return unproven or _retest(state)

    def obstacle(self, state: JobState) -> str | None:
        if not state[OpenTrials].trials:
            return None
        step = max(trial.finding.step for trial in state[OpenTrials].trials)
        return f"step {step} has shown whether a machine or a process is to blame for a fault"

    def watch_standby(self, draft: DecisionDraft) -> Wait | None:
        return inspection.watch_standby(draft)

    def delays_scale_up(self, state: JobState) -> bool:
        return inspection.is_testing_newcomers(state)

    def compares_ranks(self, state: JobState) -> bool:
        exchange = state[OpenTrials].exchange
        return exchange is not None and not exchange.is_proven

    def has_moved_ranks(self, state: JobState) -> bool:
        symptoms = (trial.finding.symptom for trial in state[OpenTrials].suspects.values())
        return state[OpenTrials].exchange is not None or any(symptoms)

    def before_verdict(self, draft: DecisionDraft) -> bool:
        if slow_remedies.replace_process(draft):
            return True
        if draft.state[
            Inquiry
        ].renewed:  # the job has decided, and has waited for the old processes
            draft.enter(Phase.COLLECTING)
            return True
        blame.ignore_second_calls(draft)
        return False

    def review(self, draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
        verdict = blame.review(draft, verdict)
        if verdict.outcome is None and _renews_last_copy(draft):
            save_first(draft, "the new processes might fail to start")
            return verdict._replace(reason="")
        if verdict.outcome is None:
            slow_remedies.replace_node(draft)
        slow_links.order_test(draft)
        return verdict

    def delays_recovery(self, draft: DecisionDraft) -> bool:
        return inspection.advance_test(draft)

    def before_plan(self, draft: DecisionDraft, plan: Plan) -> bool:
        return inspection.begin_with_newcomers(draft, plan)

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        state = draft.state
        if renewed := tuple(filter(state.worker, state[Inquiry].renewed)):
            plan = replace(plan, renewed=renewed)
        report_step = max(plan.resume_point.report_step, trials.deciding_step(state))
        return with_resume_point(plan, report_step=report_step)
