"""The rules by which a node obeys a request to stop, and ends when no leader decides this."""

import math

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    INSIDE,
    Outcome,
    Status,
    stop_reason,
)
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    Result,
)
from resilient_run.core.decisions.cluster.node_state import (
    NodeConfig,
    NodeState,
    StopRequest,
)
from resilient_run.core.decisions.cluster.rules import node_fence, node_rules

SAME_SIGNAL_S = 0.5
"""A signal that arrives twice within this time counts once."""
ALL_SIGNALLED_S = 2.0
"""A scheduler that has sent SIGTERM to a worker reaches the agent within this time."""
HOLD_SHARE = 1 / 6
"""The share of the grace period for which a node waits for a signal to the other nodes, before it
leaves without telling its script."""
SIGINT, SIGTERM = 2, 15


def on_signalled(state: NodeState, event: nm.Signalled, now_s: float) -> Result:
    """Stop after the step in progress; after a second signal, stop at once."""
    if state.stop.signalled_s is not None and now_s - state.stop.signalled_s < SAME_SIGNAL_S:
        return state, [], "the same signal again"
    again = state.stop.signalled_s is not None
    state = state.with_stop(signalled_s=now_s)
    # The last checkpoint must be written and uploaded within the grace period, too. This may still
    # be in progress after the end of the job.
    limit = nm.LimitCheckpoints(0.0 if again else state.config.grace_s)
    if state.closed:
        return state, [limit], ""
    asked = StopRequest(now_s, event.signum, stop_reason(event.signum))
    notified = None if again else _notify_script(state, asked, may_hold=True)
    state, effects, reason = notified or leave(state, asked, at_once=again)
    return state, [limit, *effects], reason


def on_worker_signalled(state: NodeState, event: nm.WorkerSignalled, now_s: float) -> Result:
    """Wait whether the agent gets SIGTERM, too. Only then is the signal a request to stop."""
    kills_s = {event.worker: now_s + ALL_SIGNALLED_S, **state.stop.kills_s}
    return state.with_stop(kills_s=kills_s), [], ""


def kill_signalled_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
    """End the workers that have got SIGTERM without their agent. The job recovers as after any
    other death. A node that stops still needs their state."""
    due = [worker for worker, at_s in state.stop.kills_s.items() if at_s <= now_s]
    if not due:
        return None
    state = state.with_stop(kills_s={w: s for w, s in state.stop.kills_s.items() if w not in due})
    if state.stop.asked is not None or state.stop.notice is not None:
        return state, [], ""
    return state, [nm.EndSignalled(worker) for worker in due], "SIGTERM has reached only a worker"


def on_preempted(state: NodeState, event: nm.Preempted, now_s: float) -> Result:
    """Stop as after SIGTERM, within the time of the notice. The signal with which the machine then
    shuts down still counts as the first one."""
    if state.stop.asked is not None or state.stop.notice is not None:
        return state, [], ""
    spent_s = state.config.grace_s - event.within_s
    reason = f"this node is preempted in {event.within_s:.0f} s"
    asked = StopRequest(now_s - spent_s, SIGTERM, reason, spent_s)
    notified = _notify_script(state, asked, may_hold=True)
    state, effects, _ = notified or leave(state, asked, at_once=False)
    return state, [nm.Say(reason), nm.LimitCheckpoints(event.within_s), *effects], reason


def asked_by_worker(state: NodeState, seen: ev.DrainRequested, now_s: float) -> Result:
    """Handle a signal with which a worker asks for a stop, or `job.stop()`, which stops the whole
    job."""
    asked = StopRequest(now_s, seen.signum, stop_reason(seen.signum))
    node = state.config.node if seen.signum else ""
    return _notify_script(state, asked) or (request_stop(state, asked, node), [], "")


def request_stop(
    state: NodeState, asked: StopRequest, node: str, *, at_once: bool = False
) -> NodeState:
    """Ask the leader to let this node go. With node="", the whole job stops. It also stops with
    the node that serves its rendezvous, because it could write no checkpoint later on."""
    node = "" if state.arrival.serves else node
    request = ev.DrainRequested(
        asked.signum, at_once, node, asked.spent_s, asked.extras, asked.cause
    )
    return node_rules.enqueue(
        state.with_stop(asked=state.stop.asked or asked, notice=None), request
    )


def on_script_handles(state: NodeState, event: nm.ScriptHandles, now_s: float) -> Result:
    signums = state.stop.script_signums.union(event.signums)
    return state.with_stop(script_signums=signums), [], ""


def _notify_script(
    state: NodeState, asked: StopRequest, *, may_hold: bool = False
) -> Result | None:
    """Hold the request back if the script reacts to its signal. The leader would end the
    generation, and the script could use no collective any more.

    Args:
        may_hold: the script has not got the signal itself. Its reaction would stop the whole job,
            so it hears of the signal only if the other nodes get one, too.
    """
    workers = tuple(node_rules.workers_inside(state))
    if asked.signum not in state.stop.script_signums or state.stop.asked is not None or not workers:
        return None
    if state.stop.notice is not None:  # a scheduler may send the signal to every process
        return (state, [], "") if may_hold else pass_on_signal(state)
    state = state.with_stop(notice=asked, is_held=True)
    if not state.config.has_peers:
        return pass_on_signal(state)
    state = node_rules.enqueue(state, ev.SignalHeld(state.config.node))
    if may_hold and asked.signum != SIGINT and not state.arrival.serves:
        return state, [], asked.reason
    return pass_on_signal(state)


def pass_on_signal(state: NodeState) -> Result:
    """Tell the script of the signal that this node has kept from it, if there is one."""
    notice = state.stop.notice
    if notice is None or not state.stop.is_held:
        return state, [], ""
    left_s = (state.config.grace_s - notice.spent_s) / 2
    text = f"{notice.reason}: the script has {left_s:g} s to return"
    order = nm.NotifyScript(tuple(node_rules.workers_inside(state)), notice.signum)
    return state.with_stop(is_held=False), [order, nm.Say(text)], text


def notice_due_s(state: NodeState, notice: StopRequest) -> float:
    """Return when the leader gets a request that was held back."""
    share = HOLD_SHARE if state.stop.is_held else 1 / 2
    return notice.at_s + notice.spent_s + share * (state.config.grace_s - notice.spent_s)


def has_reacted(state: NodeState, seen: ev.Event) -> bool:
    """Return whether the train function has ended on this node, without an exit code of its own."""
    if isinstance(seen, ev.WorkerFailed):
        return not seen.error.exit_code
    # A process that does not die stays in its old generation for ever.
    return (
        isinstance(seen, ev.WorkerFinished)
        and node_rules.generation_inside(state) != seen.generation
    )


def end_notice_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
    """Pass the request to stop on to the leader, because the script has had its time."""
    notice = state.stop.notice
    if notice is None or now_s < notice_due_s(state, notice):
        return None
    return leave(state, after_notice(state.config, notice, now_s), at_once=False)


def after_notice(config: NodeConfig, notice: StopRequest, now_s: float) -> StopRequest:
    """Return the request with the time that the script has taken. A node that was suspended comes
    here late, but the other nodes still get half of the grace period."""
    return notice._replace(spent_s=min(now_s - notice.at_s, (config.grace_s + notice.spent_s) / 2))


def leave(state: NodeState, asked: StopRequest, *, at_once: bool) -> Result:
    """Ask the leader to let this node go, or end it if it has nothing to wait for."""
    workers = state.inventory.workers
    if state.plans.published is None and not workers:
        before = nm.End("asked to stop before the start", Outcome.SIGNALLED, signum=asked.signum)
        return node_rules.end_agent(state, before)
    if not (workers or _has_unsaved_step(state)) or (at_once and state.config.has_peers):
        return _end_as_asked(state, asked)  # the other nodes continue
    return request_stop(state, asked, state.config.node, at_once=at_once), [], asked.reason


def _end_as_asked(state: NodeState, asked: StopRequest, addition: str = "") -> Result:
    """End this node without the leader, and so without a checkpoint."""
    outcome = Outcome.DRAINED if state.inventory.managed else Outcome.SIGNALLED
    if _has_unsaved_step(state):
        outcome = Outcome.NOT_SAVED
        addition += ": the latest step of this node is not written to disk"
        if state.inventory.durable_step is not None:
            addition += f", but step {state.inventory.durable_step} is there"
    return node_rules.end_agent(
        state, nm.End(asked.reason + addition, outcome, signum=asked.signum)
    )


def _has_unsaved_step(state: NodeState) -> bool:
    """Return whether this node may have a newer step than the checkpoint directory."""
    inventory = state.inventory
    steps: list[float] = [label.step for label in inventory.in_memory]
    for known in inventory.workers.values():
        steps += [label.step for label in known.state_copies]
        if known.status in INSIDE:  # a rank that trains has reported only its first step
            steps.append(math.inf if known.status is Status.RESTORED else known.step)
    return state.config.is_durable and max(steps, default=0) > (inventory.durable_step or 0)


def on_broke(state: NodeState, event: nm.Broke, now_s: float) -> Result:
    """End this node at once. If the job was stopping on request, this is no failure."""
    is_stopping = event.outcome in (Outcome.DRAINED, Outcome.NOT_SAVED, Outcome.SIGNALLED)
    failure = Outcome.NODE_LOST if state.config.has_peers else Outcome.UNRECOVERABLE
    outcome = event.outcome if is_stopping else failure
    if outcome is Outcome.DRAINED and not event.is_closed and _has_unsaved_step(state):
        outcome = Outcome.NOT_SAVED
    signum = state.stop.asked.signum if state.stop.asked is not None else None
    return node_rules.end_agent(state, nm.End(event.reason, outcome, event.cause, signum))


def stop_if_asked(state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
    """Obey a request to stop although no leader can be reached, or none answers.

    The state of this node is not written to disk. Without a lease, the other nodes may already have
    continued from an older step, perhaps with another number of ranks. They would write a different
    state for the same step, and a checkpoint could contain files of both. So the node waits for
    half of the grace period: if it gets a lease again, the leader can have the state written.
    """
    asked = state.stop.asked
    if asked is None:
        return None
    half_s, end_s, last_s = stop_times(state, asked)
    if now_s >= last_s:
        return _end_as_asked(state, asked, ", and no leader has answered")
    if now_s < half_s or state.lease.ends_s is None:
        return None
    if not node_rules.has_lost_lease(state, now_s) and not _is_unheard(state):
        return None
    is_over = now_s >= end_s
    workers = state.inventory.workers
    if not state.inventory.managed and workers and not is_over:
        # An unmodified script may want to clean up, so pass the signal on to it first.
        if state.stop.has_forwarded:
            return None
        signals: list[nm.NodeEffect] = [
            nm.CarryOut(ev.TerminateWorker(worker, asked.signum)) for worker in sorted(workers)
        ]
        return state.with_stop(has_forwarded=True), signals, asked.reason
    generation = node_rules.generation_inside(state)
    if generation is not None and not is_over:
        if state.fence.kill_s is not None:
            return None
        return node_fence.begin_fence(state, generation, asked.reason, now_s, end_s)
    return _end_as_asked(state, asked, ", and the rendezvous cannot be reached")


def stop_times(state: NodeState, asked: StopRequest) -> tuple[float, float, float]:
    """Return three times: when half of the remaining grace period is over, when this period ends,
    and by when a leader has killed all workers that were left."""
    end_s = asked.at_s + state.config.grace_s
    kill_s = state.footprint.end_s(state.config.kill_timeout_s)
    return (asked.at_s + asked.spent_s + end_s) / 2, end_s, end_s + 2 * kill_s


def _is_unheard(state: NodeState) -> bool:
    """Return whether the rendezvous has not taken this node's request to stop."""
    reports = state.outbox.reports
    return any(isinstance(r.event, ev.DrainRequested) and not r.stored for r in reports)
