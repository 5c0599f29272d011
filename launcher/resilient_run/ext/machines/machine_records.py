"""The records of the machines, which outlast the job.

A *machine* is what a scheduler allocates, and a node runs on one. Each agent reads the record of
its machine from the machine file (health/machine_file.py), and joins the job with it. The leader
writes what the job finds out. It writes only changes, because other jobs share the file.

* **A listed machine begins as excluded.** If it had failed a test or a health check, it returns
  when it passes the node test, and then leaves the list. It keeps its faults, because the test does
  not refute them. If the job has too few nodes without it, it gets ranks at once, and stays listed.
* **A machine is listed only after a comparison with other hardware.** An excluded node has had one
  (trials.py). But a bug of the script can exclude every slot. So a slot counts only when the job
  has committed a new step without it. A failed health check counts at once, unless other nodes are
  leaving, too. A check of something that all nodes share would otherwise list all of them.
* **A fault counts for its machine, and raises the usual number for the other ones.** So a record
  compares a machine with those that have trained at the same time, however long it has served.
  A fault that turns out to be one of the script is taken back. The loss of a single node counts
  when the job has a plan without it. The loss of a rack or of all nodes is no fault of a machine.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import FaultKind, Slot
from resilient.ext.machines.messages import (
    ClearMachine,
    CountFault,
    DrainEvidence,
    Finding,
    Ground,
    JoinedMachine,
    JudgeNode,
    ListMachine,
    Machine,
    NodeStanding,
)
from resilient_run.core.decisions.draft import DecisionDraft, without
from resilient_run.core.decisions.members.standby import usable_nodes
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines import standing
from resilient_run.ext.machines.inquiry import Forgiven
from resilient_run.ext.machines.messages import UNHEALTHY, NodeEvidence, OpenTrials

NEEDED = "the job has too few nodes without it"


# ---------------------------------------------------------------- what earlier jobs have found


def note_joined(draft: DecisionDraft, event: ev.NodeJoined) -> None:
    """Keep the record of a machine, and exclude its node if the machine is listed."""
    state, node, machine = draft.state, event.node, JoinedMachine.of(event).machine
    known = state[NodeEvidence].machines.get(node)
    if (
        (finding := state[NodeEvidence].to_list.get(node))
        and not finding.slots
        and not event.workers
    ):
        _await_nothing(draft, [node])  # a new agent joins only when its health checks pass
    if known is not None and known.name == machine.name:
        if machine.evidence == known.evidence:
            return  # the job has dealt with this record
        # The file also has the faults of this job now, which must not count twice.
        machine = replace(known, evidence=machine.evidence, needs_repair=machine.needs_repair)
    elif known is not None:
        _forget(draft, node)
    if machine.name:
        draft.put_entry(NodeEvidence, "machines", node, machine)
    # A node with workers was admitted by an earlier leader.
    is_new = not event.workers and draft.state.records[node].exclusion is None
    if machine.evidence and state.may_grow and is_new:
        evidence = f"the machine file lists {machine.name}: {machine.evidence}"
        standing.exclude_node(draft, node, Finding(evidence, state.committed_step, Ground.LISTED))


def _forget(draft: DecisionDraft, node: str) -> None:
    """Drop what the job knows against a node, because it now runs on another machine. Kubernetes
    gives a new pod the name of the one that it replaces."""
    standing.end_trials(draft, [draft.state[OpenTrials].suspects.get(node)])
    standing.lift_exclusions(draft, [node])
    draft.mark([node], defects={})
    _await_nothing(draft, [node])
    standing.forgive(draft, [node])


def _listed(state: JobState) -> list[str]:
    """Return the nodes that are there, and that are excluded only because they are listed."""
    exclusions = state[NodeEvidence].exclusions.items()
    listed = (node for node, finding in exclusions if finding.ground is Ground.LISTED)
    return sorted(state.nodes.keys() & listed)


def needed(state: JobState) -> frozenset[str]:
    """Return the listed nodes that a job with too few nodes or ranks takes next."""
    if not (listed := _listed(state)):
        return frozenset()
    return frozenset(listed[: max(state.config.min_nodes - len(usable_nodes(state)), 1)])


# ---------------------------------------------------------------- what this job finds


def note_decision(draft: DecisionDraft, before: JobState, event: ev.Event) -> None:
    """Add the effects that write to the records what a decision has found out."""
    if not before[NodeEvidence].machines:
        return
    verdicts = [effect for effect in draft.effects if isinstance(effect, JudgeNode)]
    _note_faults(draft, before)
    _note_loss(draft, before)
    _note_returns(draft, before, {verdict.node for verdict in verdicts if verdict.is_needed})
    for verdict in verdicts:
        finding = draft.state[NodeEvidence].exclusions.get(verdict.node)
        is_listed = finding is not None and finding.ground is Ground.LISTED
        if verdict.standing is NodeStanding.EXCLUDED and not is_listed:
            _list(draft, verdict.node, verdict.evidence, finding is None or finding.is_of_training)
    for effect in [effect for effect in draft.effects if isinstance(effect, ev.ExcludeSlot)]:
        _note_slot(draft, effect)
    if isinstance(event, ev.DrainRequested) and (why := DrainEvidence.of(event).evidence):
        is_first = before.drain is None and not before.records.asked
        node = event.node or before.serving_node  # this node asks for the whole job
        (_list if is_first else _await_proof)(draft, node, why)
    _list_proven(draft, before)


def _note_faults(draft: DecisionDraft, before: JobState) -> None:
    state = draft.state
    new, old = state[NodeEvidence], before[NodeEvidence]
    if new.num_faults is old.num_faults:
        return
    for node in sorted({*new.num_faults, *old.num_faults} - state[Forgiven].nodes):
        if number := new.num_faults.get(node, 0) - old.num_faults.get(node, 0):
            faulty = _names(state, [node])
            others = _names(state, (new if number > 0 else old).last_counted) - faulty
            # Without other machines, nothing says how many faults are usual.
            if faulty and others:
                draft.do(CountFault(faulty.pop(), tuple(sorted(others)), number))


def _note_loss(draft: DecisionDraft, before: JobState) -> None:
    if before.plan is None or not any(isinstance(one, ev.PublishPlan) for one in draft.effects):
        return
    faults = (*before.recovery.faults, *draft.noted)
    lost = {fault.worker.node for fault in faults if fault.kind is FaultKind.NODE_LOST}
    if len(lost) == 1 and not lost & (before.records.asked | before.recovery.signalled):
        faulty = _names(before, lost)
        if faulty and (others := _names(before, before.plan.nodes) - faulty):
            draft.do(CountFault(faulty.pop(), tuple(sorted(others))))


def _note_returns(draft: DecisionDraft, before: JobState, needed: set[str]) -> None:
    """Clear the records of the machines against which the job has nothing any more.

    Args:
        needed: nodes that have returned only because the job lacks others.
    """
    state = draft.state
    forgiven = {node for node in state[Forgiven].nodes if before[NodeEvidence].num_faults.get(node)}
    if state.records is before.records and not forgiven:
        return
    freed = forgiven | {slot.node for slot in before.excluded - state.excluded}
    _await_nothing(draft, freed)
    bad = _names(state, {slot.node for slot in state.excluded})
    for node in sorted((freed - needed) & before[NodeEvidence].machines.keys()):
        name = before[NodeEvidence].machines[node].name
        if name == state[NodeEvidence].machines[node].name and name not in bad:
            if node in forgiven:
                draft.update(
                    NodeEvidence,
                    machines={**draft.state[NodeEvidence].machines, node: Machine(name)},
                )
            draft.do(ClearMachine(name, with_faults=node in forgiven))


def _note_slot(draft: DecisionDraft, effect: ev.ExcludeSlot) -> None:
    slot = effect.slot
    evidence = f"local rank {slot.local_rank}: {effect.reason}"
    if effect.is_proven or draft.state.records.defect_of(slot) == UNHEALTHY:
        _list(draft, slot.node, evidence, effect.is_proven)
    else:
        _await_proof(draft, slot.node, evidence, slot)


def _await_proof(draft: DecisionDraft, node: str, evidence: str, *slots: Slot) -> None:
    """List the machine of a node when the job has committed a new step without these slots, or
    else without the node."""
    state = draft.state
    finding = Finding(evidence, state.committed_step, Ground.DAMAGE, slots=frozenset(slots))
    if _trains_without(state, node, finding):
        _list(draft, node, evidence, bool(slots))
    else:
        draft.update(NodeEvidence, to_list={**state[NodeEvidence].to_list, node: finding})


def _await_nothing(draft: DecisionDraft, nodes: Iterable[str]) -> None:
    draft.update(NodeEvidence, to_list=without(draft.state[NodeEvidence].to_list, nodes))


def _trains_without(state: JobState, node: str, finding: Finding) -> bool:
    """Return whether the generation has committed a step without what the finding is about."""
    plan = state.plan
    if plan is None or not state.generation.stepped:
        return False
    return not (any(map(plan.has_slot, finding.slots)) if finding.slots else node in plan.nodes)


def _list_proven(draft: DecisionDraft, before: JobState) -> None:
    """List the machines without whose slot or node the job has committed a new step."""
    state = draft.state
    for node, finding in sorted(state[NodeEvidence].to_list.items()):
        # The decision that learns of the step may already have begun the next generation.
        has_trained = any(_trains_without(known, node, finding) for known in (before, state))
        if has_trained and state.committed_step > finding.step:
            _await_nothing(draft, [node])
            _list(draft, node, finding.evidence, bool(finding.slots))


def _list(draft: DecisionDraft, node: str, evidence: str, needs_repair: bool = False) -> None:
    draft.do(*(ListMachine(name, evidence, needs_repair) for name in _names(draft.state, [node])))


def _names(state: JobState, nodes: Iterable[str]) -> set[str]:
    """Return the names of the machines of these nodes."""
    return {
        state[NodeEvidence].machines[node].name
        for node in nodes
        if node in state[NodeEvidence].machines
    }
