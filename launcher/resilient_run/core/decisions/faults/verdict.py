"""The root cause of a failure, and what follows from it for the job.

These functions turn the faults of one generation into one root cause and one verdict: continue,
exclude a slot, or end the job. The coordinator calls them only when every rank has reported or is
dead. With half of the reports, an error that is only a consequence would look like the cause.

**The same failure of the script at the same place twice ends the job,** unless a policy cures it
with a new process or with other hardware. The job returns to a checkpoint from before the code that
has failed, so both failures have the same step.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from resilient.core.protocol.model import (
    DEVICE_LOST_EXIT_CODE,
    SIGKILL_STATUS,
    ErrorInfo,
    Fault,
    FaultKind,
    Harm,
    Outcome,
    Slot,
    Symptom,
    WaitKind,
)
from resilient_run.core.decisions.draft import describe_status
from resilient_run.core.decisions.faults import hangs, progress
from resilient_run.core.decisions.faults.sizes import avoid_failed_size
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.core.decisions.news import Repetition
from resilient_run.core.decisions.policy import (
    Diagnosis,
    FaultVerdict,
    first_answer,
    policies,
)
from resilient_run.core.decisions.state import JobState

CONFIG_ERROR = "resilient.errors.ConfigError"
CONFIG_ERRORS = (CONFIG_ERROR, "resilient.errors.UnsupportedFormat")
HANG = "hang"
"""The kind of the symptom of a hang."""
ANY_FAULT = "any fault"
"""The kind of the symptom of a node that fails in another way each time, as with bad memory."""

_DEATHS = (FaultKind.NODE_LOST, FaultKind.DIED, FaultKind.DEVICE)
_RAISED = (FaultKind.RAISED, FaultKind.DEVICE)


def root_cause(faults: Sequence[Fault]) -> Fault | None:
    """Return the fault from which the others followed.

    A dead process, or a process that has lost its device, comes first. Its peers see broken
    connections, and often report them before anything else is known. Then comes a hang; a rank that
    had to be killed comes before one that left its generation. Then come a slow rank, the earliest
    exception of the user's own code, a victim, and last the earliest collective that failed. Wrong
    numbers precede all of these, because they decide from which step the job continues.
    """

    def order(indexed: tuple[int, Fault]) -> tuple[int, int]:
        index, fault = indexed
        if fault.kind in (FaultKind.CORRUPTED, FaultKind.FINDING):
            return -1, index
        if fault.kind in _DEATHS:
            return 0, index
        if fault.kind in (FaultKind.HUNG, FaultKind.SLOW):
            return (1 if fault.status is not None else 2), index
        return {FaultKind.RAISED: 3, FaultKind.VICTIM: 4}.get(fault.kind, 5), index

    return min(enumerate(faults), key=order)[1] if faults else None


def judge(state: JobState) -> FaultVerdict:
    """Return what follows from the faults of the generation that has just ended."""
    cause = _cause_of(state)
    state = replace(state, root_cause=cause)
    if state.drain is not None:
        return FaultVerdict(state, Outcome.DRAINED, state.drain.reason)
    if verdict := first_answer(policy.judge(state) for policy in policies(state)):
        return verdict
    return avoid_failed_size(state, _judge_cause(state, cause))


def _judge_cause(state: JobState, cause: Fault | None) -> FaultVerdict:
    error = cause.error if cause is not None and cause.kind in _RAISED else None
    if error is not None and error.type_name in CONFIG_ERRORS:
        return FaultVerdict(state, Outcome.MISCONFIGURED, config_error_text(error))
    # A process may raise an error only because it calls the train function for the second time.
    # Then the ranks get new processes, which may not raise it.
    reentered = error is not None and error.reentered
    needs_new_process = False
    seen = set(state.errors_seen)
    for key, fault, what, blame in _symptoms(state):
        if reentered and fault is cause:
            needs_new_process = key not in state.errors_seen
        elif key in state.errors_seen:
            state = replace(state, root_cause=fault)
            # If the ranks fail one after the other, the commit of one of them shows nothing.
            evidence, step = f"{what} ({_details(fault)})", key[0] + _is_late(state, fault)
            return FaultVerdict(
                state,
                Outcome.TRAIN_FUNCTION_FAILED,
                what + blame,
                repeated=Repetition(evidence, step, key, fault.rank),
                ranks=_ranks_with(state, fault),
            )
        seen.add(key)
    state = replace(state, errors_seen=frozenset(seen))
    counted, excluded = count_deaths(state, state.recovery.faults)
    if _have_deaths_moved(state, excluded):
        return FaultVerdict(
            state,
            Outcome.TRAIN_FUNCTION_FAILED,
            f"ranks still die at step {state.committed_step}, although a device was excluded "
            "for this. So the cause is not the hardware, but for example too little memory",
        )
    state = progress.count_attempt(counted, is_excused=needs_new_process)
    diagnosis = cause and diagnose(state, cause)
    if excluded or (diagnosis and diagnosis.is_cured):  # the next generation may succeed
        state = replace(state, num_without_progress=0)
    if state.num_without_progress >= state.config.max_generations_without_progress:
        return _without_progress(state)
    state = replace(state, errors_seen=state.errors_seen | _places_of_cause(state))
    what = f"{cause.kind.value}, rank {cause.rank}" if cause else "interrupted"
    return FaultVerdict(state, None, f"continuing after: {what}", excluded)


def _without_progress(state: JobState) -> FaultVerdict:
    """Return the verdict after the last attempt. Different faults on one node count as one symptom,
    so that its ranks can still move. After a move, each fault counts as this symptom."""
    reason = f"no new step was completed in {state.num_without_progress} attempts in a row"
    verdict, cause = FaultVerdict(state, Outcome.UNRECOVERABLE, reason), state.root_cause
    places = _places_of_cause(state)
    has_moved = any(policy.has_moved_ranks(state) for policy in policies(state))
    if cause is None or len(places) != 1 or not (has_moved or places <= state.errors_seen):
        return verdict
    step = state.committed_step
    evidence = f"faults of different kinds came at step {step} (the last one: {_details(cause)})"
    repeated = Repetition(evidence, step, min(places))
    return verdict._replace(repeated=repeated, ranks=_ranks_with(state, cause))


def _places_of_cause(state: JobState) -> set[Symptom]:
    return {(state.committed_step, ANY_FAULT, node) for node in nodes_of_cause(state)}


def _cause_of(state: JobState) -> Fault | None:
    """Return the root cause of the generation, with all that the job knows about it."""
    cause = explained_cause(state)
    return replace(cause, is_late=True) if cause and _is_late(state, cause) else cause


def explained_cause(state: JobState) -> Fault | None:
    """Return the root cause of the generation, with what the stacks say about it."""
    cause = _excused_cause(state) or root_cause(state.recovery.faults)
    return cause and explain(state, cause)


def is_excused(state: JobState, fault: Fault) -> bool:
    """Return whether the fault comes from outside of the job, and so counts against nothing."""
    return fault.error is not None and any(policy.excuses(fault) for policy in policies(state))


def diagnose(state: JobState, fault: Fault) -> Diagnosis | None:
    """Return what a policy knows about the error of this fault."""
    if fault.error is None:
        return None
    return first_answer(policy.diagnose(state, fault) for policy in policies(state))


def _excused_cause(state: JobState) -> Fault | None:
    """Return the first excused fault, if all other faults may have followed from it."""
    first = None
    for fault in state.recovery.faults:
        if is_excused(state, fault):
            first = first or fault
        elif first is not None and fault.kind is FaultKind.HUNG:
            continue  # a rank that is killed after the error may have waited for the same server
        elif first is None and fault.kind is FaultKind.RAISED:
            return None  # this error may have ended a server that the other ranks use
        elif fault.kind not in (FaultKind.RAISED, FaultKind.COLLECTIVE, FaultKind.VICTIM):
            return None
    return first


def _symptoms(state: JobState) -> Iterator[tuple[Symptom, Fault, str, str]]:
    """Yield the errors, hangs and crashes of the generation that a script may cause.

    If one of them comes again at the same place and step, it would come for ever. So each has its
    key in `errors_seen`, its fault, and the two parts of the reason with which it then ends the
    job: what has happened, and what is to blame.
    """
    cause = state.root_cause
    if cause is None:
        return
    if (
        cause.kind in _RAISED
        and cause.error is not None
        and (key := error_key(cause.step, cause.error))
    ):
        what = f"the same error came again at step {cause.step}"
        yield key, cause, what, ", so the cause is in the script"
    if (diagnosis := diagnose(state, cause)) and diagnosis.symptom:
        yield diagnosis.symptom, cause, diagnosis.what, diagnosis.blame
    has_mesh = state.plan is not None and state.plan.mesh is not None
    if cause.hang and (origin := hangs.origin(state.recovery.stacks, has_mesh=has_mesh)):
        what = f"the job hung twice at the same place in step {cause.step}"
        blame = ": the cause is in the script, or in something that the script waits for"
        yield (cause.step, HANG, origin), cause, what, blame
    # A crash is not always the root cause, because several ranks may crash in any order.
    faults = reversed(state.recovery.faults)
    crashes = {_crash_key(fault): fault for fault in faults if _is_crash(state, fault)}
    for key, crash in sorted(crashes.items()):
        what = f"the same crash came again at step {crash.step}"
        yield key, crash, what, ", so the cause is in the script, or in a library that it calls"


def _is_late(state: JobState, fault: Fault) -> bool:
    """Return whether another rank has committed the step in which this fault came."""
    return state.generation.step == fault.step + 1


def _details(fault: Fault) -> str:
    """Return what a person needs to recognize a symptom."""
    if fault.error is not None and fault.error.finding is not None:
        return str(fault.error.finding)
    if fault.kind in _RAISED and fault.error is not None:
        return f"{fault.error.type_name.removeprefix('builtins.')} at {fault.error.frame}"
    return fault.hang or f"rank {fault.rank} {describe_status(fault.status or 0)}"


def _ranks_with(state: JobState, fault: Fault) -> frozenset[int]:
    """Return the ranks on which a fault began, or that have a fault of this kind."""
    if diagnosis := diagnose(state, fault):
        return diagnosis.ranks
    if fault.kind is FaultKind.HUNG:
        return frozenset(hangs.began(state.recovery.stacks))
    alike = (other for other in state.recovery.faults if other.kind is fault.kind)
    return frozenset(other.rank for other in alike if other.rank is not None)


def nodes_of_cause(state: JobState) -> frozenset[str]:
    """Return the nodes that may be to blame for the root cause. Lost nodes have their own count."""
    cause = state.root_cause
    kinds = *_RAISED, FaultKind.DIED, FaultKind.HUNG, FaultKind.FINDING
    if cause is None or cause.kind not in kinds:
        return frozenset()
    if cause.error is not None and cause.error.reentered:
        return frozenset()
    assert state.plan is not None
    return frozenset(state.plan.members[rank].slot.node for rank in _ranks_with(state, cause))


def has_other_cause(state: JobState) -> bool:
    """Return whether the generation ends for a reason that no rank which is still in it has given.

    Such a rank may only be busy, for example with a compilation. But after a hang or a failed
    collective, it is probably the one for which the others have waited. After an excused fault, it
    may wait for the same server, so its fault is evidence for the policy.
    """
    if any(is_excused(state, fault) for fault in state.recovery.faults):
        return False
    kinds = {fault.kind for fault in state.recovery.faults}
    return FaultKind.HUNG not in kinds and bool(kinds - {FaultKind.COLLECTIVE, FaultKind.SLOW})


class Observed(NamedTuple):
    """A fault that is not noted yet. in_abort: its process was lost in an abort."""

    fault: Fault
    in_abort: bool


def with_victims(state: JobState, observed: Iterable[Observed]) -> list[Fault]:
    """Return these new faults, in which the ranks that are not to blame have become victims.

    An abort on devices can crash or hang, and it leaves stale values, with which a kernel can fail.
    A process that is lost in this way is a *victim*. It counts neither against its slot nor against
    the script. But it may be the cause of a hang or of a failed collective that no earlier fault
    explains.
    """
    if not state.footprint.has_device or state.waits_for(WaitKind.SAME_FAULT):
        return [fault for fault, _ in observed]
    kinds = {fault.kind for fault in state.recovery.faults}
    began, faults = set(hangs.began(state.recovery.stacks)), []
    for fault, in_abort in observed:
        is_unclear = bool(kinds) and kinds <= {FaultKind.COLLECTIVE, FaultKind.HUNG}
        is_victim = in_abort and fault.rank not in began and (bool(began) or not is_unclear)
        faults.append(replace(fault, kind=FaultKind.VICTIM) if is_victim else fault)
        kinds.add(faults[-1].kind)
    return faults


def _is_crash(state: JobState, fault: Fault) -> bool:
    """Return whether a process has ended itself, by a signal such as SIGSEGV or with an exit code.

    SIGKILL comes from outside, and the loss of a device only counts against its slot.
    """
    is_own = fault.status not in (SIGKILL_STATUS, DEVICE_LOST_EXIT_CODE)
    return fault.kind is FaultKind.DIED and is_own and not is_excused(state, fault)


def _crash_key(fault: Fault) -> Symptom:
    return fault.step, str(fault.status), fault.place


def _have_deaths_moved(state: JobState, slots: Sequence[Slot]) -> bool:
    """Return whether the same step fails in these slots, after another slot was excluded for it.

    The work has not succeeded elsewhere, so further exclusions would only hit healthy slots. But if
    the job has several nodes, all slots of one node may be broken.
    """
    assert state.plan is not None
    limit = state.config.max_deaths_per_slot
    before = [slot for slot in state.excluded if state.deaths.get(slot, 0) >= limit]
    nodes = {slot.node for slot in (*before, *slots)}
    return bool(before and slots) and (len(nodes) > 1 or state.plan.num_nodes == 1)


def why_no_start(state: JobState) -> str:
    """Say why more nodes would not help a job whose script fails before its train function; "" if
    they might. Once the job has trained, such an error comes from outside, and may pass."""
    cause, limit = state.root_cause, state.config.max_deaths_per_slot
    if state.has_trained or cause is None or cause.kind is not FaultKind.DIED or not cause.error:
        return ""
    nodes = {slot.node for slot, number in state.deaths.items() if number >= limit}
    if len(nodes) < 2:
        return ""
    return (
        f"the script has failed {limit} times before its train function on {describe_nodes(nodes)}"
    )


def is_too_full_to_recover(cause: Fault | None) -> bool:
    """Return whether the root cause is a survivor that had too little memory for the recovery.

    All survivors then continue in new processes. The others are probably as full, and finding this
    out for one after the other would take a generation each.
    """
    error = None if cause is None else cause.error
    return error is not None and error.reentered and error.harm is Harm.MEMORY


def explain(state: JobState, fault: Fault) -> Fault:
    """Return the fault. If it is a hang, add what the stacks of the ranks say about it."""
    if fault.kind is not FaultKind.HUNG or state.plan is None or not state.recovery.stacks:
        return fault
    return hangs.explain(
        fault, state.recovery.stacks, [member.worker for member in state.plan.members]
    )


def config_error_text(error: ErrorInfo) -> str:
    """Return the line of the script that must be changed, and what to do."""
    message = error.text.rstrip().rpartition(f"{error.type_name}: ")[2]
    return f"{error.frame}: {message}" if error.frame else message


def error_key(step: int, error: ErrorInfo) -> Symptom | None:
    """Return what identifies an error. None for an error of the hardware, which only counts against
    its slot.

    An error of a device appears at the next call to the device, and an error for lack of memory at
    the next allocation. So their frames say nothing, and are left out.
    """
    if error.harm is Harm.HARDWARE:
        return None
    frame = error.frame if error.harm is Harm.NONE else ""
    return step, error.type_name, frame


def count_deaths(state: JobState, faults: Sequence[Fault]) -> tuple[JobState, tuple[Slot, ...]]:
    """Count the deaths of each slot, and exclude a slot that has died too often without a committed
    step.

    A rank that had to be killed because it hung counts as dead. So does a process that has lost its
    device.
    """
    deaths = dict(state.deaths)
    excluded = []
    for fault in faults:
        slot = _slot_of(state, fault)
        died = fault.kind in (FaultKind.DIED, FaultKind.DEVICE) or (
            fault.kind is FaultKind.HUNG and fault.status is not None
        )
        if slot is None or not died or is_excused(state, fault):
            continue
        deaths[slot] = deaths.get(slot, 0) + 1
        if deaths[slot] >= state.config.max_deaths_per_slot and slot not in state.excluded:
            excluded.append(slot)
    state = replace(state, deaths=deaths, records=state.records.with_faulty(excluded))
    return state, tuple(sorted(set(excluded)))


def _slot_of(state: JobState, fault: Fault) -> Slot | None:
    """Return the slot in which the fault happened, if it is known."""
    known, plan = state.unranked.get(fault.worker), state.plan
    if known is not None or plan is None:
        return known.slot if known else None
    current = fault.generation == plan.generation
    rank = fault.rank if current else plan.rank_of(fault.worker)
    return None if rank is None else plan.members[rank].slot
