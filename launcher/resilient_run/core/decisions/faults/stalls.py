"""Concludes from the reports of all nodes whether the job is certainly stuck.

A node repeats `WorkersStill` every 10 s while each of its ranks has been in one wait for at least
30 s (cluster/hang_detector.py). If the reports of 20 s name all ranks, their waits have overlapped
for 10 s. No rank was left that could have ended them. So a report needs no withdrawal, and a lost
report or a new leader only delays the conclusion.
"""

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.ranks import Ranks
from resilient_run.core.decisions.draft import DecisionDraft

VALID_S = 20.0


def note(draft: DecisionDraft, event: ev.WorkersStill) -> ev.WorkersHung | None:
    """Note a report. Return the hang if all ranks in the generation stand still."""
    return _note(draft, event, draft.inside())


def note_of_script(draft: DecisionDraft, event: ev.WorkersStill) -> ev.WorkersHung | None:
    """Note a report about an unmodified script, whose stopped ranks count as waiting.

    Somebody may have paused the whole script, as torchrun allows. So only a node with a rank that
    is not stopped leads to the conclusion.
    """
    hung = _note(draft, event, draft.state.roster.alive)
    stopped = tuple(worker for worker in event.waiting if worker in event.stopped)
    running = tuple(worker for worker in event.waiting if worker not in stopped)
    if hung is None or not running:
        return None
    return replace(hung, workers=stopped + running, stopped=stopped)


def _note(draft: DecisionDraft, event: ev.WorkersStill, ranks: Ranks) -> ev.WorkersHung | None:
    if not draft.state.is_current(event.generation):
        return None
    if draft.bits(event.debugged):
        note_debugger(draft)
    if not event.waiting:
        return None
    if draft.now_s >= draft.state.generation.waiting_until_s:
        draft.set_generation(waiting=0, waiting_until_s=draft.now_s + VALID_S)
    draft.set_generation(waiting=draft.state.generation.waiting | draft.bits(event.waiting))
    if ranks & ~draft.state.generation.waiting:
        return None
    text = f"every rank has been in one wait for {event.age_s:.0f} s"
    return ev.WorkersHung(event.generation, event.waiting, event.step, event.age_s, text)


def note_debugger(draft: DecisionDraft) -> None:
    """Note that a worker is in a debugger now."""
    draft.set_generation(debugged_until_s=draft.now_s + VALID_S)


def is_debugged(draft: DecisionDraft, within_s: float = 0.0) -> bool:
    """Return whether a worker is in a debugger, or was within that time, so that the job must wait
    for it. A job that was asked to stop does not."""
    state = draft.state
    return state.drain is None and draft.now_s < state.generation.debugged_until_s + within_s
