"""Runs `leader.step` while this node is the leader, for one term.

Each term has its own watch of the rendezvous, which begins with everything that is there. The
changes become events for `leader.step`. Its effects become records, which are written one after the
other. Every decision goes into the journal.

Changes that arrive together are handled together. So the same report of a thousand ranks becomes a
single event.

A decision about thousands of nodes can take seconds. So a large job decides in a thread, while the
event loop renews the lease and answers pings. The events that come meanwhile wait in their order.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Config
from resilient.errors import (
    ConfigError,
    RendezvousClosed,
    RendezvousError,
    RendezvousTimeout,
    StaleGeneration,
)
from resilient_run.core.agent.stores import Stores
from resilient_run.core.decisions.cluster import leader
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster.analysis import Analysis
from resilient_run.core.decisions.cluster.contacts import Contacts
from resilient_run.core.decisions.job import failover
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.rendezvous import Lease, LeaseLost, NotLeader, StoreLost

if TYPE_CHECKING:
    from resilient_run.core.rendezvous.interface import Rendezvous

OnDecision = Callable[[JobState, ev.Event, Decision, float], None]
OnTakeOver = Callable[[JobState, failover.FailoverInputs, float], None]

MAX_NODES_IN_LOOP = 64
"""Up to this number of nodes, a decision is so short that a thread would only delay it."""
MAX_CHANGES_AT_ONCE = 2000
"""A watch that is behind never waits. After so many changes, pings and renewals get their turn."""


class Leading:
    """Leadership of this node, for one term.

    Args:
        analyses: see `leader.initial`.
        on_decision: takes each decision of the coordinator: the state before, the event, the
            decision and the time.
        took_over: takes the first state of the coordinator, the information from which it was made,
            and the time.
        carry_out: takes the effects that belong to a service of the agent.
        changed: is called when a node has joined or left.
        doubt: takes the names of nodes that other agents cannot reach.
        stopped: is called when the rendezvous says that this node is no longer the leader.
        fail: takes an error that ends the job on this node.

    Attributes:
        contacts: all nodes that have a lease.
    """

    def __init__(
        self,
        rendezvous: Rendezvous,
        lease: Lease,
        term: int,
        config: Config,
        analyses: Sequence[Analysis],
        stores: Stores,
        *,
        on_decision: OnDecision,
        took_over: OnTakeOver,
        carry_out: Callable[[object], None],
        changed: Callable[[], None],
        doubt: Callable[[Iterable[str]], None],
        stopped: Callable[[], None],
        fail: Callable[[Exception], None],
    ) -> None:
        self.rendezvous = rendezvous
        self.lease = lease
        self.term = term
        self.state = leader.initial(config, lease.node, term, analyses)
        self._stores = stores
        self._on_decision, self._took_over = on_decision, took_over
        self._pass_on, self._stopped, self._fail = carry_out, stopped, fail
        self._changed, self._doubt = changed, doubt
        self.contacts = Contacts()
        self._tasks: set[asyncio.Task[None]] = set()
        self._new_changes: list[ch.Change] = []
        self._waiting: deque[leader.LeaderEvent] = deque()
        self._is_deciding = False  # in a thread
        self._wake: asyncio.TimerHandle | None = None
        self._is_over = False

    @property
    def job(self) -> JobState | None:
        """The state of the coordinator. None: this leader does not know the state of the job
        yet."""
        return self.state.job

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._spawn(self._follow())

    def stop(self) -> None:
        """Stop deciding. The rendezvous refuses records that are still on the way, unless it has
        stored them already."""
        self._is_over = True
        if self._wake is not None:
            self._wake.cancel()
        for task in list(self._tasks):
            task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not self._is_over:
            self._fail(error if isinstance(error, Exception) else RuntimeError(str(error)))

    async def _follow(self) -> None:
        try:
            async for change in self.rendezvous.watch():
                if not self._new_changes:
                    self._loop.call_soon(self._handle_changes)
                self._new_changes.append(change)
                if isinstance(change, ch.NodeArrived | ch.NodeGone):
                    self.contacts.follow(change)
                    self._changed()
                if len(self._new_changes) % MAX_CHANGES_AT_ONCE == 0:
                    await asyncio.sleep(0)
        except RendezvousClosed, StoreLost:
            pass  # the session of this node reports this error, too
        except RendezvousError as error:
            # Another watch would not say what has gone in the meantime, so this term must end. The
            # next one reads everything again. The pause limits how often this repeats.
            await asyncio.sleep(leader.REPEAT_S)
            self.feed(leader.WriteRefused(str(error)))

    def _handle_changes(self) -> None:
        if self._new_changes and not self._is_deciding:
            changes, self._new_changes = self._new_changes, []
            self.feed(leader.ChangeBatch(tuple(changes)))

    def feed(self, event: leader.LeaderEvent) -> None:
        """Handle one event, and carry out the effects of the decision."""
        if self._is_over:
            return
        if self._is_deciding:
            self._waiting.append(event)
        elif len(self.state.nodes) <= MAX_NODES_IN_LOOP:
            self._decide(event)
        else:
            self._waiting.append(event)
            self._is_deciding = True
            self._spawn(self._decide_in_thread())

    def stop_after(self, events: Iterable[ev.Event]) -> None:
        """Decide these last events of this agent at once, for the journal, and stop."""
        for event in events:
            if not self._is_over:
                self._decide(leader.Local(event))
        self.stop()

    def _decide(self, event: leader.LeaderEvent) -> None:
        now_s = time.monotonic()
        self._carry_out(leader.step(self.state, event, now_s), now_s)

    async def _decide_in_thread(self) -> None:
        while self._waiting and not self._is_over:
            event, now_s = self._waiting.popleft(), time.monotonic()
            self._carry_out(await asyncio.to_thread(leader.step, self.state, event, now_s), now_s)
        self._is_deciding = False
        self._handle_changes()

    def _carry_out(self, decision: leader.LeaderDecision, now_s: float) -> None:
        before = self.state.job
        self.state = decision.state
        if decision.took_over is not None:
            before, inputs = decision.took_over
            self._took_over(before, inputs, now_s)
        for job_event, inner in decision.decisions:
            assert before is not None
            self._on_decision(before, job_event, inner, now_s)
            before = inner.state
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        if decision.wake_s is not None:
            self._wake = self._loop.call_at(decision.wake_s, self.feed, ev.TimePassed())
        self._hand_out_store()
        for effect in decision.effects:
            match effect:
                case leader.Write(record):
                    self._spawn(self._write(record))
                case ev.OpenStore(generation):
                    # Open the store after the other effects, so that workers can start in the
                    # meantime.
                    self._loop.call_soon(self._open_store, generation)
                case ev.NodesSilent(nodes):
                    self._doubt(self.state.nodes.keys() & nodes)
                case leader.Stopped():
                    self.stop()
                    self._stopped()
                case _:
                    self._pass_on(effect)

    async def _write(self, record: leader.Record) -> None:
        try:
            await self.rendezvous.write(self.lease, self.term, record)
        except RendezvousTimeout as error:
            self.feed(leader.WriteFailed(str(error)))
        except (NotLeader, StaleGeneration, LeaseLost, RendezvousClosed) as error:
            self.feed(leader.WriteRefused(str(error)))
        except RendezvousError as error:
            self.feed(leader.WriteFailed(str(error)))
        else:
            self.feed(leader.Written())

    def _hand_out_store(self) -> None:
        if self.job is not None and self.job.plan is not None:
            try:
                self._stores.hand_out(self.job.plan.generation)
            except OSError as error:
                self._loop.call_soon(self._fail, error)  # `fail` feeds events itself

    def _open_store(self, generation: int) -> None:
        if self._is_over:
            return
        try:
            host, port = self._stores.open(generation)
        except (ConfigError, OSError) as error:
            self._fail(error)
        else:
            self.feed(leader.Local(ev.StoreOpened(generation, host, port, self.state.node)))
