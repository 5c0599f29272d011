"""Finds out whether an outage is only one of an old process, or of one machine.

For other faults, it is a proof if a standby node passes the step (ext/machines). But an
outage may simply have ended during the move. So **a node is excluded only if it fails while another
node does its former work without an error.** If a few back-offs have not helped, the job tries
these:

1. New processes, because a stale handle or a dead connection stays with its process. A rank would
   lose its state if its new process hung in the preamble. So a *scout* tries the preamble first.
2. An exchange of the failing nodes with others. All ranks get the time to fail in this attempt.
3. If the error has stayed with the nodes, also in new processes, they hand their ranks over. They
   are excluded if the very next attempt passes the step.

Where no exchange is possible, standby nodes take over without a proof. The old nodes then become
standby nodes, and nothing is recorded. The error of a service moves no rank.
"""

from typing import Any

from msgspec.structs import replace

from resilient.core.protocol.model import Fault, FaultKind, Status
from resilient.core.protocol.ranks import Ranks
from resilient.ext.machines.messages import Finding, Ground, JudgeNode, NodeStanding, Remedy
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import launch
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines import exchange, standing, trials
from resilient_run.ext.machines.messages import OpenTrials, Trial
from resilient_run.ext.machines.trials import Case
from resilient_run.ext.outages.messages import Outage, OutageState

PATIENCE_S, PATIENCE_OF_ALL_S = 5.0, 60.0
"""The time before the first trial, if only some nodes fail, and if all do."""
AGE_FACTOR = 4
"""A trial is expensive, so it is repeated only when the outage has become this many times older."""
SCOUTED = "it has only tested the code before the train function"

_SYMPTOM = 0, "outage", ""


def after_generation(draft: DecisionDraft, cause: Fault) -> bool:
    """Prepare the next trial if one is due. Return whether the next attempt is a trial."""
    nodes, before = _failing_nodes(draft.state), _outage(draft.state).nodes
    _note_failure(draft, nodes)
    if not nodes <= _suspects(draft.state):
        _readmit(draft, _suspects(draft.state), "the outage has also hit other nodes")
    if _has_stayed(draft.state):
        return _after_exchange(draft, nodes)
    _drop_exchange(draft)
    state, outage = draft.state, _outage(draft.state)
    assert state.plan is not None
    has_others = len(nodes) < state.plan.num_nodes or len(nodes) == 1 < len(state.nodes)
    is_local = has_others and nodes == before and not _has_service(state)
    if outage.waited_s < (PATIENCE_S if is_local else PATIENCE_OF_ALL_S):
        return False
    if outage.waited_s >= outage.renew_s and _renew(draft, nodes):
        return True
    is_due = _outage(draft.state).has_tried_processes and outage.waited_s >= outage.move_s
    return is_local and is_due and _move(draft, nodes, cause)


def after_node(draft: DecisionDraft, node: str) -> bool:
    """Let a standby node take over from one that keeps the job from its next plan. Return whether
    one does."""
    nodes = frozenset({node})
    _note_failure(draft, nodes)
    state = draft.state
    assert state.plan is not None
    is_due = node in state.plan.nodes and _outage(state).waited_s >= PATIENCE_S
    return is_due and trials.suspect(draft, Case(_finding(state), nodes))


def conclude(draft: DecisionDraft) -> None:
    """Name the nodes with which the error has stayed to the end, so that the next job avoids
    them."""
    if _has_stayed(draft.state) and _outage(draft.state).has_tried_processes:
        evidence, nodes = _proof(draft.state).evidence, sorted(_failing_nodes(draft.state))
        draft.do(*(JudgeNode(node, NodeStanding.EXCLUDED, evidence) for node in nodes))


def end(draft: DecisionDraft) -> None:
    """End all trials, because the job has passed the step. Only proven suspects remain."""
    unproven = _suspects(draft.state) - _outage(draft.state).proven
    _readmit(draft, unproven, "the outage may have ended by itself")
    _drop_exchange(draft)
    _end_scouts(draft)


def interrupt(draft: DecisionDraft) -> None:
    """Give up the comparison, because another fault has ended its attempt."""
    if draft.state[OutageState].outage is not None:
        _set(draft, proven=frozenset())
        _drop_exchange(draft)


def _drop_exchange(draft: DecisionDraft) -> None:
    standing.end_trials(draft, [_exchange(draft.state)])


def _note_failure(draft: DecisionDraft, nodes: frozenset[str]) -> None:
    """Drop the proof, and keep the findings open for as long as the outage lasts."""
    _set(draft, nodes=nodes, proven=frozenset())
    state, step = draft.state, _outage(draft.state).step
    for trial in [_exchange(state), *map(state[OpenTrials].suspects.get, _suspects(state))]:
        if trial is not None:
            trials.put_trial(draft, replace(trial, finding=replace(trial.finding, step=step)))


# ---------------------------------------------------------------- new processes


def _renew(draft: DecisionDraft, nodes: frozenset[str]) -> bool:
    """Start scouts on these nodes, or renew their ranks if the scouts have got ready. Return
    whether the ranks get new processes."""
    state, outage = draft.state, _outage(draft.state)
    if state.can_have_spares and not outage.scouts:
        for node in sorted(nodes):
            launch(draft, None, node)
        _set(draft, scouts=tuple(sorted(draft.state.unranked.keys() - state.unranked.keys())))
        return False
    scouts = {scout.node: known.status for scout in outage.scouts if (known := state.worker(scout))}
    if Status.STARTING in scouts.values():  # a stale mount may also block it for ever
        if outage.waited_s >= state.config.outage_timeout_s / AGE_FACTOR:
            _set(draft, has_tried_processes=True)
        return False
    _end_scouts(draft)
    _set(draft, has_tried_processes=True)
    ranks = trials.ranks_on(state, nodes) & state.roster.alive
    if not ranks or not _is_safe(state, ranks, has_scouted=nodes <= scouts.keys()):
        return False
    _set(draft, renew_s=AGE_FACTOR * outage.waited_s)
    # No conclusion follows from this trial, so it ends with the next step.
    finding = replace(_finding(state), step=min(outage.step, state.committed_step))
    return bool(trials.climb(draft, Case(finding, nodes), {Remedy.RENEWAL}))


def _is_safe(state: JobState, ranks: Ranks, *, has_scouted: bool) -> bool:
    """Return whether new processes for these ranks put no step at risk."""
    return has_scouted if state.can_have_spares else trials.have_replicas(state, ranks)


def _end_scouts(draft: DecisionDraft) -> None:
    """Kill the scouts, except for those that have had a rank meanwhile."""
    state = draft.state
    scouts = (scout for scout in _outage(state).scouts if scout in state.unranked)
    draft.kill([scout for scout in scouts if state.unranked[scout].generation < 0], SCOUTED)
    _set(draft, scouts=())


# ---------------------------------------------------------------- other machines


def _move(draft: DecisionDraft, nodes: frozenset[str], cause: Fault) -> bool:
    """Move the ranks of these nodes to other ones, and return whether this is possible."""
    state, due = draft.state, {Remedy.OTHER_NODE}
    assert state.plan is not None
    if state.plan.num_nodes > 1 and cause.kind is FaultKind.RAISED:
        due.add(Remedy.EXCHANGE)
    ranks = frozenset(fault.rank for fault in _failures(state) if fault.rank is not None)
    if not (begun := trials.climb(draft, Case(_finding(state), nodes, ranks), due)):
        return False
    if begun[0].moves:
        _end_scouts(draft)
        _set(draft, has_tried_processes=False)
    _set(draft, move_s=AGE_FACTOR * _outage(state).waited_s)
    return True


def _has_stayed(state: JobState) -> bool:
    """Return whether only nodes have failed that have given their ranks away in an exchange."""
    last, plan = _exchange(state), state.plan
    assert plan is not None
    if last is None or _has_service(state):
        return False
    return exchange.has_happened(last, plan) and _failing_nodes(state) <= last.nodes


def _after_exchange(draft: DecisionDraft, nodes: frozenset[str]) -> bool:
    """Try new processes on the nodes with which the error has stayed, and then replace these nodes.

    The first trial may have come while the storage still failed for all nodes.
    """
    before = _outage(draft.state)
    if not before.has_tried_processes and (_renew(draft, nodes) or not before.scouts):
        return True
    return _outage(draft.state).has_tried_processes and _replace_proven(draft, nodes)


def _replace_proven(draft: DecisionDraft, nodes: frozenset[str]) -> bool:
    """Take these nodes out, if the job can do without them. Otherwise they may still recover."""
    if trials.suspect(draft, Case(_proof(draft.state), nodes, may_shrink=True)):
        _set(draft, proven=nodes)
        return True
    _set(draft, text=f"only on {describe_nodes(nodes)}: {_outage(draft.state).text}")
    return False


def _readmit(draft: DecisionDraft, nodes: frozenset[str], reason: str) -> None:
    standing.readmit(draft, nodes, reason, forgives=False)


# ---------------------------------------------------------------- the evidence


def _failures(state: JobState) -> list[Fault]:
    """Return the faults of all ranks that have not simply waited for others. A rank that had to be
    killed may have waited for the same storage."""
    return [
        fault
        for fault in state.recovery.faults
        if fault.kind is not FaultKind.COLLECTIVE or (fault.error and fault.error.is_transient)
    ]


def _failing_nodes(state: JobState) -> frozenset[str]:
    return frozenset(fault.worker.node for fault in _failures(state))


def _has_service(state: JobState) -> bool:
    return any(fault.error and fault.error.other_program for fault in state.recovery.faults)


def _suspects(state: JobState) -> frozenset[str]:
    suspects = state[OpenTrials].suspects.items()
    return frozenset(node for node, trial in suspects if trial.finding.ground is Ground.OUTAGE)


def _exchange(state: JobState) -> Trial | None:
    trial = state[OpenTrials].exchange
    return trial if trial is not None and trial.finding.ground is Ground.OUTAGE else None


def _finding(state: JobState) -> Finding:
    outage = _outage(state)
    evidence = f"{outage.num_failures} attempts have failed at step {state.committed_step}"
    return Finding(f"{evidence} ({outage.text})", outage.step, Ground.OUTAGE, _SYMPTOM)


def _proof(state: JobState) -> Finding:
    last = state[OpenTrials].exchange
    assert last is not None
    finding, moved = _finding(state), exchange.in_words(last)
    evidence = f"{finding.evidence}. The error stayed with this node when the job moved {moved}"
    return replace(finding, evidence=evidence)


def _outage(state: JobState) -> Outage:
    outage = state[OutageState].outage
    assert outage is not None
    return outage


def _set(draft: DecisionDraft, **changes: Any) -> None:
    draft.update(OutageState, outage=replace(_outage(draft.state), **changes))
