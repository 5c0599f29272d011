"""Finds the broken machine, and lets the job go on without it.

A node is excluded only if there is a comparison with other hardware. There are three ways to one:

* **The same symptom comes twice, and only on some ranks.** Their nodes become *suspects*. They
  hand their ranks and their state over to standby nodes. If the job then passes the step, they are
  excluded. Without standby nodes, the ranks move to free devices, or *exchange* their places with
  healthy ranks (exchange.py). If the symptom follows the work, the job ends (policy.py).
* **A node has far more faults than the others.** It becomes a suspect in the same way. If the
  faults follow its ranks to the next node, it returns. So does a slow node (slow_remedies.py).
* **Nobody is a suspect,** because all ranks wait for each other, or only a collective has failed.
  The nodes then run the *node test* (inspection.py).

**Neither a machine nor the script is blamed before the symptom has come in a new process.** It may
belong to the age of a process, as after a leak of file descriptors. So the nodes that show it first
get new processes. This is called a *renewal*. If it then comes in an old process of another node,
all other nodes get new processes at once, because theirs are probably as old.

An error of a storage or a connection may pass by itself, so it needs more (outages/trials.py).

An excluded node stays in the job without workers. It returns if it passes the test that it had
failed. If the job lacks nodes, it also takes other excluded nodes back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import sqrt

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.model import (
    ErrorInfo,
    Exchange,
    Fault,
    FaultKind,
    Finding,
    Machine,
    NodeStanding,
    Outcome,
    Phase,
    Slot,
)
from resilient.protocol.ranks import Ranks, describe, from_ranks, from_spans
from resilient.protocol.resume_point import newest_step, without_ranks
from resilient_run.decisions.draft import DecisionDraft, without
from resilient_run.decisions.faults import hand_overs
from resilient_run.decisions.faults.policy import (
    ANY_FAULT,
    FaultVerdict,
    anomaly_key,
    is_unexplained,
    next_due_step,
    nodes_of_cause,
)
from resilient_run.decisions.faults.progress import has_new_step
from resilient_run.decisions.job.orders import staff, wait_for_killed
from resilient_run.decisions.members import exchange
from resilient_run.decisions.members.membership import choose_members
from resilient_run.decisions.members.next_members import best_members, find_state, too_few
from resilient_run.decisions.members.standby import standby_nodes, usable_nodes
from resilient_run.decisions.members.waits import describe_nodes
from resilient_run.decisions.state import JobState, RenewalTrial

MIN_FAULTS, NUM_DEVIATIONS = 3, 4
"""A node has far more faults than the others if it exceeds their mean by this number, and by this
many standard deviations of a Poisson distribution with this mean."""

NODE_EXCLUDED = "its node is excluded"
RENEWED = "it gets a new process"


# ---------------------------------------------------------------- suspects


def review(draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
    """Return the verdict on a generation, after the question whether a machine is to blame.

    The draft must have the state of the verdict.
    """
    if verdict.repeated is not None:
        return _move_repeated(draft, verdict, verdict.repeated)
    if verdict.outcome is None:
        _count_fault(draft)
        draft.set_recovery(needs_test=is_unexplained(draft.state))
    elif verdict.outcome is Outcome.TRAIN_FUNCTION_FAILED:
        _take_back_fault(draft)
    return verdict


def _move_repeated(draft: DecisionDraft, verdict: FaultVerdict, finding: Finding) -> FaultVerdict:
    """Let a symptom end the job only if it has come on other hardware, too, or if there is none."""
    state, plan, last = draft.state, draft.state.plan, draft.state.exchange
    assert plan is not None
    slots = frozenset(plan.members[rank].slot for rank in verdict.ranks)
    nodes = frozenset(slot.node for slot in slots)
    moved = state.suspects.keys() - plan.nodes
    if tried := [node for node in moved if _is_alike(state.suspects[node], finding)]:
        _clear(draft, tried, "the fault has followed the work to another node")
        draft.set(num_faults=state.num_faults)  # this says nothing about their earlier faults
        return _acquits(draft, verdict, f"after the ranks of {describe_nodes(tried)} had moved")
    has_exchanged = last is not None and _is_alike(last.finding, finding)
    if has_exchanged and (answer := _after_exchange(draft, verdict, slots)) is not None:
        return answer
    if last is not None and state.has_anomaly and last.finding.step != finding.step:
        # A bad device spoils the first step after any checkpoint. Without a comparison of its own,
        # the batch of this step would get the blame.
        draft.set(exchange=None)
    is_everywhere = _is_everywhere(state, slots)
    if is_everywhere:
        _take_back_fault(draft)
    may_move = bool(slots) and not is_everywhere
    if (answer := _renew(draft, verdict, finding, nodes if may_move else frozenset())) is not None:
        return answer
    return _move(draft, verdict, finding, nodes) if may_move else verdict


def _is_everywhere(state: JobState, slots: frozenset[Slot]) -> bool:
    """Return whether a symptom in these slots has come on all hardware of the generation."""
    plan = state.plan
    assert plan is not None
    if state.has_anomaly and plan.world_size == (plan.mesh[2] if plan.mesh else 1):
        return False  # one device spoils its whole tensor-parallel group, so nothing was compared
    return len(slots) == plan.world_size or 1 < plan.num_nodes == len({its.node for its in slots})


def _is_alike(one: Finding, other: Finding) -> bool:
    """Return whether two findings are about the same symptom."""
    if one.symptom is None or other.symptom is None:
        return False
    return one.symptom == other.symptom or ANY_FAULT in (one.symptom[1], other.symptom[1])


def _renew(
    draft: DecisionDraft, verdict: FaultVerdict, finding: Finding, nodes: frozenset[str]
) -> FaultVerdict | None:
    """Return what follows from the age of the processes; None if the hardware must be compared.

    Args:
        nodes: those that have shown the symptom. It is empty if no node stands out.
    """
    state, plan, last = draft.state, draft.state.plan, draft.state.renewal
    assert plan is not None
    if state.exchange is not None:
        return None
    tried: frozenset[str] = frozenset()
    has_spread = False
    if last is not None and (last.finding.step == finding.step or _is_alike(last.finding, finding)):
        tried = last.nodes
        has_spread = _is_alike(last.finding, finding) and not nodes & last.first_nodes
    untried = frozenset(plan.nodes if has_spread or not nodes else nodes) - tried
    if untried and not nodes & tried and _may_be_of_age(draft, verdict, finding, nodes):
        if has_spread:
            _take_back_fault(draft)
        draft.set(
            renewal=RenewalTrial(finding, tried | untried, frozenset() if has_spread else nodes)
        )
        return _start_again(draft, finding, untried, may_kill=not tried)
    if has_spread and nodes:
        return _acquits(draft, verdict, "in new processes, and in more than one place")
    return None


def _may_be_of_age(
    draft: DecisionDraft, verdict: FaultVerdict, finding: Finding, nodes: frozenset[str]
) -> bool:
    """Return whether a symptom has come only in old processes, and new ones may not show it."""
    state, ranks = draft.state, from_ranks(verdict.ranks)
    error = state.root_cause.error if state.root_cause else None
    if not state.has_trained or (error is not None and error.checkpoint):
        return False
    if ranks & from_spans(state.new_ranks):
        return False
    if ranks & ~state.roster.alive and not state.config.replace:
        return False  # the user allows no new process in place of a dead one
    if not state.has_anomaly:
        return True
    # Otherwise each skipped batch would restart the job. Only a move needs the fair comparison.
    moved = DecisionDraft(state, draft.now_s)
    may_move = bool(nodes) and _move(moved, verdict, finding, nodes).outcome is None
    return may_move and not (state.renewal and _is_alike(state.renewal.finding, finding))


def _start_again(
    draft: DecisionDraft, finding: Finding, nodes: frozenset[str], *, may_kill: bool
) -> FaultVerdict:
    """Give new processes to the ranks of these nodes, without the loss of a step."""
    state, plan = draft.state, draft.state.plan
    assert plan is not None
    ranks = from_ranks(rank for node in nodes for rank in plan.ranks_on(node))
    text = f"starting {describe(ranks)} again, to see whether an old process is to blame"
    ranks &= state.roster.alive
    draft.set_recovery(renewed=tuple(state.workers_of(ranks)))
    draft.do(ev.MoveRanks(f"{text}: {finding.evidence}"))
    # Otherwise each worker passes its state on through a file. A mesh might not wait for the
    # replacement of a killed one, and would then change the hardware, too.
    may_kill = may_kill and state.config.replace and state.parallel is None
    if ranks and may_kill and have_replicas(state, ranks):
        draft.kill_ranks(ranks, RENEWED)
        draft.enter(Phase.STOPPING)
        wait_for_killed(draft)
    return FaultVerdict(draft.state, None, text)


def have_replicas(state: JobState, ranks: Ranks) -> bool:
    """Return whether the death of these ranks would lose no step. All must have reported."""
    held = state.held()
    return 0 <= newest_step(held) <= newest_step(without_ranks(held, ranks))


def _after_exchange(
    draft: DecisionDraft, verdict: FaultVerdict, slots: frozenset[Slot]
) -> FaultVerdict | None:
    """Return what follows if the symptom of the exchange has come again in these slots. Return None
    if the ranks must move once more."""
    plan, last = draft.state.plan, draft.state.exchange
    assert plan is not None and last is not None
    nodes = frozenset(slot.node for slot in slots)
    if not last.has_stayed and not exchange.has_happened(last, plan):
        # Another fault has changed the job, so that the exchange did not fit any more.
        number = draft.state.num_without_progress + 1
        draft.set(exchange=None, num_without_progress=number)
        limit = draft.state.config.max_generations_without_progress
        # Different faults count as one symptom only at this limit, so they need a higher one.
        may_try = number < (3 * limit if verdict.outcome is Outcome.UNRECOVERABLE else limit)
        return None if may_try else _ends(verdict, "Its ranks could not move to other hardware")
    if slots and exchange.has_stayed(last, slots):
        return _blame(draft, verdict, last, slots)
    # A fault of the whole node follows a rank to another device of this node.
    on_node = last.is_within_nodes and nodes <= {slot.node for slot in last.sources}
    if on_node and plan.num_nodes > 1 and not last.has_stayed:
        return None
    return _acquits(draft, verdict, f"after the job had moved {exchange.in_words(last)}")


def _move(
    draft: DecisionDraft, verdict: FaultVerdict, finding: Finding, nodes: frozenset[str]
) -> FaultVerdict:
    """Move the ranks with a symptom to the best other hardware that the job has.

    A job makes one exchange of devices and one of nodes until it passes the step, so that a script
    with changing errors cannot keep it busy.
    """
    state, ranks, last = draft.state, verdict.ranks, draft.state.exchange
    assert state.plan is not None
    if suspect(draft, nodes, finding):
        return _goes_on(draft, nodes)
    found = None if last else exchange.to_free_devices(state, ranks, finding)
    if found is None and (last is None or (last.is_within_nodes and state.plan.num_nodes > 1)):
        found = exchange.with_healthy_ranks(state, ranks, finding)
    if found is None and state.plan.num_nodes == 1:
        return verdict
    if found is None:
        who = describe(from_ranks(ranks))
        return _ends(verdict, f"It came only on {who}, but no other hardware was left to try")
    draft.set(exchange=found)
    text = f"moving {exchange.in_words(found)}, to see whether the machine is to blame"
    draft.do(ev.MoveRanks(f"{text}: {finding.evidence}"))
    return FaultVerdict(draft.state, None, text)


def _blame(
    draft: DecisionDraft, verdict: FaultVerdict, last: Exchange, slots: frozenset[Slot]
) -> FaultVerdict:
    """Take the hardware out of the job with which a symptom has stayed in an exchange."""
    nodes = frozenset(slot.node for slot in slots)
    what = "this GPU" if last.is_within_nodes else "this node"
    moved = f"It stayed with {what} when the job moved {exchange.in_words(last)}"
    finding = replace(last.finding, evidence=f"{last.finding.evidence}. {moved}")
    draft.set(exchange=replace(last, has_stayed=True))
    if last.is_within_nodes:
        _exclude_slots(draft, slots, finding.evidence)
    elif suspect(draft, nodes, finding, may_shrink=True):
        return _goes_on(draft, nodes)
    else:
        proven = dict.fromkeys(sorted(nodes), replace(finding, is_proven=True))
        draft.set(suspects={**draft.state.suspects, **proven})
        draft.do(*(ev.JudgeNode(node, NodeStanding.EXCLUDED, finding.evidence) for node in proven))
    if not last.has_stayed:
        return _goes_on(draft, nodes)
    outcome = Outcome.UNRECOVERABLE if last.is_within_nodes else Outcome.NODE_LOST
    reason = f"{describe_nodes(nodes)} cannot train, and no other has come: {finding.evidence}"
    return FaultVerdict(draft.state, outcome, reason)


def _goes_on(draft: DecisionDraft, nodes: frozenset[str]) -> FaultVerdict:
    return FaultVerdict(draft.state, None, f"the ranks of {describe_nodes(nodes)} move")


def _ends(verdict: FaultVerdict, tried: str) -> FaultVerdict:
    return verdict._replace(reason=f"{verdict.reason}. {tried}")


def _acquits(draft: DecisionDraft, verdict: FaultVerdict, where: str) -> FaultVerdict:
    """End the job with the proof that no machine is to blame."""
    _take_back_fault(draft)
    return _ends(verdict, f"It also came {where}")


def drop_symptom(draft: DecisionDraft, finding: Finding, reason: str) -> None:
    """End the comparison for a symptom that the job avoids from now on. Otherwise the hardware that
    the ranks have left would be excluded when the job passes its step."""
    _take_back_fault(draft)
    state = draft.state
    _clear(draft, [node for node, its in state.suspects.items() if _is_alike(its, finding)], reason)
    draft.set(renewal=None, exchange=None, num_faults=state.num_faults)


def suspect(
    draft: DecisionDraft, nodes: frozenset[str], finding: Finding, *, may_shrink: bool = False
) -> bool:
    """Let standby nodes take over from these nodes, if they can. Return whether they do."""
    findings = dict.fromkeys(sorted(nodes), finding)
    if not _can_hand_over(draft.state, findings, may_shrink=may_shrink):
        return False
    hand_over(draft, findings)
    return True


def _can_hand_over(
    state: JobState, findings: Mapping[str, Finding], *, may_shrink: bool = False
) -> bool:
    """Return whether these nodes can become suspects, without the loss of a rank or a step.

    Args:
        may_shrink: ranks may be lost, as far as the user allows it.
    """
    if not findings or not findings.keys() <= state.nodes.keys() - state.barred_nodes:
        return False
    num_standby = sum(not its.num_excluded for its in standby_nodes(state))
    if len(findings) > num_standby * state.config.replace and not may_shrink:
        return False
    if state.doubts_disk:  # the other nodes may well be able to read the checkpoint
        state = replace(state, persisted_step=state.persisted_step or state.doubted_step)
    step = next_step(replace(state, suspects={**state.suspects, **findings}))
    newest = find_state(state, choose_members(state)).resume_point
    return step is not None and (newest is None or step >= newest.step)


def hand_over(draft: DecisionDraft, findings: Mapping[str, Finding]) -> None:
    """Make these nodes suspects, which give their ranks and their state to other nodes."""
    draft.set(suspects={**draft.state.suspects, **findings})
    for node, finding in findings.items():
        draft.do(ev.JudgeNode(node, NodeStanding.SUSPECT, finding.evidence))


def replaceable_nodes(state: JobState) -> dict[str, Finding]:
    """Return the nodes of the plan that have lost slots, if standby nodes can take over from them.

    The nodes that have lost most come first, and only as many as the job must replace.
    """
    assert state.plan is not None
    findings: dict[str, Finding] = {}
    damaged = ({slot.node for slot in state.excluded} & state.plan.nodes) & set(usable_nodes(state))
    lost = {node: _slots(state, node) & state.excluded for node in sorted(damaged)}
    for node in sorted(lost, key=lambda node: -len(lost[node]))[: len(standby_nodes(state))]:
        ranks = describe(from_ranks(slot.local_rank for slot in lost[node]))
        evidence = f"the job cannot use it without its local {ranks}"
        findings[node] = Finding(evidence, state.committed_step, slots=lost[node])
        after = replace(state, suspects={**state.suspects, **findings})
        chosen = best_members(after)
        if not too_few(after, chosen, chosen.coming):
            return findings
    return {}


def next_step(state: JobState) -> int | None:
    """Return the step from which the job would continue, or None if it lacks nodes or a state."""
    chosen = best_members(state)
    if too_few(state, chosen, chosen.coming):
        return None
    found = find_state(state, chosen)
    point = found.resume_point
    return max(found.unread.values(), default=None if point is None else point.step)


def _count_fault(draft: DecisionDraft) -> None:
    """Add the root cause to the record of its node, and replace a node with too many faults.

    Faults without progress in between count once, because they may all have the same cause. But the
    node of an anomaly is known only when the job repeats its step.
    """
    state, cause = draft.state, draft.state.root_cause
    nodes = nodes_of_cause(state)
    if not has_new_step(state) and not state.has_anomaly:
        return
    draft.set(last_counted=())
    if cause is None or cause.rank is None or len(nodes) != 1:
        return
    (node,), rank = nodes, cause.rank
    if rank in state.faulty_ranks or node in state.barred_nodes:
        return
    error = cause.error if cause.kind is FaultKind.RAISED else None
    if error is not None and _follows_rank(draft, rank, _suspects_with(state, error)):
        return
    draft.set(num_faults={**state.num_faults, node: state.num_faults.get(node, 0) + 1})
    assert state.plan is not None
    counts, others = draft.state.num_faults, state.plan.nodes - {node}
    draft.set(last_counted=(node, *sorted(others)))
    mean = sum(counts.get(its, 0) for its in others) / max(len(others), 1)
    # The faults of this job also count alone, because a long good record would hide them.
    past = state.machines.get(node, Machine())
    in_all_jobs = counts[node] + past.num_faults, mean + past.usual_faults
    number, mean = max((counts[node], mean), in_all_jobs, key=lambda both: _excess(*both))
    if _excess(number, mean) < 0:
        return
    if _follows_rank(draft, rank, state.broken):
        draft.set(num_faults=without(draft.state.num_faults, nodes))
        return
    evidence = (
        f"it has had {number} faults, the last in rank {rank} at step "
        f"{cause.step}, and the other nodes have had {mean:.2g} on average"
    )
    # With its symptom, the node returns if a wrong step follows the work.
    finding = Finding(evidence, state.committed_step, anomaly_key(cause), rank=rank)
    if error is not None:  # it often belongs to the work, so it gets the time to follow its rank
        symptom = cause.step, error.type_name, error.frame
        finding = replace(finding, step=next_due_step(state, cause), symptom=symptom)
    suspect(draft, nodes, finding)


def _suspects_with(state: JobState, error: ErrorInfo) -> dict[str, Finding]:
    """Return the suspects on which this error has come, at whichever step."""
    kind = error.type_name, error.frame
    return {n: its for n, its in state.suspects.items() if its.symptom and its.symptom[1:] == kind}


def _follows_rank(draft: DecisionDraft, rank: int, findings: Mapping[str, Finding]) -> bool:
    """Let those of these nodes return that were blamed for the faults of this rank. Return whether
    there are any."""
    innocent = [name for name, its in findings.items() if its.rank == rank and not its.is_slow]
    if innocent:
        draft.set(faulty_ranks=draft.state.faulty_ranks | {rank})
        readmit(draft, innocent, f"the faults have followed rank {rank} to another node")
    return bool(innocent)


def _take_back_fault(draft: DecisionDraft) -> None:
    """Remove the newest fault from the record of its node, because the script has caused it."""
    counts, counted = draft.state.num_faults, draft.state.last_counted
    if counted and counts.get(counted[0]):
        draft.set(num_faults={**counts, counted[0]: counts[counted[0]] - 1}, last_counted=())


def _excess(num_faults: int, mean: float) -> float:
    """Return by how much a number of faults is above the least one that is far more than usual."""
    return num_faults - (MIN_FAULTS + mean + NUM_DEVIATIONS * sqrt(mean))


def suspect_slow(draft: DecisionDraft, fault: Fault) -> None:
    """Let a standby node take over from the node of a slow rank, if that is possible."""
    finding = Finding(fault.note, draft.state.committed_step, rank=fault.rank, is_slow=True)
    suspect(draft, frozenset({fault.worker.node}), finding)


def deciding_step(state: JobState) -> int:
    """Return the number of steps with which the job has passed the faults of all suspects, of its
    renewal, of its exchange and of its outage; 0 if there are none."""
    steps = [finding.step for finding in state.open_findings]
    return max([*steps, state.outage.step if state.outage else -1]) + 1


def exclude_suspects(draft: DecisionDraft) -> None:
    """Exclude the hardware without which the job has passed the step of its fault."""
    state, last = draft.state, draft.state.exchange
    if state.plan is None:
        return
    if (renewal := state.renewal) is not None and state.generation.step > renewal.finding.step:
        draft.set(renewal=None, errors_seen=state.errors_seen - {renewal.finding.symptom})
        if last is None and renewal.nodes.intersection(state.last_counted[:1], state.plan.nodes):
            _take_back_fault(draft)
    for node, finding in sorted(state.suspects.items()):
        if node not in state.plan.nodes and state.generation.step > finding.step:
            more = ". The job has passed this step without it" if finding.symptom else ""
            draft.set(suspects=without(draft.state.suspects, [node]))
            draft.set(errors_seen=draft.state.errors_seen - {finding.symptom})
            if not finding.slots:  # otherwise only these are bad, and they are excluded already
                exclude_node(draft, node, replace(finding, evidence=finding.evidence + more))
    if last is not None and state.generation.step > last.finding.step:
        draft.set(exchange=None, errors_seen=draft.state.errors_seen - {last.finding.symptom})
        if not last.has_stayed and exchange.has_happened(last, state.plan):
            _exclude_idle_sources(draft, last)


def _exclude_idle_sources(draft: DecisionDraft, last: Exchange) -> None:
    """Exclude the hardware that the ranks of an exchange have left, if the mesh leaves it idle."""
    plan, evidence = draft.state.plan, f"{last.finding.evidence}. The job has passed this step"
    assert plan is not None
    idle = last.sources.intersection(plan.idle)
    if last.is_within_nodes:
        _exclude_slots(draft, idle, f"{evidence} on a free GPU")
        return
    for node in sorted({slot.node for slot in idle} - plan.nodes - draft.state.broken.keys()):
        exclude_node(draft, node, replace(last.finding, evidence=f"{evidence} without it"))


# ---------------------------------------------------------------- exclusions


def exclude_node(draft: DecisionDraft, node: str, finding: Finding) -> None:
    """Exclude all slots of a node. This counts as a loss, which delays a later scale-up to it."""
    state = draft.state
    slots = _slots(state, node) - state.excluded
    broken = {**state.broken, node: replace(finding, slots=slots)}
    draft.set(broken=broken, excluded=state.excluded | slots)
    draft.set(losses={**state.losses, node: state.losses.get(node, 0) + 1})
    if not finding.is_proven:
        draft.do(ev.JudgeNode(node, NodeStanding.EXCLUDED, finding.evidence))
    if state.phase is not Phase.COLLECTING:  # otherwise the next plan may need their state
        draft.kill(sorted(its for its in state.unranked if its.node == node), NODE_EXCLUDED)


def note_joined(draft: DecisionDraft, node: str) -> None:
    """Exclude the slots of a node that was away at its exclusion, when they were not known."""
    state, finding = draft.state, draft.state.broken.get(node)
    if finding is not None and (slots := _slots(state, node) - state.excluded):
        broken = {**state.broken, node: replace(finding, slots=finding.slots | slots)}
        draft.set(broken=broken, excluded=state.excluded | slots)


def _exclude_slots(draft: DecisionDraft, slots: frozenset[Slot], evidence: str) -> None:
    state = draft.state
    draft.set(excluded=state.excluded | slots)
    for slot in sorted(slots - state.excluded):
        draft.do(ev.ExcludeSlot(slot, evidence, is_proven=True))
    hand_overs.dismiss_excluded(draft)


def readmit(
    draft: DecisionDraft, nodes: Collection[str], reason: str, *, is_needed: bool = False
) -> None:
    """Let suspects and excluded nodes have ranks again, and give them workers. For `is_needed`, see
    `events.JudgeNode`."""
    _clear(draft, nodes, reason, is_needed=is_needed)
    for node in sorted(draft.state.nodes.keys() & nodes):
        staff(draft, node, needed=draft.state.phase is not Phase.RUNNING)


def _clear(
    draft: DecisionDraft, nodes: Collection[str], reason: str, *, is_needed: bool = False
) -> None:
    for node in sorted(nodes):
        state = draft.state
        slots = state.broken[node].slots if node in state.broken else frozenset()
        draft.set(
            suspects=without(state.suspects, [node]),
            broken=without(state.broken, [node]),
            excluded=state.excluded - slots,
            num_faults=without(state.num_faults, [node]),
        )
        draft.do(ev.JudgeNode(node, NodeStanding.READMITTED, reason, is_needed))


def note_health(draft: DecisionDraft, slot: Slot, *, is_healthy: bool) -> bool:
    """Note whether a slot may return together with its excluded node. Return False if the node is
    not excluded."""
    state = draft.state
    finding = state.broken.get(slot.node)
    if finding is None or slot not in (state.unhealthy if is_healthy else finding.slots):
        return False
    broken = {**state.broken, slot.node: replace(finding, slots=finding.slots ^ {slot})}
    draft.set(broken=broken, unhealthy=state.unhealthy ^ {slot})
    return True


def _slots(state: JobState, node: str) -> frozenset[Slot]:
    return frozenset(Slot(node, local_rank) for local_rank in range(state.nodes.get(node, 0)))


def can_do_without(state: JobState, node: str) -> bool:
    """Return whether the other nodes are enough, and have a state from which they can continue."""
    assert state.plan is not None
    if node not in state.plan.nodes and not state.may_hold(node):
        return True
    broken = {**state.broken, node: Finding("", state.committed_step)}  # so it is no donor
    after = replace(state, excluded=state.excluded | _slots(state, node), broken=broken)
    return next_step(after) is not None
