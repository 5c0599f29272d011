"""Passes the events of a node through `node.step`, and has the effects carried out in order.

An effect may cause an event at once. This event is decided only after all effects that are waiting,
so each decision sees a node on which the earlier ones have been carried out.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable

from resilient.core.protocol import events as ev
from resilient.errors import ConfigError
from resilient_run.core.decisions.cluster import node
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_state import NodeState
from resilient_run.core.journal.warnings import NodeWarnings

_LAST_EVENTS = (ev.WorkerFinished, ev.WorkerFailed, ev.WorkerInterrupted, ev.WorkerExited)


class EventPump:
    """The state of one node, and the events and effects that wait.

    Args:
        warnings: those of the processes of this node, which become events.
        decided: takes the state before each decision, its event, and its time.
        carry_out: takes each effect.
        fail: takes a ConfigError or an OSError of these two functions.

    Attributes:
        done: gets the end of this node, or the error that ends it. `open` creates it.
    """

    def __init__(
        self,
        state: NodeState,
        warnings: NodeWarnings,
        *,
        decided: Callable[[NodeState, nm.NodeEvent, float], None],
        carry_out: Callable[[nm.NodeEffect], None],
        fail: Callable[[Exception], None],
    ) -> None:
        self.state = state
        self.done: asyncio.Future[nm.End]
        self._warnings, self._decided = warnings, decided
        self._carry_out, self._fail = carry_out, fail
        self._events: deque[nm.NodeEvent] = deque()
        self._effects: deque[nm.NodeEffect] = deque()
        self._is_advancing = self._is_held = False
        self._wake: asyncio.TimerHandle | None = None

    def open(self) -> None:
        self.done = asyncio.get_running_loop().create_future()

    def cancel_timer(self) -> None:
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None

    @property
    def is_done(self) -> bool:
        return self.done.done()

    @property
    def end(self) -> nm.End | None:
        """The end of this node. None: it has not ended, or an error has ended it."""
        has_end = self.done.done() and not self.done.cancelled() and not self.done.exception()
        return self.done.result() if has_end else None

    def end_with(self, end: nm.End) -> None:
        """End this node, unless it has ended."""
        if not self.is_done:
            self.done.set_result(end)

    def see(self, event: ev.Event) -> None:
        """Take in an event that the leader must know."""
        self.feed(nm.Seen(event))

    def ask_leader(self, request: ev.Event) -> None:
        """Pass on an event of a command, if this node has joined the job."""
        if self.state.lease.incarnation is not None:
            self.see(request)

    def feed(self, event: nm.NodeEvent) -> None:
        """Take in an event, and carry out its effects, unless they are held back."""
        if isinstance(event, nm.Seen) and isinstance(event.event, _LAST_EVENTS):
            self.report_warnings()  # this event may end the job
        self._events.append(event)
        self._advance()

    def report_warnings(self) -> None:
        for warned in self._warnings.read_new():
            self.see(warned)

    def hold(self, is_held: bool) -> None:
        """Hold back all events and effects, or let them go on with the next event."""
        self._is_held = is_held

    def break_off(self, broke: nm.Broke) -> nm.End:
        """End this node before all events and effects that wait, and return its end."""
        self._decide(broke)
        end = next(effect for effect in self._effects if isinstance(effect, nm.End))
        self._effects.clear()
        self.done.set_result(end)
        return end

    def _advance(self) -> None:
        if self._is_advancing:
            return  # an effect has caused this event, which comes after the other effects
        self._is_advancing = True
        try:
            # A node that has ended still handles signals, but an agent that has raised does not.
            while not self._is_held and (self.state.closed or not self.is_done):
                if self._effects:
                    self._carry_out(self._effects.popleft())
                elif self._events:
                    self._decide(self._events.popleft())
                else:
                    return
        except (ConfigError, OSError) as error:
            self._fail(error)
        finally:
            self._is_advancing = False

    def _decide(self, event: nm.NodeEvent) -> None:
        now_s = time.monotonic()
        decision = node.step(self.state, event, now_s)
        before, self.state = self.state, decision.state
        self._effects.extend(decision.effects)
        self.cancel_timer()
        if decision.wake_s is not None:
            loop = asyncio.get_running_loop()
            self._wake = loop.call_at(decision.wake_s, self.feed, ev.TimePassed())
        self._decided(before, event, now_s)
