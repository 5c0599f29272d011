"""The invariants of the coordinator's state, which `coordinator.step` checks after every event.

A job that continued after one of them is broken would hang, or train with the wrong ranks. So the
checks run in real jobs too. They use only sets of ranks, which keeps them fast in a large world.
"""

from resilient.core.protocol.model import Phase, WaitKind
from resilient.core.protocol.ranks import full
from resilient_run.core.decisions.policy import (
    policies,
)
from resilient_run.core.decisions.roster import Roster
from resilient_run.core.decisions.state import JobState

_FOR_PLAN = {
    WaitKind.NODES,
    WaitKind.NEWER_STEP,
    WaitKind.ORPHANS,
    WaitKind.WORKERS,
    WaitKind.READERS,
    WaitKind.RETURNED,
    WaitKind.SCAN,
    WaitKind.STORE,
}
WAITS: dict[Phase, set[str | None]] = {
    Phase.FORMING: {None, WaitKind.LAST_CALL, WaitKind.SCALE_UP, *_FOR_PLAN},
    Phase.RESTORING: {WaitKind.RESTORE},
    Phase.RUNNING: {
        None,
        WaitKind.SCALE_UP,
        WaitKind.PAUSE,
    },
    Phase.STOPPING: {
        WaitKind.SAME_FAULT,
        WaitKind.LEAVE,
        WaitKind.LAST_SOURCE,
        WaitKind.EXIT,
        WaitKind.KILL,
    },
    Phase.COLLECTING: {WaitKind.LAST_WRITE, WaitKind.HAND_OVER, *_FOR_PLAN},
    Phase.CLOSED: {WaitKind.EXIT, WaitKind.KILL, WaitKind.ORPHANS},
}
"""The waits that each phase may have, besides those of the policies."""


def check(before: JobState, state: JobState, now_s: float, *, is_settled: bool = True) -> None:
    """Raise AssertionError if the step from `before` to `state` has broken an invariant.

    Args:
        is_settled: the step has taken its transitions, so no time limit may be left that is over.
    """
    assert state.committed_step >= before.committed_step, "a committed step was forgotten"
    assert state.committed_step >= (state.durable_step or 0), "an uncommitted step is on disk"
    assert state.next_number >= before.next_number, "a number of a worker would be used twice"
    if before.plan is not None and state.plan is not None:
        assert state.plan.generation >= before.plan.generation, "the generation went back"
    _check_roster(state.roster, state.plan.world_size if state.plan else 0)
    if state.phase is Phase.COLLECTING:
        assert not state.roster.inside & ~state.roster.killed, "a rank has not reported yet"
    is_ending = state.phase is Phase.CLOSED or state.waits_for(WaitKind.LAST_WRITE)
    assert is_ending == (state.ending is not None), "the phase and the outcome disagree"
    if is_settled and not state.finished:
        _check_wait(before, state, now_s)


def _check_roster(roster: Roster, world_size: int) -> None:
    # The sum of sets equals their union only if no two of them share a rank.
    alive, waiting = roster.alive, roster.ready + roster.finished
    inside = roster.entered + roster.joined + roster.restored
    assert roster.starting + waiting + inside == alive, "a rank has two statuses"
    assert not alive & ~full(world_size), "a rank is not in the plan"
    assert not roster.killed & ~alive, "a rank without a process is waited for"
    assert not roster.lost & alive, "a rank lives on a lost node"


def _check_wait(before: JobState, state: JobState, now_s: float) -> None:
    kind = None if state.wait is None else state.wait.kind
    if kind not in WAITS[state.phase]:
        of_policies = (policy.waits.get(state.phase, ()) for policy in policies(state))
        assert any(kind in kinds for kinds in of_policies), f"{kind} is no wait of {state.phase}"
    if state.deadline_s is not None:
        is_new = state.deadline_s != before.deadline_s
        assert is_new or state.deadline_s > now_s, f"the time limit of {kind} had no effect"
    else:
        assert state.phase not in (Phase.STOPPING, Phase.COLLECTING), f"{kind} has no time limit"
