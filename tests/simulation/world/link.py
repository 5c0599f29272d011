"""The connection between a simulated agent and the store: single requests, which may get lost, and
the stream of changes.

If a request is not answered in time, nobody knows whether it was carried out. A request that
arrives late is carried out all the same. The stream of changes is a connection that loses nothing:
if it is cut, the agent reads on later.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from resilient.errors import RendezvousError

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent

Sink = Callable[[Sequence[Any]], None]


class SimulatedWatch:
    """One reader of the changes of the store. It reads the current state first, and then every
    change in order.

    If the connection is cut, it waits and then continues where it was. If `compacted` is set, the
    changes that it has missed no longer exist. Then it reports this once.

    Args:
        is_whole: the sink gets the changes. Otherwise it gets their `Parts`.
    """

    def __init__(
        self, agent: SimulatedAgent, sink: Sink, lost: Callable[[], None], is_whole: bool = False
    ) -> None:
        self._is_whole = is_whole
        self._agent = agent
        self._sink = sink
        self._lost = lost
        self._position: int | None = None
        self._scheduled = False
        self.compacted = False
        self.is_closed = False
        self.behind()

    def behind(self) -> None:
        """Read on soon, because there may be a change, or because the connection may work again."""
        if not self._scheduled and not self.is_closed:
            self._scheduled = True
            cluster = self._agent.cluster
            self._agent.host.later(cluster.network.latency_s(self._agent.name), self._deliver)

    def _deliver(self) -> None:
        self._scheduled = False
        cluster = self._agent.cluster
        if self.is_closed or not self._agent.runs:
            return
        network, name = cluster.network, self._agent.name
        is_new = self._position is None
        if not network.can_answer(name) or (is_new and not network.can_request(name)):
            return  # The cluster calls behind() when the connection works again.
        if self.compacted:
            self.is_closed = True
            self._lost()
            return
        store = cluster.store
        log = store.log if self._is_whole else store.log_of_parts
        snapshot = store.snapshot if self._is_whole else store.snapshot_of_parts
        changes = snapshot() if self._position is None else log[self._position :]
        self._position = len(log)
        if changes:
            self._sink(changes)


def call[Answer](
    agent: SimulatedAgent,
    do: Callable[[], Answer],
    answered: Callable[[Answer], None] | None = None,
    refused: Callable[[RendezvousError], None] | None = None,
    lost: Callable[[], None] | None = None,
) -> None:
    """Send a request to the store, carry it out, and return the answer. Each of these steps may
    fail."""
    cluster, name = agent.cluster, agent.name
    sent_s = cluster.timeline.now_s
    timeout_s = cluster.settings.request_timeout_s

    def give_up() -> None:
        if lost is not None:
            agent.host.later(
                max(0.0, sent_s + timeout_s - cluster.timeline.now_s),
                lambda: lost() if agent.runs else None,
            )

    there_s = cluster.network.latency_s(name)
    if there_s > timeout_s:
        give_up()

    def arrive() -> None:
        is_late = there_s > timeout_s
        if not cluster.network.can_request(name):
            if not is_late:
                give_up()
            return
        error: RendezvousError | None = None
        answer: Answer | None = None
        try:
            answer = do()
        except RendezvousError as refusal:
            error = refusal
        back_s = cluster.network.latency_s(name)
        if is_late:
            return
        if not cluster.network.can_answer(name) or there_s + back_s > timeout_s:
            give_up()
            return

        def receive() -> None:
            if not agent.runs:
                return
            if error is None:
                if answered is not None:
                    answered(answer)  # type: ignore[arg-type]
                return
            if refused is not None:
                refused(error)

        agent.host.later(back_s, receive)

    cluster.timeline.after(there_s, arrive)
