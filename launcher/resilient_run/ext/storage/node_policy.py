"""The decisions of a node about checkpoints on disk: which step is there, and when a worker that
writes the last checkpoint is given up."""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import (
    Worker,
)
from resilient.core.protocol.storage import Persist, Persisted, StorageInfo
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    Handler,
    NodePolicy,
    Result,
)
from resilient_run.core.decisions.cluster.node_state import (
    NodeState,
)
from resilient_run.core.decisions.cluster.rules import node_rules

PROBE_S, NUM_FROZEN_PROBES = 0.1, 50
"""A worker that writes the last checkpoint is probed at this interval. It is killed if more probes
in a row than this number have found it stopped."""


class WritersProbed(nm.PolicyEvent, frozen=True):
    """The answer to ProbeWriters: the workers that a signal has stopped."""

    stopped: tuple[Worker, ...]


class ProbeWriters(nm.PolicyEffect, frozen=True):
    """Find out which of these workers a signal has stopped, and answer with WritersProbed."""

    workers: tuple[Worker, ...]


class Writing(NamedTuple):
    """An order to write a checkpoint that a worker has not answered.

    Attributes:
        num_stopped: how many probes in a row have found the worker stopped.
    """

    attempt: int
    num_stopped: int = 0


class WatchedWriters(Extra[NodeState], frozen=True):
    """The workers that write the last checkpoint, if others could do so instead.

    Attributes:
        probe_s: when to probe them next.
    """

    writers: Mapping[Worker, Writing] = {}
    probe_s: float = 0.0


def _writers_probed(state: NodeState, event: WritersProbed, now_s: float) -> Result:
    """Kill writers that stay stopped, so that another worker can write the checkpoint.

    The rule counts probes instead of seconds, because the agent may have been stopped together with
    its workers.
    """
    writers, effects = {}, list[nm.NodeEffect]()
    for worker, (attempt, num_stopped) in WatchedWriters.of(state).writers.items():
        num_stopped = num_stopped + 1 if worker in event.stopped else 0
        if num_stopped > NUM_FROZEN_PROBES:
            effects.append(nm.CarryOut(ev.KillWorker(worker, "is stopped while it writes")))
        else:
            writers[worker] = Writing(attempt, num_stopped)
    return WatchedWriters.update(state, writers=writers), effects, ""


def _note_written(state: NodeState, event: ev.Event) -> NodeState:
    """Stop watching a writer that has answered, has ended, or has joined a generation."""
    if not isinstance(event, (Persisted, ev.WorkerExited, ev.WorkerJoined)):
        return state
    writers = dict(WatchedWriters.of(state).writers)
    writing = writers.pop(event.worker, None)
    if writing is None or (isinstance(event, Persisted) and event.attempt != writing.attempt):
        return state
    return WatchedWriters.update(state, writers=writers)


class DiskPolicy(NodePolicy):
    """Follows the newest step on disk, and watches the workers that write one."""

    events: ClassVar[Mapping[type[Any], Handler]] = {WritersProbed: _writers_probed}

    def note_seen(self, state: NodeState, event: ev.Event) -> NodeState:
        if (
            isinstance(event, ev.WorkerFailed)
            and (checkpoint := StorageInfo.of(event.error).checkpoint) is not None
        ):
            state = node_rules.doubt_durable(state, checkpoint.step)
        elif isinstance(event, Persisted):
            state = node_rules.with_durable_step(state, event.step)
        return _note_written(state, event)

    def note_order(self, state: NodeState, effect: ev.Effect, now_s: float) -> NodeState:
        if not isinstance(effect, Persist) or effect.worker not in state.inventory.workers:
            return state
        plan = state.plans.published
        has_other_writers = plan is not None and plan.world_size > 1
        if not (has_other_writers and state.config.detects_hangs):
            return state
        writers = dict(WatchedWriters.of(state).writers)
        _, num_stopped = writers.get(effect.worker, Writing(0))  # a new leader asks again
        writers[effect.worker] = Writing(effect.attempt, num_stopped)
        return WatchedWriters(writers, probe_s=now_s + PROBE_S).into(state)

    def after_event(self, state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
        """Probe the writers if this is due."""
        watched = WatchedWriters.of(state)
        if not watched.writers or now_s < watched.probe_s:
            return None
        state = WatchedWriters.update(state, probe_s=now_s + PROBE_S)
        return state, [ProbeWriters(tuple(watched.writers))], ""

    def wake_times_s(self, state: NodeState) -> Sequence[float]:
        watched = WatchedWriters.of(state)
        return [watched.probe_s] if watched.writers else []
