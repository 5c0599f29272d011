"""Requests to stop the job or one of its nodes, by a signal, a notice or `resilient drain`.

**A signal to some nodes is never worse than their loss.** They leave, and the others continue or
wait for replacements. Only a signal to all nodes, or Ctrl-C, stops the whole job, which then writes
its state to disk. A second request kills everything at once.

A scheduler that stops a job signals all nodes, and their requests come one after the other. So the
first ones look like single nodes that leave. No state is lost in this case, because a node leaves
in three steps:

1. The generation is paused, unless it has ended anyway. From now on, the node is *leaving*.
2. The next plan gives it no rank. If only its workers have a shard, they are donors. If this plan
   has to wait, they give their state to other workers at once (departures.py).
3. It is *released* when the job does not need its state any more. The leader also stays until the
   next generation has made a step, because the ranks meet at its store.

If the whole job stops before the third step, the node stays, and writes its part of the last step.
If no other copy and no checkpoint is left while the node is still there, it gets ranks for one more
generation, and then begins again with the first step (`KeepNodes` in recovery.py).

`resilient drain` never stops the job. Its request is refused if the job cannot continue without the
node. If a fault makes this so before the third step, the node stays. A command has only one answer,
even if a repeat of its request comes later, or reaches another leader.
"""

from collections.abc import Sequence, Set

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Phase, stop_signal_name
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.ending import end
from resilient_run.core.decisions.job.orders import (
    pause,
    pause_soon,
    terminate_all,
    wait_for_killed,
)
from resilient_run.core.decisions.job.script import stop_script
from resilient_run.core.decisions.members.membership import choose_members
from resilient_run.core.decisions.members.next_members import too_few
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.core.decisions.policy import (
    policies,
    tell,
)
from resilient_run.core.decisions.records import Departure
from resilient_run.core.decisions.state import Drain, Ending, JobState

MAX_ANSWERS = 100
SIGINT = 2


def handle_requests(draft: DecisionDraft, events: Sequence[ev.DrainRequested]) -> None:
    """Decide for each request whether one node leaves, or the whole job stops."""
    asked = set(draft.state.records.asked)
    staying, signalled = draft.state.nodes.keys() - asked, set[str]()
    for event in events:
        state, node = draft.state, event.node
        by_s = draft.now_s + state.config.grace_s - event.spent_s
        drain = Drain(event.signum, draft.now_s, by_s, event.reason)
        if state.records[node].commands:  # after a signal, the node cannot stay
            draft.mark([node], commands=())
        if node in state.nodes:
            draft.own("node_drains").setdefault(node, drain)
        staying.discard(node)
        if event.force:
            _kill_everything(draft, drain)
        elif node in asked or state.drain is not None:
            pass  # the node repeats its request, or the whole job is stopping already
        elif _can_do_without(state, event, staying):
            asked.add(node)
            signalled.add(node)
            by = stop_signal_name(event.signum)
            draft.why(event.reason or f"node {node} was asked to leave by {by}")
        elif _is_done_without(state, node, staying):
            asked.add(node)
            release(draft, [node])
            draft.why(f"node {node} was asked to leave; every rank has finished")
        else:
            _stop_job(draft, drain)
    draft.set(records=draft.state.records.at_least(asked, Departure.ASKED))
    if signalled and draft.state.drain is None:
        _begin_departure(draft, signalled, events[0].signum)


def _begin_departure(draft: DecisionDraft, nodes: Set[str], signum: int) -> None:
    """Keep these nodes out of the next plan. A generation that is under way pauses first."""
    state = draft.state
    if state.phase in (Phase.RUNNING, Phase.RESTORING):
        return
    take_ranks_away(draft, nodes)
    with_ranks = nodes & state.plan.nodes if state.plan is not None else set()
    if with_ranks and not state.managed and state.phase is Phase.FORMING:
        draft.set(num_free_restarts=state.num_free_restarts + 1)
        stop_script(draft, f"the script restarts without {describe_nodes(with_ranks)}", signum)


def take_ranks_away(draft: DecisionDraft, nodes: Set[str]) -> None:
    """Mark these nodes as leaving after a signal."""
    state = draft.state
    if nodes:
        draft.set(records=state.records.at_least(nodes, Departure.LEAVING))
        draft.set_recovery(signalled=state.recovery.signalled | nodes, saves_s=None)


def note_left(draft: DecisionDraft, node: str) -> None:
    """End the departure of a node that is gone. Only a loss without a notice counts against it."""
    records = draft.state.records
    if node in records.preempted:
        draft.set_recovery(signalled=draft.state.recovery.signalled | {node})
    num_losses = records[node].num_losses + (node not in records.preempted | records.released)
    draft.mark([node], departure=Departure.NONE, commands=(), num_losses=num_losses)


def note_held_signals(draft: DecisionDraft, events: Sequence[ev.SignalHeld]) -> None:
    draft.set(holding_nodes=draft.state.holding_nodes.union(event.node for event in events))


def notify_scripts(draft: DecisionDraft) -> None:
    """Let the scripts hear of a signal if all nodes have got one."""
    state = draft.state
    if state.holding_nodes and state.nodes.keys() <= state.holding_nodes | state.records.asked:
        draft.do(ev.NotifyScripts(tuple(sorted(state.holding_nodes))))
        draft.set(holding_nodes=frozenset())


def pause_for_signals(draft: DecisionDraft) -> bool:
    """Pause a running job if a grace period has begun, for the job or for a node with ranks. Return
    whether one has."""
    state = draft.state
    assert state.plan is not None
    if state.drain is not None:
        pause(draft, state.drain.reason, state.drain.pause_by_s)
        return True
    signalled = (state.records.asked & state.plan.nodes) - state.records.drained
    if known := signalled & state.node_drains.keys():
        by_s = min(state.node_drains[node].pause_by_s for node in known)
        pause(draft, begin_hand_over(draft), by_s)
    elif signalled:
        pause_soon(draft, begin_hand_over(draft))
    return bool(signalled)


def begin_hand_over(draft: DecisionDraft) -> str:
    """Mark the nodes with ranks as leaving that were asked to. Return the reason for a pause, or ""
    if there is no such node."""
    state = draft.state
    assert state.plan is not None
    if not (asked := sorted(state.records.asked & state.plan.nodes)):
        return ""
    draft.set(records=state.records.at_least(asked, Departure.LEAVING))
    return f"node {', '.join(asked)} hands over its ranks"


def handle_command(draft: DecisionDraft, event: ev.ReleaseRequested) -> None:
    """Let the node leave that `resilient drain` names, or answer why it stays."""
    state, name = draft.state, event.name
    if given := [answer for answer in state.answers if answer.command == event.command]:
        draft.do(given[0])
        return
    named = [node for policy in policies(state) for node in policy.nodes_named(state, name)]
    nodes = [name] if name in state.nodes else sorted(state.nodes.keys() & named)
    if not nodes:
        refusal = f"the job has no node {name}. It has {describe_nodes(state.nodes)}"
    elif len(nodes) > 1:
        refusal = f"{describe_nodes(nodes)} run on the machine {name}: name one of them"
    elif nodes[0] in state.records.released:
        refusal = ""
    elif nodes[0] in state.records.asked:
        waiting = state.records[nodes[0]].commands
        if waiting and event not in waiting:
            draft.mark(nodes, commands=(*waiting, event))
        return  # it gets its answer when the node is released
    elif why := _why_it_stays(state, nodes[0]):
        refusal = f"node {nodes[0]} stays, because {why}"
    else:
        draft.mark(nodes, departure=Departure.ASKED, commands=(event,))
        draft.why(f"node {nodes[0]} was asked to leave by resilient drain")
        return
    _answer(draft, (event,), refusal)


def _answer(draft: DecisionDraft, requests: tuple[ev.ReleaseRequested, ...], refusal: str) -> None:
    for request in requests:
        draft.do(answer := ev.AnswerRelease(request.name, request.asker, request.command, refusal))
        note_answer(draft, answer)


def note_answer(draft: DecisionDraft, answer: ev.AnswerRelease) -> None:
    """Keep an answer of this leader or of an older one. After a refusal, the node stays."""
    state, request = draft.state, ev.ReleaseRequested(answer.name, answer.asker, answer.command)
    if answer not in state.answers:
        draft.set(answers=(*state.answers, answer)[-MAX_ANSWERS:])
    if answer.refusal:
        nodes = state.records.where(lambda record: request in record.commands)
        draft.mark(nodes, departure=Departure.NONE, commands=())


def forget_unsent_releases(draft: DecisionDraft, reporting_nodes: set[str]) -> None:
    """Let a new leader decide again on the releases that were to follow the last plan.

    The plan is written first, so their order may be lost with the old leader. A node that reports
    to the new leader has read all older orders, and would have ended at its release.
    """
    state = draft.state
    drained = state.records.drained
    commands = {request.command for node in drained for request in state.records[node].commands}
    draft.set(answers=tuple(answer for answer in state.answers if answer.command not in commands))
    waiting = reporting_nodes & drained  # a signalled node ends by itself
    draft.set(records=state.records.at_most(waiting, Departure.LEAVING))


def _why_it_stays(state: JobState, node: str) -> str:
    """Say why the job cannot let this node go now, and what to do; "" if it can."""
    stop = "SIGTERM to its resilient-run stops the whole job"
    if node == state.serving_node:
        return f"it serves the rendezvous, which would end with it. {stop}"
    if state.drain is not None or state.outcome is not None:
        return "the job is ending"
    if state.plan is None or not state.managed:
        return "no train function runs, and the script would lose its steps in a restart"
    if state.phase is not Phase.RUNNING:
        return "the job does not train at the moment. Try again later"
    if node not in state.plan.nodes:
        return ""
    leaving = state.records.asked | {node}
    if state.plan.nodes <= leaving:
        return f"no other node trains. {stop}"
    after = replace(state, records=state.records.at_least(leaving, Departure.LEAVING))
    chosen = choose_members(after, adds_sources=False)
    shortage = too_few(after, chosen)
    if shortage and not too_few(after, chosen, chosen.coming):
        return "no standby node is ready yet. Try again later"
    return shortage and f"without it, {shortage}. Start a standby node first"


def keep_drained(draft: DecisionDraft, why: str = "the job has lost other nodes meanwhile") -> bool:
    """Let the nodes stay that only `resilient drain` has asked to leave. Call this before the job
    stops for lack of nodes, or when it ends. Return whether there are any."""
    state = draft.state
    nodes = state.records.drained - state.records.released
    for node in sorted(nodes):
        refusal = f"node {node} stays, because {why}"
        _answer(draft, state.records[node].commands, refusal)
        draft.why(refusal)
    return bool(nodes)


def _stop_job(draft: DecisionDraft, drain: Drain) -> None:
    """Begin to stop the whole job. From RESTORING to COLLECTING, transitions.py does the rest."""
    draft.set(drain=drain)
    draft.limit_wait()
    state, reason = draft.state, drain.reason
    if state.phase is Phase.FORMING and state.managed:
        end(draft, Outcome.DRAINED, reason)
    elif state.phase is Phase.FORMING:
        stop_script(draft, reason, drain.signum)
    elif state.phase is Phase.COLLECTING and state.outcome is Outcome.DONE:
        # The job has finished, and the last step is being written to disk. From now on, this may
        # only take as long as the grace period.
        end(draft, Outcome.DRAINED, reason)
    elif state.phase is Phase.CLOSED and state.deadline_s is None:
        # The training has finished, but not the script.
        draft.set_ending(outcome=Outcome.SIGNALLED, scripts_go_on=False)
        terminate_all(draft, drain.signum)


def _kill_everything(draft: DecisionDraft, drain: Drain) -> None:
    state = draft.state
    draft.set(drain=state.drain or drain)
    if state.outcome is None:
        draft.set(ending=Ending(Outcome.DRAINED if state.managed else Outcome.SIGNALLED))
    if state.phase is not Phase.CLOSED:
        tell(draft, news.CutShort("asked to stop twice"))
    draft.kill(draft.living(), "asked to stop twice")
    draft.enter(Phase.CLOSED)
    wait_for_killed(draft)
    draft.why("asked to stop twice: killing everything")


def _can_do_without(state: JobState, request: ev.DrainRequested, staying: Set[str]) -> bool:
    """Return whether only the node of this request leaves, because the job would survive its loss.

    Args:
        staying: the other nodes that were not asked to leave.
    """
    if request.node not in state.nodes or state.phase is Phase.CLOSED:
        return False
    if not (state.managed or state.config.max_restarts):
        return False
    if state.plan is not None and request.node not in state.plan.nodes:
        # A standby node has no rank, so the job does not need it. This holds even if the nodes that
        # train cannot be reached at the moment.
        return state.may_grow
    return bool(staying) and request.signum != SIGINT


def _is_done_without(state: JobState, node: str, staying: Set[str]) -> bool:
    """Return whether the training is over and scripts still run on other nodes. These must not be
    stopped."""
    is_done = state.phase is Phase.CLOSED and state.outcome is Outcome.DONE
    return is_done and node in state.nodes and bool(staying)


def release_asked(draft: DecisionDraft) -> None:
    """Release the nodes that were asked to leave, and that the job does not need any more."""
    state = draft.state
    if state.phase is Phase.CLOSED and state.records.drained - state.records.released:
        keep_drained(draft, "the job is ending")
    elif state.phase is not Phase.CLOSED:
        asked = sorted(state.records.asked - state.records.released)
        release(draft, [node for node in asked if not _is_needed(state, node)])


def _is_needed(state: JobState, node: str) -> bool:
    """Return whether the node has a rank, or a copy of the state that the ranks may lack."""
    if (plan := state.plan) is None:
        return state.may_hold(node)
    if node in plan.nodes:
        return True
    # The ranks meet at its store, and some of their groups connect only in the first step.
    is_starting = state.phase in (Phase.RESTORING, Phase.RUNNING) and not state.generation.stepped
    if is_starting and node == state.store_node:
        return True
    if state.phase is Phase.RUNNING:
        return False
    if state.phase is Phase.RESTORING:
        return any(worker.node == node for worker, _ in plan.donors)
    return state.may_hold(node)


def release(draft: DecisionDraft, nodes: list[str]) -> None:
    """Let these nodes end."""
    state = draft.state
    for node in nodes:
        requests = state.records[node].commands
        _answer(draft, requests, "")  # first, because the asker may be this node
        draft.do(ev.Release(node, "asked to leave", bool(requests)))
    draft.set(records=draft.state.records.at_least(nodes, Departure.RELEASED))
