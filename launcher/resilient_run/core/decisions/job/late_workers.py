"""How long the job waits for workers that are still in their preamble.

**A preamble is not ended sooner than torch would end it,** unless a signal has stopped its process
or the user has set a limit. Under torchrun, the other ranks would wait for the timeout of their
process group. The job waits this long, and at least for the default of torch.

The script may name a longer timeout in its train function, which has not run at the start of the
job. So without a limit of the user, the start gives up late workers only if standby nodes can take
their ranks. A worker in a debugger is never late.
"""

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import TORCH_TIMEOUT_S, Phase, Status, WaitKind, Worker
from resilient.core.protocol.ranks import describe
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import stalls
from resilient_run.core.decisions.job.orders import kill_late
from resilient_run.core.decisions.members.standby import usable_nodes
from resilient_run.core.decisions.state import JobState

STOPPED = "stopped before it reached the train function"


def worker_timeout_s(state: JobState) -> float:
    """Return how long the job waits for new workers. If it needs every rank, they get as much time
    as at its start."""
    config = state.config
    assert state.plan is not None
    start_s = config.start_timeout_s or max(state.script_timeout_s, TORCH_TIMEOUT_S)
    if state.phase is Phase.FORMING:
        return start_s
    is_single = state.plan.first_world_size == 1 and not state.may_grow
    if is_single or state.is_provisional or state.min_world_size >= max(state.plan.world_size, 2):
        return max(start_s, config.rendezvous_timeout_s)
    return config.rendezvous_timeout_s


def with_slots(draft: DecisionDraft) -> list[Worker]:
    """Return the workers in their preamble, except for the spares."""
    unranked = draft.state.unranked
    return [w for w in draft.living(Status.STARTING) if w not in unranked or unranked[w].slot]


def extend_wait(draft: DecisionDraft) -> None:
    """Move the time limit for the workers if it has passed, and the job must not give them up."""
    state, wait = draft.state, draft.state.wait
    if wait is None or wait.kind != WaitKind.WORKERS or not draft.expired:
        return
    timeout_s = worker_timeout_s(state)
    if stalls.is_debugged(draft, within_s=timeout_s):  # it gets the whole time after the debugger
        draft.set(wait=replace(wait, until_s=state.generation.debugged_until_s + timeout_s))
        draft.why("a worker is in a debugger")
    elif _has_no_limit(draft):
        draft.set(wait=replace(wait, until_s=draft.now_s + timeout_s))
        draft.why("no standby node can take the ranks of the late workers")


def _has_no_limit(draft: DecisionDraft) -> bool:
    """Return whether the job starts without a limit of the user, and needs its late nodes."""
    state = draft.state
    assert state.plan is not None
    if state.phase is not Phase.FORMING or state.config.start_timeout_s is not None:
        return False
    late = {worker.node for worker in with_slots(draft)}
    unfit = late | state.plan.nodes | {slot.node for slot in state.excluded}
    return len(late) > len(set(usable_nodes(state)) - unfit)


def note_still(draft: DecisionDraft, event: ev.WorkersStill) -> None:
    """Spare the workers that are in a debugger, and replace those that are stopped.

    A debugger also counts before the job waits for workers, because the time limit of that wait
    can pass before the node repeats its report.
    """
    starting = set(draft.living(Status.STARTING))
    if starting.intersection(event.debugged):
        stalls.note_debugger(draft)
    stopped = starting.intersection(event.stopped)
    if stopped and draft.state.waits_for(WaitKind.WORKERS):
        counted = stopped.intersection(with_slots(draft))
        kill_late(draft, sorted(counted), STOPPED)
        draft.kill(sorted(stopped - counted), STOPPED)


def in_words(state: JobState) -> str:
    """Complete the sentence "still waiting for ..." about the workers."""
    starting = state.roster.starting & ~state.roster.killed
    text = f"{describe(starting) if starting else 'new workers'} to reach the train function"
    if state.config.start_timeout_s is None and state.phase is Phase.FORMING:
        text += ". This wait may last for ever, unless --start-timeout sets a limit"
    return text
