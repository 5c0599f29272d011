"""A job in etcd for tests: as many agents as a test asks for, and clients that lose answers."""

import itertools
import random
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Any

from resilient.errors import RendezvousTimeout
from resilient_run.core import rendezvous as rdzv
from resilient_run.core.rendezvous.etcd import client as etcd_client
from resilient_run.core.rendezvous.etcd.backend import EtcdRendezvous
from tests.components.rendezvous.etcd.etcd_admin import EtcdAdmin
from tests.support.waiting import ENDLESS_S

_ids = itertools.count()


class EtcdArena:
    """See conformance.Arena.

    Attributes:
        admin: a client of its own, to look and to do what no agent does.
        lost: share of calls whose answer is lost; of writes, half of them before they are done.
    """

    def __init__(
        self,
        endpoints: list[str],
        ttl_s: int = ENDLESS_S,
        run_id: str = "",
        lost: float = 0,
        seed: int = 0,
    ) -> None:
        self.endpoints, self.ttl_s = endpoints, ttl_s
        self.run_id = run_id or f"job-{next(_ids)}"
        self.root = f"/resilient/{self.run_id}/".encode()
        self.lost, self._dice = lost, random.Random(seed)
        self.agents: list[EtcdRendezvous] = []
        self.admin = EtcdAdmin(endpoints)

    def new(self, *, spec: rdzv.JobSpec | None = None, ttl_s: int | None = None) -> EtcdRendezvous:
        client = etcd_client.EtcdClient(self.endpoints)
        if self.lost:
            client = LosingClient(self.endpoints, self.lost, self._dice.random())
        agent = EtcdRendezvous(client, self.run_id, spec=spec, ttl_s=ttl_s or self.ttl_s)
        self.agents.append(agent)
        return agent

    async def connect(self, *, spec: rdzv.JobSpec | None = None) -> Any:
        agent = self.new(spec=spec)
        return Persistent(agent) if self.lost else agent

    async def end_lease(self, lease: rdzv.Lease) -> None:
        """As etcd does it: the lease ends, and takes its keys along in one revision."""
        (found,) = self.admin.get(
            self.root + b"nodes/" + lease.node.encode(), timeout_s=ENDLESS_S
        ).kvs
        assert found.create_revision == lease.incarnation
        self.admin.revoke(found.lease, timeout_s=ENDLESS_S)

    def values(self) -> dict[str, bytes]:
        """What there is of the job, by what follows its prefix."""
        end = etcd_client.prefix_end(self.root)
        found = self.admin.get(self.root, range_end=end, timeout_s=ENDLESS_S)
        return {kv.key.removeprefix(self.root).decode(): kv.value for kv in found.kvs}

    def names(self) -> list[str]:
        return list(self.values())

    def wipe(self) -> None:
        """The job's keys are gone, as after a loss of data that nobody's revision shows."""
        end = etcd_client.prefix_end(self.root)
        self.admin.delete(self.root, range_end=end)

    async def close(self) -> None:
        for agent in self.agents:
            await agent.close()
        self.admin.close()


@asynccontextmanager
async def arena_of(endpoints: list[str], **details: Any) -> AsyncIterator[EtcdArena]:
    """details: as for EtcdArena."""
    arena = EtcdArena(endpoints, **details)
    try:
        yield arena
    finally:
        await arena.close()


class LosingClient(etcd_client.EtcdClient):
    """Some calls are not answered: some of these were done all the same."""

    def __init__(self, endpoints: list[str], lost: float, seed: float) -> None:
        super().__init__(endpoints)
        self.lost, self._dice = lost, random.Random(seed)
        self._dice_lock = threading.Lock()

    def _call(
        self, method: str, request: Any, timeout_s: float, *, is_write: bool = True, **more: Any
    ) -> Any:
        with self._dice_lock:
            fate = self._dice.random() / self.lost
        if b"/advice" in request.SerializeToString():  # told again, it is told twice
            fate = 1
        error = etcd_client.OutcomeUnknown if is_write else etcd_client.Unavailable
        if fate < 0.5:
            raise error("the request was lost")
        answer = super()._call(method, request, timeout_s, is_write=is_write, **more)
        if fate < 1:
            raise error("the answer was lost")
        return answer


class Persistent:
    """An agent's way to its rendezvous: what was not answered is asked again."""

    def __init__(self, agent: EtcdRendezvous) -> None:
        self.agent = agent

    def __getattr__(self, name: str) -> Any:
        call = getattr(self.agent, name)
        if name in ("campaign", "close"):  # its own deadline is the caller's
            return call

        async def again(*args: Any, **details: Any) -> Any:
            while True:
                try:
                    return await call(*args, **details)
                except RendezvousTimeout:
                    if self.agent._is_over:
                        raise

        return again

    def watch(self) -> AsyncIterator[rdzv.Change]:
        return self._begun(self.agent.watch)

    def watch_node(self, node: str) -> AsyncIterator[rdzv.NodeChange]:
        return self._begun(lambda: self.agent.watch_node(node))

    async def _begun(self, watch: Callable[[], Any]) -> AsyncIterator[Any]:
        begun = False
        while True:
            try:
                async with aclosing(watch()) as stream:
                    async for change in stream:
                        begun = True
                        yield change
                return
            except RendezvousTimeout:
                if begun or self.agent._is_over:
                    raise
