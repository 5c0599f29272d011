"""The one experiment by which the job tells a broken machine from a fault of the work.

A *trial* changes something, runs to a step, and judges. It begins with a *finding*, which says what
is wrong and by which step it would show again. The *remedy* is the change. `LADDERS` lists the
remedies for each ground of a finding, and `_WAYS` says what each remedy does.

    remedy         the change                                 if the job passes the step
    NEW_PROCESS    one rank is killed, and a replica gives    nothing follows
                   its state to the replacement
    RENEWAL        all ranks of some nodes get new processes  the fault does not count for the node
    OTHER_NODE     a standby node takes over from a suspect   the suspect is excluded
    FREE_DEVICE    ranks move to idle devices of their node   the old devices are excluded
    EXCHANGE       ranks change places with healthy ranks     old hardware that is idle is excluded

No remedy loses a step. If the finding comes again, its own module draws the conclusion, because
this depends on the evidence: blame.py for symptoms and faults, slow_remedies.py and
slow_links.py for slowness, and outages/origin.py for outages. It then climbs the ladder further, or
acquits the hardware.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from resilient.core.protocol.ranks import Ranks, describe, from_ranks
from resilient.core.protocol.resume_point import newest_step, without_ranks
from resilient.ext.machines.messages import (
    Finding,
    Ground,
    JudgeNode,
    MoveRanks,
    NodeStanding,
    Remedy,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import wait_for_killed
from resilient_run.core.decisions.members.membership import choose_members
from resilient_run.core.decisions.members.next_members import (
    find_state,
    has_enough_members,
    next_step,
)
from resilient_run.core.decisions.members.standby import standby_nodes
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines import exchange, standing
from resilient_run.ext.machines.inquiry import Inquiry
from resilient_run.ext.machines.messages import NodeEvidence, OpenTrials, Trial

LADDERS: Mapping[Ground, tuple[Remedy, ...]] = {
    Ground.SYMPTOM: (Remedy.RENEWAL, Remedy.OTHER_NODE, Remedy.FREE_DEVICE, Remedy.EXCHANGE),
    # An outage may end during a move to a standby node, so only an exchange proves anything.
    Ground.OUTAGE: (Remedy.RENEWAL, Remedy.EXCHANGE, Remedy.OTHER_NODE),
    Ground.MANY_FAULTS: (Remedy.OTHER_NODE,),
    Ground.SLOW_RANK: (Remedy.NEW_PROCESS, Remedy.OTHER_NODE),
    Ground.SLOW_LINK: (Remedy.OTHER_NODE,),
}
"""The remedies that the job tries for a finding, in their order."""


class Case(NamedTuple):
    """A finding, and where it has shown.

    Attributes:
        ranks: those that have shown it. It is empty if the finding is about whole nodes.
        may_shrink: a remedy may cost the job ranks, as far as the user allows it.
    """

    finding: Finding
    nodes: frozenset[str]
    ranks: frozenset[int] = frozenset()
    may_shrink: bool = False


def climb(draft: DecisionDraft, case: Case, due: Container[Remedy]) -> Sequence[Trial]:
    """Begin the first remedy of the ladder that is due and possible, and return its trials.

    Args:
        due: the remedies that the evidence calls for now, without those that were tried.
    """
    for remedy in LADDERS[case.finding.ground]:
        if remedy in due and (trials := _WAYS[remedy].propose(draft.state, case)):
            begin(draft, trials)
            return trials
    return ()


def suspect(draft: DecisionDraft, case: Case) -> bool:
    """Let standby nodes take over from the nodes of a case. Return whether they can."""
    return bool(climb(draft, case, {Remedy.OTHER_NODE}))


def put_trial(draft: DecisionDraft, trial: Trial) -> None:
    """Open a trial, or replace the one with its key."""
    by_key = {known.key: known for known in (*draft.state[OpenTrials].trials, trial)}
    draft.update(OpenTrials, trials=tuple(by_key[key] for key in sorted(by_key)))


def begin(draft: DecisionDraft, trials: Iterable[Trial]) -> None:
    """Open these trials, and make their changes."""
    for trial in trials:
        put_trial(draft, trial)
        _WAYS[trial.remedy].change(draft, trial)


def judge(draft: DecisionDraft) -> None:
    """End the trials whose step the job has passed, and exclude the hardware that is to blame."""
    state = draft.state
    if state.plan is None:
        return
    for trial in state[OpenTrials].trials:
        has_left = trial.remedy is not Remedy.OTHER_NODE or not trial.nodes & state.plan.nodes
        if has_left and state.generation.step > trial.finding.step:
            draft.set(errors_seen=draft.state.errors_seen - {trial.finding.symptom})
            _WAYS[trial.remedy].conclude(draft, trial)
            standing.end_trials(draft, [trial])


def deciding_step(state: JobState) -> int:
    """Return the number of steps with which the job has passed all its trials; 0 without any."""
    return max((trial.finding.step + 1 for trial in state[OpenTrials].trials), default=0)


def ranks_on(state: JobState, nodes: Iterable[str]) -> Ranks:
    """Return the ranks of the plan on these nodes."""
    assert state.plan is not None
    return from_ranks(rank for node in nodes for rank in state.plan.ranks_on(node))


def have_replicas(state: JobState, ranks: Ranks) -> bool:
    """Return whether the death of these ranks would lose no step. All must have reported."""
    held = state.held()
    return 0 <= newest_step(held) <= newest_step(without_ranks(held, ranks))


# ---------------------------------------------------------------- new processes


def _one_process(state: JobState, case: Case) -> Sequence[Trial]:
    """Propose a new process for the rank of the finding. The only holder of a shard must stay alive
    to hand it over."""
    if not have_replicas(state, from_ranks(case.ranks)):
        return ()
    return [Trial(Remedy.NEW_PROCESS, case.finding, case.nodes)]


def _kill_process(draft: DecisionDraft, trial: Trial) -> None:
    rank = trial.finding.rank
    assert rank is not None
    draft.kill_ranks(from_ranks([rank]), "it is slow, and gets a new process")
    draft.why(f"rank {rank} gets a new process")
    wait_for_killed(draft)


def _all_processes(state: JobState, case: Case) -> Sequence[Trial]:
    return [Trial(Remedy.RENEWAL, case.finding, case.nodes)]


def _renew(draft: DecisionDraft, trial: Trial) -> None:
    """Let the next plan start the ranks again. Each worker passes its state on through a file."""
    state = draft.state
    ranks = ranks_on(state, trial.nodes) & state.roster.alive
    draft.update(Inquiry, renewed=tuple(state.workers_of(ranks)))
    draft.do(MoveRanks(f"{in_words(state, trial)}: {trial.finding.evidence}"))


def _blame_process(draft: DecisionDraft, trial: Trial) -> None:
    state = draft.state
    assert state.plan is not None
    is_counted = trial.renewed_nodes.intersection(
        state[NodeEvidence].last_counted[:1], state.plan.nodes
    )
    if trial.finding.ground is Ground.SYMPTOM and state[OpenTrials].exchange is None and is_counted:
        standing.take_back_fault(draft)


# ---------------------------------------------------------------- standby nodes


def _to_standby_nodes(state: JobState, case: Case) -> Sequence[Trial]:
    """Propose that these nodes become suspects, unless the job would lose a rank or a step."""
    if not case.nodes or not case.nodes <= state.nodes.keys() - state.barred_nodes:
        return ()
    num_standby = sum(not standby.num_excluded for standby in standby_nodes(state))
    if len(case.nodes) > num_standby * state.config.replace and not case.may_shrink:
        return ()
    if state.doubts_durable:  # the other nodes may well be able to read the checkpoint
        state = replace(state, durable_step=state.durable_step or state.doubted_step)
    trials = [Trial.of_suspect(node, case.finding) for node in sorted(case.nodes)]
    after = state.updated(OpenTrials, trials=(*state[OpenTrials].trials, *trials))
    if not state.roster.inside and next_step(state) is None:  # so there is no step to lose
        return trials if has_enough_members(after) else ()
    step, newest = next_step(after), find_state(state, choose_members(state)).resume_point
    return trials if step is not None and (newest is None or step >= newest.step) else ()


def _name_suspect(draft: DecisionDraft, trial: Trial) -> None:
    """Tell the verdict so far. The next plan gives a suspect no rank (`JobState.barred_nodes`)."""
    verdict = NodeStanding.EXCLUDED if trial.is_proven else NodeStanding.SUSPECT
    draft.do(*(JudgeNode(node, verdict, trial.finding.evidence) for node in trial.nodes))


def _blame_node(draft: DecisionDraft, trial: Trial) -> None:
    (node,), finding = trial.nodes, trial.finding
    more = ". The job has passed this step without it" if finding.symptom else ""
    if not finding.slots:  # otherwise only these are bad, and they are excluded already
        finding = replace(finding, evidence=finding.evidence + more)
        standing.exclude_node(draft, node, finding, is_told=trial.is_proven)


# ---------------------------------------------------------------- other places in the job


def _to_free_devices(state: JobState, case: Case) -> Sequence[Trial]:
    moves = exchange.to_free_devices(state, case.ranks)
    return [Trial.of_moves(Remedy.FREE_DEVICE, case.finding, moves)] if moves else ()


def _with_healthy_ranks(state: JobState, case: Case) -> Sequence[Trial]:
    moves = exchange.with_healthy_ranks(state, case.ranks)
    return [Trial.of_moves(Remedy.EXCHANGE, case.finding, moves)] if moves else ()


def _name_moves(draft: DecisionDraft, trial: Trial) -> None:
    """Tell which ranks move. The next plan gives them their new slots (`Trial.swaps`)."""
    draft.do(MoveRanks(f"{in_words(draft.state, trial)}: {trial.finding.evidence}"))


def _blame_idle_sources(draft: DecisionDraft, trial: Trial) -> None:
    """Exclude the hardware that the ranks have left, if the mesh leaves it idle."""
    plan, evidence = draft.state.plan, f"{trial.finding.evidence}. The job has passed this step"
    assert plan is not None
    if trial.is_proven or not exchange.has_happened(trial, plan):
        return
    idle = trial.sources.intersection(plan.idle)
    if trial.is_within_nodes:
        standing.exclude_slots(draft, idle, f"{evidence} on a free GPU")
        return
    finding = replace(trial.finding, evidence=f"{evidence} without it")
    nodes = {slot.node for slot in idle} - plan.nodes - draft.state[NodeEvidence].exclusions.keys()
    for node in sorted(nodes):
        standing.exclude_node(draft, node, finding)


# ---------------------------------------------------------------- the remedies as data


def in_words(state: JobState, trial: Trial) -> str:
    """Say what a renewal or a move changes, and why."""
    if trial.moves:
        return f"moving {exchange.in_words(trial)}, to see whether the machine is to blame"
    ranks = describe(ranks_on(state, trial.nodes))
    return f"starting {ranks} again, to see whether an old process is to blame"


class _Way(NamedTuple):
    """The three functions that carry out a remedy.

    Attributes:
        propose: returns its trials for a case, or none if it is not possible now.
        change: begins a trial.
        conclude: draws the conclusion when the job has passed the step of a trial.
    """

    propose: Callable[[JobState, Case], Sequence[Trial]]
    change: Callable[[DecisionDraft, Trial], None]
    conclude: Callable[[DecisionDraft, Trial], None]


_WAYS: Mapping[Remedy, _Way] = {
    Remedy.NEW_PROCESS: _Way(_one_process, _kill_process, lambda draft, trial: None),
    Remedy.RENEWAL: _Way(_all_processes, _renew, _blame_process),
    Remedy.OTHER_NODE: _Way(_to_standby_nodes, _name_suspect, _blame_node),
    Remedy.FREE_DEVICE: _Way(_to_free_devices, _name_moves, _blame_idle_sources),
    Remedy.EXCHANGE: _Way(_with_healthy_ranks, _name_moves, _blame_idle_sources),
}
