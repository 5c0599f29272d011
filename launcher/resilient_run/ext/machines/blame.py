"""Finds the broken machine, and lets the job go on without it.

A node is excluded only if there is a comparison with other hardware. trials.py makes the
comparisons, and this module weighs their evidence. There are three ways to one:

* **The same symptom comes twice, and only on some ranks.** Their nodes become *suspects*. They
  hand their ranks and their state over to standby nodes. If the job then passes the step, they are
  excluded. Without standby nodes, the ranks move to free devices, or *exchange* their places with
  healthy ranks (exchange.py). If the symptom follows the work, the job ends (verdict.py).
* **A node has far more faults than the others.** It becomes a suspect in the same way. If the
  faults follow its ranks to the next node, it returns. So does a slow node (slow_remedies.py).
* **Nobody is a suspect,** because all ranks wait for each other, or only a collective has failed.
  The nodes then run the *node test* (inspection.py).

**Neither a machine nor the script is blamed before the symptom has come in a new process.** It may
belong to the age of a process, as after a leak of file descriptors. So the nodes that show it first
get new processes. This is called a *renewal*. If it then comes in an old process of another node,
all other nodes get new processes at once, because theirs are probably as old.

An error of a storage or a connection may pass by itself, so it needs more (outages/origin.py).
"""

from collections.abc import Iterable, Mapping
from math import sqrt

from msgspec.structs import replace

from resilient.core.protocol.model import ErrorInfo, Fault, FaultKind, Harm, Outcome, Phase, Slot
from resilient.core.protocol.ranks import describe, from_ranks, from_spans
from resilient.ext.machines.messages import Finding, Ground, Machine, Remedy
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import hangs
from resilient_run.core.decisions.faults.progress import has_new_step
from resilient_run.core.decisions.faults.verdict import (
    ANY_FAULT,
    diagnose,
    error_key,
    nodes_of_cause,
)
from resilient_run.core.decisions.job.orders import wait_for_killed
from resilient_run.core.decisions.members.next_members import best_members, too_few
from resilient_run.core.decisions.members.standby import standby_nodes, usable_nodes
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.core.decisions.news import Repetition
from resilient_run.core.decisions.policy import Diagnosis, FaultVerdict
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines import exchange, standing, trials
from resilient_run.ext.machines.inquiry import Inquiry
from resilient_run.ext.machines.messages import NodeEvidence, OpenTrials, Trial
from resilient_run.ext.machines.trials import Case

MIN_FAULTS, NUM_DEVIATIONS = 3, 4
"""A node has far more faults than the others if it exceeds their mean by this number, and by this
many standard deviations of a Poisson distribution with this mean."""

RENEWED = "it gets a new process"


def review(draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
    """Return the verdict on a generation, after the question whether a machine is to blame.

    The draft must have the state of the verdict.
    """
    if verdict.repeated is not None:
        return _move_repeated(draft, verdict, _finding_of(verdict.repeated))
    if verdict.outcome is None:
        _count_fault(draft)
        draft.update(Inquiry, needs_test=_is_unexplained(draft.state))
    elif verdict.outcome is Outcome.TRAIN_FUNCTION_FAILED:
        standing.take_back_fault(draft)
    return verdict


def _is_unexplained(state: JobState) -> bool:
    """Return whether the generation has ended in its collectives, without a fault of any rank."""
    cause = state.root_cause
    kinds = FaultKind.HUNG, FaultKind.COLLECTIVE
    return cause is not None and cause.kind in kinds and not hangs.began(state.recovery.stacks)


def ignore_second_calls(draft: DecisionDraft) -> None:
    """Let no error count as one of a second call if it has caused the exchange.

    The error has then come in a first call, too. So a new process would not help.
    """
    if (last := draft.state[OpenTrials].exchange) is None:
        return
    faults = list(draft.state.recovery.faults)
    for index, fault in enumerate(faults):
        error = fault.error
        if error is None or error.harm is not Harm.NONE:
            continue
        if error_key(fault.step, error) == last.finding.symptom:
            faults[index] = replace(fault, error=replace(error, reentered=False))
    draft.set_recovery(faults=tuple(faults))


# ---------------------------------------------------------------- symptoms


def _finding_of(repeated: Repetition) -> Finding:
    return Finding(
        repeated.evidence, repeated.step, Ground.SYMPTOM, repeated.symptom, repeated.rank
    )


def _move_repeated(draft: DecisionDraft, verdict: FaultVerdict, finding: Finding) -> FaultVerdict:
    """Let a symptom end the job only if it has come on other hardware, too, or if there is none."""
    state, plan, last = draft.state, draft.state.plan, draft.state[OpenTrials].exchange
    assert plan is not None
    slots = frozenset(plan.members[rank].slot for rank in verdict.ranks)
    nodes = frozenset(slot.node for slot in slots)
    if tried := _suspects_for(state, finding) - plan.nodes:
        standing.acquit(draft, tried, "the fault has followed the work to another node")
        where = f"after the ranks of {describe_nodes(tried)} had moved"
        return _acquits(draft, verdict, where, [state[OpenTrials].suspects[node] for node in tried])
    has_exchanged = last is not None and _is_alike(last.finding, finding)
    if has_exchanged and (answer := _after_exchange(draft, verdict, slots)) is not None:
        return answer
    if last is not None and state.is_distrusted and last.finding.step != finding.step:
        # A bad device spoils the first step after any checkpoint. Without a comparison of its own,
        # the batch of this step would get the blame.
        standing.end_trials(draft, [last])
    is_everywhere = _is_everywhere(state, slots)
    if is_everywhere:
        standing.take_back_fault(draft)
    may_move = bool(slots) and not is_everywhere
    if (answer := _renew(draft, verdict, finding, nodes if may_move else frozenset())) is not None:
        return answer
    return _move(draft, verdict, finding, nodes) if may_move else verdict


def _is_everywhere(state: JobState, slots: frozenset[Slot]) -> bool:
    """Return whether a symptom in these slots has come on all hardware of the generation."""
    plan = state.plan
    assert plan is not None
    if state.is_distrusted and plan.world_size == (plan.mesh[2] if plan.mesh else 1):
        return False  # one device spoils its whole tensor-parallel group, so nothing was compared
    return len(slots) == plan.world_size or 1 < plan.num_nodes == len({slot.node for slot in slots})


def _is_alike(one: Finding, other: Finding) -> bool:
    """Return whether two findings are about the same symptom."""
    if one.symptom is None or other.symptom is None:
        return False
    return one.symptom == other.symptom or ANY_FAULT in (one.symptom[1], other.symptom[1])


def _suspects_for(state: JobState, finding: Finding) -> set[str]:
    return {
        node
        for node, trial in state[OpenTrials].suspects.items()
        if _is_alike(trial.finding, finding)
    }


def _renew(
    draft: DecisionDraft, verdict: FaultVerdict, finding: Finding, nodes: frozenset[str]
) -> FaultVerdict | None:
    """Return what follows from the age of the processes; None if the hardware must be compared.

    Args:
        nodes: those that have shown the symptom. It is empty if no node stands out.
    """
    state, plan, last = draft.state, draft.state.plan, draft.state[OpenTrials].renewal
    assert plan is not None
    if state[OpenTrials].exchange is not None:
        return None
    tried: frozenset[str] = frozenset()
    has_spread = False
    if last is not None and (last.finding.step == finding.step or _is_alike(last.finding, finding)):
        tried = last.renewed_nodes
        has_spread = _is_alike(last.finding, finding) and not nodes & last.first_nodes
    untried = frozenset(plan.nodes if has_spread or not nodes else nodes) - tried
    if untried and not nodes & tried and _may_be_of_age(draft, verdict, finding, nodes):
        if has_spread:
            standing.take_back_fault(draft)
        (trial,) = trials.climb(draft, Case(finding, untried), {Remedy.RENEWAL})
        first_nodes = frozenset() if has_spread else nodes
        trials.put_trial(draft, replace(trial, earlier_nodes=tried, first_nodes=first_nodes))
        if not tried:
            _kill_replicated(draft)
        return FaultVerdict(draft.state, None, trials.in_words(draft.state, trial))
    if has_spread and nodes:
        return _acquits(draft, verdict, "in new processes, and in more than one place")
    return None


def _may_be_of_age(
    draft: DecisionDraft, verdict: FaultVerdict, finding: Finding, nodes: frozenset[str]
) -> bool:
    """Return whether a symptom has come only in old processes, and new ones may not show it."""
    state, ranks = draft.state, from_ranks(verdict.ranks)
    error = state.root_cause.error if state.root_cause else None
    if not state.has_trained or (error is not None and error.is_of_restore):
        return False
    if ranks & from_spans(state[OpenTrials].new_ranks):
        return False
    if ranks & ~state.roster.alive and not state.config.replace:
        return False  # the user allows no new process in place of a dead one
    if not state.is_distrusted:
        return True
    # Otherwise each skipped batch would restart the job. Only a move needs the fair comparison.
    moved = DecisionDraft(state, draft.now_s)
    may_move = bool(nodes) and _move(moved, verdict, finding, nodes).outcome is None
    last = state[OpenTrials].renewal
    return may_move and not (last and _is_alike(last.finding, finding))


def _kill_replicated(draft: DecisionDraft) -> None:
    """Kill the workers of a renewal if other ranks have their state.

    Otherwise each worker passes its state on through a file. A mesh might not wait for the
    replacement of a killed one, and would then change the hardware, too.
    """
    state, ranks = draft.state, draft.bits(draft.state[Inquiry].renewed)
    may_kill = state.config.replace and state.parallel is None
    if ranks and may_kill and trials.have_replicas(state, ranks):
        draft.kill_ranks(ranks, RENEWED)
        draft.enter(Phase.STOPPING)
        wait_for_killed(draft)


def _after_exchange(
    draft: DecisionDraft, verdict: FaultVerdict, slots: frozenset[Slot]
) -> FaultVerdict | None:
    """Return what follows if the symptom of the exchange has come again in these slots. Return None
    if the ranks must move once more."""
    plan, last = draft.state.plan, draft.state[OpenTrials].exchange
    assert plan is not None and last is not None
    nodes = frozenset(slot.node for slot in slots)
    if not last.is_proven and not exchange.has_happened(last, plan):
        # Another fault has changed the job, so that the exchange did not fit any more.
        number = draft.state.num_without_progress + 1
        draft.set(num_without_progress=number)
        standing.end_trials(draft, [last])
        limit = draft.state.config.max_generations_without_progress
        # Different faults count as one symptom only at this limit, so they need a higher one.
        may_try = number < (3 * limit if verdict.outcome is Outcome.UNRECOVERABLE else limit)
        return None if may_try else _ends(verdict, "Its ranks could not move to other hardware")
    if slots and exchange.has_stayed(last, slots):
        return _blame(draft, verdict, last, slots)
    # A fault of the whole node follows a rank to another device of this node.
    on_node = last.is_within_nodes and nodes <= {slot.node for slot in last.sources}
    if on_node and plan.num_nodes > 1 and not last.is_proven:
        return None
    return _acquits(draft, verdict, f"after the job had moved {exchange.in_words(last)}", [last])


def _move(
    draft: DecisionDraft, verdict: FaultVerdict, finding: Finding, nodes: frozenset[str]
) -> FaultVerdict:
    """Move the ranks with a symptom to the best other hardware that the job has.

    A job makes one exchange of devices and one of nodes until it passes the step, so that a script
    with changing errors cannot keep it busy.
    """
    state, ranks, last = draft.state, verdict.ranks, draft.state[OpenTrials].exchange
    assert state.plan is not None
    due = {Remedy.OTHER_NODE}
    if last is None:
        due |= {Remedy.FREE_DEVICE, Remedy.EXCHANGE}
    elif last.is_within_nodes and state.plan.num_nodes > 1:
        due.add(Remedy.EXCHANGE)
    if begun := trials.climb(draft, Case(finding, nodes, ranks), due):
        if not begun[0].moves:
            return _goes_on(draft, nodes)
        return FaultVerdict(draft.state, None, trials.in_words(state, begun[0]))
    if state.plan.num_nodes == 1:
        return verdict
    who = describe(from_ranks(ranks))
    return _ends(verdict, f"It came only on {who}, but no other hardware was left to try")


def _blame(
    draft: DecisionDraft, verdict: FaultVerdict, last: Trial, slots: frozenset[Slot]
) -> FaultVerdict:
    """Take the hardware out of the job with which a symptom has stayed in an exchange."""
    nodes = frozenset(slot.node for slot in slots)
    what = "this GPU" if last.is_within_nodes else "this node"
    moved = f"It stayed with {what} when the job moved {exchange.in_words(last)}"
    finding = replace(last.finding, evidence=f"{last.finding.evidence}. {moved}")
    trials.put_trial(draft, replace(last, is_proven=True))
    if last.is_within_nodes:
        standing.exclude_slots(draft, slots, finding.evidence)
    elif trials.suspect(draft, Case(finding, nodes, may_shrink=True)):
        return _goes_on(draft, nodes)
    else:
        proven = (Trial.of_suspect(node, finding, is_proven=True) for node in sorted(nodes))
        trials.begin(draft, proven)
    if not last.is_proven:
        return _goes_on(draft, nodes)
    outcome = Outcome.UNRECOVERABLE if last.is_within_nodes else Outcome.NODE_LOST
    reason = f"{describe_nodes(nodes)} cannot train, and no other has come: {finding.evidence}"
    return FaultVerdict(draft.state, outcome, reason)


def _goes_on(draft: DecisionDraft, nodes: frozenset[str]) -> FaultVerdict:
    return FaultVerdict(draft.state, None, f"the ranks of {describe_nodes(nodes)} move")


def _ends(verdict: FaultVerdict, tried: str) -> FaultVerdict:
    return verdict._replace(reason=f"{verdict.reason}. {tried}")


def _acquits(
    draft: DecisionDraft, verdict: FaultVerdict, where: str, moves: Iterable[Trial] = ()
) -> FaultVerdict:
    """End the job with the proof that no single machine is to blame.

    Args:
        moves: the trials that have given ranks other hardware.
    """
    standing.take_back_fault(draft)
    has_followed = any(trial.finding.rank in verdict.ranks for trial in moves)
    return _ends(verdict, f"It also came {where}")._replace(has_followed=has_followed)


def drop_symptom(draft: DecisionDraft, avoided: news.SymptomAvoided) -> None:
    """End the comparison for a symptom that the job avoids from now on. Otherwise the hardware that
    the ranks have left would be excluded when the job passes its step."""
    standing.take_back_fault(draft)
    suspects = _suspects_for(draft.state, _finding_of(avoided.repeated))
    standing.acquit(draft, suspects, avoided.reason)
    standing.end_trials(draft, [draft.state[OpenTrials].renewal, draft.state[OpenTrials].exchange])


# ---------------------------------------------------------------- damaged nodes


def replaceable_nodes(state: JobState) -> tuple[Trial, ...]:
    """Return a trial for each node of the plan that has lost slots, if standby nodes can take over.

    The nodes that have lost most come first, and only as many as the job must replace.
    """
    assert state.plan is not None
    found: list[Trial] = []
    damaged = ({slot.node for slot in state.excluded} & state.plan.nodes) & set(usable_nodes(state))
    lost = {node: _slots(state, node) & state.excluded for node in sorted(damaged)}
    for node in sorted(lost, key=lambda node: -len(lost[node]))[: len(standby_nodes(state))]:
        ranks = describe(from_ranks(slot.local_rank for slot in lost[node]))
        evidence = f"the job cannot use it without its local {ranks}"
        finding = Finding(evidence, state.committed_step, Ground.DAMAGE, slots=lost[node])
        found.append(Trial.of_suspect(node, finding))
        after = state.updated(OpenTrials, trials=(*state[OpenTrials].trials, *found))
        chosen = best_members(after)
        if not too_few(after, chosen, chosen.coming):
            return tuple(found)
    return ()


def _slots(state: JobState, node: str) -> frozenset[Slot]:
    return frozenset(Slot(node, local_rank) for local_rank in range(state.nodes[node]))


# ---------------------------------------------------------------- nodes with many faults


def _count_fault(draft: DecisionDraft) -> None:
    """Add the root cause to the record of its node, and replace a node with too many faults.

    Faults without progress in between count once, because they may all have the same cause. But the
    node of an anomaly is known only when the job repeats its step.
    """
    state, cause = draft.state, draft.state.root_cause
    nodes = nodes_of_cause(state)
    if not has_new_step(state) and not state.is_distrusted:
        return
    draft.update(NodeEvidence, last_counted=())
    if cause is None or cause.rank is None or len(nodes) != 1:
        return
    (node,), rank = nodes, cause.rank
    if rank in state[NodeEvidence].faulty_ranks or node in state.barred_nodes:
        return
    error = cause.error if cause.kind is FaultKind.RAISED else None
    if error is not None and _follows_rank(draft, rank, _suspects_with(state, error)):
        return
    assert state.plan is not None
    counts, others = draft.state[NodeEvidence].num_faults, state.plan.nodes - {node}
    num_faults, last_counted = counts.get(node, 0) + 1, (node, *sorted(others))
    draft.update(NodeEvidence, num_faults={**counts, node: num_faults}, last_counted=last_counted)
    mean = sum(counts.get(other, 0) for other in others) / max(len(others), 1)
    # The faults of this job also count alone, because a long good record would hide them.
    past = state[NodeEvidence].machines.get(node, Machine())
    in_all_jobs = num_faults + past.num_faults, mean + past.usual_faults
    number, mean = max((num_faults, mean), in_all_jobs, key=lambda both: _excess(*both))
    if _excess(number, mean) < 0:
        return
    if _follows_rank(draft, rank, state[NodeEvidence].exclusions):
        standing.forgive(draft, nodes)
        return
    evidence = (
        f"it has had {number} faults, the last in rank {rank} at step "
        f"{cause.step}, and the other nodes have had {mean:.2g} on average"
    )
    # With its symptom, the node returns if a wrong step follows the work.
    symptom = (diagnose(state, cause) or Diagnosis()).symptom
    finding = Finding(evidence, state.committed_step, Ground.MANY_FAULTS, symptom, rank)
    if error is not None:  # it often belongs to the work, so it gets the time to follow its rank
        symptom = cause.step, error.type_name, error.frame
        finding = replace(finding, step=_next_due_step(state, cause), symptom=symptom)
    trials.suspect(draft, Case(finding, nodes))


def _next_due_step(state: JobState, fault: Fault) -> int:
    """Return the step by which a periodic fault would come again. Its last one has usually ended
    the generation before this one, and the job waits for twice this distance."""
    assert state.plan is not None
    return fault.step + 2 * max(fault.step - state.plan.resume_point.step, 1)


def _suspects_with(state: JobState, error: ErrorInfo) -> dict[str, Finding]:
    """Return the suspects on which this error has come, at whichever step."""
    kind = error.type_name, error.frame
    findings = ((node, trial.finding) for node, trial in state[OpenTrials].suspects.items())
    return {node: found for node, found in findings if found.symptom and found.symptom[1:] == kind}


def _follows_rank(draft: DecisionDraft, rank: int, findings: Mapping[str, Finding]) -> bool:
    """Let those of these nodes return that were blamed for the faults of this rank. Return whether
    there are any."""
    blamed = (Ground.MANY_FAULTS, rank)
    innocent = [node for node, found in findings.items() if (found.ground, found.rank) == blamed]
    if innocent:
        draft.update(NodeEvidence, faulty_ranks=draft.state[NodeEvidence].faulty_ranks | {rank})
        standing.readmit(draft, innocent, f"the faults have followed rank {rank} to another node")
    return bool(innocent)


def _excess(num_faults: int, mean: float) -> float:
    """Return by how much a number of faults is above the least one that is far more than usual."""
    return num_faults - (MIN_FAULTS + mean + NUM_DEVIATIONS * sqrt(mean))
