"""The decisions of the leader: who is in the next generation, and what must be done to start it.

Theory of operation
-------------------

A job is a sequence of *generations*. Within a generation, the ranks and their process groups stay
the same. A fault ends the generation, but the surviving processes keep the training state in their
memory. The coordinator then publishes a *plan* for the next generation. The plan says which worker
has which rank, from which step the training continues, and which ranks have the state of this step.

Everything is one pure function, `step(state, event, now_s) -> Decision`. The agent feeds it with
events and carries out the effects that it returns. `TABLE` names the handler of each event in each
phase (handlers/). A handler records what the event says, and reacts if the reaction depends on this
event alone. Some decisions depend on all ranks: whether every rank has reported, whether every dead
rank has a replacement, or whether a time limit has passed. These decisions are in transitions.py,
and are made after every event.

A decision takes time for every node, because it copies the tables that it changes, and looks at
sets of all ranks. So thousands of reports must not be thousands of decisions. Equal reports of
ranks come as one event (`events.Alike`). Most other reports of many nodes are *notes*: their
handlers only record a fact (`is_note`). If another event follows at once, `note` records all of
them in one draft, and leaves the transitions to that event.

The extensions take part through their *policies* (policy.py). These are pure, too. They handle
their own events, keep their own state, and are asked at fixed points of a decision.

The job has at most one *wait* at a time: a value with a name and a time limit (`model.Wait`). When
this limit has passed, the agent feeds `TimePassed`. There is no other timer.

    FORMING ──► RESTORING ──► RUNNING ──► CLOSED
                 ▲     │         │
                 │     └──► STOPPING ◄┘
                 └─ COLLECTING ◄┘

FORMING: The job waits for its nodes, and starts a worker in each slot. The first generation begins
when the workers have reached the train function. An unmodified script has no train function, so it
runs in this phase, and all its processes are restarted after a fault (script.py).

RESTORING: The ranks create their process groups. Ranks that lack the state receive it from other
ranks, or read a checkpoint. A fault in this phase leads to STOPPING, like a fault in the training.

RUNNING: The ranks train, and need no decision for a step. The phase ends with a fault, with a
planned change such as a scale-up or a drain, or when the train function has returned on every rank.

STOPPING: The generation is aborted. Each rank leaves the train function, and reports which copies
of the state it has. A rank that does not leave in time is killed. Then verdict.py chooses the root
cause, and decides whether the job continues.

COLLECTING: The coordinator waits for replacements, and chooses the next members and the resume
point (recovery.py). If the job ends instead, a policy may first save the newest step
(ending.py).

CLOSED: The outcome is decided. The job waits for its processes to end, and kills the late ones.

The decisions keep the following promises, and the simulator checks their consequences
(tests/simulation/checks). invariants.py checks the state itself after every event.

1. A decision depends only on the arguments of `step`. So the journal is enough to repeat all
   decisions of a real job.
2. No plan is published while the last generation may still train on unreachable nodes. Two
   generations would otherwise write different states for the same step.
3. The root cause is chosen only when every rank has reported or is dead. With half of the reports,
   a broken connection would look like the cause of the death that broke it.
4. The resume point is the newest step of which every shard is available. Ranks and nodes report
   only copies of steps that all ranks have finished.
5. If an unreachable node may have a newer step, the job waits for it for a limited time. A short
   network fault would otherwise lose committed steps.
6. A plan discards all copies of steps after its resume point. A rank that used such a copy later
   would have other parameters than its replicas.
7. An excluded slot gets no rank, but its state and the memory of its node still count
   (members/donors.py).
8. Every wait in a recovery has a time limit, so a stuck process cannot block the job. Only a
   debugger can.
9. A job that makes no progress ends. The coordinator counts repeated errors, crashes and hangs, the
   deaths in each slot, and the generations without progress. A fault that a policy excuses counts
   for none of these, so this policy must set a limit of its own.
10. No plan has fewer ranks than the user allows (`JobState.min_world_size`). After `SizeFixed`,
    no plan has another size or another mesh.
11. A job that has never had a checkpoint begins again at step 0. If it has had one, even a damaged
    one, it ends instead. The only exception is a wrong state or the loss of a rank's record, if its
    checkpoints were only in memory and no usable one is left.

Each policy states its further promises at the top of its module.
"""

from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Any

from resilient.core.protocol import events as ev
from resilient.core.protocol.events import Event
from resilient.core.protocol.model import (
    Config,
    Phase,
    WaitKind,
)
from resilient.core.protocol.ranks import (
    from_ranks,
    iterate,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job import invariants, late_workers
from resilient_run.core.decisions.job.handlers.failures import (
    on_exited,
    on_exited_closed,
    on_exited_forming,
    on_failed,
    on_interrupted,
    on_out_stopping,
)
from resilient_run.core.decisions.job.handlers.hung import (
    on_hung,
    on_hung_closed,
    on_hung_forming,
    on_hung_stopping,
    on_returned_early,
    on_stacks_read,
    on_still,
    on_still_forming,
)
from resilient_run.core.decisions.job.handlers.nodes import (
    on_delayed,
    on_in_memory,
    on_joined_closed,
    on_node_joined,
    on_node_left,
    on_pace,
    on_room_for_spares,
    on_state_kept,
    on_store_opened,
)
from resilient_run.core.decisions.job.handlers.progress import (
    on_finished,
    on_joined,
    on_left_closed,
    on_ready,
    on_restored,
    on_size_fixed,
    on_stepped,
)
from resilient_run.core.decisions.job.stop_requests import (
    handle_command,
    handle_requests,
    note_held_signals,
    notify_scripts,
    release_asked,
)
from resilient_run.core.decisions.job.transitions import advance
from resilient_run.core.decisions.policy import (
    AtOnce,
    Handler,
    installed_policies,
    tell,
)
from resilient_run.core.decisions.state import (
    Decision,
    JobState,
)

_FACTS = (
    ev.WorkerReady,
    ev.CheckpointsInMemory,
    ev.StacksRead,
    ev.PaceMeasured,
    ev.Warned,
    ev.SignalHeld,
)
_OUT = (ev.WorkerFailed, ev.WorkerExited)


def initial(config: Config) -> JobState:
    """Return the state of a new job.

    Raises:
        ConfigError: an option is out of range, or the timeouts are not in order.
    """
    config.check()
    return JobState(config)


def step(state: JobState, event: Event, now_s: float) -> Decision:
    """Return the new state and the effects of an event.

    Args:
        now_s: the monotonic clock of the caller, which never goes back.

    Returns:
        The effects in their order: AnnouncePlan comes before the start of its workers, and
        DumpStacks before the abort. After Finish, nothing more is decided.
    """
    if state.finished:
        return Decision(state, reason="the job has ended")
    draft = DecisionDraft(state, now_s)
    _handler_of(state, event)(draft, event)
    advance(draft)
    release_asked(draft)
    notify_scripts(draft)
    return _conclude(draft, state, event, has_more=False)


def facts(config: Config) -> tuple[type[Event], ...]:
    """Return the events that all nodes may report at once, and that are notes in every phase."""
    return _FACTS + installed_policies(config).facts


def is_note(state: JobState, event: Event, now_s: float) -> bool:
    """Return whether the handler of this event only records a fact, and leaves the phase as it is.

    The first fault and the first request to stop are no notes, because they end the generation.
    """
    if isinstance(event, facts(state.config)):
        return True
    if state.deadline_s is not None and now_s >= state.deadline_s:
        return False
    match event:
        case ev.NodeJoined():
            return state.plan is None
        case ev.WorkerFailed(error=error):
            is_news = error.rereading is not None and error.rereading.way > state.rereading_way
            return state.phase is Phase.STOPPING and not is_news  # people get a line about it
        case ev.WorkerExited():
            return state.phase in (Phase.STOPPING, Phase.CLOSED)
        case ev.DrainRequested(force=False, extras=()):
            is_pausing = state.phase is Phase.RUNNING and bool(state.generation.pause_reason)
            return is_pausing or state.phase is Phase.STOPPING or state.drain is not None
    handling = installed_policies(state.config).events.get(type(event))
    return bool(handling and handling.is_note and handling.is_note(state, event))


def first_notes(state: JobState, events: Iterable[Event], now_s: float) -> list[Event]:
    """Return the longest beginning of these events that `note` may take.

    It has only notes. It ends before the report of the last rank for which STOPPING waits, because
    a transition is due after this report.
    """
    notes = list(takewhile(lambda event: is_note(state, event, now_s), events))
    awaited = state.roster.inside | state.roster.killed
    if state.phase is not Phase.STOPPING or not awaited:
        return notes
    index_of: dict[int, int] = {}
    for index, event in enumerate(notes):
        rank = state.rank_of(event.worker) if isinstance(event, _OUT) else None
        if rank is not None:
            index_of.setdefault(rank, index)
    if awaited & ~from_ranks(index_of):
        return notes
    return notes[: max(index_of[rank] for rank in iterate(awaited))]


def note(state: JobState, events: Sequence[Event], now_s: float) -> list[Decision]:
    """Record the result of `first_notes`. The caller must call `step` with another event next.

    Returns:
        A decision for each event, so that the journal has each of them. All have the state after
        the last event. The first one has all effects, faults and reasons.
    """
    if state.finished:
        return [Decision(state, reason="the job has ended", has_more=True)] * len(events)
    draft = DecisionDraft(state, now_s)
    gathered: dict[AtOnce, list[Event]] = {}
    for event in events:
        handler = _handler_of(state, event)
        if isinstance(handler, AtOnce):
            gathered.setdefault(handler, []).append(event)
        else:
            handler(draft, event)
    for handler, own_events in gathered.items():
        handler.handle_all(draft, own_events)
    first = _conclude(draft, state, events[0], has_more=True)
    further = Decision(first.state, wake_s=first.wake_s, reason="noted", has_more=True)
    return [first, *[further] * (len(events) - 1)]


def _conclude(draft: DecisionDraft, before: JobState, event: Event, *, has_more: bool) -> Decision:
    """Check the draft, and return its decision."""
    tell(draft, news.Decided(before, event))
    after = draft.state
    invariants.check(before, after, draft.now_s, is_settled=not has_more)
    saves_s = after.recovery.saves_s if after.waits_for(WaitKind.NODES) else None
    times_s = [after.deadline_s, *(at_s for at_s in saves_s or () if at_s > draft.now_s)]
    return Decision(
        after,
        tuple(draft.effects),
        min((at_s for at_s in times_s if at_s is not None), default=None),
        "; ".join(draft.reasons) or "noted",
        tuple(draft.noted),
        after.root_cause if after.root_cause is not before.root_cause else None,
        after.wait if after.wait != before.wait else None,
        has_more,
    )


def _handler_of(state: JobState, event: Event) -> Handler:
    """Return the handler of an event in the phase of the job."""
    if (row := TABLE.get(type(event))) is not None:
        return row[state.phase]
    handling = installed_policies(state.config).events.get(type(event))
    return handling.handler if handling and state.phase in handling.phases else _ignore


def _ignore(draft: DecisionDraft, event: Event) -> None:
    """Do nothing, because the event has no consequence in this phase."""


def _alike(draft: DecisionDraft, event: ev.Alike) -> None:
    """Handle an event of many ranks with the handler for one rank."""
    TABLE[type(event.event)][draft.state.phase](draft, event)


# ---------------------------------------------------------------- the table

_ORDER = tuple(Phase)  # forming, running, stopping, collecting, restoring, closed


def _row(*handlers: Handler) -> dict[Phase, Handler]:
    assert len(handlers) == len(_ORDER)
    return dict(zip(_ORDER, handlers, strict=True))


def _always(handler: Handler) -> dict[Phase, Handler]:
    return _row(*[handler] * len(_ORDER))


_no: Handler = _ignore

# fmt: off
TABLE: dict[type[Any], dict[Phase, Handler]] = {
    # Each row has the phases in the order of `Phase`: forming, running and stopping in its first
    # line, and collecting, restoring and closed in its second one.
    ev.NodeJoined: _row(
        on_node_joined,           on_node_joined,           on_node_joined,
        on_node_joined,           on_node_joined,           on_joined_closed),
    ev.NodeLeft: _always(on_node_left),
    ev.StoreOpened: _always(on_store_opened),
    ev.WorkerReady: _row(
        on_ready,                 on_ready,                 on_ready,
        on_ready,                 on_ready,                 _no),
    ev.WorkerJoined: _row(
        _no,                      _no,                      _no,
        _no,                      on_joined,                _no),
    ev.WorkerRestored: _row(
        _no,                      _no,                      _no,
        _no,                      on_restored,              _no),
    ev.WorkerStepped: _row(
        _no,                      on_stepped,               on_stepped,
        on_stepped,               on_stepped,               _no),
    ev.SizeFixed: _row(
        _no,                      on_size_fixed,            on_size_fixed,
        on_size_fixed,            on_size_fixed,            _no),
    ev.ReturnedEarly: _row(
        _no,                      on_returned_early,        _no,
        _no,                      on_returned_early,        _no),
    ev.WorkerFinished: _row(
        on_finished,              on_finished,              on_finished,
        on_finished,              on_finished,              on_left_closed),
    ev.WorkerInterrupted: _row(
        on_interrupted,           on_interrupted,           on_interrupted,
        on_interrupted,           on_interrupted,           on_left_closed),
    ev.WorkerFailed: _row(
        on_failed,                on_failed,                on_out_stopping,
        on_failed,                on_failed,                on_left_closed),
    ev.WorkerExited: _row(
        on_exited_forming,        on_exited,                on_out_stopping,
        on_exited,                on_exited,                on_exited_closed),
    ev.WorkersHung: _row(
        on_hung_forming,          on_hung,                  on_hung_stopping,
        _no,                      on_hung,                  on_hung_closed),
    ev.WorkersStill: _row(
        on_still_forming,         on_still,                 on_still,
        late_workers.note_still,  on_still,                 _no),
    ev.CheckpointsInMemory: _always(on_in_memory),
    ev.StacksRead: _always(on_stacks_read),
    ev.NodesSilent: _always(_no),
    ev.PaceMeasured: _always(on_pace),
    ev.RoomForSpares: _always(on_room_for_spares),
    ev.Warned: _always(_no),
    ev.ScriptStepped: _always(_no),
    ev.DrainRequested: _always(AtOnce(handle_requests)),
    ev.SignalHeld: _always(AtOnce(note_held_signals)),
    ev.StateKept: _always(on_state_kept),
    ev.ReleaseRequested: _always(handle_command),
    ev.OrdersDelayed: _always(on_delayed),
    ev.TimePassed: _always(_no),
    ev.Alike: _always(_alike),
}
# fmt: on
